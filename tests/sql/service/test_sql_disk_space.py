"""The writes that a full disk or a quota refuses, and the members whose disks count."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoSpace
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS as FLOORS
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import leader_of, others_than, outcome_of, put, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster, execute, query
from tests.kit.simulation.witness import SimWitnessCluster
from tests.simulation.filling import FULL, run_sql

MIB = 1 << 20
PLENTY = 1 << 40
Scene = Callable[[Any], Awaitable[None]]


def rows(count: int, size_bytes: int) -> str:
    return f"""WITH RECURSIVE k(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM k WHERE i < {count})
        INSERT INTO t SELECT zeroblob({size_bytes}) FROM k"""


def with_table(folder: Path, scene: Scene) -> None:
    async def prepared(cluster: SimCluster) -> None:
        await leader_of(cluster).replica.databases.create(NAME)
        await execute(leader_of(cluster), "CREATE TABLE t (v)", rows(20, 3000))
        await scene(cluster)

    run_scenario(folder, prepared, kind=SqlCluster)


async def set_available_space(member: Any, available_bytes: int) -> None:
    """Set the available space on a member's disk, and wait until the leader has learned of it."""
    if isinstance(member, SimReplica):
        await member.replica.checkpoint()
    source = member.replica if isinstance(member, SimReplica) else member.witness
    member.disk.free += available_bytes - source.space_report().available_bytes
    await asyncio.sleep(2.5)


async def error_of(member: SimReplica, *statements: str) -> str:
    name: str = (await execute(member, *statements)).error.name
    return name


async def alarms(member: SimReplica) -> list[int]:
    return [alarm.memberID for alarm in (await member.kv.alarm(rpc.AlarmRequest())).alarms]


@pytest.mark.parametrize(
    ("capacity_mib", "sql_mib", "keys_mib"),
    [(0, 64, 32), (200, 50, 25), (1024, 64, 32), (25_600, 512, 128), (1 << 20, 1024, 256)],
)
def test_floors_follow_the_size_of_the_disk(capacity_mib: int, sql_mib: int, keys_mib: int) -> None:
    floors = FreeSpaceFloors.for_capacity(capacity_mib * MIB)
    assert (floors.sql_bytes, floors.keys_bytes) == (sql_mib * MIB, keys_mib * MIB)
    assert floors.sql_bytes > floors.temporary_bytes > floors.sql_in_place_bytes > floors.keys_bytes


def test_growth_is_refused_first_then_updates_then_keys_and_never_deletions(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        full, other = others_than(cluster, leader)
        await set_available_space(full, FLOORS.sql_bytes)
        refusal = (await execute(other, rows(1, 9000))).error
        assert refusal.name == FULL
        assert full.name in refusal.message
        assert "disk space" in refusal.message
        assert not await error_of(other, "UPDATE t SET v = randomblob(3000) WHERE rowid = 1")
        await set_available_space(full, FLOORS.sql_in_place_bytes)
        assert await error_of(other, "UPDATE t SET v = randomblob(3000) WHERE rowid = 1") == FULL
        await put(other, b"key")
        await set_available_space(full, 0)
        await put(other, b"key")
        await set_available_space(other, 0)
        assert isinstance(await outcome_of(put(other, b"more")), NoSpace)
        grant = KvCommand(KvCommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=1, TTL=5))
        assert isinstance(await outcome_of(other.replica.write(grant)), NoSpace)

        deleted = await other.kv.delete_range(rpc.DeleteRangeRequest(key=b"key"))
        await other.kv.compact(rpc.CompactionRequest(revision=deleted.header.revision))
        talk = SimTransaction(other)
        await talk.begin(idempotency_key="1:first")
        for sql in ("WITH c AS (SELECT 1) SELECT * FROM c", "delete from t where rowid = 2"):
            assert not (await talk.execute(sql)).HasField("error")
        assert not (await talk.commit()).HasField("error")
        assert (await query(other, "SELECT count(*) FROM t"))[0] == [19]
        for sql in ("/* all */ DELETE FROM t", "DROP TABLE t", "VACUUM"):
            assert not await error_of(other, sql)

        await set_available_space(full, PLENTY)
        await put(other, b"more")
        await set_available_space(other, PLENTY)
        assert not await error_of(other, "CREATE TABLE t (v)", rows(1, 9000))

    with_table(tmp_path, scene)


