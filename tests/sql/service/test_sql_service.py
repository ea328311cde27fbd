"""The guarantees of the SQL service's responses, on simulated clusters with faults."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import DatabaseNotFound, NoLeader, OutcomeUnknown, RequestTimeout
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.storage.read_scheduler import MAX_READ_ATTEMPTS
from dqlite_py.sql.service import idempotency, machine, result_stream
from dqlite_py.sql.service.idempotency import InvalidKey, KeyForgotten
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    block_inbound,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put_many,
    slow_down,
)
from tests.kit.simulation.sql_cluster import NAME, SqlReplica, execute, query, run_query_request, statement
from tests.sql.service.table_scenes import COUNT, CREATE_TABLE, play_sql


@pytest.mark.parametrize("consistency", [pb.LOCAL, pb.BOUNDED])
def test_a_weak_read_finds_a_database_that_was_just_created_through_another_member(
    tmp_path: Path, consistency: pb.Consistency
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        request = pb.QueryRequest(
            database="new", statement=statement("SELECT 1"), consistency=consistency, max_staleness_ms=60_000
        )
        await query(follower, COUNT)  # this makes the follower count as fresh
        slow_down(follower, "", 0.05)
        await leader.replica.databases.create("new")
        assert follower.replica.databases.last_write_index("new") == -1
        assert (await run_query_request(follower, request))[0] == [1]
        isolate(cluster, follower)
        request.database = "missing"
        with pytest.raises(DatabaseNotFound):
            await run_query_request(follower, request)

    play_sql(tmp_path, scene)


def test_a_request_is_atomic(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        insert = statement("INSERT INTO t(b) VALUES(?)", (1,), ("two",), (b"\0",), (None,))
        response = await execute(follower, insert, "SELECT sum(a) FROM t")
        assert [result.rows_affected for result in response.results] == [4, 0]
        assert response.results[0].last_insert_rowid == 4
        assert response.results[1].rows[0].values[0].integer == 10
        refused = await execute(follower, "DELETE FROM t", "INSERT INTO t VALUES(1, 2), (1, 3)")
        assert not refused.results
        assert refused.error.name == "SQLITE_CONSTRAINT_PRIMARYKEY"
        assert refused.error.statement == 1
        rows, version = await query(follower, "SELECT a, b FROM t")
        assert rows == [(1, 1), (2, "two"), (3, b"\0"), (4, None)]
        assert version == response.version
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


def test_a_transaction_above_the_size_limit_is_refused_with_that_limit(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for member in (leader, others_than(cluster, leader)[0]):
            response = await execute(member, "INSERT INTO t(b) VALUES(zeroblob(400000))")
            assert response.error.name == "SQLITE_TOOBIG"
            assert "1024 MiB" in response.error.message
        assert (await query(leader, COUNT))[0] == [0]

    sizes = {"max_entry_frames_bytes": 200_000, "max_transaction_frames_bytes": 200_000}
    play_sql(tmp_path, scene, limits=replace(SMALL_LIMITS, **sizes))


def test_one_request_that_ends_the_transaction_does_not_harm_its_neighbours(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "INSERT INTO t VALUES(1, 0)")
        responses = await asyncio.gather(
            execute(leader, "INSERT INTO t VALUES(2, 0)"),
            execute(leader, "INSERT OR ROLLBACK INTO t VALUES(1, 0)"),
            execute(leader, "INSERT INTO t VALUES(3, 0)"),
        )
        assert [response.error.code for response in responses] == [0, 1555, 0]
        assert (await query(leader, COUNT))[0] == [3]

    play_sql(tmp_path, scene)


def test_optimistic_increments_are_never_lost(tmp_path: Path) -> None:
    """Many optimistic transactions share a log entry, and they come through all members."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "INSERT INTO t VALUES(1, 0)")
        done = conflicts = 0

        async def add(member: SimReplica, rng: random.Random) -> None:
            nonlocal done, conflicts
            (value,), version = await query(member, "SELECT b FROM t")
            for _ in range(6):
                await asyncio.sleep(rng.uniform(0, 0.02))
                change = statement("UPDATE t SET b = ?", (value + 1,))
                response = await execute(member, change, expected_version=version)
                if response.error.name == "SQLITE_BUSY_SNAPSHOT":
                    conflicts += 1
                    (value,), version = await query(member, "SELECT b FROM t")
                else:
                    done += 1
                    value, version = value + 1, response.version

        members = [member for member in cluster.members for _ in range(3)]
        await asyncio.gather(*(add(m, random.Random(n)) for n, m in enumerate(members)))
        assert (await query(leader, "SELECT b FROM t"))[0] == [done]
        assert done > 5
        assert conflicts > 5

    play_sql(tmp_path, scene)


