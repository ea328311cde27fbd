"""Copies of databases do not stay on the disk, nor take the room that the log needs."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

from dqlite_py.errors import CopyRefused
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from tests.kit.sim_cluster import SimCluster, SimReplica
from tests.kit.sim_scenes import (
    assert_identical,
    leader_of,
    others_than,
    outcome_of,
    play,
    put,
    put_many,
    settle_follower,
)


def _copies(member: SimReplica, part: str) -> list[str]:
    return [path for path, data in member.disk.files().items() if part in path and data]


def test_a_stage_does_not_outlive_a_restart(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 30)
        leader.want_snapshot()
        await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        assert _copies(leader, "/staging/")
        await leader.stop()  # in good order, even
        leader.disk._locks.clear()  # the process has ended
        await leader.start()
        assert not _copies(leader, "/staging/")

    play(tmp_path, scene)


def test_a_snapshot_that_nobody_finishes_leaves_the_disk(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await put_many(leader, "k", 30)
        leader.want_snapshot()
        stage = await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        await settle_follower(cluster, follower)
        await leader.snapshots._transfer(follower.number, stage)
        assert _copies(follower, "/db/2/")  # whole, but the log was quicker: never installed
        await asyncio.sleep(200.0)
        await put_many(leader, "l", 130)
        assert not _copies(follower, "/db/2/")

    play(tmp_path, scene)


def test_a_copy_leaves_the_log_its_room(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 30)
        leader.disk.free = SMALLEST_FLOORS.temporary_bytes + 1000
        assert isinstance(await outcome_of(leader.replica.copy_primary()), CopyRefused)
        leader.want_snapshot()
        await asyncio.sleep(20.0)
        assert leader.snapshots._stage is None
        leader.disk.free *= 2
        await asyncio.sleep(20.0)
        leader.want_snapshot()  # a core asks again and again
        await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        (await leader.replica.copy_primary()).close()

    play(tmp_path, scene)


def test_a_leader_without_room_for_a_stage_lets_another_lead(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "k", 200)
        await cluster.wait_for(lambda: leader.first_index > 100, "a shorter log")
        leader.disk.free = SMALLEST_FLOORS.temporary_bytes
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot")
        assert not leader.replica.is_leader
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_cluster_without_room_for_a_stage_goes_on(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "k", 200)
        for member in cluster.members:
            member.disk.fault = lambda operation, path: (
                OSError(errno.ENOSPC, "simulated")
                if "/staging/" in path and operation == "pwrite"
                else None
            )
        await behind.start()
        await asyncio.sleep(20.0)
        stopped = [member.name for member in cluster.members if member.stopped_by is not None]
        assert not stopped
        await put(leader_of(cluster), b"still")

    play(tmp_path, scene)
