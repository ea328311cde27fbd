"""Members catch up on disks without room for a second copy, or say what they lack."""

from __future__ import annotations

import asyncio
import random
import re
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from dqlite_py.cluster import reset
from dqlite_py.errors import DqliteError, PeerFailed, StartRefused
from dqlite_py.replica.apply import space_monitor
from dqlite_py.replica.copy import page_reuse
from dqlite_py.replica.copy.snapshot_format import encode_header
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.discard_marker import MARKER_FILE
from dqlite_py.replica.witness import WitnessLogLimits
from tests.kit.simulation.cluster import SMALL_STORAGE
from tests.kit.simulation.disk import PowerCut, no_space
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    diagnoses,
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
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute
from tests.kit.simulation.witness import SimWitnessCluster
from tests.replica.catch_up_scenes import DATA_BYTES, LIMITS, fill, leave_behind, start_overwriting, trim_logs

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def several_windows(monkeypatch):
    monkeypatch.setattr(page_reuse, "DIGEST_WINDOW_BYTES", 256 << 10)


def blocking_delays(member):
    return [delay for delay in member.replica.stats.catch_up_delays() if delay.is_blocked]


def warnings_with(member, text):
    return [line for line in member.warnings if text in line]


@asynccontextmanager
async def writing(cluster):
    """Put keys during the block, and afterwards require each acknowledged one on every member."""
    acknowledged = []

    async def write():
        for number in range(2000):
            with suppress(DqliteError, PowerCut, TimeoutError):
                if cluster.leader is not None:
                    async with asyncio.timeout(2.0):
                        await put(cluster.leader, b"load%d" % number)
                    acknowledged.append(b"load%d" % number)
            await asyncio.sleep(0.05)

    task = asyncio.create_task(write())
    yield
    task.cancel()
    await asyncio.wait([task])
    await assert_identical(cluster)
    assert acknowledged
    assert all([await get(leader_of(cluster), key) for key in acknowledged])


@pytest.mark.core
def test_two_of_three_half_full_members_regain_their_quorum(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        leader, behind = leader_of(cluster), await leave_behind(cluster)
        await others_than(cluster, leader)[0].crash()
        sent = leader.replica.stats.peer_counters()[behind.number]
        before_bytes = sent.bytes_sent
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received and cluster.leader, "a quorum")
        await put(behind, b"resumed")
        assert sent.bytes_sent - before_bytes < DATA_BYTES / 10  # the overwritten file supplied the other pages
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


def catch_up_with_crash(folder, kind, victim, step, seed):
    """Crash the sender or the receiver at one disk operation of the receiver. Return the number of operations."""
    rng, steps = random.Random(f"{seed}/{step}"), []

    async def scene(cluster):
        if kind == "replica":
            await settle_follower(cluster, await join(cluster, leader_of(cluster), read_replica=True))
            await asyncio.sleep(80.0)  # the leader retains its log for a new member
        await fill(cluster, 0.8 if kind == "joiner" else 0.7)
        sender = leader_of(cluster)
        receiver = await (join(cluster, sender) if kind == "joiner" else leave_behind(cluster))
        if not receiver.up:
            await receiver.start()
        slow_down(receiver, "files", 0.03)
        first = receiver.disk.changes
        async with writing(cluster):
            if step is not None:
                receiver.disk.cut_power_at = first + step if victim == "receiver" else None
                await cluster.wait_for(lambda: receiver.disk.changes > first + step, "that step")
                crashed = receiver if victim == "receiver" else sender
                await crashed.crash(killed=rng.random() < 0.5)
                await asyncio.sleep(rng.choice((0.1, 3.0)))
                await crashed.start()
            goal = sender.raw.commit
            await cluster.wait_for(lambda: receiver.replica.applied_index > goal, "the catch-up")
            steps.append(receiver.disk.changes - first)
        assert kind == "joiner" or warnings_with(receiver, "overwriting")

    folder.mkdir()
    print(f"seed {seed}, step {step}")
    run_scenario(folder, scene, seed=seed, size=1 if kind == "replica" else 3, limits=LIMITS)
    return steps[0]


