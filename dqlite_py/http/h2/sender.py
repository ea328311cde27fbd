"""HTTP/2 streams and their output: flow control, frame sizes and round-robin scheduling.

Streams take turns to send one frame of at most the peer's maximum size, for as long as the peer's
windows and the output buffer allow. The remaining data is queued without being copied. The frames
of one stream keep their order (RFC 9113 sections 5.2 and 6.9).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Any, Final

from dqlite_py.http.h2 import frames
from dqlite_py.http.h2.frames import ConnectionBroken, ErrorCode, StreamBroken
from dqlite_py.http.h2.request_head import RequestHead
from dqlite_py.http.h2.settings import Guard, PingPolicy

EXCUSED_PER_FRAME = 2  # credited to the flood limit for each DATA frame sent


class Stream:
    """One HTTP/2 stream: a request and its response.

    The object exists from the request's HEADERS frame until both sides have ended the stream or
    either has reset it. Streams in the idle, reserved and closed states have no object.
    """

    __slots__ = (
        "began_s",
        "call",
        "ended_here",
        "ended_there",
        "head",
        "id",
        "owed_bytes",
        "queue",
        "queued_bytes",
        "receive_window",
        "received_bytes",
        "send_window",
    )

    def __init__(
        self, stream_id: int, head: RequestHead, now_s: float, receive: int, send: int
    ) -> None:
        self.id = stream_id
        self.head = head
        self.began_s = now_s  # by the clock passed to ``H2Connection.receive``
        # The ``StreamHandler`` of this request. It is cleared when the stream ends, because it
        # refers back to the stream and the cycle would keep both alive.
        self.call: Any = None
        self.ended_here = False  # END_STREAM is sent or queued
        self.ended_there = False  # END_STREAM has arrived
        self.received_bytes = 0  # of the body, without padding
        self.receive_window = receive  # bytes that the peer may still send
        self.owed_bytes = 0  # consumed, but not yet returned to the window
        self.send_window = send  # bytes that we may still send; SETTINGS can make it negative
        self.queue = _NOTHING  # chunks that wait for flow control or buffer space, in order
        self.queued_bytes = 0

    def wait(self, piece: Piece) -> None:
        """Append a chunk to the stream's send queue."""
        if self.queue is _NOTHING:  # most streams never queue anything, and a deque is large
            self.queue = deque()
        self.queue.append(piece)

    def check_length(self, *, ended: bool) -> None:
        """Raise H2StreamError if the body contradicts content-length (RFC 9113, 8.1.1)."""
        promised = self.head.content_length
        if promised is None:
            return
        if self.received_bytes > promised or (ended and self.received_bytes < promised):
            raise StreamBroken(
                self.id, ErrorCode.PROTOCOL_ERROR, "the body differs from content-length"
            )


class Piece:
    """An item in a stream's send queue: body data or a header block."""

    __slots__ = ("block", "data", "end", "offset")

    def __init__(self, data: bytes, *, end: bool, block: bool) -> None:
        self.data = data
        self.offset = 0  # the number of bytes already sent
        self.end = end
        self.block = block  # header blocks are exempt from flow control


_NOTHING: Final[deque[Piece]] = deque(maxlen=0)


