"""A fuzzed connection, a server that responds at random, and the invariants of every step."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from dqlite_py.lib.http.h2.connection import H2Connection
from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import H2Limits, RateLimit
from tests.lib.http.fuzz_peer import FRAME_BYTES, FRAME_HEAD_BYTES, OutputChecker, PeerWindows

HEAD = ((b":status", b"200"), (b"content-type", b"application/grpc"))
CONTROL_BYTES = 64 * 1024  # control frames that one step's input can cause
MAX_CACHE_ENTRIES = 11_000  # the most entries in any cache of resets, heads or fields


@dataclass
class StreamState:
    """The server's state of one request and its response."""

    stream: H2Stream
    request: bytearray = field(default_factory=bytearray)
    request_ended: bool = False
    unconsumed_bytes: int = 0
    sent: bytearray = field(default_factory=bytearray)
    started: bool = False
    done: bool = False


@dataclass
class FuzzStreamHandler:
    """The ``StreamHandler`` of one fuzzed stream."""

    owner: FuzzServer
    answer: StreamState

    def on_body(self, data: bytes, *, ended: bool) -> None:
        self.owner.body(self.answer, data, ended=ended)

    def on_drained(self) -> None:
        assert self.owner.all[self.answer.stream.id] is self.answer


class FuzzServer:
    """The ``H2EventHandler`` of a fuzzed connection. All its choices come from ``draw``."""

    def __init__(self, draw: Random, limits: H2Limits, *, faulty: bool) -> None:
        self.draw = draw
        self.limits = limits
        self.faulty = faulty  # if so, it may reset streams and end the connection
        self.windows = PeerWindows()
        self.output = OutputChecker(self.windows)
        self.open: dict[int, StreamState] = {}
        self.all: dict[int, StreamState] = {}
        self.end: ErrorCode | None = None
        self.now_s = 100.0
        self.connection = H2Connection(limits, self, self.now_s)
        self._silent = False

    # --- H2EventHandler ---------------------------------------------------------------------------

    def on_request(self, stream: H2Stream) -> None:
        assert self.end is None
        assert stream.id not in self.all, "a stream began twice"
        state = StreamState(stream, request_ended=stream.remote_ended)
        stream.handler = FuzzStreamHandler(self, state)
        self.open[stream.id] = self.all[stream.id] = state
        if self.draw.random() < 0.2:
            self.respond(state)

    def body(self, state: StreamState, data: bytes, *, ended: bool) -> None:
        assert not state.request_ended, "a body after its end"
        state.request += data
        state.request_ended = ended
        state.unconsumed_bytes += len(data)
        assert state.unconsumed_bytes <= self.limits.stream_window_bytes
        if self.draw.random() < 0.5:
            self.consume(state)

    def on_stream_reset(self, stream: H2Stream, code: int) -> None:
        assert self.open.pop(stream.id).stream is stream, "reset twice"

    def on_ping_ack(self, payload: bytes) -> None:
        assert len(payload) == 8
        if self.faulty and self.draw.random() < 0.3:
            self.connection.refuse_new_streams()

    def on_connection_failed(self, code: ErrorCode, reason: str) -> None:
        assert self.end is None, "broken twice"
        assert reason
        assert all(one.done for one in self.open.values())
        self.end = code

    # --- random actions ---------------------------------------------------------------------------

    def act(self) -> None:
        """Perform one random, valid server action, or none."""
        draw, connection = self.draw, self.connection
        if connection.is_closed:
            return
        kind = draw.randrange(20)
        if kind < 12 and self.open:
            state = self.open[draw.choice(list(self.open))]
            draw.choice((self.respond, self.respond, self.consume))(state)
        elif kind < 14:
            connection.sender.is_writable = draw.random() < 0.7
            if connection.sender.is_writable:
                connection.send_queued_data()
        elif kind == 14 and draw.random() < 0.2:
            connection.send_ping(draw.randbytes(8))
        elif kind == 15 and self.faulty and self.open:
            self._reset(self.open[draw.choice(list(self.open))])
        elif kind == 16 and self.faulty and draw.random() < 0.05:
            draw.choice((connection.announce_shutdown, connection.refuse_new_streams))()
        elif kind == 17 and self.faulty and draw.random() < 0.01:
            connection.fail(ErrorCode.NO_ERROR, "closed")

    def consume(self, state: StreamState) -> None:
        """Acknowledge a random part of the received request body."""
        size = self.draw.randint(0, state.unconsumed_bytes)
        if size and state.stream.id in self.open:
            state.unconsumed_bytes -= size
            self.connection.acknowledge_data(state.stream, size)

    def respond(self, state: StreamState) -> None:
        """Send a part of the response, or all of it."""
        if state.done:
            return
        draw, connection, stream = self.draw, self.connection, state.stream
        encode = connection.encoder.encode
        size = draw.choice((0, 1, 5, 100, 3_000, 20_000, 90_000))
        payload = draw.randbytes(1) * size if size > 100 else draw.randbytes(size)
        trailers = ((b"grpc-status", b"%d" % draw.randrange(17)),)
        kind = draw.randrange(4)
        state.done = kind != 1
        if not state.started and kind == 0:
            connection.send_response(stream, encode(HEAD), payload, encode(trailers))
            state.sent += payload
        elif not state.started and kind == 2:
            connection.send_headers(stream, encode(HEAD + trailers), end=True)
        else:
            if not state.started:
                connection.send_headers(stream, encode(HEAD), end=False)
            state.sent += payload
            connection.send_data(stream, payload, end=kind == 2)
            if kind in (0, 3):
                connection.send_headers(stream, encode(trailers), end=True)
        state.started = True

    def finish(self) -> None:
        """Complete every open response."""
        self.connection.sender.is_writable = True
        for state in list(self.open.values()):
            while not state.done and state.stream.id in self.open:
                self.respond(state)
        self.connection.send_queued_data()

    def _reset(self, state: StreamState) -> None:
        if state.stream.id in self.connection.streams:
            self.connection.reset_stream(state.stream, ErrorCode.CANCEL)
            del self.open[state.stream.id]

    # --- steps ---

    def step(self, data: bytes) -> bytes:
        """Feed ``data``, act at random and check all invariants; return the server's output."""
        self.now_s += self.draw.expovariate(20.0)
        self.windows.feed(data)
        self.connection.receive(data, self.now_s)
        for _ in range(self.draw.randrange(3)):
            self.act()
        sent = self.send()
        self.check()
        return sent

    def send(self) -> bytes:
        """Collect and check the server's output, as ``H2Protocol`` would write it."""
        sender, sent = self.connection.sender, b""
        while True:
            assert sender.encoded_bytes <= self._most_out_bytes()
            out = self.connection.data_to_send()
            if not out:
                break
            assert not self._silent, "a broken connection goes on talking"
            sent += out
            if not sender.can_send_queued_data:
                break
            self.connection.send_queued_data()
        frames = self.output.take(sent)
        if self.end is not None and not self._silent:
            self._silent = True
            assert frames
            assert (frames[-1].kind, frames[-1].code) == (7, self.end), "GOAWAY is not the last"
        return sent

    def _most_out_bytes(self) -> int:
        trailers = 100 * (len(self.open) + 8)
        return self.limits.max_output_bytes + FRAME_BYTES + FRAME_HEAD_BYTES + CONTROL_BYTES + trailers

    # --- invariants -------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the connection's internal state."""
        connection, sender = self.connection, self.connection.sender
        gone = [number for number in self.open if number not in connection.streams]
        for number in gone:
            state = self.open.pop(number)
            assert state.done, "a stream went without a word"
        assert set(self.open) == set(connection.streams)
        assert len(connection.streams) <= self.limits.max_concurrent_streams
        held = 0
        for stream in connection.streams.values():
            assert stream.receive_window >= 0
            pieces = [piece for piece in stream.queue if not piece.is_header_block]
            assert stream.queued_bytes == sum(len(one.data) - one.offset for one in pieces)
            held += sum(len(piece.data) for piece in stream.queue)
            assert all(piece.offset < len(piece.data) or not piece.offset for piece in pieces)
        assert sender.queued_bytes == held
        assert sender.unary_backlog_bytes <= held
        assert sender.connection_window >= 0
        assert connection.is_closed or sender.connection_window <= 2**31 - 1
        assert connection.is_closed or connection._window >= 0
        self._check_memory()

    def _check_memory(self) -> None:
        connection = self.connection
        framer = connection.framer
        assert len(framer._buffer) < FRAME_BYTES + FRAME_HEAD_BYTES
        if framer._block is not None:
            assert framer._block.size_bytes <= self.limits.max_header_block_bytes
        assert len(connection._history._resets) <= MAX_CACHE_ENTRIES
        assert len(connection._heads.cache) <= MAX_CACHE_ENTRIES
        assert connection._decoder._table_bytes <= 4096
        assert len(connection.sender.ready_streams) <= len(connection.streams)

    def check_bodies(self) -> None:
        """Check that each received response body is a prefix of the body that was sent."""
        for number, state in self.all.items():
            heard = self.output.bodies.get(number, b"")
            assert state.sent[: len(heard)] == heard


def random_limits(draw: Random) -> H2Limits:
    """Return random limits, often small enough to be reached."""
    generous = RateLimit(burst=10**6, per_s=10.0**6)
    narrow = RateLimit(burst=draw.randint(1, 40), per_s=draw.choice((0.1, 1.0, 100.0)))
    rate = narrow if draw.random() < 0.3 else generous
    return H2Limits(
        max_concurrent_streams=draw.choice((1, 3, 100)),
        stream_window_bytes=draw.choice((65_535, 70_000, 256 * 1024)),
        connection_window_bytes=draw.choice((65_535, 100_000, 1 << 20)),
        max_header_list_bytes=draw.choice((1_000, 65_536)),
        max_header_block_bytes=draw.choice((1_000, 65_536)),
        max_output_bytes=draw.choice((1, 1_000, 128 * 1024)),
        reset_rate=rate,
        empty_frame_rate=rate,
        settings_frame_rate=rate,
        min_ping_interval_s=draw.choice((0.0, 5.0)),
        min_idle_ping_interval_s=0.0,
    )
