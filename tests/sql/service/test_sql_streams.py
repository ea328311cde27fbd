"""Streaming of rows while their query is still running, on simulated clusters."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import result_stream
from dqlite_py.sql.session.values import decode_rows
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, SqlReplica, execute, statement
from tests.sql.service.stream_scenes import LOCAL, MANY, ROWS, collect_responses, play_sql, rows_of


def during_query(member: SqlReplica, monkeypatch: pytest.MonkeyPatch, act: Callable[[], None]) -> None:
    """Call ``act`` whenever SQLite's progress handler reads the clock."""
    now_s = member.clock(asyncio.get_running_loop()).now_s

    def acting_now_s() -> float:
        act()
        return now_s()

    monkeypatch.setattr(member.sql, "_now_s", acting_now_s)


def test_a_spooled_row_takes_no_memory_while_its_client_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_stream, "MAX_TOTAL_PAUSE_S", 0)
    monkeypatch.setattr(result_stream, "MAX_BUFFER_BYTES", 1000)
    request = pb.QueryRequest(database=NAME, statement=statement("SELECT zeroblob(2000000)"))

    async def scene(cluster: SimCluster) -> None:
        tracemalloc.start()
        try:
            stream = await leader_of(cluster).sql.query(request, None)
            await asyncio.sleep(0.1)
            snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, result_stream.__file__)])
        finally:
            tracemalloc.stop()
        assert rows_of(await collect_responses(stream)) == [bytes(2_000_000)]
        assert sum(trace.size for trace in snapshot.traces) < 1_000_000

    play_sql(tmp_path, scene)


