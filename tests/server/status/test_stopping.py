"""The check before a stop passes only if the other machines keep a quorum and a running k3s."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import product
from random import Random

import pytest

from dqlite_py.cli.main import main
from dqlite_py.etcd.auth import strangers
from dqlite_py.server.status.findings import ClusterView, UnreachableServer
from dqlite_py.server.status.stopping import Interruption, Stop, obstacles_to_stopping
from harness.processes import Cluster, eventually
from harness.witness import WITNESS_READY_TEXT
from tests.server.status.fake_reports import members, report

HARMLESS = ("healthy", "older", "slow-disk")
HARMFUL = ("down", "lagging", "cut-off", "starved", "receiving")


def view_of(states: list[str], voters: int) -> ClusterView:
    """The first member leads, and a member that is cut off lacks the link to its predecessor."""
    names, reports = [f"n{number}" for number in range(1, len(states) + 1)], []
    listed = members(names)
    for member in listed[voters:]:
        member.isLearner = True
    for number, state in enumerate(states, 1):
        server = report(names, number, raftAppliedIndex=100 - (state == "lagging")).server
        server.description.version = "0.7.0" if state == "older" else "0.8.0"
        other_id = number - 1 or 2
        server.description.others.add(
            id=other_id, connected=state != "cut-off" and states[other_id - 1 :][:1] != ["down"]
        )
        if state in ("slow-disk", "starved"):
            server.description.faults.add(member_id=number, cause=state)
        if state == "receiving":
            server.description.delays.add(member_id=number)
        if state != "down":
            reports.append(replace(server, members=tuple(listed)))
    return ClusterView(0.0, tuple(reports), ())


@pytest.mark.parametrize("seed", range(3))
def test_only_the_number_and_the_health_of_the_voters_decide(seed: int) -> None:
    random = Random(seed)
    for _ in range(300):
        voters = random.randint(1, 5)
        states = [random.choice(HARMLESS * 8 + HARMFUL) for _ in range(voters + random.randrange(3))]
        view = view_of(states, voters)
        is_safe = voters >= 3 and all(state in HARMLESS for state in states[:voters])
        assert (obstacles_to_stopping(view, view, Stop()) == []) == is_safe, (states, voters)


@pytest.mark.parametrize("voters", range(1, 6))
@pytest.mark.parametrize("kind", [Interruption.RESTART, Interruption.END, Interruption.REBOOT])
def test_a_stop_is_refused_exactly_if_it_takes_a_quorum_that_exists(voters: int, kind: Interruption) -> None:
    for others in product(("healthy", "down", "lagging", "starved"), repeat=voters - 1):
        view, majority = view_of(["healthy", *others], voters), voters // 2 + 1
        is_refused = others.count("healthy") < majority <= voters - others.count("down")
        if kind is Interruption.REBOOT:
            is_refused = voters < 3 or others.count("healthy") < len(others)
        elif voters <= (2 if kind is Interruption.RESTART else 1):
            is_refused = False
        assert bool(obstacles_to_stopping(view, view, Stop(1, kind))) == is_refused, others


@pytest.mark.parametrize("state", ["healthy", "starved", "receiving"])
def test_a_connected_member_that_refuses_remote_clients_counts_unless_it_is_known_to_be_unfit(state: str) -> None:
    whole = view_of(3 * ["healthy"], 3)
    own = whole.reports[0]
    own.description.others.add(id=3, connected=True)
    if state == "starved":
        own.description.faults.add(member_id=3, cause=state)
    if state == "receiving":
        own.description.delays.add(member_id=3)
    refusals = tuple(UnreachableServer(f"10.0.0.{number}:2379", strangers.PROBLEM) for number in (2, 3))
    view = ClusterView(0.0, (own,), refusals)
    assert bool(obstacles_to_stopping(view, view, Stop(1, Interruption.RESTART))) == (state != "healthy")


@pytest.mark.parametrize("is_linked", [False, True])
def test_a_member_that_refuses_remote_clients_needs_its_link_to_the_other_that_stays(is_linked: bool) -> None:
    own, other, _ = view_of(3 * ["healthy"], 3).reports
    own.description.others.add(id=3, connected=True)
    other.description.others.add(id=3, connected=is_linked)
    view = ClusterView(0.0, (own, other), (UnreachableServer("10.0.0.3:2379", strangers.PROBLEM),))
    assert (obstacles_to_stopping(view, view, Stop(1, Interruption.RESTART)) == []) == is_linked


@pytest.mark.parametrize("kind", Interruption)
@pytest.mark.parametrize("own", ["down", "lagging", "starved", "receiving"])
def test_the_broken_machine_itself_may_stop(own: str, kind: Interruption) -> None:
    view = view_of(["healthy", "healthy", own], 3)
    assert obstacles_to_stopping(view, view, Stop(3, kind)) == []
    assert bool(obstacles_to_stopping(view, view, Stop(2, kind))) == (kind is not Interruption.NONE)


@pytest.mark.parametrize("states", [2 * ["healthy"], [*3 * ["healthy"], "down"]])
def test_a_member_that_leaves_first_is_not_needed(states: list[str]) -> None:
    view = view_of(states, len(states))
    assert obstacles_to_stopping(view, view, Stop(1, Interruption.END))
    assert obstacles_to_stopping(view, view, Stop(1, Interruption.END, removed_ids=frozenset({1}))) == []


@pytest.mark.parametrize("kind", Interruption)
def test_only_the_last_running_k3s_must_stay(kind: Interruption) -> None:
    for states in product(("runs", "fails", "absent", "unreported"), repeat=3):
        view = view_of(3 * ["healthy"], 3)
        for state, server in zip(states, view.reports, strict=True):
            if state != "unreported":
                server.description.has_k3s = state != "absent"
            if state == "fails":
                server.description.faults.add(member_id=server.member_id, cause="k3s")
        own, *others = states
        is_last = own == "runs" and not {"runs", "unreported"} & {*others}
        is_refused = is_last and ("fails" in others or kind is Interruption.REBOOT)
        assert bool(obstacles_to_stopping(view, view, Stop(1, kind))) == is_refused, states
        assert obstacles_to_stopping(view, view, Stop(1, kind, stops_k3s=False)) == [], states


@pytest.mark.parametrize("kind", [Interruption.NONE, Interruption.RESTART, Interruption.END])
@pytest.mark.parametrize("voters", [2, 3])
def test_the_k3s_of_a_machine_without_a_quorum_may_stop(voters: int, kind: Interruption) -> None:
    view = view_of(["healthy", *(voters - 1) * ["down"]], voters)
    view.reports[0].description.has_k3s = True
    assert obstacles_to_stopping(view, view, Stop(1, kind)) == []


@pytest.mark.parametrize("kind", Interruption)
def test_the_last_k3s_must_stay_although_its_own_member_is_down(kind: Interruption) -> None:
    view = view_of(["healthy", "healthy", "down"], 3)
    for server in view.reports:
        server.description.has_k3s = True
        server.description.faults.add(member_id=server.member_id, cause="k3s")
    assert obstacles_to_stopping(view, view, Stop(3, kind)) == []
    (obstacle,) = obstacles_to_stopping(view, view, Stop(3, kind, is_k3s_healthy=True))
    assert "n3" in obstacle.problem
    del view.reports[0].description.faults[:]
    assert obstacles_to_stopping(view, view, Stop(3, kind, is_k3s_healthy=True)) == []


def test_a_server_knows_better_than_the_others_that_its_k3s_has_started() -> None:
    view = view_of(3 * ["healthy"], 3)
    for server in view.reports:
        server.description.has_k3s = True
    view.reports[0].description.faults.add(member_id=2, cause="k3s")
    assert (view.fault_causes(2), replace(view, reports=view.reports[:1]).fault_causes(2)) == (set(), {"k3s"})


def test_a_failing_k3s_that_an_older_server_lists_as_a_delay_does_not_block_its_upgrade() -> None:
    view, reason = view_of(["healthy", "older", "older"], 3), "its k3s is stopped or still starting"
    upgraded, *older = (server.description for server in view.reports)
    upgraded.has_k3s = True
    upgraded.faults.add(member_id=1, cause="k3s", reason=reason)
    for description in older:
        description.delays.add(member_id=1, is_blocked=True, reason=reason)
    upgrade = Stop(2, Interruption.RESTART, stops_k3s=False)
    assert obstacles_to_stopping(view, view, upgrade) == []
    older[0].delays.add(member_id=1, reason="it receives a snapshot")
    assert obstacles_to_stopping(view, view, upgrade)


@pytest.mark.process
@pytest.mark.dqlite_only
def test_two_servers_need_a_witness_that_both_reach(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=3, proxied=True) as cluster:
        *servers, witness = cluster.members
        check = ["status", "--ok-to-stop", "-o", "json", "--endpoints", servers[0].address.client]
        for server in servers:
            server.start()
        assert main(check) == 1
        assert len(json.loads(capsys.readouterr().out)) == 2
        witness.may_fork = False  # a witness execs another program
        witness.start(wait=False, command=[*witness.command, "--witness"])
        witness.wait_log(WITNESS_READY_TEXT, 90.0)
        eventually(lambda: main(check) == 0, "the check passes", 90.0)
        (follower,) = {*servers} - {cluster.wait_leader(servers)}
        cluster.proxy.cut(follower.name, witness.name)
        capsys.readouterr()
        eventually(lambda: main(check) == 1 and witness.name in capsys.readouterr().err, "the check fails", 90.0)
