"""Leadership transfer: choosing the target, and giving up on one that does not respond."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import DqliteError, RequestTimeout
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import leader_of, others_than, put, put_many, run_scenario

ELECTION_S = SMALL_LIMITS.election_timeout_s


@pytest.mark.parametrize("seed", range(8))
def test_a_newly_promoted_voter_can_become_the_leader(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        joiner = await join(cluster, leader)
        await put_many(leader, "k", 20)
        await cluster.wait_for(lambda: leader.match_of(joiner.number) == leader.last_index, "it caught up")
        await leader.replica.promote_member(joiner.number)
        # It may not have applied its promotion yet, and then ignores the request to campaign.
        await leader.replica.transfer_leadership(joiner.number)
        assert cluster.leader is joiner or joiner.raw.leader_id == joiner.number

    run_scenario(tmp_path, scene, seed=seed)


def test_a_transfer_to_a_dead_member_blocks_writes_for_one_election_timeout(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        heir = others_than(cluster, leader)[0]
        await put(leader, b"k")
        await heir.crash()
        await asyncio.sleep(2.1 * ELECTION_S)  # the quorum check marks it inactive
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        moving = asyncio.ensure_future(leader.replica.transfer_leadership(heir.number))
        await asyncio.sleep(0.01)
        while True:
            try:
                await put(leader, b"k")
                break
            except DqliteError:
                await asyncio.sleep(0.01)
        assert loop.time() - began_s < 1.5 * ELECTION_S
        with pytest.raises(RequestTimeout):
            await moving
        assert cluster.leader is leader

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("dead", [0, 1])
def test_an_untargeted_transfer_skips_dead_members(tmp_path: Path, dead: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        await cluster.wait_for(
            lambda: len({each.match for each in leader.raw.progress.values()}) == 1, "both have as much of the log"
        )
        followers = others_than(cluster, leader)
        gone = followers.pop(dead)
        await gone.crash()
        await cluster.wait_for(lambda: gone.number not in leader.transport.connected_peers(), "its connection ended")
        async with asyncio.timeout(ELECTION_S):
            await leader.replica.transfer_leadership(0)
        assert leader.raw.leader_id == followers[0].number

    run_scenario(tmp_path, scene)
