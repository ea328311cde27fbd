"""A JSON gateway over fake handlers, shared by the gateway tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from dqlite_py.api.dispatch import CallDispatcher
from dqlite_py.api.error_codes import Code
from dqlite_py.api.gateway import JsonGateway
from dqlite_py.api.http_auth import HttpAuthenticator
from dqlite_py.api.routes import Access, CallContext, SendResponse, make_route, routes_by_path
from dqlite_py.errors import LeaseNotFound
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from tests.api.no_users import NoUsers
from tests.kit.loop import run_virtual
from tests.kit.web_client import RecordedAnswer, ask, request

MOST_BYTES = 1000
KEY = b'{"key":"Zm9v"}'


class Site:
    """A gateway with fake Range, LeaseKeepAlive, Watch and Snapshot handlers."""

    def __init__(self, origins: tuple[str, ...] = ("*",)) -> None:
        self.calls: list[CallContext] = []
        self.failures: list[tuple[str, str]] = []
        self.error: Exception | None = None
        self.waiting = 0
        routes = [
            make_route("/etcdserverpb.KV/Range", self.range, Access.SERVICE_AUTHORIZES),
            make_route("/etcdserverpb.Lease/LeaseKeepAlive", self.keep_alive, Access.PUBLIC),
            make_route("/etcdserverpb.Watch/Watch", self.watch, Access.PUBLIC),
            make_route("/etcdserverpb.Maintenance/Snapshot", self.snapshot, Access.ROOT_LOCAL),
        ]
        self.told = CallDispatcher(
            routes, lambda path, error: self.failures.append((path, repr(error)))
        )
        users: Any = NoUsers()
        callers = HttpAuthenticator(users, origins)
        self.gateway = JsonGateway(
            routes_by_path(routes), self.told, callers, max_message_bytes=MOST_BYTES
        )

    @property
    def handled(self) -> list[tuple[str, Code]]:
        """The finished calls as (method, status). Asserts that none is still running."""
        ended = [
            (path.rpartition("/")[2], code)
            for path, begun in self.told.calls_started.items()
            for code in Code
            for _ in range(self.told.finished_count([path], [code]))
            if begun
        ]
        assert len(ended) == sum(self.told.calls_started.values())
        return ended

    async def range(self, asked: rpc.RangeRequest, call: CallContext) -> rpc.RangeResponse:
        self.calls.append(call)
        if self.error is not None:
            raise self.error
        if asked.limit == 99:
            await self.forever()
        pair = kv_pb2.KeyValue(key=asked.key, value=b"v")
        return rpc.RangeResponse(header=rpc.ResponseHeader(revision=7), kvs=[pair], count=1)

    async def forever(self) -> None:
        self.waiting += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.waiting -= 1

    async def keep_alive(
        self, asked: AsyncIterator[Any], send: SendResponse, _call: CallContext
    ) -> None:
        async for one in asked:
            if one.ID == 13:
                raise self.error or LeaseNotFound
            await send(rpc.LeaseKeepAliveResponse(ID=one.ID, TTL=10))

    async def watch(
        self, asked: AsyncIterator[Any], send: SendResponse, _call: CallContext
    ) -> None:
        # Like the real handler, this sends bytes and outlives the request stream.
        async for one in asked:
            answer = rpc.WatchResponse(watch_id=one.create_request.watch_id, created=True)
            await send(answer.SerializeToString())
        await self.forever()

    async def snapshot(
        self, _asked: rpc.SnapshotRequest, send: SendResponse, _call: CallContext
    ) -> None:
        parts = [rpc.SnapshotResponse(remaining_bytes=left, blob=b"x") for left in (2, 1, 0)]
        await send(parts[0])
        await send([part.SerializeToString() for part in parts[1:]])

    async def post(self, path: str, body: Any = b"", **headers: str) -> RecordedAnswer:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return await ask(self.gateway, request(path, body, headers=named))


def with_site(scenario: Callable[[Site], Awaitable[None]]) -> Site:
    site = Site()
    run_virtual(lambda: scenario(site), limit_s=None)  # type: ignore[arg-type,return-value]
    assert site.waiting == 0
    return site
