"""Incomplete JSON objects of streams count against the server's memory budget."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.web import BodyReadError, WebRequest
from tests.kit.clients.web_client import RecordedResponse
from tests.kit.fakes.transport import settle
from tests.server.api.fake_gateway import FakeGateway

SIZE_BYTES = 200
INCOMPLETE_OBJECT = b'{"ID":1,"unknown":"' + b"x" * 150


class KeepAliveStream:
    """A LeaseKeepAlive stream whose body the test sends chunk by chunk."""

    def __init__(self, site: FakeGateway, budget: RequestMemoryBudget) -> None:
        self._queue: asyncio.Queue[bytes] = asyncio.Queue()
        self.response = RecordedResponse()
        request = WebRequest("POST", "/v3/lease/keepalive", "", {}, self._chunks(), budget=budget)
        self.task = asyncio.ensure_future(site.gateway(request, self.response))

    async def send(self, *pieces: bytes) -> None:
        for piece in pieces:
            self._queue.put_nowait(piece)
        await settle()

    async def _chunks(self) -> AsyncIterator[bytes]:
        while piece := await self._queue.get():
            yield piece


def test_the_oldest_incomplete_object_is_evicted() -> None:
    async def scene() -> None:
        site, budget = FakeGateway(), RequestMemoryBudget(SIZE_BYTES)
        idle, busy = KeepAliveStream(site, budget), KeepAliveStream(site, budget)
        await idle.send(INCOMPLETE_OBJECT)
        assert budget.available_bytes == SIZE_BYTES - len(INCOMPLETE_OBJECT)
        await busy.send(INCOMPLETE_OBJECT, b'"}', b"")
        await busy.task
        assert busy.response.status == 200
        assert budget.available_bytes == SIZE_BYTES
        await idle.send(b'"}')
        with pytest.raises(BodyReadError):
            await idle.task

    asyncio.run(scene())


def test_complete_objects_release_their_budget() -> None:
    async def scene() -> None:
        budget = RequestMemoryBudget(SIZE_BYTES)
        stream = KeepAliveStream(FakeGateway(), budget)
        for _ in range(20):
            await stream.send(b'{"ID":1}{"ID":2', b"}")
        assert budget.available_bytes == SIZE_BYTES
        await stream.send(b"")
        await stream.task
        assert len(stream.response.body.splitlines()) == 40

    asyncio.run(scene())
