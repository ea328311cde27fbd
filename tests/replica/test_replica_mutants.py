"""Tests for gaps in the invariant tests that mutation testing revealed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.pb import rpc_pb2
from dqlite_py.raft import Message, MessageKind
from dqlite_py.raft.election import TRANSFER_CONTEXT
from dqlite_py.replica.apply.applier import EntryApplier
from dqlite_py.replica.core.read_index import ReadBarrier
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.sqlite.database import CheckpointResult
from dqlite_py.replica.storage.database_set import require_base_index_committed
from dqlite_py.replica.storage.hosted_database import SpeculativeBatch
from tests.kit.simulation.cluster import SMALL_STORAGE, SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.loop import SimClock
from tests.kit.simulation.scenarios import (
    LoseAllUnsynced,
    assert_identical,
    isolate,
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
    slow_down,
    version_of,
)


async def leave_behind(cluster: SimCluster) -> SimReplica:
    """Crash a follower and let the leader trim its log beyond it."""
    leader = leader_of(cluster)
    behind = others_than(cluster, leader)[0]
    await behind.crash()
    await put_many(leader, "k", 60)
    await leader.replica.checkpoint()
    assert leader.first_index > behind.replica.applied_index + 1
    return behind


def test_a_commit_index_one_below_the_base_is_refused() -> None:
    datadir = DataDir.open(SimulatedDisk(random.Random(1)), "/d")
    require_base_index_committed(datadir, "etcd", 8, 8)
    with pytest.raises(CorruptFile, match=r"entry 7, .*etcd .*entry 8"):
        require_base_index_committed(datadir, "etcd", 8, 7)


def test_injection_is_skipped_only_for_the_exact_term_and_index(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        hosted = leader_of(cluster).hosted[0]
        own = SpeculativeBatch(3, 100, hosted.db.position(), b"", hosted.batch_number)
        hosted.speculation.append(own)
        try:
            assert hosted.commit_speculative_batch(4, 100) is None
            assert hosted.commit_speculative_batch(3, 101) is None
            assert list(hosted.speculation) == [own]
        finally:
            hosted.speculation.clear()

    run_scenario(tmp_path, scene)


def test_an_incomplete_checkpoint_moves_neither_the_base_nor_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "before", 40)
        await leader.replica.checkpoint()
        (hosted,) = leader.hosted
        checkpoint = hosted.db.checkpoint
        started = []

        def pinned(**options: Any) -> CheckpointResult:
            """Report an incomplete checkpoint, as a reader on an old snapshot would cause."""
            started.append(1)
            found = checkpoint(**options)
            return CheckpointResult(False, found.frames)

        hosted.db.checkpoint = pinned  # type: ignore[method-assign]
        kept = hosted.base_index, leader.first_index, leader.trims
        await put_many(leader, "after", 60)
        await cluster.wait_for(lambda: len(started) > 1, "several attempts")
        assert kept == (hosted.base_index, leader.first_index, leader.trims)
        hosted.db.checkpoint = checkpoint  # type: ignore[method-assign]
        await leader.replica.checkpoint()
        assert leader.first_index > kept[1]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_slow_installation_is_not_acknowledged_early(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        acknowledged: list[int] = []

        def observe(operation: str, path: str) -> OSError | None:
            if operation == "rename" and path.startswith(f"{behind.path}/manifest"):
                acknowledged.append(leader.match_of(behind.number))
            return None

        behind.disk.fault = observe
        await behind.start()
        slow_down(behind, "files", 0.3)  # much longer than a message takes
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot arrived")
        await assert_identical(cluster)
        assert acknowledged
        assert acknowledged[0] < behind.first_index - 1

    run_scenario(tmp_path, scene)


def test_frames_applied_during_a_copy_are_not_in_the_copy(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        undo = slow_down(leader, "checkpoint", 0.1)  # between the choice of the index and the copy
        await behind.start()
        number = 0
        while not behind.snapshots_received:
            await put(leader, b"meanwhile", str(number).encode())
            await asyncio.sleep(0.005)
            number += 1
        undo()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_read_barrier_does_not_release_results_that_depend_on_an_uncommitted_batch(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k", b"old")
        for member in others_than(cluster, leader):
            slow_down(member, "raft-log", 0.2)  # heartbeats are acknowledged long before appends
        writing = asyncio.create_task(put(leader, b"k", b"new"))
        (hosted,) = leader.hosted
        await cluster.wait_for(lambda: len(hosted.speculation) == 1, "a batch in flight")
        unequal = rpc_pb2.Compare(key=b"k", target=rpc_pb2.Compare.VALUE, value=b"old")
        change = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"k"))
        request = rpc_pb2.TxnRequest(compare=[unequal], success=[change])
        below = hosted.batch_number
        # Fewer would wait for the previous batch.
        crowd = cluster.limits.min_pipelined_batch_commands
        comparing = [asyncio.ensure_future(leader.kv.txn(request)) for _ in range(crowd)]
        await cluster.wait_for(lambda: hosted.batch_number > below, "they run on top of it")
        assert not writing.done()
        await asyncio.wait(comparing, return_when=asyncio.FIRST_COMPLETED)
        assert writing.done()
        assert not any([(await each).succeeded for each in comparing])

    run_scenario(tmp_path, scene)


def test_a_batch_has_its_number_before_readers_can_see_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        (hosted,) = leader.hosted
        execute, numbers = hosted.db.execute_batch, []

        def observed(*args: Any, **options: Any) -> Any:
            numbers.append(hosted.batch_number)
            return execute(*args, **options)

        before = hosted.batch_number
        hosted.db.execute_batch = observed  # type: ignore[method-assign]
        await put(leader, b"k")
        assert numbers == [before + 1]

    run_scenario(tmp_path, scene)


def test_a_read_waits_until_a_round_started_after_it_is_applied() -> None:
    async def scene() -> None:
        begun: list[bytes] = []
        applied: list[tuple[int, Callable[[], None]]] = []
        barrier = ReadBarrier(
            SimClock(asyncio.get_running_loop()),
            prefix=b"p",
            timeout_s=5.0,
            max_waiting=100,
            begin=begun.append,
            when_applied=lambda index, callback: applied.append((index, callback)),
        )
        answered: list[str] = []
        barrier.join(lambda _: answered.append("early"))
        await asyncio.sleep(0)
        assert len(begun) == 1
        barrier.join(lambda _: answered.append("late"))
        barrier.on_read_confirmed(begun[0], 7)
        assert answered == []
        (index, callback) = applied.pop()
        assert index == 7
        callback()
        assert answered == ["early"]
        assert len(begun) == 2
        barrier.on_read_confirmed(begun[1], 8)
        applied.pop()[1]()
        assert answered == ["early", "late"]

    asyncio.run(scene())


def test_nothing_is_committed_before_the_followers_disks_have_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for member in others_than(cluster, leader):
            slow_down(member, "raft-log", 0.2)
        writing = asyncio.create_task(put(leader, b"k"))
        await asyncio.sleep(0.15)
        assert leader.last_index > leader.commit_index
        assert not writing.done()
        await writing

    run_scenario(tmp_path, scene)


def test_a_vote_in_an_already_known_term_survives_a_power_cut(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        voter, candidate = others_than(cluster, leader)
        isolate(cluster, voter)
        raw, driver = voter.raw, voter.driver
        vote_request = Message(MessageKind.VOTE, to=voter.number, term=raw.term + 1, context=TRANSFER_CONTEXT)
        driver.step(replace(vote_request, from_=leader.number))  # its log is too short
        driver.process_outputs()
        await asyncio.sleep(0.05)
        assert (raw.term, raw.vote) == (vote_request.term, 0)
        driver.step(replace(vote_request, from_=candidate.number, log_term=vote_request.term, index=1000))
        driver.process_outputs()
        assert raw.vote == candidate.number
        await asyncio.sleep(0.05)
        await voter.crash()
        manifest = manifests.load(voter.disk, voter.path)
        assert manifest is not None
        storage = RaftStorage.open(voter.disk, f"{voter.path}/raft", manifest, SMALL_STORAGE)
        hard_state, _ = storage.initial_state()
        storage.close()
        assert (hard_state.term, hard_state.vote) == (vote_request.term, candidate.number)

    run_scenario(tmp_path, scene)


def test_a_new_database_survives_a_power_cut(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")  # the database exists but was never checkpointed
        for member in cluster.members:
            await cluster.wait_for(lambda m=member: m.primary is not None, "it has that")
            member.disk._random = LoseAllUnsynced()
            await member.crash()
            member.disk._random = random.Random(1)
        await assert_identical(cluster)
        assert await version_of(leader_of(cluster), b"k") == 1

    run_scenario(tmp_path, scene)


def test_a_snapshot_that_cannot_be_installed_is_never_acknowledged(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)

        def fault(operation: str, path: str) -> OSError | None:
            switches = operation == "rename" and path.startswith(f"{behind.path}/manifest")
            return OSError(5, "I/O") if switches else None

        behind.disk.fault = fault
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot arrived")
        await asyncio.sleep(0.5)
        sent = leader.snapshots.retention_index
        assert sent is not None
        assert leader.match_of(behind.number) < sent
        assert isinstance(behind.stopped_by, DiskFailed)
        behind.disk.fault = None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_the_primary_database_is_created_once_despite_reentrant_role_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    progressed = EntryApplier.request_checkpoint_and_throttle

    async def after_a_tick(applier: EntryApplier) -> None:
        if applier._databases.primary is None:
            applier._driver.tick()  # the next processing of outputs checks the role
        await progressed(applier)

    monkeypatch.setattr(EntryApplier, "request_checkpoint_and_throttle", after_a_tick)

    async def scene(cluster: SimCluster) -> None:
        await put(leader_of(cluster), b"k")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
