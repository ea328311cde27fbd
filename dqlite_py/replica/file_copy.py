"""Writing large files without delaying the log's fsync."""

from __future__ import annotations

from typing import Final

from dqlite_py.errors import (
    CopyRefused,
    DiskFailed,
)
from dqlite_py.replica.space import NO_ROOM
from dqlite_py.seams import DiskFile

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
