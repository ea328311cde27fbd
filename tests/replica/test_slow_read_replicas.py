"""A read replica that is slow, full or offline costs the voters no writes, no members and only bounded disk space."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from dqlite_py.replica.witness import WitnessLogLimits
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.join import JoiningReplica, join, peer_url
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import assert_identical, leader_of, put, run_scenario, settle_follower, slow_down
from tests.kit.simulation.witness import SimWitnessCluster

pytestmark = pytest.mark.ci

VALUE_BYTES = 2000
RETAINED_ENTRIES = 100
LIMITS = replace(SMALL_LIMITS, max_learner_retention_bytes=RETAINED_ENTRIES * VALUE_BYTES)
CHUNK_S = 20.0  # a snapshot then takes longer than any of the scenarios


async def write(leader: SimReplica, count: int) -> None:
    """Log ``count`` entries that cannot be compressed."""
    for _ in range(count):
        index = leader.last_index
        await put(leader, b"key %d" % index, Random(index).randbytes(VALUE_BYTES))


async def offline_replica(cluster: SimCluster) -> SimReplica:
    """Join a read replica, stop it, and trim the leader's log beyond it."""
    leader = leader_of(cluster)
    replica = await join(cluster, leader, read_replica=True)
    await settle_follower(cluster, replica)
    await replica.crash()
    await write(leader, 120)
    await asyncio.sleep(120)  # outlasts the retention for its first snapshot
    await write(leader, 1)
    await leader.replica.checkpoint()
    assert leader.first_index > replica.replica.applied_index + 1
    return replica


def is_receiving(cluster: SimCluster, member: SimReplica) -> bool:
    return bool(leader_of(cluster).replica.stats.counters.snapshots_sending[member.number])


async def log_length(leader: SimReplica) -> int:
    await leader.replica.checkpoint()
    return leader.last_index - leader.first_index + 1


@pytest.mark.extended
def test_no_log_is_retained_for_an_offline_replica_and_it_is_neither_removed_nor_promoted(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = await offline_replica(cluster)
        assert await log_length(leader_of(cluster)) <= LIMITS.catch_up_entries
        await replica.start()
        await assert_identical(cluster)
        assert replica.snapshots_received == 1
        assert all(member.catalog.is_permanent_learner(replica.number) for member in cluster.members)

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("seed", range(2))
def test_the_log_that_is_retained_during_a_slow_snapshot_is_bounded(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await offline_replica(cluster)
        await replica.start()
        speed_up = slow_down(replica, "file", CHUNK_S)
        await cluster.wait_for(lambda: is_receiving(cluster, replica), "a transfer")
        await asyncio.sleep(15)
        await write(leader, 40)
        assert await log_length(leader) >= 40  # a replica that is only somewhat slow continues from the log
        await write(leader, 2 * RETAINED_ENTRIES)
        assert await log_length(leader) <= RETAINED_ENTRIES
        assert is_receiving(cluster, replica)
        speed_up()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, limits=LIMITS)


@pytest.mark.parametrize("seed", range(2))
def test_a_slow_snapshot_does_not_delay_a_joining_voter(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await offline_replica(cluster)
        await replica.start()
        speed_up = slow_down(replica, "file", CHUNK_S)
        await cluster.wait_for(lambda: is_receiving(cluster, replica), "a transfer")
        voter = await join(cluster, leader)
        await cluster.wait_for(lambda: voter.snapshots_received, "the voter's snapshot", limit_s=CHUNK_S / 2)
        await leader.replica.promote_member(voter.number)
        speed_up()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, limits=LIMITS)


@pytest.mark.extended
def test_a_leader_with_a_full_disk_sends_a_replicas_snapshot_and_keeps_leading(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await offline_replica(cluster)
        term, free_bytes = leader.replica.term, leader.disk.free
        voters = [one for one in cluster.members if one is not replica]
        for voter in sorted(voters, key=lambda one: one is leader):  # a follower with space would take over
            voter.disk.free -= voter.replica.space_report().available_bytes - (1 << 20)
            await asyncio.sleep(5)
        await replica.start()
        await asyncio.sleep(70)
        assert (leader.replica.term, replica.snapshots_received) == (term, 1)
        for voter in voters:
            voter.disk.free = free_bytes
        await asyncio.sleep(3)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_leader_that_is_short_of_space_retains_its_newest_segment_for_a_snapshot(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await offline_replica(cluster)
        leader.disk.free = leader.replica.space_report().floors.sql_bytes + LIMITS.catch_up_bytes // 2
        await replica.start()
        speed_up = slow_down(replica, "file", CHUNK_S)
        await cluster.wait_for(lambda: is_receiving(cluster, replica), "a transfer")
        for number in range(20):
            await put(leader, b"key", b"%d" % number)
            await asyncio.sleep(1)
        speed_up()
        await assert_identical(cluster)
        assert replica.snapshots_received == 1

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_witness_retains_no_log_for_an_offline_replica(tmp_path: Path) -> None:
    async def main() -> None:
        site = SimWitnessCluster(1, tmp_path, tail=WitnessLogLimits(max_bytes=64 << 10))
        await site.start()
        leader = await site.wait_for(lambda: site.leader, "a leader")
        await leader.replica.add_read_replica(["http://offline:2380"], name="offline", token_id="token")
        await write(leader, 100)
        await asyncio.sleep(10)
        assert site.witness.witness.covers_servers
        await site.stop()

    run_virtual(main)


@pytest.mark.extended
def test_a_slow_snapshot_does_not_delay_a_learner_that_is_to_replace_a_voter(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await offline_replica(cluster)
        await replica.start()
        speed_up = slow_down(replica, "file", CHUNK_S)
        await cluster.wait_for(lambda: is_receiving(cluster, replica), "a transfer")
        record = await leader.replica.add_member([peer_url(len(cluster.members) + 1)], is_learner=True)
        learner = JoiningReplica(cluster, record, tuple(leader.replica.members()))
        cluster.members.append(learner)
        await learner.start()
        try:
            await cluster.wait_for(lambda: learner.snapshots_received, "the learner's snapshot", limit_s=120)
        finally:
            speed_up()

    run_scenario(tmp_path, scene, limits=LIMITS)
