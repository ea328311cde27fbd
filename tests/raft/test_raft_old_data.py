"""Detection of a disk that was restored from an older copy, and which members then stop."""

from __future__ import annotations

import copy

import pytest

from dqlite_py.raft import (
    AcknowledgedEntriesLost,
    CommittedEntryConflict,
    ConfState,
    Entry,
    HardState,
    Message,
    MessageKind,
    PeerLogDiverged,
    RawNode,
    Role,
    Snapshot,
)
from tests.raft.cluster import Cluster, of_kind
from tests.raft.storage import MemoryStorage


def _old_copy(cluster: Cluster, member: int, *more: bytes) -> MemoryStorage:
    """Copy a disk, then let the leader commit ``more``; return the copy."""
    old = copy.deepcopy(cluster.storages[member])
    leader = next(node for node in cluster.nodes.values() if node.role is Role.LEADER)
    for data in more:
        leader.propose([data])
        cluster.settle()
    return old


def _heartbeats(cluster: Cluster, leader: int, to: int) -> None:
    cluster.tick(leader)
    cluster.work(leader)
    for message in cluster.take(lambda message: message.to == to):
        cluster.deliver(message)


# --- the member whose disk is older ---------------------------------------------------------------
def test_a_member_that_lost_committed_entries_detects_it_from_a_heartbeat() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    old = _old_copy(cluster, 3, b"a", b"b")
    cluster.start(3, old)
    with pytest.raises(AcknowledgedEntriesLost) as found:
        _heartbeats(cluster, 1, to=3)
    assert found.value.acknowledged == leader.commit
    assert found.value.last == old.last_index()


def test_entries_that_a_member_has_lost_do_not_count_toward_a_majority() -> None:
    cluster = Cluster(voters=(1, 2, 3, 4, 5))
    leader = cluster.elect(1)
    for absent in (2, 3, 4):
        cluster.isolate(absent)
    old = copy.deepcopy(cluster.storages[5])
    leader.propose([b"x"])  # on 1 and 5: not committed
    cluster.settle()
    written = leader.last_index
    assert leader.progress[5].match == written > leader.commit
    cluster.start(5, old)
    leader.report_unreachable(5)
    leader.propose([b"y"])
    cluster.work(1)
    for kind, member in ((MessageKind.APP, 5), (MessageKind.APP_RESP, 1)):
        (message,) = cluster.take(lambda m, k=kind, to=member: (m.kind, m.to) == (k, to))
        cluster.deliver(message)
    assert message.reject
    assert leader.progress[5].match == 0
    cluster.network.clear()
    cluster.heal()
    cluster.isolate(2)
    cluster.isolate(3)
    cluster.tick(1)
    cluster.settle(lambda message: 5 not in (message.from_, message.to))
    assert leader.progress[4].match == leader.last_index
    assert leader.commit < written  # 1 and 4 are two of five
    cluster.settle()
    assert leader.commit == leader.last_index
    assert cluster.log(5) == cluster.log(1)


def test_a_late_rejection_of_entries_acknowledged_since_is_harmless() -> None:
    cluster = Cluster(logs={1: [1, 1], 2: [1, 1], 3: [1]})
    cluster[1].campaign()
    cluster.settle(of_kind(MessageKind.VOTE, MessageKind.VOTE_RESP))
    (probe,) = cluster.take(lambda m: m.kind is MessageKind.APP and m.to == 3)
    cluster.deliver(probe)
    (refusal,) = cluster.take(lambda m: m.kind is MessageKind.APP_RESP and m.from_ == 3)
    cluster.deliver(refusal)
    cluster.isolate(2)
    cluster.settle()
    leader = cluster[1]
    leader.progress[3].become_probe()
    leader.progress[3].match = refusal.index
    leader.progress[3].next = refusal.index + 1
    cluster.deliver(refusal)
    leader.propose([b"x"])
    cluster.settle()
    assert leader.commit == leader.last_index
    assert cluster.log(3) == cluster.log(1)


# --- the member whose disk is newer than the majority's -------------------------------------------
def _newer_than_the_others() -> tuple[Cluster, RawNode]:
    """3 has six committed entries; a majority lost all but one of them and elected 1."""
    cluster = Cluster(
        logs={1: [1], 2: [1], 3: [1, 1, 1, 1, 1, 1]},
        hard_states={1: HardState(1, 0, 2), 2: HardState(1, 0, 2), 3: HardState(1, 0, 7)},
    )
    cluster.isolate(3)
    leader = cluster.elect(1)
    cluster.heal()
    return cluster, leader


def test_a_member_with_commits_that_the_leader_lacks_stops_at_the_first_append() -> None:
    cluster, leader = _newer_than_the_others()
    leader.tick()
    cluster.work(1)
    with pytest.raises(CommittedEntryConflict) as found:
        cluster.settle()
    assert (found.value.committed, found.value.leader_id) == (7, 1)
    del cluster.nodes[3]
    leader.propose([b"x"])
    cluster.settle()
    assert leader.commit == leader.last_index


