"""Membership calls on real servers, including their refusals with etcd's messages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.kit.altered import altered
from tests.kit.clients.users import UserClient

pytestmark = pytest.mark.process

UNREACHABLE_URL = "http://127.0.0.1:9"
SECOND_UNREACHABLE_URL = "http://127.0.0.1:10"
THIRD_UNREACHABLE_URL = "http://127.0.0.1:11"
LONG_ELECTION_TIMEOUT_MS = 20_000  # how long a leader without followers stays the leader
SOON_S = 0.5
TWO_LEARNERS = Options(extra=("--max-learners=2",))


def refusal(member: ServerProcess, request: Any, timeout_s: float = 20.0) -> str:
    with pytest.raises(RpcFailed) as refused:
        member.client.call(request, timeout_s)
    return str(refused.value)


def id_of(member: ServerProcess) -> int:
    member_id: int = member.client.status().header.member_id
    return member_id


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(size=2, options=TWO_LEARNERS) as cluster:
        yield cluster.start()


def test_a_member_is_added_moved_and_removed(cluster: Cluster) -> None:
    client, add = cluster.members[0].client, rpc.MemberAddRequest
    added = client.call(add(peerURLs=[UNREACHABLE_URL], isLearner=True))
    new = added.member
    assert (new.peerURLs, new.isLearner, new.name) == ([UNREACHABLE_URL], True, "")
    assert new in added.members
    moved = client.call(rpc.MemberUpdateRequest(ID=new.ID, peerURLs=[SECOND_UNREACHABLE_URL]))
    assert [one.peerURLs for one in moved.members if one.isLearner] == [[SECOND_UNREACHABLE_URL]]
    other = client.call(add(peerURLs=[UNREACHABLE_URL], isLearner=True)).member
    left = client.call(rpc.MemberRemoveRequest(ID=new.ID))
    assert [one.ID for one in left.members if one.isLearner] == [other.ID]
    assert client.members().members == left.members
    left = client.call(rpc.MemberRemoveRequest(ID=other.ID))
    assert sorted(one.name for one in left.members) == ["n1", "n2"]


def test_invalid_adds_and_promotions_are_refused(cluster: Cluster) -> None:
    first = cluster.members[0]
    taken = list(first.client.members().members[0].peerURLs)
    client, add, promote = first.client, rpc.MemberAddRequest, rpc.MemberPromoteRequest
    assert refusal(first, add(peerURLs=taken)) == ("FAILED_PRECONDITION: etcdserver: Peer URLs already exists")
    assert refusal(first, promote(ID=id_of(first))) == (
        "FAILED_PRECONDITION: etcdserver: can only promote a learner member"
    )
    learners = [
        client.call(add(peerURLs=[url], isLearner=True)).member.ID for url in (UNREACHABLE_URL, SECOND_UNREACHABLE_URL)
    ]
    assert refusal(first, promote(ID=learners[0])) == (
        "FAILED_PRECONDITION: etcdserver: can only promote a learner member which is in sync with leader"
    )
    assert refusal(first, add(peerURLs=[THIRD_UNREACHABLE_URL], isLearner=True)) == (
        "FAILED_PRECONDITION: etcdserver: too many learner members in cluster"
    )
    for learner in learners:
        client.call(rpc.MemberRemoveRequest(ID=learner))


def test_a_transfer_to_a_paused_member_times_out_and_leaves_no_leader(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    (other,) = (member for member in cluster.members if member is not leader)
    move = rpc.MoveLeaderRequest(targetID=id_of(other))
    assert refusal(other, move) == "FAILED_PRECONDITION: etcdserver: not leader"
    other.pause()
    try:
        assert refusal(leader, move) == ("UNKNOWN: etcdserver: request timed out, leader transfer took too long")
        with UserClient(leader.address.client) as client:
            read = rpc.RangeRequest(key=b"k", serializable=True)
            no_leader = "UNAVAILABLE", "etcdserver: no leader"
            eventually(lambda: client.outcome(read, hasleader="true") == no_leader, "the leader steps down")
    finally:
        other.resume()
    cluster.wait_leader()


def test_the_last_voter_cannot_be_removed_and_a_learner_serves_few_calls() -> None:
    with Cluster(size=2, options=TWO_LEARNERS) as cluster:
        first, second = cluster.members
        first.command = altered("leaves-learners", first.command)
        first.start()
        assert refusal(first, rpc.MemberRemoveRequest(ID=id_of(first))) == (
            "FAILED_PRECONDITION: etcdserver: re-configuration failed due to not enough started members"
        )
        second.start(wait=False)
        eventually(lambda: second.client.status().isLearner, "a learner that answers")
        assert refusal(second, rpc.PutRequest(key=b"k")) == (
            "FAILED_PRECONDITION: etcdserver: rpc not supported for learner"
        )
        assert second.client.range(b"k", serializable=True).count == 0
        waiting = rpc.MemberAddRequest(peerURLs=[UNREACHABLE_URL], isLearner=True)
        first.client.call(waiting)
        request = rpc.MemberPromoteRequest(ID=id_of(second))
        promoted = eventually(lambda: first.client.call(request), "the learner caught up")
        assert [one.peerURLs for one in promoted.members if one.isLearner] == [[UNREACHABLE_URL]]
        second.wait_ready()
        second.client.put(b"k", b"v")


def test_changes_that_overlap_or_lack_a_majority_are_refused() -> None:
    with Cluster(size=2, options=Options(election_ms=LONG_ELECTION_TIMEOUT_MS)) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        next(member for member in cluster.members if member is not leader).kill()
        learner = rpc.MemberAddRequest(peerURLs=[UNREACHABLE_URL], isLearner=True)
        assert refusal(leader, learner, SOON_S).startswith("DEADLINE_EXCEEDED")
        # A busy leader can miss the short deadline of either request.
        overlap = "FAILED_PRECONDITION: etcdserver: another re-configuration is in progress"
        eventually(lambda: refusal(leader, learner, SOON_S) == overlap, "the refusal of a second change")
        voter = rpc.MemberAddRequest(peerURLs=[UNREACHABLE_URL])
        eventually(
            lambda: refusal(leader, voter) == "UNAVAILABLE: etcdserver: unhealthy cluster", "the dead member is missed"
        )
