"""Pipelined transactions begin before earlier ones commit, and reveal only provisional counts and committed rows."""

from __future__ import annotations

import asyncio
import itertools
import random
import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, OutcomeUnknown
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ABORT_ROLLBACK
from dqlite_py.sql.service import early_reads
from dqlite_py.sql.service.transactions import REPLAY_PRIORITY_S
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, others_than, outcome_of
from tests.kit.simulation.sql_cluster import SimTransaction, execute, plain, query, statement
from tests.sql.service.read_transactions import begin, read
from tests.sql.service.table_scenes import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES(0)"
LENGTHS = "SELECT a, length(b) FROM t ORDER BY a"
ROUND_TRIP_S = 0.2
COMMIT_ORDER = itertools.count()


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
        "SELECT a FROM t WHERE a = 1",
        "SELECT 1 WHERE NOT EXISTS (SELECT * FROM t)",
        "SELECT CASE count(*) WHEN 0 THEN 1 ELSE 1.0 END FROM t",
        "WITH unused AS (SELECT 1) DELETE FROM t WHERE a < 0 RETURNING a",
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
            response = await (successor.send(batch=batch) if sql == "batch" else successor.execute(sql))
            assert (response.error.code, response.open, len(response.results)) == (SQLITE_ABORT_ROLLBACK, False, 0)
        assert isinstance(await committing, OutcomeUnknown)

    play_sql(tmp_path, scene)


async def begin_after_lost_commit(cluster: SimCluster, sql: str) -> tuple[SimTransaction, asyncio.Future[Any]]:
    """Return a confirmed, pipelined transaction whose predecessor ran ``sql`` and can never commit."""
    leader = leader_of(cluster)
    lost, successor = SimTransaction(leader), SimTransaction(leader)
    await lost.begin()
    await lost.execute(sql)
    begun = asyncio.ensure_future(successor.begin(pipelined=True))
    await asyncio.sleep(0.1)
    isolate(cluster, leader)
    committing = asyncio.ensure_future(outcome_of(lost.commit()))
    assert (await begun).open
    return successor, committing