def test_a_deletion_lends_its_allowance_to_no_other_write(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "CREATE TABLE large (v)")
        await execute(leader, rows(2000, 900).replace("INTO t", "INTO large"))
        await set_available_space(leader, FLOORS.keys_bytes + MIB)
        update, delete = "UPDATE t SET v = 1 WHERE rowid = 9", "DELETE FROM t WHERE rowid = 1"
        assert await error_of(leader, delete, update) == FULL
        assert await error_of(leader, update, delete) == FULL
        mixed = await asyncio.gather(*(error_of(leader, sql) for sql in [update, delete] * 3))
        assert mixed == [FULL, ""] * 3
        talk = SimTransaction(leader)
        await talk.begin()
        await talk.execute(update)
        await talk.execute("DELETE FROM t")
        assert (await talk.commit()).error.name == FULL

        await set_available_space(leader, FLOORS.reserve_bytes + MIB)
        large = await execute(leader, "DELETE FROM large WHERE rowid % 2")
        assert "Delete fewer rows" in large.error.message
        assert not await error_of(leader, "DELETE FROM large WHERE rowid < 300")

        await set_available_space(leader, PLENTY)
        await execute(leader, f"CREATE TRIGGER grows AFTER DELETE ON large BEGIN {update}; END")
        await set_available_space(leader, FLOORS.keys_bytes + MIB)
        assert await error_of(leader, "DELETE FROM large WHERE rowid = 1999") == FULL

    with_table(tmp_path, scene)


