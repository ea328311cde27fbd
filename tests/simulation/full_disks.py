"""Disks fill up and empty at random instants, while members crash and leaders change.

Another program takes all free space of one, two or all members, and sometimes whatever is freed
afterwards. At other times any operation may fail for lack of space, a sync too, as it does on
network and copy-on-write file systems. No member may stop, each must start on a full disk, no
acknowledged write may be lost, and the members must end up equal without being restarted.
``python -m tests.simulation.full_disks FIRST COUNT`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import errno
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed
from dqlite_py.replica.assembly import ReplicaSettings
from tests.kit.simulation.cluster import SMALL_LIMITS, SMALL_STORAGE, SimCluster, SimReplica
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import leader_of, put
from tests.simulation.checkpoints import CheckpointScenario, RepairFreeMember, run_seeds
from tests.simulation.churn import MAKE, READING, UnexpectedStop
from tests.simulation.random_limits import KIB

CAPACITY_BYTES = 1 << 30
_KEPT = "kept"  # a database that is never dropped
_RECOVERS_WITHIN_S = 90.0


class ReservingMember(RepairFreeMember):
    """A member with a disk reserve and a disk of limited capacity."""

    reserve_bytes = 256 * KIB

    def __init__(self, cluster: SimCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.disk.capacity = CAPACITY_BYTES

    def settings(self) -> ReplicaSettings:
        return replace(
            super().settings(),
            storage_limits=replace(SMALL_STORAGE, reserve_bytes=self.reserve_bytes),
            warn=lambda event, _fields: self.warnings.append(event),
        )

    def hide_free_space(self) -> None:
        """Always report free space, as under a disk quota, so that admission refuses no write."""
        self.disk.free_bytes = lambda _path: CAPACITY_BYTES  # type: ignore[method-assign]


class ReservingCluster(SimCluster):
    """A cluster of members with a disk reserve and limited disks."""

    members: list[ReservingMember]  # type: ignore[assignment]

    def make_member(self, number: int) -> SimReplica:
        return ReservingMember(self, number)


class FullDisks(CheckpointScenario):
    """The clients and the faults of one seed."""

    def __init__(self, cluster: SimCluster, seed: int, duration_s: float) -> None:
        super().__init__(cluster, seed, duration_s)
        self._last_row = 0
        self._acknowledged_rows: set[int] = set()

    async def run(self) -> None:
        databases = leader_of(self._cluster).replica.databases
        await databases.create(_KEPT)
        await databases.submit(_KEPT, MAKE, len(MAKE))
        await super().run()
        rows, _ = await leader_of(self._cluster).replica.databases.read(
            _KEPT, lambda session: {row for (row,) in session.execute("SELECT a FROM t")}
        )
        assert rows >= self._acknowledged_rows, sorted(self._acknowledged_rows - rows)

    def _check(self) -> None:
        super()._check()
        for member in self._members():
            if isinstance(member.stopped_by, DiskFailed):
                raise UnexpectedStop(member.name) from member.stopped_by
            self.did["log full"] += member.up and member.driver.is_log_full
            self.did["checkpoints stuck"] += member.up and member.parts.checkpointer.lacks_space

    async def _calm_down(self) -> None:
        """Free the space and require that the members recover on their own; then cut all power."""
        cluster = self._cluster
        for member in self._members():
            member.disk.unfill()
            member.disk.fault = None

        def has_recovered() -> bool:
            self._check()
            indexes = {member.replica.applied_index for member in cluster.members}
            is_whole = all(member.log.reserve.is_fully_allocated for member in cluster.members)
            return cluster.leader is not None and len(indexes) == 1 and is_whole

        await cluster.wait_for(has_recovered, "recovery", _RECOVERS_WITHIN_S)
        await asyncio.sleep(10.0)
        await put(leader_of(cluster), b"resumed")
        for member in self._members():
            member.disk.evict()
            await member.parts.scrubber.scrub_all()
        self._check()
        for member in self._members():
            await member.crash()
        await super()._calm_down()

    # --- clients ---------------------------------------------------------------------------------
    def _actions(self) -> dict[Callable[..., Awaitable[Any]], int]:
        return super()._actions() | {self._keep_row: 10}

    async def _keep_row(self, _member: SimReplica, _name: str, rng: random.Random) -> None:
        leader = self._cluster.leader
        if leader is not None and leader.stopped_by is None:
            row = self._last_row = self._last_row + 1
            text = f"INSERT INTO t VALUES({row}, randomblob({rng.choice((9, 900, 9000))}))"
            await leader.replica.databases.submit(_KEPT, text, len(text))
            self._acknowledged_rows.add(row)

    # --- faults ----------------------------------------------------------------------------------
    async def _disturb(self) -> None:
        rng, members = self._rng, self._members()
        while self._goes_on:
            await asyncio.sleep(rng.uniform(0, 2))
            victims = rng.sample(members, rng.randint(1, len(members)))
            async with asyncio.TaskGroup() as tasks:
                for victim in victims:
                    fault = rng.choice((self._fill_up, self._fill_up, self._fail_anywhere))
                    tasks.create_task(fault(victim))

    async def _fill_up(self, victim: RepairFreeMember) -> None:
        rng, disk = self._rng, victim.disk
        disk.fill(rng.choice((0, 0, 3 * KIB, 100 * KIB)))
        disk.greed = rng.choice((0.0, 0.3, 1.0))
        for _ in range(rng.choice((1, 2, 4))):
            await asyncio.sleep(rng.uniform(0, 4))
            if rng.random() < 0.4:
                await self._interrupt_member(victim)
                self.did["starts on a full disk"] += 1
        if rng.random() < 0.8:
            disk.unfill()

    async def _fail_anywhere(self, victim: RepairFreeMember) -> None:
        rng, disk = self._rng, victim.disk
        chance = rng.choice((0.01, 0.1, 0.5))
        where = rng.choice(("", "", "/raft", "/db/", ".base", ".undo", ".sqlite"))
        operations = rng.choice(((), ("fdatasync", "sync_dir")))

        def fault(operation: str, path: str) -> OSError | None:
            is_hit = operation in operations if operations else operation not in READING
            if is_hit and where in path and rng.random() < chance:
                self.did[f"no space for {operation}"] += 1
                return OSError(rng.choice((errno.ENOSPC, errno.EDQUOT)), "simulated")
            return None

        disk.fault = fault
        await asyncio.sleep(rng.uniform(0, 3))
        if rng.random() < 0.5:
            await self._interrupt_member(victim)
        disk.fault = None
        disk.evict(rng.choice((0.0, 1.0)))

    async def _interrupt_member(self, victim: RepairFreeMember) -> None:
        """Kill a member or cut its power, immediately or during an operation, and restart it."""
        rng = self._rng
        if rng.random() < 0.5:
            victim.disk.cut_power_at = victim.disk.changes + rng.randrange(1, 60)
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await victim.stopped.wait()
        self._check()
        await victim.crash(killed=rng.random() < 0.5)
        victim.disk.fault = None
        await asyncio.sleep(rng.choice((0.1, 0.1, 3.0)))
        await victim.start()
        await asyncio.sleep(0.1)


def run(seed: int, folder: Path, duration_s: float = 30.0) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    rng = random.Random(f"{seed}/limits of full disks")
    limits = replace(
        SMALL_LIMITS,
        wal_soft_limit_bytes=rng.choice((16 * KIB, 256 * KIB)),
        wal_hard_limit_bytes=rng.choice((256 * KIB, 2 << 20)),
        checkpoint_interval_entries=rng.choice((7, 60, 1000)),
        catch_up_entries=rng.choice((0, 20, 1000)),
        multi_part_threshold_bytes=rng.choice((6 * KIB, 48 << 20)),
        max_part_frames_bytes=4 * KIB,
        page_size=rng.choice((512, 1024, 4096)),
    )

    async def main() -> Counter[str]:
        cluster = ReservingCluster(seed, folder, 3 if seed % 3 else 1, limits)
        is_hidden = rng.random() < 0.6
        for member in cluster.members:
            member.reserve_bytes = rng.choice((0, 128 * KIB, 512 * KIB))
            if is_hidden:
                member.hide_free_space()
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        scene = FullDisks(cluster, seed, duration_s)
        try:
            await scene.run()
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return +scene.did

    return run_virtual(main, limit_s=900.0)


if __name__ == "__main__":
    sys.exit(run_seeds(run))
