"""A stopping server sends all pending responses within its grace period."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from dqlite_py.lib.http.client_port import (
    CANCEL_TIMEOUT_S,
    FINAL_FLUSH_TIMEOUT_S,
    ListenerConfig,
)
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import PortHarness, serving
from tests.lib.http.minimal_port import LARGE, LARGE_BYTES, port

GRACE_S = 60.0  # far longer than needed; reaching it means the server missed the end


class Client:
    """A client that reads a response with minimal windows, and acknowledges pings."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._rest = b""
        self.body_bytes = 0
        self.ended = False

    async def frames(self) -> list[h2.Frame]:
        """Return the next frames, or an empty list at the end of the connection."""
        try:
            data = await self._reader.read(65536)
        except ConnectionError:
            return []
        frames, self._rest = h2.parse(self._rest + data)
        for one in frames:
            if one.kind == h2.DATA:
                self.body_bytes += len(one.payload)
                for stream_id in (0, 1):
                    self._writer.write(h2.window_update(stream_id, len(one.payload)))
            elif one.kind == h2.PING and not one.flags:
                self._writer.write(h2.ping(one.payload, ack=True))
            elif one.kind == h2.HEADERS:
                self.ended = bool(one.flags & h2.END_STREAM)
        return frames if data else []


def test_a_response_blocked_by_flow_control_is_sent_before_shutdown() -> None:
    async def scene() -> None:
        server = port()
        (number,) = await server.start([ListenerConfig("127.0.0.1", 0)])
        client = Client(*(streams := await asyncio.open_connection("127.0.0.1", number)))
        writer = streams[1]
        writer.write(h2.PREFACE + h2.settings())
        writer.write(h2.headers(1, h2.request_fields(LARGE.encode())))
        writer.write(h2.data(1, h2.message(b""), end_stream=True))
        while not client.body_bytes:
            assert await client.frames()
        stopping = asyncio.ensure_future(server.stop(GRACE_S))
        while await client.frames():
            pass
        assert client.body_bytes == LARGE_BYTES + 5
        assert client.ended
        async with asyncio.timeout(GRACE_S / 2):
            await stopping
        writer.transport.abort()

    asyncio.run(scene())


def test_a_client_that_does_not_read_does_not_block_shutdown() -> None:
    async def answers(request: Any, response: Any) -> None:
        await response.start(200, [])
        await response.write(bytes(10_000))

    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.stalled = transport.stays = True
        transport.receive(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        await asyncio.sleep(2)
        assert transport.closing
        assert not transport.lost
        await stopped_soon(site)
        assert transport.aborted

    serving(scene, web=answers)


def test_a_handler_that_never_ends_does_not_block_shutdown() -> None:
    ended = asyncio.Event()

    async def stubborn(request: Any, response: Any) -> None:
        while not ended.is_set():
            with suppress(asyncio.CancelledError):
                await ended.wait()
        await response.start(200, [])

    async def scene(site: PortHarness) -> None:
        site.arrive().receive(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        await settle()
        assert len(site.web_requests) == 1
        await stopped_soon(site)
        ended.set()

    serving(scene, web=stubborn)


async def stopped_soon(site: PortHarness) -> None:
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    await site.port.stop(0.0)
    assert loop.time() - began_s <= CANCEL_TIMEOUT_S + 2 * FINAL_FLUSH_TIMEOUT_S


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_shutdown_removes_the_unix_socket(run: Callable[[Coroutine[Any, Any, None]], None], tmp_path: Path) -> None:
    place, other = tmp_path / "socket", tmp_path / "other"

    async def scene() -> None:
        for path in (place, other):
            server = port()
            await server.start([ListenerConfig(path=str(path))])
            assert path.is_socket()
            if path is other:
                path.unlink()
                path.write_text("somebody else's")
            await server.stop(0.0)

    run(scene())
    assert not place.exists()
    assert other.read_text() == "somebody else's"
