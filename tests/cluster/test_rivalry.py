"""Which of two processes with a common origin goes on, and what counts as a local network fault."""

from __future__ import annotations

import json
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.cluster.machine_survey import find_twin
from dqlite_py.cluster.presence import Branch, Lineage, LogPosition, Presence
from dqlite_py.cluster.rival_tracker import YOUTH_S, RivalTracker, Surroundings
from dqlite_py.cluster.rivalry import Relation, compare_logs, may_lack_writes, must_yield, relation
from dqlite_py.cluster.survey import Reply
from dqlite_py.lib.system.interfaces import Address, Interface, Network, ServerRoute
from dqlite_py.lib.system.local_faults import route_fault
from dqlite_py.replica.contract import Member

OWN = Presence(7, 1, "a", "n1", ("https://n1:2380",), member_ids=(1, 2, 3), voter_ids=(1, 2, 3), has_leader=True)
ETHERNET = Interface("eth0", (Address("10.0.0.1"),))


def any_presence(random: Random, process_id: str) -> Presence:
    (cluster_id, *others), ids = random.sample(range(1, 4), 3), random.sample(range(1, 4), 3)
    members = tuple(ids[: random.randint(1, 3)])
    branches = (Branch(one, random.choice(ids), is_chosen=random.random() < 0.3) for one in others)
    return Presence(
        cluster_id,
        ids[0],
        process_id,
        lineage=Lineage(tuple(branches)[: random.randrange(3)]),
        member_ids=members,
        voter_ids=members,
        removed_ids=tuple(ids[len(members) :][: random.randrange(3)]),
        has_leader=random.random() < 0.8,
        log_end=LogPosition(random.randrange(2), random.randrange(2)),
        has_moved=random.random() < 0.5,
    )


@pytest.mark.parametrize("seed", range(2))
def test_two_processes_never_both_yield(seed: int) -> None:
    random, yielded_to = Random(seed), set()
    for _ in range(3000):
        pair = any_presence(random, "a"), any_presence(random, "b")
        losers = [order for order in (pair, pair[::-1]) if must_yield(*order, is_expected=True, has_worked=False)]
        assert len(losers) < 2, pair
        yielded_to |= {relation(*order) for order in losers}
    assert set(Relation) - yielded_to == {Relation.NONE, Relation.REMOVED, Relation.FORK}


def test_a_presence_survives_json_and_the_fields_of_a_later_release() -> None:
    own = replace(OWN, lineage=Lineage((Branch(5, 1, 2, 3),), ("https://n2:2380",)))
    assert Presence.decode(json.loads(json.dumps(own.encode() | {"later": 1}))) == own


def test_a_copy_that_was_reset_elsewhere_does_not_stop_the_cluster() -> None:
    copy = Presence(8, 3, "b", lineage=Lineage((Branch(7, 3),)), voter_ids=(3,), has_leader=True)
    assert [must_yield(OWN, copy, is_expected=found, has_worked=False) for found in (False, True)] == [False, True]


@pytest.mark.parametrize("voter_ids", [(1,), (1, 2, 3)])
@pytest.mark.parametrize("has_leader", [True, False])
def test_a_clone_with_a_quorum_of_its_own_does_not_stop_its_original(voter_ids: tuple, has_leader: bool) -> None:
    own = replace(OWN, voter_ids=voter_ids, has_leader=has_leader)
    clone = replace(own, process_id="b", log_end=LogPosition(9, 9), has_leader=True)
    assert not must_yield(own, clone, is_expected=False, has_worked=False)


def test_a_clone_with_its_originals_fixed_address_stops_even_if_it_has_connected_first() -> None:
    clone = replace(OWN, process_id="b", log_end=LogPosition(9, 9))
    tracker = RivalTracker(Lineage(), OWN.peer_urls, clone.log_end)
    (url,) = tracker.due_urls(clone, Surroundings((), {2, 3}, {}, follows_address=False), 0.0)
    tracker.on_reply(clone, url, OWN, 0.0)
    assert tracker.successor == OWN


