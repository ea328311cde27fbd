"""JSON web tokens with every signing method, and invalid keys."""

from __future__ import annotations

import asyncio
import base64
import hmac
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from dqlite_py.etcd.auth.jwt_tokens import InvalidSigningKey, JwtTokens, load_signing_keys
from dqlite_py.etcd.auth.refusals import InvalidAuthToken, VerifyOnlyKey
from dqlite_py.etcd.auth.state import Caller
from harness.pki import Authority

ALICE = Caller("alice", 7)
SECRET = b"s" * 64


def pems(key: Any) -> tuple[bytes, bytes]:
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return private, public


RSA, OTHER_RSA = (pems(rsa.generate_private_key(65537, 2048)) for _ in range(2))
KEYS = {
    "RS256": RSA,
    "PS512": RSA,
    "ES256": pems(ec.generate_private_key(ec.SECP256R1())),
    "ES384": pems(ec.generate_private_key(ec.SECP384R1())),
    "EdDSA": pems(ed25519.Ed25519PrivateKey.generate()),
    "HS256": (SECRET, b""),
    "HS512": (SECRET, b""),
}


class FakeWallClock:
    def __init__(self) -> None:
        self.time_s = 1_700_000_000.0

    def wall_s(self) -> float:
        return self.time_s


def signer(method: str, clock: FakeWallClock | None = None, ttl_s: float = 300.0) -> JwtTokens:
    private, public = KEYS[method]
    wall_s = (clock or FakeWallClock()).wall_s
    return JwtTokens(load_signing_keys(method, private, public), ttl_s=ttl_s, wall_s=wall_s)


def caller(tokens: JwtTokens, token: str) -> Caller:
    return asyncio.run(tokens.identify_caller(token))


def assign(tokens: JwtTokens, who: Caller = ALICE) -> str:
    return asyncio.run(tokens.issue_token(who))


@pytest.mark.parametrize("method", KEYS)
def test_a_token_identifies_its_user_and_revision_until_it_expires(method: str) -> None:
    clock = FakeWallClock()
    tokens = signer(method, clock)
    token = assign(tokens)
    assert caller(tokens, token) == ALICE
    assert jwt.decode(token, options={"verify_signature": False}) == {
        "username": "alice",
        "revision": 7,
        "exp": 1_700_000_300,
    }
    clock.time_s += 299
    assert caller(tokens, token) == ALICE
    clock.time_s += 1
    with pytest.raises(InvalidAuthToken):
        caller(tokens, token)


@pytest.mark.parametrize("method", [name for name in KEYS if not name.startswith("HS")])
def test_a_public_key_alone_verifies_tokens_but_issues_none(method: str) -> None:
    token = assign(signer(method))
    keys = load_signing_keys(method, b"", KEYS[method][1])
    verifier = JwtTokens(keys, ttl_s=300.0, wall_s=FakeWallClock().wall_s)
    assert caller(verifier, token) == ALICE
    with pytest.raises(VerifyOnlyKey):
        assign(verifier)


def forged(claims: dict[str, Any], key: bytes = SECRET, method: str = "HS256") -> str:
    return jwt.encode(claims, load_signing_keys(method, key, b"").sign_key, algorithm=method)


VALID_CLAIMS = {"username": "alice", "revision": 7, "exp": 1_700_000_300}


@pytest.mark.parametrize(
    "token",
    [
        "",
        "abcdefghijklmnop.5",
        "a.b.c",
        forged(VALID_CLAIMS, b"t" * 64),  # another key
        forged(VALID_CLAIMS, method="HS512"),  # another method
        jwt.encode(VALID_CLAIMS, None, algorithm="none"),
        forged({**VALID_CLAIMS, "username": 7}),
        forged({**VALID_CLAIMS, "revision": "7"}),
        forged({**VALID_CLAIMS, "revision": True}),
        forged({**VALID_CLAIMS, "exp": "soon"}),
        forged({**VALID_CLAIMS, "exp": 10**400}),
        forged({**VALID_CLAIMS, "revision": 10**400}),
        forged({**VALID_CLAIMS, "nbf": None}),
        forged({**VALID_CLAIMS, "nbf": float("inf")}),
        forged({**VALID_CLAIMS, "iat": []}),
        forged({key: value for key, value in VALID_CLAIMS.items() if key != "username"}),
        forged({key: value for key, value in VALID_CLAIMS.items() if key != "revision"}),
    ],
)
def test_invalid_tokens_are_refused(token: str) -> None:
    with pytest.raises(InvalidAuthToken):
        caller(signer("HS256"), token)


def test_unused_claims_are_ignored() -> None:
    token = forged({**VALID_CLAIMS, "aud": "somebody", "iss": "somebody", "sub": "x"})
    assert caller(signer("HS256"), token) == ALICE


def test_a_public_key_is_not_accepted_as_an_hmac_secret() -> None:
    public = KEYS["RS256"][1]
    header, body, _ = forged(VALID_CLAIMS).split(".")
    signature = hmac.digest(public, f"{header}.{body}".encode(), "sha256")
    token = f"{header}.{body}.{base64.urlsafe_b64encode(signature).decode().rstrip('=')}"
    with pytest.raises(InvalidAuthToken):
        caller(signer("RS256"), token)


@pytest.mark.parametrize(
    ("method", "private", "public"),
    [
        ("RS256", b"", b""),
        ("RS256", b"no key", b""),
        ("RS256", b"", b"no key"),
        ("RS256", KEYS["ES256"][0], b""),  # the wrong key type
        ("ES256", b"", RSA[1]),
        ("RS256", RSA[0], OTHER_RSA[1]),  # not a pair
        ("HS256", b"", SECRET),
        ("EdDSA", RSA[0], b""),
        ("HS256", KEYS["ES256"][0], b""),  # a key pair is no shared secret
        ("ES384", KEYS["ES256"][0], b""),  # on another curve
        ("ES384", b"", KEYS["ES256"][1]),
    ],
)
def test_unusable_keys_are_named_in_the_error(method: str, private: bytes, public: bytes) -> None:
    with pytest.raises(InvalidSigningKey):
        load_signing_keys(method, private, public)


def test_a_key_on_the_wrong_curve_is_refused_with_both_curves() -> None:
    with pytest.raises(InvalidSigningKey, match=r"ES384.*secp384r1.*secp256r1"):
        load_signing_keys("ES384", *KEYS["ES256"])


def test_a_certificate_works_as_a_public_key(tmp_path: Any) -> None:
    pair = Authority(tmp_path).issue("signer")
    signing, verifying = (
        JwtTokens(keys, ttl_s=60.0, wall_s=FakeWallClock().wall_s)
        for keys in (
            load_signing_keys("ES256", pair.key.read_bytes(), b""),
            load_signing_keys("ES256", b"", pair.certificate.read_bytes()),
        )
    )
    assert caller(verifying, assign(signing)) == ALICE
