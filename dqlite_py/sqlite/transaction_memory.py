"""A process-wide memory limit for the open write transactions of all SQL databases.

Each transaction may keep several megabytes of pages in memory, and hundreds of databases may each
have one. Above the limit, further pages go to the overflow files.
"""

from __future__ import annotations

from typing import Final
from weakref import ref

from dqlite_py.vfs.wal import VirtualWal

MAX_UNCOMMITTED_BYTES = 24 << 20

# Each writer thread changes only its own entry. An entry is removed when its WAL is collected.
_USED_BYTES: Final[dict[ref[VirtualWal], int]] = {}


def account_frames(wal: VirtualWal, first: int, end: int) -> None:
    """Count an open transaction's frames [first, end) against the limit. Writer thread only."""
    _USED_BYTES[ref(wal, _drop)] = max(0, min(end, wal.memory_frame_limit) - first) * wal.frame_bytes
    if sum(_USED_BYTES.copy().values()) > MAX_UNCOMMITTED_BYTES:
        wal.memory_frame_limit = min(wal.memory_frame_limit, end)


def release_frames(wal: VirtualWal) -> None:
    """Stop counting the frames of a transaction that has ended. Writer thread only."""
    _drop(ref(wal))


def _drop(key: ref[VirtualWal]) -> None:
    _USED_BYTES.pop(key, None)
