"""k3s's bootstrap data in a backup: its CAs, passwords and encryption keys, which its token encrypts.

Each k3s server has copies of these files, and compares them with the datastore at its start.
This module needs installed packages.
"""

from __future__ import annotations

import base64
import csv
import io
import json
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag

from dqlite_py.admin.installer.credentials import K3S_TOKEN_SEPARATOR
from dqlite_py.admin.installer.k3s.configuration import K3s, derived_secret, secret_of
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused
from dqlite_py.backup.formats.snapshot_keys import copy_with_replaced_key
from dqlite_py.etcd.kubernetes.k3s_cipher import decrypt_bootstrap, encrypt_bootstrap
from dqlite_py.etcd.kubernetes.keys import bootstrap_key

_FILES: Final = ("cred/passwd", "cred/ipsec.psk", "cred/encryption-*.json", "tls/service.key", "tls/**/*-ca.*")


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


def copy_with_secret(snapshot: SnapshotFileReader, path: str, keys: Mapping[bytes, bytes], old: str, new: str) -> None:
    """Write a snapshot as it would be after ``k3s token rotate``. ``keys`` has its bootstrap keys and their values.

    Raises SnapshotRefused and OSError.
    """
    old_key = bootstrap_key(old).encode()
    try:
        files = json.loads(decrypt_bootstrap(old, keys[old_key]))
        passwords = files["PasswdFile"]
        passwords["Content"] = _with_password(passwords["Content"], old, new)
    except (InvalidTag, LookupError, TypeError, ValueError):
        raise SnapshotRefused(
            reason=f"{old_key.decode()} in the backup is damaged or has an unknown format. Stop k3s on all servers, "
            "configure it with the token of that time, and repeat the command"
        ) from None
    value = encrypt_bootstrap(new, json.dumps(files).encode())
    copy_with_replaced_key(snapshot, path, old_key, bootstrap_key(new).encode(), value)


def _with_password(content: str, old: str, new: str) -> str:
    """Replace a password in k3s's CSV file, given in base64. Otherwise k3s would, and fail at its second start."""
    result = io.StringIO()
    rows = csv.reader(base64.b64decode(content).decode().splitlines())
    csv.writer(result, lineterminator="\n").writerows([new if first == old else first, *rest] for first, *rest in rows)
    return base64.b64encode(result.getvalue().encode()).decode()
