"""An overloaded leader sheds writes that would be late, but none of a burst that it can serve in time."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

import pytest

from dqlite_py.errors import DqliteError, WriteShed
from dqlite_py.loop.deadlines import RequestDeadline
from dqlite_py.replica.write.overload import OverloadDetector
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario, slow_down
from tests.replica.backlog_scenes import versions

BATCH_COMMANDS, BATCH_S = 8, 0.1
CAPACITY_PER_S = BATCH_COMMANDS / BATCH_S
LIMITS = replace(SMALL_LIMITS, max_batch_commands=BATCH_COMMANDS, max_inline_job_bytes=0)


class Outcome(NamedTuple):
    key: bytes
    taken_s: float
    error: DqliteError | None


class Load:
    """Open-loop puts on a cluster that executes about ``CAPACITY_PER_S``."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self.rng = Random(seed)
        self.members = cluster.members
        self._cluster = cluster
        self.set_batch_time(BATCH_S)

    def set_batch_time(self, batch_s: float) -> None:
        slow_down(leader_of(self._cluster), "writer", batch_s)

    async def run(self, count: int, seconds: float, timeout_s: float) -> list[Outcome]:
        """Start ``count`` puts at random times within ``seconds``."""
        rng = self.rng
        puts = [(rng.choice(self.members), b"k" + rng.randbytes(8), rng.uniform(0, seconds)) for _ in range(count)]
        return await asyncio.gather(*(self._put(*one, timeout_s) for one in puts))

    async def overload(self, seconds: float) -> list[Outcome]:
        return await self.run(round(2 * CAPACITY_PER_S * seconds), seconds, 1.0)

    async def _put(self, member: SimReplica, key: bytes, delay_s: float, timeout_s: float) -> Outcome:
        await asyncio.sleep(delay_s)
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        try:
            with RequestDeadline(timeout_s):
                await put(member, key)
        except DqliteError as error:
            return Outcome(key, now_s() - began_s, error)
        return Outcome(key, now_s() - began_s, None)


@pytest.mark.sampled
@pytest.mark.parametrize("target", ["all", "leader", "followers", "backlogs"])
@pytest.mark.parametrize("seed", range(2))
def test_twice_the_capacity_leaves_most_of_it_useful(tmp_path: Path, seed: int, target: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        load, leader, seconds = Load(cluster, seed), leader_of(cluster), 8
        load.members = {"leader": [leader], "followers": others_than(cluster, leader)}.get(target, cluster.members)
        outcomes, patient = await asyncio.gather(load.overload(seconds), load.run(20, seconds, math.inf))
        assert sum(one.error is None and one.taken_s <= 1 for one in outcomes) > 0.7 * CAPACITY_PER_S * seconds
        assert all(one.error is None for one in patient)
        stored = await versions(leader)
        shed = {one.key for one in outcomes if isinstance(one.error, WriteShed)}
        assert shed
        assert shed.isdisjoint(stored)
        assert all(stored[one.key] == 1 for one in outcomes if one.error is None)

    limits = replace(LIMITS, write_window_commands=32) if target == "backlogs" else LIMITS
    run_scenario(tmp_path, scene, seed=seed, limits=limits)


def test_most_writes_are_refused_on_arrival_until_the_load_falls_below_the_capacity(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        load = Load(cluster, 1)
        shed = [one for one in await load.overload(12) if isinstance(one.error, WriteShed)]
        assert sum(one.taken_s < 0.001 for one in shed) > len(shed) / 2
        assert all(member.replica.overload_window.refusal(5.0) is None for member in cluster.members)
        await load.run(100, 2, 1.0)
        assert all(one.error is None for one in await load.run(100, 2, 1.0))

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_writes_without_a_deadline_are_not_shed_even_if_they_time_out(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        load = Load(cluster, 1)
        load.set_batch_time(10 * BATCH_S)
        errors = [one.error for one in await load.run(400, 20, math.inf) if one.error]
        assert errors
        assert not any(isinstance(error, WriteShed) for error in errors)

    run_scenario(tmp_path, scene, limits=LIMITS)


async def disturb(cluster: SimCluster, load: Load, disturbance: str) -> asyncio.Future[list[Outcome]]:
    """Make writes miss their deadlines. Returns these writes, which may not have ended yet."""
    if disturbance == "impatient client":
        return asyncio.ensure_future(load.run(20, 3, 0.5))
    if disturbance == "stall":
        load.set_batch_time(3)
        writes = asyncio.ensure_future(load.run(100, 3, 1.0))
        await asyncio.sleep(load.rng.uniform(2.5, 3))
        load.set_batch_time(BATCH_S)
        return writes
    writes = asyncio.ensure_future(load.overload(3))
    await asyncio.sleep(3)
    if disturbance == "election":
        former = leader_of(cluster)
        isolate(cluster, former)
        await cluster.wait_for(lambda: cluster.leader not in (None, former), "another member leads")
        load.members = others_than(cluster, former)
        load.set_batch_time(BATCH_S)
    else:
        await asyncio.sleep(1.2)  # without shedding, the queue is empty by then
    return writes


@pytest.mark.sampled
@pytest.mark.parametrize("disturbance", ["stall", "election", "overload", "impatient client"])
@pytest.mark.parametrize("seed", range(3))
def test_a_burst_that_is_just_in_time_without_shedding_is_served(tmp_path: Path, seed: int, disturbance: str) -> None:
    def play(name: str, timeout_s: float) -> list[Outcome]:
        outcomes = []

        async def scene(cluster: SimCluster) -> None:
            load = Load(cluster, seed)
            count = load.rng.randrange(70, 100) * (1 + seed % 2)
            earlier = await disturb(cluster, load, disturbance)
            outcomes.extend(await load.run(count, load.rng.uniform(0, count / CAPACITY_PER_S / 2), timeout_s))
            await earlier

        (tmp_path / name).mkdir()
        run_scenario(tmp_path / name, scene, seed=seed, limits=LIMITS)
        assert all(one.error is None for one in outcomes)
        return outcomes

    with mock.patch.object(OverloadDetector, "record_commit"):
        needed_s = max(one.taken_s for one in play("without shedding", math.inf))
    play("with shedding", needed_s)
