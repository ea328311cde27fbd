"""An in-memory client port on virtual time, with hand-written gRPC calls and no sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import hpack

from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.client_port import ClientPort, ClientPortConfig, ProtocolDetector
from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.grpc.service import CallContext, GrpcLimits, GrpcMethod, GrpcService, MethodKind
from dqlite_py.lib.http.h2.settings import H2Limits
from dqlite_py.lib.http.h2_protocol import H2Config, H2Timeouts
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.lib.loop.promise import Promise as Later
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import FakeTransport, settle
from tests.kit.simulation.loop import run_virtual
from tests.lib.http.call_recorder import CallRecorder

LIMITS = GrpcLimits(max_message_bytes=1_000, stream_queue_bytes=2_000, max_incomplete_request_bytes=10_000)
LARGE_BUDGET_LIMITS = GrpcLimits(
    max_message_bytes=1_000, stream_queue_bytes=2_000, max_incomplete_request_bytes=300_000
)
WIDE_WINDOWS = h2.settings((h2.INITIAL_WINDOW_SIZE, h2.LARGEST_WINDOW)) + h2.window_update(0, 2**30)
CHUNK_BYTES = 16_384


class PortTransport(FakeTransport):
    """A fake transport that supports ``set_protocol``, which the port needs.

    Its peer disconnects when the server half-closes, unless ``stays`` is set.
    """

    stays = False

    def write_eof(self) -> None:
        super().write_eof()
        if not self.stays:
            asyncio.get_running_loop().call_soon(self._hang_up)

    def _hang_up(self) -> None:
        if not self.stalled and not self.closing:
            self.end()

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol


@dataclass
class CallResponse:
    """The part of one call's response that the client has received so far."""

    fields: list[dict[str, str]] = field(default_factory=list)  # one per header block
    body: bytearray = field(default_factory=bytearray)
    ended: bool = False
    reset: int | None = None

    @property
    def head(self) -> dict[str, str]:
        return self.fields[0]

    @property
    def status(self) -> tuple[int, str]:
        """The status code and the still percent-encoded message of a finished call."""
        assert self.ended
        trailers = self.fields[-1]
        return int(trailers["grpc-status"]), trailers.get("grpc-message", "")

    @property
    def trailers_only(self) -> bool:
        return self.ended and len(self.fields) == 1 and not self.body

    @property
    def messages(self) -> list[tuple[int, bytes]]:
        """The complete messages received, each with its compression flag."""
        found, body, at = [], bytes(self.body), 0
        while len(body) >= at + 5:
            end = at + 5 + h2.number(body[at + 1 : at + 5])
            if end > len(body):
                break
            found.append((body[at], body[at + 5 : end]))
            at = end
        return found


class H2Peer:
    """The client's end of an in-memory HTTP/2 connection."""

    def __init__(self, transport: PortTransport) -> None:
        self.transport = transport
        self.answers: dict[int, CallResponse] = {}
        self.frames: list[h2.Frame] = []  # all frames received
        self._decoder = hpack.Decoder()
        self._next_id = 1
        self._ponged = 0

    async def send(self, *frames: bytes) -> None:
        """Send frames in one write, and run the event loop until it is idle."""
        self.transport.receive(b"".join(frames))
        await settle()
        self.hear()

    async def call(self, path: str, body: bytes = b"", *more: tuple[bytes, bytes], end: bool = True) -> CallResponse:
        """Start a call and send ``body``; return its response, which fills as frames arrive."""
        number = self.begin()
        pieces = [body[at : at + CHUNK_BYTES] for at in range(0, len(body), CHUNK_BYTES)]
        fields = h2.request_fields(path.encode(), *more)
        frames = [h2.headers(number, fields, end_stream=end and not pieces)]
        frames += [h2.data(number, piece) for piece in pieces[:-1]]
        frames += [h2.data(number, piece, end_stream=end) for piece in pieces[-1:]]
        await self.send(*frames)
        return self.answers[number]

    def begin(self) -> int:
        """Allocate a new stream and return its id."""
        number, self._next_id = self._next_id, self._next_id + 2
        self.answers[number] = CallResponse()
        return number

    def number(self, answer: CallResponse) -> int:
        return next(one for one, known in self.answers.items() if known is answer)

    def hear(self) -> list[h2.Frame]:
        """Process the server's new output, and return its frames."""
        frames, rest = h2.parse(bytes(self.transport.sent))
        self.transport.sent[:] = rest
        for frame in frames:
            self._note(frame)
        self.frames += frames
        return frames

    def of_kind(self, kind: int) -> list[h2.Frame]:
        return [one for one in self.frames if one.kind == kind]

    async def ponged(self) -> None:
        """Acknowledge the pings that have arrived."""
        self.hear()
        pings = [one.payload for one in self.frames if (one.kind, one.flags) == (h2.PING, 0)]
        await self.send(*(h2.ping(payload, ack=True) for payload in pings[self._ponged :]))
        self._ponged = len(pings)

    @property
    def goaways(self) -> list[tuple[int, int, bytes]]:
        """The last stream id, error code and reason of each GOAWAY frame received."""
        found = self.of_kind(h2.GOAWAY)
        return [(one.last_stream_id, one.code, one.payload[8:]) for one in found]

    def _note(self, frame: h2.Frame) -> None:
        answer = self.answers.setdefault(frame.stream_id, CallResponse())
        if frame.kind == h2.HEADERS:
            assert frame.flags & h2.END_HEADERS
            answer.fields.append(dict(self._decoder.decode(frame.payload)))
        elif frame.kind == h2.DATA:
            answer.body += frame.payload
        elif frame.kind == h2.RST_STREAM:
            answer.reset = frame.code
        if frame.kind in (h2.DATA, h2.HEADERS) and frame.flags & h2.END_STREAM:
            answer.ended = True


