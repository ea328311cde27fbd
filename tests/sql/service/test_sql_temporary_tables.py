"""Temporary tables on simulated clusters: their lifetime, their quotas and a full disk."""

from __future__ import annotations

import asyncio
import errno
import itertools
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite import writers
from dqlite_py.replica.sqlite.temporary_files import TemporaryFiles
from dqlite_py.sql.service import admission
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, others_than, outcome_of
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, plain, query, statement
from tests.sql.service.stream_scenes import play_sql

CREATE, COUNT = "CREATE TEMP TABLE mine AS SELECT 1 AS a", "SELECT count(*) FROM mine"
GROW = "INSERT INTO mine VALUES (zeroblob(300000))"


def hold(member: Any) -> Any:
    return member.sql.temporary_tables.hold(None, NAME)


async def transact(member: Any, hold_id: bytes, *statements: str, is_first: bool = False) -> pb.TransactResponse:
    """Run and commit a transaction. Return its first error, or else the response to its last statement."""
    transaction = SimTransaction(member)
    await transaction.begin(temporary_id=b"" if is_first else hold_id)
    for sql in statements:
        response = await transaction.send(execute=statement(sql), uses_temporary=True)
        if response.HasField("error"):
            await transaction.give_up()
            return response
    committed = await transaction.send(commit=pb.TransactRequest.Commit(temporary_id=hold_id))
    return committed if committed.HasField("error") else response


async def count(member: Any, hold_id: bytes) -> Any:
    """Return the number of rows in the temporary table, or the name of the error."""
    response = await transact(member, hold_id, COUNT)
    return response.error.name or plain(response.result.rows[0])


def is_all_free(member: Any) -> bool:
    quotas = member.sql.admission
    free = quotas.temporary_memory_quota.free_capacity, quotas.temporary_disk_quota.free_capacity
    return free == (admission.MAX_TEMPORARY_MEMORY_BYTES, admission.MAX_TEMPORARY_DISK_BYTES)


