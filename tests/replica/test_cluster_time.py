"""Cluster time follows the majority of the voters' clocks, or reports that it cannot."""

from __future__ import annotations

import asyncio
import itertools
import random
from pathlib import Path

import pytest

from dqlite_py.replica.consensus.cluster_time import CLOCK_TOLERANCE_S, ClockOffset, majority_clock_offset_s
from dqlite_py.replica.peers.wall_clock import PeerClockEstimate
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import VirtualLoop
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, run_scenario
from tests.replica.wall_clocks import NEXT_PING_S, set_clock, true_s


def error_of(member: SimReplica) -> float:
    """Return how far a member's cluster time, which must be reliable, is from the true time."""
    reading = member.replica.cluster_time()
    assert (reading.is_reliable, reading.problem) == (True, "")
    return reading.unix_s - true_s()


@pytest.mark.parametrize("jump_s", [-3600.0, 1.5, 2.3e9])
def test_a_jump_of_one_clock_is_outvoted_at_once(tmp_path: Path, jump_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        assert abs(error_of(leader_of(cluster))) < 0.01
        set_clock(leader_of(cluster), jump_s)
        for _ in range(30):
            for member in cluster.members:
                assert abs(error_of(member)) < 0.01
                assert member.replica.cluster_time().clock_steps == 0
            await asyncio.sleep(0.1)

    run_scenario(tmp_path, scene)


def test_a_jump_of_the_majority_is_one_step_on_every_member(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        for steps, jump_s in enumerate((100.0, -100.0), 1):
            for member in cluster.members[:2]:
                set_clock(member, jump_s)
            await asyncio.sleep(NEXT_PING_S)
            for member in cluster.members:
                assert error_of(member) == pytest.approx(jump_s, abs=0.01)
                assert member.replica.cluster_time().clock_steps == steps

    run_scenario(tmp_path, scene)


def test_clocks_that_all_disagree_are_named(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, second, third = cluster.members
        set_clock(second, 30.0)
        set_clock(third, -5.0)
        await asyncio.sleep(NEXT_PING_S)
        reading = first.replica.cluster_time()
        assert not reading.is_reliable
        assert "n1 +0.0 s, n2 +30.0 s, n3 -5.0 s" in reading.problem
        assert reading.unix_s == pytest.approx(true_s(), abs=0.01)
        set_clock(third, 0.8)
        await asyncio.sleep(NEXT_PING_S)
        assert error_of(second) == pytest.approx(0.4, abs=0.01)

    run_scenario(tmp_path, scene)


def test_old_readings_expire_on_a_partitioned_member(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = cluster.members[0]
        isolate(cluster, member)
        await asyncio.sleep(6.0)
        reading = member.replica.cluster_time()
        assert not reading.is_reliable
        assert "n2, n3" in reading.problem
        cluster.network.heal()
        await cluster.wait_for(lambda: member.replica.cluster_time().is_reliable, "readings")
        assert abs(error_of(member)) < 0.01

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("pause_s", [3.0, 60.0])
def test_pongs_that_waited_during_a_pause_do_not_set_the_time_back(tmp_path: Path, pause_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        set_clock(member, 500.0)  # so that only the peers' readings can form a majority
        cluster.network.pause(member.name)
        await asyncio.sleep(pause_s)
        cluster.network.resume(member.name)
        for _ in range(600):
            await asyncio.sleep(0.005)
            assert not member.replica.cluster_time().is_reliable or abs(error_of(member)) < 0.1
        assert abs(error_of(member)) < 0.1
        assert member.replica.cluster_time().clock_steps == 0

    run_scenario(tmp_path, scene)


def test_a_lone_voter_trusts_its_own_clock_and_a_learner_has_no_vote(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        voter = leader_of(cluster)
        learner = await join(cluster, voter)
        set_clock(learner, 77.0)
        await asyncio.sleep(NEXT_PING_S)
        assert abs(error_of(learner)) < 0.01
        set_clock(voter, -50.0)
        assert error_of(voter) == pytest.approx(-50.0)
        assert voter.replica.cluster_time().clock_steps == 1

    run_scenario(tmp_path, scene, size=1)


def test_a_lone_voter_stops_trusting_its_own_clock_as_soon_as_a_second_voter_is_promoted(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        voter = leader_of(cluster)
        learner = await join(cluster, voter)
        set_clock(voter, 50.0)
        await asyncio.sleep(NEXT_PING_S)
        assert voter.replica.cluster_time().is_reliable
        await voter.replica.promote_member(learner.number)
        assert not voter.replica.cluster_time().is_reliable

    run_scenario(tmp_path, scene, size=1)


def test_a_slow_pong_keeps_the_precise_bounds_unless_it_contradicts_them() -> None:
    clock = PeerClockEstimate()
    clock.observe(1010.001, sent_s=10.0, received_s=10.002)
    clock.observe(1013.9, sent_s=11.0, received_s=14.0)
    assert 999.99 < clock.min_offset_s <= 1000.0 <= clock.max_offset_s < 1000.01
    clock.observe(2016.0, sent_s=15.0, received_s=18.0)
    assert (clock.min_offset_s, clock.max_offset_s, clock.measured_at_s) == (1998.0, 2001.0, 15.0)


def test_the_vote_matches_a_search_of_all_majorities() -> None:
    for seed in range(1000):
        rng = random.Random(seed)
        voters = rng.randint(1, 7)
        offsets = [
            ClockOffset(rng.uniform(-2, 2), rng.choice((0.0, rng.uniform(0, 0.5))), "")
            for _ in range(rng.randint(0, voters))
        ]
        majorities = [
            group
            for group in itertools.combinations(offsets, voters // 2 + 1)
            if all(
                abs(a.seconds - b.seconds) <= CLOCK_TOLERANCE_S + a.error_s + b.error_s
                for a, b in itertools.combinations(group, 2)
            )
        ]
        agreed_s = majority_clock_offset_s(offsets, voters)
        assert (agreed_s is not None) == bool(majorities), f"seed {seed}"
        if agreed_s is not None:
            spans = [(min(group).seconds, max(group).seconds) for group in majorities]
            assert any(low <= agreed_s <= high for low, high in spans), f"seed {seed}"


def test_a_lasting_disagreement_is_logged_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        for member in cluster.members:
            set_clock(member, 100.0 * member.number)
        await asyncio.sleep(NEXT_PING_S)
        leader, counts = leader_of(cluster), []
        for pause_s in (0.0, 5.0, 6.0, 1.0):
            await asyncio.sleep(pause_s)
            assert not leader.replica.cluster_time().is_reliable
            counts.append(sum("commit time" in warning for warning in leader.warnings))
        assert counts == [0, 0, 1, 1]

    run_scenario(tmp_path, scene)


def test_imprecise_readings_of_peer_clocks_do_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, estimate = leader_of(cluster), PeerClockEstimate()
        now_s = leader.parts.seams.clock.now_s()
        estimate.observe(true_s(), now_s - 2 * CLOCK_TOLERANCE_S, now_s)
        monkeypatch.setattr(leader.transport, "peer_clock_estimate", lambda _member_id: estimate)
        await asyncio.sleep(NEXT_PING_S)
        assert not leader.replica.cluster_time().is_reliable
        now_s += NEXT_PING_S
        estimate.observe(true_s(), now_s - 0.01, now_s)
        assert abs(error_of(leader)) < 0.01

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("pauses_s", [[2.0], [0.002] * 10], ids=["one long", "many short"])
def test_a_pause_between_reading_the_two_clocks_is_not_taken_for_a_jump(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pauses_s: list[float]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, remaining_s = leader_of(cluster), iter(pauses_s)
        clock = leader.parts.seams.clock
        await asyncio.sleep(NEXT_PING_S)
        read_wall_s, loop = clock.wall_s, asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)

        def read_then_pause() -> float:
            wall_s = read_wall_s()
            loop.stall(next(remaining_s, 0.0))
            return wall_s

        monkeypatch.setattr(clock, "wall_s", read_then_pause)
        assert abs(error_of(leader)) < 0.01
        assert leader.replica.cluster_time().clock_steps == 0

    run_scenario(tmp_path, scene, size=1)
