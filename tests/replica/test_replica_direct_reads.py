"""Reads on an application's own thread see only committed data."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed, LeaderChanged
from dqlite_py.sql.engine import direct_query
from dqlite_py.sql.engine.direct_query import DirectQueryResult, run_direct_query
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, outcome_of, run_scenario

LIMITS = replace(SMALL_LIMITS, max_caller_thread_readers=1)


def read(member: SimReplica, sql: str = "SELECT b FROM t", values: Any = ()) -> DirectQueryResult | None:
    query = partial(run_direct_query, sql=sql, parameters=values)
    return member.replica.databases.read_on_caller_thread("app", query)


def seen(member: SimReplica) -> list[Any] | None:
    found = read(member)
    return None if found is None else [row[0] for row in found.rows]


async def write(member: SimReplica, statement: str) -> Any:
    return await member.replica.databases.submit("app", statement, len(statement))


async def create_database(cluster: SimCluster) -> SimReplica:
    """Create a database with one row; return the leader."""
    leader = leader_of(cluster)
    await leader.replica.databases.create("app")
    await write(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    await write(leader, "INSERT INTO t(b) VALUES('old')")
    return leader


def test_speculation_is_never_seen(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = await create_database(cluster)
        app = old.database("app")
        assert app is not None
        assert seen(old) == ["old"]
        isolate(cluster, old)
        writing = asyncio.create_task(outcome_of(write(old, "INSERT INTO t(b) VALUES('never')")))

        def rows(session: Any) -> int:
            return len(list(session.execute("SELECT * FROM t")))

        await cluster.wait_for(lambda: app.db.read_inline(rows) == 2, "the speculation")
        assert seen(old) is None
        taken_back = app.rollback_count + 1
        while app.rollback_count < taken_back:
            assert seen(old) in (None, ["old"])
            await asyncio.sleep(0.01)
        assert isinstance(await writing, LeaderChanged)
        assert seen(old) == ["old"]

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_read_that_overlaps_a_rollback_is_discarded(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        app = leader.database("app")
        assert app is not None

        def query(session: Any) -> int:
            app.rollback_count += 1
            return len(list(session.execute("SELECT * FROM t")))

        assert app.read_on_caller_thread(query) is None

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_followers_serve_reads_once_their_connections_are_open(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        follower = others_than(cluster, leader)[0]
        await cluster.settle()
        assert seen(follower) is None
        await follower.replica.databases.read("app", lambda session: None)
        assert seen(follower) == ["old"]

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_invalid_and_large_queries_fall_back_to_the_general_path(tmp_path: Path, monkeypatch: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        for wrong in (
            "SELEC",
            "SELECT 1; SELECT 2",
            "DELETE FROM t",
            "ATTACH 'x' AS y",
            "CREATE TEMP TABLE x(a)",
            "SELECT ?",
        ):
            assert read(leader, wrong) is None, wrong
        assert read(leader, "SELECT ?", (1 << 64,)) is None
        found = read(leader, "SELECT b, 1 AS one FROM t WHERE a = :a -- none", {"a": 7})
        assert found is not None
        assert found.rows == []
        assert [column[:2] for column in found.columns] == [("b", "TEXT"), ("one", None)]
        many = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM r LIMIT ?) SELECT n FROM r"
        found = read(leader, many, (2500,))
        assert found is not None
        assert found.rows == [(n,) for n in range(1, 2501)]
        monkeypatch.setattr(direct_query, "MAX_DIRECT_RESULT_BYTES", 100_000)
        assert read(leader, many, (2500,)) is None
        assert read(leader, "SELECT zeroblob(60000) FROM (VALUES (1), (2))") is None
        assert seen(leader) == ["old"], "nothing of this keeps the connection"
        primary = leader.replica.databases.read_on_caller_thread("etcd", lambda session: 1)
        assert primary is None, "its tables hold passwords"

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_disk_error_during_a_read_stops_the_replica(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)

        def query(session: Any) -> int:
            raise DiskFailed(path="app", detail="unreadable")

        assert leader.replica.databases.read_on_caller_thread("app", query) is None
        await cluster.wait_for(lambda: leader.parts.tasks._error, "the replica knows")

    run_scenario(tmp_path, scene, limits=LIMITS)
