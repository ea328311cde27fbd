"""A scenario in which every kind of database copy must finish while the catalog keeps changing.

Clients create, write and drop databases, change quotas, and add and remove learners. Meanwhile a
member returns, a new one joins, clients take copies, a damaged file is repaired and the leader is
partitioned. Each of these steps has a deadline in virtual time. Each result that a client gets is
compared with what that client knows about its own database.

``python -m tests.simulation.starvation FIRST COUNT`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from dqlite_py import errors
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, others_than
from tests.simulation.checkpoints import run_seeds
from tests.simulation.consensus import require

KEPT = ("kept-a", "kept-b", "kept-c")  # databases that are never dropped, and slow to copy
COPY_S = 0.1  # for each of them: several creates and drops happen during one copy
COMMIT_S = 0.01  # for each write of the log: writes are usually in flight
DEADLINE_S = 40.0
REQUEST_S = 3.0  # the clients' timeout, since their member may have crashed
PARTITION_S = 7.0
MAX_SNAPSHOTS = 1  # for a member that returns or joins under one leader
MAKE, INSERT = "CREATE TABLE IF NOT EXISTS t(a)", "INSERT INTO t VALUES (1)"
UNDECIDED = (errors.OutcomeUnknown, errors.NotLeader, errors.NoLeader, TimeoutError)
LIMITS = replace(SMALL_LIMITS, checkpoint_interval_entries=200, catch_up_entries=100, max_learners=4)


class CatalogChurn:
    """The clients and the steps of one seed."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed}/starvation")
        self._pause_s = self._rng.choice((0.0, 0.02, 0.05))
        self._away: SimReplica | None = None  # clients avoid a member that is down or catching up
        self._dropped: set[str] = set()
        self._stopping = False
        self.did: Counter[str] = Counter()

    async def run(self, steps: tuple[str, ...]) -> None:
        """Run the named steps in a random order under churn; then compare all members."""
        for name in KEPT:
            await leader_of(self._cluster).replica.databases.create(name)
        for member in self._cluster.members:
            self._slow_down(member)
        async with asyncio.TaskGroup() as clients:
            clients.create_task(self._repeat(self._change_quota))
            clients.create_task(self._repeat(self._add_and_remove_learner))
            for name in KEPT:
                clients.create_task(self._repeat(partial(self._write_kept, name)))
            for client in ("x", "y"):
                clients.create_task(self._repeat(partial(self._use_database, client)))
            for step in self._rng.sample(steps, len(steps)):
                await self._run_step(step)
            self._stopping = True
        await assert_identical(self._cluster)
        left = {status.name for status in leader_of(self._cluster).replica.databases.list_databases()}
        require(not left & self._dropped, f"dropped databases exist: {left & self._dropped}")

    async def _run_step(self, step: str) -> None:
        drops = self.did["drops"]
        await self._cluster.wait_for(lambda: self.did["drops"] > drops, "the churn to go on")
        try:
            async with asyncio.timeout(DEADLINE_S):
                await getattr(self, f"_{step}")()
        except TimeoutError:
            require(False, f"{step} did not finish within {DEADLINE_S} s of churn")
        self.did[step] += 1

    def _slow_down(self, member: SimReplica) -> None:
        def latency_s(rng: random.Random, worker: str) -> float:
            if "kept" in worker and "-checkpoint" in worker:
                return COPY_S
            return rng.uniform(0, COMMIT_S if "raft-log" in worker else COMMIT_S / 10)

        member._workers.latency_s = latency_s

    # --- clients ---------------------------------------------------------------------------------
    def _any_member(self) -> SimReplica:
        # A joining member is listed while it starts, before it can be marked as away.
        return self._rng.choice([m for m in self._cluster.members if m.up and m is not self._away])

    async def _repeat(self, action: Callable[[int], Awaitable[None]]) -> None:
        for number in itertools.count():
            if self._stopping:
                return
            with suppress(*UNDECIDED):
                async with asyncio.timeout(REQUEST_S):
                    await action(number)
            await asyncio.sleep(self._pause_s + 0.001)

    async def _use_database(self, client: str, number: int) -> None:
        """Create, write and drop one database. An unknown outcome abandons the database."""
        name = f"{client}{number}"
        create = partial(self._expect, name, "create")
        drop = partial(self._expect, name, "drop")
        await create(None)
        await create(errors.DatabaseExists)
        with suppress(errors.DatabaseNotFound, *UNDECIDED):  # the leader may be deposed
            await self._submit(name, MAKE)
        await drop(None)
        self._dropped.add(name)
        self.did["drops"] += 1
        await drop(errors.DatabaseNotFound)

    async def _expect(self, name: str, call: str, expected: type[Exception] | None) -> None:
        member, got = self._any_member(), None
        try:
            await getattr(member.replica.databases, call)(name)
        except (errors.DatabaseExists, errors.DatabaseNotFound) as refusal:
            got = type(refusal)
        require(got is expected, f"{call} {name} through {member.name}: {got}, not {expected}")

    async def _submit(self, name: str, sql: str) -> None:
        leader = self._cluster.leader
        if leader is None:
            raise errors.NoLeader
        await leader.replica.databases.submit(name, sql, len(sql))

    async def _write_kept(self, name: str, _number: int) -> None:
        for sql in (MAKE, INSERT):
            await self._submit(name, sql)

    async def _change_quota(self, number: int) -> None:
        await self._any_member().replica.databases.set_quota(KEPT[0], (1 << 30) + number)
        self.did["quotas"] += 1
        await asyncio.sleep(COPY_S)

    async def _add_and_remove_learner(self, number: int) -> None:
        replica = self._any_member().replica
        with suppress(errors.ConfChangeInProgress, errors.TooManyLearners):
            added = await replica.add_member([f"http://absent{number}:2380"], is_learner=True)
            await replica.remove_member(added.id)
            self.did["learners"] += 1
        await asyncio.sleep(COPY_S)

    # --- steps -----------------------------------------------------------------------------------
    def _follower(self) -> SimReplica:
        return self._rng.choice(others_than(self._cluster, leader_of(self._cluster)))

    async def _catch_up(self, member: SimReplica) -> None:
        self._slow_down(member)
        await self._cluster.wait_for(lambda: member.snapshots_received, "a snapshot")
        await member.replica.wait_applied(leader_of(self._cluster).commit_index)
        received = member.snapshots_received
        require(received <= MAX_SNAPSHOTS, f"{member.name} needed {received} snapshots")
        self._away = None

    async def _returning_member(self) -> None:
        member = self._away = self._follower()
        await asyncio.sleep(1.0)  # let its current requests finish
        await member.crash()
        leader = leader_of(self._cluster)
        last_index = leader.last_index
        await self._cluster.wait_for(lambda: leader.first_index > last_index + 1, "a trim")
        await member.start()
        await self._catch_up(member)

    async def _joining_member(self) -> None:
        while True:
            with suppress(errors.ConfChangeInProgress):
                self._away = await join(self._cluster, leader_of(self._cluster))
                break
        await self._catch_up(self._away)

    async def _client_copies(self) -> None:
        replica = self._any_member().replica
        cluster_copy = await replica.copy_all()
        cluster_copy.close()
        (await replica.databases.copy(KEPT[0])).close()
        checked = await replica.check_databases()
        for names in ([one.name for one, _ in cluster_copy.files], [one.name for one in checked]):
            require({PRIMARY_DATABASE, *KEPT} <= set(names), f"databases are missing from {names}")

    async def _damaged_file(self) -> None:
        member = self._follower()
        await member.replica.checkpoint()
        hosted = member.database(KEPT[0])
        assert hosted is not None
        healed = member.parts.counters.repaired_databases
        member.parts.repairer.try_repair(errors.DamagedPage(path=hosted.db.path, detail="a test", page=2))
        await self._cluster.wait_for(lambda: member.parts.counters.repaired_databases > healed, "the repair")

    async def _deposed_leader(self) -> None:
        deposed = leader_of(self._cluster)
        deposed.keep_role()
        isolate(self._cluster, deposed)
        await self._cluster.wait_for(lambda: self._cluster.leader is not deposed, "a new leader")
        await asyncio.sleep(PARTITION_S)
        deposed.release_role()
        self._cluster.network.heal()
        await deposed.replica.wait_applied(leader_of(self._cluster).commit_index)


STEPS = ("returning_member", "joining_member", "client_copies", "damaged_file", "deposed_leader")


def run(seed: int, folder: Path, steps: tuple[str, ...] = STEPS) -> Counter[str]:
    """Run one seed on three members and return its event counts. Raises on a violation."""

    async def main() -> Counter[str]:
        cluster = SimCluster(seed, folder, 3, LIMITS)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        churn = CatalogChurn(cluster, seed)
        try:
            await churn.run(steps)
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return churn.did

    return run_virtual(main, limit_s=900.0)


if __name__ == "__main__":
    sys.exit(run_seeds(run))
