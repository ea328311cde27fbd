"""A process-wide memory limit for the open write transactions of all SQL databases.

Each transaction may keep several megabytes of pages in memory, and hundreds of databases may each
have one. Above the limit, further pages go to the overflow files.
"""

from __future__ import annotations

from typing import Final
from weakref import ref

from dqlite_py.vfs.wal import VirtualWal

MAX_BYTES = 24 << 20

# Each writer thread changes only its own entry. An entry is removed when its WAL is collected.
_HELD_BYTES: Final[dict[ref[VirtualWal], int]] = {}


def count(wal: VirtualWal, first: int, end: int) -> None:
    """Count an open transaction's frames [first, end) against the limit. Writer thread only."""
    _HELD_BYTES[ref(wal, _drop)] = max(0, min(end, wal.memory_limit) - first) * wal.frame_bytes
    if sum(_HELD_BYTES.copy().values()) > MAX_BYTES:
        wal.memory_limit = min(wal.memory_limit, end)


def forget(wal: VirtualWal) -> None:
    """Stop counting the frames of a transaction that has ended. Writer thread only."""
    _drop(ref(wal))


def _drop(key: ref[VirtualWal]) -> None:
    _HELD_BYTES.pop(key, None)
