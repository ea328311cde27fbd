"""Commit time stamps (invariant "monotonic commit time"), and the log archiver's interface."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import DqliteError, InvariantBroken, NewerFormat
from dqlite_py.raft import EntryKind, LogCompacted
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.entries import CommitStamp, FramesEntry
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    isolate,
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.wall_clocks import NEXT_PING_S, set_clock, true_s

YEAR_2099_S = 2.4e9
WITHOUT_TAIL = replace(SMALL_LIMITS, catch_up_entries=0)
CONTENTS = (
    entries.encode_frames(7, 2, 5, b"note", b"frames"),
    entries.encode_frames(7, 2, 5, b"", b"frames", deltas=True),
    entries.encode_transaction_part(FramesEntry(7, 2, 5, b"note", b"frames"), 1, 2),
    entries.encode_transaction_abort(7, 2),
    entries.encode_create_database("shop", 512, bytes(512), 99),
    entries.encode_create_database("shop", 512, bytes(512)),
    entries.encode_drop_database(7),
    entries.encode_quota(7, 99),
)


def stamps_in(member: SimReplica) -> list[CommitStamp | None]:
    """Return the stamps of the entries with content in a member's log."""
    log = member.log
    found = log.entries(log.first_index(), log.last_index() + 1, 1 << 30)
    return [entries.stamp_of(e.data) for e in found if e.kind is EntryKind.NORMAL and e.data]


async def write(cluster: SimCluster) -> CommitStamp | None:
    """Put a key through the leader, and return the stamp of that entry."""
    leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
    await put(leader, b"key", str(true_s()).encode())
    await leader.replica.wait_applied_and_durable()
    (entry,) = leader.replica.applied_entries_after(leader.replica.applied_index - 1, 1)
    return entries.stamp_of(entry.data)


async def stamped_write(cluster: SimCluster) -> CommitStamp:
    stamp = await write(cluster)
    assert stamp is not None
    return stamp


def current(error_s: float = 0.0, *, is_stepped: bool = False) -> tuple[object, ...]:
    """Return the expected value of a reliable stamp just made by clocks with this error."""
    return pytest.approx(true_s() + error_s, abs=0.1), True, is_stepped


async def set_all_clocks(cluster: SimCluster, error_s: float) -> None:
    for member in cluster.members:
        set_clock(member, error_s)
    await asyncio.sleep(NEXT_PING_S)


async def move_leader(cluster: SimCluster, target: SimReplica | None = None) -> None:
    leader = leader_of(cluster)
    target = target or others_than(cluster, leader)[0]
    await leader.replica.transfer_leadership(target.number)
    await cluster.wait_for(lambda: cluster.leader is target, "the new leader")


# --- the format -----------------------------------------------------------------------------------
@pytest.mark.parametrize("data", CONTENTS, ids=range(len(CONTENTS)))
def test_a_stamp_changes_neither_the_content_nor_the_database(data: bytes) -> None:
    assert entries.stamp_of(data) is None
    for flags in ((True, False), (False, True)):
        stamped = entries.with_stamp(data, 1_700_000_000_123_456, *flags)
        assert entries.stamp_of(stamped) == (1_700_000_000.123456, *flags)
        assert entries.decode(stamped) == entries.decode(data)
        assert entries.database_id_of(stamped) == entries.database_id_of(data)


def test_a_truncated_stamp_and_a_newer_one_are_refused() -> None:
    stamped = entries.with_stamp(entries.encode_drop_database(7), 1, True, False)
    for length in range(1, len(stamped)):
        with pytest.raises(InvariantBroken):
            entries.decode(stamped[:length])
    with pytest.raises(NewerFormat):
        entries.decode(stamped[:1] + b"\x05" + stamped[2:])


