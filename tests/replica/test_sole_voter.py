"""The only voter of a cluster leads at once after a restart, in a term that its read replica has never seen."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest

from dqlite_py.errors import DataDiverged
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import SimClock
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
)

DAY_S = 86_400


async def start(voter: SimReplica, clock_error_s: float = 0.0) -> None:
    clock = SimClock(asyncio.get_running_loop())
    clock.wall_offset_s += clock_error_s
    voter.clock = lambda loop: clock  # type: ignore[method-assign]
    await voter.start()
    await voter.cluster.wait_for(lambda: voter.replica.is_leader, "a leader")


async def trim_log(voter: SimReplica) -> None:
    last_index = voter.last_index
    await put_many(voter, "filler", 100, size_bytes=10)
    await voter.replica.checkpoint()
    assert voter.first_index > last_index


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    ("pause_s", "first_error_s", "second_error_s"),
    [
        pytest.param(5, 0, 0, id="correct clock"),
        pytest.param(0.1, 0, 0, id="within one second"),
        pytest.param(5, 0, -DAY_S, id="clock behind once"),
        pytest.param(5, -DAY_S, -DAY_S, id="clock behind twice"),
    ],
)
def test_a_replica_never_mixes_in_a_history_that_the_voter_has_forgotten(
    tmp_path: Path, seed: int, pause_s: float, first_error_s: float, second_error_s: float
) -> None:
    async def scene(cluster: SimCluster) -> None:
        rng, voter = Random(seed), leader_of(cluster)
        replica = await join(cluster, voter, read_replica=True)
        await asyncio.sleep(15)  # outlasts the retention for its first snapshot
        await trim_log(voter)
        for _ in range(rng.randint(1, 3)):
            await voter.crash()
            await start(voter)
        await settle_follower(cluster, replica)
        await replica.crash()
        await voter.crash()
        older_disk = voter.disk.copy(rng)
        await asyncio.sleep(rng.choice((1, 2, 10)) - asyncio.get_running_loop().time() % 1)

        await replica.start()
        await start(voter, first_error_s)
        await put(voter, b"history", b"abandoned")
        await asyncio.sleep(pause_s)
        await replica.replica.persist_applied_index()
        await replica.crash()
        await voter.crash()

        voter.disk = older_disk
        await start(voter, second_error_s)
        await put(voter, b"history", b"current")
        if seed % 2:  # nothing is left to compare the replica's log with
            await trim_log(voter)
        await replica.start()
        await asyncio.sleep(rng.choice((0.2, 1.0)))
        assert await outcome_of(asyncio.wait_for(get(replica, b"history"), 10)) != b"abandoned"
        await asyncio.sleep(10)
        if replica.stopped_by is not None:
            assert isinstance(replica.stopped_by, DataDiverged)
            await replica.crash()
            cluster.members.remove(replica)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, size=1)


def test_a_join_in_the_log_does_not_delay_the_election(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        voter = leader_of(cluster)
        await settle_follower(cluster, await join(cluster, voter, read_replica=True))
        await voter.crash()
        await voter.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader", limit_s=cluster.limits.election_timeout_s / 4)

    run_scenario(tmp_path, scene, size=1)
