"""Read transactions on simulated clusters: speculation, faults and limits."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import admission
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, execute, query
from tests.replica.repair_scenes import damage
from tests.sql.service.read_transactions import COUNT, UNAVAILABLE, begin, read
from tests.sql.service.stream_scenes import play_sql


def test_a_snapshot_omits_speculation_and_survives_its_rollback(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        version = (await execute(leader, "INSERT INTO t VALUES(1, 1)")).version
        isolate(cluster, leader)
        lost = asyncio.ensure_future(execute(leader, "INSERT INTO t VALUES(2, 2)"))
        await cluster.wait_for(lambda: leader.database(NAME).speculation, "speculation")
        with begin(leader) as transaction:
            assert await read(transaction, consistency=pb.LOCAL) == ([1], version)
            assert not lost.done()
            await cluster.wait_for(lambda: cluster.leader not in {None, leader}, "another leader")
            await execute(leader_of(cluster), "INSERT INTO t VALUES(3, 3), (4, 4)")
            cluster.network.heal()
            await asyncio.gather(lost, return_exceptions=True)
            assert (await query(leader, COUNT))[0] == [3]
            assert await read(transaction) == ([1], version)

    play_sql(tmp_path, scene)


def test_a_snapshot_stays_if_its_file_is_too_small_to_make_room_for_writes(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "CREATE TABLE big AS SELECT randomblob(1000000) AS b FROM (VALUES (1), (2), (3), (4))")
        leader.disk.capacity = 1 << 30
        with begin(leader) as spilling:
            await read(spilling)
            await execute(leader, "UPDATE big SET b = randomblob(1000000)")
            await leader.replica.checkpoint()
            leader.disk.fill(leaving_bytes=leader.replica.space_report().floors.keys_bytes - (10 << 20))
            await asyncio.sleep(5)
            assert (await read(spilling))[0] == [0]

    play_sql(tmp_path, scene)


def test_a_snapshot_gives_way_if_its_file_makes_room_for_deletions(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "CREATE TABLE big AS SELECT randomblob(1000000) AS b FROM (VALUES (1), (2), (3), (4))")
        leader.disk.capacity = 1 << 30
        with begin(leader) as spilling:
            await read(spilling)
            await execute(leader, "UPDATE big SET b = randomblob(1000000)")
            await leader.replica.checkpoint()
            reserve_bytes = leader.replica.space_report().floors.reserve_bytes
            leader.disk.fill(leaving_bytes=reserve_bytes - (1 << 20))
            await asyncio.sleep(5)
            with pytest.raises(errors.SnapshotLost):
                await read(spilling)
            assert leader.replica.space_report().available_bytes > reserve_bytes

    play_sql(tmp_path, scene)


def test_only_a_snapshot_with_a_file_gives_way_to_writes_on_a_filling_disk(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "CREATE TABLE big AS SELECT randomblob(1000000) AS b FROM (VALUES (1), (2), (3), (4))")
        leader.disk.capacity = 1 << 30
        with begin(leader) as spilling, begin(leader) as small:
            await read(spilling)
            await execute(leader, "UPDATE big SET b = randomblob(1000000)")
            await read(small)
            await execute(leader, "INSERT INTO t VALUES(1, 1)")
            await leader.replica.checkpoint()
            await asyncio.sleep(5)
            assert (await read(spilling))[0] == [0]
            leader.disk.fill(leaving_bytes=leader.replica.space_report().floors.sql_bytes - (1 << 20))
            free_bytes = leader.replica.space_report().free_bytes
            await asyncio.sleep(5)
            with pytest.raises(errors.SnapshotLost):
                await read(spilling)
            assert (await read(small))[0] == [0]
            assert leader.replica.space_report().free_bytes > free_bytes + (2 << 20)

    play_sql(tmp_path, scene)


def test_a_snapshot_is_lost_when_a_raft_snapshot_replaces_the_database(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        with begin(follower) as transaction:
            await read(transaction)
            isolate(cluster, follower)
            await asyncio.sleep(30)  # until the connections are closed, with the entries in flight
            for _ in range(150):
                await execute(leader, "INSERT INTO t(b) VALUES(1)")
            cluster.network.heal()
            await cluster.wait_for(lambda: follower.replica.applied_index >= leader.replica.applied_index, "catch-up")
            assert (await query(follower, COUNT))[0] == [150]
            with pytest.raises(errors.SnapshotLost):
                await read(transaction)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("found_by", ["the snapshot", "another query"])
@pytest.mark.parametrize("leads", [False, True])
def test_a_repair_ends_an_open_snapshot_instead_of_changing_it(tmp_path: Path, found_by: str, leads: bool) -> None:
    total = "SELECT count(*), sum(length(b || '')) FROM t"

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        victim = leader if leads else others_than(cluster, leader)[0]
        await execute(leader, "INSERT INTO t VALUES(1, hex(zeroblob(6000)))")
        await cluster.settle()
        await victim.replica.checkpoint()
        await victim.crash()  # so that no cache holds the page
        damage(victim, NAME)
        await victim.start()
        await cluster.settle()
        if leads and cluster.leader is not victim:
            await leader_of(cluster).replica.transfer_leadership(victim.number)
        with begin(victim) as transaction:
            assert (await read(transaction, "SELECT count(*) FROM sqlite_schema"))[0] == [1]
            await execute(leader_of(cluster), "CREATE TABLE later(a)")
            assert victim.parts.counters.repaired_databases == 0
            if found_by == "another query":
                assert (await query(victim, total))[0] == [(1, 12000)]
            with pytest.raises(errors.SnapshotLost):
                await read(transaction, total)
            assert victim.parts.counters.repaired_databases == 1
        with begin(victim) as transaction:
            assert (await read(transaction, total))[0] == [(1, 12000)]
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


def test_a_snapshot_belongs_to_one_database(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create("other")
        with begin(leader) as transaction:
            await read(transaction)
            with pytest.raises(errors.SnapshotLost):
                await read(transaction, "SELECT 1", database="other")
            await leader.replica.databases.drop(NAME)
            with pytest.raises(errors.DatabaseNotFound):
                await read(transaction)
            await leader.replica.databases.create(NAME)
            with pytest.raises(errors.SnapshotLost):
                await read(transaction, "SELECT 1")

    play_sql(tmp_path, scene)


def test_a_version_is_resumed_only_from_the_complete_log_of_its_own_database(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        version = (await execute(leader, "CREATE TABLE later(a)")).version
        newest = (await execute(leader, "INSERT INTO later VALUES(1)")).version
        await leader.replica.databases.create("other")
        for member in cluster.members:
            with begin(member) as transaction:
                assert await read(transaction, resumed_version=version) == ([0], version)
        for database, wrong in ("other", version), (NAME, newest + 2), (NAME, 2):
            with begin(leader) as transaction, pytest.raises(errors.SnapshotLost):
                await read(transaction, "SELECT 1", database=database, resumed_version=wrong)
        for _ in range(150):  # until the log is trimmed
            await execute(leader, "INSERT INTO later VALUES(1)")
        with begin(leader) as transaction, pytest.raises(errors.SnapshotLost):
            await read(transaction, resumed_version=version)

    play_sql(tmp_path, scene)


def test_a_follower_advances_to_a_write_that_it_has_received_but_not_applied(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, unapplied = leader_of(cluster), 0
        for count in range(1, 6):
            follower, other = others_than(cluster, leader)
            isolate(cluster, other)  # so that each commit needs this follower
            with begin(follower) as transaction:
                reads = [pb.Read(version=(await read(transaction, "SELECT 1"))[1], tables=["sqlite_schema"])]
                version = (await execute(leader, "INSERT INTO t(b) VALUES(1)")).version
                unapplied += follower.replica.has_unapplied_entries
                assert await read(transaction, reads=reads) == ([count], version)
        assert unapplied
        cluster.network.heal()

    play_sql(tmp_path, scene)


def test_a_transaction_does_not_advance_on_a_new_leaders_history_or_without_a_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower, successor = others_than(cluster, leader)
        with begin(follower) as transaction:
            before = await read(transaction)
            reads = [pb.Read(version=before[1], tables=["t"])]
            await execute(leader, "INSERT INTO t VALUES(1, 1)")
            await leader.replica.transfer_leadership(successor.number)
            await cluster.settle()
            assert await read(transaction, reads=reads) == before
            isolate(cluster, follower)
            assert await read(transaction, reads=reads) == before
            cluster.network.heal()

    play_sql(tmp_path, scene)


def test_a_greedy_tenant_exhausts_neither_snapshots_nor_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_SNAPSHOTS", 4)
    monkeypatch.setattr(admission, "MAX_SNAPSHOT_PAGES_BYTES", 64 << 10)

    async def scene(cluster: SimCluster) -> None:
        leader: Any = leader_of(cluster)
        await leader.replica.databases.create("other")
        await execute(leader, "INSERT INTO t VALUES(1, randomblob(100000))")
        with begin(leader) as first, begin(leader) as second, begin(leader) as third, begin(leader) as other:
            await read(first)
            await read(second)
            with pytest.raises(errors.TooManyRequests):
                await read(third)
            await read(other, "SELECT 1", database="other")
            for _ in range(40):  # twice the hard limit of the WAL
                await execute(leader, "UPDATE t SET b = randomblob(100000)")
            with pytest.raises(errors.SnapshotLost):
                await read(first)
            await read(other, "SELECT 1", database="other")
        quotas = leader.sql.admission
        assert (quotas.snapshot_quota.free_capacity, quotas.snapshot_page_quota.free_capacity) == (4, 64 << 10)

    play_sql(tmp_path, scene)


class RandomRun:
    """Writers that append rows, and read transactions on all members, during partitions."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster, self._random = cluster, Random(seed)
        self._acknowledged: set[int] = set()
        self.rows_by_version: dict[int, list[int]] = {}
        self.repeated_reads = 0

    async def write(self, first: int) -> None:
        for number in range(first, first + 40):
            insert = f"INSERT INTO t(b) VALUES({number})"
            with suppress(*UNAVAILABLE):
                await execute(self._member(), insert, "UPDATE pad SET b = randomblob(20000)")
                self._acknowledged.add(number)
            await asyncio.sleep(self._random.random() / 2)

    async def read(self) -> None:
        for _ in range(8):
            level, acknowledged = self._random.choice((pb.LINEARIZABLE, pb.LOCAL)), set(self._acknowledged)
            with begin(self._member()) as transaction, suppress(errors.SnapshotLost, *UNAVAILABLE):
                rows, version = await read(transaction, "SELECT b FROM t ORDER BY a", consistency=level)
                assert level == pb.LOCAL or acknowledged <= set(rows)
                assert self.rows_by_version.setdefault(version, rows) == rows
                pad = await read(transaction, "SELECT b FROM pad")
                await asyncio.sleep(5 * self._random.random())
                assert await read(transaction, "SELECT b FROM t ORDER BY a") == (rows, version)
                assert await read(transaction, "SELECT b FROM pad") == pad
                self.repeated_reads += 1

    async def partition(self) -> None:
        for _ in range(3):
            await asyncio.sleep(3 * self._random.random())
            isolate(self._cluster, self._cluster.leader or self._member())
            await asyncio.sleep(4 * self._random.random())
            self._cluster.network.heal()

    def _member(self) -> Any:
        return self._random.choice(self._cluster.members)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 25))])
def test_snapshots_are_stable_committed_and_fresh_under_partitions(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        await execute(leader_of(cluster), "CREATE TABLE pad(b)", "INSERT INTO pad VALUES(0)")
        await asyncio.sleep(1)
        run = RandomRun(cluster, seed)
        await asyncio.gather(run.write(0), run.write(1000), run.read(), run.read(), run.read(), run.partition())
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        final, _ = await query(leader_of(cluster), "SELECT b FROM t ORDER BY a")
        assert all(rows == final[: len(rows)] for rows in run.rows_by_version.values())
        assert run.repeated_reads >= 8

    play_sql(tmp_path, scene)