@pytest.mark.parametrize("count", [300, 3000])
def test_statement_journals_roll_back_below_the_temporary_floor(count: int, tmp_path: Path) -> None:
    """The shorter journal stays in memory, and the longer one moves to the disk."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, rows(count, 900))
        await set_available_space(leader, FLOORS.keys_bytes)
        talk = SimTransaction(leader)
        await talk.begin()
        delete = "DELETE FROM t WHERE rowid % 2"
        for sql in ("SAVEPOINT s", delete, "ROLLBACK TO s", "DELETE FROM t WHERE rowid = 1"):
            assert not (await talk.execute(sql)).HasField("error")
        assert not (await talk.commit()).HasField("error")
        assert (await query(leader, "SELECT count(*) FROM t"))[0] == [19 + count]
        assert (await query(leader, "PRAGMA integrity_check"))[0] == ["ok"]

    with_table(tmp_path, scene)


def test_vacuum_works_without_free_space_and_deletions_are_paced(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, now_s = leader_of(cluster), asyncio.get_running_loop().time
        await execute(leader, rows(90, 100_000))
        await set_available_space(leader, 0)
        assert not await error_of(leader, "DELETE FROM t WHERE rowid <= 70")
        start_s = now_s()
        assert not await error_of(others_than(cluster, leader)[0], "VACUUM")
        assert now_s() - start_s > 1  # virtual time: it has moved more than half a reserve
        assert (await query(leader, "PRAGMA freelist_count"))[0] == [0]
        assert (await query(leader, "SELECT count(*), min(length(v)) FROM t"))[0] == [(40, 100_000)]

    with_table(tmp_path, scene)


def test_transactions_in_different_databases_share_the_space(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, names = leader_of(cluster), "abcdef"
        for name in names:
            await leader.replica.databases.create(name)
            await run_sql(leader, name, "CREATE TABLE t (v)")
        await set_available_space(others_than(cluster, leader)[0], FLOORS.sql_bytes + 500_000)
        burst = await asyncio.gather(*(run_sql(leader, name, rows(1, 100_000)) for name in names))
        assert sorted(response.error.name for response in burst) == ["", "", *[FULL] * 4]

    with_table(tmp_path, scene)


def test_an_open_transaction_keeps_its_space_from_other_databases(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create("other")
        await run_sql(leader, "other", "CREATE TABLE t (v)")
        await set_available_space(others_than(cluster, leader)[0], FLOORS.sql_bytes + 20 * MIB)
        talk = SimTransaction(leader)
        await talk.begin()
        assert not (await talk.execute(rows(55, 100_000))).HasField("error")
        assert (await run_sql(leader, "other", rows(62, 100_000))).error.name == FULL
        await talk.give_up()
        await asyncio.sleep(0.1)
        assert not (await run_sql(leader, "other", rows(62, 100_000))).HasField("error")

    with_table(tmp_path, scene)


@pytest.mark.parametrize("interactive", [False, True])
@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_a_huge_transaction_is_stopped_while_it_runs(limit: str, interactive: bool, tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        if limit == "quota":
            await leader.replica.databases.set_quota(NAME, MIB)
        else:
            await set_available_space(others_than(cluster, leader)[0], FLOORS.sql_bytes + 15 * MIB)
        overflow_writes = []
        leader.disk.fault = lambda operation, path: (
            overflow_writes.append(path) if operation == "pwrite" and "overflow" in path else None
        )
        if interactive:
            talk = SimTransaction(leader)
            await talk.begin()
            for _ in range(30):
                response = await talk.execute(rows(10, 100_000))
                if response.HasField("error"):
                    break
            assert not talk.open
        else:
            response = await execute(leader, rows(300, 100_000))
        assert response.error.name == FULL
        assert ("may have" if limit == "quota" else "lacks disk space") in response.error.message
        assert 0 < len(overflow_writes) * cluster.limits.page_size < 2 * MIB
        assert not await error_of(leader, rows(1, 10))
        assert (await query(leader, "SELECT count(*) FROM t"))[0] == [21]

    with_table(tmp_path, scene)


def test_the_alarm_of_a_disk_clears_itself_and_a_stored_one_does_not(tmp_path: Path) -> None:
    def request(action: Any, member: SimReplica) -> rpc.AlarmRequest:
        return rpc.AlarmRequest(action=action, memberID=member.number, alarm=rpc.NOSPACE)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        full, other = others_than(cluster, leader)
        await set_available_space(full, FLOORS.keys_bytes - 1)
        await set_available_space(leader, 0)
        both = sorted([full.number, leader.number])
        await other.kv.alarm(request(rpc.AlarmRequest.DEACTIVATE, full))
        await leader.replica.transfer_leadership(other.number)
        assert isinstance(await outcome_of(put(leader, b"key")), NoSpace)
        assert [await alarms(member) for member in cluster.members] == [both] * 3
        await set_available_space(full, FLOORS.keys_bytes + MIB)
        assert await alarms(leader) == both
        await other.kv.alarm(request(rpc.AlarmRequest.ACTIVATE, leader))
        await set_available_space(full, PLENTY)
        assert [await alarms(member) for member in cluster.members] == [[leader.number]] * 3

    run_scenario(tmp_path, scene)


def test_a_burst_of_puts_is_refused_before_the_next_report(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        full, other = others_than(cluster, leader)
        await set_available_space(other, 0)
        await set_available_space(full, FLOORS.keys_bytes + 250_000)
        stale = full.replica.space_report()
        full.parts.space_monitor._measure = lambda: stale
        outcomes = [await outcome_of(put(leader, b"%d" % n, bytes(50_000))) for n in range(8)]
        assert not isinstance(outcomes[0], NoSpace)
        assert isinstance(outcomes[-1], NoSpace)

    run_scenario(tmp_path, scene)


def test_members_that_are_down_and_learners_refuse_nothing(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        full = others_than(cluster, leader)[0]
        await set_available_space(await join(cluster, leader), 0)
        assert not await error_of(leader, rows(1, 9000))
        await set_available_space(full, 0)
        await put(leader, b"with a full learner and a full voter")
        assert await error_of(leader, rows(1, 9000)) == FULL
        await full.crash()
        await asyncio.sleep(7)
        assert not await error_of(leader, rows(1, 9000))

    with_table(tmp_path, scene)


def test_the_disk_of_a_witness_counts(tmp_path: Path) -> None:
    async def scene(site: Any) -> None:
        leader = leader_of(site)
        (other,) = others_than(site, leader)
        await set_available_space(other, 0)
        await put(leader, b"key")
        await set_available_space(site.witness, 0)
        assert isinstance(await outcome_of(put(leader, b"key")), NoSpace)
        assert await alarms(leader) == sorted([other.number, site.witness.number])
        await set_available_space(site.witness, PLENTY)
        await put(leader, b"key")

    run_scenario(tmp_path, scene, kind=lambda seed, folder, _, limits: SimWitnessCluster(seed, folder, limits=limits))
