"""Damage and failed syncs while a snapshot arrives, and in starts on a full disk."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import CorruptFile, DamagedPage, DiskFailed
from dqlite_py.replica.copy.snapshot_receiver import IncomingSnapshot
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.disk import failing_sync
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    put_many,
    run_scenario,
    settle_follower,
)
from tests.replica import multi_part_scenes as parts
from tests.replica.delta_scenes import PATIENT, cut_power
from tests.replica.snapshot_scenes import leave_one_behind


def test_damage_found_while_a_snapshot_is_installed_stops_the_member(tmp_path: Path) -> None:
    """The installation cannot continue, so the repair has to wait for the next start."""

    async def scene(cluster: SimCluster) -> None:
        _, behind = await leave_one_behind(cluster)
        await behind.start()
        take = behind.parts.snapshot_receiver.take_for_install

        def damage_and_take(*arguments: object) -> IncomingSnapshot:
            path = f"{behind.path}/db/2/etcd.sqlite"
            page_size = cluster.limits.page_size
            for offset in range(page_size, len(behind.disk.read(path)), page_size):
                behind.disk.flip(path, offset + 100)
            return take(*arguments)

        behind.parts.snapshot_receiver.take_for_install = damage_and_take  # type: ignore[method-assign]
        error = await cluster.wait_for(lambda: behind.stopped_by, "the member to stop")
        assert isinstance(error, DamagedPage)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_failed_sync_of_a_received_snapshot_stops_the_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dqlite_py.replica.storage.file_copy.SYNC_INTERVAL_BYTES", 16 << 10)

    async def scene(cluster: SimCluster) -> None:
        _, behind = await leave_one_behind(cluster)
        await behind.start()
        behind.disk.fault = failing_sync("/db/2/")
        await cluster.wait_for(lambda: behind.stopped_by or behind.snapshots_received, "an outcome")
        assert isinstance(behind.stopped_by, DiskFailed)
        assert behind.disk.dropped_sectors
        await behind.crash(killed=True)
        await cluster.settle()
        await behind.crash()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_damaged_parts_of_a_transaction_that_came_with_a_snapshot_are_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await parts.fill_database(cluster)
        behind, other = others_than(cluster, leader)
        await behind.crash()
        await put_many(leader, "k", 10)
        await settle_follower(cluster, other)
        for member in (leader, other):
            await member.replica.checkpoint()
        writing, _ = await parts.update_begun(cluster, leader)
        await leader.crash()
        writing.cancel()
        await behind.start()
        parts.deafen_after_snapshot(cluster, behind)
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot")
        await asyncio.sleep(0.1)
        await behind.crash()
        (path,) = (path for path in parts.parts_files(behind) if path.endswith(".sqlite"))
        behind.disk.flip(path, 500)
        with pytest.raises(CorruptFile, match=r"\+parts"):
            await behind.start()

    run_scenario(tmp_path, scene, limits=replace(parts.LIMITS, catch_up_entries=0, catch_up_bytes=0))


def test_a_start_on_a_full_disk_keeps_the_checksums(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        await put_many(member, "a", 60)
        await member.replica.checkpoint()
        await put_many(member, "b", 20, 300)
        await cut_power(member, lambda operation, path: operation == "pwrite" and ".sqlite" in path)
        before = {path: data for path, data in member.disk.files().items() if ".sums" in path}
        full = OSError(errno.ENOSPC, "No space left on device")
        member.disk.fault = lambda operation, path: (
            full if ".sums" in path and operation in ("pwrite", "create") else None
        )
        await member.start()
        member.disk.fault = None
        assert len(before) == 2
        assert before.items() <= member.disk.files().items()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        await put_many(leader_of(cluster), "c", 1)

    run_scenario(tmp_path, scene, size=1, limits=PATIENT)
