"""Cancelling the caller of a checkpoint or a trim does not break their guarantees."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.replica.journal.log_writer import LogStorageLimits
from tests.kit.simulation import cluster as sim_cluster
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    isolate,
    others_than,
    outcome_of,
    put,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.user_databases import create_database, rows, write


@pytest.mark.parametrize("seed", range(6))
def test_a_cancelled_copy_writes_no_page_beyond_the_durable_commit_index(tmp_path: Path, seed: int) -> None:
    """The durable commit index must cover every page that a checkpoint writes.

    Otherwise a power cut leaves pages of a state that the replay does not reach (invariant "replay
    before SQL").
    """

    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        member = others_than(cluster, leader)[0]
        await write(leader, "app", "CREATE TABLE u(a INTEGER PRIMARY KEY, b, c)")
        for _ in range(40):
            await write(leader, "app", "INSERT INTO u(b, c) VALUES(0, randomblob(400))")
        await settle_follower(cluster, member)
        await member.replica.checkpoint()
        await write(leader, "app", "UPDATE u SET c = randomblob(400) WHERE a = 1")
        await settle_follower(cluster, member)
        slow_down(member, "app-checkpoint", 1.0)
        copying = asyncio.ensure_future(outcome_of(member.replica.databases.copy("app")))
        await asyncio.sleep(0.2)
        copying.cancel()  # before the checkpoint thread has started
        writing = asyncio.ensure_future(write(leader, "app", "UPDATE u SET b = b + 1"))
        pages = 0

        def fault(operation: str, path: str) -> None:
            nonlocal pages
            if operation == "pwrite" and "/app" in path and path.endswith(".sqlite"):
                pages += 1
                if pages == 12:
                    member.disk.cut_power_at = member.disk.changes

        member.disk.fault = fault
        with suppress(TimeoutError):
            async with asyncio.timeout(3.0):
                await member.stopped.wait()
        await writing
        member.disk.fault = None
        isolate(cluster, member)
        await member.crash()
        await member.start()
        await asyncio.sleep(1.0)
        assert member.stopped_by is None
        found = await rows(member, "app", "SELECT DISTINCT b FROM u")
        assert len(found) == 1, found  # all rows have changed together
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, limits=replace(SMALL_LIMITS, checkpoint_interval_entries=1000))


def test_a_cancelled_commit_write_may_start_a_new_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the new segment was not published, so its entries were unreadable."""
    tiny = LogStorageLimits(segment_bytes=4096, first_segment_bytes=4096, cache_bytes=1)
    monkeypatch.setattr(sim_cluster, "SMALL_STORAGE", tiny)

    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        for number in range(300):
            await put(member, b"k%d" % number, b"x" * (number % 50))
            index = member.replica.applied_index
            making = asyncio.ensure_future(member.driver.persist_commit_index_retrying(index))
            await asyncio.sleep(0)
            making.cancel()
        storage = member.log
        for index in range(storage.first_index(), storage.last_index() + 1):
            storage.entries(index, index + 1, 1)

    run_scenario(tmp_path, scene, size=1, limits=replace(SMALL_LIMITS, checkpoint_interval_entries=10_000))


@pytest.mark.sampled
@pytest.mark.parametrize("after_s", [0.15, 0.35, 0.55, 0.75, 0.95])
def test_the_next_trim_completes_a_cancelled_one(tmp_path: Path, after_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        storage = member.log
        for _ in range(3):
            for number in range(200):
                await put(member, b"%d" % number, random.Random(number).randbytes(900))
            undo = slow_down(member, "", 0.1)  # on every worker
            checkpointing = asyncio.ensure_future(member.replica.checkpoint())
            await asyncio.sleep(after_s)
            checkpointing.cancel()
            await asyncio.sleep(1.0)
            undo()
        await member.replica.checkpoint()
        present = member.disk.listdir(f"{member.path}/raft")
        assert {f"{sequence:016x}.seg" for sequence in storage._readers} <= set(present)
        await member.crash()
        await member.start()
        await assert_identical(cluster)

    limits = replace(
        SMALL_LIMITS,
        checkpoint_interval_entries=10_000,
        wal_soft_limit_bytes=64 << 20,
        wal_hard_limit_bytes=64 << 20,
        catch_up_entries=0,
    )
    run_scenario(tmp_path, scene, size=1, limits=limits)