@pytest.mark.parametrize("victim", ["receiver", "sender"])
@pytest.mark.parametrize("kind", ["voter", "joiner", "replica"])
@pytest.mark.parametrize(("seed", "stride"), [(1, 20), pytest.param(2, 1, marks=pytest.mark.long)])
@pytest.mark.sampled
def test_a_member_catches_up_under_load_after_a_crash_at_any_step(tmp_path, seed, stride, kind, victim):
    count = catch_up_with_crash(tmp_path / "whole", kind, victim, None, seed)
    assert count > 30
    for step in range(random.Random(f"{seed}{kind}").randrange(stride), count, stride):
        catch_up_with_crash(tmp_path / str(step), kind, victim, step, seed)


def test_the_sender_needs_space_only_for_pages_that_change(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        leader = leader_of(cluster)
        joiner = await join(cluster, leader)
        slow_down(joiner, "files", 0.5)
        stage = await cluster.wait_for(lambda: leader.stage, "a stage")
        before_bytes = leader.disk.used_bytes()
        await trim_logs(cluster, "meanwhile")
        assert 0 < leader.disk.used_bytes() - before_bytes < SMALL_STORAGE.segment_bytes + DATA_BYTES / 20
        await cluster.wait_for(lambda: joiner.snapshots_received, "a snapshot")
        assert leader.stage is stage
        await cluster.wait_for(lambda: not stage.frozen.is_intact, "the end of the stage", 15.0)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("seed", range(4))
def test_open_copies_keep_their_content_while_the_database_changes_shrinks_and_is_dropped(tmp_path, seed):
    async def content(copy):
        return b"".join([chunk async for chunk in copy.chunks()])

    async def scene(cluster):
        rng, (member,), copies = random.Random(seed), cluster.members, []
        await member.replica.databases.create(NAME)
        await execute(member, "CREATE TABLE t(a)")
        for _ in range(80):
            blob, rows = f"x'{rng.randbytes(rng.randrange(9000)).hex()}'", f"rowid % 3 = {rng.randrange(3)}"
            changes = f"UPDATE t SET a = {blob} WHERE {rows}", f"DELETE FROM t WHERE {rows}", "VACUUM"
            await execute(member, rng.choice((*changes, *[f"INSERT INTO t VALUES({blob})"] * 3)))
            if rng.random() < 0.4:
                await member.replica.checkpoint()
            if len(copies) == 2 and rng.random() < 0.1:
                copies.pop(rng.randrange(2))[0].close()
            if len(copies) < 2:
                copy = await member.replica.databases.copy(NAME)
                copies.append((copy, member.disk.read(member.hosted[1].db.path)[: copy.size_bytes]))
            assert all([await content(copy) == image for copy, image in copies])
        await member.replica.databases.drop(NAME)
        await asyncio.sleep(1.0)
        assert all([await content(copy) == image for copy, image in copies])

    run_scenario(tmp_path, scene, seed=seed, size=1, kind=SqlCluster)


@pytest.mark.parametrize("is_replica", [False, True])
def test_a_receiver_without_space_is_reported_before_any_work_and_retried_at_once(tmp_path, is_replica):
    async def scene(cluster):
        await fill(cluster)
        leader = leader_of(cluster)
        joiner = await join(cluster, leader, read_replica=is_replica)
        joiner.disk.free = 1 << 20
        await asyncio.sleep(30.0)
        assert leader.snapshots._use is None
        for member in cluster.members:
            (delay,) = blocking_delays(member)
            assert delay[:2] == (joiner.number, Cause.RECEIVER_SPACE)
            assert "0.5 MiB" in delay.remedy
            assert len(warnings_with(member, delay.remedy)) == (member in (leader, joiner))
        assert joiner.replica.why_not_ready().remedy == delay.remedy
        joiner.disk.free += 1 << 19
        await cluster.wait_for(lambda: joiner.snapshots_received, "a snapshot", 3.0)
        await asyncio.sleep(3.0)
        assert not any(member.replica.stats.catch_up_delays() for member in cluster.members)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_freeing_the_advised_amount_leaves_a_new_member_above_its_floors(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        joiner = await join(cluster, leader_of(cluster))
        joiner.disk.capacity = 1 << 20
        await cluster.wait_for(lambda: blocking_delays(joiner), "a report")
        advised_mib = float(re.search(r"([\d.]+) MiB", blocking_delays(joiner)[0].remedy)[1])
        floors = joiner.parts.measure_space().floors
        joiner.disk.capacity += int(advised_mib * (1 << 20))
        await cluster.wait_for(lambda: joiner.snapshots_received, "a snapshot")
        await asyncio.sleep(3.0)
        assert joiner.parts.measure_space().available_bytes > floors.sql_bytes

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_member_keeps_its_databases_if_the_snapshot_would_not_fit_in_their_place(tmp_path):
    async def scene(cluster):
        await put(leader_of(cluster), b"old")
        await trim_logs(cluster, "first")
        behind = await leave_behind(cluster)
        await put_many(leader_of(cluster), "data", 4, 100_000)
        behind.disk.free = 100_000
        await behind.start()
        await cluster.wait_for(lambda: blocking_delays(leader_of(cluster)), "a report")
        assert await get(behind, b"old", serializable=True) == b"x"

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("full", ["leader", "all"])
def test_a_sender_without_space_is_reported_and_lets_another_leader_try(tmp_path, full):
    async def scene(cluster):
        leader, behind = leader_of(cluster), await leave_behind(cluster)
        for member in [leader] if full == "leader" else others_than(cluster, behind):
            member.disk.fault = lambda operation, path: no_space() if "/staging/" in path else None
        await behind.start()
        restore_speed = slow_down(behind, "files", 1.0)
        await cluster.wait_for(lambda: leader.stage, "a stage")
        await trim_logs(cluster, "meanwhile")
        await cluster.wait_for(lambda: blocking_delays(leader), "a report")
        assert blocking_delays(leader)[0][:2] == (behind.number, Cause.SENDER)
        await cluster.wait_for(lambda: cluster.leader not in (None, leader), "another leader")
        restore_speed()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_member_without_databases_votes_but_never_leads_or_becomes_a_new_cluster(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        leader, behind = leader_of(cluster), await leave_behind(cluster)
        await start_overwriting(cluster, behind)
        await leader.crash()
        await behind.crash()
        with pytest.raises(StartRefused, match="snapshot"):
            reset.read_surviving_member_state(DataDir.open(behind.disk, behind.path), behind.disk)
        behind.disk.kill()
        isolate(cluster, behind)
        await behind.start()
        await asyncio.sleep(10.0)
        assert not behind.raw.is_promotable()
        assert "--cluster-reset" not in behind.replica.why_not_ready().remedy
        cluster.network.heal()
        await cluster.wait_for(lambda: cluster.leader, "a leader that needs this member's vote")
        assert await get(behind, b"missed29")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_leader_with_a_longer_log_and_an_old_commit_index_completes_the_overwrite(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        leader = leader_of(cluster)
        other, behind = others_than(cluster, leader)
        other.disk.capacity = 0  # it would checkpoint early otherwise
        await put_many(leader, "seen", 3, 20)
        await asyncio.sleep(5.0)
        await behind.crash()
        await put_many(leader, "missed", 22, 20)
        await other.crash()
        await leader.replica.checkpoint()
        await start_overwriting(cluster, behind)
        await leader.crash()
        await other.start()
        assert other.raw.commit <= behind.raw.last_index
        await cluster.wait_for(lambda: cluster.leader, "a working leader")
        assert await get(behind, b"missed21")

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_server_keeps_the_databases_from_which_the_witness_could_update_it(tmp_path):
    async def scene(cluster):
        await fill(cluster)
        leader, behind = leader_of(cluster), await leave_behind(cluster)
        await behind.start()
        (delay,) = await cluster.wait_for(lambda: blocking_delays(leader), "a report")
        assert "witness" in delay.reason
        await leader.crash()
        await cluster.wait_for(lambda: cluster.leader, "a failover")
        assert await get(behind, b"missed29")

    run_scenario(tmp_path, scene, kind=lambda seed, folder, *_: SimWitnessCluster(seed, folder, limits=LIMITS))


def test_a_server_overwrites_the_databases_that_the_witness_can_no_longer_update(tmp_path):
    async def scene(cluster):
        await fill(cluster, 0.7)
        behind = await leave_behind(cluster)
        for _ in range(3):  # the witness samples the size of its log periodically
            await put_many(leader_of(cluster), "more", 4, 10_000)
            await asyncio.sleep(3.0)
        await cluster.wait_for(
            lambda: cluster.witness.witness.raft.log.first_index() > behind.raw.last_index + 1, "a gap"
        )
        await start_overwriting(cluster, behind)
        await assert_identical(cluster)

    tail = WitnessLogLimits(max_bytes=32 << 10)
    run_scenario(
        tmp_path, scene, kind=lambda seed, folder, *_: SimWitnessCluster(seed, folder, limits=LIMITS, tail=tail)
    )


async def damage_follower(cluster):
    await fill(cluster, 0.7)
    victim = others_than(cluster, leader_of(cluster))[0]
    victim.disk.flip(victim.hosted[0].db.path, DATA_BYTES // 2)
    await victim.parts.scrubber.scrub_all()
    return victim


@pytest.mark.parametrize("seed", [0, 1, 2, *(pytest.param(one, marks=pytest.mark.long) for one in range(3, 60))])
def test_a_damaged_file_is_replaced_without_room_for_both(tmp_path, seed):
    async def scene(cluster):
        victim = await damage_follower(cluster)
        slow_down(victim, "files", 0.05)
        async with writing(cluster):
            await cluster.wait_for(lambda: warnings_with(victim, "discarding"), "room for the replacement")
            if seed:
                victim.disk.cut_power_at = step = victim.disk.changes + random.Random(seed).randrange(60)
                await cluster.wait_for(lambda: victim.disk.changes > step, "a power cut")
                await victim.crash()
                await victim.start()
                await victim.replica.wait_ready()
                await victim.parts.scrubber.scrub_all()
            await cluster.wait_for(lambda: victim.primary and not victim.primary.damage.page_numbers, "a repair")

    run_scenario(tmp_path, scene, seed=seed, limits=replace(LIMITS, scrub_bytes_per_s=1 << 30))


def test_one_of_two_servers_keeps_its_damaged_file_and_says_what_it_needs(tmp_path):
    async def scene(cluster):
        victim = await damage_follower(cluster)
        (delay,) = await cluster.wait_for(lambda: blocking_delays(leader_of(cluster)), "a report")
        assert delay[:2] == (victim.number, Cause.REPAIR)
        assert await get(victim, b"data0")
        victim.disk.capacity *= 2
        await cluster.wait_for(lambda: victim.parts.counters.repaired_databases, "a repair", 10.0)

    run_scenario(tmp_path, scene, size=2, limits=replace(LIMITS, scrub_bytes_per_s=1 << 30))


def test_a_follower_that_cannot_write_its_log_is_reported_until_it_can(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        full = others_than(cluster, leader)[0]
        full.disk.fault = lambda operation, _: no_space() if operation == "pwrite" else None
        await put(leader, b"k")
        (delay,) = await cluster.wait_for(lambda: blocking_delays(leader), "a report", 5.0)
        assert delay[:2] == (full.number, Cause.DISK_FULL)
        full.disk.fault = None
        await cluster.wait_for(lambda: not blocking_delays(leader), "the end of the report", 5.0)

    run_scenario(tmp_path, scene)


def test_the_log_is_trimmed_past_a_follower_that_stays_full(tmp_path, monkeypatch):
    monkeypatch.setattr(space_monitor, "_MAX_FULL_S", 10.0)

    async def scene(cluster):
        await cluster.settle()
        leader = leader_of(cluster)
        full = others_than(cluster, leader)[0]
        full.disk.fault = lambda operation, _: no_space() if operation == "pwrite" else None
        await put_many(leader, "missed", 5)
        needed_index = leader.match_of(full.number) + 1
        await asyncio.sleep(8.0)
        assert leader.first_index <= needed_index
        await cluster.wait_for(lambda: leader.first_index > needed_index, "a trim", 30.0)
        full.disk.fault = None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=LIMITS)


async def isolated_follower_and_newer_header(cluster):
    """Return a follower whose disk would block SQL writes with a second copy, and the header of a newer snapshot."""
    await cluster.settle()
    leader = leader_of(cluster)
    follower = others_than(cluster, leader)[0]
    isolate(cluster, follower)
    await put(leader, b"missed")
    leader.want_snapshot()
    stage = await cluster.wait_for(lambda: leader.stage, "a stage")
    follower.disk.free = SMALLEST_FLOORS.sql_bytes
    return follower, encode_header(stage.header)


def test_a_server_keeps_its_databases_while_the_witness_is_unreachable(tmp_path):
    async def scene(cluster):
        behind, header = await isolated_follower_and_newer_header(cluster)
        cluster.network.crash(cluster.witness.name)
        await behind.sink.serve_begin(header)
        assert not behind.replica.has_discarded_databases

    run_scenario(tmp_path, scene, kind=lambda seed, folder, *_: SimWitnessCluster(seed, folder, limits=LIMITS))


def test_a_repeated_request_discards_the_databases_only_once(tmp_path):
    async def scene(cluster):
        follower, header = await isolated_follower_and_newer_header(cluster)
        await asyncio.gather(follower.sink.serve_begin(header), follower.sink.serve_begin(header))
        assert follower.replica.has_discarded_databases
        assert len(warnings_with(follower, "overwriting")) == 1

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_member_keeps_databases_that_are_as_new_as_the_snapshot(tmp_path):
    async def scene(cluster):
        follower, header = await isolated_follower_and_newer_header(cluster)
        await cluster.settle()
        await follower.sink.serve_begin(header)
        assert await get(follower, b"missed", serializable=True) == b"x"

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_member_keeps_its_databases_if_its_log_catches_up_just_before_the_discard(tmp_path):
    async def scene(cluster):
        follower, header = await isolated_follower_and_newer_header(cluster)
        async with follower.parts.checkpointer.lock:  # the discard waits for it
            beginning = asyncio.create_task(outcome_of(follower.sink.serve_begin(header)))
            await asyncio.sleep(0.1)
            await cluster.settle()
        assert isinstance(await beginning, PeerFailed)
        assert not any(path.endswith(MARKER_FILE) for path in follower.disk.files())
        assert await get(follower, b"missed", serializable=True) == b"x"

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_sender_without_space_is_not_blamed_for_a_member_that_has_stopped(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        stopped = await join(cluster, leader)
        stopped.disk.free = 0
        await cluster.wait_for(lambda: blocking_delays(leader), "a refused offer")
        await stopped.crash()
        await asyncio.sleep(10.0)
        leader.disk.fault = lambda _, path: no_space() if "/staging/" in path else None
        waiting = await join(cluster, leader, read_replica=True)
        slow_down(waiting, "files", 1.0)
        await cluster.wait_for(lambda: leader.stage, "a stage")
        await put(leader, b"meanwhile")
        await leader.replica.checkpoint()
        await cluster.wait_for(lambda: blocking_delays(leader), "a report")
        assert diagnoses(leader) == {(waiting.number, Cause.SENDER)}

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)
