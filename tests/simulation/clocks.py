"""Jumps of one member's wall clock, and the checker of commit time stamps."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core.entries import CommitStamp, stamp_of
from tests.simulation.consensus import require
from tests.simulation.coverage import Coverage

if TYPE_CHECKING:
    from tests.simulation.world import World

MAX_ERROR_S = 2.0
_JUMPS_S = (0.5, 0.99, 1.5, 3.0, 60.0, 86_400.0, 1e9)
_READINGS_EXPIRE_S = 8.0  # after this time, no member still counts a clock that has been corrected


class StampChecker:
    """Compares every committed stamp with the true time at which its entry was proposed.

    A write is proposed between its start and its acknowledgement, so a stamp that is close to the
    proposal is at least as close to that interval.
    """

    def __init__(self, coverage: Coverage) -> None:
        self._coverage = coverage
        self._proposed_s: dict[tuple[int, int], float] = {}  # by term and index
        self._index = 0
        self._last = CommitStamp(0.0, True, False)

    def proposed(self, term: int, index: int, unix_s: float) -> None:
        """Record a proposal that was made while at most a minority of the clocks was wrong."""
        self._proposed_s[term, index] = unix_s

    def on_apply(self, entries: Sequence[Entry]) -> None:
        """Check the committed entries that no member has applied before."""
        for entry in entries:
            if entry.index <= self._index:
                continue
            self._index = entry.index
            stamp = stamp_of(entry.data) if entry.kind is EntryKind.NORMAL else None
            if stamp is not None:
                self._check(entry, stamp)
                self._last = stamp

    def _check(self, entry: Entry, stamp: CommitStamp) -> None:
        context = f"entry {entry.index} has {stamp} after {self._last}"
        require(stamp.follows_clock_step or stamp.unix_s >= self._last.unix_s, f"time went back: {context}")
        if not stamp.is_reliable:
            self._coverage.hit("unreliable stamps")
            require(stamp.unix_s == self._last.unix_s, f"an unreliable stamp moved: {context}")
            return
        self._coverage.hit("reliable stamps")
        true_s = self._proposed_s.pop((entry.term, entry.index), None)
        if true_s is not None:
            require(abs(stamp.unix_s - true_s) <= MAX_ERROR_S, f"{context}, but it is {true_s}")


async def jump_clocks(world: World) -> None:
    """Set the wall clock of one member at a time forwards and backwards, often the leader's."""
    rng = random.Random(f"{world.seed}/clocks")
    while world.active:
        await asyncio.sleep(rng.uniform(0, 3))
        victim = rng.choice([world.leader or world.members[0], rng.choice(world.members)])
        for _ in range(rng.randrange(1, 4)):
            victim.machine_clock.error_s = rng.choice((-1, 1)) * rng.choice(_JUMPS_S)
            world.trace(f"clocks {victim.name} is off by {victim.machine_clock.error_s} s")
            world.coverage.hit("clock jumps")
            await asyncio.sleep(rng.uniform(0.1, 4))
        victim.machine_clock.error_s = 0.0
        await asyncio.sleep(_READINGS_EXPIRE_S)
