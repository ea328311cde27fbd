"""Snapshots, copies and repairs under constant catalog changes; see ``starvation``."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path

import pytest

from dqlite_py.replica.copy import log_retention
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.snapshot_scenes import leave_behind
from tests.simulation.starvation import STEPS, run

pytestmark = pytest.mark.ci

SLOW_INSTALL_S = 20.0
BUSY_DATABASES, DATABASES_MAX = 5, 25


@pytest.mark.sampled
@pytest.mark.parametrize("step", STEPS)
def test_a_step_finishes_under_catalog_churn(tmp_path: Path, step: str) -> None:
    assert run(1, tmp_path, (step,))[step] == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(2, 12), 4401])  # 4401 sends a request while a member joins
@pytest.mark.regression_seeds(4401)
def test_all_steps_finish_under_catalog_churn(tmp_path: Path, seed: int) -> None:
    assert set(STEPS) <= set(run(seed, tmp_path))


def test_a_snapshot_gets_its_base_while_new_databases_are_written_immediately(tmp_path: Path) -> None:
    async def keep_writing(leader: SimReplica, name: str) -> None:
        for number in itertools.count():
            sql = f"CREATE TABLE t{number}(a)"
            await leader.replica.databases.submit(name, sql, len(sql))

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for member in cluster.members:
            slow_down(member, "raft-log", 0.05)
        writers = []
        for number in range(DATABASES_MAX):
            await leader.replica.databases.create(f"db{number}")
            writers.append(asyncio.ensure_future(keep_writing(leader, f"db{number}")))
            if number == BUSY_DATABASES:
                leader.want_snapshot()
            if leader.snapshots.retention_index is not None:
                break
        assert leader.snapshots.retention_index is not None
        for writer in writers:
            assert writer.cancel()
        await asyncio.wait(writers)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


async def installing(cluster: SimCluster, install_s: float) -> SimReplica:
    """Return a member that has received a snapshot and takes ``install_s`` to install it."""
    behind = await leave_behind(cluster)
    await behind.start()
    install = behind.parts.installer._install

    async def slowly(*arguments: object) -> None:
        await asyncio.sleep(install_s)
        await install(*arguments)  # type: ignore[arg-type]

    behind.parts.installer._install = slowly  # type: ignore[method-assign]
    await cluster.wait_for(lambda: behind.sink.is_installing, "a snapshot")
    return behind


async def write_and_trim(leader: SimReplica) -> None:
    await put_many(leader, "during", 40)
    await leader.replica.checkpoint()


def test_a_member_that_installs_slowly_continues_from_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        behind = await installing(cluster, SLOW_INSTALL_S)
        await asyncio.sleep(SLOW_INSTALL_S - 5)
        await write_and_trim(leader_of(cluster))
        await settle_follower(cluster, behind)
        assert behind.snapshots_received == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_member_that_is_stuck_in_an_installation_does_not_pin_the_log(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await installing(cluster, 2 * log_retention.CATCH_UP_RETENTION_S)
        leader = leader_of(cluster)
        sent = leader.snapshots.retention_index
        assert sent is not None
        leader.snapshots.send = lambda message: None  # type: ignore[method-assign]
        await asyncio.sleep(log_retention.CATCH_UP_RETENTION_S + SLOW_INSTALL_S)
        await write_and_trim(leader)
        assert leader.first_index > sent + 1

    run_scenario(tmp_path, scene)


def test_a_check_covers_every_database_although_one_is_dropped_meanwhile(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for name in ("first", "second", "third"):
            await leader.replica.databases.create(name)
        slow_down(leader, "first-checkpoint", 1.0)
        checking = asyncio.ensure_future(leader.replica.check_databases())
        await asyncio.sleep(0.5)
        await leader.replica.databases.drop("first")
        assert {"second", "third"} <= {checked.name for checked in await checking}

    run_scenario(tmp_path, scene, size=1)
