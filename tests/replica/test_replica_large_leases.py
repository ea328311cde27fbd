"""A lease with more keys than one revision can delete expires in parts, and cannot be revived."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import LeaseNotFound, RequestTooLarge
from dqlite_py.etcd.kv import leases, store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.service import AuthCommandWriter
from dqlite_py.etcd.lease.service import LeaseService
from dqlite_py.pb import rpc_pb2
from tests.etcd.auth.accounts import SETUP_REQUESTS
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of, outcome_of, put, run_scenario
from tests.replica.lease_scenes import LIMITS, lease_service, play_with_leases, put_of, running

ATTACHED, TTL_S, LEASE = 300, 5, 7
PART = 100  # keys
EVERYTHING = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "_MAX_BATCH_KEYS", PART)
    monkeypatch.setattr(store, "SUB_REVISION_LIMIT", ATTACHED - 1)


class BetweenParts:
    """Wraps a replica, and runs ``scene`` once after the first part of an expiry."""

    def __init__(self, inner: Any, scene: Callable[[], Awaitable[None]]) -> None:
        self._inner, self._scene = inner, scene
        self.parts = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def write(self, command: KvCommand) -> Any:
        result = await self._inner.write(command)
        self.parts += command.kind is KvCommandKind.LEASE_EXPIRE_PART
        if command.kind is KvCommandKind.LEASE_EXPIRE_PART and self.parts == 1:
            await self._scene()
        return result


def interrupt(service: LeaseService, scene: Callable[[], Awaitable[None]]) -> None:
    tables: Any = service._tables
    tables._replica = BetweenParts(tables._replica, scene)


async def fill(leader: SimReplica, service: LeaseService, ttl_s: int = TTL_S) -> None:
    """Grant the lease and attach the keys."""
    await service.grant(rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=ttl_s))
    for start in range(0, ATTACHED, 100):
        puts = [put_of(b"%0300d" % n, lease=LEASE) for n in range(start, start + 100)]
        operations = [rpc_pb2.RequestOp(request_put=one) for one in puts]
        await leader.kv.txn(rpc_pb2.TxnRequest(success=operations))


async def keys(member: SimReplica) -> list[bytes]:
    return [one.key for one in (await member.kv.range(EVERYTHING)).kvs]


def test_a_large_lease_expires_a_few_keys_at_a_time(tmp_path: Path) -> None:
    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        await fill(leader, service)
        await put(leader, b"other", b"stays")
        with pytest.raises(RequestTooLarge):
            await service.revoke(rpc_pb2.LeaseRevokeRequest(ID=LEASE))
        before = leader.kv.revision
        await asyncio.sleep(2 * TTL_S)
        assert not (await service.leases(rpc_pb2.LeaseLeasesRequest())).leases
        assert await keys(leader) == [b"other"]
        assert leader.kv.revision == before + ATTACHED // PART

    play_with_leases(tmp_path, scene)


def test_a_large_lease_expires_with_authentication_enabled(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        service = lease_service(cluster, leader)
        async with running(service):
            await fill(leader, service)
            users = AuthCommandWriter(leader.replica, leader.machine)
            for request in SETUP_REQUESTS:
                await users.change_users_or_roles(request, None)
            assert await leader.replica.read_committed(partial(leases.lease_has_keys, lease=LEASE))
            await asyncio.sleep(2 * TTL_S)
            assert not await leader.replica.read_committed(leases.load_leases)
            assert not await leader.replica.read_committed(partial(leases.lease_has_keys, lease=LEASE))

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_new_lease_with_the_same_id_is_not_expired(tmp_path: Path) -> None:
    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        async def grant_again() -> None:
            await service.revoke(rpc_pb2.LeaseRevokeRequest(ID=LEASE))
            await service.grant(rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=1000))
            await leader.kv.put(put_of(b"fresh", lease=LEASE))

        interrupt(service, grant_again)
        await fill(leader, service)
        await asyncio.sleep(4 * TTL_S)
        assert await keys(leader) == [b"fresh"]
        response = await service.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=LEASE))
        assert response.grantedTTL == 1000

    play_with_leases(tmp_path, scene)


def test_a_partly_expired_lease_accepts_no_keys(tmp_path: Path) -> None:
    found: list[Any] = []

    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        async def attach() -> None:
            found.append(await outcome_of(leader.kv.put(put_of(b"late", lease=LEASE))))

        interrupt(service, attach)
        await fill(leader, service)
        await asyncio.sleep(2 * TTL_S)
        assert isinstance(found[0], LeaseNotFound)
        assert not await keys(leader)

    play_with_leases(tmp_path, scene)


def test_a_new_leader_does_not_renew_a_partly_expired_lease(tmp_path: Path) -> None:
    ttl_s = 50  # far more than an election

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        services = {member.name: lease_service(cluster, member) for member in cluster.members}
        begun = asyncio.Event()

        async def never_end() -> None:
            begun.set()
            await asyncio.get_running_loop().create_future()

        interrupt(services[old.name], never_end)
        async with running(*services.values()):
            await fill(old, services[old.name], ttl_s)
            await begun.wait()
            await old.crash()
            new = await cluster.wait_for(lambda: cluster.leader, "another leader")
            renewal = rpc_pb2.LeaseKeepAliveRequest(ID=LEASE)
            assert (await services[new.name].keep_alive(renewal)).TTL == 0
            assert not await keys(new)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_partly_expired_lease_is_not_renewed_after_a_rollback(tmp_path: Path) -> None:
    answers: list[int] = []

    async def scene(_cluster: SimCluster, leader: SimReplica, service: LeaseService) -> None:
        async def pause() -> None:
            term = leader.replica.term
            primary = leader.primary
            assert primary is not None
            leader.leadership.roll_back_speculation(primary)
            renewal = rpc_pb2.LeaseKeepAliveRequest(ID=LEASE)
            answers.append((await service.keep_alive(renewal)).TTL)
            assert leader.replica.term == term

        interrupt(service, pause)
        await fill(leader, service)
        await asyncio.sleep(4 * TTL_S)
        assert answers == [0]
        assert not await keys(leader)

    play_with_leases(tmp_path, scene)
