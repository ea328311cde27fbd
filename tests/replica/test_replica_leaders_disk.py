"""A leader whose disk has stalled keeps committing with the followers' disks."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dqlite_py.errors import ServerStopped
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    slow_down,
)

STANDS_STILL_S = 30.0
SOON_S = 1.0


def test_requests_do_not_wait_for_the_leaders_stalled_disk(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"before")
        as_before = slow_down(leader, "log", STANDS_STILL_S)
        async with asyncio.timeout(SOON_S):
            await put_many(leader, "k", 20)
            assert await get(leader, b"k19") is not None
        await asyncio.sleep(STANDS_STILL_S / 2)
        await put(leader, b"after")
        assert leader.log.last_index() < leader.replica.applied_index
        assert leader_of(cluster) is leader  # under another leader, its clients would wait
        as_before()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_acknowledged_writes_survive_a_crash_of_the_stalled_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        slow_down(leader, "log", STANDS_STILL_S)
        await put_many(leader, "k", 20)
        await leader.crash()
        assert leader.log.last_index() < leader.replica.applied_index
        await leader.start()
        await cluster.settle()
        assert await get(leader, b"k19") is not None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_checkpoint_waits_until_the_local_log_has_its_entries(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        as_before = slow_down(leader, "log", STANDS_STILL_S)
        await put_many(leader, "k", 5)
        applied, base = leader.replica.applied_index, leader.hosted[0].base_index
        writing = asyncio.create_task(leader.replica.checkpoint())
        await asyncio.sleep(STANDS_STILL_S / 2)
        assert leader.hosted[0].base_index == base < applied
        as_before()
        await writing
        assert leader.hosted[0].base_index >= applied
        await leader.crash()
        await leader.start()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_long_stall_transfers_leadership_and_keeps_memory_bounded(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, limits = leader_of(cluster), cluster.limits
        client, value = others_than(cluster, leader)[0], bytes(100_000)
        as_before = slow_down(leader, "log", STANDS_STILL_S)
        async with asyncio.timeout(STANDS_STILL_S / 3):
            for number in range(2 * limits.wal_hard_limit_bytes // len(value)):
                await put(client, b"k%d" % number, value)
        assert leader.log.last_index() < leader.replica.applied_index
        assert leader.parts.databases.wal_bytes < limits.wal_hard_limit_bytes + 2 * len(value)
        assert leader_of(cluster) is not leader
        as_before()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_catalog_change_blocked_by_the_stall_is_applied_by_another_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        client = others_than(cluster, leader)[0]
        as_before = slow_down(leader, "log", STANDS_STILL_S)
        await outcome_of(client.replica.databases.create("app"))
        async with asyncio.timeout(STANDS_STILL_S / 3):
            await put(client, b"k")
        assert leader_of(cluster) is not leader
        assert client.database("app") is not None
        as_before()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_waiters_for_the_log_fail_when_the_driver_stops(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        slow_down(leader, "log", SOON_S)
        await put_many(leader, "k", 2)
        index = leader.replica.applied_index
        waiting = asyncio.create_task(outcome_of(leader.driver.wait_durable(index)))
        await asyncio.sleep(0)
        leader.driver.stop()
        assert isinstance(await waiting, ServerStopped)
        assert isinstance(await outcome_of(leader.driver.wait_durable(index)), ServerStopped)

    run_scenario(tmp_path, scene)
