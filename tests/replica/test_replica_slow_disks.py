"""Followers serve, and elections succeed, however long log writes take."""

from __future__ import annotations

import asyncio
import random

import pytest

from dqlite_py.errors import ConnectionLost, LeaderChanged
from dqlite_py.replica.core.catch_up import Cause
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
    slow_down,
)

pytestmark = pytest.mark.ci

STALL_S = 30.0


async def successor_of(cluster, old, limit_s):
    return await cluster.wait_for(
        lambda: next((one for one in others_than(cluster, old) if one.replica.is_leader), None), "a successor", limit_s
    )


def test_a_stalled_follower_serves_and_all_members_name_its_disk(tmp_path):
    async def scene(cluster):
        follower = others_than(cluster, leader_of(cluster))[0]
        await put_many(follower, "warm", 40)
        as_before = slow_down(follower, "log", STALL_S)
        for number in range(10):
            async with asyncio.timeout(0.5):
                await put(follower, b"k", b"%d" % number)
                assert await get(follower, b"k") == b"%d" % number
            await asyncio.sleep(1)
        assert follower.log.last_index() < follower.replica.applied_index
        assert not follower.replica.why_cannot_serve()
        assert all(diagnoses(one) == {(follower.number, Cause.SLOW_DISK)} for one in cluster.members)
        as_before()
        await cluster.wait_for(lambda: not any(map(diagnoses, cluster.members)), "the end of the diagnosis")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.core
def test_a_stalled_follower_does_not_count_toward_the_quorum(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        stalled, dead = others_than(cluster, leader)
        await cluster.settle()
        await dead.crash()
        as_before = slow_down(stalled, "log", 4.0)
        writing = asyncio.create_task(put(stalled, b"k"))
        await asyncio.sleep(3)
        assert not writing.done()
        assert await get(stalled, b"k") is None
        as_before()
        await writing

    run_scenario(tmp_path, scene)


def test_a_stalled_follower_sends_clients_away_before_they_wait_and_survives_a_power_cut(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await cluster.settle()
        slow_down(follower, "log", STALL_S)
        while not follower.replica.why_cannot_serve():
            async with asyncio.timeout(0.5):
                await put(follower, b"k", bytes(50_000))
            await asyncio.sleep(0.1)
        await put_many(leader, "more", 60, 50_000)
        assert follower.replica.applied_index < leader.replica.applied_index
        await follower.crash()
        await assert_identical(cluster)
        assert not follower.replica.why_cannot_serve()

    run_scenario(tmp_path, scene)


def test_a_drop_whose_entry_was_replaced_only_in_memory_is_not_acknowledged(tmp_path):
    async def scene(cluster):
        old = leader_of(cluster)
        await old.replica.databases.create("app")
        await cluster.settle()
        isolate(cluster, old)
        dropping = asyncio.create_task(outcome_of(old.replica.databases.drop("app")))
        await asyncio.sleep(0.2)
        as_before = slow_down(old, "log", STALL_S)
        new = await successor_of(cluster, old, 3)
        cluster.network.heal()
        assert isinstance(await dropping, LeaderChanged)
        assert new.database("app") is not None
        as_before()

    run_scenario(tmp_path, scene)


def test_slow_disks_keep_their_leader(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        leader = leader_of(cluster)
        term = leader.replica.term
        for member in cluster.members:
            slow_down(member, "log", 3.0)
        for member in 5 * cluster.members:
            await put(member, b"k")
        assert (leader_of(cluster), leader.replica.term) == (leader, term)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(one, marks=pytest.mark.long) for one in range(8, 200))])
def test_a_killed_leader_is_replaced_within_a_few_syncs_of_any_duration(tmp_path, seed):
    rng = random.Random(seed)

    async def scene(cluster):
        await cluster.settle()
        old, syncs_s = leader_of(cluster), [rng.choice([0.01, 1.5, 3, 3, 15]) for _ in cluster.members]
        for member, sync_s in zip(cluster.members, syncs_s, strict=True):
            slow_down(member, "log", sync_s)
        writing = asyncio.create_task(outcome_of(put(old, b"k")))
        await asyncio.sleep(rng.uniform(0, 2))
        await old.crash()
        await successor_of(cluster, old, 5 * max(syncs_s) + 5)
        await writing

    run_scenario(tmp_path, scene, seed=seed, size=rng.choice([3, 3, 5]))


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(one, marks=pytest.mark.long) for one in range(4, 100))])
def test_a_forwarded_write_does_not_wait_for_a_replaced_leader(tmp_path, seed):
    async def scene(cluster):
        await cluster.settle()
        await asyncio.sleep(random.Random(seed).uniform(1, 2))
        old = leader_of(cluster)
        isolate(cluster, old)
        writes = [asyncio.create_task(outcome_of(put(one, b"k"))) for one in others_than(cluster, old)]
        await successor_of(cluster, old, 4)
        async with asyncio.timeout(0.4):
            assert all(isinstance(one, ConnectionLost) for one in await asyncio.gather(*writes))

    run_scenario(tmp_path, scene, seed=seed)


def test_the_archiver_gets_no_entries_while_a_snapshot_waits_behind_a_stalled_write(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await asyncio.sleep(1.0)
        stored, as_before = follower.log.last_index(), slow_down(follower, "log", STALL_S)
        await put_many(follower, "a", 5)
        as_before()
        isolate(cluster, follower)
        await asyncio.sleep(7.0)
        await put_many(leader, "k", 200)
        cluster.network.heal()
        await cluster.wait_for(lambda: follower.parts.raft.has_unstable_snapshot, "a snapshot")
        assert follower.log.last_index() < follower.replica.applied_index
        assert not follower.replica.applied_entries_after(stored, 1 << 20)
        await follower.replica.checkpoint()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
