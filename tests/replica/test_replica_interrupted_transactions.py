"""Transactions and reads that cannot proceed, and the outcomes of the requests around them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import (
    NotLeader,
    RequestRefused,
    RequestTimeout,
    TransactionEnded,
)
from dqlite_py.replica.sqlite.read_snapshots import NO_SNAPSHOT_MEMORY
from dqlite_py.replica.sqlite.statement_errors import StatementAbandoned, abandoned_statement_error
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.replicated import statement
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    run_scenario,
)
from tests.replica.user_databases import create_database, rows
from tests.sql.service.table_scenes import play_sql

INSERT = "INSERT INTO t(b) VALUES(1)"
LONG_DELAY = replace(SMALL_LIMITS, pipelined_commit_delay_s=5.0)


def begin(member: SimReplica) -> asyncio.Future[InteractiveTransaction]:
    return asyncio.ensure_future(member.replica.databases.begin_transaction("app", 10.0, is_pipelined=True))


async def start_commit_group(member: SimReplica) -> tuple[asyncio.Future[Any], list[asyncio.Future[Any]]]:
    """Return a commit that waits to share its log entry, and the two transactions queued behind it."""
    first, *queued = (begin(member) for _ in range(3))
    await asyncio.sleep(0.1)
    return asyncio.ensure_future((await first).commit(statement(INSERT))), queued


def test_a_commit_does_not_wait_for_transactions_that_cannot_begin(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        commit, queued = await start_commit_group(leader)
        await asyncio.wait_for(commit, 1.0)
        for transaction in queued:
            (await transaction).roll_back()
        assert await rows(leader, "app") == [1]

    run_scenario(tmp_path, scene, limits=replace(LONG_DELAY, max_pipelined_transactions=1))


@pytest.mark.parametrize("error", [NotLeader, StatementAbandoned])
def test_a_commit_group_that_raft_refuses_fails_with_all_writes_behind_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        commit, (second, third) = await start_commit_group(leader)
        transaction = await second
        queued_write = leader.replica.databases.submit("app", INSERT, len(INSERT))
        monkeypatch.setattr(leader.driver, "propose", lambda *_: None)
        with monkeypatch.context() as patch:
            if error is StatementAbandoned:  # the watchdog fails the writer thread's job
                soon, abandoned = asyncio.get_running_loop().call_soon, abandoned_statement_error(0)
                patch.setattr(transaction.writer_thread, "start", lambda _job, done: soon(done, None, abandoned))
            empty_commit = transaction.commit(statement("SELECT 1"))
        outcomes = await asyncio.gather(commit, empty_commit, third, queued_write, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [NotLeader, error, NotLeader, NotLeader]
        assert transaction.has_pipeline_stopped
        monkeypatch.undo()
        assert await rows(leader, "app") == []
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LONG_DELAY)


def test_a_transaction_does_not_begin_if_the_pipeline_stops_right_after_granting_the_lock(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        resume = leader.leadership.pause_batches(leader.hosted[-1])
        transaction = begin(leader)
        await asyncio.sleep(0.1)
        resume()
        leader.leadership.roll_back_speculation(leader.hosted[-1])
        with pytest.raises(TransactionEnded):
            await transaction

    run_scenario(tmp_path, scene, size=1)


def test_a_replacement_that_exceeds_the_free_space_is_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.require_space_on_voters(1)
        transaction = await begin(leader)
        await transaction.run(lambda _: transaction.reserve_replacement_space(1024))
        with pytest.raises(RequestRefused, match="disk"):
            await transaction.run(lambda _: transaction.reserve_replacement_space(leader.disk.free))
        transaction.roll_back()

    play_sql(tmp_path, scene, size=1)


def test_opening_a_read_snapshot_times_out_while_an_entry_stays_half_applied(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        async with leader.parts.applied.lock:
            with pytest.raises(RequestTimeout):
                await leader.replica.databases.open_read_snapshot("app", "owner", NO_SNAPSHOT_MEMORY)

    run_scenario(tmp_path, scene, size=1)
