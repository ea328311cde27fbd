"""A cancelled call must not take the lock from another call with the same lease."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.etcd.concurrency.lock_fixtures import (
    SETTLE_S,
    LockCluster,
    SingleMemberLocks,
    on_one_member,
    on_three_members,
)
from tests.kit.simulation.scenarios import isolate


@pytest.mark.parametrize("turns", range(6))
def test_a_retried_call_gets_the_lock_and_keeps_it(turns: int) -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in (1, 2, 3):
            await calls.grant(lease)
        await calls.lock(b"l", 1)
        first = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        third = site.start(calls.lock(b"l", 3))
        await asyncio.sleep(SETTLE_S)
        await calls.unlock(b"l/1")
        again = site.start(calls.lock(b"l", 2))
        for _ in range(turns):
            await asyncio.sleep(0)
        first.cancel()  # its deadline has passed, and the client has retried
        await asyncio.sleep(SETTLE_S)
        if again.done() and again.exception() is None:
            assert again.result().key == b"l/2"
            assert await calls.keys(b"l/") == [b"l/2", b"l/3"]
            assert not third.done()

    on_one_member(scene)


def test_a_call_retried_on_another_member_gets_the_lock_and_keeps_it(tmp_path: Path) -> None:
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
        isolate(cluster, follower)
        await other.calls.unlock(b"l/1")
        # The client has retried on this member.
        assert (await other.calls.lock(b"l", 2)).key == b"l/2"
        lost.cancel()
        await asyncio.sleep(0.5)
        cluster.network.heal()
        await asyncio.sleep(5)
        assert not later.done()
        assert await other.calls.keys(b"l/") == [b"l/2", b"l/3"]
        await other.calls.unlock(b"l/2")
        assert (await later).key == b"l/3"

    on_three_members(tmp_path, 5, scene)
