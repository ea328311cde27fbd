"""A tenant that exhausts a shared resource affects neither etcd nor other tenants."""

from __future__ import annotations

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.errors import TooManyRequests
from dqlite_py.etcd.auth.state import AuthState, Caller, User
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite import transaction_memory
from dqlite_py.sql.service import admission, inline_query, writer_shares
from dqlite_py.sql.service.restore import MAX_UPLOADS
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, put_many, slow_down
from tests.kit.simulation.sql_cluster import (
    NAME,
    SimTransaction,
    SqlReplica,
    execute,
    query,
    run_query_request,
    statement,
)
from tests.sql.service.inline_queries import InlineQueryCounter, read
from tests.sql.service.stream_scenes import LOCAL, MANY, collect_responses, play_sql, rows_of

ANN, BOB = Caller("ann", 1), Caller("bob", 1)


def sql_leader(cluster: SimCluster) -> SqlReplica:
    leader = leader_of(cluster)
    assert isinstance(leader, SqlReplica)
    return leader


def enable_users(member: SqlReplica) -> None:
    users = {name: User(b"", True, ("root",)) for name in ("ann", "bob")}
    member.machine.auth._install(AuthState(version=b"1", enabled=True, users=users))


def write(member: SqlReplica, sql: str, caller: Caller | None = None, database: str = NAME) -> Any:
    request = pb.ExecuteRequest(database=database, statements=[statement(sql)])
    return asyncio.ensure_future(member.sql.execute(request, caller))


def count_refused(results: list[Any]) -> int:
    errors = [one for one in results if isinstance(one, BaseException)]
    assert all(isinstance(one, TooManyRequests) for one in errors), errors
    return len(errors)


def assert_nothing_is_held(member: SqlReplica) -> None:
    now, new = member.sql.admission, admission.SqlAdmission()
    for kind in ("request", "feed", "result", "buffered_row", "unspooled_row"):
        name = f"{kind}_quota"
        assert getattr(now, name).free_capacity == getattr(new, name).free_capacity, name


