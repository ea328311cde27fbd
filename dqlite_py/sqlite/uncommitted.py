"""One bound on the memory of the open write transactions of all SQL databases in this process.

Each transaction may keep some megabytes of pages in memory, and there may be one in each of
hundreds of databases. Beyond the bound, their further pages go to their overflow files.
"""

from __future__ import annotations

from typing import Final
from weakref import ref

from dqlite_py.vfs.wal import VirtualWal

MAX_BYTES = 24 << 20

# Each writer's thread changes its own entry. An entry goes with a database that is closed.
_HELD_BYTES: Final[dict[ref[VirtualWal], int]] = {}


def count(wal: VirtualWal, first: int, end: int) -> None:
    """(writer) Record that an open transaction has written the frames ``first`` up to ``end``."""
    _HELD_BYTES[ref(wal, _drop)] = max(0, min(end, wal.memory_limit) - first) * wal.frame_bytes
    if sum(_HELD_BYTES.copy().values()) > MAX_BYTES:
        wal.memory_limit = min(wal.memory_limit, end)


def forget(wal: VirtualWal) -> None:
    """(writer) The transaction has ended; its pages are gone, or count for checkpoints."""
    _drop(ref(wal))


def _drop(key: ref[VirtualWal]) -> None:
    _HELD_BYTES.pop(key, None)
