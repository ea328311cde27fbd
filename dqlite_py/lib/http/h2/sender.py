"""HTTP/2 streams and their output: flow control, frame sizes and round-robin scheduling.

Streams take turns to send one frame of at most the peer's maximum size, for as long as the peer's
windows and the output buffer allow. The remaining data is queued without being copied. The frames
of one stream keep their order (RFC 9113 sections 5.2 and 6.9).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Any, Final

from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2.frames import ErrorCode, H2ConnectionError, H2StreamError
from dqlite_py.lib.http.h2.request_head import RequestHead
from dqlite_py.lib.http.h2.settings import FrameRateLimiter, PingPolicy

WINDOW_UPDATES_PER_DATA_FRAME = 2  # credited to the flood limit for each DATA frame sent


class H2Stream:
    """One HTTP/2 stream: a request and its response.

    The object exists from the request's HEADERS frame until both sides have ended the stream or
    either has reset it. Streams in the idle, reserved and closed states have no object.
    """

    __slots__ = (
        "handler",
        "has_response",
        "head",
        "id",
        "local_ended",
        "queue",
        "queued_bytes",
        "receive_window",
        "received_bytes",
        "remote_ended",
        "send_window",
        "started_s",
        "timeout_s",
        "unacknowledged_bytes",
    )

    def __init__(self, stream_id: int, head: RequestHead, now_s: float, receive: int, send: int) -> None:
        self.id = stream_id
        self.head = head
        self.started_s = now_s  # by the clock passed to ``H2Connection.receive``
        # The ``StreamHandler`` of this request. It is cleared when the stream ends, because it
        # refers back to the stream and the cycle would keep both alive.
        self.handler: Any = None
        self.timeout_s: float | None = None  # after which the handler ends the request anyway
        self.has_response = False  # the response's headers are sent
        self.local_ended = False  # END_STREAM is sent or queued
        self.remote_ended = False  # END_STREAM has arrived
        self.received_bytes = 0  # of the body, without padding
        self.receive_window = receive  # bytes that the peer may still send
        self.unacknowledged_bytes = 0  # consumed, but not yet returned to the window
        self.send_window = send  # bytes that we may still send; SETTINGS can make it negative
        self.queue = _EMPTY_QUEUE  # chunks that wait for flow control or buffer space, in order
        self.queued_bytes = 0

    def enqueue(self, chunk: QueuedChunk) -> None:
        """Append a chunk to the stream's send queue."""
        if self.queue is _EMPTY_QUEUE:  # most streams never queue anything, and a deque is large
            self.queue = deque()
        self.queue.append(chunk)

    def check_content_length(self, *, ended: bool) -> None:
        """Raise H2StreamError if the body contradicts content-length (RFC 9113, 8.1.1)."""
        promised = self.head.content_length
        if promised is None:
            return
        if self.received_bytes > promised or (ended and self.received_bytes < promised):
            raise H2StreamError(self.id, ErrorCode.PROTOCOL_ERROR, "the body differs from content-length")


class QueuedChunk:
    """An item in a stream's send queue: body data or a header block."""

    __slots__ = ("data", "ends_stream", "is_header_block", "offset")

    def __init__(self, data: bytes, *, end: bool, block: bool) -> None:
        self.data = data
        self.offset = 0  # the number of bytes already sent
        self.ends_stream = end
        self.is_header_block = block  # header blocks are exempt from flow control


_EMPTY_QUEUE: Final[deque[QueuedChunk]] = deque(maxlen=0)


