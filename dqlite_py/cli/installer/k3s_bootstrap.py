"""k3s's bootstrap data in a backup: its CAs, passwords and encryption keys, which its token encrypts.

Each k3s server has copies of these files, and compares them with the datastore at its start.
This module needs installed packages.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import io
import json
import os
import secrets
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import apsw
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dqlite_py.backup import scratch
from dqlite_py.backup.snapshot_file import DatabaseSource, SnapshotFileReader, SnapshotRefused, write_snapshot
from dqlite_py.cli.installer.credentials import K3S_TOKEN_SEPARATOR
from dqlite_py.cli.installer.k3s import K3s, bootstrap_key, derived_secret, secret_of
from dqlite_py.kv import store
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE

BOOTSTRAP_PREFIX: Final = b"/bootstrap/"
_FILES: Final = ("cred/passwd", "cred/ipsec.psk", "cred/encryption-*.json", "tls/service.key", "tls/**/*-ca.*")
_KEY_ITERATIONS: Final = 4096
_NONCE_BYTES: Final = 12


def prefer_datastore(k3s: K3s) -> None:
    """Make k3s's next start replace those of its bootstrap files that differ from the datastore.

    k3s refuses to start if such a file is newer than the datastore's copy, so the files are dated back.
    Deleting them would lose those that the datastore lacks.
    """
    for pattern in _FILES:
        for path in filter(Path.is_file, k3s.server_directory.glob(pattern)):
            with path.open("rb") as file:
                os.utime(file.fileno(), (0, 0))
                os.fsync(file.fileno())


def find_secret(keys: Collection[bytes], tokens: Iterable[str]) -> str:
    """Return the secret to which one of the bootstrap keys belongs, or "".

    Each token is one of k3s, or an output of ``dqlite-py service token``.
    """
    parts = [secret_of(part) for token in tokens for part in token.split(K3S_TOKEN_SEPARATOR) if part]
    return next((one for one in (*parts, *map(derived_secret, parts)) if bootstrap_key(one).encode() in keys), "")


@contextmanager
def open_keyspace(snapshot: SnapshotFileReader, parent: str) -> Iterator[apsw.Connection]:
    """Yield a temporary copy of a snapshot's etcd database, below ``parent``. Raises SnapshotRefused and OSError."""
    (entry,) = (one for one in snapshot.manifest.databases if one.name == PRIMARY_DATABASE)
    with scratch.temporary_directory(parent) as work:
        snapshot.extract(entry, f"{work}/etcd.sqlite", durable=False)
        with _transaction(f"{work}/etcd.sqlite", snapshot) as keyspace:
            yield keyspace


def live_keys(keyspace: apsw.Connection, prefix: bytes) -> list[bytes]:
    """Return the existing keys below a prefix that ends with a slash."""
    if not store.has_tables(keyspace):
        return []
    return [
        row.key
        for row in store.select_range(keyspace, prefix, prefix[:-1] + b"0", store.UNBOUNDED_ID, with_value=False)
    ]


def copy_with_secret(snapshot: SnapshotFileReader, directory: str, old: str, new: str) -> str:
    """Write a copy of a snapshot as it would be after ``k3s token rotate``, and return its path in ``directory``.

    The key's history is rewritten, so the copy must be restored with a raised revision. Raises
    SnapshotRefused and OSError.
    """
    path, sources = f"{directory}/rotated.zip", []
    with scratch.temporary_directory(directory) as work:
        for number, entry in enumerate(snapshot.manifest.databases):
            source = DatabaseSource(entry.name, f"{work}/{number}.sqlite", entry.quota_bytes, entry.creation_index)
            snapshot.extract(entry, source.path, durable=False)
            if entry.name == PRIMARY_DATABASE:
                with _transaction(source.path, snapshot) as keyspace:
                    _replace_secret(keyspace, old, new)
            sources.append(source)
        write_snapshot(path, snapshot.manifest.origin, sources)
    return path


@contextmanager
def _transaction(path: str, snapshot: SnapshotFileReader) -> Iterator[apsw.Connection]:
    try:
        with closing(apsw.Connection(path)) as keyspace, keyspace:
            yield keyspace
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"cannot use the etcd keys of {snapshot.path}: {error}") from error


def _replace_secret(keyspace: apsw.Connection, old: str, new: str) -> None:
    old_key, new_key = bootstrap_key(old).encode(), bootstrap_key(new).encode()
    ((row_id, value),) = keyspace.execute("SELECT MAX(id), value FROM revisions WHERE key=?", (old_key,))
    try:
        files = json.loads(_decrypt(old, value))
        passwords = files["PasswdFile"]
        passwords["Content"] = _with_password(passwords["Content"], old, new)
    except (InvalidTag, LookupError, TypeError, ValueError):
        raise SnapshotRefused(
            reason=f"{old_key.decode()} in the backup is damaged or has an unknown format. Stop k3s on all servers, "
            "configure it with the token of that time, and repeat the command"
        ) from None
    keyspace.execute("DELETE FROM revisions WHERE key IN (?, ?) AND id<>?", (old_key, new_key, row_id))
    value = _encrypt(new, json.dumps(files).encode())
    keyspace.execute("UPDATE revisions SET key=?, value=? WHERE id=?", (new_key, value, row_id))


def _with_password(content: str, old: str, new: str) -> str:
    """Replace a password in k3s's CSV file, given in base64. Otherwise k3s would, and fail at its second start."""
    result = io.StringIO()
    rows = csv.reader(base64.b64decode(content).decode().splitlines())
    csv.writer(result, lineterminator="\n").writerows([new if first == old else first, *rest] for first, *rest in rows)
    return base64.b64encode(result.getvalue().encode()).decode()


def _cipher(secret: str, salt: bytes) -> AESGCM:
    return AESGCM(hashlib.pbkdf2_hmac("sha1", secret.encode(), salt, _KEY_ITERATIONS, 32))


def _decrypt(secret: str, value: bytes) -> bytes:
    salt, _, encoded = value.partition(b":")
    sealed = base64.b64decode(encoded)
    return _cipher(secret, salt).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)


def _encrypt(secret: str, content: bytes) -> bytes:
    salt, nonce = secrets.token_hex(8).encode(), secrets.token_bytes(_NONCE_BYTES)
    return salt + b":" + base64.b64encode(nonce + _cipher(secret, salt).encrypt(nonce, content, None))
