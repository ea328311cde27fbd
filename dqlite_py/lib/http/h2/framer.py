"""The HTTP/2 frame parser: checks sizes, padding and frame order (RFC 9113 sections 4 and 6).

The parser knows nothing about stream states; those belong to its ``FrameReceiver``.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Protocol

from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2.frames import (
    DEFAULT_FRAME_BYTES,
    FRAME_HEADER_BYTES,
    STREAM_ID_MASK,
    ErrorCode,
    H2ConnectionError,
    H2StreamError,
)
from dqlite_py.lib.http.h2.settings import H2Limits

_unpack_header = Struct(">BHHL").unpack_from  # like ``frames.FRAME_HEADER``, with the type and flags as one number
_COMPLETE_HEADERS = frames.HEADERS << 8 | frames.END_HEADERS
_FINAL_DATA = frames.DATA << 8 | frames.END_STREAM


class FrameReceiver(Protocol):
    """Receives well-formed frames in order. May raise H2StreamError or H2ConnectionError."""

    def on_data(self, stream_id: int, data: bytes, *, flow_bytes: int, ended: bool) -> None:
        """Process a DATA frame.

        ``data`` is the payload without padding. ``flow_bytes`` includes the padding, and counts for
        flow control.
        """

    def on_headers(self, stream_id: int, block: bytes, *, depends_on: int | None, ended: bool) -> None:
        """Process a complete header block: a HEADERS frame joined with its CONTINUATION frames."""

    def on_priority(self, stream_id: int, depends_on: int) -> None:
        """Process a PRIORITY frame.

        The parser has validated only its format (RFC 9113 section 5.3.2).
        """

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

    def on_ignored_frame(self) -> None:
        """Called for a SETTINGS ACK or a frame of unknown type (RFC 9113 section 5.5)."""

    def on_stream_error(self, violation: H2StreamError) -> None:
        """Handle a stream error that the parser or another method of this receiver raised."""


class _PartialHeaderBlock:
    """A header block that still waits for CONTINUATION frames."""

    __slots__ = ("depends_on", "ended", "parts", "size_bytes", "stream_id")

    def __init__(self, stream_id: int, part: bytes, depends_on: int | None, *, ended: bool) -> None:
        self.stream_id = stream_id
        self.parts = [part]
        self.size_bytes = len(part)
        self.depends_on = depends_on
        self.ended = ended


class FrameParser:
    """Splits a peer's bytes into HTTP/2 frames, validates each, and passes it to a receiver."""

    __slots__ = (
        "_block",
        "_buffer",
        "_has_preface",
        "_limits",
        "_readers",
        "_receiver",
        "has_peer_settings",
        "is_mid_frame",
        "made_progress",
        "missing_bytes",
    )

    def __init__(self, limits: H2Limits, receiver: FrameReceiver) -> None:
        self._limits = limits
        self._receiver = receiver
        self._buffer = b""
        self._has_preface = False
        self._block: _PartialHeaderBlock | None = None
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
        self.has_peer_settings = False  # the first SETTINGS frame has arrived
        self.made_progress = False  # the last input completed a frame, and any header block
        self.missing_bytes = 0  # of the incomplete frame, if its length is known
        self.is_mid_frame = False  # a frame or header block is incomplete

    def break_cycles(self) -> None:
        """Drop the parser's reference cycles, so that it is freed without the garbage collector.

        The parser must not be used afterwards.
        """
        del self._readers, self._receiver

    def feed(self, data: bytes) -> None:
        """Process every complete frame; raise H2ConnectionError at the first connection error."""
        if self._buffer:
            data = self._buffer + data
        begin = 0
        if not self._has_preface:
            if not self._check_preface(data):
                self._buffer, self.is_mid_frame = data, True
                return
            begin, self._has_preface = len(frames.PREFACE), True
        start, size, self.missing_bytes = begin, len(data), 0
        while (payload_at := start + FRAME_HEADER_BYTES) <= size:
            length_high, length, kind_and_flags, stream_id = _unpack_header(data, start)
            if length_high or length > DEFAULT_FRAME_BYTES:
                raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too large")
            if (end := payload_at + length) > size:
                self.missing_bytes = end - size
                break
            start, payload = end, data[payload_at:end]
            stream_id &= STREAM_ID_MASK
            if self._block is not None or not self.has_peer_settings:
                self._check_frame_order(kind_and_flags >> 8, kind_and_flags & 0xFF, stream_id)
            try:
                # The most common frames come first; they need no further checks here.
                if kind_and_flags == _COMPLETE_HEADERS and stream_id & 1:
                    self._receiver.on_headers(stream_id, payload, depends_on=None, ended=False)
                elif kind_and_flags == _FINAL_DATA and stream_id:
                    self._receiver.on_data(stream_id, payload, flow_bytes=length, ended=True)
                elif (kind := kind_and_flags >> 8) < len(self._readers):
                    self._readers[kind](kind_and_flags & 0xFF, stream_id, payload)
                else:
                    self._receiver.on_ignored_frame()
            except H2StreamError as violation:
                self._receiver.on_stream_error(violation)
        self._buffer = data[start:] if start < size else b""
        self.made_progress = start > begin and self._block is None
        self.is_mid_frame = start < size or self._block is not None

    def _check_preface(self, data: bytes) -> bool:
        """Return whether the preface is complete; raise H2ConnectionError if it is wrong."""
        length = min(len(data), len(frames.PREFACE))
        if data[:length] != frames.PREFACE[:length]:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "not an HTTP/2 connection preface")
        return length == len(frames.PREFACE)

    def _check_frame_order(self, kind: int, flags: int, stream_id: int) -> None:
        if not self.has_peer_settings:
            if kind != frames.SETTINGS or flags & frames.ACK:
                raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            self.has_peer_settings = True
        block = self._block
        if block is not None and (kind != frames.CONTINUATION or stream_id != block.stream_id):
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")

    def _data(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        flow_bytes = len(payload)
        if flags & frames.PADDED:
            payload = _strip_padding(payload)
        ended = bool(flags & frames.END_STREAM)
        self._receiver.on_data(stream_id, payload, flow_bytes=flow_bytes, ended=ended)

    def _headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id & 1:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "HEADERS on a server's stream")
        if flags & frames.PADDED:
            payload = _strip_padding(payload)
        depends_on: int | None = None
        if flags & frames.PRIORITY_FLAG:
            if len(payload) < 5:
                raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its priority")
            depends_on = _read_stream_id(payload)
            payload = payload[5:]
        ended = bool(flags & frames.END_STREAM)
        if flags & frames.END_HEADERS:
            self._receiver.on_headers(stream_id, payload, depends_on=depends_on, ended=ended)
        else:
            self._block = _PartialHeaderBlock(stream_id, payload, depends_on, ended=ended)
            self._check_block(self._block)

    def _continuation(self, flags: int, _stream_id: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        block.parts.append(payload)
        block.size_bytes += len(payload)
        self._check_block(block)
        if flags & frames.END_HEADERS:
            self._block = None
            self._receiver.on_headers(
                block.stream_id, b"".join(block.parts), depends_on=block.depends_on, ended=block.ended
            )

    def _check_block(self, block: _PartialHeaderBlock) -> None:
        limits = self._limits
        if len(block.parts) > 1 + limits.max_continuations:
            raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many CONTINUATION frames")
        if block.size_bytes > limits.max_header_block_bytes:
            raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "a header block is too large")

    def _priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            raise H2StreamError(stream_id, ErrorCode.FRAME_SIZE_ERROR, "PRIORITY with an invalid length")
        self._receiver.on_priority(stream_id, _read_stream_id(payload))

    def _rst_stream(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on stream 0")
        if len(payload) != 4:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM with an invalid length")
        self._receiver.on_reset(stream_id, frames.UINT32.unpack(payload)[0])

    def _settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & frames.ACK:
            if payload:
                raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS ACK with a payload")
            self._receiver.on_ignored_frame()
            return
        self._receiver.on_settings(payload)

    def _push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a client cannot push")

    def _ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "PING with an invalid length")
        self._receiver.on_ping(payload, acknowledges=bool(flags & frames.ACK))

    def _goaway(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY with an invalid length")
        self._receiver.on_goaway(frames.UINT32.unpack_from(payload, 4)[0])

    def _window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE with an invalid length")
        increment = frames.UINT32.unpack(payload)[0] & STREAM_ID_MASK
        if not increment:
            reason = "WINDOW_UPDATE with an increment of 0"
            if not stream_id:
                raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, reason)
            raise H2StreamError(stream_id, ErrorCode.PROTOCOL_ERROR, reason)
        self._receiver.on_window_update(stream_id, increment)


def _read_stream_id(payload: bytes) -> int:
    """Return the stream id at the start of a payload."""
    number: int = frames.UINT32.unpack_from(payload)[0] & STREAM_ID_MASK
    return number


def _strip_padding(payload: bytes) -> bytes:
    """Return a payload without its padding (RFC 9113 sections 6.1 and 6.2)."""
    if not payload:
        raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "a padded frame without a length")
    end = len(payload) - payload[0]
    if end < 1:
        raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "padding as long as the frame")
    return payload[1:end]