@pytest.mark.parametrize("end", ["release", "partition", "drop", "leader change"])
def test_temporary_tables_survive_checkpoints_and_idle_time_until_they_are_freed(tmp_path: Path, end: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        async with hold(follower) as hold_id:
            assert (await transact(follower, hold_id, CREATE, is_first=True)).temporary_objects.names == ["mine"]
            await leader.replica.databases.create("busy")
            for _ in range(60):  # the idle database is passed over by several rounds of checkpoints
                request = pb.ExecuteRequest(database="busy", statements=[statement("PRAGMA user_version = 1")])
                await leader.sql.execute(request, None)
                await asyncio.sleep(0.1)
            await execute(leader, "INSERT INTO t VALUES (1, 1)")
            await transact(follower, hold_id, "INSERT INTO mine SELECT a FROM t", "INSERT INTO t(b) SELECT a FROM mine")
            assert (await count(leader, hold_id), is_all_free(leader)) == (2, False)
            await assert_identical(cluster)
            if end == "partition":
                isolate(cluster, follower)
            elif end == "drop":
                await leader.replica.databases.drop(NAME)
                await leader.replica.databases.create(NAME)
            elif end == "leader change":
                await leader.replica.transfer_leadership(follower.replica.member_id)
            if end != "release":
                await cluster.wait_for(lambda: is_all_free(leader), "the release")
                cluster.network.heal()
        await cluster.wait_for(lambda: is_all_free(leader), "the release")
        assert await count(leader, hold_id) == "SQLITE_ABORT"

    play_sql(tmp_path, scene)


def test_a_commit_that_raft_discards_leaves_no_temporary_rows(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, transaction = leader_of(cluster), SimTransaction(leader_of(cluster))
        async with hold(leader) as hold_id:
            await transact(leader, hold_id, CREATE, is_first=True)
            await transaction.begin(temporary_id=hold_id)
            for sql in ("INSERT INTO t VALUES (1, 1)", "DELETE FROM mine"):
                await transaction.send(execute=statement(sql), uses_temporary=True)
            isolate(cluster, leader)
            await outcome_of(transaction.send(commit=pb.TransactRequest.Commit(temporary_id=hold_id)))
            await cluster.wait_for(lambda: cluster.leader not in {None, leader}, "another leader")
            cluster.network.heal()
            await cluster.settle()
            await leader_of(cluster).replica.transfer_leadership(leader.replica.member_id)
            assert (await count(leader, hold_id), is_all_free(leader)) == ("SQLITE_ABORT", True)
            assert (await query(leader, "SELECT count(*) FROM t"))[0] == [0]

    play_sql(tmp_path, scene)


async def commit_with_copy(member: Any, hold_id: bytes, *statements: str) -> pb.TemporaryCopy:
    """Commit a client's first temporary objects, and return the copy of them."""
    transaction = SimTransaction(member)
    await transaction.begin()
    for sql in statements:
        assert not (await transaction.send(execute=statement(sql), uses_temporary=True)).HasField("error"), sql
    response = await transaction.send(copy_temporary=pb.TransactRequest.CopyTemporary())
    assert not (await transaction.send(commit=pb.TransactRequest.Commit(temporary_id=hold_id))).HasField("error")
    return response.temporary_copy


async def query_copy(member: Any, copy: pb.TemporaryCopy, sql: str) -> Any:
    """Return the rows of a query on the objects that are restored from a copy, or the name of the error."""
    transaction = SimTransaction(member)
    await transaction.begin(temporary_id=b"lost", temporary_copy=copy)
    response = await transaction.send(execute=statement(sql), uses_temporary=True)
    await transaction.give_up()
    return response.error.name or [plain(row) for row in response.result.rows]


def test_the_copy_has_the_buffered_writes_of_virtual_tables(tmp_path: Path) -> None:
    words = ("'old'", "'new'", "v MATCH 'old OR new'")
    modules = {  # two rows, and a condition that finds both through the index
        "fts3(a)": words,
        "fts4(a, prefix=2)": words,
        "fts5(a)": words,
        "fts5(a, content='', contentless_delete=1)": words,
        "rtree(id, low, high)": ("NULL, 1, 2", "NULL, 3, 4", "low < 9"),
    }

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for module, (old, new, condition) in modules.items():
            fill = (f"CREATE VIRTUAL TABLE temp.v USING {module}", f"INSERT INTO v VALUES ({old}), ({old})")
            for last, rowids in ((f"INSERT INTO v VALUES ({new})", [1, 2, 3]), ("DELETE FROM v WHERE rowid = 1", [2])):
                async with hold(leader) as hold_id:
                    copy = await commit_with_copy(leader, hold_id, *fill, last)
                found = await query_copy(leader, copy, f"SELECT rowid FROM v WHERE {condition} ORDER BY 1")
                assert found == rowids, (module, last)

    play_sql(tmp_path, scene)


def test_a_commit_that_changes_the_tables_without_a_new_copy_invalidates_the_old_one(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        async with hold(leader) as hold_id:
            copy = await commit_with_copy(leader, hold_id, CREATE)
            await transact(leader, hold_id, "INSERT INTO t(b) SELECT a FROM mine")
            assert await query_copy(leader, copy, COUNT) == [1]
            await transact(leader, hold_id, "DELETE FROM mine")
            assert await query_copy(leader, copy, COUNT) == "SQLITE_ABORT"

    play_sql(tmp_path, scene)


def test_a_transaction_ends_if_its_buffered_writes_do_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "MAX_TEMPORARY_DATABASE_BYTES", 60_000)
    text = " ".join(f"{number:x}word" for number in range(6000))

    async def scene(cluster: SimCluster) -> None:
        transaction = SimTransaction(leader_of(cluster))
        await transaction.begin()
        for sql in ("CREATE VIRTUAL TABLE temp.v USING fts5(a, content='')", f"INSERT INTO v VALUES ('{text}')"):
            assert not (await transaction.send(execute=statement(sql), uses_temporary=True)).HasField("error")
        response = await transaction.send(copy_temporary=pb.TransactRequest.CopyTemporary())
        assert (response.error.name, response.open) == ("SQLITE_FULL", False)

    play_sql(tmp_path, scene)


def test_tables_without_a_valid_hold_are_not_retained(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await transact(leader, b"", CREATE)
        assert is_all_free(leader)
        for invented in (b"short", bytes(16) + b"\xff" * 8, b"\xff" * 100):
            await transact(leader, invented, CREATE, is_first=True)
            await cluster.wait_for(lambda: is_all_free(leader), "the release")
        async with hold(leader) as hold_id:
            await transact(leader, hold_id, CREATE, GROW, is_first=True)
            assert (await transact(leader, hold_id, CREATE, is_first=True)).error.name == "SQLITE_MISUSE"
            assert await count(leader, hold_id) == 2

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("limit", ["connection", "tenant", "disk"])
def test_a_transaction_without_space_fails_as_a_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    if limit == "connection":
        monkeypatch.setattr(writers, "MAX_TEMPORARY_DATABASE_BYTES", 400_000)
    elif limit == "tenant":
        monkeypatch.setattr(admission, "MAX_TEMPORARY_DISK_BYTES", 400_000)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        leader.disk.capacity = 1 << 40
        async with hold(leader) as hold_id:
            await transact(leader, hold_id, CREATE, GROW, is_first=True)
            if limit == "disk":
                leader.disk.fill(leaving_bytes=100_000)
            response = await transact(leader, hold_id, "INSERT INTO t VALUES (1, 1)", GROW)
            assert response.error.code == apsw.SQLITE_FULL
            assert await count(leader, hold_id) == 2
            leader.disk.unfill()
            assert (await query(leader, "SELECT count(*) FROM t"))[0] == [0]
            check = await transact(leader, hold_id, "DELETE FROM mine", GROW, "PRAGMA temp.integrity_check")
            assert plain(check.result.rows[0]) == "ok"

    play_sql(tmp_path, scene)


def test_a_rollback_that_needs_disk_space_is_reported_as_a_full_disk(tmp_path: Path) -> None:
    writes = itertools.count()

    def refuse(*_: object) -> None:  # as for a hole in a sparse file, which the simulated disk does not have
        if next(writes) > 100:
            raise OSError(errno.ENOSPC, "No space left on device")

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        async with hold(leader) as hold_id:
            await transact(leader, hold_id, CREATE, is_first=True)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(TemporaryFiles, "reserve_growth", refuse)
                await transact(leader, hold_id, "CREATE TEMP TABLE large AS SELECT zeroblob(3000000)")
                assert (await transact(leader, hold_id, COUNT)).error.code == apsw.SQLITE_FULL
            assert await count(leader, hold_id) == 1

    play_sql(tmp_path, scene)
