"""Membership changes: one at a time, with member records in the log, for joiners and removals."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import (
    LeaderChanged,
    LearnerNotReady,
    MemberExists,
    MemberNotFound,
    TooManyLearners,
    UnhealthyCluster,
)
from dqlite_py.raft import ConfChange, ConfChangeKind, EntryKind, ProposalDropped, RawNode, decode_conf_change
from dqlite_py.replica.consensus.member_changes import decode_change_context
from dqlite_py.replica.contract import Member
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join, peer_url
from tests.kit.simulation.scenarios import (
    assert_identical,
    block_inbound,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
)


async def promote_when_caught_up(cluster: SimCluster, joiner: SimReplica) -> None:
    """Wait until the learner has caught up and make it a voter."""
    leader = leader_of(cluster)
    await cluster.wait_for(lambda: leader.match_of(joiner.number) == leader.last_index, "the learner caught up")
    await leader.replica.promote_member(joiner.number)


def test_a_joiner_with_an_empty_disk_gets_a_snapshot_and_becomes_a_voter(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 10)
        joiner = await join(cluster, others_than(cluster, leader)[0])
        await promote_when_caught_up(cluster, joiner)
        assert joiner.snapshots_received == 1
        await cluster.wait_for(lambda: not joiner.replica.is_learner, "it knows that it votes")
        assert leader.raw.conf_state.voters == tuple(sorted(m.number for m in cluster.members))
        assert joiner.replica.members() == leader.replica.members()
        await assert_identical(cluster)
        # Its vote counts: two of four voters are not a quorum.
        for other in others_than(cluster, joiner)[:2]:
            await other.crash()
        await asyncio.sleep(5.0)
        assert cluster.leader is None

    run_scenario(tmp_path, scene)


def test_a_removed_leader_steps_down_and_the_cluster_continues(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        joiner = await join(cluster, old)
        await promote_when_caught_up(cluster, joiner)
        await put(old, b"k")
        through = others_than(cluster, old)[0]
        removing = asyncio.create_task(outcome_of(through.replica.remove_member(old.number)))
        await asyncio.wait_for(old.replica.wait_removed(), 10.0)
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        assert not old.replica.is_leader
        await removing
        await old.stop()
        cluster.members.remove(old)
        await put(new, b"after")
        assert old.number not in {member.id for member in new.replica.members()}
        assert await get(joiner, b"k") == b"x"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_removed_follower_learns_of_its_removal_and_cannot_return(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        gone = others_than(cluster, leader)[0]
        await leader.replica.remove_member(gone.number)
        await asyncio.wait_for(gone.replica.wait_removed(), 5.0)
        assert gone.number in leader.catalog.removed_member_ids
        again = Member(gone.number, "again", (peer_url(9),), (), True)
        with pytest.raises(MemberExists):
            await leader.parts.membership.add(again, "")
        with pytest.raises(MemberNotFound):
            await leader.replica.remove_member(gone.number)
        await gone.stop()
        cluster.members.remove(gone)
        await put(leader, b"k")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_concurrent_changes_are_validated_one_after_another(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        adds = [
            member.replica.add_member([peer_url(7 + number)], is_learner=True)
            for number, member in enumerate(cluster.members)
        ]
        found = await asyncio.gather(*adds, return_exceptions=True)
        assert sum(isinstance(one, Member) for one in found) == 1
        assert sum(isinstance(one, TooManyLearners) for one in found) == 2

    run_scenario(tmp_path, scene)


def test_the_entry_of_a_change_carries_the_member_record_and_the_token_id(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        added = await leader.replica.add_member([peer_url(4)], is_learner=True, name="four", token_id="the token")
        (record,) = (one for one in leader.replica.members() if one.id == added.id)
        (entry,) = leader.log.entries(leader.replica.applied_index, leader.replica.applied_index + 1, 1 << 20)
        assert entry.kind is not EntryKind.NORMAL
        change = decode_conf_change(entry)
        assert isinstance(change, ConfChange)
        context = decode_change_context(change.context)
        assert (context.member, context.token_id) == (record, "the token")
        for member in cluster.members:
            await member.replica.wait_applied(entry.index)
            assert record in member.replica.members()
            assert record.id in member.raw.conf_state.learners

    run_scenario(tmp_path, scene)


def test_an_unreachable_learner_is_not_promoted(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        record = await leader.replica.add_member([peer_url(4)], is_learner=True, name="four")
        with pytest.raises(LearnerNotReady):
            await leader.replica.promote_member(record.id)

    run_scenario(tmp_path, scene)


def test_a_change_has_an_unknown_outcome_when_leadership_is_lost(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        adding = asyncio.create_task(outcome_of(old.replica.add_member([peer_url(4)], is_learner=True, name="four")))
        assert isinstance(await adding, LeaderChanged)
        new = await cluster.wait_for(lambda: cluster.leader, "another leader")
        await put(new, b"k")
        cluster.network.heal()
        await cluster.settle()
        assert all(len(member.replica.members()) == 3 for member in cluster.members)

    run_scenario(tmp_path, scene)


def test_a_minority_can_neither_change_members_nor_read(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for other in others_than(cluster, leader):
            await other.crash()
        await cluster.wait_for(lambda: cluster.leader is None, "it notices")
        found = await outcome_of(leader.replica.add_member([peer_url(4)], is_learner=True))
        assert isinstance(found, Exception)
        assert isinstance(await outcome_of(get(leader, b"k")), Exception)
        assert isinstance(await outcome_of(leader.replica.transfer_leadership(0)), Exception)

    run_scenario(tmp_path, scene)


def test_a_removal_that_ends_after_the_demotion_has_an_unknown_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        await asyncio.sleep(6.0)  # the remaining voters must have been connected for a while
        leader, propose = leader_of(cluster), RawNode.propose_conf_change
        leaving = others_than(cluster, leader)[0]

        def drop_removals(raft: RawNode, change: ConfChange) -> None:
            if change.kind is ConfChangeKind.REMOVE_NODE:
                raise ProposalDropped
            propose(raft, change)

        monkeypatch.setattr(RawNode, "propose_conf_change", drop_removals)
        with pytest.raises(LeaderChanged):
            await leader.replica.remove_member(leaving.number)
        assert [member.id for member in leader.replica.members() if member.is_leaving] == [leaving.number]

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("fail", [isolate, block_inbound])
@pytest.mark.parametrize("silence_s", [0.05, 0.3, 0.6])
def test_a_removal_does_not_count_on_a_voter_that_has_just_failed(tmp_path: Path, silence_s: float, fail) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        failed, healthy = (member for member in cluster.members if member is not leader)
        await put(leader, b"before")
        fail(cluster, failed)
        await asyncio.sleep(silence_s)
        # The read makes the failed member send to the leader, if it still can.
        removal, _ = await asyncio.gather(
            outcome_of(leader.replica.remove_member(healthy.number)), outcome_of(get(failed, b"before"))
        )
        assert isinstance(removal, UnhealthyCluster)
        await put(leader, b"after")

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("idle_s", [3.2, 3.7])
def test_an_idle_cluster_makes_two_concurrent_removals_promptly(tmp_path: Path, idle_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        distant, *near = others_than(cluster, leader)
        cluster.network.latency_s = lambda _rng, *ends: 0.02 if distant.name in ends else 0.0005
        await asyncio.sleep(idle_s)
        async with asyncio.timeout(0.4):  # of virtual time
            await asyncio.gather(*(leader.replica.remove_member(member.number) for member in near))
        assert {member.id for member in leader.replica.members()} == {leader.number, distant.number}

    run_scenario(tmp_path, scene, size=4)