def test_a_leader_survives_an_acknowledgement_beyond_its_log_and_names_the_sender() -> None:
    cluster, leader = _newer_than_the_others()
    beyond = Message(MessageKind.APP_RESP, to=1, from_=3, term=leader.term, index=7)
    with pytest.raises(PeerLogDiverged, match=r"entry 7.* 3"):
        leader.step(beyond)
    leader.step(beyond)
    assert leader.progress[3].match == 0
    leader.step(Message(MessageKind.READ_INDEX, to=1, from_=3, context=b"r"))
    assert not leader.pending_reads
    leader.propose([b"x"])
    cluster.network.clear()
    _heartbeats(cluster, 1, to=2)
    cluster.settle(lambda message: 3 not in (message.from_, message.to))
    assert leader.commit == leader.last_index
    # The next append starts at the end of the leader's log, and reveals the conflict.
    cluster.network.clear()
    leader.step(Message(MessageKind.HEARTBEAT_RESP, to=1, from_=3, term=leader.term))
    with pytest.raises(CommittedEntryConflict):
        cluster.settle()


@pytest.mark.parametrize("compacted", [False, True])
def test_no_read_is_confirmed_against_entries_that_only_the_reader_has(compacted: bool) -> None:
    cluster, leader = _newer_than_the_others()
    if compacted:
        cluster.compact(3)
        cluster.restart(3)
    reader = cluster[3]
    reader.step(Message(MessageKind.HEARTBEAT, to=3, from_=1, term=leader.term))
    reader.read_index(b"r")
    cluster.work(3)
    with pytest.raises(CommittedEntryConflict):
        cluster.settle(of_kind(MessageKind.READ_INDEX, MessageKind.READ_INDEX_RESP))
        cluster.tick(1)
        kinds = (MessageKind.HEARTBEAT, MessageKind.HEARTBEAT_RESP, MessageKind.READ_INDEX_RESP)
        cluster.settle(of_kind(*kinds))
    assert cluster.reads[3] == []


def test_a_snapshot_of_another_history_is_not_mistaken_for_an_old_one() -> None:
    cluster, leader = _newer_than_the_others()
    snapshot = Snapshot(3, leader.term, ConfState((1, 2, 3)))
    with pytest.raises(CommittedEntryConflict):
        cluster[3].step(Message(MessageKind.SNAP, to=3, from_=1, term=leader.term, snapshot=snapshot))


def test_an_append_that_conflicts_at_the_commit_index_itself_is_detected() -> None:
    cluster, leader = _newer_than_the_others()
    end = Message(
        MessageKind.APP,
        to=3,
        from_=1,
        term=leader.term,
        index=7,
        log_term=leader.term,
        entries=(Entry(leader.term, 8),),
    )
    with pytest.raises(CommittedEntryConflict):
        cluster[3].step(end)


# --- lost votes -----------------------------------------------------------------------------------
@pytest.mark.parametrize("elections", [1, 5])
def test_a_voter_that_may_have_lost_votes_causes_a_term_above_all_past_terms(elections: int) -> None:
    """Member 3 elects 1, loses its votes, and then elects 2, which was away."""
    cluster = Cluster(pre_vote=True, check_quorum=True)
    cluster.isolate(2)
    old = copy.deepcopy(cluster.storages[3])
    for _ in range(elections):
        first = cluster.elect(1)
        first.propose([b"of 1"])
        cluster.settle()
        cluster.restart(1)
        cluster.restart(3)
    cluster.heal()
    cluster.isolate(1)
    cluster.start(3, old)
    cluster[2].tick(term_floor=1000)
    second = cluster.elect(2)
    second.propose([b"of 2"])
    cluster.settle()
    assert second.term == 1000
    cluster.heal()
    # Otherwise 1 would mistake its own entry for that of 2, or win the next election with its later
    # term.
    with pytest.raises(CommittedEntryConflict):
        _heartbeats(cluster, 2, to=1)
        cluster.settle()


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize(
    ("voters", "learners", "witness"), [((1,), (), 0), ((1,), (2,), 0), ((1, 2, 3), (), 0), ((1, 2, 3), (), 1)]
)
def test_the_term_floor_holds_before_the_first_tick(
    voters: tuple[int, ...], learners: tuple[int, ...], witness: int, pre_vote: bool
) -> None:
    cluster = Cluster(voters, learners, stand_in=witness, pre_vote=pre_vote, term_floor=1000)
    assert cluster.elect(1).term == 1000


def test_a_sole_voter_commits_at_once_but_replicates_only_when_the_floor_has_passed_its_term() -> None:
    cluster = Cluster((1,), (2,), pre_vote=True, term_floor=1000)
    leader = cluster.elect(1)
    assert leader.commit == leader.last_index
    for floor in (1000, 1001):
        assert cluster[2].last_index < leader.last_index
        leader.tick(floor)
        cluster.settle()
    assert cluster.log(2) == cluster.log(1)


def test_voters_that_have_heard_a_leader_elect_in_the_next_term() -> None:
    cluster = Cluster(pre_vote=True, check_quorum=True)
    term = cluster.elect(1).term
    cluster.isolate(1)
    for _ in range(10):  # long enough for the lease to expire, but not the election timeout
        cluster[3].tick(term_floor=1000)
    cluster[2].tick(term_floor=1000)
    assert cluster.elect(2).term == term + 1


def test_two_leaders_of_one_term_are_not_both_followed() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    for kind in (MessageKind.HEARTBEAT, MessageKind.APP):
        for member in (1, 3):
            second = Message(kind, to=member, from_=2, term=leader.term)
            if kind is MessageKind.HEARTBEAT:
                with pytest.raises(PeerLogDiverged, match="voted twice"):
                    cluster[member].step(second)
            else:
                cluster[member].step(second)  # already reported in this term
            cluster.work(member)
    assert not cluster.network
    assert leader.role is Role.LEADER
    assert cluster[3].leader_id == 1
