"""Snapshots that overlap with replays, drops and other snapshots."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.user_databases import create_database, write
from tests.simulation.random_limits import TIGHT_LIMITS


@pytest.mark.parametrize("operation", ["copy", "checkpoint", "stage"])
def test_a_snapshot_is_installed_while_a_task_waits_for_the_replay(tmp_path: Path, operation: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        behind = others_than(cluster, leader)[0]
        await put_many(leader, "k", 60)
        await cluster.settle()
        await behind.replica.checkpoint()  # the manifest now lists the database
        await put_many(leader, "l", 60)
        await cluster.settle()
        await behind.driver.persist_commit_index_retrying(behind.replica.applied_index)
        await behind.crash()
        await put_many(leader, "later", 20)
        await leader.replica.checkpoint()
        await behind.start()
        slow_down(behind, "-writer", 0.5)
        work: Any
        if operation == "copy":
            work = behind.replica.databases.copy("app")
        elif operation == "checkpoint":
            work = behind.replica.checkpoint()
        else:
            behind.want_snapshot()  # as a leader's Raft core would
            work = asyncio.sleep(0)
        waiting_task = asyncio.ensure_future(outcome_of(work))
        await cluster.wait_for(lambda: behind.sink.is_installing, "the snapshot")
        assert not behind.has_replayed
        await cluster.wait_for(lambda: behind.snapshots_received, "its installation")
        found = await waiting_task
        if operation == "copy":
            found.close()
        assert behind.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=replace(TIGHT_LIMITS, checkpoint_interval_entries=1000))


@pytest.mark.sampled
@pytest.mark.parametrize("after", range(0, 24, 3))
def test_a_drop_during_a_checkpoint_keeps_the_log_that_the_file_needs(tmp_path: Path, after: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        member = others_than(cluster, leader)[0]
        await settle_follower(cluster, member)
        await member.replica.checkpoint()
        await put(leader, b"k")
        for number in range(30):
            await write(leader, "app", f"INSERT INTO t(b) VALUES({number})")
        await settle_follower(cluster, member)
        slow_down(member, "files", 0.5)  # so that the first database's base is slow to write
        checkpointing = asyncio.ensure_future(outcome_of(member.replica.checkpoint()))
        await asyncio.sleep(0.1)
        await leader.replica.databases.drop("app")
        await cluster.wait_for(lambda: member.dropped, "the drop there")
        member.disk.cut_power_at = member.disk.changes + after
        with suppress(TimeoutError):
            async with asyncio.timeout(5.0):
                await member.stopped.wait()
        checkpointing.cancel()
        await member.crash()
        await member.start()
        await asyncio.sleep(5.0)
        assert member.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, catch_up_entries=10))


def test_two_leaders_may_offer_snapshots_at_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        first, second = others_than(cluster, leader)
        await put_many(leader, "k", 100)
        await cluster.settle()
        heads = []
        for number, member in enumerate((leader, second)):
            await put_many(leader, f"more{number}", 2)
            await cluster.settle()
            member.want_snapshot()
            heads.append(await cluster.wait_for(partial(getattr, member, "stage"), "a stage"))
        slow_down(first, "files", 0.2)
        found = await asyncio.gather(
            leader.send_stage(heads[0], first.number),
            second.send_stage(heads[1], first.number),
            return_exceptions=True,
        )
        await asyncio.sleep(1.0)
        assert first.stopped_by is None, found
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_the_integrity_check_waits_for_the_replay(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await put_many(leader, "k", 30)
        await cluster.settle()
        await behind.replica.checkpoint()
        await put_many(leader, "l", 30)
        await cluster.settle()
        await behind.driver.persist_commit_index_retrying(behind.replica.applied_index)
        await behind.crash()
        await behind.start()
        slow_down(behind, "-writer", 0.2)
        (found,) = await behind.replica.check_databases()
        assert found.problems == []

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, checkpoint_interval_entries=1000))


def test_a_new_member_does_not_interrupt_the_transfer_to_a_future_voter(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counters, first = leader.replica.stats.counters, await join(cluster, leader)
        slow_down(first, "files", 1.0)
        await cluster.wait_for(lambda: counters.snapshots_sending[first.number], "a transfer")
        second = await join(cluster, leader, read_replica=True)
        await cluster.wait_for(lambda: second.snapshots_received, "the second snapshot")
        assert (counters.snapshots_sent[first.number], counters.snapshots_failed.total()) == (1, 0)

    run_scenario(tmp_path, scene, size=1)


def test_no_snapshot_is_made_for_a_member_that_was_removed_during_the_offer(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        joiner = await join(cluster, leader)
        slow_down(joiner, "files", 0.2)
        await cluster.wait_for(joiner.parts._snapshot_space.is_snapshot_expected, "an offer")
        await leader.replica.remove_member(joiner.number)
        await asyncio.sleep(2.0)
        assert (leader.stage, leader.stopped_by) == (None, None)

    run_scenario(tmp_path, scene, size=1)


def test_a_database_is_created_while_a_member_that_restarts_after_a_snapshot_opens_the_others(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "while away", 300)
        await leader.replica.checkpoint()
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot, which leaves no entry to replay")
        await behind.crash()
        await create_database(cluster)
        await behind.start()
        undo = slow_down(behind, "-writer", 2.0)
        await cluster.wait_for(lambda: behind.has_replayed, "the opening of the databases")
        undo()
        hosted = await cluster.wait_for(lambda: behind.database("app"), "the new database")
        await cluster.wait_for(lambda: hosted.is_open, "its opening")
        await hosted.open_connections()
        await cluster.wait_for(lambda: behind.primary, "the primary database")
        await write(leader, "app", "INSERT INTO t(b) VALUES (1)")
        assert behind.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
