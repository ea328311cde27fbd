"""A lease that reuses the id of one that has just ended gets its own full TTL."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dqlite_py.etcd.lease.service import LeaseService
from dqlite_py.pb import rpc_pb2
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import outcome_of, put, slow_down
from tests.replica.lease_scenes import play_with_leases, put_of

LEASE, SHORT_S, LONG_S = 7, 5, 1000


def grant(service: LeaseService, lease: int, ttl_s: int) -> Any:
    return service.grant(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s))


def revoke(service: LeaseService, lease: int) -> Any:
    return service.revoke(rpc_pb2.LeaseRevokeRequest(ID=lease))


async def assert_lives(service: LeaseService) -> None:
    response = await service.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=LEASE, keys=True))
    assert response.grantedTTL == LONG_S
    assert response.TTL > LONG_S - 10 * SHORT_S
    assert list(response.keys) == [b"mine"]
    assert (await service.keep_alive(rpc_pb2.LeaseKeepAliveRequest(ID=LEASE))).TTL == LONG_S


def test_an_id_is_reused_right_after_many_revocations(tmp_path: Path) -> None:
    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        many = range(1, 101)
        await asyncio.gather(*(grant(service, lease, SHORT_S) for lease in many))
        await asyncio.sleep(1)
        undo = slow_down(leader, "reader", 0.1)  # as with many other leases
        await asyncio.gather(*(revoke(service, lease) for lease in many))
        await grant(service, LEASE, LONG_S)
        undo()
        await leader.kv.put(put_of(b"mine", lease=LEASE))
        await asyncio.sleep(3 * SHORT_S)
        await assert_lives(service)

    play_with_leases(tmp_path, scene)


def play_race(folder: Path, *, expiry_last: bool) -> None:
    """Let a revoke, the expiry of the same lease, and a new grant of its id share a batch."""

    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        tables: Any = service._tables
        loop = asyncio.get_running_loop()
        expire, raced = tables.expire, []
        clients: list[asyncio.Task[Any]] = []

        async def race(lease: int, guard: Callable[[], bool]) -> None:
            if raced:
                return await expire(lease, guard)
            raced.append(lease)
            clients.append(loop.create_task(put(leader, b"busy")))
            await asyncio.sleep(0)  # the writer is busy, so what follows shares a batch
            clients.append(loop.create_task(revoke(service, LEASE)))
            if expiry_last:
                clients.append(loop.create_task(grant(service, LEASE, LONG_S)))
                await asyncio.sleep(0)
                return await expire(lease, guard)
            await asyncio.sleep(0)
            expiring = loop.create_task(expire(lease, guard))
            await asyncio.sleep(0)
            clients.append(loop.create_task(grant(service, LEASE, LONG_S)))
            return await expiring

        tables.expire = race
        await grant(service, LEASE, SHORT_S)
        await asyncio.sleep(2 * SHORT_S)
        assert raced
        for client in clients:
            await client  # each is acknowledged
        found = await outcome_of(leader.kv.put(put_of(b"mine", lease=LEASE)))
        assert not isinstance(found, Exception), found
        await asyncio.sleep(3 * SHORT_S)
        await assert_lives(service)

    play_with_leases(folder, scene)


def test_an_id_is_reused_in_the_batch_that_expires_the_old_lease(tmp_path: Path) -> None:
    play_race(tmp_path, expiry_last=False)


def test_an_id_is_reused_just_before_the_old_lease_expires(tmp_path: Path) -> None:
    play_race(tmp_path, expiry_last=True)