def test_a_request_repeated_under_its_key_takes_effect_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        _, version = await query(old, COUNT)
        key = f"{version}:one"
        insert = "INSERT INTO t(b) VALUES('x') RETURNING a"
        block_inbound(cluster, old)  # the entry gets out, but no acknowledgement comes back
        assert isinstance(await outcome_of(execute(old, insert, idempotency_key=key)), OutcomeUnknown)
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        responses = [await execute(new, insert, idempotency_key=key) for _ in range(2)]
        assert [response.results[0].rows[0].values[0].integer for response in responses] == [1, 1]
        assert (await query(new, COUNT))[0] == [1]
        cluster.network.heal()
        # The version in a retry's response matches no state, because others may have written since.
        late = await execute(new, "DELETE FROM t", expected_version=responses[1].version)
        assert late.error.name == "SQLITE_BUSY_SNAPSHOT"
        with pytest.raises(InvalidKey):
            await execute(new, "DELETE FROM t", idempotency_key=key)
        for wrong in ("no version", "9" * 5000 + ":x"):
            with pytest.raises(InvalidKey):
                await execute(new, insert, idempotency_key=wrong)
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


def test_a_key_that_may_have_been_forgotten_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "RETAINED_ENTRIES", 20)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        _, version = await query(leader, COUNT)
        old, young = f"{version}:old", f"{version}:young"
        insert = "INSERT INTO t(b) VALUES('x')"
        await execute(leader, insert, idempotency_key=old)
        for number in range(2):  # the second round expires the first round's records and older ones
            await put_many(leader, "k", 25)
            _, version = await query(leader, COUNT)
            await execute(leader, insert, idempotency_key=f"{version}:{number}")
        await put_many(leader, "k", 25)
        _, version = await query(leader, COUNT)
        await execute(leader, insert, idempotency_key=f"{version}:last")
        for key in (old, young):
            with pytest.raises(KeyForgotten):
                await execute(leader, insert, idempotency_key=key)
        assert (await query(leader, COUNT))[0] == [4]

    play_sql(tmp_path, scene)


