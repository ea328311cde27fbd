"""Copies of databases are deleted after use, and never take the space that the log needs."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dqlite_py.errors import CopyRefused
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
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


def test_a_snapshot_that_is_never_installed_is_deleted(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await put_many(leader, "k", 30)
        leader.want_snapshot()
        stage = await cluster.wait_for(lambda: leader.stage, "a stage")
        await settle_follower(cluster, follower)
        await leader.send_stage(stage, follower.number)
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
        copy = await leader.replica.copy_primary_database()
        await put(leader, b"changed")
        await leader.replica.checkpoint()
        assert isinstance(await outcome_of(copy.read(0)), CopyRefused)
        copy.close()

    run_scenario(tmp_path, scene)
