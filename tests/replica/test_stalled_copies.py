"""A copy or a snapshot does not wait without a limit for a disk that has stalled."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import CopyAborted
from dqlite_py.lib.disk_activity import COPY_STALL_S
from dqlite_py.replica.copy.export import MAX_OPEN_COPIES
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.simulation import availability
from tests.simulation.availability import Scenario
from tests.simulation.machines import ServerMachine

pytestmark = pytest.mark.ci


async def stall_after_a_write(scenario: Scenario, member: ServerMachine, stall_s: float) -> None:
    """Stall a member's disk, and commit a write that the disk then lacks."""
    member.process.device.stalled_until_s = asyncio.get_running_loop().time() + stall_s
    await scenario.clients.put_through(member, b"a-small", b"recent")


async def copy_index(member: ServerMachine, method: str) -> int:
    copy = await member.process.spawn(getattr(member.replica, method)())
    copy.close()
    return copy.index


@pytest.mark.parametrize("method", ["copy_primary_database", "copy_all"])
def test_a_stalled_member_refuses_copies_until_its_disk_works(tmp_path: Path, method: str) -> None:
    async def scene(scenario: Scenario) -> None:
        sick = others_than(scenario.world, leader_of(scenario.world))[0]
        await stall_after_a_write(scenario, sick, 3 * COPY_STALL_S)
        async with asyncio.timeout(2 * COPY_STALL_S):
            for _ in range(MAX_OPEN_COPIES + 1):
                with pytest.raises(CopyAborted):
                    await copy_index(sick, method)
        await asyncio.sleep(2 * COPY_STALL_S)
        assert await copy_index(sick, method) == sick.replica.applied_index

    availability.run(1, tmp_path, scene, shape="3")


def test_a_copy_outlasts_a_stall_of_a_few_seconds(tmp_path: Path) -> None:
    async def scene(scenario: Scenario) -> None:
        member = leader_of(scenario.world)
        await stall_after_a_write(scenario, member, 0.8 * COPY_STALL_S)
        assert await copy_index(member, "copy_all") == member.replica.applied_index

    availability.run(1, tmp_path, scene, shape="3")


def test_a_stalled_leader_hands_over_for_a_snapshot_that_the_quorum_does_not_need(tmp_path: Path) -> None:
    async def scene(scenario: Scenario) -> None:
        world, leader = scenario.world, leader_of(scenario.world)
        absent = others_than(world, leader)[0]
        await scenario.leave_behind([absent])
        await asyncio.sleep(3.0)
        await stall_after_a_write(scenario, leader, 3 * COPY_STALL_S)
        index = leader.replica.applied_index
        await absent.start()
        await world.wait_for(lambda: absent.replica.applied_index >= index, "the snapshot", 2 * COPY_STALL_S)
        assert leader_of(world) is not leader
        await asyncio.sleep(2 * COPY_STALL_S)

    availability.run(1, tmp_path, scene, shape="5")
