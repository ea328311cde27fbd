"""A process-wide memory limit for the open write transactions of all SQL databases.

Each transaction may keep several megabytes of pages in memory, and hundreds of databases may each
have one. Above the limit, further pages are spilled to temporary files.
"""

from __future__ import annotations

from typing import Final
from weakref import ref

from dqlite_py.vfs.wal import VirtualWal

MAX_UNCOMMITTED_BYTES = 24 << 20

# Each writer thread changes only its own entry. An entry is removed when its WAL is collected.
_USED_BYTES: Final[dict[ref[VirtualWal], int]] = {}


def charge_wal_frame_memory(wal: VirtualWal, first: int, end: int) -> None:
    """Count an open transaction's WAL frames against the process-wide memory limit.

    The frames are ``first`` to ``end - 1``. If the limit is exceeded, the transaction's further
    frames go to disk. Writer thread only.
    """
    _USED_BYTES[ref(wal, _drop)] = max(0, min(end, wal.memory_frame_limit) - first) * wal.frame_bytes
    if sum(_USED_BYTES.copy().values()) > MAX_UNCOMMITTED_BYTES:
        wal.memory_frame_limit = min(wal.memory_frame_limit, end)


def release_wal_frame_memory(wal: VirtualWal) -> None:
    """Stop counting a finished transaction's WAL frames against the process-wide memory limit.

    Writer thread only.
    """
    _drop(ref(wal))


def _drop(key: ref[VirtualWal]) -> None:
    _USED_BYTES.pop(key, None)
