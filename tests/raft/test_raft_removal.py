"""The rules of "Removing a voter" in dqlite_py/raft/DESIGN.md."""

from __future__ import annotations

import pytest

from dqlite_py.raft import ConfChange, ConfChangeKind, ConfState, Message, MessageKind, Role
from tests.raft.cluster import ELECTION_TICK, Cluster, of_kind


def shrinking_cluster(*voters: int) -> Cluster:
    return Cluster(voters, pre_vote=True, step_down_on_removal=True, commit_in_vote_responses=True)


def demote(member: int) -> ConfChange:
    return ConfChange(ConfChangeKind.ADD_LEARNER_NODE, member)


def remove(member: int) -> ConfChange:
    return ConfChange(ConfChangeKind.REMOVE_NODE, member)


def restart_with_commit(cluster: Cluster, member: int, commit: int) -> None:
    """Restart a member whose stored commit index lags."""
    storage = cluster.storages[member]
    storage.set_hard_state(storage.initial_state()[0]._replace(commit=commit))
    cluster.restart(member)
    cluster.work(member)


def campaign_twice(cluster: Cluster, member: int) -> Role:
    for _ in range(2):
        cluster[member].campaign()
        cluster.settle()
    return cluster[member].role


def test_a_member_that_lost_its_commit_index_counts_no_quorum_of_two_changes_ago() -> None:
    cluster = shrinking_cluster(1, 2, 3)
    leader = cluster.elect(1)
    before = leader.commit
    cluster.isolate(3)
    for member in (3, 2):
        leader.propose_conf_change(remove(member))
        cluster.settle()
    assert leader.conf_state == ConfState((1,))
    cluster.heal()
    cluster.isolate(1)
    restart_with_commit(cluster, 2, before)
    assert campaign_twice(cluster, 2) is Role.PRE_CANDIDATE
    assert cluster[2].conf_state == ConfState((1, 2))


def test_a_majority_of_the_remaining_voters_needs_no_commit_index_and_no_removed_member() -> None:
    cluster = shrinking_cluster(1, 2, 3, 4)
    leader = cluster.elect(1)
    before = leader.commit
    for change in (demote(4), remove(4)):
        leader.propose_conf_change(change)
        cluster.settle()
    for member in (1, 4):
        cluster.isolate(member)
    for member in (2, 3):
        restart_with_commit(cluster, member, before)
    assert campaign_twice(cluster, 2) is Role.LEADER


@pytest.mark.parametrize("term_ahead", [0, 3])
def test_a_candidate_learns_of_a_demotion_from_a_voter(term_ahead: int) -> None:
    """The demoted member has the longer log, so it neither campaigns nor grants its vote."""
    cluster = shrinking_cluster(1, 2)
    leader = cluster.elect(2)
    leader.propose_conf_change(demote(2))
    cluster.settle(of_kind(MessageKind.APP))
    cluster.cut.add((2, 1))
    leader.propose([b"only in the longer log"])
    cluster.settle()
    assert leader.is_learner
    assert cluster[1].conf_state == ConfState((1, 2))
    cluster.heal()
    cluster[1].become_follower(cluster[1].term + term_ahead, 0)
    assert campaign_twice(cluster, 1) is Role.LEADER
    assert cluster[1].conf_state == ConfState((1,), learners=(2,))


def test_a_vote_response_about_another_entry_commits_nothing() -> None:
    cluster = shrinking_cluster(1, 2, 3)
    leader = cluster.elect(1)
    cluster.isolate(1)
    leader.propose_conf_change(demote(3))
    cluster.settle()
    node = cluster.restart(1)
    last, term = node.last_index, node.term
    node.step(Message(MessageKind.PRE_VOTE_RESP, to=1, from_=2, term=term + 1, commit=last, log_term=term + 1))
    assert node.commit < last


@pytest.mark.parametrize("change", [demote(2), remove(2)])
def test_a_leaving_member_gets_no_vote_from_a_voter_with_the_same_log(change: ConfChange) -> None:
    cluster = shrinking_cluster(1, 2)
    cluster.elect(1)
    cluster.cut.add((2, 1))
    cluster[1].propose_conf_change(change)
    cluster.settle()
    cluster.restart(1)
    cluster.heal()
    assert campaign_twice(cluster, 2) is not Role.LEADER
    assert cluster.elect(1).conf_state.voters == (1,)


@pytest.mark.parametrize("change", [demote(2), remove(2)])
def test_a_leaving_leader_leaves_the_commit_to_the_survivor(change: ConfChange) -> None:
    """The proposer has lost the change in a crash, so only the leaving member can be elected."""
    cluster = shrinking_cluster(1, 2)
    cluster.elect(1)
    cluster.slow_disks.add(1)
    cluster[1].propose_conf_change(change)
    index = cluster[1].last_index
    cluster.settle()
    cluster.slow_disks.clear()
    cluster.restart(1)
    assert cluster.elect(2).commit < index
    cluster.tick(2, ELECTION_TICK // 2)
    cluster.settle()
    assert cluster[1].role is Role.LEADER
    assert cluster[1].conf_state.voters == (1,)