def test_reads_meet_their_consistency_level(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away, other = others_than(cluster, leader)
        assert (await query(away, COUNT))[0] == [0]
        isolate(cluster, away)
        started_s = asyncio.get_running_loop().time()
        await execute(other, "INSERT INTO t(b) VALUES(1)")
        assert (await query(away, COUNT, consistency=pb.LOCAL))[0] == [0]
        fields = {"consistency": pb.BOUNDED, "max_staleness_ms": 60_000}
        assert (await query(away, COUNT, **fields))[0] == [0]
        await asyncio.sleep(2)
        assert asyncio.get_running_loop().time() - started_s < 60
        for fields in ({}, {"consistency": pb.BOUNDED, "max_staleness_ms": 1000}):
            with pytest.raises((RequestTimeout, NoLeader)):
                await query(away, COUNT, **fields)
        cluster.network.heal()
        assert (await query(away, COUNT, consistency=pb.BOUNDED, max_staleness_ms=1))[0] == [1]

    play_sql(tmp_path, scene)


def test_a_database_keeps_to_its_quota(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.drop(NAME)
        await leader.replica.databases.create(NAME, quota_bytes=30_000)
        await execute(leader, CREATE_TABLE)
        responses = [await execute(leader, "INSERT INTO t(b) VALUES(zeroblob(5000))") for _ in range(8)]
        assert responses[0].error.code == 0
        assert responses[-1].error.name == "SQLITE_FULL"
        assert not (await execute(leader, "DELETE FROM t WHERE a < 4")).HasField("error")
        assert not (await execute(leader, "INSERT INTO t(b) VALUES(1)")).HasField("error")

    play_sql(tmp_path, scene)


def test_a_database_above_a_new_quota_is_read_and_shrinks_but_does_not_grow(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        insert = "INSERT INTO t(b) VALUES(zeroblob(5000))"
        for _ in range(8):
            await execute(leader, insert)
        follower = others_than(cluster, leader)[0]
        assert isinstance(follower, SqlReplica)

        async def quota(size_bytes: int) -> None:
            await follower.sql.set_quota(pb.SetQuotaRequest(name=NAME, quota_bytes=size_bytes))

        await quota(20_000)
        refused = (await execute(leader, insert)).error
        assert refused.name == "SQLITE_FULL"
        assert "20000 bytes" in refused.message
        assert (await query(leader, COUNT))[0] == [8]
        assert not (await execute(leader, "DELETE FROM t WHERE a < 4")).HasField("error")
        assert not (await execute(leader, insert)).HasField("error"), "there is room in the file"
        await quota(0)
        for _ in range(8):
            assert not (await execute(leader, insert)).HasField("error")
        with pytest.raises(DatabaseNotFound):
            await follower.sql.set_quota(pb.SetQuotaRequest(name="other"))

    play_sql(tmp_path, scene)


def test_a_statement_has_limits_of_time_rows_and_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "MAX_RESULT_BYTES", 10_000)
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert (await query(leader, endless, max_rows=3))[0] == [1, 2, 3]
        assert (await execute(leader, endless)).error.name == "SQLITE_TOOBIG"
        monkeypatch.setattr(result_stream, "MAX_BUFFER_BYTES", 200_000)
        rows, _ = await query(leader, f"{endless} LIMIT 50000")  # most of it from a file
        assert rows == list(range(1, 50_001))
        spooled = [path for path in leader.disk.files() if "/export/" in path]
        await cluster.wait_for(lambda: not any(path in leader.disk.files() for path in spooled), "the file went")
        with pytest.raises(DatabaseNotFound):
            await leader.replica.databases.read("other", lambda session: None)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("defect", [RecursionError("deep"), KeyError("a"), AssertionError()])
def test_a_request_that_hits_a_bug_fails_without_stopping_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, defect: Exception
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)

        def fail(*_arguments: Any) -> Any:
            raise defect

        with monkeypatch.context() as broken:
            broken.setattr(machine.values, "encode_counters", fail)
            refused = await execute(leader, "INSERT INTO t VALUES(1, 1)")
        assert refused.error.name == "SQLITE_INTERNAL"
        assert (await execute(leader, "INSERT INTO t VALUES(2, 2)")).version
        assert (await query(leader, "SELECT a FROM t"))[0] == [2]
        assert leader_of(cluster) is leader

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("interruptions", [MAX_READ_ATTEMPTS - 1, MAX_READ_ATTEMPTS])
def test_a_query_that_is_restarted_too_often_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interruptions: int
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        hosted = leader.parts.databases.find_by_name(NAME)
        assert hosted is not None
        now_s = leader.clock(asyncio.get_running_loop()).now_s
        met = 0

        def interrupting_now_s() -> float:  # called from SQLite's progress handler
            nonlocal met
            if met < interruptions:
                met += hosted.db.interrupt_readers()
            return now_s()

        monkeypatch.setattr(leader.sql, "_now_s", interrupting_now_s)
        count = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 20000)"
        request = pb.QueryRequest(database=NAME, statement=statement(f"{count} SELECT max(x) FROM n"))
        rows, head = await run_query_request(leader, request)
        assert met == interruptions
        if interruptions < MAX_READ_ATTEMPTS:
            assert rows == [20_000]
        else:
            assert head.error.name == "SQLITE_INTERRUPT"
            assert "select fewer rows" in head.error.message

    play_sql(tmp_path, scene)
