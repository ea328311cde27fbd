"""Leader priority: leadership reaches the preferred server, and stays away while that is unhealthy."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from dqlite_py.errors import PeerUnreachable, RequestTimeout
from dqlite_py.raft import MessageKind
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.members import leader_priority
from dqlite_py.replica.members.leader_priority import FITNESS_CALL, HOLD_CALL
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import JoiningReplica, join
from tests.kit.simulation.scenarios import get, isolate, leader_of, put, run_scenario, slow_down

PROBATION_S = 3.0
HANDOFF_S = 3 * PROBATION_S  # enough for a start, the probation and the transfer


def with_priority(settings: ReplicaSettings, priority: int) -> ReplicaSettings:
    limits = replace(settings.limits, leader_priority=priority, min_leader_probation_s=PROBATION_S)
    return replace(settings, limits=limits)


def run_with(folder: Path, priorities: tuple[int, ...], scene: Callable[[SimCluster], Awaitable[None]]) -> None:
    """Run a scenario in which the members have these priorities, and the first member leads."""

    class Prioritized(SimReplica):
        def settings(self) -> ReplicaSettings:
            return with_priority(super().settings(), priorities[self.number - 1])

    class PrioritizedCluster(SimCluster):
        def make_member(self, number: int) -> SimReplica:
            return Prioritized(self, number)

    async def prepared(cluster: SimCluster) -> None:
        await cluster.settle()
        await leader_of(cluster).parts.membership.transfer_leadership(1)
        await becomes_leader(cluster, cluster.members[0])
        await scene(cluster)

    run_scenario(folder, prepared, size=len(priorities), kind=PrioritizedCluster)


async def becomes_leader(cluster: SimCluster, member: SimReplica, limit_s: float = HANDOFF_S) -> None:
    await cluster.wait_for(lambda: cluster.leader is member, f"{member.name} leads", limit_s)


async def keeps_leading(member: SimReplica, duration_s: float = HANDOFF_S) -> None:
    """Assert that the member accepts writes promptly, and stays in its term."""
    term = member.replica.term
    for _ in range(int(duration_s)):
        async with asyncio.timeout(0.5):
            await put(member, b"k")
        await asyncio.sleep(1.0)
    assert (member.replica.is_leader, member.replica.term) == (True, term)


def count_events(cluster: SimCluster, text: str) -> int:
    return sum(text in event for event in cluster.events)


def test_leadership_moves_directly_to_the_highest_priority(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, _, best = cluster.members
        term = first.replica.term
        await keeps_leading(first, PROBATION_S - 1)
        await becomes_leader(cluster, best)
        assert best.replica.term == term + 1
        await keeps_leading(best)

    run_with(tmp_path, (0, 1, 2), scene)


@pytest.mark.parametrize("priorities", [(1, 1, 1), (0, 0, 0), (2, 2, 1)])
def test_nothing_is_polled_unless_a_server_has_a_higher_priority(tmp_path: Path, priorities: tuple[int, ...]) -> None:
    async def scene(cluster: SimCluster) -> None:
        polls: list[bytes] = []
        for member in cluster.members:
            member.parts.router._handlers[FITNESS_CALL] = polls.append  # type: ignore[assignment]
        await keeps_leading(cluster.members[0], 2 * PROBATION_S)
        assert not polls

    run_with(tmp_path, priorities, scene)


def test_priority_zero_leads_if_no_other_server_is_up_to_date(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, behind, weak = cluster.members
        await behind.crash()
        await put(first, b"acknowledged")
        await first.crash()
        await behind.start()
        await becomes_leader(cluster, weak)
        await becomes_leader(cluster, behind)
        assert await get(behind, b"acknowledged")

    run_with(tmp_path, (1, 1, 0), scene)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["isolated", "half-partitioned", "slow log", "full", "damaged", "overloaded"])
def test_an_unhealthy_server_receives_leadership_only_after_it_recovers(tmp_path: Path, fault: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, other, best = cluster.members
        undo: Callable[[], object] = cluster.network.heal
        match fault:
            case "isolated":
                isolate(cluster, best)
            case "half-partitioned":
                cluster.network.cut(best.name, other.name)
                cluster.network.drop_connections(best.name, other.name)
            case "slow log":
                undo = slow_down(best, "log", 3.0)
            case "full":
                best.disk.capacity = 1 << 30
                best.disk.fill(leaving_bytes=48 << 20)  # enough for keys, but not for SQL
                undo = best.disk.unfill
            case "damaged":
                best.hosted[0].damage.page_numbers.add(0)
                undo = best.hosted[0].damage.page_numbers.clear
            case _:
                best.parts.peer_latency._overloaded_until_s = best.parts.env.clock.now_s() + HANDOFF_S
        await keeps_leading(first)
        assert 1 <= count_events(cluster, "not ready to lead") <= 3
        undo()
        await becomes_leader(cluster, best, 2 * HANDOFF_S)

    run_with(tmp_path, (1, 1, 2), scene)


def test_a_server_that_restarts_between_polls_never_receives_leadership(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, _, best = cluster.members
        for _ in range(4):
            await best.crash(killed=True)
            await best.start()
            await keeps_leading(first, PROBATION_S)

    run_with(tmp_path, (1, 1, 2), scene)


@pytest.mark.long
def test_a_server_that_crashes_as_leader_waits_longer_each_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_priority, "STABLE_LEADERSHIP_S", 5.0)

    async def scene(cluster: SimCluster) -> None:
        best, loop = cluster.members[2], asyncio.get_running_loop()
        await becomes_leader(cluster, best)
        for leads_s, probation_s in ((1.0, 4 * PROBATION_S), (1.0, 16 * PROBATION_S), (6.0, PROBATION_S)):
            await asyncio.sleep(leads_s)
            await best.crash()
            await cluster.wait_for(lambda: cluster.leader, "another leader")
            began_s = loop.time()
            await best.start()
            await becomes_leader(cluster, best, probation_s + HANDOFF_S)
            assert loop.time() - began_s >= probation_s

    run_with(tmp_path, (1, 1, 2), scene)


def test_a_failed_transfer_is_retried_after_a_longer_probation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, _, best = cluster.members
        send = first.transport.send
        with monkeypatch.context() as patch:
            patch.setattr(
                first.transport,
                "send",
                lambda message, **options: message.kind is MessageKind.TIMEOUT_NOW or send(message, **options),
            )
            await asyncio.sleep(HANDOFF_S)
        assert count_events(cluster, "transferring leadership") == 1
        await keeps_leading(first, 2 * PROBATION_S)
        await becomes_leader(cluster, best, 4 * PROBATION_S)

    run_with(tmp_path, (1, 1, 2), scene)


def test_a_preferred_server_need_not_reach_the_read_replicas(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, _, best = cluster.members
        cluster.network.cut(best.name, "n4")
        await join(cluster, first, read_replica=True)
        await becomes_leader(cluster, best)

    run_with(tmp_path, (1, 1, 2), scene)


def test_a_learner_is_preferred_only_after_its_promotion(tmp_path: Path) -> None:
    class PreferredJoiner(JoiningReplica):
        def settings(self) -> ReplicaSettings:
            return with_priority(super().settings(), 9)

    async def scene(cluster: SimCluster) -> None:
        first = cluster.members[0]
        learner = await join(cluster, first, PreferredJoiner)
        await keeps_leading(first)
        await first.replica.promote_member(learner.number)
        await becomes_leader(cluster, learner)

    run_with(tmp_path, (1,), scene)


@pytest.mark.parametrize("target", [0, 1], ids=["the leader itself", "another server"])
def test_a_manual_transfer_overrides_the_priorities_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: int
) -> None:
    monkeypatch.setattr(leader_priority, "HOLD_S", HANDOFF_S)

    async def scene(cluster: SimCluster) -> None:
        chosen, best = cluster.members[target], cluster.members[2]
        await best.replica.transfer_leadership(chosen.number)
        await becomes_leader(cluster, chosen)
        await keeps_leading(chosen)
        await becomes_leader(cluster, best)

    run_with(tmp_path, (0, 0, 1), scene)


def test_a_manual_transfer_fails_unless_the_new_leader_confirms_the_hold(tmp_path: Path) -> None:
    async def refuse(_payload: bytes) -> bytes:
        raise PeerUnreachable

    async def scene(cluster: SimCluster) -> None:
        first, chosen, _ = cluster.members
        chosen.parts.router._handlers[HOLD_CALL] = refuse
        with pytest.raises(RequestTimeout):
            await first.replica.transfer_leadership(chosen.number)

    run_with(tmp_path, (1, 0, 1), scene)


@pytest.mark.parametrize(("priorities", "successor"), [((1, 0, 1), 2), ((1, 1, 0), 1)])
def test_a_stopping_leader_chooses_the_successor_by_priority(
    tmp_path: Path, priorities: tuple[int, ...], successor: int
) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        await cluster.members[0].replica.transfer_leadership(0)
        assert cluster.members[0].raw.leader_id == cluster.members[successor].number

    run_with(tmp_path, priorities, scene)


def test_a_stopping_leader_passes_over_a_preferred_server_that_lags(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, weak, lagging = cluster.members
        slow_down(lagging, "log", 3.0)
        await put(first, b"k")
        await first.replica.transfer_leadership(0)
        assert first.raw.leader_id == weak.number

    run_with(tmp_path, (1, 0, 1), scene)


def test_a_server_that_has_led_for_long_returns_after_the_shortest_probation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        monkeypatch.setattr(leader_priority, "STABLE_LEADERSHIP_S", PROBATION_S)
        best = cluster.members[2]
        await becomes_leader(cluster, best)
        await keeps_leading(best, PROBATION_S)
        await best.crash()
        await cluster.wait_for(lambda: cluster.leader, "another leader")
        await best.start()
        await becomes_leader(cluster, best)

    run_with(tmp_path, (1, 1, 2), scene)


def test_a_late_notice_of_a_manual_transfer_does_not_end_the_current_hold(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first, second, _ = cluster.members
        for term in (first.replica.term, first.replica.term - 1):
            await second.replica.call_member(first.number, HOLD_CALL, msgpack.packb([term]), 1.0)
        await keeps_leading(first)

    run_with(tmp_path, (1, 1, 2), scene)
