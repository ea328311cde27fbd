"""A gRPC port with fake services, and a client channel to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import grpc
import grpc.aio
import pytest

from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api import cluster, health, kv, lease, maintenance
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.listeners import ClientPortServer
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route, routes_by_path
from tests.kit.fakes.replica import FakeReplica
from tests.server.api.disabled_auth import gate_without_auth

TIMEOUT_S = 10.0
LARGE = [kv_pb2.KeyValue(key=b"%d" % number, value=bytes(40_000)) for number in range(30)]
ANY_PORT = Endpoint("http", "127.0.0.1", 0)
SETTING = "listen-client-urls"


async def no_pages(request: WebRequest, response: WebResponse) -> None:
    raise AssertionError(request.path)


class FakeServices:
    """Fake KV, Lease and Maintenance services, which raise ``outcome`` if it is set."""

    revision = 5
    alarms = frozenset({(11, rpc.NOSPACE)})
    downgrade_target = "3.5.0"

    def __init__(self) -> None:
        self.outcome: Exception | None = None

    def _header(self) -> rpc.ResponseHeader:
        if self.outcome is not None:
            raise self.outcome
        return rpc.ResponseHeader(revision=self.revision)

    async def range(self, request: rpc.RangeRequest, _caller: object = None) -> rpc.RangeResponse:
        return rpc.RangeResponse(header=self._header(), count=len(request.key))

    async def range_encoded(
        self, _request: rpc.RangeRequest, _caller: object = None, *, allow_lazy: bool
    ) -> EncodedRangeResponse:
        assert allow_lazy
        response = rpc.RangeResponse(header=self._header(), count=len(LARGE))
        kvs = [rpc.RangeResponse(kvs=[pair]).SerializeToString() for pair in LARGE]
        return EncodedRangeResponse(response, ChunkedMessage(kvs))

    async def put(self, request: rpc.PutRequest, _caller: object = None) -> rpc.PutResponse:
        return rpc.PutResponse(header=self._header())

    async def delete_range(self, request: rpc.DeleteRangeRequest, _caller: object = None) -> rpc.DeleteRangeResponse:
        return rpc.DeleteRangeResponse(header=self._header())

    async def txn(self, request: rpc.TxnRequest, _caller: object = None) -> rpc.TxnResponse:
        return rpc.TxnResponse(header=self._header())

    async def compact(self, request: rpc.CompactionRequest, _caller: object = None) -> rpc.CompactionResponse:
        return rpc.CompactionResponse(header=self._header())

    async def hash_kv(self, request: rpc.HashKVRequest) -> rpc.HashKVResponse:
        return rpc.HashKVResponse(header=self._header(), hash=1)

    async def alarm(self, request: rpc.AlarmRequest, _caller: object = None) -> rpc.AlarmResponse:
        return rpc.AlarmResponse(header=self._header())

    async def hash_database(self) -> rpc.HashResponse:
        return rpc.HashResponse(header=self._header(), hash=2)

    async def defragment(self) -> None:
        self._header()

    async def downgrade(self, request: rpc.DowngradeRequest) -> rpc.DowngradeResponse:
        return rpc.DowngradeResponse(header=self._header(), version="3.6")

    async def grant(self, request: rpc.LeaseGrantRequest, _caller: object = None) -> rpc.LeaseGrantResponse:
        return rpc.LeaseGrantResponse(header=self._header(), ID=request.ID, TTL=request.TTL)

    async def revoke(self, request: rpc.LeaseRevokeRequest, _caller: object = None) -> rpc.LeaseRevokeResponse:
        return rpc.LeaseRevokeResponse(header=self._header())

    async def keep_alive(
        self, request: rpc.LeaseKeepAliveRequest, _caller: object = None
    ) -> rpc.LeaseKeepAliveResponse:
        return rpc.LeaseKeepAliveResponse(header=self._header(), ID=request.ID, TTL=9)

    def start_renewal(self, _lease: int) -> None:
        return None

    async def time_to_live(
        self, request: rpc.LeaseTimeToLiveRequest, _caller: object = None
    ) -> rpc.LeaseTimeToLiveResponse:
        return rpc.LeaseTimeToLiveResponse(header=self._header(), ID=request.ID, TTL=-1)

    async def leases(self, request: rpc.LeaseLeasesRequest, _caller: object = None) -> rpc.LeaseLeasesResponse:
        return rpc.LeaseLeasesResponse(header=self._header())


class RunningServer:
    """One running server and a client channel to it."""

    def __init__(self) -> None:
        self.services = FakeServices()
        self.replica = FakeReplica()
        self.failures: list[tuple[str, str]] = []
        self.calls: CallInstrumentation
        self.cancelled = asyncio.Event()
        self.channel: grpc.aio.Channel

    async def stuck(self, requests: AsyncIterator[rpc.WatchRequest], send: SendResponse, call: CallContext) -> None:
        try:
            async for _ in requests:
                await send(rpc.WatchResponse(created=True).SerializeToString())
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()

    def routes(self) -> Sequence[Route]:
        headers = HeaderFiller(self.replica)
        return [
            *kv.routes(self.services, headers),
            *lease.routes(self.services, headers),
            *cluster.routes(self.replica, headers),
            *maintenance.MaintenanceHandlers(
                self.services, self.services, self.services, self.replica, headers, quota_bytes=2**31
            ).routes(),
            *health.routes(),
            make_route("/etcdserverpb.Watch/Watch", self.stuck, Access.PUBLIC),
        ]

    async def call(self, path: str, request: Any, response: Any, **kwargs: Any) -> Any:
        method = self.channel.unary_unary(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
        return await method(request, timeout=TIMEOUT_S, **kwargs)

    def stream(self, path: str, response: Any, **kwargs: Any) -> Any:
        method = self.channel.stream_stream(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
        return method(timeout=TIMEOUT_S, **kwargs)


def run_with_server(scenario: Callable[[RunningServer], Awaitable[None]]) -> None:
    """Run ``scenario`` against a server on a loopback port of its own."""

    async def main() -> None:
        world = RunningServer()
        routes = routes_by_path(gate_without_auth(world.replica, 0.005).guard_routes(world.routes()))
        calls = CallInstrumentation(routes.values(), lambda path, error: world.failures.append((path, repr(error))))
        world.calls = calls
        server = ClientPortServer(routes, no_pages, calls, lambda reason: None, max_request_bytes=1_572_864)
        [port] = await server.start([ANY_PORT], None, SETTING)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            world.channel = channel
            await scenario(world)
        await server.stop(0)

    asyncio.run(main())


async def grpc_error_of(call: Awaitable[Any]) -> tuple[str, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code().name, caught.value.details() or ""
