"""A minimal gRPC client that makes one call at a time on an HTTP/2 connection.

``GrpcClientConnection`` does no I/O; the SQL driver and the shell supply the socket. ``call_unary``
adds an asyncio connection for a server that joins. References: "gRPC over HTTP2" and RFC 9113.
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

from dqlite_py.http.grpc.messages import PREFIX, Assembler, framed
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.http.h2 import frames, settings
from dqlite_py.http.h2.framer import Framer
from dqlite_py.http.h2.frames import ConnectionBroken, ErrorCode, StreamBroken
from dqlite_py.http.h2.hpack import (
    HeaderBlockError,
    HeaderDecoder,
    HeaderEncoder,
    HeaderListTooLarge,
)

Metadata = Sequence[tuple[str, str]]

HUNG_UP = "the server hung up"
NO_GRPC = "the server does not speak gRPC"
MESSAGE_MAX_BYTES = 2**31 - 1
UNARY_RESPONSE_MAX_BYTES = 1 << 20
_READ_BYTES = 1 << 16
WINDOW_BYTES = 1 << 20  # the most data in flight to a slow reader
GREETING = (
    frames.PREFACE
    + frames.settings([(settings.ENABLE_PUSH, 0), (settings.INITIAL_WINDOW_SIZE, WINDOW_BYTES)])
    + frames.window_update(0, WINDOW_BYTES - frames.DEFAULT_WINDOW_BYTES)
)
# See gRPC over HTTP2, "Errors". Every other reset code maps to INTERNAL.
RESETS = {
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
}


LAST = frames.END_HEADERS | frames.END_STREAM
_HEAD = frames.HEAD.format
_PREFIX = PREFIX.format[1:]


class Ended(NamedTuple):
    """The header blocks of a successful response, used to recognize the next response cheaply."""

    headers: bytes
    trailers: bytes
    fields: dict[bytes, bytes]
    opening: Struct  # the HEADERS frame, the DATA frame header and the message prefix
    ending: Struct


def _opening(block: bytes) -> Struct:
    """Return a Struct for HEADERS with ``block``, a DATA frame header and a message prefix."""
    return Struct(f"{_HEAD}{len(block)}s{_HEAD[1:]}{_PREFIX}")


class Exchange:
    """The client side of a gRPC connection, without I/O. It runs one call at a time.

    Pass received bytes to ``feed``, read responses from ``messages``, and write the result of
    ``data_to_send`` to the socket. It implements ``FrameReceiver``.
    """

    def __init__(self, host: str, *, secure: bool, max_bytes: int = MESSAGE_MAX_BYTES) -> None:
        self.messages: deque[bytes] = deque()
        self.ended = True  # also before the first call
        self.usable = True  # for another call
        self.why_not = ""  # set when it is no longer reusable
        self.output = [GREETING]  # encoded frames for the server
        self.unsent = bytearray()  # request bytes that wait for flow control
        self.was_reset = False  # the call ended with a stream error instead of a status
        self._max_bytes = max_bytes
        self._host = host.encode()
        self._scheme = b"https" if secure else b"http"
        self._asked: tuple[str, Metadata] | None = None  # its path and metadata
        self._head: tuple[tuple[bytes, bytes], ...] = ()  # of the last call
        self._block, self._opening = b"", _opening(b"")  # those headers, encoded
        self._encoder = HeaderEncoder()
        self._decoder = HeaderDecoder()
        self._framer = Framer(settings.H2Limits(), self)
        self._framer.feed(frames.PREFACE)  # the parser expects a client's preface first
        self._stream_id = -1
        self._window = self._first_window = self._stream_window = frames.DEFAULT_WINDOW_BYTES
        self._half_closes = False
        self._failure: tuple[Code, str] | None = None
        self._consumed_bytes = 0
        self._blocks: list[bytes] = []  # header blocks of the current response
        self._usual: Ended | None = None  # from the last successful response

    # --- methods for the caller -------------------------------------------------------------------
    def begin(self, path: str, metadata: Metadata) -> None:
        """Start a call. The previous call must have ended or been cancelled.

        No deadline is sent; a caller that stops waiting cancels the call or disconnects. The
        headers of a method are therefore always identical, and both sides can cache them.
        """
        self._stream_id += 2
        self._open()
        if (path, metadata) != self._asked:
            self._asked = (path, metadata)
            self._head = (
                (b":method", b"POST"),
                (b":scheme", self._scheme),
                (b":path", path.encode()),
                (b":authority", self._host),
                (b"content-type", b"application/grpc"),
                (b"te", b"trailers"),
                *((name.encode(), value.encode()) for name, value in metadata),
            )
            self._block = HeaderEncoder().encode(self._head)
            self._opening = _opening(self._block)
        block, most = self._encoder.encode(self._head), frames.DEFAULT_FRAME_BYTES
        if len(block) <= most:
            opens = frames.frame(frames.HEADERS, frames.END_HEADERS, self._stream_id, block)
            self.output.append(opens)
        else:
            self.output += frames.header_frames(block, self._stream_id, most, end_stream=False)

    def _open(self) -> None:
        """Clear the state of the previous call."""
        self._assembler: Assembler | None = None
        self._fields: dict[bytes, bytes] = {}
        self._blocks = []
        self._stream_window = self._first_window
        self.was_reset = False
        self.messages.clear()
        self.unsent.clear()
        self._failure, self.ended, self._half_closes = None, False, False

    def send(self, message: bytes, *, last: bool) -> None:
        """Send a request message.

        The part that flow control holds back follows as the window opens.
        """
        data = framed(message, gzip=False)
        self._half_closes = last
        room = min(frames.DEFAULT_FRAME_BYTES, self._window, self._stream_window)
        if self.unsent or len(data) > room or self.ended:
            self.unsent += data
            self._pump()
        else:
            self._send_piece(data)

    def repeat(self, path: str, metadata: Metadata, message: bytes) -> bytes:
        """Fast path: return the encoded unary call if its headers equal the last call's.

        Returns empty bytes if they differ or the request does not fit one frame and the windows.
        Pass the received bytes to ``decode_repeated_response``, and to ``feed`` if that returns
        None.
        """
        block, opening, counted = self._block, self._opening, len(message) + PREFIX.size
        if (
            self._usual is None
            or (path, metadata) != self._asked
            or max(counted, len(block)) > frames.DEFAULT_FRAME_BYTES
            or counted > self._window
            or counted > self._first_window
            or self.output
            or self._encoder.update_due
        ):
            return b""
        self._stream_id = stream_id = self._stream_id + 2
        self._window -= counted
        head = opening.pack(
            0, len(block), frames.HEADERS, frames.END_HEADERS, stream_id, block,
            0, counted, frames.DATA, frames.END_STREAM, stream_id,
            0, len(message),
        )  # fmt: skip
        return head + message

    def repeated(self, data: bytes) -> bytes | None:
        """Return a repeated call's response if ``data`` is exactly that response, else None."""
        answer = None if self._usual is None else self._message_of(data, self._usual)
        if answer is None:
            self._open()
            self._half_closes = True
        return answer

    @property
    def is_greeted(self) -> bool:
        """Whether the server's first SETTINGS frame has arrived, which shows it is responsive."""
        return self._framer.settled

    def cancel(self) -> None:
        """Cancel the current call. Frames that still arrive for it are ignored."""
        if not self.ended:
            self.ended = True
            self.output.append(frames.rst_stream(self._stream_id, ErrorCode.CANCEL))

    def ping(self) -> None:
        """Queue a PING frame to check that the server is alive."""
        self.output.append(frames.ping(b"alive?  ", acknowledges=False))

    def take(self) -> bytes:
        """Return and clear the bytes that must be written to the socket."""
        output, self.output = self.output, []
        return b"".join(output)

    def feed(self, data: bytes) -> None:
        """Process received bytes. Empty ``data`` means that the server closed the connection."""
        if self._usual is not None and self._take_whole(data, self._usual):
            return
        try:
            if not data:
                raise Refused(Code.UNAVAILABLE, HUNG_UP)
            self._framer.feed(data)
        except Refused as refused:
            self._fail(refused.code, refused.text)
        except (ConnectionBroken, HeaderBlockError, HeaderListTooLarge) as error:
            self._fail(Code.UNAVAILABLE, f"{NO_GRPC}: {error}")

    def _take_whole(self, data: bytes, usual: Ended) -> bool:
        """Accept a response that matches the template without parsing it; return success.

        When client and server alternate on a CPU, their code is rarely in the CPU caches, so each
        skipped step saves much more than a microbenchmark suggests.
        """
        if self.ended or self._fields:
            return False
        self.ended = True  # first, because an ended call needs no window update
        message = self._message_of(data, usual)
        if message is None:
            self.ended = False
            return False
        self.messages.append(message)
        self._fields = usual.fields
        return True

    def _message_of(self, data: bytes, usual: Ended) -> bytes | None:
        """Return the message if ``data`` is one complete response that matches the template."""
        headers, trailers, _, opening, ending = usual
        stream_id, known = self._stream_id, self._decoder.known
        begins, ends = opening.size, len(data) - ending.size
        length = ends - begins
        counted = length + PREFIX.size
        if (
            not PREFIX.size <= counted <= frames.DEFAULT_FRAME_BYTES
            or not data.startswith(
                opening.pack(
                    0, len(headers), frames.HEADERS, frames.END_HEADERS, stream_id, headers,
                    0, counted, frames.DATA, 0, stream_id,
                    0, length,
                )
            )
            or not data.endswith(
                ending.pack(0, len(trailers), frames.HEADERS, LAST, stream_id, trailers)
            )
            or self._framer.mid_frame
            or headers not in known  # otherwise the HPACK table may have changed
            or trailers not in known
        ):  # fmt: skip
            return None
        self._count(counted)
        return data[begins:ends]

    def check(self) -> None:
        """Raise GrpcError unless the call, which must have ended, succeeded."""
        if self._failure is not None:
            raise Refused(*self._failure)
        if self._usual is not None and self._fields is self._usual.fields:
            return
        status = self._fields.get(b"grpc-status", b"")
        if not status.isdigit():
            http_status = self._fields.get(b":status", b"none").decode("ascii", "replace")
            code = Code.UNAVAILABLE if http_status in {"429", "502", "503", "504"} else Code.UNKNOWN
            raise Refused(code, f"no answer of gRPC's, HTTP status {http_status}")
        if int(status) != Code.OK:
            known = int(status) in Code.__members__.values()
            text = unquote(self._fields.get(b"grpc-message", b"").decode("ascii", "replace"))
            raise Refused(Code(int(status)) if known else Code.UNKNOWN, text)
        if len(self._blocks) == 2:
            headers, trailers = self._blocks
            ending = Struct(f"{_HEAD}{len(trailers)}s")
            self._usual = Ended(headers, trailers, self._fields, _opening(headers), ending)

    # --- frames from the server (``FrameReceiver``) -----------------------------------------------
    def on_data(self, stream_id: int, data: bytes, *, counted: int, ended: bool) -> None:
        """Process a chunk of the response body, and return its size to the flow-control window."""
        self._count(counted)
        if stream_id == self._stream_id and not self.ended:
            if self._assembler is None:
                self._assembler = Assembler(self._max_bytes, gzip=False)
            self.messages += self._assembler.feed(data)
            self.ended = ended

    def on_fields(
        self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool
    ) -> None:
        """Process the headers or trailers of a response."""
        del depends_on
        fields = self._decoder.decode(block)  # even for an old call, to keep HPACK in sync
        if stream_id == self._stream_id and not self.ended:
            self._blocks.append(block)
            self._fields.update(fields)
            self.ended = ended

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Ignore a PRIORITY frame."""

    def on_reset(self, stream_id: int, code: int) -> None:
        """Fail the current call if the server resets it before the response is complete."""
        if stream_id == self._stream_id and not self.ended:
            known = code in ErrorCode.__members__.values()
            self.was_reset = True
            status = RESETS.get(ErrorCode(code), Code.INTERNAL) if known else Code.INTERNAL
            self._end(status, f"the server gave the call up ({code})")

    def on_settings(self, payload: bytes) -> None:
        """Apply the server's window and header table sizes, and acknowledge the SETTINGS frame."""
        for identifier, value in settings.parse(payload):
            if identifier == settings.INITIAL_WINDOW_SIZE:
                self._stream_window += value - self._first_window
                self._first_window = value
            elif identifier == settings.HEADER_TABLE_SIZE:
                self._encoder.peer_table_size(value)
        self.output.append(frames.frame(frames.SETTINGS, frames.ACK, 0))
        self._pump()

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Acknowledge a PING frame from the server."""
        if not acknowledges:
            self.output.append(frames.ping(payload, acknowledges=True))

    def on_goaway(self, code: int) -> None:
        """Mark the connection as not reusable. The server may still finish the current call."""
        del code
        self.usable, self.why_not = False, "the server leaves"

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Increase a send window, and send the request data that was waiting for it."""
        if stream_id == 0:
            self._window += increment
        elif stream_id == self._stream_id:
            self._stream_window += increment
        self._pump()

    def on_nothing(self) -> None:
        """Ignore a SETTINGS acknowledgement or a frame of unknown type."""

    def on_broken_stream(self, broken: StreamBroken) -> None:
        """Fail the current call and the connection after an invalid frame on a stream."""
        self.was_reset = True
        self._fail(Code.INTERNAL, f"{NO_GRPC}: {broken}")

    # --- internals --------------------------------------------------------------------------------
    def _pump(self) -> None:
        while self.unsent and not self.ended:
            room = min(frames.DEFAULT_FRAME_BYTES, self._window, self._stream_window)
            if room <= 0:
                return
            piece = bytes(self.unsent[:room])
            del self.unsent[:room]
            self._send_piece(piece)

    def _send_piece(self, piece: bytes) -> None:
        self._window -= len(piece)
        self._stream_window -= len(piece)
        flags = frames.END_STREAM if self._half_closes and not self.unsent else 0
        self.output.append(frames.frame(frames.DATA, flags, self._stream_id, piece))

    def _count(self, taken_bytes: int) -> None:
        """Count received data, and send WINDOW_UPDATE frames once half of the window is used."""
        self._consumed_bytes += taken_bytes
        if self._consumed_bytes >= WINDOW_BYTES // 2:
            self.output.append(frames.window_update(0, self._consumed_bytes))
            if not self.ended:
                self.output.append(frames.window_update(self._stream_id, self._consumed_bytes))
            self._consumed_bytes = 0

    def _fail(self, code: Code, detail: str) -> None:
        """Mark the connection as unusable, and fail the current call if there is one."""
        self.usable, self.why_not = False, detail
        if not self.ended:
            self._end(code, detail)

    def _end(self, code: Code, detail: str) -> None:
        self._failure, self.ended = (code, detail), True


