"""A minimal blocking gRPC client that counts the bytes of large responses without keeping them.

Receiving a gigabyte therefore costs it no memory and very little CPU time, whichever server sends
it.
"""

from __future__ import annotations

import socket
import struct
from types import TracebackType
from typing import NamedTuple, Self

from bench.failures import CannotMeasure
from bench.wire import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER_BYTES,
    GOAWAY,
    HEADERS,
    PING,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    client_preface,
    frame,
    header_block,
    with_grpc_prefix,
)

READ_BYTES = 1 << 20
MAX_KEPT_BYTES = 1 << 16
WINDOW_UPDATE_BYTES = 1 << 26  # send a WINDOW_UPDATE after receiving this much
PREFIX_BYTES = 5


class ResponseSummary(NamedTuple):
    """The size and message count of a response, and its first message if the response is small."""

    size_bytes: int
    messages: int
    first_message: bytes


class BlockingGrpcClient:
    """One HTTP/2 connection to a member, with one call at a time. It is not thread-safe."""

    def __init__(self, endpoint: str, timeout_s: float) -> None:
        host, port = endpoint.rsplit(":", 1)
        self._endpoint = endpoint
        self._socket = socket.create_connection((host, int(port)), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb", READ_BYTES)
        self._next_stream = 1
        self._unacknowledged_bytes = 0
        self._socket.sendall(client_preface())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._reader.close()
        self._socket.close()

    def call(self, path: str, request: bytes) -> ResponseSummary:
        """Send a small request and read the complete response, unary or streaming.

        Raises CannotMeasure if the server returns an error or a truncated message.
        """
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        head = frame(HEADERS, END_HEADERS, stream, header_block(path, self._endpoint))
        self._socket.sendall(head + frame(DATA, END_STREAM, stream, with_grpc_prefix(request)))
        size_bytes, messages, missing_bytes = 0, 0, 0
        kept = bytearray()
        while True:
            kind, flags, payload = self._read_frame()
            if kind == DATA:
                size_bytes += len(payload)
                if len(kept) < MAX_KEPT_BYTES:
                    kept += payload
                messages, missing_bytes = _count_messages(payload, messages, missing_bytes)
            if kind in (RST_STREAM, GOAWAY) or (kind in (DATA, HEADERS) and flags & END_STREAM):
                break
        if not messages or missing_bytes or kind != HEADERS:
            raise CannotMeasure(f"{path}: an error after {size_bytes} bytes")
        return ResponseSummary(size_bytes, messages, bytes(kept[PREFIX_BYTES:]))

    def _read_frame(self) -> tuple[int, int, bytes]:
        """Read the next frame, and send any acknowledgement or window update that it requires."""
        head = self._reader.read(FRAME_HEADER_BYTES)
        if len(head) < FRAME_HEADER_BYTES:
            raise CannotMeasure(f"{self._endpoint} closed the connection")
        kind, flags = head[3], head[4]
        payload = self._reader.read(int.from_bytes(head[:3], "big"))
        if kind == DATA:
            self._unacknowledged_bytes += len(payload)
            if self._unacknowledged_bytes >= WINDOW_UPDATE_BYTES:
                more = struct.pack(">I", self._unacknowledged_bytes)
                stream = int.from_bytes(head[5:], "big")
                windows = [frame(WINDOW_UPDATE, 0, which, more) for which in (0, stream)]
                self._socket.sendall(b"".join(windows))
                self._unacknowledged_bytes = 0
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self._socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        return kind, flags, payload


def _count_messages(payload: bytes, messages: int, missing_bytes: int) -> tuple[int, int]:
    """Return the updated message count, and the bytes still missing from the last message.

    A length prefix that is split across frames is not supported; the measured servers never send
    one.
    """
    at = missing_bytes
    while at < len(payload):
        if len(payload) - at < PREFIX_BYTES:
            raise CannotMeasure("the prefix of a message arrived in two frames")
        messages += 1
        at += PREFIX_BYTES + int.from_bytes(payload[at + 1 : at + PREFIX_BYTES], "big")
    return messages, at - len(payload)