class FrameSender:
    """The sending half of an HTTP/2 connection.

    ``is_writable`` is False while the transport is full.
    """

    __slots__ = (
        "_empty_frames",
        "_out",
        "_output_bytes",
        "_pings",
        "_unary_backlog",
        "connection_window",
        "encoded_bytes",
        "initial_stream_window",
        "is_writable",
        "max_frame_bytes",
        "queued_bytes",
        "ready_streams",
        "unary_backlog_bytes",
    )

    def __init__(self, output_bytes: int, idle_frames: FrameRateLimiter, pings: PingPolicy) -> None:
        self._output_bytes = output_bytes
        self._empty_frames = idle_frames
        self._pings = pings
        self._out: list[bytes] = []
        self.encoded_bytes = 0
        self.queued_bytes = 0  # memory of queued chunks; each counts in full until it is sent
        self.unary_backlog_bytes = 0  # size of the unary responses that are partly or wholly queued
        self._unary_backlog: dict[H2Stream, int] = {}
        self.ready_streams: OrderedDict[H2Stream, None] = OrderedDict()  # in round-robin order
        self.connection_window = frames.DEFAULT_WINDOW_BYTES
        self.initial_stream_window = frames.DEFAULT_WINDOW_BYTES
        self.max_frame_bytes = frames.DEFAULT_FRAME_BYTES
        self.is_writable = True

    def send_control_frame(self, encoded: bytes) -> None:
        """Append an encoded frame that is exempt from flow control to the output."""
        self._out.append(encoded)
        self.encoded_bytes += len(encoded)

    def data_to_send(self) -> bytes:
        """Return and clear the encoded frames that must be written to the socket."""
        joined, self._out, self.encoded_bytes = b"".join(self._out), [], 0
        return joined

    def send_headers(self, stream: H2Stream, block: bytes, *, end: bool) -> None:
        """Send a header block, after any data that the stream has queued."""
        stream.has_response = True
        if stream.queue:
            stream.enqueue(QueuedChunk(block, end=end, block=True))
            self.queued_bytes += len(block)
        else:
            self._emit_block(stream, block, end=end)

    def send_data(self, stream: H2Stream, payload: bytes, *, end: bool) -> None:
        """Send body bytes, or queue them while the window or the output buffer is full."""
        length = len(payload)
        if not length:
            self._send_empty_data(stream, end=end)
            return
        if (
            not stream.queue
            and self.is_writable
            and length <= stream.send_window
            and length <= self.connection_window
            and length <= self.max_frame_bytes
            and self.encoded_bytes < self._output_bytes
        ):
            self._emit_data(stream, payload, end=end)
            return
        stream.enqueue(QueuedChunk(payload, end=end, block=False))
        stream.queued_bytes += length
        self.queued_bytes += length
        self._schedule(stream)

    def send_response(self, stream: H2Stream, head: bytes, payload: bytes, trailers: bytes) -> None:
        """Send a complete response: headers, body and trailers."""
        length = len(payload)
        if (
            not stream.queue
            and self.is_writable
            and length <= stream.send_window
            and length <= self.connection_window
            and length <= self.max_frame_bytes
            and self.encoded_bytes < self._output_bytes
        ):
            pack, stream_id = frames.FRAME_HEADER.pack, stream.id
            self._out += (
                pack(0, len(head), frames.HEADERS, frames.END_HEADERS, stream_id),
                head,
                pack(length >> 16, length & 0xFFFF, frames.DATA, 0, stream_id),
                payload,
                pack(0, len(trailers), frames.HEADERS, 0x5, stream_id),
                trailers,
            )
            self.encoded_bytes += 27 + len(head) + length + len(trailers)
            stream.send_window -= length
            self.connection_window -= length
            self._pings.has_sent_data = True
            if (idle := self._empty_frames).tokens <= idle.max_tokens - WINDOW_UPDATES_PER_DATA_FRAME:
                idle.tokens += WINDOW_UPDATES_PER_DATA_FRAME
            return
        self.send_chunked_response(stream, head, (payload,), trailers)

    def reserve_window_for_frame(self, length: int) -> bool:
        """Take ``length`` bytes of send window for a DATA frame that the caller writes itself.

        Returns False, and takes nothing, if the data exceeds a flow-control window or the frame
        size, or if other output must be sent first.
        """
        admits = (
            self.is_writable
            and not self._out
            and length <= min(self.connection_window, self.initial_stream_window, self.max_frame_bytes)
        )
        if admits:
            self.connection_window -= length
            self._pings.has_sent_data = True
            if (idle := self._empty_frames).tokens <= idle.max_tokens - WINDOW_UPDATES_PER_DATA_FRAME:
                idle.tokens += WINDOW_UPDATES_PER_DATA_FRAME
        return admits

    def send_chunked_response(self, stream: H2Stream, head: bytes, chunks: Iterable[bytes], trailers: bytes) -> None:
        """Send a complete response whose body is a sequence of chunks, as flow control allows."""
        self.send_headers(stream, head, end=False)
        length = 0
        for chunk in chunks:
            length += len(chunk)
            self.send_data(stream, chunk, end=False)
        self.send_headers(stream, trailers, end=True)
        if stream.queue:
            self._unary_backlog[stream] = length
            self.unary_backlog_bytes += length

    def send_large_response_part(self, stream: H2Stream, chunks: Iterable[bytes]) -> None:
        """Send one part of a large unary gRPC response that is generated incrementally.

        Bytes that cannot be sent immediately are queued, and counted in ``unary_backlog_bytes``.
        The server pauses the client's read requests when that count is too high.
        """
        for chunk in chunks:
            self.send_data(stream, chunk, end=False)
        if stream.queue:
            self.unary_backlog_bytes += stream.queued_bytes - self._unary_backlog.get(stream, 0)
            self._unary_backlog[stream] = stream.queued_bytes

    def send_queued_data(self) -> dict[int, H2Stream]:
        """Send as much queued data as possible; return the streams that made progress, by id."""
        served: dict[int, H2Stream] = {}
        waiting = self.ready_streams
        while waiting and self.can_send_queued_data:
            stream, _ = waiting.popitem(last=False)
            if self._serve(stream):
                served[stream.id] = stream
            if stream.queue:
                self._schedule(stream)
        return served

    @property
    def can_send_queued_data(self) -> bool:
        """Whether flow control and the output buffer allow sending some queued data."""
        return (
            bool(self.ready_streams)
            and self.is_writable
            and self.connection_window > 0
            and self.encoded_bytes < self._output_bytes
        )

    def discard_stream(self, stream: H2Stream) -> None:
        """Discard the queued data of a stream that was reset, and stop scheduling it."""
        self.queued_bytes -= sum(len(chunk.data) for chunk in stream.queue)
        self.unary_backlog_bytes -= self._unary_backlog.pop(stream, 0)
        stream.queue.clear()
        stream.queued_bytes = 0
        self.ready_streams.pop(stream, None)

    def discard_all(self) -> None:
        """Discard the queued data of all streams, because the connection has ended."""
        self.queued_bytes = self.unary_backlog_bytes = 0
        self._unary_backlog.clear()
        self.ready_streams.clear()

    def increase_window(self, stream: H2Stream, increment: int) -> None:
        """Apply a WINDOW_UPDATE to a stream's send window (RFC 9113 section 6.9.1)."""
        stream.send_window += increment
        if stream.send_window > frames.MAX_WINDOW_BYTES:
            raise H2StreamError(stream.id, ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
        if stream.queue:
            self._schedule(stream)

    def resize_windows(self, initial_bytes: int, streams: Iterable[H2Stream]) -> None:
        """Adjust all streams' send windows to a new initial size (RFC 9113 section 6.9.2)."""
        difference = initial_bytes - self.initial_stream_window
        if not difference:
            return
        self.initial_stream_window = initial_bytes
        for stream in streams:
            if stream.send_window + difference > frames.MAX_WINDOW_BYTES:
                raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "a window grew too large")
            self.increase_window(stream, difference)

    def _send_empty_data(self, stream: H2Stream, *, end: bool) -> None:
        """End a response body with an empty DATA frame.

        An empty frame needs no flow-control window (RFC 9113 section 6.9.1). The frame is still
        delayed while the window is negative, because clients built on Python's h2 library would
        report a flow-control error.
        """
        if stream.queue:
            stream.queue[-1].ends_stream |= end
        elif stream.send_window < 0:
            stream.enqueue(QueuedChunk(b"", end=end, block=False))
        elif end:
            self._emit_data(stream, b"", end=True)

    def _schedule(self, stream: H2Stream) -> None:
        """Add a stream with queued data to the round-robin list of streams that are ready to send.

        A stream whose flow-control window is closed is left out; ``increase_window`` adds it later.
        """
        if stream.send_window > 0:
            self.ready_streams.setdefault(stream)

    def _serve(self, stream: H2Stream) -> bool:
        """Send at most one DATA frame of a stream, and the header blocks before and after it."""
        sent = False
        while stream.queue:
            chunk = stream.queue[0]
            if chunk.is_header_block:
                self.queued_bytes -= len(chunk.data)
                stream.queue.popleft()
                self._emit_block(stream, chunk.data, end=chunk.ends_stream)
                sent = True
                continue
            left = len(chunk.data) - chunk.offset
            size = min(left, self.max_frame_bytes, self.connection_window, stream.send_window)
            if sent or (size <= 0 < left):
                break
            part = chunk.data[chunk.offset : chunk.offset + size]
            chunk.offset += size
            stream.queued_bytes -= size
            is_finished = size == left
            if is_finished:
                self.queued_bytes -= len(chunk.data)
                stream.queue.popleft()
            self._emit_data(stream, part, end=is_finished and chunk.ends_stream)
            sent = True
        if not stream.queue:
            self.unary_backlog_bytes -= self._unary_backlog.pop(stream, 0)
        return sent

    def _emit_block(self, stream: H2Stream, block: bytes, *, end: bool) -> None:
        for encoded in frames.encode_header_frames(block, stream.id, self.max_frame_bytes, end_stream=end):
            self.send_control_frame(encoded)
        self._pings.has_sent_data = True

    def _emit_data(self, stream: H2Stream, payload: bytes, *, end: bool) -> None:
        length, flags = len(payload), frames.END_STREAM if end else 0
        head = frames.FRAME_HEADER.pack(length >> 16, length & 0xFFFF, frames.DATA, flags, stream.id)
        self._out += (head, payload)
        self.encoded_bytes += frames.FRAME_HEADER_BYTES + length
        stream.send_window -= length
        self.connection_window -= length
        self._pings.has_sent_data = True
        if (idle := self._empty_frames).tokens <= idle.max_tokens - WINDOW_UPDATES_PER_DATA_FRAME:
            idle.tokens += WINDOW_UPDATES_PER_DATA_FRAME