# --- the value of a stamp -------------------------------------------------------------------------
@pytest.mark.parametrize("size", [1, 3])
def test_a_new_cluster_has_reliable_stamps_from_its_first_entry(tmp_path: Path, size: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        assert await write(cluster) == current()
        assert set(map(type, stamps := stamps_in(leader_of(cluster)))) == {CommitStamp}
        assert all(stamp and stamp.is_reliable and not stamp.follows_clock_step for stamp in stamps)

    run_scenario(tmp_path, scene, size=size)


def test_stamps_wait_for_a_clock_that_went_back_a_little_across_leaders(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        before = await stamped_write(cluster)
        for member in cluster.members:
            set_clock(member, -0.9)
        await move_leader(cluster)
        assert true_s() - 0.9 < before.unix_s
        assert (await stamped_write(cluster)).unix_s >= before.unix_s

    run_scenario(tmp_path, scene)


def test_the_first_stamp_after_a_step_is_marked_in_both_directions(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        for error_s in (YEAR_2099_S, 0.0):
            await set_all_clocks(cluster, error_s)
            assert await write(cluster) == current(error_s, is_stepped=True)
            assert await write(cluster) == current(error_s)
        await asyncio.sleep(1.0)
        await move_leader(cluster)
        assert await write(cluster) == current()  # the step has been marked already

    run_scenario(tmp_path, scene)


def test_a_new_leader_marks_a_step_that_no_committed_entry_has_marked(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        first = leader_of(cluster)
        await set_all_clocks(cluster, 100.0)
        isolate(cluster, first)
        with pytest.raises(DqliteError):
            await put(first, b"lost")
        await cluster.wait_for(lambda: cluster.leader not in (None, first), "another leader")
        cluster.network.heal()
        await asyncio.sleep(3.0)
        await move_leader(cluster, first)
        assert await write(cluster) == current(100.0, is_stepped=True)

    run_scenario(tmp_path, scene)


def test_an_unreliable_stamp_repeats_the_last_time(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        before = await stamped_write(cluster)
        for number, member in enumerate(cluster.members):
            set_clock(member, 100.0 * number)
        await asyncio.sleep(NEXT_PING_S)
        assert await write(cluster) == (before.unix_s, False, False)
        await set_all_clocks(cluster, 0.0)
        assert await write(cluster) == current()

    run_scenario(tmp_path, scene)


def test_the_last_stamp_survives_a_restart_with_an_empty_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        await set_all_clocks(cluster, YEAR_2099_S)
        await write(cluster)
        await asyncio.sleep(0.1)
        await member.replica.checkpoint()
        assert member.log.first_index() > member.log.last_index()
        await member.crash()
        await member.start()  # with the correct time
        assert await write(cluster) == current(is_stepped=True)

    run_scenario(tmp_path, scene, size=1, limits=WITHOUT_TAIL)


def test_a_leader_that_has_only_a_snapshot_continues_from_the_last_stamp(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        founder = leader_of(cluster)
        set_clock(founder, YEAR_2099_S)
        await write(cluster)
        set_clock(founder, 0.0)
        joiner = await join(cluster, founder)
        await settle_follower(cluster, joiner)
        await founder.replica.promote_member(joiner.number)
        await move_leader(cluster, joiner)
        assert stamps_in(joiner) == []
        assert await write(cluster) == current(is_stepped=True)

    run_scenario(tmp_path, scene, size=1)


# --- when entries are stamped ---------------------------------------------------------------------
@pytest.mark.parametrize("is_trimmed", [False, True])
def test_stamps_continue_after_a_restart_while_a_member_stays_down(tmp_path: Path, is_trimmed: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        for member in cluster.members:
            if is_trimmed:
                await member.replica.checkpoint()
            await member.crash()
        for member in cluster.members[:2]:
            await member.start()
        assert await write(cluster) == current()

    run_scenario(tmp_path, scene, limits=WITHOUT_TAIL)


# --- random faults --------------------------------------------------------------------------------
async def _write_under_faults(cluster: SimCluster, rounds: int) -> None:
    """Require that each acknowledged write is stamped between its start and its response."""
    rng = random.Random(cluster.seed)
    wrong = cluster.members[: (len(cluster.members) - 1) // 2]
    last_s, reliable = 0.0, 0
    for _ in range(rounds):
        set_clock(rng.choice(wrong), rng.choice((-1, 1)) * rng.choice((0.4, 0.99, 1.9, 1e4, 1e9)))
        victim, fault = rng.choice(cluster.members), rng.randrange(6)
        if fault == 0:
            await victim.crash()
            await victim.start()
        elif fault == 1:
            cluster.network.heal()
            isolate(cluster, victim)
        elif fault == 2:
            cluster.network.heal()
        await asyncio.sleep(rng.choice((0.0, 0.3, 2.0)))
        started_s = true_s()
        with suppress(DqliteError):
            stamp = await stamped_write(cluster)
            assert stamp.unix_s >= last_s
            assert not stamp.follows_clock_step
            assert not stamp.is_reliable or started_s - 1 <= stamp.unix_s <= true_s() + 1
            last_s, reliable = stamp.unix_s, reliable + stamp.is_reliable
    assert reliable > rounds // 4


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 60))])
def test_stamps_stay_true_while_a_minority_of_the_clocks_jumps(tmp_path: Path, seed: int) -> None:
    size = 3 if seed % 2 else 5
    run_scenario(tmp_path, lambda cluster: _write_under_faults(cluster, 30), seed=seed, size=size)


# --- reading the log ------------------------------------------------------------------------------
def test_only_an_explicit_hold_retains_the_log_even_across_a_restart(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        member.replica.retain_log_after(0)
        await put_many(member, "held", 70, 10)
        await member.replica.checkpoint()
        await member.crash()
        await member.start()
        member.replica.retain_log_after(0)  # before the first iteration of ``run``
        await write(cluster)
        await member.replica.checkpoint()
        assert member.replica.applied_entries_after(1, 1)[0].index == 2
        member.replica.retain_log_after(30)
        assert member.replica.applied_entries_after(5, 1)[0].index == 6
        await member.replica.checkpoint()
        assert member.replica.applied_entries_after(30, 1)[0].index == 31
        with pytest.raises(LogCompacted):
            member.replica.applied_entries_after(29, 1)

    run_scenario(tmp_path, scene, size=1)


def test_a_flush_waits_for_an_acknowledged_write_that_the_local_disk_lacks(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        leader = leader_of(cluster)
        before = leader.replica.applied_index
        slow_down(leader, "raft-log", 0.5)
        await put(leader, b"key")
        assert not leader.replica.applied_entries_after(before, 1 << 20)
        await leader.replica.wait_applied_and_durable()
        assert [entry.index for entry in leader.replica.applied_entries_after(before, 1)] == [before + 1]

    run_scenario(tmp_path, scene)


def test_an_entry_that_was_already_observed_does_not_turn_the_commit_time_back(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await write(cluster)
        older = leader.replica.applied_entries_after(leader.replica.applied_index - 1, 1)
        await write(cluster)
        newest = leader.replica.last_commit
        leader.parts.stamper.observe_committed(older)
        assert leader.replica.last_commit == newest

    run_scenario(tmp_path, scene, size=1)
