"""The HTTP/2 frame parser: checks sizes, padding and frame order (RFC 9113 sections 4 and 6).

The parser knows nothing about stream states; those belong to its ``FrameReceiver``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from dqlite_py.http.h2 import frames
from dqlite_py.http.h2.frames import ConnectionBroken, ErrorCode, StreamBroken
from dqlite_py.http.h2.settings import H2Limits


class FrameReceiver(Protocol):
    """Receives well-formed frames in order. May raise H2StreamError or H2ConnectionError."""

    def on_data(self, stream_id: int, data: bytes, *, counted: int, ended: bool) -> None:
        """Process a DATA frame.

        ``data`` excludes padding; ``flow_bytes`` is its size for flow control.
        """

    def on_fields(
        self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool
    ) -> None:
        """Process a complete header block: a HEADERS frame joined with its CONTINUATION frames."""

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Process a PRIORITY frame, checked only for its format (RFC 9113 section 5.3.2)."""

    def on_reset(self, stream_id: int, code: int) -> None:
        """Process an RST_STREAM frame."""

    def on_settings(self, payload: bytes) -> None:
        """Process a SETTINGS frame that is not an acknowledgement."""

    def on_ping(self, payload: bytes, *, acknowledges: bool) -> None:
        """Process a PING frame or its acknowledgement."""

    def on_goaway(self, code: int) -> None:
        """Process a GOAWAY frame."""

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Process a WINDOW_UPDATE frame; stream 0 means the connection."""

    def on_nothing(self) -> None:
        """Called for a SETTINGS ACK or a frame of unknown type (RFC 9113 section 5.5)."""

    def on_broken_stream(self, broken: StreamBroken) -> None:
        """Handle a stream error that the parser or another method of this receiver raised."""


class _Block:
    """A header block that still waits for CONTINUATION frames."""

    __slots__ = ("depends_on", "ended", "parts", "size_bytes", "stream_id")

    def __init__(self, stream_id: int, part: bytes, depends_on: int | None, *, ended: bool) -> None:
        self.stream_id = stream_id
        self.parts = [part]
        self.size_bytes = len(part)
        self.depends_on = depends_on
        self.ended = ended


class Framer:
    """Splits a peer's bytes into HTTP/2 frames, validates each, and passes it to a receiver."""

    __slots__ = (
        "_begun",
        "_block",
        "_limits",
        "_readers",
        "_receiver",
        "_rest",
        "got_on",
        "mid_frame",
        "settled",
    )

    def __init__(self, limits: H2Limits, receiver: FrameReceiver) -> None:
        self._limits = limits
        self._receiver = receiver
        self._rest = b""
        self._begun = False
        self._block: _Block | None = None
        self._readers: tuple[Callable[[int, int, bytes], None], ...] = (
            self._data,
            self._headers,
            self._priority,
            self._rst_stream,
            self._settings,
            self._push_promise,
            self._ping,
            self._goaway,
            self._window_update,
            self._continuation,
        )
        self.settled = False  # the first SETTINGS frame has arrived
        self.got_on = False  # the last input completed a frame, and any header block
        self.mid_frame = False  # a frame or header block is incomplete

    def release(self) -> None:
        """Break the reference cycles. The parser must not be fed afterwards."""
        del self._readers, self._receiver

    def feed(self, data: bytes) -> None:
        """Process every complete frame; raise H2ConnectionError at the first connection error."""
        if self._rest:
            data = self._rest + data
        if not self._begun and not self._check_preface(data):
            self._rest, self.mid_frame = data, True
            return
        begin = start = 0 if self._begun else len(frames.PREFACE)
        self._begun = True
        unpack, size, readers = frames.HEAD.unpack_from, len(data), self._readers
        receiver = self._receiver
        while size - start >= frames.HEADER_BYTES:
            high, low, kind, flags, stream_id = unpack(data, start)
            length = high << 16 | low
            if length > frames.DEFAULT_FRAME_BYTES:
                raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "a frame is too large")
            payload_at = start + frames.HEADER_BYTES
            if payload_at + length > size:
                break
            start = payload_at + length
            stream_id &= frames.STREAM_ID_MASK
            if self._block is not None or not self.settled:
                self._check_turn(kind, flags, stream_id)
            payload = data[payload_at:start]
            try:
                # The most common frames come first; they need no further checks here.
                if kind == frames.HEADERS and flags == frames.END_HEADERS and stream_id & 1:
                    receiver.on_fields(stream_id, payload, depends_on=None, ended=False)
                elif kind == frames.DATA and flags == frames.END_STREAM and stream_id:
                    receiver.on_data(stream_id, payload, counted=length, ended=True)
                elif kind < len(readers):
                    readers[kind](flags, stream_id, payload)
                else:
                    receiver.on_nothing()
            except StreamBroken as broken:
                self._receiver.on_broken_stream(broken)
        self._rest = data[start:]
        self.got_on = start > begin and self._block is None
        self.mid_frame = bool(self._rest) or self._block is not None

    def _check_preface(self, data: bytes) -> bool:
        """Return whether the preface is complete; raise H2ConnectionError if it is wrong."""
        known = min(len(data), len(frames.PREFACE))
        if data[:known] != frames.PREFACE[:known]:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "not an HTTP/2 connection preface")
        return known == len(frames.PREFACE)

    def _check_turn(self, kind: int, flags: int, stream_id: int) -> None:
        if not self.settled:
            if kind != frames.SETTINGS or flags & frames.ACK:
                raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            self.settled = True
        block = self._block
        if block is not None and (kind != frames.CONTINUATION or stream_id != block.stream_id):
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")

    def _data(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        counted = len(payload)
        if flags & frames.PADDED:
            payload = _unpadded(payload)
        ended = bool(flags & frames.END_STREAM)
        self._receiver.on_data(stream_id, payload, counted=counted, ended=ended)

    def _headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "HEADERS on a server's stream")
        if flags & frames.PADDED:
            payload = _unpadded(payload)
        depends_on: int | None = None
        if flags & frames.WITH_PRIORITY:
            if len(payload) < 5:
                raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its priority")
            depends_on = _stream_named(payload)
            payload = payload[5:]
        ended = bool(flags & frames.END_STREAM)
        if flags & frames.END_HEADERS:
            self._receiver.on_fields(stream_id, payload, depends_on=depends_on, ended=ended)
        else:
            self._block = _Block(stream_id, payload, depends_on, ended=ended)
            self._check_block(self._block)

    def _continuation(self, flags: int, _stream_id: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        block.parts.append(payload)
        block.size_bytes += len(payload)
        self._check_block(block)
        if flags & frames.END_HEADERS:
            self._block = None
            self._receiver.on_fields(
                block.stream_id,
                b"".join(block.parts),
                depends_on=block.depends_on,
                ended=block.ended,
            )

    def _check_block(self, block: _Block) -> None:
        limits = self._limits
        if len(block.parts) > 1 + limits.max_continuations:
            raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, "too many CONTINUATION frames")
        if block.size_bytes > limits.header_block_bytes:
            raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, "a header block is too large")

    def _priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            raise StreamBroken(stream_id, ErrorCode.FRAME_SIZE_ERROR, "PRIORITY of a broken size")
        self._receiver.on_priority(stream_id, _stream_named(payload))

    def _rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on stream 0")
        if len(payload) != 4:
            raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM of a broken size")
        self._receiver.on_reset(stream_id, frames.UINT32.unpack(payload)[0])

    def _settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & frames.ACK:
            if payload:
                raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS ACK with a payload")
            self._receiver.on_nothing()
            return
        self._receiver.on_settings(payload)

    def _push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "a client cannot push")

    def _ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "PING of a broken size")
        self._receiver.on_ping(payload, acknowledges=bool(flags & frames.ACK))

    def _goaway(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY of a broken size")
        self._receiver.on_goaway(frames.UINT32.unpack_from(payload, 4)[0])

    def _window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE of a broken size")
        increment = frames.UINT32.unpack(payload)[0] & frames.STREAM_ID_MASK
        if not increment:
            reason = "WINDOW_UPDATE of nothing"
            if not stream_id:
                raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, reason)
            raise StreamBroken(stream_id, ErrorCode.PROTOCOL_ERROR, reason)
        self._receiver.on_window_update(stream_id, increment)


def _stream_named(payload: bytes) -> int:
    """Return the stream id at the start of a payload."""
    number: int = frames.UINT32.unpack_from(payload)[0] & frames.STREAM_ID_MASK
    return number


def _unpadded(payload: bytes) -> bytes:
    """Return a payload without its padding (RFC 9113 sections 6.1 and 6.2)."""
    if not payload:
        raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "a padded frame without a length")
    end = len(payload) - payload[0]
    if end < 1:
        raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "padding as long as the frame")
    return payload[1:end]
