"""Large requests wait under flow control instead of being refused, and their memory stays bounded.

The client is the h2 library, which enforces flow control independently of the server's code.
"""

from __future__ import annotations

import asyncio
import gzip
import random
from collections import deque
from typing import Any

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from dqlite_py.lib.http.admission import ADMISSION_PERIOD_S
from dqlite_py.lib.http.grpc.service import CallContext, GrpcLimits, GrpcMethod, MethodKind
from dqlite_py.lib.http.h2.settings import SMALL_WINDOW_BYTES, H2Limits
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.lib.loop.client_context import hold_request_memory
from tests.kit.clients import raw_h2
from tests.lib.http.grpc_harness import PortHarness, serving

BUDGET_BYTES = 4_000_000
LARGE_BYTES = 300_000
LIMITS = GrpcLimits(max_message_bytes=LARGE_BYTES, max_incomplete_request_bytes=BUDGET_BYTES)
H2_LIMITS = H2Limits(stream_window_bytes=65_535, connection_window_bytes=200_000)
KINDS = ("unary", "bidi", "gzip", "gzip of random data", "json", "json without length")


class Application:
    """Executes one request at a time, slowly, and counts the memory of those that wait."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self.waiting_bytes = self.peak_bytes = 0
        self.sizes: list[int] = []

    async def _execute(self, request: bytes) -> bytes:
        release = hold_request_memory(len(request))
        self.waiting_bytes += len(request)
        self.peak_bytes = max(self.peak_bytes, self.waiting_bytes)
        try:
            async with self._lock:
                await asyncio.sleep(0.1)
        finally:
            self.waiting_bytes -= len(request)
            release()
        self.sizes.append(len(request))
        return b""

    async def _unary(self, request: bytes, _call: CallContext) -> bytes:
        return await self._execute(request)

    async def _bidi(self, requests: Any, send: Any, _call: CallContext) -> None:
        async for request in requests:
            await send(await self._execute(request))

    async def _web(self, request: WebRequest, response: WebResponse) -> None:
        await self._execute(await request.read(LARGE_BYTES))
        await response.start(200, [])

    def serve(self, scene: Any) -> None:
        methods = (
            GrpcMethod("/t.T/unary", MethodKind.UNARY, bytes, self._unary),
            GrpcMethod("/t.T/bidi", MethodKind.BIDI, bytes, self._bidi),
        )
        site = serving(scene, *methods, limits=LIMITS, h2_limits=H2_LIMITS, web=self._web)
        assert site.failures == site.counted == []


class Client:
    """Interleaves the frames of all its requests, as etcd's Go client does."""

    def __init__(self, site: PortHarness) -> None:
        self.transport = site.arrive()
        self.h2 = H2Connection(H2Configuration(client_side=True))
        self.h2.initiate_connection()
        self.unsent: dict[int, memoryview] = {}
        self.open: set[int] = set()
        self.succeeded: list[int] = []

    def start(self, kind: str, size_bytes: int) -> int:
        stream_id, body = self.h2.get_next_available_stream_id(), bytes(size_bytes)
        if kind.startswith("json"):
            fields = [(":method", "POST"), (":scheme", "http"), (":path", "/"), (":authority", "a")]
            fields += [("content-length", str(size_bytes))] if kind == "json" else []
        elif kind.startswith("gzip"):
            fields = raw_h2.request_fields(b"/t.T/unary", (b"grpc-encoding", b"gzip"))
            noise = random.Random(0).randbytes(size_bytes // 2 if "random" in kind else 0)
            packed = gzip.compress(noise.ljust(size_bytes, b"\0"), 1)
            body = b"\1" + raw_h2.u32(len(packed)) + packed
        else:
            fields, body = raw_h2.request_fields(f"/t.T/{kind}".encode()), raw_h2.message(body)
        self.h2.send_headers(stream_id, fields)
        self.unsent[stream_id] = memoryview(body)
        self.open.add(stream_id)
        return stream_id

    def cancel(self, stream_id: int) -> None:
        self.h2.reset_stream(stream_id)
        self.unsent.pop(stream_id, None)
        self.open.remove(stream_id)

    def send_one_frame_each(self) -> None:
        for stream_id, rest in list(self.unsent.items()):
            size = min(len(rest), self.h2.local_flow_control_window(stream_id), 16_384)
            if size > 0:
                self.h2.send_data(stream_id, bytes(rest[:size]), end_stream=size == len(rest))
                del self.unsent[stream_id]
                if size < len(rest):
                    self.unsent[stream_id] = rest[size:]

    async def exchange(self) -> None:
        self.transport.receive(self.h2.data_to_send())
        await asyncio.sleep(0.01)
        output, self.transport.sent[:] = bytes(self.transport.sent), b""
        for event in self.h2.receive_data(output):
            assert not isinstance(event, events.StreamReset | events.ConnectionTerminated), event
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                fields = dict(event.headers)
                assert (fields.get(b":status", b"200"), fields.get(b"grpc-status", b"0")) == (b"200", b"0"), fields
            elif isinstance(event, events.StreamEnded):
                self.open.remove(event.stream_id)
                self.succeeded.append(event.stream_id)

    async def finish(self) -> None:
        async with asyncio.timeout(100.0):
            while self.open:
                self.send_one_frame_each()
                await self.exchange()


async def connect(site: PortHarness) -> Client:
    client = Client(site)
    await client.exchange()
    return client


@pytest.mark.sampled
@pytest.mark.parametrize(("count", "size_bytes"), [(40, LARGE_BYTES), (120, 50_000), (400, 12_000)])
@pytest.mark.parametrize("kind", KINDS)
def test_a_burst_larger_than_the_budget_waits_and_succeeds(kind: str, count: int, size_bytes: int) -> None:
    application = Application()

    async def scene(site: PortHarness) -> None:
        client = await connect(site)
        for _ in range(count):
            client.start(kind, size_bytes)
        await client.finish()
        await asyncio.sleep(2.0)
        await client.exchange()
        assert client.h2.remote_settings.initial_window_size == H2_LIMITS.stream_window_bytes

    application.serve(scene)
    assert application.sizes == [size_bytes] * count
    assert application.peak_bytes < BUDGET_BYTES // 2


def test_a_client_that_stalls_its_admitted_requests_delays_another_only_briefly() -> None:
    async def scene(site: PortHarness) -> None:
        stalled = [await connect(site) for _ in range(3)]
        for client in stalled:
            for _ in range(100):
                client.h2.send_data(client.start("unary", LARGE_BYTES), b"\0" + raw_h2.u32(LARGE_BYTES))
            await client.exchange()
        other, loop = await connect(site), asyncio.get_running_loop()
        for size_bytes, limit_s in ((100_000, 0.5), (LARGE_BYTES, 2 * ADMISSION_PERIOD_S + 0.5)):
            began_s = loop.time()
            other.start("unary", size_bytes)
            await other.finish()
            assert loop.time() - began_s < limit_s  # virtual time
        for client in stalled:
            client.transport.reset()
        await asyncio.sleep(1.0)

    Application().serve(scene)


def test_a_small_request_overtakes_the_large_ones_of_its_own_connection() -> None:
    async def scene(site: PortHarness) -> None:
        client = await connect(site)
        for _ in range(30):
            client.start("unary", LARGE_BYTES)
        for _ in range(5):
            client.send_one_frame_each()
            await client.exchange()
        assert client.h2.remote_settings.initial_window_size == SMALL_WINDOW_BYTES
        small = client.start("unary", 1000)
        await client.finish()
        assert client.succeeded.index(small) < 5

    Application().serve(scene)


@pytest.mark.parametrize("seed", range(5))
def test_random_requests_all_finish_while_others_are_cancelled_or_disconnected(seed: int) -> None:
    rng = random.Random(seed)

    async def use(site: PortHarness, *, disconnects: bool) -> None:
        client = await connect(site)
        sizes = (1, SMALL_WINDOW_BYTES - 5, SMALL_WINDOW_BYTES, 20_000, 70_000, LARGE_BYTES)
        requests = deque((rng.choice(KINDS), rng.choice(sizes)) for _ in range(40))
        while requests:
            for _ in range(min(len(requests), rng.choice((0, 0, 0, 1, 10)))):
                client.start(*requests.popleft())
            if client.open and rng.random() < 0.2:
                client.cancel(rng.choice(sorted(client.open)))
            client.send_one_frame_each()
            await client.exchange()
        if disconnects:
            client.transport.reset()
        else:
            await client.finish()

    async def scene(site: PortHarness) -> None:
        await asyncio.gather(*(use(site, disconnects=number == 0) for number in range(4)))

    Application().serve(scene)


def test_bodies_over_http_1_wait_too() -> None:
    application = Application()
    request = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % LARGE_BYTES + bytes(LARGE_BYTES)

    async def upload(site: PortHarness) -> None:
        transport, rest = site.arrive(), request
        while not transport.sent:
            if rest and transport.reading:
                transport.receive(rest[:16_384])
                rest = rest[16_384:]
            await asyncio.sleep(0.01)
        assert transport.sent.startswith(b"HTTP/1.1 200")

    async def scene(site: PortHarness) -> None:
        await asyncio.gather(*(upload(site) for _ in range(30)))

    application.serve(scene)
    assert application.sizes == [LARGE_BYTES] * 30
    assert application.peak_bytes < BUDGET_BYTES // 2
