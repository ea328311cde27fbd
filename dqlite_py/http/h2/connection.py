"""The server's side of one HTTP/2 connection, without I/O and without a clock (RFC 9113).

Bytes go in through `receive`, with the time; what they mean is told to a `Receiver`, and bytes to
send are fetched with `take`. A peer that breaks the rules gets RST_STREAM or GOAWAY, and nothing
is ever raised for what a peer does.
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
BOMB_TIMES = 4  # as many times what was announced, a header list is an attack and no mistake
MOST_FRAME_BYTES = 16_384  # larger ones would let one stream hold up the others
MOST_RESETS = 10_000  # as many as one change of leader can end at once
MOST_GAPS = 100
_WHOLE_HEAD = [frames.HEADERS, frames.END_HEADERS]
_WHOLE_BODY = [frames.DATA, frames.END_STREAM]


class StreamCall(Protocol):
    """What the owner makes of a request. None of these may raise."""

    def body(self, data: bytes, *, ended: bool) -> None:
        """A piece of the request's body came. Give its bytes back with `Connection.consumed`."""

    def drained(self) -> None:
        """Something that was queued for the stream has been sent."""


class Receiver(Protocol):
    """The owner of a connection. None of these may raise."""

    def request(self, stream: Stream) -> None:
        """A request began: its fields are in ``stream.head``, what serves it goes to ``call``."""

    def reset(self, stream: Stream, code: int) -> None:
        """The stream is gone: the peer, or the rules, reset it."""

    def pong(self, payload: bytes) -> None:
        """The peer acknowledged a PING."""

    def broken(self, code: ErrorCode, reason: str) -> None:
        """The connection is over: send what `take` returns, and close."""


