"""Disk faults that lose data in pysyncobj (docs/decisions/0001), replayed on whole replicas."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from dqlite_py.errors import OutcomeUnknown
from dqlite_py.raft import Message, MessageKind, Role
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    LoseAllUnsynced,
    assert_identical,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
)

ACKNOWLEDGED = 12


async def lose_power(member: SimReplica) -> None:
    """Crash so that only what was synced is left."""
    member.disk._random = LoseAllUnsynced()
    await member.crash()
    member.disk._random = random.Random(member.number)


def compact_with_cut(folder: Path, number: int | None) -> list[str]:
    """Cut a follower's power at one disk operation of a log trim; return its disk operations.

    The follower is one of two members that have the newest writes. The other one crashes
    afterwards.
    """
    folder.mkdir()
    done: list[str] = []

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        member, away = others_than(cluster, leader)
        await put_many(leader, "k", 110, size_bytes=8000)
        await settle_follower(cluster, away)
        await away.crash()
        await put_many(leader, "w", ACKNOWLEDGED, size_bytes=8000)
        await settle_follower(cluster, member)
        member.disk.trace.clear()
        if number is not None:
            member.disk.cut_power_at = member.disk.changes + number
        await outcome_of(asyncio.wait_for(member.replica.checkpoint(), 1.0))
        done.extend(member.disk.trace)
        await lose_power(member)
        await member.start()
        await leader.crash()
        await away.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader of the other two")
        for each in range(ACKNOWLEDGED):
            assert await get(away, b"w%d" % each) == random.Random(each).randbytes(8000)
        await assert_identical(cluster)

    run_scenario(folder, scene)
    return done


@pytest.mark.extended
def test_p4_power_lost_anywhere_in_a_compaction_keeps_every_entry(tmp_path: Path) -> None:
    """In pysyncobj, compaction empties the journal and rewrites it in place.

    A kill -9 during that loses acknowledged entries, 20 times out of 20.

    Here nothing is changed in place. Whole segments are deleted after the databases and the new
    start of the log are durable. A power loss is a harder test than kill -9, since it also loses
    unsynced writes.
    """
    done = compact_with_cut(tmp_path / "whole", None)
    first_removal = next(i for i, line in enumerate(done) if line.startswith("unlink"))
    assert any(line.endswith("/manifest") for line in done[:first_removal])
    for number in (*range(0, first_removal - 4, 12), *range(first_removal - 4, len(done))):
        compact_with_cut(tmp_path / str(number), number)


def cut_power_with_the_first_vote(pair: list[SimReplica]) -> list[Message]:
    """Cut the voter's power as soon as the candidate receives its vote; return a list of votes."""
    granted: list[Message] = []

    def watch(candidate: SimReplica, voter: SimReplica) -> None:
        step = candidate.driver.step

        def stepping(message: Message) -> None:
            if message.kind is MessageKind.VOTE_RESP and message.from_ == voter.number and not message.reject:
                granted.append(message)
                voter.disk.cut_power_at = voter.disk.changes
            step(message)

        candidate.driver.step = stepping  # type: ignore[method-assign]

    one, other = pair
    watch(one, other)
    watch(other, one)
    return granted


def test_p5_a_vote_survives_a_power_cut_so_a_term_has_one_leader(tmp_path: Path) -> None:
    """In pysyncobj, nothing is ever synced.

    A member that loses power votes twice in a term, and two leaders of that term acknowledge
    different writes at one index.

    Here the vote is durable before it is sent, and the second candidate is refused.
    """

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        pair = others_than(cluster, old)
        await put(old, b"before")
        granted = cut_power_with_the_first_vote(pair)
        isolate(cluster, old)
        await cluster.wait_for(lambda: granted, "a vote")
        (vote,) = granted
        elected = next(m for m in pair if m.number == vote.to)
        (voter,) = [m for m in pair if m is not elected]
        assert elected.raw.role is Role.LEADER
        await lose_power(voter)
        isolate(cluster, voter)
        await voter.start()
        assert (voter.raw.term, voter.raw.vote) == (vote.term, elected.number)
        vote_request = Message(
            MessageKind.VOTE, to=voter.number, from_=old.number, term=vote.term, log_term=vote.term, index=1000
        )
        voter.peers.on_message(vote_request)
        assert voter.raw.vote == elected.number
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_p5_acknowledged_writes_survive_power_loss_of_all_members(tmp_path: Path) -> None:
    """In pysyncobj, 28 of 30 acknowledged writes are lost, and a commit index beyond the log makes
    the next leader acknowledge writes that only it has.

    Here all writes survive, and a leader without a quorum acknowledges nothing.
    """

    async def scene(cluster: SimCluster) -> None:
        for number in range(30):
            await put(leader_of(cluster), b"w%d" % number)
        for member in cluster.members:
            await lose_power(member)
        for member in cluster.members:
            await member.start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader after the power loss")
        for member in cluster.members:
            assert member.commit_index <= member.log.last_index()
        for number in range(30):
            assert await get(leader, b"w%d" % number) == b"x"
        isolate(cluster, leader)
        assert isinstance(await outcome_of(put(leader, b"alone")), OutcomeUnknown)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("compacted", [False, True])
def test_p9_a_restart_of_all_without_any_snapshot_keeps_everything(tmp_path: Path, compacted: bool) -> None:
    """In pysyncobj without a dump file, compaction drops the head of the journal while its content
    is only in memory. After a clean restart of all members, the state is empty.

    Here the log is trimmed only up to what is durable in the database files. That needs no
    snapshot, and all data survives the restart although none was ever made.
    """

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 60)
        for member in cluster.members:
            await settle_follower(cluster, member)
            if compacted:
                await member.replica.checkpoint()
                assert member.first_index > 20
        assert not any(member.snapshots.sent_count for member in cluster.members)
        await cluster.stop()
        for member in cluster.members:
            member.disk.crash()  # the processes are gone, and so are their locks
        await cluster.start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader after the restart")
        for number in range(60):
            assert await get(leader, b"k%d" % number) is not None
        await put(leader, b"new")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
