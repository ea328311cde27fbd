"""A database copy reflects exactly one index, and a slow client blocks no other work."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.errors import (
    CopyRefused,
    CorruptFile,
    NoLeader,
    TooManyRequests,
)
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.copy.export import MAX_OPEN_COPIES
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import (
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
)


async def content(copy: DatabaseCopy) -> bytes:
    return b"".join([chunk async for chunk in copy.chunks()])


def opened(folder: Path, image: bytes) -> apsw.Connection:
    """Open a database image with plain SQLite, as an operator would."""
    path = folder / "copy.sqlite"
    path.write_bytes(image)
    return apsw.Connection(str(path))


def copies_of(member: SimReplica) -> list[str]:
    return [path for path in member.disk.files() if f"/{EXPORT_DIRECTORY}/" in path]


async def gone(member: SimReplica) -> None:
    while copies_of(member):
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("leads", [True, False])
def test_a_copy_under_writes_is_what_was_committed_at_its_index(tmp_path: Path, leads: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        member = leader if leads else others_than(cluster, leader)[0]
        await put_many(leader, "before", 20)
        writing = asyncio.ensure_future(put_many(leader, "meanwhile", 60))
        copy = await member.replica.copy_primary_database()
        assert copy.index <= member.replica.applied_index
        await writing  # none of these writes reaches the copy
        image = await content(copy)
        assert len(image) == copy.size_bytes
        assert copy.size_bytes % 512 == 0  # etcdctl requires this
        assert sha256(image).digest() == copy.sha256
        session = opened(tmp_path, image)
        assert session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        machine = EtcdStateMachine()
        machine.reload_state(session)
        keys = session.execute("SELECT COUNT(*) FROM revisions").fetchall()[0][0]
        assert machine.revision == keys + 1  # a whole number of puts
        assert keys < 80
        assert keys >= 20 or not leads  # a follower copies only what it has applied
        copy.close()
        await gone(member)

    run_scenario(tmp_path, scene)


def test_a_stalled_client_blocks_neither_writes_nor_checkpoints(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        copy = await leader.replica.copy_primary_database()
        chunks = copy.chunks()
        await anext(chunks)
        await put_many(leader, "more", 200)
        await leader.replica.checkpoint()
        assert leader.hosted[0].base_index > copy.index
        assert sha256(await content(copy)).digest() == copy.sha256
        copy.close()

    run_scenario(tmp_path, scene)


def test_a_copy_that_is_damaged_after_its_pages_were_verified_never_completes(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        copy = await leader_of(cluster).replica.copy_primary_database()

        async def read_with_a_flipped_bit(offset: int) -> bytes:
            data = await copy.read(offset)
            return bytes([data[0] ^ 1]) + data[1:]

        with pytest.raises(CorruptFile, match="SHA-256"):
            await content(replace(copy, read=read_with_a_flipped_bit))
        copy.close()

    run_scenario(tmp_path, scene)


def test_the_number_of_open_copies_is_limited(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = leader_of(cluster).replica
        copies = [await replica.copy_primary_database() for _ in range(MAX_OPEN_COPIES)]
        with pytest.raises(TooManyRequests):
            await replica.copy_primary_database()
        copies[0].close()
        await gone_but(leader_of(cluster), MAX_OPEN_COPIES - 1)
        again = await replica.copy_primary_database()
        for copy in (*copies[1:], again):
            copy.close()
        await gone(leader_of(cluster))

    async def gone_but(member: SimReplica, count: int) -> None:
        while len(copies_of(member)) > count:
            await asyncio.sleep(0.01)

    run_scenario(tmp_path, scene)


def test_a_cancelled_copy_leaves_no_file(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 20)
        for delay_s in (0.0, 0.0005, 0.002, 0.01):
            copying = asyncio.ensure_future(leader.replica.copy_primary_database())
            await asyncio.sleep(delay_s)
            if not copying.cancel():
                copying.result().close()
            await asyncio.wait([copying])
        await asyncio.sleep(1.0)
        assert copies_of(leader) == []
        for copy in [await leader.replica.copy_primary_database() for _ in range(MAX_OPEN_COPIES)]:
            copy.close()

    run_scenario(tmp_path, scene)


def test_copies_left_by_a_crash_are_deleted_at_the_next_start(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        member.disk.mkdir(f"{member.path}/{EXPORT_DIRECTORY}")
        member.disk.open(member.parts.exporter.new_temporary_path(), create=True).close()
        member.disk.sync_dir(member.path)
        member.disk.sync_dir(f"{member.path}/{EXPORT_DIRECTORY}")
        await member.crash()
        assert copies_of(member)
        await member.start()
        assert copies_of(member) == []
        await member.replica.wait_ready()

    run_scenario(tmp_path, scene)


def test_a_full_disk_refuses_the_copy_without_stopping_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        enter = leader.disk.enter

        def full(operation: str, path: str, *sectors: Any) -> Any:
            if operation == "pwrite" and f"/{EXPORT_DIRECTORY}/" in path:
                raise OSError(errno.ENOSPC, "No space left on device")
            return enter(operation, path, *sectors)

        monkeypatch.setattr(leader.disk, "enter", full)
        copy = await leader.replica.copy_primary_database()
        assert len(await content(copy)) == copy.size_bytes  # it needs no space until a page changes
        await put(leader, b"changed")
        await leader.replica.checkpoint()
        with pytest.raises(CopyRefused):
            await content(copy)
        copy.close()
        await gone(leader)
        await put(leader, b"k")
        assert leader.stopped_by is None
        monkeypatch.undo()
        (await leader.replica.copy_primary_database()).close()

    run_scenario(tmp_path, scene)


def test_a_copy_is_refused_before_the_first_election(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = SimCluster(1, tmp_path)
        await cluster.members[0].start()
        with pytest.raises(NoLeader):
            await cluster.members[0].replica.copy_primary_database()
        await cluster.stop()

    run_virtual(main)
