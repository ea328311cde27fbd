"""A witness leads only to bring a server up to date.

Members 1 and 2 are the servers, and 3 is the witness.
"""

from __future__ import annotations

import pytest

from dqlite_py.raft import MessageKind, Role, Snapshot, SnapshotTemporarilyUnavailable
from dqlite_py.raft.state import WITNESS_ELECTION_TIMEOUTS
from tests.raft.cluster import ELECTION_TICK, Cluster, of_kind


def _site() -> Cluster:
    """Return two servers and a witness; the first server leads."""
    cluster = Cluster(stand_in=3, check_quorum=True, pre_vote=True)

    def nothing_to_send(_to: int = 0) -> Snapshot:
        raise SnapshotTemporarilyUnavailable

    cluster.storages[3].snapshot = nothing_to_send  # type: ignore[method-assign]
    cluster.elect(1)
    return cluster


def _committed_without_2(cluster: Cluster, *datas: bytes) -> None:
    """Commit entries on 1 and 3 while 2 is down, then take 1 down permanently."""
    cluster.isolate(2)
    for data in datas:
        cluster[1].propose([data])
        cluster.settle()
    assert cluster[1].commit == cluster[1].last_index
    cluster.heal()
    cluster.isolate(1)


def _pass(cluster: Cluster, ticks: int, *members: int) -> list[int]:
    """Tick these members, and return the successive leaders."""
    led: list[int] = []
    for _ in range(ticks):
        for member in members:
            cluster.tick(member)
        cluster.settle()
        for member in members:
            if cluster[member].role is Role.LEADER and led[-1:] != [member]:
                led.append(member)
    return led


def test_up_to_date_server_becomes_leader_directly() -> None:
    cluster = _site()
    cluster[1].propose([b"x"])
    cluster.settle()
    cluster.isolate(1)
    assert _pass(cluster, 2 * ELECTION_TICK, 3, 2) == [2]


def test_server_that_lacks_an_entry_gets_it_and_the_leadership() -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x", b"y")
    _pass(cluster, 2 * ELECTION_TICK + 2, 3, 2)
    assert cluster[2].role is Role.LEADER
    assert cluster.data(2) == [b"x", b"y"]
    began = [event.fields["node"] for event in cluster.events if event.description == "stands in"]
    assert began == [3]
    cluster[2].propose([b"z"])
    cluster.settle()
    assert cluster.data(3)[-1] == b"z"


def test_witness_proposes_nothing_but_the_entry_that_begins_its_term() -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x")
    before = cluster[3].last_index
    _pass(cluster, 3 * ELECTION_TICK, 3, 2)
    starts = [term for term, index in cluster.log(3) if index > before]
    assert len(starts) == len(set(starts)) == 2  # its own, and the new leader's


def test_witness_does_not_campaign_for_a_server_that_it_cannot_bring_up_to_date() -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x", b"y")
    cluster.compact(3)
    led = _pass(cluster, (WITNESS_ELECTION_TIMEOUTS - 1) * ELECTION_TICK, 3, 2)
    assert led == []
    assert cluster.data(2) == []


def test_witness_steps_down_if_no_server_makes_progress() -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x", b"y")
    cluster.compact(3)
    _pass(cluster, 4 * WITNESS_ELECTION_TIMEOUTS * ELECTION_TICK, 3, 2)
    ends = [event for event in cluster.events if event.description.startswith("stepped down since nobody")]
    assert len(ends) >= 2


@pytest.mark.parametrize("sees_witness", [True, False], ids=["with-all", "without-witness"])
def test_returning_server_leads_and_brings_the_other_up_to_date(sees_witness: bool) -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x", b"y")
    cluster.compact(3)
    # The witness has led in the meantime, without progress.
    _pass(cluster, 12 * ELECTION_TICK, 3, 2)
    cluster.heal()
    if not sees_witness:
        cluster.cut |= {(1, 3), (3, 1)}
    _pass(cluster, 12 * ELECTION_TICK, 3, 2, 1)
    leader = next(each for each in (1, 2) if cluster[each].role is Role.LEADER)
    assert cluster.data(2) == cluster.data(leader) == [b"x", b"y"]


def test_witness_does_not_campaign_while_a_server_leads() -> None:
    cluster = _site()
    _pass(cluster, 3 * WITNESS_ELECTION_TIMEOUTS * ELECTION_TICK, 1, 2, 3)
    assert cluster[1].role is Role.LEADER
    assert not cluster.take(of_kind(MessageKind.PRE_VOTE))


def test_witness_campaigns_for_a_server_that_does_not_know_that_it_votes() -> None:
    cluster = _site()
    _committed_without_2(cluster, b"x")
    for _ in range((WITNESS_ELECTION_TIMEOUTS + 4) * ELECTION_TICK):
        if cluster[2].role is Role.FOLLOWER and not cluster[2].leader_id:
            cluster.tick(3)
        else:
            cluster.tick(2)  # until it has forgotten the failed leader
            cluster.work(2)
            cluster.take(of_kind(MessageKind.PRE_VOTE))
            if cluster[2].role is not Role.FOLLOWER:
                cluster[2].become_follower(cluster[2].term, 0)
        cluster.settle()
    assert cluster.data(2) == [b"x"]
