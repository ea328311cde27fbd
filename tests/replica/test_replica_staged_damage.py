"""Pages that the sender's disk damages during a transfer never become a receiver's database."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from dqlite_py.errors import CorruptFile, DiskFailed
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    isolate,
    leader_of,
    put_many,
    run_scenario,
    slow_down,
)
from tests.replica.catch_up_scenes import LIMITS
from tests.replica.multi_part_scenes import fill_database, parts_files, play, update_begun
from tests.replica.snapshot_scenes import leave_one_behind


@pytest.mark.parametrize("is_truncated", [False, True])
@pytest.mark.parametrize("is_preserved", [False, True])
def test_damage_on_the_sender_leads_to_another_snapshot(tmp_path: Path, is_preserved: bool, is_truncated: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, behind = await leave_one_behind(cluster)
        await behind.start()
        restore_speed = slow_down(behind, "files", 1.0)
        stage = await cluster.wait_for(lambda: leader.stage, "a stage")
        file = leader.disk.open(leader.hosted[0].db.path)
        if is_preserved:
            await put_many(leader, "later", 5)
            await leader.replica.checkpoint()
            (file,) = stage._views[0]._store._files.values()
        if is_truncated:
            file.truncate(1500)
        else:
            file.pwrite(bytes([file.pread(1, 1500)[0] ^ 1]), 1500)
        restore_speed()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot")
        assert leader.parts.counters.snapshots_failed.total() == 1
        await cluster.wait_for(lambda: is_preserved or leader.parts.counters.repaired_databases, "a repair")
        assert await get(behind, b"k59") is not None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_read_error_during_a_transfer_stops_the_sender(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        joiner = await join(cluster, leader)
        slow_down(joiner, "files", 0.2)
        await cluster.wait_for(lambda: leader.stage, "a stage")
        error = OSError(errno.EIO, "Input/output error")
        leader.disk.fault = lambda operation, path: error if operation == "pread" and "/db/" in path else None
        assert isinstance(await cluster.wait_for(lambda: leader.stopped_by, "a stop"), DiskFailed)
        assert not joiner.snapshots_received
        leader.disk.fault = None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_truncated_copy_of_an_incomplete_transaction_counts_as_damage(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        writing, member = await update_begun(cluster, await fill_database(cluster))
        isolate(cluster, member)
        await writing
        member.want_snapshot()
        stage = await cluster.wait_for(lambda: member.stage, "a stage")
        (path,) = parts_files(member)
        member.disk.cut_file(path, 100)
        with pytest.raises(CorruptFile) as damaged:
            stage.read(len(stage.header.files) - 1, 100, 100)
        assert damaged.value.path == path

    play(tmp_path, scene)
