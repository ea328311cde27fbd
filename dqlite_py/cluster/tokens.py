"""The cluster token: a printable shared secret, and the key and id that are derived from it.

Any server that knows the token may join and act as a member. The join protocol never sends the
token; both sides only prove that they know it (``cluster.join_protocol``).

In k3s's full form, ``K10<SHA-256 of the CA's PEM>::server:<secret>``, a token also pins the CA that
signed the servers' certificates.
"""

from __future__ import annotations

import hmac
import re
from base64 import b32encode
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import pbkdf2_hmac, sha256

from dqlite_py.errors import InvalidSetting

GENERATED_TOKEN_BYTES = 32
MIN_TOKEN_LENGTH = 6
MAX_TOKEN_LENGTH = 512
CA_TOKEN_MIN_LENGTH = 32  # required where the token alone protects a CA's key
# Slows down offline guessing of a short token from recorded proofs. The cost is paid once per
# start.
PBKDF2_ROUNDS = 50_000
PBKDF2_SALT = b"dqlite-py cluster key 1"
TOKEN_ID_LABEL = b"dqlite-py token id 1"
TOKEN_ID_LENGTH = 16
FULL_TOKEN_PREFIX = "K10"  # noqa: S105
FULL_TOKEN_USER = "server"  # noqa: S105
CA_HASH_LENGTH = 64


@dataclass(frozen=True, slots=True, eq=False)
class ClusterToken:
    """A validated cluster token.

    ``key`` authenticates joiners and peers, and ``id`` is its public identifier.
    """

    text: str = field(repr=False)  # the secret, without a CA pin
    key: bytes = field(repr=False)
    id: str
    ca_sha256: str = ""  # in hexadecimal; empty if no CA is pinned
    former: ClusterToken | None = field(default=None, repr=False)  # set during a rotation

    @property
    def accepted_tokens(self) -> tuple[ClusterToken, ...]:
        """The tokens that other servers may use: this one and, in a rotation, the former one."""
        return (self,) if self.former is None else (self, self.former)

    @classmethod
    def parse(cls, given: str) -> ClusterToken:
        """Parse a token in short or full form, and derive its key and id.

        Raises InvalidSetting if the text is not a valid token.
        """
        text, pin = _split(given)
        if not MIN_TOKEN_LENGTH <= len(text) <= MAX_TOKEN_LENGTH:
            raise InvalidSetting(
                setting="token",
                reason=f"must have {MIN_TOKEN_LENGTH} to {MAX_TOKEN_LENGTH} characters; `dqlite-py token --generate` "
                "creates one for a new cluster, and `dqlite-py service token` prints that of an installed server",
            )
        if not (text.isascii() and text.isprintable()) or " " in text or ":" in text:
            raise InvalidSetting(setting="token", reason="must be printable ASCII without spaces or colons")
        key = pbkdf2_hmac("sha256", text.encode("ascii"), PBKDF2_SALT, PBKDF2_ROUNDS)
        return cls(text, key, hmac.digest(key, TOKEN_ID_LABEL, "sha256").hex()[:TOKEN_ID_LENGTH], pin)

    @classmethod
    def generate(cls, random_bytes: Callable[[int], bytes]) -> ClusterToken:
        """Return a new random token. ``random_bytes`` must be cryptographically secure."""
        # Base 32 has no characters that are special to a shell or a flag parser.
        text = b32encode(random_bytes(GENERATED_TOKEN_BYTES)).decode("ascii").rstrip("=").lower()
        return cls.parse(text)

    def with_ca_pin(self, authority: bytes) -> str:
        """Return the token as text that includes the hash of the CA bundle ``authority``.

        If ``authority`` is empty, the text is just the secret.
        """
        if not authority:
            return self.text
        return f"{FULL_TOKEN_PREFIX}{sha256(authority).hexdigest()}::{FULL_TOKEN_USER}:{self.text}"

    def matches(self, other: ClusterToken) -> bool:
        """Return whether both tokens have the same secret, comparing in constant time."""
        return hmac.compare_digest(self.key, other.key)


def _split(given: str) -> tuple[str, str]:
    """Split a token into its secret and its CA hash, which is empty for the short form."""
    if not given.startswith(FULL_TOKEN_PREFIX) or "::" not in given:
        return given, ""
    pin, _, credentials = given.removeprefix(FULL_TOKEN_PREFIX).partition("::")
    user, colon, secret = credentials.partition(":")
    if len(pin) != CA_HASH_LENGTH:
        raise InvalidSetting(setting="token", reason="invalid token CA hash length")
    if not re.fullmatch("[0-9a-f]+", pin) or user != FULL_TOKEN_USER or not colon:
        raise InvalidSetting(setting="token", reason="invalid token format")
    return secret, pin
