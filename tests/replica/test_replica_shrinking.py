"""Databases that shrink while members crash, lose leadership and fall behind."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import Compacted, DqliteError
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.etcd.kv.shrinker import AutoShrinker, ShrinkLimits
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, put, run_scenario

ROUNDS = 4
PATIENCE_S = 60.0  # longer than any request takes on a running member
ALL = {"key": b"\0", "range_end": b"\0"}


class AutoShrinkingReplica(SimReplica):
    def services(self) -> list[Coroutine[Any, Any, None]]:
        limits = ShrinkLimits(sample_interval_s=0.1, min_window_s=0.3, max_window_s=0.3, min_gain_bytes=1)
        shrinker = AutoShrinker(self.replica, self.machine, asyncio.get_running_loop().time, limits)
        return [*super().services(), shrinker.run()]


class AutoShrinkingCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return AutoShrinkingReplica(self, number)


class ShrinkingScenario:
    """The client requests and the faults of one seeded run."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"shrinking {cluster.seed}")
        self.shrunk = 0
        self.troubles = 0

    def someone(self) -> SimReplica:
        return self.rng.choice([member for member in self.cluster.members if member.up])

    async def insist(self, send_request: Callable[[SimReplica], Awaitable[Any]]) -> Any:
        """Retry an idempotent request on random members until it succeeds.

        Errors and timeouts from a member that has crashed meanwhile are ignored, as no client would
        see them.
        """
        while True:
            member = self.someone()
            life = member.lives
            try:
                async with asyncio.timeout(PATIENCE_S):
                    return await send_request(member)
            except Exception as error:
                lives = member.up and member.lives == life
                if lives and not isinstance(error, DqliteError):
                    raise
                await asyncio.sleep(0.1)

    async def fill(self, number: int) -> None:
        for key in range(60):
            name = b"%d/%d" % (number, key)
            value = self.rng.randbytes(self.rng.choice([20, 700, 2500]))
            await self.insist(lambda member: put(member, name, value))  # noqa: B023

    async def empty(self) -> None:
        await self.insist(lambda member: member.kv.delete_range(rpc.DeleteRangeRequest(**ALL)))

        async def compact(member: SimReplica) -> None:
            revision = (await member.kv.range(rpc.RangeRequest(key=b"k"))).header.revision
            with suppress(Compacted):  # an earlier attempt has succeeded
                await member.kv.compact(rpc.CompactionRequest(revision=revision, physical=True))

        await self.insist(compact)

    async def defragment(self) -> None:
        async def shrink(member: SimReplica) -> None:
            before = member.replica.db_size_bytes
            upkeep = KeyspaceMaintenance(member.replica, member.machine, cluster_version="3.6.0")
            await upkeep.defragment()
            self.shrunk += member.replica.db_size_bytes < before // 2

        await self.insist(shrink)

    async def wait_until_shrunk(self) -> None:
        def is_small() -> bool:
            leader = self.cluster.leader
            return leader is not None and leader.replica.db_size_bytes < 40_000

        await self.cluster.wait_for(is_small, "the database shrinks by itself")
        self.shrunk += 1

    async def trouble(self) -> None:
        """Keep crashing members and transferring leadership, while a majority stays up."""
        while True:
            await asyncio.sleep(self.rng.uniform(0.01, 0.3))
            self.troubles += 1
            if self.rng.random() < 0.4:
                leader = self.cluster.leader
                if leader is not None:
                    target = self.rng.choice(self.cluster.members).number
                    await asyncio.gather(leader.replica.transfer_leadership(target), return_exceptions=True)
                continue
            member = self.someone()
            await member.crash()
            await asyncio.sleep(self.rng.uniform(0.0, 0.5))
            await member.start()


@pytest.mark.parametrize(("seed", "is_automatic"), [*((seed, False) for seed in range(5)), (5, True)])
def test_shrinking_under_faults_keeps_members_identical(tmp_path: Path, seed: int, is_automatic: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        course = ShrinkingScenario(cluster)
        trouble = asyncio.ensure_future(course.trouble())
        for number in range(ROUNDS):
            await course.fill(number)
            await course.empty()
            await course.insist(lambda member, n=number: put(member, b"kept%d" % n))  # type: ignore[misc]
            await (course.wait_until_shrunk() if is_automatic else course.defragment())
        assert not trouble.done()
        trouble.cancel()
        await asyncio.wait([trouble])
        for member in cluster.members:
            if not member.up:
                await member.start()
        await course.insist(lambda member: put(member, b"last"))
        await assert_identical(cluster)
        assert course.shrunk
        assert course.troubles

    run_scenario(tmp_path, scene, seed=seed, kind=AutoShrinkingCluster if is_automatic else SimCluster)
