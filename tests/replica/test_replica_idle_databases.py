"""An idle database is opened on demand, also by many requests at once or during its drop."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from dqlite_py.errors import CorruptFile, DatabaseNotFound
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    isolate,
    leader_of,
    others_than,
    outcome_of,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.repair_scenes import damage, forget_checksums
from tests.replica.snapshot_scenes import InlineWorker, put_many
from tests.replica.user_databases import create_database, hosted_by, rows, write


def test_many_readers_do_not_fill_the_writers_queue(tmp_path: Path) -> None:
    """The queue holds 10,000 jobs, and a batch that cannot be queued stops the replica."""

    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        member = others_than(cluster, leader)[0]
        await write(leader, "app", "INSERT INTO t(b) VALUES('x')")
        await settle_follower(cluster, member)
        hosted = hosted_by(member, "app")
        assert hosted.db.is_dormant
        undo = slow_down(member, "app-writer", 0.5)
        reading = [asyncio.ensure_future(rows(member, "app")) for _ in range(100)]
        await asyncio.sleep(0.1)
        assert len(hosted.writer._worker._jobs) <= 1  # type: ignore[attr-defined]
        reading.pop(0).cancel()  # the other readers still need the database
        undo()
        assert await asyncio.gather(*reading) == [["x"]] * len(reading)

    run_scenario(tmp_path, scene)


class HeldWorker:
    """A thread that completes its queued jobs before the event loop sees the first result."""

    def __init__(self) -> None:
        self.jobs = []

    def run(self, job):
        self.jobs.append((job, asyncio.get_running_loop().create_future()))
        return self.jobs[-1][1]

    def complete_jobs(self) -> None:
        for job, future in self.jobs:
            try:
                future.set_result(job())
            except CorruptFile as error:
                future.set_exception(error)


async def drop_while_a_read_opens(cluster: SimCluster, member: SimReplica) -> None:
    """Hold the next read of "app" until a drop closes it, and check that the member still runs."""
    hosted = hosted_by(member, "app")
    writer, held = hosted.writer, HeldWorker()
    hosted.writer = held
    await cluster.wait_for(lambda: held.jobs, "a read opens the database")
    await leader_of(cluster).replica.databases.drop("app")
    await cluster.wait_for(lambda: len(held.jobs) == 2, "the drop closes the database")
    hosted.writer = writer
    hosted.checkpoint_worker.run_inline_if_idle = InlineWorker().run  # a simulated worker decides at random
    held.complete_jobs()
    await asyncio.sleep(1)
    assert member.stopped_by is None


def test_the_scrubber_skips_a_database_that_is_dropped_while_it_opens(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, await create_database(cluster))[0]
        await settle_follower(cluster, member)
        for _ in range(4):  # checkpoints close an idle database
            await member.replica.checkpoint()
        await forget_checksums(member, "app")  # otherwise the scrubber needs no connection
        await drop_while_a_read_opens(cluster, member)

    run_scenario(tmp_path, scene)


def test_the_scrubber_skips_a_database_that_is_dropped_before_its_turn(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await leader.replica.checkpoint()
        damage(leader, "app")
        scrubbing = asyncio.ensure_future(leader.parts.scrubber.scrub_all())
        await leader.replica.databases.drop("app")
        assert not scrubbing.done()
        await scrubbing
        assert (leader.stopped_by, leader.parts.counters.damaged_pages) == (None, 0)

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, scrub_bytes_per_s=16 << 10))


def test_damage_is_ignored_in_a_database_that_is_dropped_while_it_opens(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, await create_database(cluster))[0]
        await settle_follower(cluster, member)
        for _ in range(4):  # checkpoints close an idle database
            await member.replica.checkpoint()
        damage(member, "app", 1)
        reading = asyncio.ensure_future(outcome_of(rows(member, "app")))
        await drop_while_a_read_opens(cluster, member)
        assert isinstance(await reading, DatabaseNotFound)

    run_scenario(tmp_path, scene)


async def restart_behind_the_log(cluster: SimCluster) -> SimReplica:
    """Return an isolated follower that needs a snapshot, and whose database "app" is idle."""
    leader = await create_database(cluster)
    member = others_than(cluster, leader)[0]
    await settle_follower(cluster, member)
    for _ in range(4):
        await member.replica.checkpoint()
    await member.crash()
    await put_many(leader, "k", 300)
    await asyncio.sleep(5)
    for other in others_than(cluster, member) * 4:
        await other.replica.checkpoint()
    isolate(cluster, member)
    await member.start()
    await asyncio.sleep(1)
    return member


def test_damage_is_ignored_in_a_database_that_a_snapshot_is_about_to_close(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await restart_behind_the_log(cluster)
        damage(member, "app", 1)
        hosted, primary = hosted_by(member, "app"), member.parts.databases.primary
        opening, closing = HeldWorker(), HeldWorker()
        writer, hosted.writer = hosted.writer, opening
        reading = asyncio.ensure_future(outcome_of(rows(member, "app")))
        await cluster.wait_for(lambda: opening.jobs, "a read opens the database")
        hosted.writer = writer
        close_primary = primary.close

        async def close_late() -> None:
            await closing.run(lambda: None)
            await close_primary()

        primary.close = close_late
        cluster.network.heal()
        await cluster.wait_for(lambda: closing.jobs, "the installation closes the first database")
        opening.complete_jobs()
        await asyncio.sleep(0.3)
        closing.complete_jobs()
        assert await reading == []
        assert member.stopped_by is None

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("closed_by", ["snapshot", "drop"])
def test_damage_that_is_reported_after_its_database_was_closed_is_ignored(tmp_path: Path, closed_by: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await restart_behind_the_log(cluster)
        if closed_by == "drop":
            cluster.network.heal()
            await settle_follower(cluster, member)
        hosted, reports = hosted_by(member, "app"), []
        damage(member, "app")
        await hosted.open_connections()
        with patch.object(member.parts.env.workers, "call_on_loop", reports.append):
            member.replica.databases.read_on_caller_thread("app", lambda sql: list(sql.execute("SELECT * FROM t")))
        (report,) = reports
        cluster.network.heal()
        if closed_by == "drop":
            await leader_of(cluster).replica.databases.drop("app")
        await cluster.wait_for(
            lambda: hosted not in member.parts.databases.databases_with_open_files, "the database is closed"
        )
        report()
        await put_many(leader_of(cluster), "later", 1)
        await settle_follower(cluster, member)
        assert member.stopped_by is None

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, max_caller_thread_readers=2))
