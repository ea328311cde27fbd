"""The repair of a database file during a multi-part transaction."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, others_than, put_many, settle_follower
from tests.replica.multi_part_scenes import (
    LIMITS,
    deafen_after_snapshot,
    fill_database,
    kinds,
    parts_files,
    pending_part_count,
    play,
    update_begun,
)
from tests.replica.repair_scenes import damage, wait_until_repaired
from tests.replica.user_databases import write


def test_a_file_is_repaired_between_two_parts(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        for member in cluster.members:
            await member.replica.checkpoint()
        writing, victim = await update_begun(cluster, leader)
        damage(victim, "app")
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "another file")
        await writing
        await cluster.settle()
        assert await kinds(victim) == ["new"]
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_file_is_repaired_after_the_first_parts_came_with_a_snapshot(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        behind, other = others_than(cluster, leader)
        await behind.crash()
        await put_many(leader, "k", 10)
        await settle_follower(cluster, other)
        for member in (leader, other):
            await member.replica.checkpoint()
        writing, _ = await update_begun(cluster, leader)
        await leader.crash()
        writing.cancel()
        await behind.start()
        deafen_after_snapshot(cluster, behind)
        await cluster.wait_for(lambda: pending_part_count(behind), "the snapshot to be installed")
        await other.crash()
        await cluster.wait_for(lambda: not behind.sink.is_installing, "the removal of the replaced files")
        assert parts_files(behind)
        (path,) = [
            one for one in behind.disk.files() if "/app-" in one and one.endswith(".sqlite") and "+parts" not in one
        ]
        behind.disk.flip(path, 5000)
        await behind.parts.scrubber.scrub_all()
        cluster.network.heal()
        await other.start()
        await leader.start()
        await cluster.wait_for(lambda: wait_until_repaired(behind), "another file")
        await cluster.settle()
        assert cluster.leader is not None
        await write(cluster.leader, "app", "INSERT INTO t(b) VALUES('more')")
        await cluster.settle()
        await assert_identical(cluster)

    play(tmp_path, scene, limits=replace(LIMITS, catch_up_entries=0, catch_up_bytes=0))