class PortHarness:
    """An in-memory client port that serves a test's gRPC methods."""

    def __init__(
        self,
        *methods: GrpcMethod,
        limits: GrpcLimits = LIMITS,
        h2_limits: H2Limits | None = None,
        times: H2Timeouts | None = None,
        connections: ConnectionLimits | None = None,
        web: Any = None,
    ) -> None:
        self.calls = CallRecorder()
        self.handled = self.calls.finished
        self.failures = self.calls.failures
        self.counted: list[str] = []
        self.web_requests: list[WebRequest] = []
        self._web = web
        self.budget = RequestMemoryBudget(limits.max_incomplete_request_bytes)
        self.service = GrpcService(
            {method.path.encode(): method for method in methods}, self.calls, limits, self.budget
        )
        setting = H2Config(self.service, self._handle_web, self._web_failed, h2_limits or H2Limits())
        if times is not None:
            setting = H2Config(self.service, self._handle_web, self._web_failed, setting.limits, times)
        port = ClientPortConfig(setting, self.counted.append, connection_limits=connections or ConnectionLimits())
        self.port = ClientPort(port)

    def arrive(self, address: str = "198.51.100.1", **extra: Any) -> PortTransport:
        """Connect a client that has not sent anything yet."""
        transport = PortTransport(None, {"peername": (address, 1), **extra})
        transport.protocol = ProtocolDetector(self.port)
        transport.connect()
        return transport

    async def connect(self, *settings: bytes, address: str = "198.51.100.1") -> H2Peer:
        """Connect an HTTP/2 client. Without ``settings``, its windows are wide open."""
        peer = H2Peer(self.arrive(address))
        await peer.send(h2.PREFACE, *(settings or (WIDE_WINDOWS,)))
        return peer

    async def _handle_web(self, request: WebRequest, response: WebResponse) -> None:
        self.web_requests.append(request)
        assert self._web is not None, "no page was expected"
        await self._web(request, response)

    def _web_failed(self, path: str, error: BaseException) -> None:
        self.failures.append((path, repr(error)))


def serving(scene: Callable[[PortHarness], Awaitable[None]], *methods: GrpcMethod, **options: Any) -> PortHarness:
    """Run a scenario, then stop the port and check that it has released everything."""
    sites = []

    async def main() -> None:
        site = PortHarness(*methods, **options)
        sites.append(site)
        await site.port.start([])
        await scene(site)
        await site.port.stop(0.0)
        assert len(site.port.owner) == 0
        assert len(site.port.connections) == 0
        assert not site.port.connections._by_address, "addresses of nobody are remembered"
        assert site.budget.available_bytes == site.service.limits.max_incomplete_request_bytes

    run_virtual(main, limit_s=100_000.0)
    return sites[0]


class ReleaseEvent(asyncio.Event):
    """An event that also resolves the promises of waiting calls when it is set."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[tuple[Later[bytes], bytes]] = []

    def set(self) -> None:
        super().set()
        for answer, value in self.waiting:
            if not answer.done():
                answer.set_result(value)


UNARY_FORMS = ("coroutine", "answer")


class Echo:
    """gRPC methods that echo their requests, and record calls and cancellations.

    ``form`` selects whether the unary handlers are coroutines or return promises.
    """

    form = UNARY_FORMS[0]

    def __init__(self) -> None:
        self.calls: list[CallContext] = []
        self.requests: list[bytes] = []
        self._cancelled = 0
        self.go = ReleaseEvent()
        later = self.form == "answer"
        unary: Any = self._unary_later if later else self._unary
        waits: Any = self._waits_later if later else self._waits
        self.unary = GrpcMethod("/t.T/Unary", MethodKind.UNARY, bytes, unary)
        self.waits = GrpcMethod("/t.T/Waits", MethodKind.UNARY, bytes, waits)
        self.stream = GrpcMethod("/t.T/Stream", MethodKind.SERVER_STREAM, bytes, self._stream)
        self.bidi = GrpcMethod("/t.T/Bidi", MethodKind.BIDI, bytes, self._bidi)

    @property
    def methods(self) -> tuple[GrpcMethod, ...]:
        return (self.unary, self.waits, self.stream, self.bidi)

    @property
    def cancelled(self) -> int:
        return self._cancelled + sum(answer.cancelled() for answer, _ in self.go.waiting)

    def _unary_later(self, request: bytes, call: CallContext) -> Later[bytes]:
        self.calls.append(call)
        self.requests.append(request)
        answer: Later[bytes] = Later()
        answer.set_result(request)
        return answer

    def _waits_later(self, request: bytes, call: CallContext) -> Later[bytes]:
        self.calls.append(call)
        answer: Later[bytes] = Later()
        self.go.waiting.append((answer, request))
        if self.go.is_set():
            self.go.set()
        return answer

    async def _unary(self, request: bytes, call: CallContext) -> bytes:
        self.calls.append(call)
        self.requests.append(request)
        return request

    async def _waits(self, request: bytes, call: CallContext) -> bytes:
        self.calls.append(call)
        try:
            await self.go.wait()
        except asyncio.CancelledError:
            self._cancelled += 1
            raise
        return request

    async def _stream(self, request: bytes, send: Any, call: CallContext) -> None:
        self.calls.append(call)
        for _ in range(3):
            await send(request)

    async def _bidi(self, requests: Any, send: Any, call: CallContext) -> None:
        self.calls.append(call)
        try:
            async for request in requests:
                self.requests.append(request)
                await send(request)
        except asyncio.CancelledError:
            self._cancelled += 1
            raise
