"""The repair of a damaged file and a snapshot never wait for each other."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dqlite_py.errors import NoIntactCopy
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.catch_up_scenes import DATA_BYTES, LIMITS, fill, leave_behind, start_overwriting


@pytest.mark.parametrize("latency_s", [0.001, 0.05])
@pytest.mark.parametrize("damaged_byte", [4200, 3, None])
@pytest.mark.sampled
def test_a_damaged_member_on_a_half_full_disk_receives_the_snapshot_that_it_needs(tmp_path, damaged_byte, latency_s):
    async def scene(cluster):
        await fill(cluster, 0.7)
        path = others_than(cluster, leader_of(cluster))[-1].hosted[0].db.path
        behind = await leave_behind(cluster)
        if damaged_byte is None:
            behind.disk.unlink(path)
        else:
            behind.disk.flip(path, damaged_byte)
        await behind.start()
        slow_down(behind, "files", latency_s)
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot", 20.0)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=replace(LIMITS, scrub_bytes_per_s=1 << 30))


def test_a_damaged_leader_stops_if_the_only_other_server_has_discarded_its_databases(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        await settle_follower(cluster, await join(cluster, leader, read_replica=True))
        await asyncio.sleep(80.0)  # the leader retains its log for a new member
        await fill(cluster, 0.7)
        leader.disk.capacity *= 3
        replica = await leave_behind(cluster)
        await start_overwriting(cluster, replica)
        await replica.crash()
        leader.disk.flip(leader.hosted[0].db.path, DATA_BYTES // 2)
        await replica.start()
        assert isinstance(await cluster.wait_for(lambda: leader.stopped_by, "a stop", 60.0), NoIntactCopy)
        await leader.crash()

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)