@pytest.mark.parametrize("age_s", [YOUTH_S - 1, YOUTH_S])
def test_a_written_copy_of_a_single_server_yields_only_in_its_first_minute(age_s: float) -> None:
    original = replace(OWN, member_ids=(1,), voter_ids=(1,), log_end=LogPosition(2, 10))
    tracker, around = RivalTracker(Lineage(), original.peer_urls, LogPosition(1, 9)), Surroundings((), (), {})
    copy = replace(original, process_id="b", peer_urls=("https://copy:2380",), log_end=LogPosition(2, 20))
    copy = tracker.complete(copy, age_s)
    (url,) = tracker.due_urls(copy, around, age_s)
    tracker.on_reply(copy, url, original, age_s)
    assert (tracker.successor is not None) == (age_s < YOUTH_S)
    if tracker.successor:
        assert may_lack_writes(original, tracker.dismissal(copy, around, LogPosition(2, 20), 1).own)
    else:
        tracker.on_reply(copy, url, original, 2 * YOUTH_S)  # the original has had time to stop
        assert tracker.conflicts(copy, 2 * YOUTH_S)


def test_a_twin_that_can_be_reached_at_a_shared_address_is_not_displaced() -> None:
    twin, tracker = replace(OWN, process_id="b", has_leader=False), RivalTracker(Lineage(), (), OWN.log_end)
    (url,) = tracker.due_urls(OWN, Surroundings((), {2, 3}, {}, follows_address=False), 0.0)
    tracker.on_question(OWN, twin, 0.0)
    tracker.on_reply(OWN, url, twin, 0.0)
    assert tracker.successor is None


@pytest.mark.parametrize(("index", "crc", "is_lacking"), [(5, 77, False), (5, 78, True), (2, 78, False), (10, 1, True)])
def test_a_stopped_twin_has_own_writes_if_the_running_log_differs(index: int, crc: int, is_lacking: bool) -> None:
    twin = replace(OWN, process_id="b", is_dismissed=True, last_write=LogPosition(1, index), last_write_crc=crc)
    response = compare_logs(replace(OWN, log_end=LogPosition(1, 9)), twin, {5: 77}.get)
    assert may_lack_writes(response, twin) == is_lacking


def test_a_healthy_cluster_asks_nobody() -> None:
    members = [Member(number, f"n{number}", (f"https://n{number}:2380",), (), False) for number in (1, 2, 3)]
    around = Surroundings(members, {2, 3}, {}, virtual_urls=["https://vip:2380"])
    tracker = RivalTracker(Lineage(urls=OWN.peer_urls), OWN.peer_urls, LogPosition())
    own = replace(OWN, lookup_urls=("https://[fe80::1]:2380",))
    assert tracker.due_urls(own, around, 100.0) == []
    assert tracker.due_urls(own, replace(around, connected={2}), 102.0) == ["https://n3:2380"]


@pytest.mark.parametrize(
    ("before", "remote", "after", "is_twin"),
    [("a", "a", "a", False), ("a", "b", "a", True), ("a", "b", "b", False), ("", "", "", False), ("", "", "b", False)],
)
def test_neither_a_restart_nor_an_older_release_counts_as_a_clone(
    before: str, remote: str, after: str, is_twin: bool
) -> None:
    ids = iter([before, remote, after])
    twin = find_twin(lambda urls: [Reply.of(url, Presence(7, 1, next(ids))) for url in urls], 7, 1, "local", ["remote"])
    assert bool(twin) == is_twin
    assert relation(OWN, Presence(7, 1)) is Relation.NONE


@pytest.mark.parametrize(
    ("interface", "is_fault"),
    [(ETHERNET, False), (replace(ETHERNET, has_carrier=False), True), (replace(ETHERNET, kind="dummy"), True)],
)
def test_a_route_without_a_link_is_a_local_fault(interface: Interface, is_fault: bool) -> None:
    network = Network((interface,), towards=(ServerRoute("10.0.0.2", "10.0.0.1"),))
    assert bool(route_fault("10.0.0.2", network)) == is_fault
    assert route_fault("10.0.0.2", replace(network, towards=()))