class Connection:
    """The state of one connection. Not to be used after `Receiver.broken` but for `take`."""

    def __init__(self, limits: H2Limits, receiver: Receiver, now_s: float) -> None:
        self._limits = limits
        self._receiver = receiver
        self._decoder = HeaderDecoder(max_list_bytes=limits.header_list_bytes)
        self.encoder = HeaderEncoder()
        self._heads = HeadReader()
        self._large_heads = LargeHeads(limits.large_heads_bytes)
        self.strained: set[Guard] = set()  # of those that follow; see `suspect`
        told = (self.strained, now_s)
        self._idle_frames = Guard(limits.idle_frames, "frames that carry nothing", *told)
        self._resets = Guard(limits.resets, "reset streams", *told)
        self._settings_frames = Guard(limits.settings_frames, "SETTINGS frames", *told)
        self._pings = PingPolicy(
            limits.ping_interval_s, limits.ping_interval_without_streams_s, limits.ping_strikes
        )
        self.sender = Sender(limits.output_bytes, self._idle_frames, self._pings)
        self.take = self.sender.take  # returns the bytes to send now, and forgets them
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self._refuse_after: int | None = None  # streams above it are refused: we are leaving
        self._past = PastStreams()
        self._framer = Framer(limits, self)
        # Since when the peer owes the rest of a frame, or its first SETTINGS.
        self.owes_since_s: float | None = now_s
        self.dead = False
        self._window = max(limits.connection_window_bytes, frames.DEFAULT_WINDOW_BYTES)
        self._owed_bytes = 0
        self.now_s = now_s  # when the peer was last heard
        self.sender.control(limits.announced())

    # --- what the owner calls ---

    def receive(self, data: bytes, now_s: float) -> None:
        """Take bytes from the peer, as they came; ``now_s`` is any steady clock."""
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
        """Whether the peer has shown that it speaks HTTP/2."""
        return self._framer.settled

    def suspect(self, now_s: float) -> bool:
        """Whether the peer has used up a good part of what it may do to no purpose."""
        self.strained -= {one for one in self.strained if not one.is_strained(now_s)}
        return bool(self.strained)

    @property
    def refusing(self) -> bool:
        """Whether new streams are refused: `leave` was called."""
        return self._refuse_after is not None

    def consumed(self, stream: Stream, size_bytes: int) -> None:
        """Give back to the peer what the owner has taken of a stream's body."""
        if stream.ended_there or stream.id not in self.streams:
            return
        stream.owed_bytes += size_bytes
        if stream.owed_bytes * 2 >= self._limits.stream_window_bytes:
            stream.receive_window += stream.owed_bytes
            self.sender.control(frames.window_update(stream.id, stream.owed_bytes))
            stream.owed_bytes = 0

    def headers(self, stream: Stream, block: bytes, *, end: bool) -> None:
        """Send response fields, encoded by `encoder`; ``end`` makes them the last."""
        self.sender.headers(stream, block, end=end)
        if end:
            self._ended_here(stream)

    def data(self, stream: Stream, payload: bytes, *, end: bool) -> None:
        """Send a piece of the response's body."""
        self.sender.data(stream, payload, end=end)
        if end:
            self._ended_here(stream)

    def part(self, stream: Stream, pieces: Sequence[bytes]) -> None:
        """Send a part of a body; the client has to take it before more is read for it."""
        self.sender.part(stream, pieces)

    def respond(self, stream: Stream, head: bytes, payload: bytes, trailers: bytes) -> None:
        """Send a whole response; ``head`` and ``trailers`` are blocks of any encoder."""
        if self.encoder.update_due:
            head = self.encoder.ready(head)
        self.sender.whole(stream, head, payload, trailers)
        stream.ended_here = True
        if stream.queue:
            return
        if stream.ended_there:  # as nearly always
            self.streams.pop(stream.id, None)
            stream.call = None
        else:
            self._leave(stream)

    def respond_in_pieces(
        self, stream: Stream, head: bytes, pieces: Sequence[bytes], trailers: bytes
    ) -> None:
        """Send a whole response with a body that is too large to be copied."""
        if self.encoder.update_due:
            head = self.encoder.ready(head)
        self.sender.in_pieces(stream, head, pieces, trailers)
        stream.ended_here = True
        if not stream.queue:
            self._leave(stream)

    def reset_stream(self, stream: Stream, code: ErrorCode) -> None:
        """Break off a stream; the receiver is not told."""
        if stream.id not in self.streams:
            return
        self.sender.forget(stream)
        self.streams.pop(stream.id, None)
        stream.call = None
        self._past.reset(stream.id)
        self.sender.control(frames.rst_stream(stream.id, code))

    def expire(self, stream: Stream) -> None:
        """Take note that a stream ends at a deadline that the peer knows: it will reset it too."""
        self._past.expire(stream.id)

    def pump(self) -> None:
        """Send queued data that windows and room admit now."""
        for stream in self.sender.pump().values():
            # Read it first: closing the stream clears it, and the handler may be waiting.
            call: StreamCall | None = stream.call
            if not stream.queue:
                self._leave(stream)
            if call is not None:
                call.drained()

    def ping(self, payload: bytes) -> None:
        """Ask for a sign of life; ``payload`` has eight bytes."""
        self.sender.control(frames.ping(payload, acknowledges=False))

    def announce_leaving(self) -> None:
        """Tell the peer to begin no new streams, while those on their way are still served."""
        if self.refusing:
            return
        self.sender.control(frames.goaway(frames.STREAM_ID_MASK, ErrorCode.NO_ERROR, b""))

    def leave(self) -> None:
        """Serve the streams that exist, and refuse what comes after them; only once."""
        if self.refusing:
            return  # the number in a GOAWAY must not grow (RFC 9113 section 6.8)
        self._refuse_after = self.last_stream_id
        self.sender.control(frames.goaway(self.last_stream_id, ErrorCode.NO_ERROR, b""))

    def fail(self, code: ErrorCode, reason: str) -> None:
        """End the connection at once: GOAWAY, every stream reset, the receiver told."""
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
        """Break the reference cycles of a dead connection that has never had a stream."""
        assert self.dead
        assert not self.last_stream_id
        self._framer.release()
        del self._receiver

    # --- requests that come in one piece, see `grpc.whole` ---

    def whole_request(self, data: bytes) -> tuple[RequestHead, int, int] | None:
        """Return head, stream and place of the body if ``data`` is all of a request like another.

        Nothing has happened then; follow with `open_whole` or `answers_whole`.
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
        """Begin the stream of such a request, whose end has come."""
        self._took_whole(stream_id, counted, now_s)
        stream = Stream(stream_id, head, now_s, 0, self.sender.initial_window)
        stream.ended_there = True
        self.streams[stream_id] = stream
        return stream

    def answers_whole(self, stream_id: int, counted: int, answer_bytes: int, now_s: float) -> bool:
        """Begin and end that stream if there is room for an answer of one frame, which is sent."""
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

    # --- what the framer calls ---

    def on_data(self, stream_id: int, data: bytes, *, counted: int, ended: bool) -> None:
        """Check a piece of a body against windows and content-length, and pass it on."""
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
        """Begin a stream, or take its trailers.

        The block is decoded first, whatever it is for: the table of fields is the connection's.
        """
        fields: Fields | None = self._decoder.known.get(block)
        if fields is not None and stream_id == self.last_stream_id + 2 and depends_on is None:
            self.last_stream_id = stream_id  # as nearly always
            self._open(stream_id, fields, ended=ended)
            return
        try:
            if fields is None:
                fields = self._decoder.decode(block)
        except HeaderListTooLarge as error:
            # A little too much is told to the peer below, once the stream's state is known.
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
        """Check and ignore."""
        self._idle_frames.charge(self.now_s)
        if depends_on == stream_id:
            raise StreamBroken(stream_id, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def on_reset(self, stream_id: int, code: int) -> None:
        """End a stream for both sides."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "RST_STREAM of an idle stream")
        stream = self.streams.get(stream_id)
        if self._past.was_reset(stream_id):  # as clients do whose streams we end early
            self._idle_frames.charge(self.now_s)
        elif not self._past.expired(stream_id) and not self._is_old(stream):
            self._resets.charge(self.now_s)
        if stream is not None:
            self.sender.forget(stream)
            self.streams.pop(stream.id, None)
            self._receiver.reset(stream, code)

    def _is_old(self, stream: Stream | None) -> bool:
        """Whether a stream has been open for so long that its reset is no trick."""
        return stream is not None and self.now_s - stream.began_s >= self._limits.old_stream_s

    def on_settings(self, payload: bytes) -> None:
        """Take over the peer's parameters and acknowledge them."""
        self._settings_frames.charge(self.now_s)
        window_bytes = self.sender.initial_window
        for identifier, value in settings.parse(payload):
            if identifier == settings.INITIAL_WINDOW_SIZE:
                window_bytes = value  # one frame can name 2,730, and each costs every stream a step
            elif identifier == settings.MAX_FRAME_SIZE:
                self.sender.frame_bytes = min(value, MOST_FRAME_BYTES)
            elif identifier == settings.HEADER_TABLE_SIZE:
                self.encoder.peer_table_size(value)
        self.sender.resize_windows(window_bytes, self.streams.values())
        self.sender.control(frames.frame(frames.SETTINGS, frames.ACK, 0))
        self.pump()

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Answer at once; pings that come too often end the connection."""
        self._idle_frames.charge(self.now_s)
        if acknowledges:
            self._receiver.pong(payload)
            return
        self._pings.pinged(self.now_s, streams=bool(self.streams))
        self.sender.control(frames.ping(payload, acknowledges=True))

    def on_goaway(self, code: int) -> None:
        """The client leaves. Its streams are still served; it closes when they have ended."""
        self._idle_frames.charge(self.now_s)

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Send what the wider window admits."""
        idle = self._idle_frames  # as `Guard.charge` does: every call brings some of these frames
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
        """Ignore, within limits."""
        self._idle_frames.charge(self.now_s)

    def on_broken_stream(self, broken: StreamBroken) -> None:
        """Reset the stream at fault; doing so often is an attack like resetting is.

        A stream that never began can not be reset (RFC 9113 section 6.4), and none is twice.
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
        """Judge a frame on a stream that is not open: idle, ended, or reset by us."""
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
        """Let go of a stream whose response is sent; a client still sending is told to stop."""
        if not stream.ended_here or self.streams.pop(stream.id, None) is None:
            return
        stream.call = None
        if not stream.ended_there:
            self._past.reset(stream.id)
            self.sender.control(frames.rst_stream(stream.id, ErrorCode.NO_ERROR))

    def _give_back(self) -> None:
        """Open the connection's window again: what is kept is limited by stream, not here."""
        self._window += self._owed_bytes
        self.sender.control(frames.window_update(0, self._owed_bytes))
        self._owed_bytes = 0


