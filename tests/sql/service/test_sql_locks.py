"""Waiting for a database's write lock: busy timeouts, the idle limit and the leadership check."""

from __future__ import annotations

import asyncio
import random
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, RequestTimeout
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, others_than, outcome_of
from tests.kit.simulation.sql_cluster import SimTransaction, execute, query, statement
from tests.sql.service.table_scenes import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES(?)"
LOCKED = "SQLITE_BUSY", "database is locked"


async def insert(member: SimReplica, value: int, busy_timeout_ms: int | None, *, interactive: bool) -> Any:
    """Insert a row in one request or in a transaction, and return the last response."""
    connection = pb.Connection(busy_timeout_ms=busy_timeout_ms)
    if not interactive:
        return await execute(member, statement(INSERT, (value,)), connection=connection)
    transaction = SimTransaction(member)
    response = await transaction.begin(connection=connection)
    if response.open:
        response = await transaction.execute(INSERT, (value,))
    return await transaction.commit() if response.open else response


@pytest.mark.parametrize("has_users", [False, True])
def test_each_waiting_writer_is_refused_after_its_own_busy_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_users: bool
) -> None:
    def tenant_of(_caller: Caller | None, database: str) -> Tenant:
        return Tenant("ann", database)

    for module in ("service", "transactions") if has_users else ():
        monkeypatch.setattr(f"dqlite_py.sql.service.{module}.tenant_of", tenant_of)

    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        members = leader, others_than(cluster, leader)[0]

        async def wait(member: SimReplica, timeout_ms: int, interactive: bool) -> None:
            began_s = loop.time()
            error = (await insert(member, 1, timeout_ms, interactive=interactive)).error
            assert (error.name, error.message) == LOCKED
            assert -0.001 < loop.time() - began_s - min(timeout_ms / 1000, 5) < 0.15

        holder = SimTransaction(leader)
        await holder.begin()
        timeouts_ms = 60_000, 0, 1000, 300
        await asyncio.gather(*(wait(at, ms, kind) for ms in timeouts_ms for at in members for kind in (False, True)))
        assert not (await holder.commit()).HasField("error")
        for member in members:  # without another writer, even a timeout of 0 is enough
            for interactive in (False, True):
                await holder.begin()
                await holder.give_up()
                assert not (await insert(member, 2, 0, interactive=interactive)).HasField("error")
        assert (await query(leader, "SELECT b FROM t"))[0] == [2] * 4

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("has_users", [False, True])
def test_a_retry_joins_the_end_of_the_queue_but_users_take_turns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_users: bool
) -> None:
    """The limit in docs/limits.md: without users, later arrivals can overtake a writer indefinitely."""
    current_user: ContextVar[str] = ContextVar("user")

    def tenant_of(_caller: Caller | None, database: str) -> Tenant:
        return Tenant(current_user.get() if has_users else "", database)

    monkeypatch.setattr("dqlite_py.sql.service.transactions.tenant_of", tenant_of)
    order: list[str] = []

    async def hold(member: SimReplica, user: str, arrival_s: float, hold_s: float) -> None:
        current_user.set(user)
        await asyncio.sleep(arrival_s)
        transaction = SimTransaction(member)
        for _ in range(12):  # as the driver does for a busy timeout of one minute
            if (await transaction.begin(connection=pb.Connection(busy_timeout_ms=5000))).open:
                order.append(user)
                await asyncio.sleep(hold_s)
                await transaction.give_up()
                return

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await asyncio.sleep(1)  # a new leader holds back transactions
        # Two transactions arrive shortly before each retry, and hold the lock until after the next.
        later = [hold(leader, "bob", 4.5 + 5 * (number // 2), 2.5) for number in range(8)]
        await asyncio.gather(hold(leader, "bob", 0, 6), hold(leader, "ann", 0.1, 0), *later)
        assert order.index("ann") == (2 if has_users else 9)

    play_sql(tmp_path, scene)


def test_released_drivers_and_replays_are_not_refused_as_busy(tmp_path: Path) -> None:
    """They retry after a timeout, but would give up after SQLITE_BUSY."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await SimTransaction(leader).begin()
        waiting = [insert(leader, 1, None, interactive=interactive) for interactive in (False, True)]
        replay = SimTransaction(leader).begin(anew=True, connection=pb.Connection(busy_timeout_ms=0))
        outcomes = await asyncio.gather(*map(outcome_of, (*waiting, replay)))
        assert [type(outcome) for outcome in outcomes] == [RequestTimeout] * 3

    play_sql(tmp_path, scene)


def test_a_transaction_that_keeps_working_commits_while_another_writer_waits(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        importer = SimTransaction(leader)
        await importer.begin(timeout_ms=500)
        for number in range(10):
            assert (await insert(leader, -1, 300, interactive=bool(number % 2))).error.name == LOCKED[0]
            assert (await importer.execute(INSERT, (number,))).open
        assert not (await importer.commit()).HasField("error")
        assert (await query(leader, COUNT))[0] == [10]

    play_sql(tmp_path, scene)


def test_queued_transactions_hold_the_lock_for_one_round_trip_each(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        cluster.network.latency_s = lambda *_: 0.1
        began_s = loop.time()
        await asyncio.gather(*(insert(leader, number, 5000, interactive=True) for number in range(10)))
        assert loop.time() - began_s < 0.2 * 12.5
        assert (await query(leader, COUNT))[0] == [10]

    play_sql(tmp_path, scene)


def test_a_transaction_does_not_begin_on_a_leader_that_was_cut_off_before_it_arrived(tmp_path: Path) -> None:
    """The check of the transaction ahead of it in the queue must not count for it."""

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        holder, early, late = (SimTransaction(old) for _ in range(3))
        await holder.begin()
        confirmed = asyncio.ensure_future(early.begin())
        await asyncio.sleep(0.1)
        isolate(cluster, old)
        unconfirmed = asyncio.ensure_future(outcome_of(late.begin()))
        await holder.give_up()
        assert (await confirmed).open
        await early.give_up()
        assert isinstance(await unconfirmed, DqliteError)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_a_write_that_was_refused_as_busy_never_takes_effect(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    committed: set[int] = set()
    refused: set[int] = set()

    async def write(members: list[SimReplica], first: int) -> None:
        for value in range(first, first + 20):
            member, timeout_ms = rng.choice(members), rng.choice((0, 50, 400))
            response = await outcome_of(insert(member, value, timeout_ms, interactive=rng.random() < 0.5))
            if not isinstance(response, DqliteError):
                if not response.HasField("error"):
                    committed.add(value)
                elif response.error.name == LOCKED[0]:
                    refused.add(value)
            await asyncio.sleep(rng.uniform(0, 0.3))

    async def disturb(cluster: SimCluster, members: list[SimReplica]) -> None:
        for _ in range(3):
            holder = SimTransaction(rng.choice(members))
            await outcome_of(holder.begin())
            await asyncio.sleep(rng.uniform(0.3, 0.8))
            if rng.random() < 0.5:
                await holder.give_up()
            isolate(cluster, cluster.leader or members[0])
            await asyncio.sleep(rng.uniform(0, 2.5))
            cluster.network.heal()
            await holder.give_up()

    async def scene(cluster: SimCluster) -> None:
        members = [leader_of(cluster), *others_than(cluster, leader_of(cluster))]
        await asyncio.gather(disturb(cluster, members), *(write(members, 100 * n) for n in range(4)))
        await assert_identical(cluster)
        rows = (await query(members[0], "SELECT b FROM t"))[0]
        assert refused
        assert refused.isdisjoint(rows)
        assert committed <= set(rows)
        assert len(rows) == len(set(rows))

    play_sql(tmp_path, scene)
