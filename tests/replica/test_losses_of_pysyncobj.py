"""Protocol faults that lose data in pysyncobj (docs/decisions/0001), replayed on whole replicas.

Each scenario builds the situation in which that library loses an acknowledged write or returns a
stale value, and asserts what must happen here instead. The numbers are those of the table in the
decision. Faults on disk are in ``test_losses_of_pysyncobj_on_disk.py``. Faults between two members
are in the files whose names begin like this one's, here and in ``tests/replica/peers``.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed, OutcomeUnknown, RequestRefused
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
    slow_down,
)


def receive(member: SimReplica, *messages: Message) -> None:
    """Deliver messages to ``member`` as if its transport had just read them."""
    for message in messages:
        member.peers.on_message(message)


def record_received(member: SimReplica, *kinds: MessageKind) -> list[Message]:
    """Return a list that records every message of these kinds that ``member`` receives."""
    driver, heard = member.driver, []
    step = driver.step

    def recording(message: Message) -> None:
        if message.kind in kinds:
            heard.append(message)
        step(message)

    driver.step = recording  # type: ignore[method-assign]
    return heard


def lose_first(member: SimReplica, kind: MessageKind) -> list[Message]:
    """Drop the next message of this kind that has entries; return a list that records it."""
    driver, lost = member.driver, []
    step = driver.step

    def losing(message: Message) -> None:
        if message.kind is kind and message.entries and not lost:
            lost.append(message)
        else:
            step(message)

    driver.step = losing  # type: ignore[method-assign]
    return lost


def keep_ignorant_of_commits(member: SimReplica) -> None:
    """Hide all further progress of the commit index from ``member``."""
    driver, known = member.driver, member.commit_index
    step = driver.step
    driver.step = lambda message: step(  # type: ignore[method-assign]
        replace(message, commit=min(message.commit, known))
    )


def lengthen(member: SimReplica, count: int) -> None:
    """Append ``count`` empty entries to the log of a leader."""
    member.raw.propose([b""] * count)
    member.driver.schedule_outputs()


async def another_leader(cluster: SimCluster, old: SimReplica) -> SimReplica:
    found: SimReplica = await cluster.wait_for(
        lambda: cluster.leader if cluster.leader is not old else None, "another leader"
    )
    return found


def lose_what_is_under_way(cluster: SimCluster) -> None:
    """Close every connection across the partition, and discard its unsent data."""
    for stream in cluster.network.streams():
        if not cluster.network.passes(stream.owner, stream.remote):
            stream._outgoing.clear()
            stream._outgoing_bytes = 0
            stream.close()


def known_not_to_have_happened(outcome: Any) -> bool:
    return isinstance(outcome, OutcomeUnknown | RequestRefused)


def test_p1_an_incoming_snapshot_does_not_commit_an_old_leaders_conflicting_tail(tmp_path: Path) -> None:
    """In pysyncobj, the first chunk carries the sender's commit index, and the receiver applies it
    to its own log: it applies its conflicting tail and reports success.

    Here the old leader's commit index is unchanged while the files arrive, its clients see no
    success, and no member ever has the writes.
    """

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"before")
        isolate(cluster, old)
        losing = asyncio.create_task(outcome_of(put(old, b"lost")))
        await cluster.wait_for(lambda: old.last_index > old.commit_index, "a tail")
        lengthen(old, 30)
        committed = old.commit_index
        new = await another_leader(cluster, old)
        await put_many(new, "k", 60)
        for member in others_than(cluster, old):
            await member.replica.checkpoint()
            assert member.first_index > old.last_index
        slow_down(old, "files", 0.5)  # the transfer lasts for many heartbeats
        lose_what_is_under_way(cluster)
        cluster.network.heal()
        await cluster.wait_for(lambda: old.sink._incoming, "the beginning of a snapshot")
        heartbeats = record_received(old, MessageKind.HEARTBEAT)
        while not old.snapshots_received:
            assert old.commit_index == committed
            assert old.replica.applied_index == committed
            assert not losing.done() or known_not_to_have_happened(losing.result())
            await asyncio.sleep(0.05)
        assert len(heartbeats) > 5
        assert isinstance(await losing, OutcomeUnknown)
        await assert_identical(cluster)
        assert await get(old, b"lost") is None

    run_scenario(tmp_path, scene)


def test_p2_duplicate_rejections_and_old_appends_do_not_truncate_the_log(tmp_path: Path) -> None:
    """In pysyncobj, each of several rejections in flight makes the leader resend everything, and
    the follower truncates its log below what it has acknowledged.

    Here late rejections do not move the leader back, known entries are left unchanged, and the
    follower keeps the acknowledged writes when the leader dies.
    """

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower, away = others_than(cluster, leader)
        await put(leader, b"before")
        isolate(cluster, away)
        refusals = record_received(leader, MessageKind.APP_RESP)
        await settle_follower(cluster, follower)
        keep_ignorant_of_commits(follower)
        appends = lose_first(follower, MessageKind.APP)
        writing = asyncio.create_task(put(leader, b"w0", bytes(40_000)))
        await cluster.wait_for(lambda: appends, "the append that is lost")
        for _ in range(3):
            lengthen(leader, 1)  # sent before the first rejection returns
            await asyncio.sleep(0)
        await writing
        for number in range(1, 4):
            await put(leader, b"w%d" % number, bytes(40_000))
        await cluster.wait_for(lambda: follower.last_index == leader.last_index, "it has them")
        last = follower.last_index
        assert leader.match_of(follower.number) == last
        refused = [m for m in refusals if m.reject and m.from_ == follower.number]
        assert len(refused) > 1
        receive(leader, *refused)  # the same responses, delivered late
        assert leader.match_of(follower.number) == last
        assert follower.commit_index == appends[0].index < last - 3
        receive(follower, appends[0])  # the append that a rewound leader would resend
        assert follower.last_index == last
        await leader.crash()
        await follower.crash()
        await follower.start()
        cluster.network.heal()
        await another_leader(cluster, leader)
        for number in range(4):
            assert await get(away, b"w%d" % number) == bytes(40_000)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


async def acknowledgements(cluster: SimCluster, leader: SimReplica, follower: SimReplica) -> list[Message]:
    """Partition these two members from the rest; return the follower's responses to ten entries."""
    pair = [leader.name, follower.name]
    cluster.network.partition(pair, [m.name for m in cluster.members if m.name not in pair])
    heard = record_received(leader, MessageKind.APP_RESP)
    lengthen(leader, 10)
    await asyncio.sleep(0.3)
    answers = [m for m in heard if m.from_ == follower.number and not m.reject]
    assert max(m.index for m in answers) == leader.last_index
    return answers


