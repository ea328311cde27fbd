"""Finds page deltas in a log, and cuts the power during a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from dqlite_py.errors import Fatal
from dqlite_py.raft import EntryKind
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.entries import FramesEntry
from dqlite_py.vfs.frames import has_deltas
from tests.kit.simulation.cluster import SMALL_LIMITS, SimReplica
from tests.kit.simulation.disk import PowerCut

# Checkpoints run only when a test requests them.
PATIENT = replace(SMALL_LIMITS, wal_soft_limit_bytes=1 << 21, checkpoint_interval_entries=10_000)


def deltas_in(member: SimReplica, first: int = 0) -> list[int]:
    """Return the lengths of the entries with deltas in a member's log, from ``first`` on."""
    log, found = member.log, []
    for entry in log.entries(max(first, log.first_index()), log.last_index() + 1, 1 << 30):
        if entry.kind is EntryKind.NORMAL and entry.data:
            content = entries.decode(entry.data)
            if isinstance(content, FramesEntry) and has_deltas(content.frames):
                found.append(len(entry.data))
    return found


async def cut_power(member: SimReplica, when: Callable[[str, str], bool], *, killed: bool = False) -> None:
    """Run a checkpoint, and cut the power at the first disk operation that matches ``when``."""

    def fault(operation: str, path: str) -> OSError | None:
        if when(operation, path):
            raise PowerCut
        return None

    member.disk.fault = fault
    with pytest.raises((PowerCut, Fatal)):
        await member.replica.checkpoint()
    member.disk.fault = None
    await member.crash(killed=killed)
