"""The server-side state machine of one HTTP/2 connection, without I/O or a clock (RFC 9113).

The owner passes received bytes and the current time to ``receive``, gets events through its
``H2EventHandler``, and writes the result of ``data_to_send`` to the socket. A peer that violates
the protocol gets RST_STREAM or GOAWAY; no input makes the connection raise.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Protocol

from dqlite_py.lib.http.h2 import frames, settings
from dqlite_py.lib.http.h2.framer import FrameParser
from dqlite_py.lib.http.h2.frames import ErrorCode, H2ConnectionError, H2StreamError
from dqlite_py.lib.http.h2.hpack import HeaderBlockError, HeaderDecoder, HeaderEncoder, HeaderListTooLarge
from dqlite_py.lib.http.h2.request_head import (
    NORMALIZERS,
    HeaderFields,
    MalformedHeaders,
    RequestHead,
    RequestHeadParser,
)
from dqlite_py.lib.http.h2.resets import ResetPolicy
from dqlite_py.lib.http.h2.sender import FrameSender, H2Stream
from dqlite_py.lib.http.h2.settings import SMALL_HEAD_BYTES, FrameRateLimiter, H2Limits, LargeHeadersBudget, PingPolicy

MAX_GOAWAY_REASON_BYTES = 200
HEADER_BOMB_FACTOR = 4  # a header list this many times over the limit is treated as an attack
MAX_FRAME_BYTES = 16_384  # larger frames would let one stream delay the others
MAX_REMEMBERED_RESETS = 10_000  # one leader change can end this many streams at once
MAX_REMEMBERED_ID_GAPS = 100
# The payload of the PING with which grpc-go estimates the bandwidth-delay product; see ``on_ping``.
BDP_PING = bytes((2, 4, 16, 16, 9, 14, 7, 7))
BDP_SAMPLE_BYTES = 128 * 1024  # of response data, after which that PING is acknowledged at first
# The sample doubles up to this size. The client's windows grow with it, so it sends fewer WINDOW_UPDATE frames.
MAX_BDP_SAMPLE_BYTES = 1024 * 1024
_COMPLETE_HEADERS = [frames.HEADERS, frames.END_HEADERS]
_FINAL_DATA = [frames.DATA, frames.END_STREAM]


class StreamHandler(Protocol):
    """The application's object for one HTTP/2 request. No method may raise."""

    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Process a chunk of the request body.

        Call ``H2Connection.acknowledge_data`` once it is consumed.
        """

    def on_drained(self) -> None:
        """Called after some of the stream's queued response data has been sent."""


class H2EventHandler(Protocol):
    """Receives the events of an ``H2Connection``. No method may raise."""

    def on_request(self, stream: H2Stream) -> None:
        """Start serving a new request, whose headers are in ``stream.head``.

        Must set ``stream.handler``, or call ``H2Connection.refuse_request``.
        """

    def on_stream_reset(self, stream: H2Stream, code: int) -> None:
        """Called when a stream is reset by the peer, a protocol error or a disconnect."""

    def on_ping_ack(self, payload: bytes) -> None:
        """Called when the peer acknowledges a PING frame."""

    def on_connection_failed(self, code: ErrorCode, reason: str) -> None:
        """Called when the connection has ended.

        Write the result of ``data_to_send``, then close the socket.
        """


