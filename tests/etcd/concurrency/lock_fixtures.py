"""Fixtures that serve locks and elections from one or three real stores, on virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.etcd.lease.service import LeaseService, LeaseStore
from dqlite_py.etcd.watch.history import HistoryReader
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import lock_pb2 as lock
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.server.api import concurrency, kv, lease, watch
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import CallContext, Route, routes_by_path
from tests.kit.fakes.single_replica import SingleReplica
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.loop import run_virtual

ELECTION_TIMEOUT_S = 1.0
SETTLE_S = 1.0  # virtual time; long enough for anything but an election or an expiry
EXPIRY_WAIT_S = 20.0  # virtual time; long enough for an election and for short leases to expire


class LockTestClient:
    """A client of one member, with a short method for each call."""

    def __init__(self, routes: dict[str, Route]) -> None:
        self.routes = routes

    async def call(self, path: str, request: Any, caller: CallContext | None = None) -> Any:
        return await self.routes[path].handler(request, caller or CallContext())

    async def grant(self, lease_id: int, ttl_s: int = 60) -> None:
        await self.call("/etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=lease_id, TTL=ttl_s))

    async def revoke(self, lease_id: int) -> None:
        await self.call("/etcdserverpb.Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease_id))

    async def lock(self, name: bytes, lease_id: int = 0) -> lock.LockResponse:
        found: lock.LockResponse = await self.call("/v3lockpb.Lock/Lock", lock.LockRequest(name=name, lease=lease_id))
        return found

    async def unlock(self, key: bytes) -> lock.UnlockResponse:
        found: lock.UnlockResponse = await self.call("/v3lockpb.Lock/Unlock", lock.UnlockRequest(key=key))
        return found

    async def campaign(self, name: bytes, lease_id: int, value: bytes) -> election.LeaderKey:
        request = election.CampaignRequest(name=name, lease=lease_id, value=value)
        found: election.LeaderKey = (await self.call("/v3electionpb.Election/Campaign", request)).leader
        return found

    async def proclaim(self, leader: election.LeaderKey | None, value: bytes) -> Any:
        request = election.ProclaimRequest(leader=leader, value=value)
        return await self.call("/v3electionpb.Election/Proclaim", request)

    async def resign(self, leader: election.LeaderKey | None) -> Any:
        request = election.ResignRequest(leader=leader)
        return await self.call("/v3electionpb.Election/Resign", request)

    async def leader(self, name: bytes) -> kv_pb2.KeyValue:
        request = election.LeaderRequest(name=name)
        found: kv_pb2.KeyValue = (await self.call("/v3electionpb.Election/Leader", request)).kv
        return found

    async def observe(self, name: bytes, seen: list[bytes]) -> None:
        async def send(response: election.LeaderResponse) -> None:
            seen.append(response.kv.value)

        handler = self.routes["/v3electionpb.Election/Observe"].handler
        await handler(election.LeaderRequest(name=name), send, CallContext())

    async def put(self, key: bytes, lease_id: int = 0) -> rpc.PutResponse:
        request = rpc.PutRequest(key=key, lease=lease_id)
        found: rpc.PutResponse = await self.call("/etcdserverpb.KV/Put", request)
        return found

    async def keys(self, prefix: bytes) -> list[bytes]:
        """Return the keys below a prefix, in the order of their creation."""
        request = rpc.RangeRequest(
            key=prefix,
            range_end=prefix[:-1] + bytes((prefix[-1] + 1,)),
            sort_order=rpc.RangeRequest.ASCEND,
            sort_target=rpc.RangeRequest.CREATE,
        )
        found = await self.call("/etcdserverpb.KV/Range", request)
        return [one.key for one in found.kvs]


class LockServices:
    """The KV, lease, watch and lock services of one replica."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine, keys: KvService | None = None) -> None:
        rng = random.Random(1)
        self.leases = LeaseService(
            replica,
            LeaseStore(replica, machine),
            rng,
            asyncio.get_running_loop().time,
            election_timeout_s=ELECTION_TIMEOUT_S,
        )
        self.hub = WatchHub(replica, machine, HistoryReader(), WatchLimits(), rng)
        machine.subscribe_revision(self.hub.on_revision)
        headers = HeaderFiller(replica)
        self.kv = keys or KvService(replica, machine)
        served = routes_by_path(
            [*kv.routes(self.kv, headers), *lease.routes(self.leases, headers), *watch.routes(self.hub)]
        )
        self.calls = LockTestClient(served | routes_by_path(concurrency.routes(served)))

    def running(self) -> list[Coroutine[Any, Any, None]]:
        return [self.leases.run(), self.hub.run()]


class SingleMemberLocks:
    """A single member with its client and the background calls of a test."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.group = group
        self.machine = EtcdStateMachine()
        self.replica = SingleReplica(self.machine)
        self.stack = LockServices(self.replica, self.machine)
        self.calls = self.stack.calls
        self.tasks = [group.create_task(work) for work in self.stack.running()]

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a call in the background. Its error does not fail the test."""
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.append(task)
        return task


def on_one_member(scene: Callable[[SingleMemberLocks], Awaitable[None]]) -> None:
    """Run a test scenario on a single member, on virtual time."""

    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            site = SingleMemberLocks(group)
            await asyncio.sleep(SETTLE_S)
            await scene(site)
            for task in site.tasks:
                task.cancel()

    run_virtual(main)


class LockMember(SimReplica):
    """A member of a simulated cluster that serves locks."""

    calls: LockTestClient
    hub: WatchHub

    def services(self) -> list[Coroutine[Any, Any, None]]:
        stack = LockServices(self.replica, self.machine, self.kv)
        self.calls, self.hub = stack.calls, stack.hub
        return [*super().services(), *stack.running()]


class LockCluster(SimCluster):
    """Three members that serve locks."""

    members: list[Any]  # of LockMember

    def make_member(self, number: int) -> SimReplica:
        return LockMember(self, number)


def on_three_members(folder: Path, seed: int, scene: Callable[[LockCluster], Awaitable[None]]) -> None:
    """Run a test scenario on three members, with virtual time, network and disk."""

    async def main() -> None:
        cluster = LockCluster(seed, folder)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        await scene(cluster)
        await cluster.stop()

    run_virtual(main)
