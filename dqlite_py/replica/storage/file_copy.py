"""Writing of large files without delaying the log's fsync."""

from __future__ import annotations

from typing import Final

from dqlite_py.errors import CopyRefused, DiskFailed
from dqlite_py.lib.seams import DiskFile
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS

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
