"""HTTP/2 frame types, flags and error codes, and functions that encode frames (RFC 9113)."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA = 0x0
HEADERS = 0x1
PRIORITY = 0x2
RST_STREAM = 0x3
SETTINGS = 0x4
PUSH_PROMISE = 0x5
PING = 0x6
GOAWAY = 0x7
WINDOW_UPDATE = 0x8
CONTINUATION = 0x9

END_STREAM = 0x1
ACK = 0x1
END_HEADERS = 0x4
PADDED = 0x8
PRIORITY_FLAG = 0x20

FRAME_HEADER_BYTES = 9
STREAM_ID_MASK = 0x7FFFFFFF
MAX_WINDOW_BYTES = 2**31 - 1
DEFAULT_WINDOW_BYTES = 65_535
DEFAULT_FRAME_BYTES = 16_384  # the largest payload unless SETTINGS_MAX_FRAME_SIZE says more
MAX_FRAME_SIZE_LIMIT = 2**24 - 1

# length (24 bits, as a byte and a short), type, flags, stream id
FRAME_HEADER = struct.Struct(">BHBBL")
UINT32 = struct.Struct(">L")
SETTING_ENTRY = struct.Struct(">HL")

_pack = FRAME_HEADER.pack


class ErrorCode(IntEnum):
    """The error codes of RST_STREAM and GOAWAY frames (RFC 9113 section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


class H2ConnectionError(Exception):
    """An HTTP/2 connection error. The peer is sent GOAWAY with ``code`` and ``reason``."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(f"{code.name}: {reason}")
        self.code = code
        self.reason = reason


class H2StreamError(Exception):
    """An HTTP/2 stream error. The stream is reset with ``code``, and other streams continue."""

    def __init__(self, stream_id: int, code: ErrorCode, reason: str) -> None:
        super().__init__(f"stream {stream_id}: {code.name}: {reason}")
        self.stream_id = stream_id
        self.code = code
        self.reason = reason


def encode_frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return an encoded frame. ``payload`` must not exceed the peer's maximum frame size."""
    length = len(payload)
    return _pack(length >> 16, length & 0xFFFF, kind, flags, stream_id) + payload


def encode_header_frames(block: bytes, stream_id: int, max_frame_bytes: int, *, end_stream: bool) -> Iterator[bytes]:
    """Yield a header block as one HEADERS frame and as many CONTINUATION frames as it needs.

    No other frame may be sent between them (RFC 9113 section 6.10).
    """
    kind, flags = HEADERS, END_STREAM if end_stream else 0
    for start in range(0, len(block) or 1, max_frame_bytes):
        fragment = block[start : start + max_frame_bytes]
        last = END_HEADERS if start + max_frame_bytes >= len(block) else 0
        yield encode_frame(kind, flags | last, stream_id, fragment)
        kind, flags = CONTINUATION, 0


def encode_settings(values: Iterable[tuple[int, int]]) -> bytes:
    """Return a SETTINGS frame of (identifier, value) pairs."""
    return encode_frame(SETTINGS, 0, 0, b"".join(SETTING_ENTRY.pack(*pair) for pair in values))


def encode_window_update(stream_id: int, increment_bytes: int) -> bytes:
    """Return a WINDOW_UPDATE frame; stream 0 is the connection."""
    return encode_frame(WINDOW_UPDATE, 0, stream_id, UINT32.pack(increment_bytes))


def encode_rst_stream(stream_id: int, code: int) -> bytes:
    """Return an RST_STREAM frame."""
    return encode_frame(RST_STREAM, 0, stream_id, UINT32.pack(code))


def encode_goaway(last_stream_id: int, code: int, reason: bytes) -> bytes:
    """Return a GOAWAY frame with ``reason`` as its debug data."""
    return encode_frame(GOAWAY, 0, 0, UINT32.pack(last_stream_id) + UINT32.pack(code) + reason)


def encode_ping(payload: bytes, *, acknowledges: bool) -> bytes:
    """Return a PING frame; ``payload`` must be eight bytes long."""
    return encode_frame(PING, ACK if acknowledges else 0, 0, payload)
