"""Multi-part transactions commit atomically on every member, whatever happens between parts."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import NotLeader, RequestTooLarge
from dqlite_py.raft import ConfChangeV2, ProposalDropped
from dqlite_py.replica.core.entries import encode_transaction_abort
from dqlite_py.replica.storage.database_set import write_file_durably
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    LateResultWorker,
    assert_identical,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    settle_follower,
)
from tests.replica.multi_part_scenes import (
    KIB,
    LIMITS,
    ROWS,
    UPDATE,
    deafen_after_snapshot,
    fill_database,
    kinds,
    parts_files,
    parts_in,
    pending_part_count,
    play,
    update_begun,
)
from tests.replica.user_databases import hosted_by, write

pytestmark = pytest.mark.ci


@pytest.mark.core
def test_a_multi_part_transaction_is_atomic_on_every_member(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        seen = set()

        async def watch(member: SimReplica) -> None:
            while True:
                seen.add(tuple(await kinds(member)))
                await asyncio.sleep(0.0002)

        watching = [asyncio.create_task(watch(member)) for member in cluster.members]
        await write(leader, "app", UPDATE)
        await cluster.settle()
        await asyncio.sleep(0.1)
        for task in watching:
            task.cancel()
        assert seen == {("old",), ("new",)}
        last = parts_in(leader)[-1]
        assert last.number + 1 == last.total > 10
        await write(leader, "app", "DELETE FROM t WHERE a > 1")
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_the_log_is_retained_from_the_first_part_until_the_checkpoint(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        for member in cluster.members:
            await member.replica.checkpoint()
        before = leader.last_index
        async with AsyncExitStack() as stack:
            for member in cluster.members:  # no checkpoint can run
                await stack.enter_async_context(member.parts.checkpointer.lock)
            await write(leader, "app", UPDATE)
            await cluster.settle()
            found = {hosted_by(member, "app").first_needed_log_index for member in cluster.members}
            assert found == {before + 1}

    play(tmp_path, scene)


def test_writes_do_not_wait_for_the_checkpoint_of_a_large_transaction(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        await write(leader, "app", UPDATE)
        app, stands_still_s = hosted_by(leader, "app"), 30.0
        app.checkpoint_worker = LateResultWorker(app.checkpoint_worker, stands_still_s)
        checkpointing = asyncio.ensure_future(leader.replica.checkpoint())
        async with asyncio.timeout(stands_still_s / 10):
            for number in range(5):
                await asyncio.sleep(0.1)
                await put(leader, b"k")
                await write(leader, "app", f"DELETE FROM t WHERE a = {number}")
        assert not checkpointing.done()
        await checkpointing
        await assert_identical(cluster)

    play(tmp_path, scene, limits=replace(LIMITS, wal_soft_limit_bytes=32 * KIB))


def test_consecutive_large_transactions_keep_the_wal_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each commits before the previous one is checkpointed, and is too large to move at once."""
    monkeypatch.setattr("dqlite_py.vfs.frames._MAX_MOVED_FRAMES", 50)

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        app = hosted_by(leader, "app").db
        for _ in range(10):
            await write(leader, "app", UPDATE)
            # Each transaction has two pages per row.
            assert len(app._wal.page_images) <= 3 * 2 * ROWS
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_snapshot_replaces_parts_that_were_already_injected(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        isolate(cluster, follower)
        await writing
        await leader.replica.checkpoint()
        for other in others_than(cluster, follower):
            cluster.network.drop_connections(follower.name, other.name)
        cluster.network.heal()
        await cluster.wait_for(lambda: follower.snapshots_received, "the snapshot")
        await settle_follower(cluster, follower)
        await write(leader, "app", UPDATE)
        await settle_follower(cluster, follower)
        await assert_identical(cluster)

    play(tmp_path, scene, limits=replace(LIMITS, catch_up_entries=0, catch_up_bytes=0))


@pytest.mark.core
def test_a_transaction_without_its_last_part_has_no_effect(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        isolate(cluster, leader)
        assert isinstance(await writing, NotLeader)  # so it may be retried on another member
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not leader else None, "another leader")
        assert await kinds(new) == ["old"]
        assert pending_part_count(follower) == 0
        await write(new, "app", "INSERT INTO t(b) VALUES('more')")
        await assert_identical(cluster)
        for member in cluster.members:
            assert await kinds(member) == ["old", "mor"]

    play(tmp_path, scene)


def test_the_next_leader_commits_a_transaction_whose_parts_it_has(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing = asyncio.create_task(outcome_of(write(leader, "app", UPDATE)))
        while not (speculation := hosted_by(leader, "app").speculation):
            await asyncio.sleep(0.00002)
        last = speculation[-1].index
        while not any(m.raw.log.last == last for m in others_than(cluster, leader)):
            await asyncio.sleep(0.00002)
        await leader.crash()
        writing.cancel()
        new = await cluster.wait_for(lambda: cluster.leader, "another leader")
        assert await kinds(new) == ["new"]
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_member_that_restarts_between_parts_replays_them(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        await follower.driver.persist_commit_index_retrying(follower.replica.applied_index)
        await follower.crash()
        await writing
        await follower.start()
        isolate(cluster, follower)
        await follower.replica.wait_ready()  # the committed parts have been replayed
        assert await kinds(follower) == ["old"]
        cluster.network.heal()
        await settle_follower(cluster, follower)
        assert await kinds(follower) == ["new"]
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_checkpoint_between_the_parts_keeps_them_in_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        isolate(cluster, follower)
        await follower.replica.checkpoint()
        unfinished = hosted_by(follower, "app").partial_indexes
        assert unfinished is not None
        assert follower.first_index <= unfinished[0]
        await follower.crash()
        await writing
        await follower.start()
        cluster.network.heal()
        await settle_follower(cluster, follower)
        assert await kinds(follower) == ["new"]
        await assert_identical(cluster)

    play(tmp_path, scene, limits=replace(LIMITS, catch_up_entries=0, catch_up_bytes=0))


def test_a_transaction_is_rolled_back_if_its_commit_waits_for_a_snapshot(tmp_path: Path) -> None:
    """The client gets an error that means "no effect", and may retry."""

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        behind, *others = others_than(cluster, leader)
        await behind.crash()
        await put_many(leader, "k", 10)
        for member in others:
            await settle_follower(cluster, member)
            await member.replica.checkpoint()
        await leader.replica.checkpoint()
        writing, _ = await update_begun(cluster, leader)
        for member in others[:2]:  # now a quorum needs the member that is behind
            await member.crash()
        assert pending_part_count(leader) or pending_part_count(others[2])
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot")
        assert isinstance(await writing, NotLeader)
        assert await kinds(leader) == ["old"]
        leadership = leader.parts.leadership
        await cluster.wait_for(lambda: not leadership.stopped_pipelines, "the leader to execute again")
        await write(leader, "app", UPDATE)
        await assert_identical(cluster)

    limits = replace(LIMITS, catch_up_entries=0, catch_up_bytes=0)
    play(tmp_path, scene, limits=limits, size=5)


@pytest.mark.parametrize("whole", [False, True])
def test_a_snapshot_between_parts_includes_the_earlier_ones(tmp_path: Path, whole: bool) -> None:
    """The next leader can commit nothing until a member that is far behind has caught up.

    If that leader has the last part, the transaction takes effect on both members, otherwise on
    neither.
    """

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        behind, other = others_than(cluster, leader)
        await behind.crash()
        await put_many(leader, "k", 10)
        await settle_follower(cluster, other)
        for member in (leader, other):
            await member.replica.checkpoint()
        writing, _ = await update_begun(cluster, leader)
        while whole and not hosted_by(leader, "app").speculation:
            await asyncio.sleep(0.00002)
        while whole and other.raw.log.last < hosted_by(leader, "app").speculation[-1].index:
            await asyncio.sleep(0.00002)
        await leader.crash()
        writing.cancel()
        assert pending_part_count(other)
        await behind.start()
        deafen_after_snapshot(cluster, behind)
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot")
        await behind.crash()
        cluster.network.heal()
        received = {path: behind.disk.read(path) for path in parts_files(behind)}
        assert len(received) == 4  # the parts, their base, and two files of checksums
        await behind.start()
        await cluster.wait_for(lambda: cluster.leader, "another leader")
        await settle_follower(cluster, behind)
        assert await kinds(other) == await kinds(behind) == ["new" if whole else "old"]
        await leader.start()
        await write(leader_of(cluster), "app", "INSERT INTO t(b) VALUES('more')")
        for member in cluster.members:
            await settle_follower(cluster, member)
            await member.replica.checkpoint()
        await assert_identical(cluster)
        assert not parts_files(behind)
        for path, content in received.items():  # a power cut may undo one of the removals
            await behind.crash()
            write_file_durably(behind.disk, path, content)
            await behind.start()
            await cluster.settle()
            assert not parts_files(behind)

    limits = replace(LIMITS, catch_up_entries=0, catch_up_bytes=0)
    play(tmp_path, scene, limits=limits)


def test_the_log_may_start_inside_a_checkpointed_transaction(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        await write(leader, "app", UPDATE)
        await cluster.settle()
        member = others_than(cluster, leader)[0]
        await member.replica.checkpoint()
        (first, *_) = parts_in(member)
        assert first.number > 0
        await member.crash()
        await member.start()
        await member.replica.wait_ready()
        assert await kinds(member) == ["new"]
        await assert_identical(cluster)

    play(tmp_path, scene, limits=replace(LIMITS, catch_up_entries=5))


def test_other_requests_proceed_while_parts_replicate(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        putting = asyncio.create_task(put(leader, b"k"))
        assert await get(follower, b"other") is None  # linearizable, from a state between two parts
        assert await kinds(leader) == ["old"]
        assert not writing.done()
        await putting
        assert (await writing) == []
        assert await kinds(leader) == ["new"]
        await leader.replica.databases.drop("app")
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_rejected_membership_change_between_parts_does_not_abort_the_transaction(tmp_path: Path) -> None:
    """etcd-io/raft logs such a change as an empty entry, which followers would take for a new leader's no-op."""

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        with suppress(ProposalDropped):
            leader.raw.propose_conf_change(ConfChangeV2())  # leaves a joint configuration, but there is none
        assert (await writing) == []
        await assert_identical(cluster)
        assert await kinds(follower) == ["new"]

    play(tmp_path, scene)


def test_only_a_few_parts_are_in_flight(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing = asyncio.create_task(write(leader, "app", UPDATE))
        ahead = []
        while not writing.done():
            ahead.append(leader.last_index - leader.replica.applied_index)
            await asyncio.sleep(0.00002)
        assert max(ahead) == LIMITS.max_parts_in_flight < parts_in(leader)[-1].total
        await writing

    play(tmp_path, scene)


def test_a_power_cut_leaves_a_leader_with_some_parts_or_all(tmp_path: Path) -> None:
    """The log is written a few parts at a time, so a single server recovers any prefix of them."""

    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await fill_database(cluster)
        found = []
        for wait_s in (0.0005, 0.001, 0.002, 0.004, 0.05):
            await write(member, "app", "UPDATE t SET b = 'old' || substr(b, 4)")
            before = member.last_index
            writing = asyncio.create_task(outcome_of(write(member, "app", UPDATE)))
            await asyncio.sleep(wait_s)
            answered = writing.done()
            await member.crash()
            writing.cancel()
            await member.start()
            await cluster.wait_for(lambda: cluster.leader, "it leads again")
            (kind,) = await kinds(member)
            assert kind == "new" or not answered
            found.append((kind, member.last_index > before + 1))
        assert {kind for kind, _ in found} == {"old", "new"}
        await assert_identical(cluster)

    play(tmp_path, scene, size=1)


def test_a_transaction_beyond_the_size_limit_is_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        with pytest.raises(RequestTooLarge):
            await write(leader, "app", "UPDATE t SET b = randomblob(10000)")
        assert await kinds(leader) == ["old"]
        await write(leader, "app", UPDATE)
        await assert_identical(cluster)

    limits = replace(LIMITS, max_entry_frames_bytes=64 * KIB, max_transaction_frames_bytes=200 * KIB)
    play(tmp_path, scene, limits=limits)


@pytest.mark.parametrize("delay_s", [0.0, 0.001, 0.01])
def test_the_abort_of_a_transaction_never_follows_the_drop_of_its_database(tmp_path: Path, delay_s: float) -> None:
    """Such an entry would stop every member, also after a restart."""

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, _ = await update_begun(cluster, leader)
        leader._workers.latency_s = lambda _rng, name: 0.005 if name == "app-writer" else 1e-5
        cluster.network.latency_s = lambda *_: 0.02
        leader.leadership.roll_back_speculation(leader.database("app"))  # as for a snapshot that cannot wait
        await asyncio.sleep(delay_s)
        await asyncio.gather(leader.replica.databases.drop("app"), writing, return_exceptions=True)
        await asyncio.sleep(1.0)
        assert [member.stopped_by or member.database("app") for member in cluster.members] == [None] * 3
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_members_skip_an_abort_that_an_older_leader_has_logged_after_the_drop(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        database_id, term = leader.database("app").record.creation_index, leader.replica.term
        await leader.replica.databases.drop("app")
        index = leader.driver.propose(term, encode_transaction_abort(database_id, term))
        leader.driver.schedule_outputs()
        for _ in range(2):  # the second time, the members replay the entry
            await cluster.wait_for(lambda: all(one.replica.applied_index >= index for one in cluster.members), "it")
            await cluster.settle()
            await put(leader_of(cluster), b"key")
            for member in cluster.members:
                await member.crash()
            for member in cluster.members:
                await member.start()
        await cluster.settle()
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_paused_database_aborts_its_transaction_when_it_resumes(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        writing.cancel()
        resume = leader.leadership.pause_batches(leader.database("app"))
        leader.leadership.roll_back_speculation(leader.database("app"))
        await asyncio.sleep(1.0)
        assert follower.database("app").partial_indexes
        resume()
        await cluster.wait_for(lambda: follower.database("app").partial_indexes is None, "the abort")

    play(tmp_path, scene)


def test_an_abort_that_is_refused_during_a_failed_transfer_is_proposed_again(tmp_path: Path) -> None:
    """Without it, no member could trim its log until the next write to this database."""

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        writing, follower = await update_begun(cluster, leader)
        writing.cancel()
        resume = leader.leadership.pause_batches(leader.database("app"))
        leader.leadership.roll_back_speculation(leader.database("app"))
        await asyncio.sleep(1.0)
        (absent,) = (one for one in others_than(cluster, leader) if one is not follower)
        await absent.crash()
        leader.parts.raft.transfer_leader(absent.number)
        resume()
        await cluster.wait_for(lambda: follower.database("app").partial_indexes is None, "the abort", 10.0)
        assert leader_of(cluster) is leader
        await absent.start()
        await assert_identical(cluster)

    play(tmp_path, scene)
