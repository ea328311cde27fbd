"""On simulated clusters, the change feed delivers all committed changes and no others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgpack
import pytest

from dqlite_py.errors import OutcomeUnknown, ServerStopped
from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.sql.service import admission, feed
from dqlite_py.sql.service.feed import FeedReader
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, outcome_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, SqlReplica, execute


def play_feed(folder: Path, scene: Callable[[SimCluster], Awaitable[None]]) -> None:
    async def with_log(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        answer = await execute(leader, "PRAGMA change_log=ON")
        assert not answer.HasField("error"), answer.error
        await execute(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY)")
        await scene(cluster)

    run_scenario(folder, with_log, kind=SqlCluster)


async def open_reader(member: SimReplica, since: str = "") -> FeedReader:
    """Return a feed reader that has already received its start position."""
    assert isinstance(member, SqlReplica)
    follower = member.sql.feeds.open_reader(NAME, (), since)
    if not since:
        (start,) = await follower.read(None)
        assert not start.packed_changes
    return follower


async def next_rows(follower: FeedReader) -> list[Any]:
    """Wait for the next inserted rows, and return their values."""
    while not (events := await follower.read(None)):
        await follower.wait_for_change(60.0)
    return [change["new"]["a"] for event in events for change in msgpack.unpackb(event.packed_changes)]


def test_writes_of_an_isolated_leader_are_never_delivered(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        readers = [await open_reader(member) for member in (old, others_than(cluster, old)[0])]
        since = readers[0].heartbeat().position
        isolate(cluster, old)
        reading = asyncio.ensure_future(next_rows(readers[0]))
        assert isinstance(await outcome_of(execute(old, "INSERT INTO t VALUES (1)")), OutcomeUnknown)
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        await execute(new, "INSERT INTO t VALUES (2)")
        assert await next_rows(readers[1]) == [2]
        assert not reading.done()
        cluster.network.heal()
        assert await reading == [2]
        assert await next_rows(await open_reader(old, since)) == [2]

    play_feed(tmp_path, scene)


def test_nothing_is_lost_when_permissions_change_during_a_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The request gate then retries the read, and the first result was never delivered."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = await open_reader(leader)
        await execute(leader, "INSERT INTO t VALUES (1)")
        judge, judged = feed.require_read_permission, 0

        def changed(*arguments: Any) -> None:
            nonlocal judged
            judged += 1
            if judged == 2:  # after the rows have been read
                raise AuthOldRevision
            judge(*arguments)

        monkeypatch.setattr(feed, "require_read_permission", changed)
        with pytest.raises(AuthOldRevision):
            await follower.read(None)
        assert await next_rows(follower) == [1]

    play_feed(tmp_path, scene)


def test_a_member_that_stops_ends_its_feeds(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        assert isinstance(member, SqlReplica)
        waiting = asyncio.ensure_future(next_rows(await open_reader(member)))
        await asyncio.sleep(1)
        member.sql.feeds.stop()
        with pytest.raises(ServerStopped):
            await waiting

    play_feed(tmp_path, scene)


def test_a_feed_resumes_at_every_part_of_a_transaction_whose_events_are_larger_than_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "MAX_EVENTS_BYTES", 100_000)
    rows = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 9000) SELECT i FROM n"

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, f"ALTER TABLE t ADD {'n' * 100}")
        positions, received = [(await open_reader(leader)).heartbeat().position], []
        await execute(leader, f"INSERT INTO t(a) {rows}")
        await execute(leader, "INSERT INTO t(a) VALUES (9001)")
        while len(received) < 9001:
            for event in await (await open_reader(leader, positions[-1])).read(None):
                assert len(event.packed_changes) < 101_000
                received += [change["new"]["a"] for change in msgpack.unpackb(event.packed_changes)]
                assert event.more == (len(received) < 9000)
                positions.append(event.position)
        assert received == list(range(1, 9002))
        assert positions == sorted(set(positions))

    play_feed(tmp_path, scene)


def test_a_feed_waits_while_unsent_changes_use_up_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_RESULTS_BYTES", 1000)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "ALTER TABLE t ADD b")
        stalled, waiting = await open_reader(leader), await open_reader(leader)
        await execute(leader, "INSERT INTO t VALUES (1, zeroblob(100000))")
        assert await next_rows(stalled) == [1]
        reading = asyncio.ensure_future(next_rows(waiting))
        await asyncio.sleep(5)
        assert not reading.done()
        stalled.close()
        assert await reading == [1]
        waiting.close()
        assert isinstance(leader, SqlReplica)
        assert leader.sql.admission.result_quota.free_capacity == 1000

    play_feed(tmp_path, scene)