class H2Connection:
    """The server-side state of one HTTP/2 connection.

    After ``H2EventHandler.on_connection_failed``, only ``data_to_send`` may be called.
    """

    def __init__(self, limits: H2Limits, handler: H2EventHandler, now_s: float) -> None:
        self._limits = limits
        self._handler = handler
        self._decoder = HeaderDecoder(max_list_bytes=limits.max_header_list_bytes, normalizers=NORMALIZERS)
        self.encoder = HeaderEncoder()
        self._heads = RequestHeadParser()
        self._large_heads = LargeHeadersBudget(limits.max_large_heads_bytes)
        # A subset of the limiters below; see ``is_throttled``.
        self.depleted_limiters: set[FrameRateLimiter] = set()
        shared = (self.depleted_limiters, now_s)
        self._empty_frames = FrameRateLimiter(limits.empty_frame_rate, "empty frames", *shared)
        self._resets = ResetPolicy(limits, self._empty_frames, *shared)
        self._settings_frames = FrameRateLimiter(limits.settings_frame_rate, "SETTINGS frames", *shared)
        self._pings = PingPolicy(limits.min_ping_interval_s, limits.min_idle_ping_interval_s, limits.max_ping_strikes)
        self.has_deferred_ping = False  # the owner must call ``acknowledge_deferred_ping`` soon
        self._bdp_sample_bytes = 0  # response data that the peer has confirmed since that PING
        self._full_bdp_sample_bytes = BDP_SAMPLE_BYTES
        self.sender = FrameSender(limits.max_output_bytes, self._empty_frames, self._pings)
        self.data_to_send = self.sender.data_to_send
        self.streams: dict[int, H2Stream] = {}
        self.last_stream_id = 0
        self._refuse_after: int | None = None  # set at shutdown: higher stream ids are refused
        self._history = ClosedStreamHistory()
        self.framer = FrameParser(limits, self)
        # Since when the rest of a frame, or the peer's first SETTINGS frame, has been outstanding.
        self.incomplete_since_s: float | None = now_s
        self.is_closed = False
        self._window = max(limits.connection_window_bytes, frames.DEFAULT_WINDOW_BYTES)
        self._unacknowledged_bytes = 0
        self.has_small_windows = False  # see ``set_small_windows``
        self._stream_window_bytes = limits.stream_window_bytes  # as last announced
        self.last_received_s = now_s
        self.sender.send_control_frame(limits.encode_initial_settings())

    # --- methods for the owner --------------------------------------------------------------------

    def receive(self, data: bytes, now_s: float) -> None:
        """Process bytes from the peer. ``now_s`` is a reading of any monotonic clock."""
        if self.is_closed:
            return
        self.last_received_s = now_s
        framer = self.framer
        try:
            framer.feed(data)
        except H2ConnectionError as violation:
            self.fail(violation.code, violation.reason)
        if framer.has_peer_settings and not framer.is_mid_frame:
            self.incomplete_since_s = None
        elif self.incomplete_since_s is None or framer.made_progress:
            self.incomplete_since_s = now_s

    @property
    def has_peer_settings(self) -> bool:
        """Whether the peer has sent its preface and its first SETTINGS frame."""
        return self.framer.has_peer_settings

    def is_throttled(self, now_s: float) -> bool:
        """Return whether the peer is slowed down because it is near a rate limit on frames."""
        self.depleted_limiters -= {one for one in self.depleted_limiters if not one.is_low_on_tokens(now_s)}
        return bool(self.depleted_limiters)

    @property
    def is_refusing_streams(self) -> bool:
        """Whether the server has sent its final GOAWAY frame, and refuses new streams."""
        return self._refuse_after is not None

    def acknowledge_data(self, stream: H2Stream, size_bytes: int) -> None:
        """Credit request bytes to the stream's flow-control window, normally those that were consumed."""
        if stream.remote_ended or stream.id not in self.streams:
            return
        stream.unacknowledged_bytes += size_bytes
        if stream.unacknowledged_bytes * 2 >= self._stream_window_bytes:
            stream.receive_window += stream.unacknowledged_bytes
            self.sender.send_control_frame(frames.encode_window_update(stream.id, stream.unacknowledged_bytes))
            stream.unacknowledged_bytes = 0

    def set_small_windows(self, *, small: bool) -> None:
        """Shrink the receive windows of all streams, present and future, or restore them.

        With small windows, the peer can send little more than ``acknowledge_data`` credits (RFC 9113
        section 6.9.3). The connection's window cannot achieve that, because the peer chooses the
        streams on which it spends it. The smaller size is not enforced, since data is in flight.
        """
        full_bytes = self._limits.stream_window_bytes
        self.has_small_windows = small
        self._stream_window_bytes = min(settings.SMALL_WINDOW_BYTES, full_bytes) if small else full_bytes
        announcement = ((settings.INITIAL_WINDOW_SIZE, self._stream_window_bytes),)
        self.sender.send_control_frame(frames.encode_settings(announcement))
        for stream in self.streams.values():
            if stream.unacknowledged_bytes:
                self.acknowledge_data(stream, 0)

    def restore_window(self, stream: H2Stream) -> None:
        """Give one stream the window back that ``set_small_windows`` has taken from it."""
        self.acknowledge_data(stream, self._limits.stream_window_bytes - self._stream_window_bytes)

    def send_headers(self, stream: H2Stream, block: bytes, *, end: bool) -> None:
        """Send a header block that ``encoder`` produced. With ``end``, it ends the response."""
        self.sender.send_headers(stream, block, end=end)
        if end:
            self._end_locally(stream)

    def refuse_request(self, stream: H2Stream, block: bytes) -> None:
        """End a new stream with one header block. Its body, which may be in flight, does not count as a flood."""
        if self.encoder.is_size_update_due:
            block = self.encoder.add_pending_size_update(block)
        self.sender.send_headers(stream, block, end=True)
        stream.local_ended = True
        self._close_stream(stream)
        body_frames = self._limits.stream_window_bytes // MAX_FRAME_BYTES + 1  # the last one may be empty
        self._empty_frames.tokens = min(self._empty_frames.max_tokens, self._empty_frames.tokens + body_frames)

    def send_data(self, stream: H2Stream, payload: bytes, *, end: bool) -> None:
        """Send a chunk of the response body. With ``end``, it ends the response."""
        self.sender.send_data(stream, payload, end=end)
        if end:
            self._end_locally(stream)

    def send_large_response_part(self, stream: H2Stream, chunks: Sequence[bytes]) -> None:
        """Send one part of a large unary gRPC response that is generated incrementally.

        Bytes that cannot be sent immediately are queued. If too many are queued, the server pauses
        the client's read requests.
        """
        self.sender.send_large_response_part(stream, chunks)

    def send_response(self, stream: H2Stream, head: bytes, payload: bytes, trailers: bytes) -> None:
        """Send a complete response: headers, body and trailers.

        ``head`` and ``trailers`` are HPACK-encoded blocks. They need not come from this
        connection's encoder.
        """
        if self.encoder.is_size_update_due:
            head = self.encoder.add_pending_size_update(head)
        self.sender.send_response(stream, head, payload, trailers)
        stream.local_ended = True
        if stream.queue:
            return
        if stream.remote_ended:  # the common case
            self.streams.pop(stream.id, None)
            stream.handler = None
        else:
            self._close_stream(stream)

    def send_chunked_response(self, stream: H2Stream, head: bytes, chunks: Sequence[bytes], trailers: bytes) -> None:
        """Send a complete response whose body is too large to copy into one buffer."""
        if self.encoder.is_size_update_due:
            head = self.encoder.add_pending_size_update(head)
        self.sender.send_chunked_response(stream, head, chunks, trailers)
        stream.local_ended = True
        if not stream.queue:
            self._close_stream(stream)

    def reset_stream(self, stream: H2Stream, code: ErrorCode) -> None:
        """Reset a stream with RST_STREAM, without notifying the event handler."""
        if stream.id not in self.streams:
            return
        self.sender.discard_stream(stream)
        self.streams.pop(stream.id, None)
        stream.handler = None
        self._history.record_reset(stream.id)
        self.sender.send_control_frame(frames.encode_rst_stream(stream.id, code))

    def send_queued_data(self) -> None:
        """Send the queued response data that flow control and the transport's buffer now allow."""
        for stream in self.sender.send_queued_data().values():
            # Read it first: closing the stream clears it, and the handler may be waiting.
            call: StreamHandler | None = stream.handler
            if not stream.queue:
                self._close_stream(stream)
            if call is not None:
                call.on_drained()

    def send_ping(self, payload: bytes) -> None:
        """Send a PING frame; ``payload`` must be eight bytes long."""
        self.sender.send_control_frame(frames.encode_ping(payload, acknowledges=False))

    def acknowledge_deferred_ping(self) -> None:
        """Acknowledge the PING frame that ``on_ping`` has deferred, if there is one."""
        if self.has_deferred_ping and not self.is_closed:
            self.has_deferred_ping = False
            self.sender.send_control_frame(frames.encode_ping(BDP_PING, acknowledges=True))

    def announce_shutdown(self) -> None:
        """Start a graceful shutdown with a GOAWAY that asks the peer to open no more streams.

        Streams that are open or already in flight are still served.
        """
        if self.is_refusing_streams:
            return
        self.sender.send_control_frame(frames.encode_goaway(frames.STREAM_ID_MASK, ErrorCode.NO_ERROR, b""))

    def refuse_new_streams(self) -> None:
        """Send the final GOAWAY: open streams are served, later ones are refused. Idempotent."""
        if self.is_refusing_streams:
            return  # the last stream id of GOAWAY must not grow (RFC 9113 section 6.8)
        self._refuse_after = self.last_stream_id
        self.sender.send_control_frame(frames.encode_goaway(self.last_stream_id, ErrorCode.NO_ERROR, b""))

    def fail(self, code: ErrorCode, reason: str) -> None:
        """End the connection now: send GOAWAY, reset every stream and notify the event handler."""
        if self.is_closed:
            return
        self.is_closed = True
        text = reason.encode("utf-8", "replace")[:MAX_GOAWAY_REASON_BYTES]
        last = self.last_stream_id if self._refuse_after is None else self._refuse_after
        self.sender.send_control_frame(frames.encode_goaway(last, code, text))
        self.sender.discard_all()
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            self._handler.on_stream_reset(stream, code)
        self._handler.on_connection_failed(code, reason)

    def break_cycles(self) -> None:
        """Break the reference cycles of a closed connection that never had a stream."""
        assert self.is_closed
        assert not self.last_stream_id
        self.framer.break_cycles()
        del self._handler

    # --- requests that arrive in one read; see ``grpc.fast_path`` ---------------------------------

    def match_fast_path_request(self, data: bytes) -> tuple[RequestHead, int, int] | None:
        """Check whether ``data`` is exactly one complete request with previously seen headers.

        If so, returns the parsed headers, the stream id and the offset of the body; otherwise None.
        The connection's state does not change. To accept the request, call
        ``open_fast_path_stream`` or ``reserve_fast_path_response``.
        """
        framer, size, unpack = self.framer, len(data), frames.FRAME_HEADER.unpack_from
        if size < 2 * frames.FRAME_HEADER_BYTES or self.is_closed or self.is_refusing_streams or self.depleted_limiters:
            return None
        _, length, *kind, stream_id = unpack(data)
        data_at = frames.FRAME_HEADER_BYTES + length
        body_at = data_at + frames.FRAME_HEADER_BYTES
        if kind != _COMPLETE_HEADERS or stream_id != self.last_stream_id + 2 or size < body_at:
            return None
        fields = self._decoder.block_cache.get(data[frames.FRAME_HEADER_BYTES : data_at])
        head = None if fields is None else self._heads.cache.get(fields)
        if head is None or head.content_length is not None or framer.is_mid_frame:
            return None
        if len(self.streams) >= self._limits.max_concurrent_streams:
            return None
        high, length, *kind, second_id = unpack(data, data_at)
        fits = not high and length == size - body_at and length <= min(self._window, MAX_FRAME_BYTES)
        if kind != _FINAL_DATA or second_id != stream_id or not fits:
            return None
        return head, stream_id, body_at

    def open_fast_path_stream(self, head: RequestHead, stream_id: int, flow_bytes: int, now_s: float) -> H2Stream:
        """Open the stream for a complete request that ``match_fast_path_request`` recognized."""
        self._account_fast_path_request(stream_id, flow_bytes, now_s)
        stream = H2Stream(stream_id, head, now_s, 0, self.sender.initial_stream_window)
        stream.remote_ended = True
        self.streams[stream_id] = stream
        return stream

    def reserve_fast_path_response(self, stream_id: int, flow_bytes: int, response_bytes: int, now_s: float) -> bool:
        """Account for a request whose response the caller will write directly to the socket.

        This is the fast path, which creates no stream object. The method records the request and
        updates the flow-control windows. The response body must be one DATA frame. Returns False,
        and does not record the request, if the response cannot be sent immediately.
        """
        fits = not self.encoder.is_size_update_due and self.sender.reserve_window_for_frame(response_bytes)
        if fits:
            self._account_fast_path_request(stream_id, flow_bytes, now_s)
        return fits

    def _account_fast_path_request(self, stream_id: int, flow_bytes: int, now_s: float) -> None:
        self.last_stream_id, self.last_received_s = stream_id, now_s
        self._window -= flow_bytes
        self._unacknowledged_bytes += flow_bytes
        if self._unacknowledged_bytes * 2 >= self._limits.connection_window_bytes:
            self._replenish_window()

    # --- frames from the parser (``FrameReceiver``) -----------------------------------------------

    def on_data(self, stream_id: int, data: bytes, *, flow_bytes: int, ended: bool) -> None:
        """Check a DATA frame against flow control and content-length, and deliver it."""
        self._window -= flow_bytes
        if self._window < 0:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the connection's flow-control window")
        self._unacknowledged_bytes += flow_bytes
        if self._unacknowledged_bytes * 2 >= self._limits.connection_window_bytes:
            self._replenish_window()
        stream = self.streams.get(stream_id)
        if stream is None:
            self._on_unknown_stream(stream_id, "DATA")
            return
        if stream.remote_ended:
            raise H2StreamError(stream_id, ErrorCode.STREAM_CLOSED, "DATA after END_STREAM")
        stream.receive_window -= flow_bytes
        if stream.receive_window < 0:
            raise H2StreamError(
                stream_id, ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream's flow-control window"
            )
        if flow_bytes > len(data):
            self.acknowledge_data(stream, flow_bytes - len(data))
        if not data and not ended:
            self._empty_frames.charge(self.last_received_s)
            return
        stream.received_bytes += len(data)
        self._resets.last_data_s = self.last_received_s
        if stream.head.content_length is not None:
            stream.check_content_length(ended=ended)
        stream.remote_ended = ended
        call: StreamHandler = stream.handler
        call.on_body(data, ended=ended)

    def on_headers(self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool) -> None:
        """Open a stream for a header block, or treat the block as the trailers of an open stream.

        The block is always decoded, even for a closed stream, because the HPACK table belongs to
        the connection.
        """
        fields: HeaderFields | None = None
        try:
            fields = self._decoder.decode(block)
        except HeaderListTooLarge as error:
            # A moderate excess only resets the stream, below, once the stream's state is known.
            if error.size_bytes > HEADER_BOMB_FACTOR * error.max_bytes:
                raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "the decoded header list is too large") from None
        except HeaderBlockError as error:
            raise H2ConnectionError(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        stream = self.streams.get(stream_id)
        if stream_id > self.last_stream_id:
            if stream_id > self.last_stream_id + 2:
                self._history.record_skipped(self.last_stream_id + 1, stream_id)
            self.last_stream_id = stream_id
        elif stream is None:
            self._on_unknown_stream(stream_id, "HEADERS")
            return
        if fields is None:
            raise H2StreamError(stream_id, ErrorCode.ENHANCE_YOUR_CALM, "too many header fields")
        if depends_on == stream_id:
            raise H2StreamError(stream_id, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")
        if stream is not None:
            self._trailers(stream, fields, ended=ended)
            return
        if self._refuse_after is not None:
            raise H2StreamError(stream_id, ErrorCode.REFUSED_STREAM, "the server is shutting down")
        if len(self.streams) >= self._limits.max_concurrent_streams:
            raise H2StreamError(stream_id, ErrorCode.REFUSED_STREAM, "too many streams")
        try:
            head = self._heads.cache.get(fields) or self._heads.parse(fields)
        except MalformedHeaders as error:
            raise H2StreamError(stream_id, ErrorCode.PROTOCOL_ERROR, str(error)) from None
        if head.size_bytes > SMALL_HEAD_BYTES:
            self._large_heads.admit(stream_id, head.size_bytes, self.streams)
        window_bytes = self._limits.stream_window_bytes
        stream = H2Stream(stream_id, head, self.last_received_s, window_bytes, self.sender.initial_stream_window)
        if ended:
            stream.check_content_length(ended=True)
            stream.remote_ended = True
        self.streams[stream_id] = stream
        self._handler.on_request(stream)

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Validate a PRIORITY frame, and otherwise ignore it."""
        self._empty_frames.charge(self.last_received_s)
        if depends_on == stream_id:
            raise H2StreamError(stream_id, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def on_reset(self, stream_id: int, code: int) -> None:
        """Close a stream that the peer has reset, and apply the rate limit on resets."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "RST_STREAM of an idle stream")
        stream = self.streams.get(stream_id)
        self._resets.on_peer_reset(stream, self._opened_streams, self.last_received_s)
        if stream is not None:
            self.sender.discard_stream(stream)
            self.streams.pop(stream.id, None)
            self._handler.on_stream_reset(stream, code)

    @property
    def _opened_streams(self) -> int:
        """The number of streams that the peer has opened since it connected."""
        return (self.last_stream_id + 1) // 2 - self._history.skipped_count

    def on_settings(self, payload: bytes) -> None:
        """Apply the peer's settings and acknowledge them."""
        self._settings_frames.charge(self.last_received_s)
        window_bytes = self.sender.initial_stream_window
        for identifier, value in settings.parse_settings(payload):
            if identifier == settings.INITIAL_WINDOW_SIZE:
                # Applied once, below: a frame can hold 2,730 values, and each would visit every
                # stream.
                window_bytes = value
            elif identifier == settings.MAX_FRAME_SIZE:
                self.sender.max_frame_bytes = min(value, MAX_FRAME_BYTES)
            elif identifier == settings.HEADER_TABLE_SIZE:
                self.encoder.set_peer_table_size(value)
        self.sender.resize_windows(window_bytes, self.streams.values())
        self.sender.send_control_frame(frames.encode_frame(frames.SETTINGS, frames.ACK, 0))
        self.send_queued_data()

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Acknowledge a PING frame. A peer that pings too often is disconnected.

        grpc-go sends ``BDP_PING`` whenever it receives data and has no such PING outstanding. A
        prompt acknowledgement would therefore add a round trip to every response and watch event.
        The client uses the PING only to size its receive window, so the acknowledgement is deferred
        until response data is queued, a full sample has been delivered, another PING
        arrives, or the owner calls ``acknowledge_deferred_ping``.
        """
        self._empty_frames.charge(self.last_received_s)
        if acknowledges:
            self._handler.on_ping_ack(payload)
            return
        self._pings.on_ping(self.last_received_s, streams=bool(self.streams))
        self.acknowledge_deferred_ping()
        if payload == BDP_PING and not self.sender.queued_bytes:
            self.has_deferred_ping, self._bdp_sample_bytes = True, 0
        else:
            self.sender.send_control_frame(frames.encode_ping(payload, acknowledges=True))

    def on_goaway(self, code: int) -> None:
        """Count the client's GOAWAY frame against the frame rate limit, and otherwise ignore it.

        The client's open streams are still served until it closes the connection.
        """
        self._empty_frames.charge(self.last_received_s)

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Increase a send window, and send the queued data that it allows."""
        # ``FrameRateLimiter.charge``, inlined because every call causes some of these frames.
        idle = self._empty_frames
        idle.tokens -= 1.0
        if idle.tokens < idle.depleted_below:
            idle.check(self.last_received_s)
        stream = self.streams.get(stream_id)
        if stream is not None:
            self.sender.increase_window(stream, increment)
        elif not stream_id:
            self.sender.connection_window += increment
            if self.sender.connection_window > frames.MAX_WINDOW_BYTES:
                raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
            self._bdp_sample_bytes += increment
            if self.has_deferred_ping and self._bdp_sample_bytes >= self._full_bdp_sample_bytes:
                self._full_bdp_sample_bytes = min(2 * self._full_bdp_sample_bytes, MAX_BDP_SAMPLE_BYTES)
                self.acknowledge_deferred_ping()
            elif self.sender.queued_bytes:
                self.acknowledge_deferred_ping()
        elif stream_id > self.last_stream_id or not stream_id & 1:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of an idle stream")
        if self.sender.ready_streams:
            self.send_queued_data()

    def on_ignored_frame(self) -> None:
        """Count a frame without effect, such as an unknown type, against the frame rate limit."""
        self._empty_frames.charge(self.last_received_s)

    def on_stream_error(self, violation: H2StreamError) -> None:
        """Reset a stream that violated the protocol, and count that against the limit on resets.

        A stream that was never opened cannot be reset (RFC 9113 section 6.4), so the error then
        ends the connection. No stream is reset twice.
        """
        if violation.stream_id > self.last_stream_id or not violation.stream_id & 1:
            raise H2ConnectionError(violation.code, f"on an idle stream: {violation.reason}")
        self._resets.on_wasted_stream(self._opened_streams, self.last_received_s)
        if self._history.was_reset(violation.stream_id):
            return
        stream = self.streams.get(violation.stream_id)
        if stream is not None:
            self.sender.discard_stream(stream)
            self.streams.pop(stream.id, None)
            self._handler.on_stream_reset(stream, violation.code)
        self._history.record_reset(violation.stream_id)
        self.sender.send_control_frame(frames.encode_rst_stream(violation.stream_id, violation.code))

    # --- streams ---

    def _trailers(self, stream: H2Stream, fields: HeaderFields, *, ended: bool) -> None:
        if stream.remote_ended:
            raise H2StreamError(stream.id, ErrorCode.STREAM_CLOSED, "HEADERS after END_STREAM")
        if not ended:
            raise H2StreamError(stream.id, ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM")
        try:
            self._heads.check_trailers(fields)
        except MalformedHeaders as error:
            raise H2StreamError(stream.id, ErrorCode.PROTOCOL_ERROR, str(error)) from None
        stream.check_content_length(ended=True)
        stream.remote_ended = True
        call: StreamHandler = stream.handler
        call.on_body(b"", ended=True)

    def _on_unknown_stream(self, stream_id: int, frame_type: str) -> None:
        """Handle a frame for a stream that is not open: idle, closed, or reset by this side."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"{frame_type} on an idle stream")
        if frame_type == "HEADERS" and self._history.was_skipped(stream_id):
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "stream ID out of order")
        if self._history.was_reset(stream_id):
            self._empty_frames.charge(self.last_received_s)  # it crossed our RST_STREAM
            return
        raise H2ConnectionError(ErrorCode.STREAM_CLOSED, f"{frame_type} on a closed stream")

    def _end_locally(self, stream: H2Stream) -> None:
        stream.local_ended = True
        if not stream.queue:
            self._close_stream(stream)

    def _close_stream(self, stream: H2Stream) -> None:
        """Remove a stream whose response has been sent.

        Send RST_STREAM if the client has not finished its request.
        """
        if not stream.local_ended or self.streams.pop(stream.id, None) is None:
            return
        stream.handler = None
        if not stream.remote_ended:
            self._history.record_reset(stream.id)
            self.sender.send_control_frame(frames.encode_rst_stream(stream.id, ErrorCode.NO_ERROR))

    def _replenish_window(self) -> None:
        """Reopen the connection's receive window for all data received so far (WINDOW_UPDATE).

        This does not wait for handlers to consume the data, because the per-stream windows limit
        buffering.
        """
        self._window += self._unacknowledged_bytes
        self.sender.send_control_frame(frames.encode_window_update(0, self._unacknowledged_bytes))
        self._unacknowledged_bytes = 0


class ClosedStreamHistory:
    """Remembers why recent HTTP/2 streams are not open, to handle late frames for them.

    It records the streams that this side reset, and the stream ids that the peer skipped.
    """

    __slots__ = ("_gaps", "_resets", "skipped_count")

    def __init__(self) -> None:
        self._resets: OrderedDict[int, None] = OrderedDict()
        self.skipped_count = 0
        self._gaps: deque[tuple[int, int]] = deque(maxlen=MAX_REMEMBERED_ID_GAPS)

    def record_skipped(self, first_id: int, next_id: int) -> None:
        """Record that the peer skipped the stream ids from ``first_id`` up to ``next_id``."""
        self._gaps.append((first_id, next_id))
        self.skipped_count += (next_id - first_id) // 2

    def was_skipped(self, stream_id: int) -> bool:
        """Return whether the peer used a higher stream id without ever using this one.

        HEADERS with such an id is a protocol error, not a frame on a closed stream (RFC 9113
        section 5.1.1).
        """
        return any(low <= stream_id < high for low, high in self._gaps)

    def record_reset(self, stream_id: int) -> None:
        """Record that this side sent RST_STREAM for the stream."""
        self._resets[stream_id] = None
        if len(self._resets) > MAX_REMEMBERED_RESETS:
            self._resets.popitem(last=False)

    def was_reset(self, stream_id: int) -> bool:
        """Return whether this side has sent RST_STREAM for the stream.

        The peer's frames may still arrive for it.
        """
        return stream_id in self._resets