class Sender:
    """The sending half of an HTTP/2 connection.

    ``is_writable`` is False while the transport is full.
    """

    __slots__ = (
        "_idle_frames",
        "_out",
        "_output_bytes",
        "_pings",
        "_untaken",
        "frame_bytes",
        "held_bytes",
        "initial_window",
        "out_bytes",
        "room",
        "untaken_bytes",
        "waiting",
        "window",
    )

    def __init__(self, output_bytes: int, idle_frames: Guard, pings: PingPolicy) -> None:
        self._output_bytes = output_bytes
        self._idle_frames = idle_frames
        self._pings = pings
        self._out: list[bytes] = []
        self.out_bytes = 0
        self.held_bytes = 0  # memory of queued chunks; each counts in full until it is sent
        self.untaken_bytes = 0  # size of the unary responses that are partly or wholly queued
        self._untaken: dict[Stream, int] = {}
        self.waiting: OrderedDict[Stream, None] = OrderedDict()  # in round-robin order
        self.window = frames.DEFAULT_WINDOW_BYTES
        self.initial_window = frames.DEFAULT_WINDOW_BYTES
        self.frame_bytes = frames.DEFAULT_FRAME_BYTES
        self.room = True

    def control(self, encoded: bytes) -> None:
        """Append an encoded frame that is exempt from flow control to the output."""
        self._out.append(encoded)
        self.out_bytes += len(encoded)

    def take(self) -> bytes:
        """Return and clear the encoded frames that must be written to the socket."""
        out = self._out
        if not out:
            return b""
        joined = out[0] if len(out) == 1 else b"".join(out)
        out.clear()
        self.out_bytes = 0
        return joined

    def headers(self, stream: Stream, block: bytes, *, end: bool) -> None:
        """Send a header block, after any data that the stream has queued."""
        if stream.queue:
            stream.wait(Piece(block, end=end, block=True))
            self.held_bytes += len(block)
        else:
            self._emit_block(stream, block, end=end)

    def data(self, stream: Stream, payload: bytes, *, end: bool) -> None:
        """Send body bytes, or queue them while the window or the output buffer is full."""
        length = len(payload)
        if not length:
            self._empty(stream, end=end)
            return
        if (
            not stream.queue
            and self.room
            and length <= stream.send_window
            and length <= self.window
            and length <= self.frame_bytes
            and self.out_bytes < self._output_bytes
        ):
            self._emit_data(stream, payload, end=end)
            return
        stream.wait(Piece(payload, end=end, block=False))
        stream.queued_bytes += length
        self.held_bytes += length
        self._schedule(stream)

    def whole(self, stream: Stream, head: bytes, payload: bytes, trailers: bytes) -> None:
        """Send a complete response: headers, body and trailers."""
        length = len(payload)
        if (
            not stream.queue
            and self.room
            and length <= stream.send_window
            and length <= self.window
            and length <= self.frame_bytes
            and self.out_bytes < self._output_bytes
        ):
            pack, stream_id = frames.HEAD.pack, stream.id
            self._out += (
                pack(0, len(head), frames.HEADERS, frames.END_HEADERS, stream_id),
                head,
                pack(length >> 16, length & 0xFFFF, frames.DATA, 0, stream_id),
                payload,
                pack(0, len(trailers), frames.HEADERS, 0x5, stream_id),
                trailers,
            )
            self.out_bytes += 27 + len(head) + length + len(trailers)
            stream.send_window -= length
            self.window -= length
            self._pings.forgiven = True
            idle = self._idle_frames
            idle.left = min(idle.most, idle.left + EXCUSED_PER_FRAME)
            return
        self.in_pieces(stream, head, (payload,), trailers)

    def admits_whole(self, length: int) -> bool:
        """Reserve window for a one-frame body that the caller writes to the socket itself.

        Returns False, and reserves nothing, if the body does not fit or other output must go first.
        """
        admits = (
            self.room
            and not self._out
            and length <= min(self.window, self.initial_window, self.frame_bytes)
        )
        if admits:
            self.window -= length
            self._pings.forgiven = True
            idle = self._idle_frames
            idle.left = min(idle.most, idle.left + EXCUSED_PER_FRAME)
        return admits

    def in_pieces(
        self, stream: Stream, head: bytes, pieces: Iterable[bytes], trailers: bytes
    ) -> None:
        """Send a complete response whose body is a sequence of chunks, as flow control allows."""
        self.headers(stream, head, end=False)
        length = 0
        for piece in pieces:
            length += len(piece)
            self.data(stream, piece, end=False)
        self.headers(stream, trailers, end=True)
        if stream.queue:
            self._untaken[stream] = length
            self.untaken_bytes += length

    def part(self, stream: Stream, pieces: Iterable[bytes]) -> None:
        """Send a part of a lazily produced body. While queued, it counts as unary backlog."""
        for piece in pieces:
            self.data(stream, piece, end=False)
        if stream.queue:
            self.untaken_bytes += stream.queued_bytes - self._untaken.get(stream, 0)
            self._untaken[stream] = stream.queued_bytes

    def pump(self) -> dict[int, Stream]:
        """Send as much queued data as possible; return the streams that made progress, by id."""
        served: dict[int, Stream] = {}
        waiting = self.waiting
        while waiting and self.can_pump:
            stream, _ = waiting.popitem(last=False)
            if self._serve(stream):
                served[stream.id] = stream
            if stream.queue:
                self._schedule(stream)
        return served

    @property
    def can_pump(self) -> bool:
        """Whether flow control and the output buffer allow sending some queued data."""
        return (
            bool(self.waiting)
            and self.room
            and self.window > 0
            and self.out_bytes < self._output_bytes
        )

    def forget(self, stream: Stream) -> None:
        """Discard the queued data of a stream that was reset, and stop scheduling it."""
        self.held_bytes -= sum(len(piece.data) for piece in stream.queue)
        self.untaken_bytes -= self._untaken.pop(stream, 0)
        stream.queue.clear()
        stream.queued_bytes = 0
        self.waiting.pop(stream, None)

    def forget_all(self) -> None:
        """Discard the queued data of all streams, because the connection has ended."""
        self.held_bytes = self.untaken_bytes = 0
        self._untaken.clear()
        self.waiting.clear()

    def widen(self, stream: Stream, increment: int) -> None:
        """Apply a WINDOW_UPDATE to a stream's send window (RFC 9113 section 6.9.1)."""
        stream.send_window += increment
        if stream.send_window > frames.LARGEST_WINDOW_BYTES:
            raise StreamBroken(stream.id, ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
        if stream.queue:
            self._schedule(stream)

    def resize_windows(self, initial_bytes: int, streams: Iterable[Stream]) -> None:
        """Adjust all streams' send windows to a new initial size (RFC 9113 section 6.9.2)."""
        difference = initial_bytes - self.initial_window
        if not difference:
            return
        self.initial_window = initial_bytes
        for stream in streams:
            if stream.send_window + difference > frames.LARGEST_WINDOW_BYTES:
                raise ConnectionBroken(ErrorCode.FLOW_CONTROL_ERROR, "a window grew too large")
            self.widen(stream, difference)

    def _empty(self, stream: Stream, *, end: bool) -> None:
        """Send an empty DATA frame to end a body, which needs no window (RFC 9113 section 6.9.1).

        The frame still waits while the window is negative, because the h2 library reports an
        overrun otherwise.
        """
        if stream.queue:
            stream.queue[-1].end |= end
        elif stream.send_window < 0:
            stream.wait(Piece(b"", end=end, block=False))
        elif end:
            self._emit_data(stream, b"", end=True)

    def _schedule(self, stream: Stream) -> None:
        """Add the stream to the round robin.

        If its window is closed, ``increase_window`` does so later.
        """
        if stream.send_window > 0:
            self.waiting.setdefault(stream)

    def _serve(self, stream: Stream) -> bool:
        """Send at most one DATA frame of a stream, and the header blocks before and after it."""
        sent = False
        while stream.queue:
            piece = stream.queue[0]
            if piece.block:
                self.held_bytes -= len(piece.data)
                stream.queue.popleft()
                self._emit_block(stream, piece.data, end=piece.end)
                sent = True
                continue
            left = len(piece.data) - piece.offset
            size = min(left, self.frame_bytes, self.window, stream.send_window)
            if sent or (size <= 0 < left):
                break
            part = piece.data[piece.offset : piece.offset + size]
            piece.offset += size
            stream.queued_bytes -= size
            whole = size == left
            if whole:
                self.held_bytes -= len(piece.data)
                stream.queue.popleft()
            self._emit_data(stream, part, end=whole and piece.end)
            sent = True
        if not stream.queue:
            self.untaken_bytes -= self._untaken.pop(stream, 0)
        return sent

    def _emit_block(self, stream: Stream, block: bytes, *, end: bool) -> None:
        for encoded in frames.header_frames(block, stream.id, self.frame_bytes, end_stream=end):
            self.control(encoded)
        self._pings.forgiven = True

    def _emit_data(self, stream: Stream, payload: bytes, *, end: bool) -> None:
        length, flags = len(payload), frames.END_STREAM if end else 0
        head = frames.HEAD.pack(length >> 16, length & 0xFFFF, frames.DATA, flags, stream.id)
        self._out += (head, payload)
        self.out_bytes += frames.HEADER_BYTES + length
        stream.send_window -= length
        self.window -= length
        self._pings.forgiven = True
        idle = self._idle_frames
        idle.left = min(idle.most, idle.left + EXCUSED_PER_FRAME)
