"""A scenario that repeatedly restores older disk copies on any members, even on all of them.

Writes that a majority forgets are lost. The remaining members must still agree on one history and
continue with it, whichever member returns with whatever data.

``python -m tests.simulation.restored_disks FIRST COUNT [--young]`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dqlite_py.errors import DataDiverged, DqliteError, ServerStopped
from tests.kit.simulation.aging import add_read_replica, start_aged
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import assert_identical, get, put
from tests.simulation.checkpoints import run_aged_seeds
from tests.simulation.random_limits import limits_of

KEY = b"k"
ROUNDS = 3
_FIRST_NEW_NUMBER = 10
_ABSENCE_S = 5.0  # longer than a leader lasts without a quorum
_REPAIRED_WITHIN_S = 120.0
_RESTARTED_AFTER_S = 10.0


class RestoreViolation(AssertionError):
    """An invariant was violated."""


class CrashTolerantMember(SimReplica):
    """A member that tolerates its threads stopping shortly before its tasks in a crash."""

    async def _live(self, work: Awaitable[None]) -> None:
        try:
            await super()._live(work)
        except ServerStopped:
            if self.up:
                raise


class CrashTolerantCluster(SimCluster):
    """A cluster of ``CrashTolerantMember`` members."""

    def make_member(self, number: int) -> SimReplica:
        return CrashTolerantMember(self, number)


class RestoredDisks:
    """The writes, the disk restores and the operator's actions of one seed."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed}/relapses")
        self._loop = asyncio.get_running_loop()
        self._copies: dict[int, SimulatedDisk] = {}
        self._era = 0  # incremented by each restore, which may lose earlier writes
        self._newest = (0, 0)  # era and number of the last acknowledged write
        self._lacks_read_replica = False
        self.did: Counter[str] = Counter()

    async def run(self) -> None:
        """Restore disks several times, and check that all members are identical at the end."""
        for number in range(ROUNDS):
            await self._write_and_copy()
            await self._relapse()
            await self._mend()
            if self._lacks_read_replica:
                self._lacks_read_replica = False
                await add_read_replica(self._cluster, self._cluster.make_member(_FIRST_NEW_NUMBER + number))
        await assert_identical(self._cluster)

    # --- clients ---------------------------------------------------------------------------------
    async def _write(self) -> bool:
        leader = self._cluster.leader
        era, number = self._newest
        wanted = (self._era, number + 1 if era == self._era else 1)
        if leader is None:
            return False
        with suppress(DqliteError, TimeoutError):
            async with asyncio.timeout(3.0):
                await put(leader, KEY, b"%d.%d" % wanted)
                self._newest = wanted
                return True
        return False

    async def _read(self, member: SimReplica) -> None:
        """Read the key through a member, and check that a successful read is not stale."""
        floor = self._newest
        with suppress(DqliteError, TimeoutError):
            async with asyncio.timeout(3.0):
                found = await get(member, KEY)
                era, _, number = (found or b"0.0").partition(b".")
                self.did["reads"] += 1
                if floor[0] == self._era and (int(era), int(number)) < floor:
                    raise RestoreViolation(f"{member.name} reads {found!r} after {floor} was acknowledged")

    async def _write_and_copy(self) -> None:
        """Write, with some members down or restarting, and copy each disk at a random moment."""
        rng = self._rng
        for member in self._cluster.members:
            if rng.random() < 0.3 and self._can_spare(member):
                await member.crash()
        for member in rng.sample(self._cluster.members, len(self._cluster.members)):
            await self._write_some()
            is_stopped_for_copy = member.up and rng.random() < 0.5
            if is_stopped_for_copy:
                await member.crash(killed=True)
            self._copies[member.number] = member.disk.copy(random.Random(rng.random()))
            if is_stopped_for_copy:
                await member.start()
                await asyncio.sleep(0.1)  # the test kit cannot stop tasks that have not started
                await self._cluster.wait_for(lambda: self._cluster.leader, "a leader after a restart")
        await self._write_some()

    async def _write_some(self) -> None:
        for _ in range(self._rng.choice((0, 3, 10, 40, 120))):
            if not await self._write():
                return

    def _voters(self) -> list[SimReplica]:
        return [member for member in self._cluster.members if not member.replica.is_learner]

    def _can_spare(self, member: SimReplica) -> bool:
        voters = self._voters()
        return sum(voter.up for voter in voters if voter is not member) > len(voters) // 2

    # --- disk restores ----------------------------------------------------------------------------
    async def _relapse(self) -> None:
        """Stop some or all members, restore some of their disks, and start them in random order under writes."""
        rng, members, voters = self._rng, self._cluster.members, self._voters()
        stopped = members if rng.random() < 0.5 else rng.sample(members, rng.randint(1, 2))
        for member in stopped:
            if member.up:
                await member.crash()
        await asyncio.sleep(_ABSENCE_S)
        relapsed = rng.sample(stopped, rng.randint(1, len(stopped)))
        for member in relapsed:
            member.disk = self._copies[member.number]
            self.did["old disks put back"] += 1
        self.did["majorities that forgot"] += sum(one in relapsed for one in voters) > len(voters) // 2
        self._era += 1
        for member in rng.sample(members, len(members)):
            await asyncio.sleep(rng.choice((0.0, 0.1, 5.0)))
            await self._write_some()
            if not member.up:
                await member.start()

    async def _mend(self) -> None:
        """Act as the operator until all remaining members have served a new write."""
        deadline_s = self._loop.time() + _REPAIRED_WITHIN_S
        while not await self._goes_on():
            if self._loop.time() > deadline_s:
                raise RestoreViolation("the remaining members do not serve writes")
            for member in self._members():
                if member.stopped_by is not None:
                    await self._see_to(member)
            await self._read(self._rng.choice(self._members()))
            await asyncio.sleep(0.01)  # a sole voter serves reads without any virtual time passing

    async def _goes_on(self) -> bool:
        """Return whether writes succeed and no member stops for a while, reading meanwhile."""
        for _ in range(20):
            wrote = await self._write()
            for member in self._members():
                await self._read(member)
            if not wrote or any(member.stopped_by is not None for member in self._members()):
                return False
            await asyncio.sleep(0.2)
        return True

    def _members(self) -> list[SimReplica]:
        return list(self._cluster.members)

    async def _see_to(self, member: SimReplica) -> None:
        """Remove a stopped member as its error advises, or restart it if there is no leader."""
        if not isinstance(member.stopped_by, DataDiverged):
            raise RestoreViolation(f"{member.name} has ended") from member.stopped_by
        leader = self._cluster.leader
        if leader is None or leader is member or (len(self._voters()) <= 2 and member in self._voters()):
            await asyncio.sleep(_RESTARTED_AFTER_S)
            await member.crash()
            await member.start()
            self.did["started again"] += 1
            return
        with suppress(DqliteError, TimeoutError):
            async with asyncio.timeout(5.0):
                await leader.replica.remove_member(member.number)
                await member.crash()
                self._cluster.members.remove(member)
                self.did["removed"] += 1
        if member.replica.is_read_replica and member not in self._cluster.members:
            self._lacks_read_replica = True


def run(seed: int, folder: Path, *, aged: bool = True) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""

    async def main() -> Counter[str]:
        size = random.Random(seed).choice((1, 1, 3, 3, 5) if aged else (3, 3, 5))
        cluster = CrashTolerantCluster(seed, folder, size, replace(limits_of(seed), pre_vote=seed % 5 != 0))
        await (start_aged(cluster) if aged else cluster.start())
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        relapses = RestoredDisks(cluster, seed)
        try:
            await relapses.run()
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return relapses.did

    return run_virtual(main, limit_s=3600.0)


if __name__ == "__main__":
    sys.exit(run_aged_seeds(run))
