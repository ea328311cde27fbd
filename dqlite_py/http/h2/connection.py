"""The server-side state machine of one HTTP/2 connection, without I/O or a clock (RFC 9113).

The owner passes received bytes and the current time to ``receive``, gets events through its
``H2EventHandler``, and writes the result of ``data_to_send`` to the socket. A peer that violates
the protocol gets RST_STREAM or GOAWAY; no input makes the connection raise.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Protocol

from dqlite_py.http.h2 import frames, settings
from dqlite_py.http.h2.framer import Framer
from dqlite_py.http.h2.frames import ConnectionBroken, ErrorCode, StreamBroken
from dqlite_py.http.h2.hpack import (
    HeaderBlockError,
    HeaderDecoder,
    HeaderEncoder,
    HeaderListTooLarge,
)
from dqlite_py.http.h2.request_head import Fields, HeadReader, Malformed, RequestHead
from dqlite_py.http.h2.sender import Sender, Stream
from dqlite_py.http.h2.settings import (
    SMALL_HEAD_BYTES,
    Guard,
    H2Limits,
    LargeHeads,
    PingPolicy,
)

MAX_REASON_BYTES = 200
BOMB_TIMES = 4  # a header list this many times over the limit is treated as an attack
MOST_FRAME_BYTES = 16_384  # larger frames would let one stream delay the others
MOST_RESETS = 10_000  # one leader change can end this many streams at once
MOST_GAPS = 100
_WHOLE_HEAD = [frames.HEADERS, frames.END_HEADERS]
_WHOLE_BODY = [frames.DATA, frames.END_STREAM]


class StreamCall(Protocol):
    """The application's object for one HTTP/2 request. No method may raise."""

    def body(self, data: bytes, *, ended: bool) -> None:
        """Process a chunk of the request body.

        Call ``H2Connection.acknowledge_data`` once it is consumed.
        """

    def drained(self) -> None:
        """Called after some of the stream's queued response data has been sent."""


class Receiver(Protocol):
    """Receives the events of an ``H2Connection``. No method may raise."""

    def request(self, stream: Stream) -> None:
        """Start serving a new request, whose headers are in ``stream.head``.

        Must set ``stream.handler``.
        """

    def reset(self, stream: Stream, code: int) -> None:
        """Called when a stream is reset by the peer, a protocol error or a disconnect."""

    def pong(self, payload: bytes) -> None:
        """Called when the peer acknowledges a PING frame."""

    def broken(self, code: ErrorCode, reason: str) -> None:
        """Called when the connection has ended.

        Write the result of ``data_to_send``, then close the socket.
        """


