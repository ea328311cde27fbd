"""Pipelined transactions begin before earlier ones are committed, and reveal only provisional counts."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, OutcomeUnknown
from dqlite_py.sql.transactions import REPLAY_PRIORITY_S
from dqlite_py.sqlite.user.statements import SQLITE_ABORT_ROLLBACK
from tests.kit.sim_cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.sim_scenarios import assert_identical, isolate, leader_of, others_than, outcome_of
from tests.kit.sql_cluster import SimTransaction, execute, plain, query, statement
from tests.sql.test_sql_read_transactions import begin, read
from tests.sql.test_sql_service import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES(0)"
ROUND_TRIP_S = 0.2


async def start_commit(member: SimReplica, **fields: Any) -> asyncio.Future[Any]:
    """Insert a row in a pipelined transaction, and return a future for the outcome of its commit."""
    transaction = SimTransaction(member)
    assert (await transaction.begin(pipelined=True, **fields)).open
    assert (await transaction.execute(INSERT)).result.rows_affected == 1
    return asyncio.ensure_future(outcome_of(transaction.commit()))


@pytest.mark.parametrize(("limit", "round_trips"), [(64, 1), (4, 3)])
def test_blind_writes_share_a_round_trip_up_to_a_limit(tmp_path: Path, limit: int, round_trips: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        cluster.network.latency_s = lambda *_: ROUND_TRIP_S / 2
        await asyncio.sleep(REPLAY_PRIORITY_S)
        began_s = loop.time()
        responses = await asyncio.gather(*[await start_commit(leader) for _ in range(12)])
        assert round((loop.time() - began_s) / ROUND_TRIP_S) == round_trips
        versions = [response.version for response in responses]
        assert versions == sorted(set(versions))
        assert await query(leader, COUNT) == ([12], versions[-1])
        await assert_identical(cluster)

    play_sql(tmp_path, scene, limits=replace(SMALL_LIMITS, max_pipelined_transactions=limit))


@pytest.mark.parametrize(
    "sql",
    [
        COUNT,
        "SELECT a FROM t WHERE a < 0",
        "CREATE UNIQUE INDEX by_a ON t(a)",
        "INSERT INTO t VALUES(1, 0)",
        "INSERT OR ROLLBACK INTO t VALUES(1, 0)",
        "INSERT OR IGNORE INTO t VALUES(1, 0)",
        "UPDATE t SET b = 1 RETURNING a",
        "batch",
        "key",
    ],
)
def test_a_result_that_depends_on_a_lost_transaction_is_never_returned(tmp_path: Path, sql: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        key = f"{(await query(old, COUNT))[1]}:lost"
        lost, successor = SimTransaction(old), SimTransaction(old)
        await lost.begin(idempotency_key=key)
        await lost.execute(INSERT)
        begun = asyncio.ensure_future(successor.begin(pipelined=True, idempotency_key=key if sql == "key" else ""))
        await asyncio.sleep(0.1)  # the leader is confirmed, so only the commit is missing
        isolate(cluster, old)
        committing = asyncio.ensure_future(outcome_of(lost.commit()))
        if sql == "key":
            assert isinstance(await outcome_of(begun), DqliteError)
        else:
            assert (await begun).open
            assert (await successor.execute(INSERT)).result.last_insert_rowid == 2  # provisional
            batch = {"statements": [statement(INSERT), statement(COUNT)]}
            response = await (successor.ask(batch=batch) if sql == "batch" else successor.execute(sql))
            assert (response.error.code, response.open, len(response.results)) == (SQLITE_ABORT_ROLLBACK, False, 0)
        assert isinstance(await committing, OutcomeUnknown)

    play_sql(tmp_path, scene)


def test_transactions_on_top_of_a_lost_one_are_lost_with_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        commits = [await start_commit(old) for _ in range(3)]
        empty = SimTransaction(old)
        await empty.begin(pipelined=True)
        commits.append(asyncio.ensure_future(outcome_of(empty.commit())))
        assert all(isinstance(outcome, OutcomeUnknown) for outcome in await asyncio.gather(*commits))
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        cluster.network.heal()
        await assert_identical(cluster)
        assert (await query(new, COUNT))[0] == [0]

    play_sql(tmp_path, scene)


def test_a_deposed_leader_returns_no_rows(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        transaction = SimTransaction(old)
        assert (await transaction.begin(pipelined=True)).open
        assert (await transaction.execute(COUNT)).error.code == SQLITE_ABORT_ROLLBACK

    play_sql(tmp_path, scene)


def test_rows_wait_for_earlier_commits_without_counting_as_idle_time(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        cluster.network.latency_s = lambda *_: ROUND_TRIP_S
        committing = await start_commit(leader)
        reader = SimTransaction(leader)
        await reader.begin(pipelined=True, timeout_ms=50)
        waiting = asyncio.ensure_future(execute(leader, INSERT))
        assert [*map(plain, (await reader.execute(COUNT)).result.rows)] == [1]
        assert not (await committing).HasField("error")
        assert not (await reader.commit()).HasField("error")
        await waiting

    play_sql(tmp_path, scene)


def test_pipelined_transactions_starve_no_reader_and_no_other_writer(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        cluster.network.latency_s = lambda *_: 0.01
        await asyncio.sleep(REPLAY_PRIORITY_S)
        has_finished = asyncio.Event()

        async def write(delay_s: float) -> None:
            await asyncio.sleep(delay_s)  # so that some transaction is always uncommitted
            while not has_finished.is_set():
                await (await start_commit(leader))

        writers = asyncio.gather(*(write(0.005 * number) for number in range(4)))
        await asyncio.sleep(0.05)
        async with asyncio.timeout(0.5):
            (count,), _ = await query(leader, COUNT)
            with begin(leader) as snapshot:
                assert (await read(snapshot))[0][0] >= count > 0
            assert not (await execute(follower, INSERT)).HasField("error")
            ordinary = SimTransaction(follower)
            assert (await ordinary.begin()).open
            await ordinary.give_up()
        has_finished.set()
        await writers

    play_sql(tmp_path, scene)
