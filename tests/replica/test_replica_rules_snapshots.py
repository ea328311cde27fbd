"""A snapshot has all databases at one index, and is installed in one step.

See invariant "atomic snapshot".
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, LeaderChanged
from dqlite_py.replica.copy.snapshot_receiver import IncomingSnapshot
from dqlite_py.replica.copy.stage import Stage
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    slow_down,
)
from tests.replica.snapshot_scenes import leave_behind

pytestmark = pytest.mark.ci


async def caught_up(cluster: SimCluster, member: SimReplica) -> None:
    await cluster.wait_for(
        lambda: (
            cluster.leader is not None
            and member.primary is not None
            and member.replica.applied_index == cluster.leader.replica.applied_index
        ),
        f"{member.name} caught up",
    )


@pytest.mark.core
def test_a_lagging_member_gets_a_snapshot_and_then_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        revision = leader.kv.revision
        await behind.start()
        await caught_up(cluster, behind)
        assert leader.snapshots.sent_count == behind.snapshots_received == 1
        assert list(behind.parts.counters.snapshots_received) == [leader.replica.member_id]
        assert behind.kv.revision == revision  # derived state is rebuilt from the new tables
        assert behind.generation == 2
        assert behind.disk.exists(f"{behind.path}/db/2")
        assert not behind.disk.exists(f"{behind.path}/db/1")
        await put_many(leader, "later", 3)
        await caught_up(cluster, behind)
        assert leader.snapshots.sent_count == 1
        assert await get(behind, b"later2", serializable=True) is not None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_no_snapshot_is_taken_before_the_log_has_been_replayed(tmp_path: Path) -> None:
    """Found by simulator seed 730074: a torn checkpoint had left newer pages in the file."""

    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await put_many(member, "k", 30)
        committed = member.replica.applied_index
        await member.driver.persist_commit_index_retrying(committed)
        await member.crash()
        await member.start()
        slow_down(member, "-writer", 0.2)
        member.want_snapshot()
        stage = await cluster.wait_for(lambda: member.stage, "a stage")
        assert stage.header.index >= committed

    run_scenario(tmp_path, scene, size=1)


def test_the_databases_are_open_when_the_wait_for_the_replay_ends(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await put_many(member, "k", 30)
        await member.driver.persist_commit_index_retrying(member.replica.applied_index)
        await member.crash()
        await member.start()
        slow_down(member, "-writer", 0.2)
        await member.parts.state_changes.wait_for_replay()
        assert all(hosted.is_open for hosted in member.hosted)

    run_scenario(tmp_path, scene, size=1)


def test_a_joiner_gets_no_snapshot_from_before_it_was_added(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        await behind.start()
        await caught_up(cluster, behind)
        leader = leader_of(cluster)
        staged = leader.snapshots.retention_index
        assert staged is not None  # retained briefly for other members that may need it
        joiner = await join(cluster, leader)
        await caught_up(cluster, joiner)
        assert joiner.first_index - 1 > staged
        assert joiner.number in joiner.raw.conf_state.learners

    run_scenario(tmp_path, scene)


def test_a_member_that_installed_a_snapshot_can_lead(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        await behind.start()
        await caught_up(cluster, behind)
        await leader_of(cluster).replica.transfer_leadership(behind.number)
        await cluster.wait_for(lambda: behind.replica.is_leader, "it leads")
        revision = behind.kv.revision
        answer = await put(behind, b"k0", b"by the newcomer")
        assert answer.header.revision == revision + 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_snapshot_is_taken_sent_and_installed_under_constant_writes(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        done = False

        async def write(client: int) -> None:
            number = 0
            while not done:
                number += 1
                value = random.Random(number).randbytes(900)
                await put(leader, f"{client}/{number}".encode(), value)

        writers = [asyncio.create_task(write(client)) for client in range(4)]
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot")
        await cluster.wait_for(lambda: leader.replica.applied_index - behind.replica.applied_index < 5, "it keeps up")
        done = True
        await asyncio.gather(*writers)
        await assert_identical(cluster)
        assert behind.snapshots_received == 1

    run_scenario(tmp_path, scene)


def test_the_log_is_not_trimmed_beyond_a_snapshot_in_transfer(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        await behind.start()
        quicken = slow_down(behind, "files", 0.2)  # the stream takes seconds
        await cluster.wait_for(lambda: leader.snapshots.retention_index, "a staged snapshot")
        floor = leader.snapshots.retention_index
        assert floor is not None
        for round_number in range(4):
            await put_many(leader, f"during{round_number}/", 20)
            await leader.replica.checkpoint()
            assert leader.first_index <= floor + 1
        assert leader.hosted[0].base_index > floor + 2 * cluster.limits.catch_up_entries
        assert not behind.snapshots_received
        quicken()
        await caught_up(cluster, behind)
        assert leader.snapshots.sent_count == behind.snapshots_received == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_an_interrupted_transfer_resumes_at_its_offset(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        await behind.start()
        slow_down(behind, "files", 0.05)
        written: list[int] = []
        write = behind.sink._write

        def count(incoming: IncomingSnapshot, *chunk: Any) -> None:
            before = (incoming.file_number, incoming.offset)
            write(incoming, *chunk)
            if (incoming.file_number, incoming.offset) != before:
                written.append(len(chunk[-1]))

        behind.sink._write = count  # type: ignore[method-assign]
        await cluster.wait_for(lambda: len(written) >= 2, "the stream's beginning")
        cluster.network.drop_connections(leader.name, behind.name)
        await caught_up(cluster, behind)
        file = f"{behind.path}/db/2/etcd.sqlite"
        assert sum(written) == len(behind.disk.files()[file])  # nothing was sent twice
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_snapshot_is_made_although_a_write_waits_for_its_receiver(tmp_path: Path) -> None:
    """The write needs the receiver's acknowledgement, and a snapshot contains no speculation."""

    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        (other,) = [m for m in others_than(cluster, leader) if m is not behind]
        cluster.network.partition([leader.name, behind.name], [other.name])
        writing = asyncio.create_task(outcome_of(put(leader, b"k")))
        await cluster.wait_for(lambda: leader.last_index > leader.commit_index, "it is proposed")
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot", limit_s=5.0)
        assert isinstance(await writing, LeaderChanged)
        await caught_up(cluster, behind)
        assert await get(behind, b"k") == b"x"  # the entry commits once the receiver has it
        await put(leader, b"later")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_slow_write_is_not_rolled_back_unless_a_snapshot_is_needed(tmp_path: Path) -> None:
    """A checkpoint that can wait must not give the client an unknown outcome."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"before")
        for other in others_than(cluster, leader):
            slow_down(other, "log", 4 * cluster.limits.election_timeout_s)
        writing = asyncio.create_task(put(leader, b"k"))
        await cluster.wait_for(lambda: leader.last_index > leader.commit_index, "it is proposed")
        hosted = leader.primary
        assert hosted is not None
        await leader.parts.checkpointer.drain_database(hosted)
        await writing
        assert leader_of(cluster) is leader
        assert await get(leader, b"k") == b"x"

    run_scenario(tmp_path, scene)


def test_a_chunk_damaged_in_the_stage_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        read = Stage.read
        damaged = 0

        def damage(*arguments: Any) -> bytes:
            nonlocal damaged
            data = bytearray(read(*arguments))
            if damaged < 1:
                damaged += 1
                data[-7] ^= 1  # before the chunk's own checksum is computed
            return bytes(data)

        monkeypatch.setattr(Stage, "read", damage)
        await behind.start()
        await caught_up(cluster, behind)
        assert damaged == 1
        assert behind.snapshots_received == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def install_with_cut(folder: Path, number: int | None) -> SimReplica:
    """Cut a member's power at one disk operation while it receives a snapshot, and restart it.

    In isolation, the member must then have exactly the old state or the new one. Without ``number``
    there is no power cut, and the disk's trace lists all operations.
    """
    folder.mkdir()
    members: list[SimReplica] = []

    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        members.append(behind)
        behind.disk.trace.clear()
        if number is not None:
            behind.disk.cut_power_at = behind.disk.changes + number
        started = await outcome_of(behind.start())
        if started is None:
            await cluster.wait_for(
                lambda: behind.stopped_by is not None or (behind.snapshots_received and not behind.sink.is_installing),
                "the installation or the power cut",
            )
        else:
            assert isinstance(started, PowerCut | DqliteError), started
        if number is not None:
            await behind.crash()
            isolate(cluster, behind)
            await behind.start()
            await behind.replica.wait_ready()
        (check,) = await behind.replica.check_databases()
        assert check.problems == []
        state = await get(behind, b"generation", serializable=True)
        assert state in (b"old", b"new")
        assert (await get(behind, b"k59", serializable=True) is not None) is (state == b"new")
        assert len(behind.disk.listdir(f"{behind.path}/db")) == 1
        await assert_identical(cluster)

    run_scenario(folder, scene)
    return members[0]


def test_a_power_cut_while_installing_leaves_the_old_or_the_new_state(tmp_path: Path) -> None:
    trace = install_with_cut(tmp_path / "whole", None).disk.trace
    switch = next(number for number, line in enumerate(trace) if line.endswith("/manifest"))
    removal = next(number for number, line in enumerate(trace) if line.startswith("rmtree") and line.endswith("/db/1"))
    assert switch < removal
    for number in (*range(0, switch - 5, 8), *range(switch - 5, removal + 2)):
        install_with_cut(tmp_path / str(number), number)


@pytest.mark.core
def test_a_snapshot_is_acknowledged_only_when_it_is_installed(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await leave_behind(cluster)
        leader = leader_of(cluster)
        acknowledged: list[int] = []

        def observe(operation: str, path: str) -> OSError | None:
            if operation == "rename" and path == f"{behind.path}/manifest":
                acknowledged.append(leader.match_of(behind.number))
            return None

        behind.disk.fault = observe
        await behind.start()
        for worker in ("files", "raft-log"):
            slow_down(behind, worker, 0.02)  # time enough for an early acknowledgement to arrive
        await caught_up(cluster, behind)
        assert acknowledged
        assert acknowledged[0] < behind.first_index - 1

    run_scenario(tmp_path, scene)
