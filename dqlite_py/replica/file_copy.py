"""Helpers for writing large files without delaying the log's fsync."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from hashlib import sha256
from typing import Final

from dqlite_py.errors import CopyRefused, DiskFailed, TooManyRequests
from dqlite_py.replica.space import NO_ROOM, require_room
from dqlite_py.seams import Disk, DiskFile
from dqlite_py.sqlite.database import Database

# A large file is synced each time it has grown by this much. The log's fsync may have to wait for
# all unwritten data on the file system, which can take a second for a gigabyte.
PACE_BYTES: Final = 2 << 20


def keep_pace(file: DiskFile, size_bytes: int, added_bytes: int) -> None:
    """Sync a growing file whenever its size passes a multiple of ``SYNC_INTERVAL_BYTES``."""
    if size_bytes // PACE_BYTES != (size_bytes - added_bytes) // PACE_BYTES:
        file.fdatasync()


def failure(path: str, error: OSError) -> CopyRefused | DiskFailed:
    """Convert an OSError during a copy: CopyRefused for a full disk, otherwise DiskFailed."""
    if error.errno in NO_ROOM:
        return CopyRefused()
    return DiskFailed(path=path, detail=str(error))


def copy_database_file(
    database: Database,
    disk: Disk,
    path: str,
    chunk_bytes: int,
    may_continue: Callable[[], bool] | None = None,
) -> tuple[int, bytes]:
    """(checkpoint thread) Copy a database's file to ``path``; return the copy's size and SHA-256.

    The directory must exist. Raises OSError, with ENOSPC if the copy would use space reserved
    for the log. Raises TooManyRequests as soon as ``may_continue`` returns False.
    """
    digest, size_bytes = sha256(), 0
    require_room(disk, path.rpartition("/")[0], database.size_bytes)

    def write(chunk: bytes) -> None:
        nonlocal size_bytes
        if may_continue is not None and not may_continue():
            raise TooManyRequests
        file.pwrite(chunk, size_bytes)
        digest.update(chunk)
        size_bytes += len(chunk)
        keep_pace(file, size_bytes, len(chunk))

    with closing(disk.open(path, create=True)) as file:
        database.copy_image(write, chunk_bytes)
    return size_bytes, digest.digest()
