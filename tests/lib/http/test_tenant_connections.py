"""Connections that carry SQL yield to all others: in slots, in memory and on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import copy_context

import pytest

from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.connections import CloseReason, ConnectionLimits, ConnectionRegistry
from dqlite_py.lib.http.grpc.service import GrpcMethod, MethodKind
from dqlite_py.lib.http.h2_protocol import H2Protocol
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, UNIDENTIFIED_TENANT, ClientState
from dqlite_py.sql.service.admission import mark_connection_as_sql_client
from tests.kit.clients import raw_h2 as h2
from tests.kit.simulation.loop import run_virtual
from tests.lib.http.grpc_harness import PortHarness, serving
from tests.lib.http.h2_site import Site, acks


class Busy:
    """A connection with a request in progress."""

    has_made_request = True
    idle_since_s: float | None = None

    def __init__(self, connections: ConnectionRegistry, tenant: str = "", address: str = "here") -> None:
        self.client = ClientState()
        self.ending = connections.admit(self, address)
        if tenant and self.ending is None:
            self.client.set_tenant(tenant)
            connections.assign_tenant(self, self.client, tenant)

    def abort(self, ending: CloseReason) -> None:
        self.ending = ending


def test_a_flood_from_the_same_address_displaces_only_its_own_tenant() -> None:
    connections = ConnectionRegistry(ConnectionLimits(max_connections_per_address=10), print)
    others = [Busy(connections), Busy(connections, "bob")]
    flood = [Busy(connections, "ann") for _ in range(50)]
    others += [Busy(connections), Busy(connections, "cy")]
    assert [one.ending for one in others] == [None] * 4
    assert sum(one.ending is None for one in flood) == 6


def test_tenants_are_evicted_when_the_server_is_full() -> None:
    connections = ConnectionRegistry(ConnectionLimits(max_connections=10), print)
    flood = [Busy(connections, "ann", f"host{number}") for number in range(10)]
    flood[3].idle_since_s = 1.0
    assert Busy(connections).ending is None
    assert [one for one in flood if one.ending is CloseReason.TENANT_EVICTED] == [flood[3]]


def test_a_connection_counts_for_its_user_once_that_is_known() -> None:
    connections = ConnectionRegistry(ConnectionLimits(max_connections_per_address=4), print)
    bob = Busy(connections, UNIDENTIFIED_TENANT)
    connections.assign_tenant(bob, bob.client, "bob")
    flood = [Busy(connections, UNIDENTIFIED_TENANT) for _ in range(20)]
    assert bob.ending is None
    assert [one for one in flood if one.ending is None] == flood[-3:]


def test_unread_results_of_a_tenant_affect_no_other_client() -> None:
    limits = ConnectionLimits(max_unary_backlog_bytes=1000, max_tenant_unsent_bytes=1000)
    connections = ConnectionRegistry(limits, print)
    etcd, bob = Busy(connections), Busy(connections, "bob")
    flood = [Busy(connections, "ann") for _ in range(100)]
    connections.set_unsent_bytes(bob, 200, bob.client, 0)
    for one in flood:
        connections.set_unsent_bytes(one, 100, one.client, 100)
    connections.set_unsent_bytes(etcd, 900, etcd.client, 900)
    assert (etcd.ending, bob.ending, etcd.client.reads_paused) == (None, None, False)
    assert sum(one.ending is None for one in flood) == 9


def test_one_result_may_be_larger_than_the_limit_of_all_tenants() -> None:
    connections = ConnectionRegistry(ConnectionLimits(max_tenant_unsent_bytes=1000), print)
    ann = Busy(connections, "ann")
    connections.set_unsent_bytes(ann, 5000, ann.client, 0)
    assert ann.ending is None


class Upload:
    def __init__(self, budget: RequestMemoryBudget, tenant: str | None) -> None:
        self._budget, self.gave_way = budget, False
        client, context = ClientState(), copy_context()
        client.tenant = tenant
        context.run(CURRENT_CLIENT.set, client)
        assert context.run(budget.reserve, 10, self)

    def evict(self) -> None:
        self.gave_way = True
        self._budget.reserve(-10, self)


def test_incomplete_requests_of_tenants_are_evicted_first() -> None:
    budget = RequestMemoryBudget(50)
    put = Upload(budget, None)
    flood = [Upload(budget, "ann") for _ in range(20)]
    assert not put.gave_way
    assert sum(one.gave_way for one in flood) == 16


def test_requests_of_tenants_wait_when_their_share_of_the_iteration_is_spent() -> None:
    async def scene() -> None:
        site = Site()
        sql, etcd = site.connect(), site.connect()
        assert isinstance(sql.protocol, H2Protocol)
        sql.protocol.client.set_tenant("ann")
        site.connections.tenant_share.charge(1.0)
        for transport in (sql, etcd):
            transport.receive(h2.ping())
        assert (acks(sql), acks(etcd)) == (0, 1)
        await asyncio.sleep(0.001)
        assert acks(sql) == 1

    run_virtual(scene)


@pytest.mark.parametrize("is_sql", [True, False])
def test_only_a_request_that_is_not_sql_makes_tenants_yield(is_sql: bool) -> None:
    def handle(request: bytes, _call: object) -> Awaitable[bytes]:
        if is_sql:
            mark_connection_as_sql_client(None, "shop")
        return asyncio.sleep(0, request)

    async def scene(site: PortHarness) -> None:
        peer, now_s = await site.connect(), asyncio.get_running_loop().time()
        assert isinstance(protocol := peer.transport.protocol, H2Protocol)
        assert not protocol._tenant_share.must_yield_to_non_sql_clients(now_s)
        await peer.call("/t.T/Call", h2.message(b""))
        assert protocol._tenant_share.must_yield_to_non_sql_clients(now_s) != is_sql

    serving(scene, GrpcMethod("/t.T/Call", MethodKind.UNARY, bytes, handle))