def test_queries_on_the_keyspace_do_not_use_the_readers_of_key_lists(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        await put_many(leader, "/pods/", 3)
        slow_down(leader, "sql-reader", 20.0)
        request = pb.QueryRequest(database="etcd", statement=statement("SELECT count(*) FROM kv"))
        queries = [asyncio.ensure_future(run_query_request(leader, request)) for _ in range(3)]
        await asyncio.sleep(1)
        found = await leader.kv.range(rpc.RangeRequest(key=b"/pods/", range_end=b"/pods0"))
        assert found is not None
        assert not any(one.done() for one in queries)
        assert [rows for rows, _ in await asyncio.gather(*queries)] == [[3]] * 3

    play_sql(tmp_path, scene)


def test_unread_backups_leave_slots_for_snapshots_members_and_tenants(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        await leader.replica.databases.create("other")
        copies: list[Any] = [await leader.sql.backup(NAME, None) for _ in range(2)]
        with pytest.raises(TooManyRequests):
            await leader.sql.backup(NAME, None)
        copies.append(await leader.sql.backup("other", None))
        copies += [await leader.replica.copy_all(), await leader.replica.copy_primary_database()]
        parts = leader.parts
        copies.append(await parts.exporter.copy(lambda: parts.databases.primary, for_member=True))
        for copy in copies:
            copy.close()
        await asyncio.sleep(0.1)
        (await leader.sql.backup(NAME, None)).close()

    play_sql(tmp_path, scene)


def test_keys_are_written_while_sql_has_filled_the_wal_of_every_member(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        undo = [slow_down(member, f"{NAME}-checkpoint", 30.0) for member in cluster.members]
        size_bytes = SMALL_LIMITS.wal_hard_limit_bytes // 10
        while leader.parts.databases.wal_capacity.is_set():
            await execute(leader, f"INSERT INTO t(b) VALUES(randomblob({size_bytes}))")
        waiting = write(leader, "INSERT INTO t(b) VALUES(1)")
        async with asyncio.timeout(1):
            for member in cluster.members:
                await put(member, b"key")
        assert not waiting.done()
        waiting.cancel()
        for one in undo:
            one()

    play_sql(tmp_path, scene)


def test_a_long_sql_write_does_not_hold_up_the_checkpoints_of_keys(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        await leader.parts.checkpointer.checkpoint_all()  # so the database counts as idle
        undo = slow_down(leader, f"{NAME}-writer", 30.0)
        long_write = write(leader, "INSERT INTO t(b) VALUES(1)")
        await asyncio.sleep(0.1)
        async with asyncio.timeout(5):
            for _ in range(4):
                await put(leader, b"key")
                await leader.parts.checkpointer.checkpoint_all()
        undo()
        assert not (await long_write).HasField("error")

    play_sql(tmp_path, scene)


def test_a_flood_of_requests_is_refused_and_leaves_capacity_for_other_tenants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "MAX_REQUESTS_BYTES", 20 * admission.REQUEST_OVERHEAD_BYTES)

    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        await leader.replica.databases.create("other")
        follower = others_than(cluster, leader)[0]
        assert isinstance(follower, SqlReplica)
        flood = [write(follower, "INSERT INTO t(b) VALUES(1)") for _ in range(50)]
        other = write(follower, "CREATE TABLE t(a)", database="other")
        assert count_refused(await asyncio.gather(*flood, return_exceptions=True)) == 40
        assert not (await other).HasField("error")
        assert (await query(leader, "SELECT count(*) FROM t"))[0] == [10]
        assert_nothing_is_held(leader)
        assert_nothing_is_held(follower)

    play_sql(tmp_path, scene)


def test_a_write_whose_result_finds_no_memory_has_no_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_RESULTS_BYTES", 1 << 20)

    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        sql = "INSERT INTO t(b) VALUES(1) RETURNING zeroblob(200000)"
        flood = [write(leader, sql) for _ in range(30)]
        refused = count_refused(await asyncio.gather(*flood, return_exceptions=True))
        assert 20 <= refused < 30
        assert (await query(leader, "SELECT count(*) FROM t"))[0] == [30 - refused]
        assert_nothing_is_held(leader)

    play_sql(tmp_path, scene)


def test_unread_rows_share_one_bound_and_all_arrive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_BUFFERED_ROWS_BYTES", 100_000)

    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        unread = [await leader.sql.query(LOCAL, None) for _ in range(5)]
        await asyncio.sleep(1)
        in_memory = [place for one in unread for place, _ in one._queue if type(place) is bytes]
        assert sum(map(len, in_memory)) <= 100_000 + 5 * admission.SMALL_RESULT_BYTES
        for found in (unread.pop(0), unread.pop()):
            assert len(rows_of(await collect_responses(found))) == MANY
        for found in unread:
            found.close()
        assert_nothing_is_held(leader)

    play_sql(tmp_path, scene)


def test_requests_that_lose_their_leader_or_client_release_their_shares(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        isolate(cluster, leader)
        sql = "INSERT INTO t(b) VALUES(1) RETURNING zeroblob(50000)"
        calls = [write(leader, sql) for _ in range(6)]
        calls += [asyncio.ensure_future(SimTransaction(leader).begin()) for _ in range(3)]
        calls += [asyncio.ensure_future(query(leader, "SELECT 1")) for _ in range(3)]
        await asyncio.sleep(0.1)
        assert leader.sql.admission.result_quota.free_capacity < admission.MAX_RESULTS_BYTES
        for call in calls[::2]:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        assert_nothing_is_held(leader)
        cluster.network.heal()

    play_sql(tmp_path, scene)


def test_a_user_with_many_writes_does_not_keep_another_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        enable_users(leader)
        readings = count()  # each request takes a fifth of the permitted lead
        step_s = writer_shares.MAX_WRITER_TIME_LEAD_S / 5
        monkeypatch.setattr(leader.sql._shares, "_now_s", lambda: next(readings) * step_s)
        writes = [write(leader, "INSERT INTO t(b) VALUES('ann')", ANN) for _ in range(100)]
        writes.append(write(leader, "INSERT INTO t(b) VALUES('bob')", BOB))
        await asyncio.gather(*writes)
        request = pb.QueryRequest(database=NAME, statement=statement("SELECT b FROM t ORDER BY a"))
        order, _ = await run_query_request(leader, request, BOB)
        assert len(order) == 101
        assert order.index("bob") < 10

    play_sql(tmp_path, scene)


def test_one_user_gets_half_of_the_restore_slots(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        enable_users(leader)
        begin = pb.RestoreRequest(begin=pb.RestoreRequest.Begin(database=NAME, size_bytes=4096))
        uploads = [leader.sql.restores.create_proxy() for _ in range(MAX_UPLOADS + 1)]
        steps = [upload.forward(begin, ANN) for upload in uploads[1:]]
        refused = count_refused(await asyncio.gather(*steps, return_exceptions=True))
        assert refused == MAX_UPLOADS // 2
        await uploads[0].forward(begin, BOB)
        assert uploads[0].is_open
        for upload in uploads:
            await upload.abort()

    play_sql(tmp_path, scene)


def test_transactions_of_users_alternate(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, order = sql_leader(cluster), list[Caller]()
        enable_users(leader)

        async def transact(caller: Caller) -> None:
            conversation, begin = (leader.sql.create_transaction_proxy(), pb.TransactRequest.Begin(database=NAME))
            assert (await conversation.begin(pb.TransactRequest(begin=begin), caller)).open
            order.append(caller)
            await asyncio.sleep(0.05)
            await conversation.abort()

        await asyncio.gather(*map(transact, [*[ANN] * 20, BOB]))
        assert order.index(BOB) <= 2

    play_sql(tmp_path, scene)


def test_open_transactions_share_one_bound_on_their_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_memory, "MAX_UNCOMMITTED_BYTES", 300_000)

    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        talks = {name: SimTransaction(leader) for name in ("x", "y", "z")}
        for name, talk in talks.items():
            await leader.replica.databases.create(name)
            await talk.begin(database=name)
            await talk.execute("CREATE TABLE t AS SELECT zeroblob(3000000) AS a")
        assert 0 < sum(one.db.wal_bytes for one in leader.parts.databases.hosted[2:]) < 600_000
        for name, talk in talks.items():
            assert not (await talk.commit()).HasField("error")
            sql = statement("SELECT a = zeroblob(3000000) FROM t")
            for member in cluster.members:
                assert isinstance(member, SqlReplica)
                rows, _ = await run_query_request(member, pb.QueryRequest(database=name, statement=sql))
                assert rows == [1]

    play_sql(tmp_path, scene)


def test_feeds_of_one_database_leave_slots_for_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_FEEDS", 4)

    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        await leader.replica.databases.create("other")
        for name in (NAME, "other"):
            await write(leader, "PRAGMA change_log = ON", database=name)
        feeds = [leader.sql.feeds.open_reader(name, (), "") for name in (NAME, NAME, NAME, "other")]
        results = await asyncio.gather(*(one.read(None) for one in feeds), return_exceptions=True)
        assert count_refused(results) == count_refused(results[2:3]) == 1
        for feed in feeds:
            feed.close()
        assert_nothing_is_held(leader)

    play_sql(tmp_path, scene)


@pytest.mark.usefixtures("relaxed_query_timers")
def test_a_slow_query_on_the_loop_sends_all_queries_to_threads_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = sql_leader(cluster)
        for sql in ("SELECT 1", "SELECT 2"):
            await read(leader, sql)
        inline, readings = InlineQueryCounter(leader, monkeypatch), count()
        now_s = leader.sql._inline._now_s
        with monkeypatch.context() as slow:
            slow.setattr(leader.sql._inline, "_now_s", lambda: now_s() + next(readings) / 100)
            slow.setattr(inline_query, "time", SimpleNamespace(thread_time=lambda: next(readings) / 100))
            await read(leader, "SELECT 1")  # from now on CPU time is measured
            await read(leader, "SELECT 1")
        await read(leader, "SELECT 2")
        assert inline.attempted == 2
        await asyncio.sleep(5)
        await read(leader, "SELECT 2")
        assert inline.attempted == 3

    play_sql(tmp_path, scene)


def test_work_for_tenants_leaves_the_default_executor_free() -> None:
    async def scene() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        released = threading.Event()
        dump = asyncio.create_task(BoundedExecutor(1, for_tenants=True).run(released.wait, 10))
        await asyncio.sleep(0)
        await BoundedExecutor(1).run(released.set)
        assert await dump

    asyncio.run(scene())


@pytest.mark.parametrize("seed", range(4))
def test_requests_of_a_batch_fail_alone_run_once_and_release_everything(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x FROM r) SELECT count(*) FROM r"
    failing = ("SELECT json('{')", "INSERT OR ROLLBACK INTO once VALUES (NULL)", endless)
    endings = rng.choices(("SELECT 1", "SELECT zeroblob(40000)", *failing), (20, 5, 3, 2, 1), k=60)

    def send(member: SqlReplica, number: int) -> Any:
        request = pb.ExecuteRequest(
            database=NAME,
            statements=[statement("INSERT INTO once VALUES (?)", [number]), statement(endings[number])],
            idempotency_key=f"2:seq:{number:032x}:{1:016x}" if number % 3 else f"2:{number}",
            timeout_ms=int(endings[number] == endless),
        )
        return asyncio.ensure_future(member.sql.execute(request, (ANN, BOB)[number % 2]))

    async def scene(cluster: SimCluster) -> None:
        leader = old = sql_leader(cluster)
        await execute(leader, "CREATE TABLE once(a NOT NULL)")
        enable_users(leader)
        numbers = rng.choices(range(len(endings)), k=100)
        sent = [send(leader, number) for number in numbers]
        for cancelled in rng.sample(sent, 10):
            await asyncio.sleep(rng.random() / 5000)
            cancelled.cancel()
        if seed % 2:
            others = others_than(cluster, old)
            isolate(cluster, old)
            await cluster.wait_for(lambda: any(one.replica.is_leader for one in others), "another member leads")
            cluster.network.heal()
            await cluster.wait_for(lambda: not old.replica.is_leader, "the old leader follows")
            leader = sql_leader(cluster)
        first = await asyncio.gather(*sent, return_exceptions=True)
        retried = await asyncio.gather(*(send(leader, number) for number in range(len(endings))))
        assert [one.HasField("error") for one in retried] == [ending in failing for ending in endings]
        for number, response in zip(numbers, first, strict=True):
            if isinstance(response, pb.ExecuteResponse) and not response.HasField("error"):
                assert response.results == retried[number].results
        (stored,) = (await write(leader, "SELECT a FROM once ORDER BY a", ANN)).results
        expected = [number for number, ending in enumerate(endings) if ending not in failing]
        assert [row.values[0].integer for row in stored.rows] == expected
        for member in (old, leader):
            assert_nothing_is_held(member)
            writes = member.sql._writes
            assert not (writes._groups or writes._running or writes.liveness_poller.waiters or writes.shares._accounts)

    play_sql(tmp_path, scene)
