"""Short reads run inline on the event loop, and see only committed data."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.errors import DiskFailed, LeaderChanged
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, outcome_of, run_scenario


async def write(member: SimReplica, statement: str) -> Any:
    return await member.replica.databases.submit("app", statement, len(statement))


async def create_database(cluster: SimCluster) -> SimReplica:
    """Create a database with one row; return the leader."""
    leader = leader_of(cluster)
    await leader.replica.databases.create("app")
    await write(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    await write(leader, "INSERT INTO t(b) VALUES('old')")
    return leader


def texts(session: Any) -> list[str]:
    return [text for (text,) in session.execute("SELECT b FROM t ORDER BY a")]


def test_speculation_is_never_seen_on_the_loop(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = await create_database(cluster)
        databases, app = old.replica.databases, old.database("app")
        assert app is not None
        assert databases.read_inline("app", texts) == (["old"], databases.last_write_index("app"))
        isolate(cluster, old)
        writing = asyncio.create_task(outcome_of(write(old, "INSERT INTO t(b) VALUES('never')")))
        await cluster.wait_for(lambda: len(app.db.read_inline(texts)) == 2, "the speculation")
        assert databases.read_inline("app", texts) is None
        rollbacks = app.rollback_count
        while app.rollback_count == rollbacks:
            assert databases.read_inline("app", texts) in (None, (["old"], app.last_write_index))
            await asyncio.sleep(0.01)
        assert isinstance(await writing, LeaderChanged)
        assert databases.read_inline("app", texts) == (["old"], app.last_write_index)

    run_scenario(tmp_path, scene)


def test_the_last_write_index_advances_on_the_leader_and_on_followers(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        follower = others_than(cluster, leader)[0].replica.databases
        await cluster.settle()
        assert follower.read_inline("app", texts) is None, "its connections are not open"
        _, before = await follower.read("app", texts)
        assert follower.read_inline("app", texts) == (["old"], before)
        await write(leader, "INSERT INTO t(b) VALUES('new')")
        await cluster.settle()
        assert follower.last_write_index("app") == leader.replica.databases.last_write_index("app") > before
        assert follower.read_inline("app", texts) == (["old", "new"], follower.last_write_index("app"))

    run_scenario(tmp_path, scene)


def test_only_user_databases_are_read_inline(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        databases = (await create_database(cluster)).replica.databases
        assert databases.read_inline("etcd", lambda session: 1) is None
        assert databases.read_inline("none", lambda session: 1) is None
        assert databases.last_write_index("none") == -1

    run_scenario(tmp_path, scene)


def test_a_disk_error_during_an_inline_read_stops_the_replica(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)

        def query(session: Any) -> int:
            raise DiskFailed(path="app", detail="unreadable")

        with pytest.raises(DiskFailed):
            leader.replica.databases.read_inline("app", query)
        await cluster.wait_for(lambda: leader.parts.tasks._error, "the replica knows")

    run_scenario(tmp_path, scene)


def test_an_interrupted_inline_read_is_left_to_a_reader_thread(tmp_path: Path) -> None:
    def interrupted(_session: Any) -> None:
        raise apsw.InterruptError

    async def scene(cluster: SimCluster) -> None:
        databases = (await create_database(cluster)).replica.databases
        assert databases.read_inline("app", interrupted) is None
        assert databases.read_inline("app", texts) == (["old"], databases.last_write_index("app"))

    run_scenario(tmp_path, scene, size=1)
