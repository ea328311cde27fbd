"""Repairs of damaged files in an aged cluster, whose disks have no room for a second copy."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoIntactCopy
from tests.kit.simulation.aging import AgedCluster
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)

pytestmark = pytest.mark.ci


class KeepDurableLengths(random.Random):
    """A ``Random`` with which a power cut undoes every truncation that was not synced."""

    def choice(self, seq: Any) -> Any:
        return seq[-1]


def damage_archive(member: SimReplica) -> None:
    path = next(path for path in member.disk.files() if "/archive0" in path and path.endswith(".sqlite"))
    member.disk.flip(path, 100_000)


def test_a_file_is_replaced_in_place_on_a_disk_too_full_for_temporary_files(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, leader_of(cluster))[0]
        victim.disk.capacity = int(victim.disk.used_bytes() / 0.8)
        damage_archive(victim)
        await cluster.wait_for(lambda: victim.parts.counters.repaired_databases, "a repair")
        victim.disk._random = KeepDurableLengths()
        await victim.crash()
        assert victim.disk.used_bytes() < 0.85 * victim.disk.capacity  # the damaged file has not come back
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=AgedCluster)


def test_a_damaged_voter_stops_if_the_only_other_copy_was_discarded(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        voter, read_replica = cluster.members
        voter.disk.capacity *= 3
        await read_replica.crash()
        await put_many(voter, "k", 60, size_bytes=10)
        await voter.replica.checkpoint()
        await read_replica.start()
        undo = slow_down(read_replica, "files", 0.1)
        await cluster.wait_for(lambda: read_replica.parts.databases.discarded_for, "room for a snapshot")
        await voter.crash()
        undo()
        damage_archive(voter)
        await voter.start()
        assert isinstance(await cluster.wait_for(lambda: voter.stopped_by, "the voter stops"), NoIntactCopy)
        await voter.crash()

    run_scenario(tmp_path, scene, size=1, kind=AgedCluster)


def test_a_damaged_leader_that_cannot_commit_installs_a_copy_beyond_its_commit_index(tmp_path: Path) -> None:
    """The commit needs a voter, that voter needs a snapshot, and the snapshot needs the repair."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        lost, behind, read_replica = others_than(cluster, leader)
        await behind.crash()
        await put_many(leader, "k", 60, size_bytes=10)
        await leader.replica.checkpoint()
        await put(leader, b"last")
        await settle_follower(cluster, read_replica)
        await lost.crash()
        await leader.crash()
        damage_archive(leader)
        await leader.start()
        await behind.start()
        assert behind.last_index < leader.first_index
        assert leader.commit_index < read_replica.replica.applied_index
        await cluster.wait_for(lambda: cluster.leader, "a leader that commits")
        assert await get(behind, b"last") == b"x"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=AgedCluster)