def test_p3_an_acknowledgement_of_an_earlier_term_commits_nothing(tmp_path: Path) -> None:
    """In pysyncobj, an acknowledgement has no term.

    A delayed one from term 1 therefore counts for other entries in term 3, and a write on two of
    five members is acknowledged.

    Here it is ignored. The write is not acknowledged, and no acknowledged write is lost when both
    of its holders fail.
    """

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        slow, helper, *rest = others_than(cluster, old)
        await put(old, b"before")
        names = {m.name for m in cluster.members}
        stale = await acknowledgements(cluster, old, slow)
        highest = max(m.index for m in stale)
        interim = await another_leader(cluster, old)
        cluster.network.partition(sorted(names - {slow.name}), [slow.name])
        await put(interim, b"between")
        await interim.replica.transfer_leadership(old.number)
        await cluster.wait_for(lambda: old.replica.is_leader, "the old leader leads again")
        cluster.network.partition([old.name, helper.name], sorted(names - {old.name, helper.name}))
        writing = asyncio.create_task(outcome_of(put(old, b"w")))
        await cluster.wait_for(
            lambda: old.commit_index < old.match_of(helper.number) == old.last_index, "the write is on two of five"
        )
        assert old.commit_index < old.last_index <= highest
        assert all(m.term < old.raw.term for m in stale)
        receive(old, *stale)
        await asyncio.sleep(0.1)
        assert not old.match_of(slow.number)
        assert not writing.done()
        await old.crash()
        await helper.crash()
        assert isinstance(await writing, OutcomeUnknown)
        lose_what_is_under_way(cluster)
        cluster.network.heal()
        await cluster.wait_for(lambda: cluster.leader, "a leader of the other three")
        for member in (slow, *rest):
            assert await get(member, b"between") == b"x"
            assert await get(member, b"w") is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, size=5)


