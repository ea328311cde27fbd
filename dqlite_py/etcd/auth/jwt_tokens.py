"""JSON web tokens (JWT), which are signed and so need not be stored.

Source: RFC 7519, with etcd's claims ``username``, ``revision`` and ``exp``.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jwt
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from dqlite_py.etcd.auth.refusals import InvalidAuthToken, VerifyOnlyKey
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.auth.tokens import hash_token

log = logging.getLogger(__name__)

_KEY_TYPES: dict[str, tuple[type, type]] = {
    "RS": (rsa.RSAPrivateKey, rsa.RSAPublicKey),
    "PS": (rsa.RSAPrivateKey, rsa.RSAPublicKey),
    "ES": (ec.EllipticCurvePrivateKey, ec.EllipticCurvePublicKey),
    "Ed": (ed25519.Ed25519PrivateKey, ed25519.Ed25519PublicKey),
}
MAX_VERIFIED_TOKENS = 4096  # about 1.5 MB
# RFC 7518, section 3.4. PyJWT checks the curve itself only since 2.11.
_CURVES = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}


class InvalidSigningKey(Exception):
    """The configured JWT keys cannot be used. The message names the key and the reason."""


class SigningKeys(NamedTuple):
    """A JWT signing method (RFC 7518), with the keys that sign and verify tokens.

    ``sign_key`` is None if no private key is configured.
    """

    method: str
    sign_key: Any
    verify_key: Any


class JwtTokens:
    """Issues and verifies JWT login tokens, like etcd's ``--auth-token jwt``.

    A token is valid until it expires, or until any user or role changes. A member that has only a
    public key accepts tokens that were signed elsewhere, and issues none.
    """

    def __init__(self, keys: SigningKeys, *, ttl_s: float, wall_s: Callable[[], float]) -> None:
        """Set up tokens that are valid for ``ttl_s`` seconds.

        ``wall_s`` returns the current Unix time.
        """
        self._method, self._sign_key, self._verify_key = keys
        self._ttl_s = ttl_s
        self._wall_s = wall_s
        self._verified: dict[bytes, tuple[Caller, float]] = {}  # with the expiry, by the token's hash

    async def issue_token(self, caller: Caller) -> str:
        """Return a new token. Raises VerifyOnlyKey if there is no private key."""
        if self._sign_key is None:
            raise VerifyOnlyKey
        claims = {"username": caller.name, "revision": caller.revision, "exp": int(self._wall_s() + self._ttl_s)}
        return jwt.encode(claims, self._sign_key, algorithm=self._method)

    async def identify_caller(self, token: str) -> Caller:
        """Verify a JWT, and return its user and the auth revision at which it was issued.

        Raises InvalidAuthToken.
        """
        if (caller := self.known_caller(token, None)) is not None:
            return caller
        try:
            claims: dict[str, Any] = jwt.decode(
                token,
                self._verify_key,
                algorithms=[self._method],
                # Expiry is checked below with our clock. Like etcd, ignore audience and issuer.
                options={"verify_exp": False, "verify_aud": False, "verify_iss": False},
            )
        except (jwt.PyJWTError, ValueError, TypeError, OverflowError) as error:  # old PyJWT leaks int()'s errors
            log.debug("rejected a JSON web token", extra={"reason": str(error)})
            raise InvalidAuthToken from None
        name, revision = claims.get("username"), _finite_number(claims.get("revision"))
        if not isinstance(name, str) or revision is None:
            raise InvalidAuthToken
        end_s = _finite_number(claims["exp"]) if "exp" in claims else math.inf
        if end_s is None or self._wall_s() >= end_s:
            raise InvalidAuthToken
        if len(self._verified) >= MAX_VERIFIED_TOKENS:
            self._verified.clear()
        caller = Caller(name, int(revision))
        self._verified[hash_token(token)] = caller, end_s
        return caller

    def known_caller(self, token: str, _state: AuthState | None) -> Caller | None:
        """Return the user of a token that was verified before and has not expired, or else None."""
        caller, end_s = self._verified.get(hash_token(token), (None, 0.0))
        return caller if self._wall_s() < end_s else None

    async def run(self) -> None:
        """Wait until cancelled; JWTs need no background work."""
        await asyncio.Event().wait()


def _finite_number(value: Any) -> float | None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return value if abs(value) <= sys.float_info.max else None  # math.isfinite() raises for a huge integer


def load_signing_keys(method: str, private_pem: bytes, public_pem: bytes) -> SigningKeys:
    """Parse the PEM keys with which JWTs are signed and verified. Raises InvalidSigningKey.

    For an HMAC method, ``private_pem`` is the secret itself. The keys are tried with the signing
    method, so that a mismatch is found before the first login.
    """
    keys = _parse_keys(method, private_pem, public_pem)
    if method in _CURVES and (curve := keys.verify_key.curve.name) != _CURVES[method]:
        raise InvalidSigningKey(f"{method} needs a key on the curve {_CURVES[method]}, but this key uses {curve}")
    try:
        keys = SigningKeys(method, _prepare(keys.sign_key, method), _prepare(keys.verify_key, method))
        if keys.sign_key is not None:
            jwt.encode({}, keys.sign_key, algorithm=method)
    except (jwt.PyJWTError, ValueError) as error:
        raise InvalidSigningKey(f"the key is not valid for {method}: {error}") from None
    return keys


def _prepare(key: Any, method: str) -> Any:
    """Check a key against ``method``, and return it in the form that the installed PyJWT expects."""
    if key is None:
        return None
    if hasattr(jwt, "Key"):  # PyJWT 2.16 added this class, and deprecated all other keys
        return jwt.Key.load(key, method)
    return jwt.get_algorithm_by_name(method).prepare_key(key)


def _parse_keys(method: str, private_pem: bytes, public_pem: bytes) -> SigningKeys:
    if method.startswith("HS"):
        if not private_pem:
            raise InvalidSigningKey("an HMAC signing method needs priv-key, the file with the secret")
        return SigningKeys(method, private_pem, private_pem)
    private_type, public_type = _KEY_TYPES[method[:2]]
    private = _load("priv-key", serialization.load_pem_private_key, private_pem, private_type, None)
    public = _load("pub-key", _public_key, public_pem, public_type)
    if private is None and public is None:
        raise InvalidSigningKey("a key is missing; set priv-key, pub-key or both")
    if private is None:
        return SigningKeys(method, None, public)
    if public is not None and _spki(private.public_key()) != _spki(public):
        raise InvalidSigningKey("pub-key does not match priv-key")
    return SigningKeys(method, private, private.public_key())


def _load(name: str, load: Callable[..., Any], pem: bytes, wanted: type, *arguments: object) -> Any:
    if not pem:
        return None
    try:
        key = load(pem, *arguments)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidSigningKey(f"{name} contains no usable key: {error}") from None
    if not isinstance(key, wanted):
        raise InvalidSigningKey(f"the key type of {name} does not match sign-method")
    return key


def _public_key(pem: bytes) -> Any:
    if b"BEGIN CERTIFICATE" in pem:
        return x509.load_pem_x509_certificate(pem).public_key()
    return serialization.load_pem_public_key(pem)


def _spki(key: Any) -> bytes:
    data: bytes = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return data
