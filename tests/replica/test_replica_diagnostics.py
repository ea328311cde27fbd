"""A member's diagnostics: why it is not ready, its peers' versions, and its statistics."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.network.peer_events import MAX_TRACKED_REJECTIONS, REJECTION_LOG_QUIET_S, RejectionLogLimiter
from dqlite_py.replica.network.reachability import PeerView
from dqlite_py.version import UPGRADE_ADVICE
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario
from tests.replica.replica_env import partial_env


async def wait_for_reason(cluster: SimCluster, member: SimReplica, *words: str) -> None:
    """Wait until the member's reason for not being ready contains these words."""

    def has_reason() -> bool:
        why = member.replica.why_not_ready()
        return all(word in f"{why.reason} {why.remedy}" for word in words)

    await cluster.wait_for(has_reason, " ".join(words))


def test_a_member_names_the_peers_that_it_waits_for(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower, other = others_than(cluster, leader)
        await wait_for_reason(cluster, follower, f"{leader.name} (", "dqlite-py status")
        await leader.crash()
        await wait_for_reason(cluster, follower, f"{leader.name} (", "unreachable")
        isolate(cluster, follower)
        words = "2 of 3 voters", f"{leader.name} (", f"{other.name} ("
        await wait_for_reason(cluster, follower, *words, f"{other.name}=URL")
        cluster.network.heal()
        await leader.start()

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize(
    ("learns", "leader_id", "inbound", "reason", "remedy"),
    [
        (True, 2, {2}, "n2 (2) has not promoted", "`dqlite-py status`"),
        (False, 0, (), "http://a:1", "dqlite-py member update 1"),
        (False, 0, {2}, "no leader", "log"),
    ],
)
def test_a_member_that_reaches_its_peers_explains_why_it_is_not_ready(
    learns: bool, leader_id: int, inbound: Collection[int], reason: str, remedy: str
) -> None:
    own = Member(1, "n1", ("http://a:1",), (), learns)
    members = own, Member(2, "n2", ("http://b:1",), (), is_learner=False)
    around: Any = SimpleNamespace(
        leader_id=leader_id,
        latest=SimpleNamespace(catalog=Catalog(1, members)),
        connected_peers=lambda: frozenset((2,)),
        too_old_peers=frozenset,
        inbound_members=lambda: frozenset(inbound),
    )
    wait = PeerView(partial_env(history=around, clock=SystemClock()), around, around, around).why_not_ready()
    assert reason in wait.reason
    assert remedy in wait.remedy


def test_a_member_knows_the_versions_of_its_peers(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster).replica
        ids = {member.id for member in leader.members()}
        await cluster.wait_for(lambda: all(leader.sqlite_versions().values()), "all are heard")
        versions = leader.sqlite_versions()
        assert versions.keys() == ids
        assert len(set(versions.values())) == 1

    run_scenario(tmp_path, scene)


def test_a_member_exposes_its_statistics(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        others = {member.replica.member_id for member in others_than(cluster, leader)}
        figures = leader.replica.stats
        before_bytes = figures.log_bytes_written
        await put(leader, b"k", bytes(1000))
        assert figures.log_bytes_written > before_bytes
        assert figures.counters.damaged_pages == 0
        assert (figures.timed_out_reads, figures.retried_read_rounds, figures.reads_in_progress) == (0, 0, 0)
        assert figures.peer_counters().keys() == figures.connected_peers() == others

    run_scenario(tmp_path, scene)


def test_rejections_are_logged_once_per_burst_in_bounded_memory() -> None:
    strangers = RejectionLogLimiter()
    assert strangers.should_log("10.0.0.1", "another cluster", 0.0)
    assert not strangers.should_log("10.0.0.1", "another cluster", 1.0)
    assert strangers.should_log("10.0.0.1", "no secret", 1.0)
    assert strangers.should_log("10.0.0.1", "another cluster", 2.0 + REJECTION_LOG_QUIET_S)
    for number in range(2 * MAX_TRACKED_REJECTIONS):
        assert strangers.should_log(f"10.0.1.{number}", "no secret", 70.0)
    assert len(strangers._last_s) == MAX_TRACKED_REJECTIONS
    assert not strangers.should_log(f"10.0.1.{number}", "no secret", 71.0)


def test_a_member_advises_an_upgrade_if_an_unreachable_peer_is_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        member, old, _ = cluster.members
        monkeypatch.setattr(member.transport, "too_old_peers", lambda: frozenset((old.number,)))
        for other in others_than(cluster, member):
            await other.crash()
        await wait_for_reason(cluster, member, f"{old.name} (", UPGRADE_ADVICE)
        await cluster.wait_for(lambda: any(UPGRADE_ADVICE in text for text in member.warnings), "the warning")

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize(("witness_leads", "remedy"), [(True, "disaster-recovery.md"), (False, "status --cluster")])
def test_a_read_replica_names_the_leader_that_it_waits_for(witness_leads: bool, remedy: str) -> None:
    own = Member(1, "n1", (), (), is_learner=True, stays_learner=True)
    leader = Member(2, "n2", (), (), is_learner=False, is_witness=witness_leads)
    around: Any = SimpleNamespace(
        leader_id=2,
        latest=SimpleNamespace(catalog=Catalog(1, (own, leader))),
        connected_peers=lambda: frozenset((2,)),
        too_old_peers=frozenset,
    )
    wait = PeerView(partial_env(history=around, clock=SystemClock()), around, around, around).why_not_ready()
    assert "n2 (2)" in wait.reason
    assert remedy in wait.remedy


def test_a_member_reports_the_extent_of_its_log_to_a_peer(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        first, second, _ = cluster.members
        response = await first.replica.call_member(second.number, log_extent.LOG_EXTENT_CALL, b"", 1.0)
        assert log_extent.decode(response) == log_extent.LogIndexRange(1, 1, second.last_index, second.replica.term)

    run_scenario(tmp_path, scene)


def test_the_leader_knows_the_free_space_of_every_member(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        for member in cluster.members:
            member.disk.free = member.number << 38
        await asyncio.sleep(3.0)
        leader = leader_of(cluster).replica
        await leader.require_space_on_voters(1)
        free_bytes = {number: report.free_bytes for number, report in leader.space_reports().items()}
        assert free_bytes == {member.number: member.disk.free for member in cluster.members}

    run_scenario(tmp_path, scene)