def test_p7_bytes_of_an_old_connection_are_not_handled_after_a_new_one(tmp_path: Path) -> None:
    """In pysyncobj, the acceptor keeps the old socket open next to the new one.

    Delayed appends then arrive after newer ones, and truncate the log below what was acknowledged.

    Here a new connection closes the old one, and data that still arrives on that is ignored.
    """

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await put(leader, b"a")
        ends = [s for s in cluster.network.streams() if (s.owner, s.remote) == (leader.name, follower.name)]
        held = record_received(follower, MessageKind.APP)
        for end in ends:
            end._rng = LoseAllUnsynced()  # closing it loses no data in flight
            end.hold()
        await put(leader, b"b")  # commits with the third member; this one's append is stuck
        assert not [m for m in held if m.entries]
        assert any(end._outgoing for end in ends)
        replaced = follower.transport.counters.connections_replaced
        leader.transport.set_peers({})
        leader.peers.members_changed()
        for end in ends:
            end.hold()
        await put_many(leader, "c", 4)
        await cluster.wait_for(lambda: follower.replica.applied_index == leader.replica.applied_index, "all arrived")
        assert follower.transport.counters.connections_replaced > replaced
        last = follower.last_index
        handled = len(held)
        for end in ends:
            end.deliver_due()
        for _ in range(50):
            await asyncio.sleep(0.001)
            assert follower.last_index == last
        assert not [m for m in held[handled:] if m.entries]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_p8_a_partitioned_leader_returns_no_stale_value(tmp_path: Path) -> None:
    """In pysyncobj, reads are local, and a partitioned leader returns stale values for 27 s.

    Here a read waits for a ReadIndex round that a quorum confirms. The leader's clock is stopped in
    this scenario, so that it never notices the partition by itself.
    """

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"k", b"v1")
        old.keep_role()
        isolate(cluster, old)
        new = await another_leader(cluster, old)
        await put(new, b"k", b"v2")
        assert old.raw.role is Role.LEADER
        assert await get(old, b"k", serializable=True) == b"v1"  # a local read may be stale
        reading = asyncio.create_task(outcome_of(get(old, b"k")))
        for _ in range(60):
            await asyncio.sleep(0.5)
            assert await get(new, b"k") == b"v2"
            if reading.done():
                break
        assert known_not_to_have_happened(await reading), reading.result()
        old.release_role()
        cluster.network.heal()
        await cluster.settle()
        assert await get(old, b"k") == b"v2"

    run_scenario(tmp_path, scene)


def fail_to_switch(member: SimReplica) -> list[str]:
    """Make the last step of installing a snapshot fail; return a list that records failures."""
    failures: list[str] = []

    def fault(operation: str, path: str) -> OSError | None:
        if operation != "rename" or not path.endswith("/manifest"):
            return None
        failures.append(path)
        return OSError(5, "I/O")

    member.disk.fault = fault
    return failures


def test_p11_a_failed_snapshot_does_not_acknowledge_an_old_tail(tmp_path: Path) -> None:
    """In pysyncobj, a snapshot that cannot be loaded is acknowledged with the last index of the old
    log. The leader counts the old tail as a copy, and acknowledges a write that only it has.

    Here the member stops and acknowledges nothing. The write commits only when the member has
    restarted and stored it, and then survives the loss of the leader.
    """

    async def scene(cluster: SimCluster) -> None:
        stale = leader_of(cluster)
        await put(stale, b"before")
        isolate(cluster, stale)
        lengthen(stale, 200)  # longer than everything that the other members will write
        new = await another_leader(cluster, stale)
        (third,) = [m for m in others_than(cluster, new) if m is not stale]
        await put_many(new, "k", 60)
        await new.replica.checkpoint()
        await cluster.wait_for(lambda: third.replica.applied_index == new.replica.applied_index, "the third has all")

        failures = fail_to_switch(stale)
        lose_what_is_under_way(cluster)
        cluster.network.partition([new.name, stale.name], [third.name])
        before = new.last_index
        writing = asyncio.create_task(outcome_of(put(new, b"w")))
        await cluster.wait_for(lambda: failures, "the snapshot has failed")
        await asyncio.sleep(0.2)
        assert stale.log.last_index() > new.last_index > before
        assert new.match_of(stale.number) < new.commit_index == before
        assert not writing.done() or known_not_to_have_happened(writing.result())
        assert isinstance(stale.stopped_by, DiskFailed)
        stale.disk.fault = None
        await stale.crash()
        await stale.start()
        await cluster.wait_for(lambda: new.commit_index > before, "the write is committed")
        assert stale.log.last_index() > before
        await writing
        await new.crash()
        lose_what_is_under_way(cluster)
        cluster.network.heal()
        await cluster.wait_for(lambda: stale.replica.is_leader, "the one that has it leads")
        assert await get(third, b"w") == b"x"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