async def call_unary(
    host: str, port: int, path: str, request: bytes, tls: ssl.SSLContext | None = None
) -> bytes:
    """Make one unary call on a new connection and return the response; cancel it to give up.

    Servers use this for the few calls they make themselves, such as joining, because grpcio would
    cost them 10 MB of memory. Raises Refused with the server's status, or with UNAVAILABLE if the
    server hangs up, resets the call or does not speak gRPC. Raises OSError if it is unreachable.
    """
    name = None if tls is None else host
    exchange = Exchange(f"{host}:{port}", secure=bool(tls), max_bytes=UNARY_RESPONSE_MAX_BYTES)
    exchange.begin(path, ())
    exchange.send(request, last=True)
    reader, writer = await asyncio.open_connection(host, port, ssl=tls, server_hostname=name)
    try:
        while not exchange.ended:
            writer.write(exchange.take())
            data = await reader.read(_READ_BYTES)
            if not data and not exchange.usable:
                raise Refused(Code.UNAVAILABLE, exchange.why_not)
            exchange.feed(data)
        exchange.check()
    except Refused as refused:
        code = Code.UNAVAILABLE if exchange.was_reset else refused.code
        raise Refused(code, refused.text) from None
    finally:
        writer.transport.abort()  # a server need not respond to TLS's close_notify
        with suppress(OSError):
            await writer.wait_closed()
    if len(exchange.messages) != 1:
        raise Refused(Code.INTERNAL, f"{len(exchange.messages)} messages for one request")
    return exchange.messages[0]