def test_the_first_chunk_is_small_and_carries_the_version(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        version = (await execute(leader, "INSERT INTO t VALUES(1, 1)")).version
        responses = await collect_responses(await leader.sql.query(LOCAL, None))
        assert rows_of(responses) == [(x, 1) for x in range(1, MANY + 1)]
        assert responses[0].version == version
        assert [column.name for column in responses[0].columns][:1] == ["x"]
        assert responses[0].ByteSize() < result_stream.FIRST_CHUNK_BYTES
        assert max(len(message.rows) for message in responses) == result_stream.MAX_MESSAGE_ROWS

    play_sql(tmp_path, scene)


def test_rows_are_packed_if_the_client_supports_it(tmp_path: Path) -> None:
    values = "SELECT a, b, 1.5, NULL, x'00ff', 'ä' FROM t"

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        await execute(leader, f"INSERT INTO t VALUES(1, {-(2**63)})")
        for sql, wanted in (
            (values, [(1, -(2**63), 1.5, None, b"\0\xff", "ä")]),
            (ROWS, [(x, 1) for x in range(1, MANY + 1)]),
            ("SELECT a FROM t WHERE a > 1", []),
        ):
            request = pb.QueryRequest(database=NAME, statement=statement(sql), packs_rows=True)
            responses = await collect_responses(await leader.sql.query(request, None))
            assert not rows_of(responses)
            assert [row for message in responses for row in decode_rows(message)] == wanted
            assert responses[0].columns

    play_sql(tmp_path, scene)


def test_large_rows_are_not_in_memory_together(tmp_path: Path) -> None:
    small, large = 30, 20  # the large rows follow small ones without warning
    sql = f"""WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT {small + large})
        SELECT x, zeroblob(iif(x > {small}, 1000000, 1)) FROM r"""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        request = pb.QueryRequest(database=NAME, statement=statement(sql), packs_rows=True)
        responses = await collect_responses(await leader.sql.query(request, None))
        assert [row[0] for message in responses for row in decode_rows(message)] == list(range(1, small + 21))
        assert max(len(message.packed_rows) for message in responses) < 1_100_000

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("packs_rows", [True, False])
def test_a_short_result_comes_in_one_message(tmp_path: Path, packs_rows: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)

        async def read(sql: str, **fields: Any) -> pb.QueryResponse:
            fields = {"database": NAME, "packs_rows": packs_rows, **fields}
            return await leader.sql.query_unary(pb.QueryRequest(statement=statement(sql), **fields), None)

        version = (await execute(leader, "INSERT INTO t VALUES(1, 'x'), (2, NULL)")).version
        responses = await read("SELECT * FROM t")
        assert list(decode_rows(responses)) == [(1, "x"), (2, None)]
        assert [column.name for column in responses.columns] == ["a", "b"]
        assert responses.version == version
        assert list(decode_rows(await read("SELECT a FROM t", max_rows=1))) == [(1,)]
        assert (await read("SELECT missing FROM t")).error.message == "no such column: missing"
        assert (await read(ROWS)).unfinished
        assert (await read("SELECT 1", database="etcd")).unfinished

    play_sql(tmp_path, scene)


def test_a_stream_omits_an_uncommitted_write_without_waiting_for_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        await execute(leader, "INSERT INTO t VALUES(1, 1)")
        hosted = leader.parts.databases.find_by_name(NAME)
        assert hosted is not None
        isolate(cluster, leader)
        lost = asyncio.ensure_future(execute(leader, "INSERT INTO t VALUES(2, 2)"))
        await cluster.wait_for(lambda: bool(hosted.speculation), "the row is here")
        responses = await collect_responses(await leader.sql.query(LOCAL, None))
        assert hosted.speculation
        assert {count for _, count in rows_of(responses)} == {1}
        cluster.network.heal()
        await asyncio.gather(lost, return_exceptions=True)

    play_sql(tmp_path, scene)


def test_a_stream_that_is_interrupted_after_sending_rows_ends_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        assert isinstance(member, SqlReplica)
        await execute(member, "INSERT INTO t VALUES(1, 1)")
        hosted = member.parts.databases.find_by_name(NAME)
        assert hosted is not None
        checks = 0

        def interrupt() -> None:
            nonlocal checks
            checks += hosted.db.active_reads
            if checks == 5:
                hosted.db.interrupt_readers()

        during_query(member, monkeypatch, interrupt)
        responses = await collect_responses(await member.sql.query(LOCAL, None))
        assert not responses[0].HasField("error")
        assert 0 < len(rows_of(responses)) < MANY
        assert responses[-1].error.name == "SQLITE_INTERRUPT"
        assert "retry the query" in responses[-1].error.message
        assert len(rows_of(await collect_responses(await member.sql.query(LOCAL, None)))) == MANY

    play_sql(tmp_path, scene)


def test_a_stream_beside_an_uncommitted_write_can_be_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        hosted = leader.parts.databases.find_by_name(NAME)
        assert hosted is not None
        isolate(cluster, leader)
        lost = asyncio.ensure_future(execute(leader, "INSERT INTO t VALUES(2, 2)"))
        await cluster.wait_for(lambda: bool(hosted.speculation), "the row is here")
        checks = 0

        def interrupt() -> None:
            nonlocal checks
            checks += hosted.db.active_reads
            if checks == 5:
                hosted.db.interrupt_readers()

        during_query(leader, monkeypatch, interrupt)
        responses = await collect_responses(await leader.sql.query(LOCAL, None))
        assert checks >= 5
        assert 0 < len(rows_of(responses)) < MANY
        assert "retry the query" in responses[-1].error.message
        cluster.network.heal()
        await asyncio.gather(lost, return_exceptions=True)

    play_sql(tmp_path, scene)


def test_while_the_wal_is_full_rows_are_held_back_and_the_query_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        hosted = leader.parts.databases.find_by_name(NAME)
        assert hosted is not None
        leader.parts.databases.wal_capacity.clear()
        interrupted = 0

        def interrupt() -> None:
            nonlocal interrupted
            if not interrupted:
                interrupted = hosted.db.interrupt_readers()
            elif not leader.parts.databases.wal_capacity.is_set():
                leader.parts.databases.wal_capacity.set()

        during_query(leader, monkeypatch, interrupt)
        responses = await collect_responses(await leader.sql.query(LOCAL, None))
        assert interrupted == 1
        assert len(rows_of(responses)) == MANY

    play_sql(tmp_path, scene)


def test_a_query_cannot_run_ahead_of_its_client_without_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"

    async def scene(cluster: SimCluster) -> None:
        monkeypatch.setattr(result_stream, "MAX_SPOOL_BYTES", 1_000_000)
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        request = pb.QueryRequest(database=NAME, statement=statement(endless))
        responses = await collect_responses(await leader.sql.query(request, None))
        assert responses[-1].error.name == "SQLITE_TOOBIG"
        assert "fewer rows" in responses[-1].error.message

    play_sql(tmp_path, scene)
