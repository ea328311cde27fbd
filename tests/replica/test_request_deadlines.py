"""The leader drops a request that is still queued at its caller's deadline, whichever member has received it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.errors import OutcomeUnknown, RequestTimeout
from dqlite_py.lib.loop.deadlines import RequestDeadline, time_left_s
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario, slow_down
from tests.kit.simulation.sql_cluster import SimTransaction, execute, query
from tests.replica.backlog_scenes import LIMITS, versions
from tests.sql.service.stream_scenes import play_sql


async def within(left_s: float, work: Awaitable[Any]) -> Any:
    """Return the result or the error of a request with a deadline, without ever cancelling it."""
    with RequestDeadline(left_s):
        try:
            return await work
        except OutcomeUnknown as error:
            return error


def test_a_deadline_applies_neither_to_other_tasks_nor_to_the_clean_up_after_a_cancellation() -> None:
    async def report() -> float:
        return time_left_s()

    async def clean_up() -> float:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(60)
        return time_left_s()

    async def main() -> None:
        with RequestDeadline(5):
            assert await asyncio.create_task(report()) == math.inf
            assert await within(2, report()) == pytest.approx(2, abs=0.01)
            cancelled = asyncio.create_task(within(3, clean_up()))
            await asyncio.sleep(1)
            cancelled.cancel()
            assert await cancelled == math.inf
            assert time_left_s() == pytest.approx(4, abs=0.01)
        assert time_left_s() == math.inf

    run_virtual(main)


@pytest.mark.parametrize("limits", [SMALL_LIMITS, LIMITS], ids=["queue", "backlog"])
@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_only_the_puts_whose_deadline_outlasts_a_stall_are_executed(
    tmp_path: Path, seed: int, changes_leader: bool, limits: Any
) -> None:
    async def scene(cluster: SimCluster) -> None:
        random, leader = Random(seed), leader_of(cluster)
        resume = leader.parts.leadership.pause_batches(leader.primary)
        deadlines_s = {b"k%d" % number: random.choice((0.01, 0.3, 0.54, 60, math.inf)) for number in range(40)}
        puts = asyncio.gather(*(within(s, put(random.choice(cluster.members), key)) for key, s in deadlines_s.items()))
        if changes_leader:
            await asyncio.sleep(0.1)
            isolate(cluster, leader)
        await asyncio.sleep(0.6)
        resume()
        await asyncio.sleep(3)
        cluster.network.heal()
        outcomes = await puts
        await cluster.settle()
        stored = await versions(leader_of(cluster))
        for (key, left_s), outcome in zip(deadlines_s.items(), outcomes, strict=True):
            if left_s < 1:
                assert isinstance(outcome, OutcomeUnknown)
                assert key not in stored
            elif isinstance(outcome, Exception):
                assert changes_leader
                assert isinstance(outcome, OutcomeUnknown)
            else:
                assert stored[key] == 1

    run_scenario(tmp_path, scene, limits=limits)


def test_sql_writes_and_transactions_leave_the_queue_at_their_deadline(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower = others_than(cluster, leader_of(cluster))[0]
        holder = SimTransaction(follower)
        await holder.begin()
        requests = execute(follower, "INSERT INTO t VALUES(1, 1)"), SimTransaction(follower).begin()
        late = asyncio.gather(*(within(0.2, request) for request in requests))
        patient = asyncio.ensure_future(within(5, execute(follower, "INSERT INTO t VALUES(2, 2)")))
        await asyncio.sleep(0.5)
        await holder.commit()
        assert [type(outcome) for outcome in await late] == [RequestTimeout] * 2
        await patient
        assert (await query(follower, "SELECT a FROM t"))[0] == [2]

    play_sql(tmp_path, scene)


def test_a_transaction_gets_the_lock_when_the_write_before_it_is_dropped(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        holder, successor = SimTransaction(leader), SimTransaction(leader)
        await holder.begin()
        beginning = asyncio.ensure_future(successor.begin())
        await asyncio.sleep(0.25)
        late, _ = await asyncio.gather(within(0, execute(leader, "INSERT INTO t VALUES(1, 1)")), holder.give_up())
        assert isinstance(late, RequestTimeout)
        assert (await beginning).open
        await successor.give_up()

    play_sql(tmp_path, scene)


def test_a_change_that_has_begun_outlives_its_deadline_but_one_behind_it_is_dropped(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        databases = others_than(cluster, leader_of(cluster))[0].replica.databases
        undo = slow_down(leader_of(cluster), "log", 0.3)
        first, second = await asyncio.gather(*(within(0.1, databases.create(name)) for name in ("first", "second")))
        undo()
        assert (first, type(second)) == (None, RequestTimeout)
        await cluster.settle()
        assert [one.name for one in databases.list_databases()] == ["first"]

    run_scenario(tmp_path, scene)
