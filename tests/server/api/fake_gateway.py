"""A JSON gateway over fake handlers, shared by the gateway tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Any

from dqlite_py.errors import LeaseNotFound
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.gateway import JsonGateway
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.routes import Access, CallContext, SendResponse, make_route, routes_by_path
from tests.kit.clients.web_client import RecordedResponse, call_handler, request
from tests.kit.simulation.loop import run_virtual
from tests.server.api.disabled_auth import DisabledAuth

MAX_MESSAGE_BYTES = 1000
RANGE_BODY = b'{"key":"Zm9v"}'


class FakeGateway:
    """A gateway with fake Range, LeaseKeepAlive, Watch and Snapshot handlers."""

    def __init__(self, origins: tuple[str, ...] = ("http://a",)) -> None:
        self.calls: list[CallContext] = []
        self.failures: list[tuple[str, str]] = []
        self.error: Exception | None = None
        self.blocked_handlers = 0
        self.large_response: list[rpc.WatchResponse] = []  # the parts that follow a watch's creation
        routes = [
            make_route("/etcdserverpb.KV/Range", self.range, Access.SERVICE_AUTHORIZES),
            make_route("/etcdserverpb.Lease/LeaseKeepAlive", self.keep_alive, Access.PUBLIC),
            make_route("/etcdserverpb.Watch/Watch", self.watch, Access.PUBLIC),
            make_route("/etcdserverpb.Maintenance/Snapshot", self.snapshot, Access.ROOT_LOCAL),
        ]
        self.dispatcher = CallInstrumentation(routes, lambda path, error: self.failures.append((path, repr(error))))
        users: Any = DisabledAuth()
        callers = HttpAuthenticator(users, origins)
        self.gateway = JsonGateway(
            routes_by_path(routes), self.dispatcher, callers, max_message_bytes=MAX_MESSAGE_BYTES
        )

    @property
    def finished_calls(self) -> list[tuple[str, Code]]:
        """The finished calls as (method, status). Asserts that none is still running."""
        ended = [
            (path.rpartition("/")[2], code)
            for path, started in self.dispatcher.calls_started.items()
            for code in Code
            for _ in range(self.dispatcher.finished_count([path], [code]))
            if started
        ]
        assert len(ended) == sum(self.dispatcher.calls_started.values())
        return ended

    async def range(self, message: rpc.RangeRequest, call: CallContext) -> rpc.RangeResponse:
        self.calls.append(call)
        if self.error is not None:
            raise self.error
        if message.limit == 99:
            await self.block_forever()
        pair = kv_pb2.KeyValue(key=message.key, value=b"v")
        return rpc.RangeResponse(header=rpc.ResponseHeader(revision=7), kvs=[pair], count=1)

    async def block_forever(self) -> None:
        self.blocked_handlers += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.blocked_handlers -= 1

    async def keep_alive(self, message: AsyncIterator[Any], send: SendResponse, _call: CallContext) -> None:
        async for one in message:
            if one.ID == 13:
                raise self.error or LeaseNotFound
            await send(rpc.LeaseKeepAliveResponse(ID=one.ID, TTL=10))

    async def watch(self, message: AsyncIterator[Any], send: SendResponse, call: CallContext) -> None:
        # Like the real handler, this sends bytes and outlives the request stream.
        async for one in message:
            response = rpc.WatchResponse(watch_id=one.create_request.watch_id, created=True)
            await send(response.SerializeToString())
            if self.large_response:
                assert call.accepts_lazy_message
                size_bytes = sum(part.ByteSize() for part in self.large_response)
                await send(LazilyEncodedMessage(size_bytes, self._large_response_parts()))
        await self.block_forever()

    async def _large_response_parts(self) -> AsyncGenerator[ChunkedMessage, None]:
        for part in self.large_response:
            yield ChunkedMessage([part.SerializeToString()])
            await asyncio.sleep(1.0)

    async def snapshot(self, _request: rpc.SnapshotRequest, send: SendResponse, _call: CallContext) -> None:
        parts = [rpc.SnapshotResponse(remaining_bytes=left, blob=b"x") for left in (2, 1, 0)]
        await send(parts[0])
        await send([part.SerializeToString() for part in parts[1:]])

    async def post(self, path: str, body: Any = b"", **headers: str) -> RecordedResponse:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return await call_handler(self.gateway, request(path, body, headers=named))


def run_with_gateway(scenario: Callable[[FakeGateway], Awaitable[None]]) -> FakeGateway:
    site = FakeGateway()
    run_virtual(lambda: scenario(site), limit_s=None)  # type: ignore[arg-type,return-value]
    assert site.blocked_handlers == 0
    return site
