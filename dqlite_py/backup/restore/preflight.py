"""Checks that read a backup before a restore writes anything.

A supervisor repeats a failed start without end. A restore that found damage, a missing key or a lack
of space only while unpacking would write all of the data each time. A backup in a bucket is
not read in advance, because a second download can take hours. Everything here blocks.
"""

from __future__ import annotations

import shutil
from contextlib import closing

from dqlite_py.backup.formats.snapshot_file import (
    SnapshotFileReader,
    SnapshotManifest,
    SnapshotRefused,
    Tick,
    read_encrypted_manifest,
)
from dqlite_py.backup.restore.timeline_reader import TimelineReader
from dqlite_py.backup.storage import encryption
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeIdentities
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames

_MEMBER_FILES_BYTES = 2 << 20  # for a new member's first log segment and its state files
_CHECKSUMS_DIVISOR = 512  # two files have 4 bytes for each page of 4 KiB


class NotEnoughSpace(SnapshotRefused):
    """The disk is too small for a restore. Another backup file would not help."""


def read_verified_manifest(
    path: str, identities: AgeIdentities, tick: Tick, directory: str | None = None
) -> SnapshotManifest:
    """Read a whole snapshot for a restore into ``directory``, and return its manifest.

    Raises SnapshotRefused if it is unusable.
    """
    if _is_encrypted(path):
        return read_encrypted_manifest(path, identities, tick, directory)
    with SnapshotFileReader(path) as snapshot:
        snapshot.verify()
        return snapshot.manifest


def _is_encrypted(path: str) -> bool:
    with storage.open_file(path) as file, storage.translate_read_errors(path):
        return encryption.is_encrypted(file.read(256))


def measure_replay(reader: TimelineReader, base: SnapshotManifest, last: int, tick: Tick) -> tuple[int, int]:
    """Read the archived entries after a snapshot, up to index ``last`` or a gap, without applying them.

    Returns the index that a replay reaches, and the largest total size of the databases on the way,
    in bytes. Raises HistoryMismatch.
    """
    databases = base.databases[:1] if reader.is_keyspace_only else base.databases
    sizes = {one.creation_index or -number: one.size_bytes for number, one in enumerate(databases)}
    reached, peak_bytes = base.origin.index, sum(sizes.values())
    with closing(reader.read_log_entries(reached + 1, last)) as changes:
        for change in changes:
            tick()
            reached, content = change.log_index, entries.decode(change.data or b"")
            if isinstance(content, entries.TransactionPartEntry) and content.number + 1 == content.total:
                content = content.content
            if isinstance(content, entries.FramesEntry) and (
                content.database_id in sizes or not reader.is_keyspace_only
            ):
                sizes[content.database_id] = frames.encoded_database_bytes(content.frames)
                peak_bytes = max(peak_bytes, sum(sizes.values()))
            elif isinstance(content, entries.DropDatabaseEntry):
                sizes.pop(content.database_id, None)
    return reached, peak_bytes


def require_space(path: str, data_bytes: int, directory: str) -> None:
    """Raise NotEnoughSpace unless there is room to restore the snapshot ``path`` to ``data_bytes`` of databases."""
    require_free_bytes(path, data_bytes, directory, storage.file_size(path) if _is_encrypted(path) else 0)


def require_free_bytes(path: str, data_bytes: int, directory: str, decrypted_bytes: int = 0) -> None:
    """Do the check of ``require_space`` without reading ``path``. ``decrypted_bytes`` are yet to be written."""
    needed_bytes = data_bytes + data_bytes // _CHECKSUMS_DIVISOR + _MEMBER_FILES_BYTES + decrypted_bytes
    with storage.translate_os_errors(f"cannot measure the free space to restore {path}"):
        free_bytes = shutil.disk_usage(directory).free
    if free_bytes < needed_bytes:
        raise NotEnoughSpace(
            reason=f"not enough disk space in {directory} to restore {path}: {(needed_bytes >> 20) + 1} MiB "
            "needed. Free some space and retry."
        )