class PastStreams:
    """Numbers that we reset, that expired or that the peer passed over; of each kind the latest."""

    __slots__ = ("_expired", "_gaps", "_resets")

    def __init__(self) -> None:
        self._resets: OrderedDict[int, None] = OrderedDict()
        self._expired: OrderedDict[int, None] = OrderedDict()
        self._gaps: deque[tuple[int, int]] = deque(maxlen=MOST_GAPS)

    def pass_over(self, first_id: int, next_id: int) -> None:
        """Take note of the numbers between two requests that follow each other."""
        self._gaps.append((first_id, next_id))

    def passed_over(self, stream_id: int) -> bool:
        """Whether the peer used a higher number without ever using this one.

        A request there is out of turn, not on a closed stream (RFC 9113 section 5.1.1).
        """
        return any(low <= stream_id < high for low, high in self._gaps)

    def reset(self, stream_id: int) -> None:
        """Take note of our RST_STREAM."""
        self._resets[stream_id] = None
        if len(self._resets) > MOST_RESETS:
            self._resets.popitem(last=False)

    def was_reset(self, stream_id: int) -> bool:
        """Whether frames on this stream may have crossed our RST_STREAM (section 5.1)."""
        return stream_id in self._resets

    def expire(self, stream_id: int) -> None:
        """Take note that the peer will reset a stream that ends on our side now."""
        self._expired[stream_id] = None
        if len(self._expired) > MOST_RESETS:
            self._expired.popitem(last=False)

    def expired(self, stream_id: int) -> bool:
        """Whether such a reset was to come; no second one is."""
        return self._expired.pop(stream_id, self) is None
