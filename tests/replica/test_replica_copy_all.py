"""A copy of all databases reflects one index, despite concurrent writes."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

import apsw
import pytest

from dqlite_py.errors import CopyRefused, DiskFailed, TooManyRequests
from dqlite_py.replica.copy.export import MAX_OPEN_COPIES
from dqlite_py.replica.core.entries import TransactionPartEntry, decode
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario, settle_follower
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute
from tests.replica.multi_part_scenes import LIMITS as PARTS
from tests.replica.multi_part_scenes import fill_database, update_begun


def copies_of(member: SimReplica) -> list[str]:
    return [path for path in member.disk.files() if f"/{EXPORT_DIRECTORY}/" in path]


def opened(folder: Path, image: bytes) -> apsw.Connection:
    path = folder / "copy.sqlite"
    path.write_bytes(image)
    return apsw.Connection(str(path))


@pytest.mark.parametrize("leads", [True, False])
def test_all_databases_are_copied_at_one_index(tmp_path: Path, leads: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        member = leader if leads else others_than(cluster, leader)[0]
        await leader.replica.databases.create(NAME, quota_bytes=1 << 30)
        await execute(leader, "CREATE TABLE t(n INTEGER PRIMARY KEY)")
        await member.replica.read_barrier()

        async def write() -> None:  # each row is written before its key
            for number in range(200):
                await execute(leader, f"INSERT INTO t VALUES({number})")
                await put(leader, b"%d" % number)

        writing = asyncio.ensure_future(write())
        for _ in range(5):
            copy = await member.replica.copy_all()
            (etcd, etcd_file), (app, app_file) = copy.files
            assert (etcd.name, app.name, app.quota_bytes) == ("etcd", NAME, 1 << 30)
            assert copy.term == leader.replica.term
            session = opened(tmp_path, etcd_file.pread(etcd_file.size(), 0))
            ((keys,),) = session.execute("SELECT count(*) FROM revisions").fetchall()
            session.close()
            session = opened(tmp_path, app_file.pread(app_file.size(), 0))
            ((rows,),) = session.execute("SELECT count(*) FROM t").fetchall()
            session.close()
            assert keys <= rows <= keys + 1, "one is older than the other"
            copy.close()
            await asyncio.sleep(0.05)
        await writing
        while copies_of(member):
            await asyncio.sleep(0.01)

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_open_copies_are_limited_and_leave_no_files(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        copies = [await leader.replica.copy_all() for _ in range(MAX_OPEN_COPIES)]
        with pytest.raises(TooManyRequests):
            await leader.replica.copy_all()
        for copy in copies:
            copy.close()
        await asyncio.sleep(0.1)
        for delay_s in (0.0, 0.0005, 0.002, 0.01):
            copying = asyncio.ensure_future(leader.replica.copy_all())
            await asyncio.sleep(delay_s)
            if not copying.cancel():
                copying.result().close()
            await asyncio.wait([copying])
            await asyncio.sleep(0.1)
        assert copies_of(leader) == []
        (await leader.replica.copy_all()).close()

    run_scenario(tmp_path, scene)


def test_a_copy_during_a_multi_part_transaction_records_its_first_part(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader, parts=1)
        isolate(cluster, follower)  # the remaining parts arrive after the copy
        copy = await follower.replica.copy_all()
        await writing
        (entry,) = follower.log.entries(copy.partial_transaction_index, copy.partial_transaction_index + 1, 1 << 20)
        part = decode(entry.data)
        assert isinstance(part, TransactionPartEntry)
        assert part.number == 0
        assert copy.partial_transaction_index <= copy.index
        copy.close()
        cluster.network.heal()
        await settle_follower(cluster, follower)
        copy = await follower.replica.copy_all()
        assert copy.partial_transaction_index == 0
        copy.close()
        await asyncio.sleep(0.1)

    run_scenario(tmp_path, scene, limits=PARTS)


@pytest.mark.parametrize(("code", "expected_error"), [(errno.ENOSPC, CopyRefused), (errno.EIO, DiskFailed)])
def test_a_full_disk_refuses_the_copy_and_a_failing_disk_stops_the_member(
    tmp_path: Path, code: int, expected_error: type[Exception]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")

        def fault(operation: str, path: str) -> OSError | None:
            failing = operation == "mkdir" and f"/{EXPORT_DIRECTORY}" in path
            return OSError(code, os.strerror(code)) if failing else None

        leader.disk.fault = fault
        copy = await leader.replica.copy_all()
        await put(leader, b"changed")
        leader.parts.checkpointer.request_checkpoint()
        await asyncio.sleep(1.0)
        if expected_error is CopyRefused:
            with pytest.raises(CopyRefused):
                copy.files[0][1].pread(1, 0)
        else:
            assert isinstance(leader.stopped_by, expected_error)
        leader.disk.fault = None
        await asyncio.sleep(0.1)
        assert (leader.stopped_by is None) == (expected_error is CopyRefused)

    run_scenario(tmp_path, scene)


def test_an_unreadable_copy_raises_disk_failed(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        copy = await leader.replica.copy_primary_database()
        leader.disk.fault = lambda operation, path: (
            OSError(5, "I/O") if operation == "pread" and path.endswith(".sqlite") else None
        )
        with pytest.raises(DiskFailed):
            await copy.read(0)
        leader.disk.fault = None
        copy.close()

    run_scenario(tmp_path, scene)
