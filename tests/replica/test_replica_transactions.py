"""Interactive transactions see committed state, hold the write lock, and have an idle limit."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import LeaderChanged, NotLeader, StatementFailed, TransactionEnded
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    slow_down,
)
from tests.replica.user_databases import MAKE, rows, write

LIMIT_S = 2.0


async def run(transaction: InteractiveTransaction, statement: str) -> list[Any]:
    return await transaction.run(lambda session: list(session.execute(statement)))


async def commit(transaction: InteractiveTransaction) -> Any:
    return await transaction.commit(lambda session: session.changes())


async def begin(cluster: SimCluster) -> tuple[SimReplica, InteractiveTransaction]:
    """Create a database with a table, and begin a transaction on it."""
    leader = leader_of(cluster)
    if not leader.replica.databases.list_databases():
        await leader.replica.databases.create("app")
        await write(leader, "app", MAKE)
    return leader, await leader.replica.databases.begin_transaction("app", LIMIT_S)


def test_other_writes_run_before_or_after_a_transaction_but_never_during_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = await begin(cluster)
        await run(transaction, "INSERT INTO t(b) VALUES('one')")
        writing = asyncio.ensure_future(write(leader, "app", "INSERT INTO t(b) VALUES('other')"))
        await asyncio.sleep(LIMIT_S / 2)
        assert await rows(leader, "app") == []  # uncommitted rows are invisible to readers
        assert await run(transaction, "SELECT count(*) FROM t") == [(1,)]
        await run(transaction, "INSERT INTO t(b) VALUES('two')")
        assert await commit(transaction) == 1
        await writing
        assert await rows(leader, "app") == ["one", "two", "other"]
        with pytest.raises(TransactionEnded):
            await run(transaction, "SELECT 1")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_an_overdue_transaction_ends_only_if_another_writer_waits(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = await begin(cluster)
        loop = asyncio.get_running_loop()
        await run(transaction, "INSERT INTO t(b) VALUES('thinking')")
        await asyncio.sleep(5 * LIMIT_S)
        assert await run(transaction, "SELECT count(*) FROM t") == [(1,)]  # no writer is waiting
        await asyncio.sleep(LIMIT_S)  # each statement restarts the idle time
        began_s = loop.time()
        await write(leader, "app", "INSERT INTO t(b) VALUES('waited')")
        assert loop.time() - began_s < 0.5
        with pytest.raises(TransactionEnded):
            await commit(transaction)
        _, second = await begin(cluster)
        began_s = loop.time()
        _, third = await begin(cluster)
        assert LIMIT_S - 0.1 < loop.time() - began_s < LIMIT_S + 0.5
        assert second.has_ended
        third.roll_back()
        assert await rows(leader, "app") == ["waited"]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_transactions_and_batches_alternate(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, first = await begin(cluster)
        order: list[str] = []

        async def transact(name: str) -> None:
            transaction = await leader.replica.databases.begin_transaction("app", LIMIT_S)
            order.append(name)
            await run(transaction, "INSERT INTO t(b) VALUES(1)")
            await commit(transaction)

        async def insert() -> None:
            await write(leader, "app", "INSERT INTO t(b) VALUES(2)")
            order.append("command")

        waiting = [asyncio.ensure_future(work) for work in (transact("a"), transact("b"), insert())]
        await asyncio.sleep(0.1)
        first.roll_back()
        await asyncio.gather(*waiting)
        assert order == ["command", "a", "b"]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_cancelling_a_transaction_as_it_gets_the_lock_releases_the_lock(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, first = await begin(cluster)
        loop = asyncio.get_running_loop()
        for delay_s in (0.0, 0.0, 0.001, 0.002, 0.005):
            waiting = asyncio.ensure_future(leader.replica.databases.begin_transaction("app", LIMIT_S))
            await asyncio.sleep(0)
            first.roll_back()
            await asyncio.sleep(delay_s)
            if not waiting.cancel():  # it already has the lock
                waiting.result().roll_back()
            began_s = loop.time()
            await write(leader, "app", "INSERT INTO t(b) VALUES(1)")
            assert loop.time() - began_s < 0.1
            _, first = await begin(cluster)
        first.roll_back()

    run_scenario(tmp_path, scene)


def test_a_transaction_is_lost_with_the_leadership(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old, transaction = await begin(cluster)
        await run(transaction, "INSERT INTO t(b) VALUES('lost')")
        isolate(cluster, old)
        committing = asyncio.ensure_future(outcome_of(commit(transaction)))
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        await write(new, "app", "INSERT INTO t(b) VALUES('kept')")
        assert isinstance(await committing, LeaderChanged)
        holding = asyncio.ensure_future(outcome_of(old.replica.databases.begin_transaction("app", LIMIT_S)))
        assert isinstance(await holding, NotLeader)
        cluster.network.heal()
        await assert_identical(cluster)
        assert await rows(old, "app") == ["kept"]
        transaction = await new.replica.databases.begin_transaction("app", LIMIT_S)
        await run(transaction, "INSERT INTO t(b) VALUES('open')")
        await new.replica.transfer_leadership(old.number)
        with pytest.raises(TransactionEnded):
            await run(transaction, "INSERT INTO t(b) VALUES('into nothing')")
        await assert_identical(cluster)
        assert await rows(old, "app") == ["kept"]

    run_scenario(tmp_path, scene)


def test_checkpoints_and_snapshots_do_not_wait_for_a_transaction(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = await begin(cluster)
        away = others_than(cluster, leader)[0]
        await away.crash()
        for _ in range(40):  # more than fits in SQLite's cache
            await run(transaction, "INSERT INTO t(b) VALUES(randomblob(9000))")
        trims = leader.trims
        await put_many(leader, "k", 200)
        assert leader.trims > trims
        await away.start()
        await cluster.wait_for(lambda: away.snapshots_received, "a snapshot")
        assert not transaction.has_ended
        await commit(transaction)
        await write(leader, "app", "DELETE FROM t WHERE a > 1")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_commit_does_not_wait_for_a_checkpoint(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = await begin(cluster)
        await run(transaction, "INSERT INTO t(b) VALUES('x')")
        undo = slow_down(leader, "log", 5.0)  # the commit index must be durable first
        checkpointing = asyncio.ensure_future(leader.replica.checkpoint())
        async with asyncio.timeout(1.0):
            await put(leader, b"k")
            await commit(transaction)
        assert not checkpointing.done()
        await checkpointing
        undo()
        await assert_identical(cluster)
        assert await rows(leader, "app") == ["x"]

    run_scenario(tmp_path, scene)


def test_an_error_that_ends_a_transaction_releases_the_lock_immediately(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = await begin(cluster)
        await run(transaction, "INSERT INTO t VALUES(1, 'x')")
        with pytest.raises(StatementFailed):
            await run(transaction, "INSERT INTO t VALUES(1, 'y')")
        assert not transaction.has_ended  # as in SQLite
        with pytest.raises(StatementFailed):
            await run(transaction, "INSERT OR ROLLBACK INTO t VALUES(1, 'z')")
        assert transaction.has_ended
        assert await write(leader, "app", "SELECT count(*) FROM t") == [(0,)]

    run_scenario(tmp_path, scene)
