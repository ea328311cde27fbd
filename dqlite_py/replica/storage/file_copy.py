"""Copying and writing of large files without delaying the log's fsync."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from hashlib import sha256
from typing import Final

from dqlite_py.errors import CopyRefused, DiskFailed, TooManyRequests
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS, require_temporary_space
from dqlite_py.seams import Disk, DiskFile
from dqlite_py.sqlite.database import Database

# A large file is synced each time it has grown by this much. The log's fsync may have to wait for
# all unwritten data on the file system, which can take a second for a gigabyte.
SYNC_INTERVAL_BYTES: Final = 2 << 20


def sync_periodically(file: DiskFile, size_bytes: int, added_bytes: int) -> None:
    """Sync a growing file whenever its size passes a multiple of ``SYNC_INTERVAL_BYTES``."""
    if size_bytes // SYNC_INTERVAL_BYTES != (size_bytes - added_bytes) // SYNC_INTERVAL_BYTES:
        file.fdatasync()


def copy_error_from(path: str, error: OSError) -> CopyRefused | DiskFailed:
    """Convert an OSError during a copy: CopyRefused for a full disk, otherwise DiskFailed."""
    if error.errno in NO_SPACE_ERRNOS:
        return CopyRefused()
    return DiskFailed(path=path, detail=str(error))


def copy_database_file(
    database: Database, disk: Disk, path: str, chunk_bytes: int, may_continue: Callable[[], bool] | None = None
) -> tuple[int, bytes]:
    """(on the checkpoint thread) Copy a database's file to ``path``; return the copy's size and SHA-256.

    The directory must exist. Raises OSError, with ENOSPC if the copy would use space reserved
    for the log. Raises TooManyRequests as soon as ``may_continue`` returns False.
    """
    digest, size_bytes = sha256(), 0
    require_temporary_space(disk, path.rpartition("/")[0], database.size_bytes)

    def write(chunk: bytes) -> None:
        nonlocal size_bytes
        if may_continue is not None and not may_continue():
            raise TooManyRequests
        file.pwrite(chunk, size_bytes)
        digest.update(chunk)
        size_bytes += len(chunk)
        sync_periodically(file, size_bytes, len(chunk))

    with closing(disk.open(path, create=True)) as file:
        database.copy_file(write, chunk_bytes)
    return size_bytes, digest.digest()
