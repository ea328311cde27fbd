"""A blocking gRPC client that sends many small unary calls in one write, so that the server batches them."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from itertools import count
from typing import Final

from google.protobuf.message import Message

from bench import wire

_TIMEOUT_S: Final = 60.0
_MESSAGE_PREFIX_BYTES: Final = 5


class BatchClient:
    """One connection for calls of one method. A batch must fit into the server's flow-control window."""

    def __init__(self, address: str, path: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), _TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.sendall(wire.client_preface())
        self._input = self._socket.makefile("rb")
        self._headers = wire.header_block(path, address)
        self._stream_ids = count(1, 2)
        self._open_calls = 0

    def send(self, requests: Iterable[Message]) -> None:
        """Start one call for each request."""
        frames = []
        for request in requests:
            stream, body = next(self._stream_ids), wire.with_grpc_prefix(request.SerializeToString())
            frames.append(wire.frame(wire.HEADERS, wire.END_HEADERS, stream, self._headers))
            frames.append(wire.frame(wire.DATA, wire.END_STREAM, stream, body))
            self._open_calls += 1
        self._socket.sendall(b"".join(frames))

    def receive(self) -> list[bytes]:
        """Return the responses of all open calls, in the order of their requests. Raises ConnectionError."""
        responses: dict[int, bytes] = {}
        while self._open_calls:
            head = self._input.read(wire.FRAME_HEADER_BYTES)
            if len(head) < wire.FRAME_HEADER_BYTES:
                raise ConnectionError("the server closed the connection")
            kind, flags, stream = head[3], head[4], int.from_bytes(head[5:])
            payload = self._input.read(int.from_bytes(head[:3]))
            if kind == wire.DATA:
                responses[stream] = responses.get(stream, b"") + payload
            elif kind == wire.SETTINGS and not flags & wire.ACK:
                self._socket.sendall(wire.frame(wire.SETTINGS, wire.ACK, 0, b""))
            elif kind == wire.RST_STREAM or (kind == wire.HEADERS and flags & wire.END_STREAM):
                if stream not in responses:
                    raise ConnectionError(f"a call failed: {payload!r}")
                self._open_calls -= 1
        return [responses[stream][_MESSAGE_PREFIX_BYTES:] for stream in sorted(responses)]

    def close(self) -> None:
        self._input.close()
        self._socket.close()
