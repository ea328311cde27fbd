"""A minimal gRPC client that makes one call at a time on an HTTP/2 connection.

``GrpcClientConnection`` does no I/O; the SQL driver and the shell supply the socket. ``call_unary``
makes a call over asyncio, which a server uses to join a cluster. References: "gRPC over HTTP2" and
RFC 9113.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from struct import Struct
from typing import NamedTuple
from urllib.parse import unquote

from dqlite_py.lib.http.grpc.messages import MESSAGE_PREFIX, MessageAssembler, frame_message
from dqlite_py.lib.http.grpc.service import REASON_TRAILER, Code, GrpcError
from dqlite_py.lib.http.h2 import frames, settings
from dqlite_py.lib.http.h2.framer import FrameParser
from dqlite_py.lib.http.h2.frames import ErrorCode, H2ConnectionError, H2StreamError
from dqlite_py.lib.http.h2.hpack import HeaderBlockError, HeaderDecoder, HeaderEncoder, HeaderListTooLarge

Metadata = Sequence[tuple[str, str]]

HUNG_UP_MESSAGE = "the server closed the connection"
NOT_GRPC_MESSAGE = "the server does not speak gRPC"
MAX_MESSAGE_BYTES = 2**31 - 1
MAX_UNARY_RESPONSE_BYTES = 1 << 20
_READ_BYTES = 1 << 16
RECEIVE_WINDOW_BYTES = 1 << 20  # the most data in flight to a slow reader
CLIENT_PREFACE = (
    frames.PREFACE
    + frames.encode_settings([(settings.ENABLE_PUSH, 0), (settings.INITIAL_WINDOW_SIZE, RECEIVE_WINDOW_BYTES)])
    + frames.encode_window_update(0, RECEIVE_WINDOW_BYTES - frames.DEFAULT_WINDOW_BYTES)
)
# See gRPC over HTTP2, "Errors". Every other reset code maps to INTERNAL.
STATUS_BY_RESET_CODE = {
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
}


TRAILER_FLAGS = frames.END_HEADERS | frames.END_STREAM
_SMALL_REQUEST_BYTES = 2 * frames.DEFAULT_FRAME_BYTES
_HEAD = frames.FRAME_HEADER.format
_PREFIX = MESSAGE_PREFIX.format[1:]


class CachedResponseHeaders(NamedTuple):
    """The encoded headers and trailers of the last successful gRPC response.

    The client compares the next response with these bytes, and skips HTTP/2 parsing if they match.
    """

    headers: bytes
    trailers: bytes
    prefix_struct: Struct  # the HEADERS frame, the DATA frame header and the message prefix
    trailer_struct: Struct


def _prefix_struct(block: bytes) -> Struct:
    """Return a ``struct.Struct`` for the framing bytes before a unary gRPC message.

    The framing has three parts: a HEADERS frame with the encoded headers ``block``, the header of a
    DATA frame, and gRPC's length prefix.
    """
    return Struct(f"{_HEAD}{len(block)}s{_HEAD[1:]}{_PREFIX}")


class GrpcClientConnection:
    """The client side of a gRPC connection, without I/O. It runs one call at a time.

    Pass received bytes to ``feed``, read responses from ``messages``, and write the result of
    ``data_to_send`` to the socket. It implements ``FrameReceiver``.
    """

    def __init__(self, host: str, *, secure: bool, max_bytes: int = MAX_MESSAGE_BYTES) -> None:
        self.messages: deque[bytes] = deque()
        self.call_ended = True  # also before the first call
        self.is_reusable = True  # for another call
        self.close_reason = ""  # set when it is no longer reusable
        self.pending_frames = [CLIENT_PREFACE]  # encoded frames for the server
        self.unsent_request_bytes = bytearray()  # request bytes that wait for flow control
        self.was_reset = False  # the call ended with a stream error instead of a status
        # A small request waits for its response, and no ping has been sent since the last response. Servers
        # accept that ping at any time. Behind a large request, a slow link would delay it.
        self.may_ping_early = False
        self._max_bytes = max_bytes
        self._host = host.encode()
        self._scheme = b"https" if secure else b"http"
        self._last_call: tuple[str, Metadata] | None = None  # its path and metadata
        self._headers: tuple[tuple[bytes, bytes], ...] = ()  # of the last call
        self._block, self._prefix_struct = b"", _prefix_struct(b"")  # those headers, encoded
        self._encoder = HeaderEncoder()
        self._decoder = HeaderDecoder()
        self._framer = FrameParser(settings.H2Limits(), self)
        self._framer.feed(frames.PREFACE)  # the parser expects a client's preface first
        self._stream_id = -1
        self._window = self._initial_window = self._stream_window = frames.DEFAULT_WINDOW_BYTES
        self._half_closes = False
        self._failure: tuple[Code, str] | None = None
        self._consumed_bytes = 0
        self._unanswered_bytes = 0  # of requests, since the server last sent a part of a response
        self._blocks: list[bytes] = []  # header blocks of the current response
        self._template: CachedResponseHeaders | None = None  # from the last successful response

    # --- methods for the caller -------------------------------------------------------------------
    def start_call(self, path: str, metadata: Metadata) -> None:
        """Start a call. The previous call must have ended or been cancelled.

        No deadline is sent; a caller that stops waiting cancels the call or disconnects. The
        headers of a method are therefore always identical, and both sides can cache them.
        """
        self._stream_id += 2
        self._reset_call_state()
        if (path, metadata) != self._last_call:
            self._last_call = (path, metadata)
            self._headers = (
                (b":method", b"POST"),
                (b":scheme", self._scheme),
                (b":path", path.encode()),
                (b":authority", self._host),
                (b"content-type", b"application/grpc"),
                (b"te", b"trailers"),
                *((name.encode(), value.encode()) for name, value in metadata),
            )
            self._block = HeaderEncoder().encode(self._headers)
            self._prefix_struct = _prefix_struct(self._block)
        block, max_frame_bytes = self._encoder.encode(self._headers), frames.DEFAULT_FRAME_BYTES
        if len(block) <= max_frame_bytes:
            opens = frames.encode_frame(frames.HEADERS, frames.END_HEADERS, self._stream_id, block)
            self.pending_frames.append(opens)
        else:
            self.pending_frames += frames.encode_header_frames(
                block, self._stream_id, max_frame_bytes, end_stream=False
            )

    def _reset_call_state(self) -> None:
        """Clear the state of the previous call."""
        self._assembler: MessageAssembler | None = None
        self._fields: dict[bytes, bytes] = {}
        self._blocks = []
        self._stream_window = self._initial_window
        self.was_reset = False
        self.messages.clear()
        self.unsent_request_bytes.clear()
        self._failure, self.call_ended, self._half_closes = None, False, False

    def send(self, message: bytes, *, last: bool) -> None:
        """Send a request message.

        The part that flow control holds back follows as the window opens.
        """
        data = frame_message(message, gzip=False)
        self._half_closes = last
        sendable_bytes = min(frames.DEFAULT_FRAME_BYTES, self._window, self._stream_window)
        if self.unsent_request_bytes or len(data) > sendable_bytes or self.call_ended:
            self.unsent_request_bytes += data
            self._pump()
        else:
            self._send_chunk(data)

    def encode_call_with_cached_headers(self, path: str, metadata: Metadata, message: bytes) -> bytes:
        """Fast path: encode a complete unary call that has the same headers as the last call.

        Returns empty bytes if the fast path does not apply, for example because the headers differ
        or the request exceeds one frame or a flow-control window.

        The caller writes the bytes to the socket, and passes the reply to
        ``decode_fast_path_response``. If that method returns None, the caller passes the reply to
        ``feed``.
        """
        block, opening, flow_bytes = (self._block, self._prefix_struct, len(message) + MESSAGE_PREFIX.size)
        if (
            self._template is None
            or (path, metadata) != self._last_call
            or max(flow_bytes, len(block)) > frames.DEFAULT_FRAME_BYTES
            or flow_bytes > self._window
            or flow_bytes > self._initial_window
            or self.pending_frames
            or self._encoder.is_size_update_due
        ):
            return b""
        self._stream_id = stream_id = self._stream_id + 2
        self._window -= flow_bytes
        self._unanswered_bytes += flow_bytes
        self.may_ping_early = self._unanswered_bytes <= _SMALL_REQUEST_BYTES
        head = opening.pack(
            0, len(block), frames.HEADERS, frames.END_HEADERS, stream_id, block,
            0, flow_bytes, frames.DATA, frames.END_STREAM, stream_id,
            0, len(message),
        )  # fmt: skip
        return head + message

    def decode_fast_path_response(self, data: bytes) -> bytes | None:
        """Fast path: return the response message of a call that ``encode_call_with_cached_headers`` encoded.

        Returns None unless ``data`` is exactly one complete response with the same headers and
        trailers as the last successful one. The caller must then pass ``data`` to ``feed``.
        """
        response = None if self._template is None else self._match_template(data, self._template)
        if response is None:
            self._reset_call_state()
            self._half_closes = True
        return response

    @property
    def has_server_settings(self) -> bool:
        """Whether the server's first SETTINGS frame has arrived, which shows it is responsive."""
        return self._framer.has_peer_settings

    def cancel(self) -> None:
        """Cancel the current call. Frames that still arrive for it are ignored."""
        if not self.call_ended:
            self.call_ended = True
            self.pending_frames.append(frames.encode_rst_stream(self._stream_id, ErrorCode.CANCEL))

    def ping(self) -> None:
        """Queue a PING frame to check that the server is alive."""
        self._unanswered_bytes, self.may_ping_early = _SMALL_REQUEST_BYTES + 1, False
        self.pending_frames.append(frames.encode_ping(b"alive?  ", acknowledges=False))

    def data_to_send(self) -> bytes:
        """Return and clear the bytes that must be written to the socket."""
        output, self.pending_frames = self.pending_frames, []
        return b"".join(output)

    def feed(self, data: bytes) -> None:
        """Process received bytes. Empty ``data`` means that the server closed the connection."""
        try:
            if not data:
                raise GrpcError(Code.UNAVAILABLE, HUNG_UP_MESSAGE)
            self._framer.feed(data)
        except GrpcError as rpc_error:
            self._fail(rpc_error.code, rpc_error.text)
        except (H2ConnectionError, HeaderBlockError, HeaderListTooLarge) as error:
            self._fail(Code.UNAVAILABLE, f"{NOT_GRPC_MESSAGE}: {error}")

    def _match_template(self, data: bytes, template: CachedResponseHeaders) -> bytes | None:
        """Extract the gRPC message from ``data`` without parsing frames; None if impossible.

        ``data`` must be one complete response with the same header and trailer bytes as
        ``template``, an earlier successful response.
        """
        headers, trailers, opening, ending = template
        stream_id, block_cache = self._stream_id, self._decoder.block_cache
        begins, ends = opening.size, len(data) - ending.size
        length = ends - begins
        flow_bytes = length + MESSAGE_PREFIX.size
        if (
            not MESSAGE_PREFIX.size <= flow_bytes <= frames.DEFAULT_FRAME_BYTES
            or not data.startswith(
                opening.pack(
                    0, len(headers), frames.HEADERS, frames.END_HEADERS, stream_id, headers,
                    0, flow_bytes, frames.DATA, 0, stream_id,
                    0, length,
                )
            )
            or not data.endswith(
                ending.pack(0, len(trailers), frames.HEADERS, TRAILER_FLAGS, stream_id, trailers)
            )
            or self._framer.is_mid_frame
            or headers not in block_cache  # otherwise the HPACK table may have changed
            or trailers not in block_cache
        ):  # fmt: skip
            return None
        self._acknowledge_data(flow_bytes)
        return data[begins:ends]

    def raise_for_status(self) -> None:
        """Raise GrpcError unless the call, which must have ended, succeeded."""
        if self._failure is not None:
            raise GrpcError(*self._failure)
        status = self._fields.get(b"grpc-status", b"")
        if not status.isdigit():
            http_status = self._fields.get(b":status", b"none").decode("ascii", "replace")
            code = Code.UNAVAILABLE if http_status in {"429", "502", "503", "504"} else Code.UNKNOWN
            raise GrpcError(code, f"the response is not gRPC (HTTP status {http_status})")
        if int(status) != Code.OK:
            is_known = int(status) in Code.__members__.values()
            text = unquote(self._fields.get(b"grpc-message", b"").decode("ascii", "replace"))
            reason = self._fields.get(REASON_TRAILER, b"").decode("ascii", "replace")
            raise GrpcError(Code(int(status)) if is_known else Code.UNKNOWN, text, reason)
        if len(self._blocks) == 2:
            headers, trailers = self._blocks
            ending = Struct(f"{_HEAD}{len(trailers)}s")
            self._template = CachedResponseHeaders(headers, trailers, _prefix_struct(headers), ending)

    # --- frames from the server (``FrameReceiver``) -----------------------------------------------
    def on_data(self, stream_id: int, data: bytes, *, flow_bytes: int, ended: bool) -> None:
        """Process a chunk of the response body, and credit it to the flow-control window."""
        self._acknowledge_data(flow_bytes)
        if stream_id == self._stream_id and not self.call_ended:
            if self._assembler is None:
                self._assembler = MessageAssembler(self._max_bytes, gzip=False)
            self.messages += self._assembler.feed(data)
            self.call_ended = ended

    def on_headers(self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool) -> None:
        """Process the headers or trailers of a response."""
        del depends_on
        fields = self._decoder.decode(block)  # even for an old call, to keep HPACK in sync
        self._unanswered_bytes, self.may_ping_early = 0, False
        if stream_id == self._stream_id and not self.call_ended:
            self._blocks.append(block)
            self._fields.update(fields)
            self.call_ended = ended

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Ignore a PRIORITY frame."""

    def on_reset(self, stream_id: int, code: int) -> None:
        """Fail the current call if the server resets it before the response is complete."""
        if stream_id == self._stream_id and not self.call_ended:
            is_known = code in ErrorCode.__members__.values()
            self.was_reset = True
            status = STATUS_BY_RESET_CODE.get(ErrorCode(code), Code.INTERNAL) if is_known else Code.INTERNAL
            self._end(status, f"the server reset the stream ({code})")

    def on_settings(self, payload: bytes) -> None:
        """Apply the server's window and header table sizes, and acknowledge the SETTINGS frame."""
        for identifier, value in settings.parse_settings(payload):
            if identifier == settings.INITIAL_WINDOW_SIZE:
                self._stream_window += value - self._initial_window
                self._initial_window = value
            elif identifier == settings.HEADER_TABLE_SIZE:
                self._encoder.set_peer_table_size(value)
        self.pending_frames.append(frames.encode_frame(frames.SETTINGS, frames.ACK, 0))
        self._pump()

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Acknowledge a PING frame from the server."""
        if not acknowledges:
            self.pending_frames.append(frames.encode_ping(payload, acknowledges=True))

    def on_goaway(self, code: int) -> None:
        """Mark the connection as not reusable. The server may still finish the current call."""
        del code
        self.is_reusable, self.close_reason = False, "the server is shutting down"

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Increase a send window, and send the request data that was waiting for it."""
        if stream_id == 0:
            self._window += increment
        elif stream_id == self._stream_id:
            self._stream_window += increment
        self._pump()

    def on_ignored_frame(self) -> None:
        """Ignore a SETTINGS acknowledgement or a frame of unknown type."""

    def on_stream_error(self, violation: H2StreamError) -> None:
        """Fail the current call and the connection after an invalid frame on a stream."""
        self.was_reset = True
        self._fail(Code.INTERNAL, f"{NOT_GRPC_MESSAGE}: {violation}")

    # --- internals --------------------------------------------------------------------------------
    def _pump(self) -> None:
        while self.unsent_request_bytes and not self.call_ended:
            sendable_bytes = min(frames.DEFAULT_FRAME_BYTES, self._window, self._stream_window)
            if sendable_bytes <= 0:
                return
            chunk = bytes(self.unsent_request_bytes[:sendable_bytes])
            del self.unsent_request_bytes[:sendable_bytes]
            self._send_chunk(chunk)

    def _send_chunk(self, chunk: bytes) -> None:
        self._window -= len(chunk)
        self._unanswered_bytes += len(chunk)
        self.may_ping_early = self._unanswered_bytes <= _SMALL_REQUEST_BYTES
        self._stream_window -= len(chunk)
        flags = frames.END_STREAM if self._half_closes and not self.unsent_request_bytes else 0
        self.pending_frames.append(frames.encode_frame(frames.DATA, flags, self._stream_id, chunk))

    def _acknowledge_data(self, taken_bytes: int) -> None:
        """Count received data, and send WINDOW_UPDATE frames once half of the window is used."""
        self._unanswered_bytes, self.may_ping_early = 0, False
        self._consumed_bytes += taken_bytes
        if self._consumed_bytes >= RECEIVE_WINDOW_BYTES // 2:
            self.pending_frames.append(frames.encode_window_update(0, self._consumed_bytes))
            if not self.call_ended:
                self.pending_frames.append(frames.encode_window_update(self._stream_id, self._consumed_bytes))
            self._consumed_bytes = 0

    def _fail(self, code: Code, detail: str) -> None:
        """Mark the connection as unusable, and fail the current call if there is one."""
        self.is_reusable, self.close_reason = False, detail
        if not self.call_ended:
            self._end(code, detail)

    def _end(self, code: Code, detail: str) -> None:
        self._failure, self.call_ended = (code, detail), True


