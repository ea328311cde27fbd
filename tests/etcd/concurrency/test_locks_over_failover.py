"""Locks and elections of three members, on virtual time, network and disk."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import pytest

from tests.etcd.concurrency.lock_fixtures import EXPIRY_WAIT_S, LockCluster, on_three_members


async def soon(work: Awaitable[Any]) -> Any:
    async with asyncio.timeout(EXPIRY_WAIT_S):
        return await work


@pytest.mark.parametrize("seed", range(4))
def test_contenders_on_all_members_own_the_lock_one_after_the_other(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: LockCluster) -> None:
        owners: list[int] = []
        inside = 0

        async def contend(number: int) -> None:
            nonlocal inside
            calls = cluster.members[number % 3].calls
            await calls.grant(number, ttl_s=600)
            for _ in range(3):
                key = (await calls.lock(b"l", number)).key
                inside += 1
                assert inside == 1
                owners.append(number)
                await asyncio.sleep(0.05)
                inside -= 1
                await calls.unlock(key)

        async with asyncio.TaskGroup() as group:
            for number in range(1, 8):
                group.create_task(contend(number))
        assert sorted(owners) == sorted(list(range(1, 8)) * 3)
        assert await cluster.members[0].calls.keys(b"l/") == []

    on_three_members(tmp_path, seed, scene)


@pytest.mark.parametrize("seed", range(4))
def test_a_wait_survives_a_leader_crash_and_ends_when_the_owners_lease_expires(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: LockCluster) -> None:
        leader: Any = cluster.leader
        follower, other = (m for m in cluster.members if m is not leader)
        await follower.calls.grant(1, ttl_s=5)
        await follower.calls.grant(2, ttl_s=600)
        await other.calls.grant(3, ttl_s=600)
        await other.calls.lock(b"l", 1)
        waiting = asyncio.ensure_future(follower.calls.lock(b"l", 2))
        await asyncio.sleep(1.0)
        campaign = asyncio.ensure_future(other.calls.campaign(b"l", 3, b"v"))
        await asyncio.sleep(1.0)
        await leader.crash()  # the holder's keepalives end with it
        assert (await soon(waiting)).key == b"l/2"
        assert not campaign.done()
        await cluster.wait_for(lambda: cluster.leader, "a new leader")
        await follower.calls.unlock(b"l/2")
        assert (await soon(campaign)).key == b"l/3"
        await cluster.settle()

    on_three_members(tmp_path, seed, scene)


def test_a_wait_keeps_its_position_when_retried_on_another_member(tmp_path: Path) -> None:
    async def scene(cluster: LockCluster) -> None:
        leader: Any = cluster.leader
        follower, other = (m for m in cluster.members if m is not leader)
        for lease in (1, 2, 3):
            await other.calls.grant(lease, ttl_s=600)
        await other.calls.lock(b"l", 1)
        lost = asyncio.ensure_future(follower.calls.lock(b"l", 2))
        await asyncio.sleep(0.5)
        later = asyncio.ensure_future(leader.calls.lock(b"l", 3))
        await asyncio.sleep(0.5)
        await follower.crash()  # so the waiter's key is not deleted
        lost.cancel()
        again = asyncio.ensure_future(other.calls.lock(b"l", 2))
        await asyncio.sleep(0.5)
        await other.calls.unlock(b"l/1")
        assert (await soon(again)).key == b"l/2"
        assert not later.done()
        await other.calls.unlock(b"l/2")
        assert (await soon(later)).key == b"l/3"
        await cluster.settle()

    on_three_members(tmp_path, 5, scene)
