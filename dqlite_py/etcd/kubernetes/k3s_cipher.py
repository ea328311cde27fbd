"""The cipher with which k3s protects its bootstrap data in the datastore."""

from __future__ import annotations

import base64
import hashlib
import secrets
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_KEY_ITERATIONS: Final = 4096
_NONCE_BYTES: Final = 12


def _cipher(secret: str, salt: bytes) -> AESGCM:
    return AESGCM(hashlib.pbkdf2_hmac("sha1", secret.encode(), salt, _KEY_ITERATIONS, 32))


def decrypt_bootstrap(secret: str, value: bytes) -> bytes:
    """Return the JSON in the value of a bootstrap key. Raises InvalidTag and ValueError."""
    salt, _, encoded = value.partition(b":")
    sealed = base64.b64decode(encoded)
    return _cipher(secret, salt).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)


def encrypt_bootstrap(secret: str, content: bytes) -> bytes:
    """Return the value of a bootstrap key with this content."""
    salt, nonce = secrets.token_hex(8).encode(), secrets.token_bytes(_NONCE_BYTES)
    return salt + b":" + base64.b64encode(nonce + _cipher(secret, salt).encrypt(nonce, content, None))
