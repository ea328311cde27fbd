"""The Changes call and the driver's feed on simulated clusters with partitions and crashes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py import OperationalError
from dqlite_py.client.feed import AsyncFeed
from dqlite_py.errors import DqliteError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.session.transport import CallFailed
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    block_inbound,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    run_scenario,
    slow_down,
)
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute
from tests.sql.service.changes.sim_transport import SimChangesStream, open_feed

TABLES = ("a", "b")
LARGE_BYTES = 70_000  # a transaction with such a row arrives in parts
MAX_SILENCE_S = 30.0  # of virtual time; docs/change-data-capture.md tells clients to reconnect after it
Fault = Callable[[SimCluster, SimReplica], None]


async def create(cluster: SimCluster) -> None:
    leader = leader_of(cluster)
    await leader.replica.databases.create(NAME)
    await run(leader, "PRAGMA change_log=1048576")
    await run(leader, *(f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, x)" for table in TABLES))


async def run(member: SimReplica, *statements: str) -> None:
    response = await execute(member, *statements)
    assert not response.HasField("error"), response.error


async def newest_position(member: SimReplica) -> str:
    async with await open_feed([member]) as feed:
        return feed.position


def mute(cluster: SimCluster, member: SimReplica) -> None:
    """Let ``member`` receive but not send."""
    for other in others_than(cluster, member):
        cluster.network.cut(member.name, other.name)


async def majority_leader(cluster: SimCluster, minority: SimReplica) -> SimReplica:
    leader: SimReplica = await cluster.wait_for(
        lambda: cluster.leader if cluster.leader is not minority else None, "another leader"
    )
    return leader


@pytest.mark.parametrize("fault", [isolate, block_inbound, mute])
@pytest.mark.parametrize("role", ["follower", "leader", "leader with an uncommitted write"])
def test_a_member_without_a_quorum_ends_its_feeds_and_sends_no_heartbeat(
    tmp_path: Path, fault: Fault, role: str
) -> None:
    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        leader = leader_of(cluster)
        member = others_than(cluster, leader)[0] if role == "follower" else leader
        stream = SimChangesStream(member, pb.ChangesRequest(database=NAME))
        await stream.receive()
        fault(cluster, member)
        if "write" in role:
            await outcome_of(execute(member, "CREATE TABLE uncommitted(x)"))
        async with asyncio.timeout(MAX_SILENCE_S):
            with pytest.raises(CallFailed, match="UNAVAILABLE"):
                while "write" in role and (await stream.receive()).packed_changes:
                    pass  # the others may commit entries that the leader could still send
                await stream.receive()

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_a_member_whose_reads_hang_ends_its_feeds(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        member = others_than(cluster, leader_of(cluster))[0]
        stream = SimChangesStream(member, pb.ChangesRequest(database=NAME))
        await stream.receive()
        undo = slow_down(member, "read", 2 * MAX_SILENCE_S)
        async with asyncio.timeout(MAX_SILENCE_S):
            with pytest.raises(CallFailed, match="UNAVAILABLE"):
                await stream.receive()
        undo()

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_an_idle_feed_sends_heartbeats_and_outlasts_a_failover(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        leader = leader_of(cluster)
        stream = SimChangesStream(others_than(cluster, leader)[0], pb.ChangesRequest(database=NAME))
        first = await stream.receive()
        await leader.crash()
        for _ in range(3):
            async with asyncio.timeout(MAX_SILENCE_S / 2):
                assert await stream.receive() == first
        stream.cancel()

    run_scenario(tmp_path, scene, kind=SqlCluster)


@pytest.mark.parametrize("fault", [isolate, block_inbound, mute])
def test_a_caller_that_polls_leaves_a_member_without_a_quorum(tmp_path: Path, fault: Fault) -> None:
    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        old = leader_of(cluster)
        async with await open_feed([old, *others_than(cluster, old)]) as feed:
            fault(cluster, old)
            await asyncio.sleep(5)
            await run(await majority_leader(cluster, old), "INSERT INTO a VALUES (1, 0)")
            transaction = None
            async with asyncio.timeout(MAX_SILENCE_S):
                while transaction is None:
                    await asyncio.sleep(0.2)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(0):  # too short to connect
                            transaction = await anext(feed)
            assert transaction.changes[0]["new"]["id"] == 1

    run_scenario(tmp_path, scene, kind=SqlCluster)


@pytest.mark.parametrize("missed", ["the database", "the pragma", "a new database of the name"])
def test_a_lagging_member_catches_up_before_it_validates_a_position(tmp_path: Path, missed: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        lagging = others_than(cluster, leader)[0]
        if missed != "the database":
            await create(cluster)
            await run(leader, "PRAGMA change_log=OFF")
        await cluster.settle()
        isolate(cluster, lagging)
        if missed == "a new database of the name":
            await leader.replica.databases.drop(NAME)
        if missed == "the pragma":
            await run(leader, "PRAGMA change_log=ON")
        else:
            await create(cluster)
        request = pb.ChangesRequest(database=NAME, since=await newest_position(leader))
        with pytest.raises(CallFailed, match="UNAVAILABLE"):
            await SimChangesStream(lagging, request).receive()
        stream = SimChangesStream(lagging, request)
        await asyncio.sleep(0.1)
        cluster.network.heal()
        assert (await stream.receive()).position == request.since
        stream.cancel()

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_closing_a_feed_ends_the_wait_of_another_task(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        feed = await open_feed(cluster.members)
        waiting = asyncio.create_task(feed.__anext__())
        await asyncio.sleep(1)
        await feed.close()
        with pytest.raises(OperationalError, match="closed"):
            await waiting

    run_scenario(tmp_path, scene, kind=SqlCluster)


# --- against a model ----------------------------------------------------------------------------
Row = tuple[str, int]  # table and id


class Consumer:
    """Reads a feed; polls with short timeouts, and resumes at earlier positions on any member."""

    def __init__(self, cluster: SimCluster, random: Random, tables: tuple[str, ...]) -> None:
        self._cluster, self._random, self._tables = cluster, random, tables
        self.feed: AsyncFeed
        self._parts: list[Any] = []
        self._start = ""

    async def open(self, since: str) -> None:
        self._start = self._start or since
        members = self._random.sample(self._cluster.members, len(self._cluster.members))
        self.feed = await open_feed(members, since, self._tables)

    @property
    def positions(self) -> list[str]:
        return [self._start, *(part.position for part in self._parts)]

    def transactions(self) -> list[list[Row]]:
        """Return the rows of each transaction whose end has arrived."""
        ended: list[list[Row]] = []
        rows: list[Row] = []
        for part in self._parts:
            rows += [(change["table"], change["new"]["id"]) for change in part.changes]
            if not part.more:
                ended.append(rows)
                rows = []
        return ended

    async def read(self, committed: list[list[Row]]) -> None:
        """Read until every transaction of ``committed`` has arrived, and nothing else."""
        filtered = ([row for row in rows if row[0] in self._tables] for rows in committed)
        expected = [rows for rows in filtered if rows]
        while (received := self.transactions()) != expected:
            assert received == expected[: len(received)]
            with suppress(TimeoutError):
                async with asyncio.timeout(self._random.choice([0, 0.001, 0.3, 5])):
                    self._parts.append(await anext(self.feed))
            if self._random.random() < (0.5 if self.feed.position.endswith("m") else 0.05):
                await self.feed.close()
                del self._parts[max(0, len(self._parts) - self._random.choice([0, 0, 1, 3])) :]
                await self.open(self.positions[-1])
        assert self.positions == sorted(set(self.positions))
        self._parts.clear()
        # Read again, resuming after every part.
        while (received := self.transactions()) != expected:
            assert received == expected[: len(received)]
            await self.feed.close()
            await self.open(self.positions[-1])
            self._parts.append(await anext(self.feed))


async def write(cluster: SimCluster, random: Random, transactions: list[list[Row]]) -> None:
    """Commit each transaction once, in order; a retry after a lost response changes nothing."""
    for rows in transactions:
        statements = [
            f"INSERT OR IGNORE INTO {table} VALUES ({key}, zeroblob({size_bytes}))"
            for table, key in rows
            for size_bytes in random.choices([5, LARGE_BYTES], [3, 1])
        ]
        while True:
            await asyncio.sleep(random.uniform(0, 4))
            if (leader := cluster.leader) is not None:
                with suppress(DqliteError, TimeoutError):
                    await asyncio.wait_for(run(leader, *statements), 10)
                    break


async def inject_faults(cluster: SimCluster, random: Random, done: asyncio.Future[None]) -> None:
    """Fail one member at a time until ``done``; the last fault is left in place."""
    while not done.done():
        cluster.network.heal()
        for member in cluster.members:
            if not member.up:
                await member.start()
        await asyncio.sleep(random.uniform(0, 3))
        member = random.choice([cluster.leader or cluster.members[0], *cluster.members])
        if random.random() < 0.25:
            await member.crash(killed=random.random() < 0.5)
        else:
            random.choice([isolate, block_inbound, mute])(cluster, member)
        await asyncio.sleep(random.uniform(1, 15))


async def break_continuity(cluster: SimCluster, how: str) -> None:
    """Create a gap in the change log, then write more than any consumer has read."""
    leader = leader_of(cluster)
    if how == "drop":
        await leader.replica.databases.drop(NAME)
        await create(cluster)
    elif how == "off":
        await run(leader, "PRAGMA change_log=OFF")
        await run(leader, "DELETE FROM a")
        await run(leader, "PRAGMA change_log=1048576")
    for _ in range(20):
        await run(leader, f"REPLACE INTO a VALUES (0, zeroblob({LARGE_BYTES}))")


@pytest.mark.ci
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 150))])
def test_consumers_receive_exactly_the_committed_transactions(tmp_path: Path, seed: int) -> None:
    random = Random(seed)

    async def consume_under_faults(cluster: SimCluster, first_key: int) -> list[Consumer]:
        keys = iter(range(first_key, first_key + 100))
        committed = [[(random.choice(TABLES), next(keys)) for _ in range(random.randint(1, 3))] for _ in range(8)]
        start = await newest_position(leader_of(cluster))
        consumers = [Consumer(cluster, random, tables) for tables in (TABLES, ("a",), ("b",))]
        async with asyncio.TaskGroup() as group:
            for consumer in consumers:
                await consumer.open(start)
                group.create_task(consumer.read(committed))
            writer = group.create_task(write(cluster, random, committed))
            await inject_faults(cluster, random, writer)
        return consumers

    async def scene(cluster: SimCluster) -> None:
        await create(cluster)
        how = ("drop", "off", "trim")[seed % 3]
        for first_key in (100, 200):
            consumers = await consume_under_faults(cluster, first_key)
            cluster.network.heal()
            await asyncio.sleep(10)
            await cluster.settle()
            await break_continuity(cluster, how)
            for consumer in consumers:
                if how != "trim":  # an open feed may have kept up with the trimming
                    with pytest.raises(OperationalError, match="then follow from"):
                        await anext(consumer.feed)
                await consumer.feed.close()
                for position in consumer.positions:
                    with pytest.raises(OperationalError, match="then follow from"):
                        await open_feed([random.choice(cluster.members)], position)

    run_scenario(tmp_path, scene, seed=seed, kind=SqlCluster)