async def call_unary(host: str, port: int, path: str, request: bytes, tls: ssl.SSLContext | None = None) -> bytes:
    """Make one unary gRPC call on a new connection and return the response.

    Cancel the task to give up.

    Servers use this for the few calls they make themselves, such as joining a cluster, because
    grpcio would cost them 10 MB of memory. Raises GrpcError with the server's status, or with
    UNAVAILABLE if the server hangs up, resets the call or does not speak gRPC. Raises OSError if
    the server is unreachable.
    """
    name = None if tls is None else host
    exchange = GrpcClientConnection(f"{host}:{port}", secure=bool(tls), max_bytes=MAX_UNARY_RESPONSE_BYTES)
    exchange.start_call(path, ())
    exchange.send(request, last=True)
    reader, writer = await asyncio.open_connection(host, port, ssl=tls, server_hostname=name)
    try:
        while not exchange.call_ended:
            writer.write(exchange.data_to_send())
            data = await reader.read(_READ_BYTES)
            if not data and not exchange.is_reusable:
                raise GrpcError(Code.UNAVAILABLE, exchange.close_reason)
            exchange.feed(data)
        exchange.raise_for_status()
    except GrpcError as rpc_error:
        code = Code.UNAVAILABLE if exchange.was_reset else rpc_error.code
        raise GrpcError(code, rpc_error.text) from None
    finally:
        writer.transport.abort()  # a server need not respond to TLS's close_notify
        with suppress(OSError):
            await writer.wait_closed()
    if len(exchange.messages) != 1:
        raise GrpcError(Code.INTERNAL, f"expected one response message, but received {len(exchange.messages)}")
    return exchange.messages[0]
