"""Copies of databases are deleted after use, and never take the space that the log needs."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

from dqlite_py.errors import CopyRefused
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
)


def _copies(member: SimReplica, part: str) -> list[str]:
    return [path for path, data in member.disk.files().items() if part in path and data]


def test_a_restart_deletes_the_stage(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 30)
        leader.want_snapshot()
        await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        assert _copies(leader, "/staging/")
        await leader.stop()  # even after a clean stop
        leader.disk._locks.clear()  # the process has ended
        await leader.start()
        assert not _copies(leader, "/staging/")

    run_scenario(tmp_path, scene)


def test_a_snapshot_that_is_never_installed_is_deleted(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await put_many(leader, "k", 30)
        leader.want_snapshot()
        stage = await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        await settle_follower(cluster, follower)
        await leader.snapshots._transfer(follower.number, stage)
        assert _copies(follower, "/db/2/")  # complete, but the log has overtaken it
        await asyncio.sleep(200.0)
        await put_many(leader, "l", 130)
        assert not _copies(follower, "/db/2/")

    run_scenario(tmp_path, scene)


def test_a_copy_does_not_use_the_space_reserved_for_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 30)
        leader.disk.free = SMALLEST_FLOORS.temporary_bytes + 1000
        assert isinstance(await outcome_of(leader.replica.copy_primary_database()), CopyRefused)
        leader.want_snapshot()
        await asyncio.sleep(20.0)
        assert leader.snapshots._stage is None
        leader.disk.free *= 2
        await asyncio.sleep(20.0)
        leader.want_snapshot()  # the Raft core repeats its request
        await cluster.wait_for(lambda: leader.snapshots._stage, "a stage")
        (await leader.replica.copy_primary_database()).close()

    run_scenario(tmp_path, scene)


def test_a_leader_without_space_for_a_stage_transfers_leadership(tmp_path: Path) -> None:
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

    run_scenario(tmp_path, scene)


def test_a_cluster_without_space_for_a_stage_keeps_serving(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "k", 200)
        for member in cluster.members:
            member.disk.fault = lambda operation, path: (
                OSError(errno.ENOSPC, "simulated") if "/staging/" in path and operation == "pwrite" else None
            )
        await behind.start()
        await asyncio.sleep(20.0)
        stopped = [member.name for member in cluster.members if member.stopped_by is not None]
        assert not stopped
        await put(leader_of(cluster), b"still")

    run_scenario(tmp_path, scene)
