"""Kubernetes' encryption at rest: whether the API server can read an old value, and re-encryption.

k3s keeps its encryption keys in the datastore, encrypted with its token. Each state of the keyspace
therefore has the keys for its own Secrets. Plaintext and keys stay in this process's memory.
"""

from __future__ import annotations

import json
import os
from base64 import b64decode
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import find_spec
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.padding import PKCS7

from dqlite_py.backup.past.paged_history import Keyspace, RestoreRefused
from dqlite_py.etcd.kubernetes import StoredObject, encryption_header, parse_object, prefix_of
from dqlite_py.etcd.kubernetes.k3s_cipher import decrypt_bootstrap
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.etcd.kubernetes.stored import unknown_form

OPAQUE_KINDS: Final = ("secrets", "configmaps")  # these can be restored without being decrypted
_AES_CBC: Final = b"k8s:enc:aescbc:v1:"
_SECRETBOX: Final = b"k8s:enc:secretbox:v1:"
_BLOCK_BYTES: Final = 16
_PADDING: Final = PKCS7(8 * _BLOCK_BYTES)


class Keyring:
    """The encryption keys of k3s in one state of the keyspace. It is empty without a matching token."""

    def __init__(self, keyspace: Keyspace, tokens: Sequence[str]) -> None:
        self.keyspace = keyspace
        self._tokens = tokens

    @cached_property
    def keys(self) -> dict[bytes, bytes]:
        """The keys, by the header of the values that they encrypt."""
        for token in self._tokens:
            if stored := self.keyspace.get(bootstrap_key(token).encode()):
                try:
                    return _read_keys(stored.value, token)
                except (InvalidTag, ValueError, LookupError, TypeError):
                    reason = f"k3s's bootstrap data in {self.keyspace.name} is damaged or has an unknown format"
                    raise RestoreRefused(reason=reason) from None
        return {}

    def parse(self, value: bytes) -> StoredObject | None:
        """Decrypt a value if necessary, and parse it. Return None if either is impossible."""
        return parse_object(self._decrypted(value))

    def unknown_form(self, value: bytes) -> str:
        """Return the name of a value's form if that is why it cannot be parsed, or else nothing."""
        return unknown_form(self._decrypted(value))

    def _decrypted(self, value: bytes) -> bytes:
        if (header := encryption_header(value)).startswith(_providers()) and header in self.keys:
            with suppress(ValueError):  # the value stays encrypted, so it is not parsed
                return _decrypt(header, self.keys[header], value[len(header) :])
        return value

    def objects(self, prefix: bytes, substring: bytes = b"") -> Iterator[tuple[bytes, StoredObject]]:
        """Yield the keys and objects of ``Keyspace.scan`` that can be parsed."""
        return ((one.key, it) for one in self.keyspace.scan(prefix, substring) if (it := self.parse(one.value)))

    def encrypt(self, header: bytes, plaintext: bytes) -> bytes:
        """Encrypt an object with the key that ``header`` names. An empty header means no encryption."""
        if not header:
            return plaintext
        if header.startswith(_SECRETBOX):
            from nacl.secret import SecretBox

            return header + SecretBox(self.keys[header]).encrypt(plaintext)
        vector, padding = os.urandom(_BLOCK_BYTES), _PADDING.padder()
        cipher = Cipher(algorithms.AES(self.keys[header]), modes.CBC(vector)).encryptor()
        return header + vector + cipher.update(padding.update(plaintext) + padding.finalize()) + cipher.finalize()


@cache
def _providers() -> tuple[bytes, ...]:
    return (_AES_CBC, _SECRETBOX) if find_spec("nacl") else (_AES_CBC,)


def _decrypt(header: bytes, key: bytes, data: bytes) -> bytes:
    """Raises ValueError."""
    if header.startswith(_SECRETBOX):
        from nacl.exceptions import CryptoError
        from nacl.secret import SecretBox

        try:
            return SecretBox(key).decrypt(data)
        except CryptoError as error:
            raise ValueError from error
    cipher, padding = Cipher(algorithms.AES(key), modes.CBC(data[:_BLOCK_BYTES])).decryptor(), _PADDING.unpadder()
    return padding.update(cipher.update(data[_BLOCK_BYTES:]) + cipher.finalize()) + padding.finalize()


