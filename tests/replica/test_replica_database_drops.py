"""The end of a user database: restarts, slow drops, and copies during a drop."""

from __future__ import annotations

import asyncio
import sqlite3
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import (
    DatabaseNotFound,
    RequestTimeout,
)
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    outcome_of,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.user_databases import create_database, hosted_by, rows, write


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["app-1.2", "my.app", "a-1.sqlite"])
def test_a_database_with_a_dot_in_its_name_survives_a_restart(tmp_path: Path, name: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster, name)
        await write(leader, name, "INSERT INTO t(b) VALUES('x')")
        await put_many(leader, "k", 200)
        await cluster.settle()
        for member in cluster.members:
            await member.crash()
        await cluster.settle()
        for member in cluster.members:
            assert await rows(member, name) == ["x"]
        await leader_of(cluster).replica.databases.drop(name)
        await put_many(leader_of(cluster), "l", 200)
        await cluster.settle()
        for member in cluster.members:
            assert not [path for path in member.disk.files() if name in path]

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("cancelled", [False, True])
def test_no_write_follows_a_drop_whose_caller_has_gone(tmp_path: Path, cancelled: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        undo = [slow_down(other, "raft-log", 9.0) for other in others_than(cluster, leader)]
        await asyncio.sleep(0.1)
        dropping = asyncio.ensure_future(outcome_of(leader.replica.databases.drop("app")))
        await asyncio.sleep(0.05)
        writing = asyncio.ensure_future(outcome_of(write(leader, "app", "INSERT INTO t(b) VALUES('x')")))
        if cancelled:
            await asyncio.sleep(0.05)
            dropping.cancel()
        else:
            assert isinstance(await dropping, RequestTimeout)
        await asyncio.sleep(1.0)
        for one in undo:
            one()
        await asyncio.sleep(15.0)
        for member in cluster.members:
            assert member.stopped_by is None
        assert isinstance(await writing, Exception)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_copy_during_a_drop_is_complete_or_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        member = others_than(cluster, leader)[0]
        await write(leader, "app", "INSERT INTO t(b) VALUES('old')")
        await settle_follower(cluster, member)
        assert await rows(member, "app") == ["old"]
        database = hosted_by(member, "app").db
        assert database._connections is not None
        readers = database._connections.readers
        busy = readers._idle.pop()
        reader = busy.connection
        reader.execute("BEGIN")
        assert len(reader.execute("SELECT * FROM t").fetchall()) == 1  # blocks the checkpoint
        for number in range(20):
            await write(leader, "app", f"INSERT INTO t(b) VALUES('{number}' || randomblob(900))")
        await settle_follower(cluster, member)
        copying = asyncio.ensure_future(outcome_of(member.replica.databases.copy("app")))
        await asyncio.sleep(0.3)
        assert not copying.done()
        dropping = asyncio.ensure_future(leader.replica.databases.drop("app"))
        found = await copying
        reader.execute("ROLLBACK")
        readers._idle.append(busy)
        await dropping
        if not isinstance(found, DatabaseNotFound):
            image = b"".join([chunk async for chunk in found.chunks()])
            found.close()
            connection = sqlite3.connect(":memory:")
            connection.deserialize(image[:18] + b"\1\1" + image[20:])  # without a WAL
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            assert connection.execute("SELECT count(*) FROM t").fetchall() == [(21,)]

    run_scenario(tmp_path, scene)


def test_a_member_may_be_stopped_while_it_closes_a_dropped_database(tmp_path: Path) -> None:
    """Regression test: the database was closed twice, which caused a segmentation fault."""

    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        assert await rows(leader, "app") == []
        slow_down(leader, "app-writer", 0.5)
        await leader.replica.databases.drop("app")
        await asyncio.sleep(0.1)
        assert leader.dropped

    run_scenario(tmp_path, scene)


def test_a_conditional_drop_spares_a_database_that_was_written(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        databases = leader.replica.databases
        await databases.create("empty")
        await databases.drop_if_unwritten("empty")
        await databases.drop_if_unwritten("app")
        assert [status.name for status in databases.list_databases()] == ["app"]
        await write(leader, "app", "INSERT INTO t(b) VALUES(1)")

    run_scenario(tmp_path, scene, size=1)


@pytest.mark.parametrize(("write_s", "expected"), [(0.2, []), (2.0, ["app"])])
def test_a_drop_interrupts_only_writes_that_outlast_a_grace_period(
    tmp_path: Path, write_s: float, expected: list[str]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, interrupted = await create_database(cluster), list[str]()
        leader.replica.databases.interrupt_writes = interrupted.append
        undo = slow_down(leader, "writer", write_s)
        writing = asyncio.ensure_future(write(leader, "app", "INSERT INTO t(b) VALUES(1)"))
        await asyncio.sleep(0.05)
        undo()
        await leader.replica.databases.drop("app")
        await writing
        assert interrupted == expected

    run_scenario(tmp_path, scene, size=1, limits=replace(SMALL_LIMITS, max_inline_job_bytes=0))
