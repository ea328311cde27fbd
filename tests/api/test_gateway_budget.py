"""Incomplete JSON objects of streams count against the server's memory budget."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dqlite_py.http.budget import RequestMemoryBudget
from dqlite_py.http.web import BodyReadError, WebRequest
from tests.api.gateway_site import Site
from tests.kit.fake_transport import settle
from tests.kit.web_client import RecordedAnswer

SIZE_BYTES = 200
BEGUN = b'{"ID":1,"unknown":"' + b"x" * 150


class Stream:
    """A LeaseKeepAlive stream whose body the test sends chunk by chunk."""

    def __init__(self, site: Site, budget: RequestMemoryBudget) -> None:
        self._pieces: asyncio.Queue[bytes] = asyncio.Queue()
        self.answer = RecordedAnswer()
        request = WebRequest("POST", "/v3/lease/keepalive", "", {}, self._chunks(), budget=budget)
        self.task = asyncio.ensure_future(site.gateway(request, self.answer))

    async def say(self, *pieces: bytes) -> None:
        for piece in pieces:
            self._pieces.put_nowait(piece)
        await settle()

    async def _chunks(self) -> AsyncIterator[bytes]:
        while piece := await self._pieces.get():
            yield piece


def test_the_oldest_incomplete_object_is_evicted() -> None:
    async def scene() -> None:
        site, budget = Site(), RequestMemoryBudget(SIZE_BYTES)
        idle, busy = Stream(site, budget), Stream(site, budget)
        await idle.say(BEGUN)
        assert budget.available_bytes == SIZE_BYTES - len(BEGUN)
        await busy.say(BEGUN, b'"}', b"")
        await busy.task
        assert busy.answer.status == 200
        assert budget.available_bytes == SIZE_BYTES
        await idle.say(b'"}')
        with pytest.raises(BodyReadError):
            await idle.task

    asyncio.run(scene())


def test_complete_objects_release_their_budget() -> None:
    async def scene() -> None:
        budget = RequestMemoryBudget(SIZE_BYTES)
        stream = Stream(Site(), budget)
        for _ in range(20):
            await stream.say(b'{"ID":1}{"ID":2', b"}")
        assert budget.available_bytes == SIZE_BYTES
        await stream.say(b"")
        await stream.task
        assert len(stream.answer.body.splitlines()) == 40

    asyncio.run(scene())