class Connection:
    """The server-side state of one HTTP/2 connection.

    After ``H2EventHandler.on_connection_failed``, only ``data_to_send`` may be called.
    """

    def __init__(self, limits: H2Limits, receiver: Receiver, now_s: float) -> None:
        self._limits = limits
        self._receiver = receiver
        self._decoder = HeaderDecoder(max_list_bytes=limits.header_list_bytes)
        self.encoder = HeaderEncoder()
        self._heads = HeadReader()
        self._large_heads = LargeHeads(limits.large_heads_bytes)
        self.strained: set[Guard] = set()  # a subset of those below; see ``is_throttled``
        told = (self.strained, now_s)
        self._idle_frames = Guard(limits.idle_frames, "frames that carry nothing", *told)
        self._resets = Guard(limits.resets, "reset streams", *told)
        self._settings_frames = Guard(limits.settings_frames, "SETTINGS frames", *told)
        self._pings = PingPolicy(
            limits.ping_interval_s, limits.ping_interval_without_streams_s, limits.ping_strikes
        )
        self.sender = Sender(limits.output_bytes, self._idle_frames, self._pings)
        self.take = self.sender.take
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self._refuse_after: int | None = None  # set at shutdown: higher stream ids are refused
        self._past = PastStreams()
        self._framer = Framer(limits, self)
        # Since when the rest of a frame, or the peer's first SETTINGS frame, has been outstanding.
        self.owes_since_s: float | None = now_s
        self.dead = False
        self._window = max(limits.connection_window_bytes, frames.DEFAULT_WINDOW_BYTES)
        self._owed_bytes = 0
        self.now_s = now_s
        self.sender.control(limits.announced())

    # --- methods for the owner --------------------------------------------------------------------

    def receive(self, data: bytes, now_s: float) -> None:
        """Process bytes from the peer. ``now_s`` is a reading of any monotonic clock."""
        if self.dead:
            return
        self.now_s = now_s
        framer = self._framer
        try:
            framer.feed(data)
        except ConnectionBroken as broken:
            self.fail(broken.code, broken.reason)
        if framer.settled and not framer.mid_frame:
            self.owes_since_s = None
        elif self.owes_since_s is None or framer.got_on:
            self.owes_since_s = now_s

    @property
    def settled(self) -> bool:
        """Whether the peer has sent its preface and its first SETTINGS frame."""
        return self._framer.settled

    def suspect(self, now_s: float) -> bool:
        """Return whether the peer is using up a flood limit and gets less processing time."""
        self.strained -= {one for one in self.strained if not one.is_strained(now_s)}
        return bool(self.strained)

    @property
    def refusing(self) -> bool:
        """Whether ``refuse_new_streams`` has been called."""
        return self._refuse_after is not None

    def consumed(self, stream: Stream, size_bytes: int) -> None:
        """Return consumed request bytes to the stream's flow-control window."""
        if stream.ended_there or stream.id not in self.streams:
            return
        stream.owed_bytes += size_bytes
        if stream.owed_bytes * 2 >= self._limits.stream_window_bytes:
            stream.receive_window += stream.owed_bytes
            self.sender.control(frames.window_update(stream.id, stream.owed_bytes))
            stream.owed_bytes = 0

    def headers(self, stream: Stream, block: bytes, *, end: bool) -> None:
        """Send a header block that ``encoder`` produced. With ``end``, it ends the response."""
        self.sender.headers(stream, block, end=end)
        if end:
            self._ended_here(stream)

    def data(self, stream: Stream, payload: bytes, *, end: bool) -> None:
        """Send a chunk of the response body. With ``end``, it ends the response."""
        self.sender.data(stream, payload, end=end)
        if end:
            self._ended_here(stream)

    def part(self, stream: Stream, pieces: Sequence[bytes]) -> None:
        """Send a part of a lazily produced unary response.

        While queued, it counts for backpressure.
        """
        self.sender.part(stream, pieces)

    def respond(self, stream: Stream, head: bytes, payload: bytes, trailers: bytes) -> None:
        """Send a complete response. ``head`` and ``trailers`` may come from any encoder."""
        if self.encoder.update_due:
            head = self.encoder.ready(head)
        self.sender.whole(stream, head, payload, trailers)
        stream.ended_here = True
        if stream.queue:
            return
        if stream.ended_there:  # the common case
            self.streams.pop(stream.id, None)
            stream.call = None
        else:
            self._leave(stream)

    def respond_in_pieces(
        self, stream: Stream, head: bytes, pieces: Sequence[bytes], trailers: bytes
    ) -> None:
        """Send a complete response whose body is too large to copy into one buffer."""
        if self.encoder.update_due:
            head = self.encoder.ready(head)
        self.sender.in_pieces(stream, head, pieces, trailers)
        stream.ended_here = True
        if not stream.queue:
            self._leave(stream)

    def reset_stream(self, stream: Stream, code: ErrorCode) -> None:
        """Reset a stream with RST_STREAM, without notifying the event handler."""
        if stream.id not in self.streams:
            return
        self.sender.forget(stream)
        self.streams.pop(stream.id, None)
        stream.call = None
        self._past.reset(stream.id)
        self.sender.control(frames.rst_stream(stream.id, code))

    def expire(self, stream: Stream) -> None:
        """Record that a stream's deadline has passed, so that the peer's reset is not abuse."""
        self._past.expire(stream.id)

    def pump(self) -> None:
        """Send the queued response data that flow control and the transport's buffer now allow."""
        for stream in self.sender.pump().values():
            # Read it first: closing the stream clears it, and the handler may be waiting.
            call: StreamCall | None = stream.call
            if not stream.queue:
                self._leave(stream)
            if call is not None:
                call.drained()

    def ping(self, payload: bytes) -> None:
        """Send a PING frame; ``payload`` must be eight bytes long."""
        self.sender.control(frames.ping(payload, acknowledges=False))

    def announce_leaving(self) -> None:
        """Send a first GOAWAY that asks the peer to open no more streams.

        Those in flight are still served.
        """
        if self.refusing:
            return
        self.sender.control(frames.goaway(frames.STREAM_ID_MASK, ErrorCode.NO_ERROR, b""))

    def leave(self) -> None:
        """Send the final GOAWAY: open streams are served, later ones are refused. Idempotent."""
        if self.refusing:
            return  # the last stream id of GOAWAY must not grow (RFC 9113 section 6.8)
        self._refuse_after = self.last_stream_id
        self.sender.control(frames.goaway(self.last_stream_id, ErrorCode.NO_ERROR, b""))

    def fail(self, code: ErrorCode, reason: str) -> None:
        """End the connection now: send GOAWAY, reset every stream and notify the event handler."""
        if self.dead:
            return
        self.dead = True
        text = reason.encode("utf-8", "replace")[:MAX_REASON_BYTES]
        last = self.last_stream_id if self._refuse_after is None else self._refuse_after
        self.sender.control(frames.goaway(last, code, text))
        self.sender.forget_all()
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            self._receiver.reset(stream, code)
        self._receiver.broken(code, reason)

    def release(self) -> None:
        """Break the reference cycles of a closed connection that never had a stream."""
        assert self.dead
        assert not self.last_stream_id
        self._framer.release()
        del self._receiver

    # --- requests that arrive in one read; see ``grpc.fast_path`` ---------------------------------

    def whole_request(self, data: bytes) -> tuple[RequestHead, int, int] | None:
        """Check whether ``data`` is exactly one complete request with previously seen headers.

        Returns its head, its stream id and the offset of its body, or None. No state changes;
        continue with ``open_fast_path_stream`` or ``reserve_fast_path_response``.
        """
        framer, size, unpack = self._framer, len(data), frames.HEAD.unpack_from
        if size < 2 * frames.HEADER_BYTES or self.dead or self.refusing or self.strained:
            return None
        _, length, *kind, stream_id = unpack(data)
        data_at = frames.HEADER_BYTES + length
        body_at = data_at + frames.HEADER_BYTES
        if kind != _WHOLE_HEAD or stream_id != self.last_stream_id + 2 or size < body_at:
            return None
        fields = self._decoder.known.get(data[frames.HEADER_BYTES : data_at])
        head = None if fields is None else self._heads.known.get(fields)
        if head is None or head.content_length is not None or framer.mid_frame:
            return None
        if len(self.streams) >= self._limits.max_concurrent_streams:
            return None
        high, length, *kind, second_id = unpack(data, data_at)
        fits = (
            not high and length == size - body_at and length <= min(self._window, MOST_FRAME_BYTES)
        )
        if kind != _WHOLE_BODY or second_id != stream_id or not fits:
            return None
        return head, stream_id, body_at

    def open_whole(self, head: RequestHead, stream_id: int, counted: int, now_s: float) -> Stream:
        """Open the stream for a complete request that ``match_fast_path_request`` recognized."""
        self._took_whole(stream_id, counted, now_s)
        stream = Stream(stream_id, head, now_s, 0, self.sender.initial_window)
        stream.ended_there = True
        self.streams[stream_id] = stream
        return stream

    def answers_whole(self, stream_id: int, counted: int, answer_bytes: int, now_s: float) -> bool:
        """Account for a fast-path request and its one-frame response, which the caller writes.

        Returns False, and changes nothing, if the response cannot be sent immediately.
        """
        room = self.sender.admits_whole(answer_bytes) and not self.encoder.update_due
        if room:
            self._took_whole(stream_id, counted, now_s)
        return room

    def _took_whole(self, stream_id: int, counted: int, now_s: float) -> None:
        self.last_stream_id, self.now_s = stream_id, now_s
        self._window -= counted
        self._owed_bytes += counted
        if self._owed_bytes * 2 >= self._limits.connection_window_bytes:
            self._give_back()

    # --- frames from the parser (``FrameReceiver``) -----------------------------------------------

    def on_data(self, stream_id: int, data: bytes, *, counted: int, ended: bool) -> None:
        """Check a DATA frame against flow control and content-length, and deliver it."""
        self._window -= counted
        if self._window < 0:
            raise ConnectionBroken(ErrorCode.FLOW_CONTROL_ERROR, "more data than the window")
        self._owed_bytes += counted
        if self._owed_bytes * 2 >= self._limits.connection_window_bytes:
            self._give_back()
        stream = self.streams.get(stream_id)
        if stream is None:
            self._absent(stream_id, "DATA")
            return
        if stream.ended_there:
            raise StreamBroken(stream_id, ErrorCode.STREAM_CLOSED, "DATA after END_STREAM")
        stream.receive_window -= counted
        if stream.receive_window < 0:
            raise StreamBroken(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "more than the window")
        if counted > len(data):
            self.consumed(stream, counted - len(data))
        if not data and not ended:
            self._idle_frames.charge(self.now_s)
            return
        stream.received_bytes += len(data)
        if stream.head.content_length is not None:
            stream.check_length(ended=ended)
        stream.ended_there = ended
        call: StreamCall = stream.call
        call.body(data, ended=ended)

    def on_fields(
        self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool
    ) -> None:
        """Open a stream for a header block, or treat the block as the trailers of an open stream.

        The block is always decoded, even for a closed stream, because the HPACK table belongs to
        the connection.
        """
        fields: Fields | None = self._decoder.known.get(block)
        if fields is not None and stream_id == self.last_stream_id + 2 and depends_on is None:
            self.last_stream_id = stream_id  # the common case
            self._open(stream_id, fields, ended=ended)
            return
        try:
            if fields is None:
                fields = self._decoder.decode(block)
        except HeaderListTooLarge as error:
            # A moderate excess only resets the stream, below, once the stream's state is known.
            if error.size_bytes > BOMB_TIMES * error.most_bytes:
                raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, "a header bomb") from None
        except HeaderBlockError as error:
            raise ConnectionBroken(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        stream = self.streams.get(stream_id)
        if stream is None:
            if stream_id <= self.last_stream_id:
                self._absent(stream_id, "HEADERS")
                return
            if stream_id > self.last_stream_id + 2:
                self._past.pass_over(self.last_stream_id + 1, stream_id)
            self.last_stream_id = stream_id
        if fields is None:
            raise StreamBroken(stream_id, ErrorCode.ENHANCE_YOUR_CALM, "too many header fields")
        if depends_on == stream_id:
            raise StreamBroken(stream_id, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")
        if stream is None:
            self._open(stream_id, fields, ended=ended)
        else:
            self._trailers(stream, fields, ended=ended)

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Validate a PRIORITY frame, and otherwise ignore it."""
        self._idle_frames.charge(self.now_s)
        if depends_on == stream_id:
            raise StreamBroken(stream_id, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def on_reset(self, stream_id: int, code: int) -> None:
        """Close a stream that the peer has reset, and count the reset against the flood limit."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "RST_STREAM of an idle stream")
        stream = self.streams.get(stream_id)
        if self._past.was_reset(stream_id):  # clients do this when we end a stream early
            self._idle_frames.charge(self.now_s)
        elif not self._past.expired(stream_id) and not self._is_old(stream):
            self._resets.charge(self.now_s)
        if stream is not None:
            self.sender.forget(stream)
            self.streams.pop(stream.id, None)
            self._receiver.reset(stream, code)

    def _is_old(self, stream: Stream | None) -> bool:
        """Return whether a stream is too old for its reset to be a rapid-reset attack."""
        return stream is not None and self.now_s - stream.began_s >= self._limits.old_stream_s

    def on_settings(self, payload: bytes) -> None:
        """Apply the peer's settings and acknowledge them."""
        self._settings_frames.charge(self.now_s)
        window_bytes = self.sender.initial_window
        for identifier, value in settings.parse(payload):
            if identifier == settings.INITIAL_WINDOW_SIZE:
                # Applied once, below: a frame can hold 2,730 values, and each would visit every
                # stream.
                window_bytes = value
            elif identifier == settings.MAX_FRAME_SIZE:
                self.sender.frame_bytes = min(value, MOST_FRAME_BYTES)
            elif identifier == settings.HEADER_TABLE_SIZE:
                self.encoder.peer_table_size(value)
        self.sender.resize_windows(window_bytes, self.streams.values())
        self.sender.control(frames.frame(frames.SETTINGS, frames.ACK, 0))
        self.pump()

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Acknowledge a PING frame. A peer that pings too often is disconnected."""
        self._idle_frames.charge(self.now_s)
        if acknowledges:
            self._receiver.pong(payload)
            return
        self._pings.pinged(self.now_s, streams=bool(self.streams))
        self.sender.control(frames.ping(payload, acknowledges=True))

    def on_goaway(self, code: int) -> None:
        """Count a GOAWAY frame. The client's streams are still served until it closes."""
        self._idle_frames.charge(self.now_s)

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Increase a send window, and send the queued data that it allows."""
        # ``FrameRateLimiter.charge``, inlined because every call causes some of these frames.
        idle = self._idle_frames
        idle.left -= 1.0
        if idle.left < idle.strained_at:
            idle.check(self.now_s)
        stream = self.streams.get(stream_id)
        if stream is not None:
            self.sender.widen(stream, increment)
        elif not stream_id:
            self.sender.window += increment
            if self.sender.window > frames.LARGEST_WINDOW_BYTES:
                raise ConnectionBroken(ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
        elif stream_id > self.last_stream_id or not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of an idle stream")
        if self.sender.waiting:
            self.pump()

    def on_nothing(self) -> None:
        """Count a frame without effect against the flood limit."""
        self._idle_frames.charge(self.now_s)

    def on_broken_stream(self, broken: StreamBroken) -> None:
        """Reset a stream that violated the protocol, and count that against the limit on resets.

        A stream that was never opened cannot be reset (RFC 9113 section 6.4), so the error then
        ends the connection. No stream is reset twice.
        """
        if broken.stream_id > self.last_stream_id or not broken.stream_id & 1:
            raise ConnectionBroken(broken.code, f"on an idle stream: {broken.reason}")
        self._resets.charge(self.now_s)
        if self._past.was_reset(broken.stream_id):
            return
        stream = self.streams.get(broken.stream_id)
        if stream is not None:
            self.sender.forget(stream)
            self.streams.pop(stream.id, None)
            self._receiver.reset(stream, broken.code)
        self._past.reset(broken.stream_id)
        self.sender.control(frames.rst_stream(broken.stream_id, broken.code))

    # --- streams ---

    def _open(self, stream_id: int, fields: Fields, *, ended: bool) -> None:
        if self._refuse_after is not None and stream_id > self._refuse_after:
            raise StreamBroken(stream_id, ErrorCode.REFUSED_STREAM, "the server is leaving")
        if len(self.streams) >= self._limits.max_concurrent_streams:
            raise StreamBroken(stream_id, ErrorCode.REFUSED_STREAM, "too many streams")
        try:
            head = self._heads.known.get(fields) or self._heads.read(fields)
        except Malformed as error:
            raise StreamBroken(stream_id, ErrorCode.PROTOCOL_ERROR, str(error)) from None
        if head.size_bytes > SMALL_HEAD_BYTES:
            self._large_heads.admit(stream_id, head.size_bytes, self.streams)
        window_bytes = self._limits.stream_window_bytes
        stream = Stream(stream_id, head, self.now_s, window_bytes, self.sender.initial_window)
        if ended:
            stream.check_length(ended=True)
            stream.ended_there = True
        self.streams[stream_id] = stream
        self._receiver.request(stream)

    def _trailers(self, stream: Stream, fields: Fields, *, ended: bool) -> None:
        if stream.ended_there:
            raise StreamBroken(stream.id, ErrorCode.STREAM_CLOSED, "HEADERS after END_STREAM")
        if not ended:
            raise StreamBroken(stream.id, ErrorCode.PROTOCOL_ERROR, "trailers that end nothing")
        try:
            self._heads.check_trailers(fields)
        except Malformed as error:
            raise StreamBroken(stream.id, ErrorCode.PROTOCOL_ERROR, str(error)) from None
        stream.check_length(ended=True)
        stream.ended_there = True
        call: StreamCall = stream.call
        call.body(b"", ended=True)

    def _absent(self, stream_id: int, what: str) -> None:
        """Handle a frame for a stream that is not open: idle, closed, or reset by this side."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, f"{what} on an idle stream")
        if what == "HEADERS" and self._past.passed_over(stream_id):
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "a stream out of turn")
        if self._past.was_reset(stream_id):
            self._idle_frames.charge(self.now_s)  # it crossed our RST_STREAM
            return
        raise ConnectionBroken(ErrorCode.STREAM_CLOSED, f"{what} on a closed stream")

    def _ended_here(self, stream: Stream) -> None:
        stream.ended_here = True
        if not stream.queue:
            self._leave(stream)

    def _leave(self, stream: Stream) -> None:
        """Remove a stream whose response has been sent. Reset it if the client still sends."""
        if not stream.ended_here or self.streams.pop(stream.id, None) is None:
            return
        stream.call = None
        if not stream.ended_there:
            self._past.reset(stream.id)
            self.sender.control(frames.rst_stream(stream.id, ErrorCode.NO_ERROR))

    def _give_back(self) -> None:
        """Reopen the connection's receive window. Buffered data is limited per stream, not here."""
        self._window += self._owed_bytes
        self.sender.control(frames.window_update(0, self._owed_bytes))
        self._owed_bytes = 0


class PastStreams:
    """Recent ids of streams that this side reset, that expired, or that the peer skipped."""

    __slots__ = ("_expired", "_gaps", "_resets")

    def __init__(self) -> None:
        self._resets: OrderedDict[int, None] = OrderedDict()
        self._expired: OrderedDict[int, None] = OrderedDict()
        self._gaps: deque[tuple[int, int]] = deque(maxlen=MOST_GAPS)

    def pass_over(self, first_id: int, next_id: int) -> None:
        """Record that the peer skipped the stream ids from ``first_id`` up to ``next_id``."""
        self._gaps.append((first_id, next_id))

    def passed_over(self, stream_id: int) -> bool:
        """Return whether the peer used a higher stream id without ever using this one.

        HEADERS with such an id is a protocol error, not a frame on a closed stream (RFC 9113
        section 5.1.1).
        """
        return any(low <= stream_id < high for low, high in self._gaps)

    def reset(self, stream_id: int) -> None:
        """Record that this side sent RST_STREAM for the stream."""
        self._resets[stream_id] = None
        if len(self._resets) > MOST_RESETS:
            self._resets.popitem(last=False)

    def was_reset(self, stream_id: int) -> bool:
        """Return whether this side reset the stream, so frames may still be in flight."""
        return stream_id in self._resets

    def expire(self, stream_id: int) -> None:
        """Record that the peer is expected to reset the stream, because its deadline has passed."""
        self._expired[stream_id] = None
        if len(self._expired) > MOST_RESETS:
            self._expired.popitem(last=False)

    def expired(self, stream_id: int) -> bool:
        """Return whether a reset of the stream was expected. Only one reset per stream is."""
        return self._expired.pop(stream_id, self) is None
