"""Peers that read slowly, stop reading or disconnect: timeouts, and the release of resources."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from dqlite_py.lib.http.connections import ConnectionLimits, ConnectionRegistry
from dqlite_py.lib.http.grpc.service import (
    CallContext,
    GrpcLimits,
    GrpcMethod,
    GrpcService,
    MethodKind,
    RequestMemoryBudget,
    SendResponse,
)
from dqlite_py.lib.http.h2_protocol import PAUSE_READING_BUFFER_BYTES, H2Config, H2Protocol, H2Timeouts
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import WebRequest, WebResponse
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import FakeTransport, settle
from tests.kit.simulation.loop import run_virtual
from tests.lib.http.call_recorder import CallRecorder
from tests.lib.http.h2_harness import H2Harness

TLS_HIGH_BYTES = 512 * 1024  # asyncio's default write buffer limit with TLS
TIMES = H2Timeouts()
WIDE = h2.settings((h2.INITIAL_WINDOW_SIZE, h2.LARGEST_WINDOW)) + h2.window_update(0, 2**30)
LISTEN = "/test.Test/Listen"


class Site:
    """One server connection on a fake transport, with a clock that the test advances."""

    def __init__(self) -> None:
        self.ended: list[str] = []
        self.listeners = 0
        self.connections = ConnectionRegistry(ConnectionLimits(), self.ended.append)
        owner = TaskOwner(self._failed)
        listen = GrpcMethod(LISTEN, MethodKind.BIDI, bytes, self._listen)
        service = GrpcService({LISTEN.encode(): listen}, CallRecorder(), GrpcLimits(), RequestMemoryBudget(1 << 20))
        self.protocol = H2Protocol(
            H2Config(service, self._answer, self._failed), self.connections, owner, secure=False, certificate_name=None
        )
        self.now_s = self.protocol.loop.time()
        self.connections.admit(self.protocol, "somewhere")
        self.transport = FakeTransport(self.protocol)

    def connect(self) -> FakeTransport:
        self.transport.connect()
        self.transport.receive(h2.PREFACE + WIDE)
        return self.transport

    def later(self, seconds: float) -> None:
        """Advance the clock, running the timeout checks once a second."""
        for _ in range(int(seconds)):
            self.now_s += 1.0
            self.protocol.check_timeouts(self.now_s)

    @staticmethod
    async def _answer(request: WebRequest, response: WebResponse) -> None:
        """Respond with the number of bytes given in the path."""
        await response.start(200, [])
        await response.write(bytes(int(request.path[1:])))

    async def _listen(self, requests: AsyncIterator[bytes], _send: SendResponse, _call: CallContext) -> None:
        self.listeners += 1
        try:
            async for _ in requests:
                pass
        finally:
            self.listeners -= 1

    @staticmethod
    def _failed(*error: Any) -> Any:
        raise AssertionError(error)


def request_frame(stream_id: int, size_bytes: int) -> bytes:
    path = f"/{size_bytes}".encode()
    fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", path), (b":authority", b"a")]
    return h2.headers(stream_id, fields, end_stream=True)


def piece_by_piece(stream: bytes, size_bytes: int) -> Iterator[bytes]:
    for start in range(0, len(stream), size_bytes):
        yield stream[start : start + size_bytes]


def pongs(transport: FakeTransport) -> int:
    frames, _ = h2.parse(bytes(transport.sent))
    return sum((one.kind, one.flags) == (h2.PING, h2.ACK) for one in frames)


@pytest.mark.parametrize(
    "size_bytes", [PAUSE_READING_BUFFER_BYTES - 1, PAUSE_READING_BUFFER_BYTES + 1000, 400_000, 900_000]
)
def test_reading_resumes_with_tls_after_a_peer_reads_late(size_bytes: int) -> None:
    async def scene() -> None:
        site = Site()
        site.transport.set_write_buffer_limits(high=TLS_HIGH_BYTES)
        transport = site.connect()
        transport.stalled = True
        transport.receive(request_frame(1, size_bytes))
        await settle()
        transport.stalled = False
        transport.take(len(transport.unsent))
        await settle()
        transport.receive(h2.ping(b"and now?"))
        await settle()
        assert pongs(transport) == 1

    run_virtual(scene)


def test_a_peer_that_reads_slowly_is_kept_and_one_that_stops_is_not() -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        transport.stalled = True
        transport.receive(request_frame(1, 300_000))
        await settle()
        for _ in range(5):
            site.later(TIMES.write_stall_timeout_s - 1)
            transport.take(1)
        assert not transport.closing
        site.later(TIMES.write_stall_timeout_s + 2)
        assert transport.aborted, "it still counts as a reader"
        assert site.ended == ["slow_reader"]
        await settle()

    run_virtual(scene)


def test_handlers_are_cancelled_when_a_client_half_closes_without_reading() -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        transport.receive(h2.headers(1, h2.request_fields(path=LISTEN.encode())))
        await settle()
        assert site.listeners == 1
        transport.stalled = True
        transport.receive(h2.ping())  # its acknowledgement is never read
        transport.end()
        await settle()
        assert site.listeners == 0
        assert not transport.lost
        site.later(TIMES.write_stall_timeout_s + 2)
        assert transport.aborted
        await settle()
        assert len(site.connections) == 0

    run_virtual(scene)


def test_a_peer_that_sends_without_a_pause_is_kept_and_one_that_stops_in_a_frame_is_not() -> None:
    async def scene() -> None:
        site = Site()
        site.protocol.loop = MovedLoop(site)
        transport = site.connect()
        unknown = h2.frame(0x99, 0, 0, bytes(1000))
        size_bytes = 1010  # no chunk ends at a frame boundary
        for piece in piece_by_piece(unknown * 900, size_bytes):
            transport.receive(piece)
            site.later(1)
        assert site.ended == []
        transport.receive(unknown[:-1])
        site.later(TIMES.frame_timeout_s + 2)
        assert site.ended == ["slow_writer"]
        await settle()

    run_virtual(scene)


class MovedLoop:
    """An event loop proxy that uses the test's clock."""

    def __init__(self, site: Site) -> None:
        self._loop, self._site = site.protocol.loop, site
        self.call_soon = self._loop.call_soon

    def time(self) -> float:
        return self._site.now_s


def test_streams_that_are_reset_leave_nothing_waiting_for_a_window() -> None:
    it = H2Harness()
    it.send(h2.headers(1, end_stream=True))
    it.respond(1, bytes(h2.DEFAULT_WINDOW))  # the connection's window is now closed
    for number in range(3, 1003, 2):
        it.send(h2.headers(number, end_stream=True))
        it.respond(number)
        it.send(h2.rst_stream(number))
    sender = it.connection.sender
    assert not sender.queued_bytes
    sender.connection_window += 1000
    assert not sender.can_send_queued_data, "a stream that is gone has a turn"