def _read_keys(bootstrap: bytes, token: str) -> dict[bytes, bytes]:
    files = json.loads(decrypt_bootstrap(token, bootstrap))
    if "EncryptionConfig" not in files:
        return {}
    return {
        f"k8s:enc:{name}:v1:{one['name']}:".encode(): b64decode(one["secret"])
        for resource in json.loads(b64decode(files["EncryptionConfig"]["Content"]))["resources"]
        for provider in resource["providers"]
        for name, settings in provider.items()
        for one in settings.get("keys", ())
    }


def _unsupported_provider(value: bytes) -> str:
    header = encryption_header(value)
    return header.split(b":")[2].decode() if header and not header.startswith(_providers()) else ""


class Reencrypter:
    """Converts old values to the encryption that the API server uses now."""

    def __init__(self, source: Keyring, cluster: Keyring) -> None:
        self._source = source
        self._cluster = cluster
        self.newest = cache(lambda kind: cluster.keyspace.newest(prefix_of(kind)))  # shows the current storage format
        self._is_key_unchanged = cache(self._has_unchanged_value)

    def convert(self, kind: str, old_value: bytes, content: StoredObject | None) -> bytes | None:
        """Return the value to write, or None if no value is known to be readable.

        ``content`` is the object to write, if ``old_value`` could be decrypted.
        """
        old_header, newest = encryption_header(old_value), self.newest(kind)
        if newest is None:
            return content.value if content and not old_header else None
        header = encryption_header(newest.value)
        if content and (not header or self._cluster.parse(newest.value)):
            return self._cluster.encrypt(header, content.value)
        is_damaged = content is None and header.startswith(_providers()) and header in self._source.keys
        is_edited = content != self._source.parse(old_value)
        if header != old_header or is_damaged or is_edited:
            return None
        key = self._source.keys.get(header)
        is_same_key = key is not None and key == self._cluster.keys.get(header)
        return old_value if is_same_key or self._is_key_unchanged(kind, header) else None

    def advice(self, kind: str, old_value: bytes) -> str:
        """Return the remedy for a value that cannot be decrypted or converted."""
        newest = self.newest(kind)
        if "secretbox" in (_unsupported_provider(old_value), newest and _unsupported_provider(newest.value)):
            return (
                "Values that secretbox has encrypted need the package PyNaCl. Run `pip install '.[secretbox]'` in a "
                "clone of dqlite_py, and repeat the restore with that program"
            )
        if provider := _unsupported_provider(old_value):
            return (
                f"This command cannot decrypt {provider}. Restore a whole backup into a separate cluster that has "
                "the old key, and copy the object with kubectl"
            )
        if newest is None:
            return f"The cluster has no {kind} that show its current encryption. Create one, and repeat the restore"
        if provider := _unsupported_provider(newest.value):
            return (
                f"The cluster now uses {provider}, which this command does not support. On k3s, set "
                "secrets-encryption-provider to aescbc, restart the servers, run `k3s secrets-encrypt rotate-keys`, "
                "and repeat the restore"
            )
        if self._source.keys and self._source.parse(old_value) is None:
            return "It is damaged, or its key is missing from k3s's bootstrap data in the source. Try another backup"
        return (
            "If k3s encrypted it, run the command as root on a k3s server, and pass any earlier token with "
            "--k3s-token-file"
        )

    def _has_unchanged_value(self, kind: str, header: bytes) -> bool:
        """Return whether the cluster still has one of the source's values with this header.

        The name of a key proves nothing, because all k3s clusters give their first key the same name.
        """
        for old in self._source.keyspace.scan(prefix_of(kind)):
            current = self._cluster.keyspace.get(old.key) if old.value.startswith(header) else None
            if current and current.value == old.value:
                return True
        return False