def test_rows_that_the_committed_state_has_too_do_not_wait(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await execute(leader_of(cluster), "INSERT INTO t VALUES(1, 10), (2, 20)")
        reader, committing = await begin_after_lost_commit(cluster, "UPDATE t SET b = 11 WHERE a = 1")
        for key, rows in ((2, [20]), (3, [])):
            assert [*map(plain, (await reader.execute("SELECT b FROM t WHERE a = ?", (key,))).result.rows)] == rows
        assert not committing.done()
        assert (await reader.execute("SELECT b FROM t WHERE a = 1")).error.code == SQLITE_ABORT_ROLLBACK
        assert isinstance(await committing, OutcomeUnknown)

    play_sql(tmp_path, scene)


def test_a_query_that_reads_many_pages_waits_instead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        await execute(leader_of(cluster), "INSERT INTO t VALUES(1, zeroblob(100000))")
        reader, committing = await begin_after_lost_commit(cluster, INSERT)
        assert (await reader.execute("SELECT length(b) FROM t WHERE a = 1")).open
        assert not (await reader.execute("SELECT length(hex(b)) FROM t WHERE a = 1")).open
        await committing

    monkeypatch.setattr(early_reads, "MAX_PAGES", 10)
    play_sql(tmp_path, scene)


def test_all_early_rows_of_a_transaction_come_from_one_committed_state(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "INSERT INTO t VALUES(1, 0), (2, 0)")
        cluster.network.latency_s = lambda *_: ROUND_TRIP_S / 2
        await asyncio.sleep(REPLAY_PRIORITY_S)
        first, second, reader = (SimTransaction(leader) for _ in range(3))
        await first.begin(pipelined=True)
        await first.execute("UPDATE t SET b = 1")
        queued = asyncio.gather(second.begin(pipelined=True), reader.begin(pipelined=True))
        await asyncio.sleep(3 * ROUND_TRIP_S)
        commits = [asyncio.ensure_future(outcome_of(first.commit()))]
        await asyncio.sleep(0.75 * ROUND_TRIP_S)  # the acknowledgements are on their way
        await second.execute("UPDATE t SET b = 0 WHERE a = 1")
        commits.append(asyncio.ensure_future(outcome_of(second.commit())))
        await queued
        assert [*map(plain, (await reader.execute("SELECT b FROM t WHERE a = 1")).result.rows)] == [0]
        await commits[0]
        isolate(cluster, leader)
        # 1 is committed by now, but only the lost transaction has it together with that 0.
        assert (await reader.execute("SELECT b FROM t WHERE a = 2")).error.code == SQLITE_ABORT_ROLLBACK
        await commits[1]

    play_sql(tmp_path, scene)


def test_early_rows_wait_for_the_confirmation_of_the_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        committing, reader = await start_commit(old), SimTransaction(old)
        await reader.begin(pipelined=True)
        assert (await reader.execute("SELECT a FROM t WHERE a < 0")).error.code == SQLITE_ABORT_ROLLBACK
        await committing

    play_sql(tmp_path, scene)


async def increment(member: SimReplica, key: int, rounds: int, *, is_pipelined: bool) -> None:
    """Read and increment one row in each of ``rounds`` transactions."""
    for value in range(rounds):
        transaction = SimTransaction(member)
        await transaction.begin(pipelined=is_pipelined)
        (row,) = (await transaction.execute("SELECT b FROM t WHERE a = ?", (key,))).result.rows
        assert plain(row) == value
        await asyncio.sleep(0.001)
        await transaction.execute("UPDATE t SET b = ? WHERE a = ?", (value + 1, key))
        assert not (await transaction.commit()).HasField("error")


def test_transactions_that_read_different_rows_share_round_trips(tmp_path: Path) -> None:
    clients, rounds = 8, 4

    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        await execute(leader, statement("INSERT INTO t VALUES(?, 0)", *((key,) for key in range(clients))))
        cluster.network.latency_s = lambda *_: ROUND_TRIP_S / 2
        await asyncio.sleep(REPLAY_PRIORITY_S)
        began_s = loop.time()
        await asyncio.gather(*(increment(leader, key, rounds, is_pipelined=True) for key in range(clients)))
        assert loop.time() - began_s < (3 * rounds + 1) * ROUND_TRIP_S  # up to two barriers, and the commit

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("is_pipelined", [False, True])
def test_queued_transactions_share_barriers_and_pipelined_ones_share_log_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pipelined: bool
) -> None:
    clients, rounds, calls = 8, 4, Counter[str]()

    def count_calls(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*arguments: Any, **keywords: Any) -> Any:
            calls[name] += 1
            return original(*arguments, **keywords)

        monkeypatch.setattr(owner, name, counted)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, statement("INSERT INTO t VALUES(?, 0)", *((key,) for key in range(clients))))
        cluster.network.latency_s = lambda *_: 0.0001
        await asyncio.sleep(REPLAY_PRIORITY_S)
        count_calls(RaftDriver, "begin_read_round")
        count_calls(RaftDriver, "_submit")
        await asyncio.gather(*(increment(leader, key, rounds, is_pipelined=is_pipelined) for key in range(clients)))
        assert calls["begin_read_round"] <= clients * rounds / 2
        assert (calls["_submit"] / 3 <= clients * rounds / 2) == is_pipelined  # on each member
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("successor_does", ["nothing", "a dependent read", "a rollback"])
def test_a_delayed_commit_is_replicated_whatever_its_successor_does(tmp_path: Path, successor_does: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        cluster.network.latency_s = lambda *_: 0.0001
        first, second, third = (SimTransaction(leader) for _ in range(3))
        await first.begin(pipelined=True)
        await first.execute(INSERT)
        begun = [asyncio.ensure_future(waiting.begin(pipelined=True)) for waiting in (second, third)]
        await asyncio.sleep(0.1)
        committing, began_s = asyncio.ensure_future(first.commit()), loop.time()
        await begun[0]
        if successor_does != "nothing":
            await (second.give_up() if successor_does == "a rollback" else second.execute(COUNT))
        assert not (await committing).HasField("error")
        assert loop.time() - began_s < (1.5 if successor_does == "nothing" else 0.5) * delay_s
        await second.give_up()
        await begun[1]

    delay_s = SMALL_LIMITS.pipelined_commit_delay_s
    play_sql(tmp_path, scene)


async def run_random_transaction(member: SimReplica, rng: random.Random, key: str, committed: list[Any]) -> None:
    """Run a pipelined transaction. If it commits, record its position, its version and its successful statements."""
    transaction, done = SimTransaction(member), []
    assert (await transaction.begin(pipelined=True, idempotency_key=key)).open
    for _ in range(rng.randint(1, 3)):
        row = rng.randrange(12)
        sql = rng.choice(
            [f"REPLACE INTO t VALUES({row}, zeroblob({rng.choice([0, 100, 9000, 300_000])}))"] * 6
            + [f"DELETE FROM t WHERE a <= {row}", f"INSERT OR ROLLBACK INTO t VALUES({row}, 1)", COUNT]
        )
        if not (await transaction.execute(sql)).HasField("error"):
            done.append(sql)
        if not transaction.open:
            return
        await asyncio.sleep(rng.choice([0] * 12 + [0.002, 0.1]))
    if rng.random() < 0.1:
        await transaction.give_up()
        return
    position = next(COMMIT_ORDER)  # the transaction still has the write lock
    response = await transaction.commit()
    assert not response.HasField("error")
    committed.append((position, response.version, done))


@pytest.mark.parametrize("seed", range(4))
def test_commits_that_share_an_entry_keep_their_own_outcomes(tmp_path: Path, seed: int) -> None:
    async def client(member: SimReplica, number: int) -> None:
        rng = random.Random(f"{seed}/{number}")
        for serial in range(10):
            await run_random_transaction(member, rng, f"0:{number}-{serial}", committed)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        cluster.network.latency_s = lambda *_: 0.0001
        await asyncio.sleep(REPLAY_PRIORITY_S)
        await asyncio.gather(*(client(leader, number) for number in range(8)))
        assert any(version % 2 for _, version, _ in committed), "no commit has shared its entry"
        await assert_identical(cluster)
        with closing(sqlite3.connect(":memory:")) as model:
            model.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
            for _, _, statements in sorted(committed):
                for sql in statements:
                    model.execute(sql)
            expected = model.execute(LENGTHS).fetchall()
        versions = [version for _, version, _ in sorted(committed)]
        assert versions == sorted(versions)
        for member in others_than(cluster, leader):
            assert (await query(member, LENGTHS))[0] == expected

    committed: list[tuple[int, int, list[str]]] = []
    play_sql(tmp_path, scene)


async def hold_commit(leader: SimReplica) -> tuple[asyncio.Future[Any], SimTransaction, asyncio.Future[Any]]:
    """Return a commit that waits for two further transactions, the first of these, and the Begin of the second."""
    first, second, third = (SimTransaction(leader) for _ in range(3))
    await first.begin(pipelined=True)
    await first.execute(INSERT)
    begun = [asyncio.ensure_future(outcome_of(waiting.begin(pipelined=True))) for waiting in (second, third)]
    await asyncio.sleep(0.1)
    committing = asyncio.ensure_future(outcome_of(first.commit()))
    await begun[0]
    return committing, second, begun[1]


def test_data_version_shows_a_commit_that_has_no_entry_yet(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        _, before = await query(leader, COUNT)
        committing, second, last = await hold_commit(leader)
        assert [*map(plain, (await second.execute("PRAGMA data_version")).result.rows)] > [before]
        await second.give_up()
        await asyncio.gather(committing, last)

    play_sql(tmp_path, scene)


def test_a_commit_without_an_entry_is_rolled_back_by_a_leadership_transfer(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        new = others_than(cluster, old)[0]
        cluster.network.latency_s = lambda *_: 0.0001
        committing, _, last = await hold_commit(old)
        await old.replica.transfer_leadership(new.replica.member_id)
        assert (await committing).error.code == SQLITE_ABORT_ROLLBACK
        await last
        await assert_identical(cluster)
        assert (await query(old, COUNT))[0] == [0]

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
