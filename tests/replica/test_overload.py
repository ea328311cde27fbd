"""Elections while the members' event loops are overloaded."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.loop import run_virtual

SILENCE_TIMEOUTS = 3
"""A silence of this many election timeouts normally causes an election."""


async def stall_repeatedly(cluster: SimCluster, stalls: int) -> None:
    for _ in range(stalls):
        asyncio.get_running_loop().stall(5 * cluster.limits.tick_interval_s)
        await asyncio.sleep(5 * cluster.limits.tick_interval_s)


async def survives_silence(cluster: SimCluster) -> bool:
    """Cut the leader off for a while, and return whether it still leads in the same term."""
    leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
    term = leader.replica.term
    cluster.network.pause(leader.name)
    await asyncio.sleep(SILENCE_TIMEOUTS * cluster.limits.election_timeout_s)
    cluster.network.resume(leader.name)
    await cluster.settle()
    return (cluster.leader, leader.replica.term) == (leader, term)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("stalls", "rest_s", "is_timeout_fixed", "keeps_leader"),
    [
        pytest.param(3, 0, False, True, id="overloaded"),
        pytest.param(1, 0, False, False, id="paused once"),
        pytest.param(3, 40, False, False, id="overload is over"),
        pytest.param(3, 0, True, False, id="timeout set by the operator"),
    ],
)
def test_only_overloaded_members_wait_longer_for_their_leader(
    tmp_path: Path, seed: int, stalls: int, rest_s: int, is_timeout_fixed: bool, keeps_leader: bool
) -> None:
    async def main() -> None:
        limits = SMALL_LIMITS
        if is_timeout_fixed:
            limits = replace(limits, max_election_ticks=limits.election_ticks)
        cluster = SimCluster(seed, tmp_path, limits=limits)
        await cluster.start()
        await cluster.settle()
        await stall_repeatedly(cluster, stalls)
        await asyncio.sleep(rest_s)
        assert await survives_silence(cluster) is keeps_leader
        await cluster.stop()

    run_virtual(main, limit_s=300)


@pytest.mark.parametrize(("iteration_s", "keeps_leader"), [(0.005, False), (0.07, True)])
def test_consistently_slow_iterations_count_as_overload(tmp_path: Path, iteration_s: float, keeps_leader: bool) -> None:
    """Under floods, no single stall warns of the long one that would cause an election."""

    async def main() -> None:
        cluster = SimCluster(1, tmp_path)
        await cluster.start()
        await cluster.settle()
        for _ in range(round(6 / iteration_s)):
            asyncio.get_running_loop().stall(iteration_s)
            await asyncio.sleep(0)
        assert await survives_silence(cluster) is keeps_leader
        await cluster.stop()

    run_virtual(main, limit_s=300)


def test_overloaded_members_still_replace_a_dead_leader(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = SimCluster(1, tmp_path)
        await cluster.start()
        await cluster.settle()
        overload = asyncio.ensure_future(stall_repeatedly(cluster, 1000))
        await asyncio.sleep(5)
        await cluster.leader.crash()
        await cluster.wait_for(lambda: cluster.leader, "another leader", limit_s=30)
        overload.cancel()
        await cluster.stop()

    run_virtual(main, limit_s=300)
