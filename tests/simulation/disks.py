"""Faults that destroy a member's disk, or restore it from an older copy.

Raft guarantees nothing when a majority loses data. These faults are therefore injected only while
the other members form a majority that has everything the victims ever acknowledged. No write may
then be lost, whether or not the fault is detected.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from dqlite_py.errors import Fatal
from dqlite_py.raft import NO_LIMIT, EntryKind, EntryUnavailable, LogCompacted
from tests.kit.simulation.disk import PowerCut
from tests.simulation.member import DiskCopy, SimServer
from tests.simulation.world import World

# Restoring a copy takes an operator longer than a leader lasts without a quorum.
_ABSENCE_S = (4.0, 12.0)
_SETTLES_WITHIN_S = 20.0


def can_forget(world: World, forgetful: Sequence[SimServer]) -> bool:
    """Return whether the other voters are a majority that has all entries of ``forgetful``."""
    numbers = {member.number for member in forgetful}
    if any(_may_change(member) for member in world.responsive_members()):
        return False
    everybody = [*world.responsive_members(), *forgetful]
    for member in forgetful:
        storage = member.log
        last = storage.last_index()
        term = storage.term(last)
        holders = {
            other.number
            for other in world.responsive_members()
            if other.number not in numbers and _holds(other, last, term)
        }
        for state in [each.raw.conf_state for each in everybody]:
            if state.voters_outgoing or len(holders & {*state.voters}) <= len(state.voters) // 2:
                return False
    return True


def _could_elect(members: Sequence[SimServer]) -> bool:
    """Return whether these members form a quorum in the configuration of any one of them."""
    numbers = {member.number for member in members}
    states = [member.raw.conf_state for member in members]
    return any(len(numbers & {*state.voters}) > len(state.voters) // 2 for state in states)


def _may_change(member: SimServer) -> bool:
    """Return whether the member's log may contain an unapplied membership change."""
    log = member.raw.log
    try:
        waiting = log.entries(log.applied + 1, NO_LIMIT)
    except (LogCompacted, Fatal, PowerCut):  # another disk fault may be active
        return True
    return any(entry.kind is not EntryKind.NORMAL for entry in waiting)


def _holds(member: SimServer, index: int, term: int) -> bool:
    storage = member.log
    try:
        return storage.term(index) == term
    except LogCompacted:
        return True
    except EntryUnavailable:
        return False


class DiskLosses:
    """Destroys disks, or restores them from older copies."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng

    async def destroy_disk(self, victim: SimServer) -> None:
        """Destroy a member's disk, so that the member is removed and a new one joins."""
        if victim.answers and not self._world.is_forgetting and can_forget(self._world, [victim]):
            self._world.coverage.hit("disks vanished")
            victim.condemned = True
            await victim.crash()

    async def restore_old_copy(self, victim: SimServer) -> None:
        """Copy the disks of running members, and later restart those members from the copies."""
        others = [m for m in self._world.responsive_members() if m is not victim and not m.busy]
        victims = [victim]
        if len(others) >= 4 and self._rng.random() < 0.5:
            victims.append(self._rng.choice(others))
        if _could_elect(victims):
            return  # the restored members could elect a leader on their own
        for member in victims:
            member.busy = True
        copies = [member.copy_disk() for member in victims]
        await asyncio.sleep(self._rng.uniform(0.0, 15.0))
        await self._exchange(victims, copies)
        for member in victims:
            member.busy = False

    async def _exchange(self, victims: list[SimServer], copies: list[DiskCopy]) -> None:
        world = self._world
        for member in victims:
            if member.up:
                await member.crash()
        await asyncio.sleep(self._rng.uniform(*_ABSENCE_S))
        forgets = not world.is_forgetting and can_forget(world, victims)
        for member, copy in zip(victims, copies, strict=True):
            if member.retired:
                continue
            if forgets:
                world.coverage.hit("old disks put back")
                member.restore_disk(copy)
            await member.start()
        deadline_s = asyncio.get_running_loop().time() + _SETTLES_WITHIN_S
        while world.is_forgetting and asyncio.get_running_loop().time() < deadline_s:
            await asyncio.sleep(0.1)
