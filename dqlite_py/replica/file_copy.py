"""Writing large files without delaying the log's fsync."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from hashlib import sha256
from typing import Final

from dqlite_py.errors import (
    CopyRefused,
    DiskFailed,
    TooManyRequests,
)
from dqlite_py.replica.space import NO_ROOM, require_room
from dqlite_py.seams import Disk, DiskFile
from dqlite_py.sqlite.database import Database

# Of a file, made durable before it goes on: the log's own fsync may have to wait for all that the
# system has not written yet, a second for a gigabyte and a tenth of that for this much.
PACE_BYTES: Final = 2 << 20


def keep_pace(file: DiskFile, size_bytes: int, added_bytes: int) -> None:
    """Make a growing file durable each time that ``PACE_BYTES`` more are in it."""
    if size_bytes // PACE_BYTES != (size_bytes - added_bytes) // PACE_BYTES:
        file.fdatasync()


def failure(path: str, error: OSError) -> CopyRefused | DiskFailed:
    """Return what an error of the disk means for a copy: without room there is none, no more."""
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
