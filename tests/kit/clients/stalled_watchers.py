"""Watch streams of clients that stop reading, by a closed window or an unread socket."""

from __future__ import annotations

import select
import socket
import time
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients import raw_h2 as h2

WATCH = b"/etcdserverpb.Watch/Watch"
TIMEOUT_S = 60.0
READ_BYTES = 1 << 18
PREFIX_BYTES = 5


class StalledWatchers:
    """Several watch streams on one connection, each with one watcher.

    The watch ids differ, so that no two streams can share the bytes of a response.
    """

    def __init__(self, port: int, create: dict[str, Any], ids: range) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self._rest = b""
        self._bodies = {1 + 2 * number: b"" for number in range(len(ids))}
        self.responses: dict[int, list[Any]] = {stream: [] for stream in self._bodies}
        self.ended = 0
        block = h2.block(h2.request_fields(WATCH))
        out = [h2.PREFACE, h2.settings()]
        for stream, watch_id in zip(self._bodies, ids, strict=True):
            request = rpc.WatchCreateRequest(watch_id=watch_id, **create)
            message = rpc.WatchRequest(create_request=request).SerializeToString()
            out += [h2.headers(stream, block), h2.data(stream, h2.message(message))]
        self._socket.sendall(b"".join(out))

    def close(self) -> None:
        self._socket.close()

    def wait_created(self) -> None:
        """Read until each stream has its first response.

        The connection's window is kept open meanwhile, because the history for the first streams
        could fill it before the server has read the other requests.
        """
        deadline = time.monotonic() + TIMEOUT_S
        while not all(self.responses.values()):
            assert time.monotonic() < deadline, "not every watcher was created"
            data = self._socket.recv(READ_BYTES)
            assert data, "the server ended the connection"
            self._socket.sendall(h2.window_update(0, len(data)))
            self._take(data)

    def swallow(self) -> None:
        """Read the available input without reopening any window."""
        while select.select([self._socket], [], [], 0)[0]:
            data = self._socket.recv(READ_BYTES)
            self._take(data)
            if not data:
                return

    def read_on(self, revision: int) -> list[Any]:
        """Open the window of the first stream again; return its responses up to ``revision``."""
        deadline = time.monotonic() + TIMEOUT_S
        first = next(iter(self._bodies))
        received = self.responses[first]
        room = READ_BYTES
        while last_of(received) < revision:
            assert time.monotonic() < deadline, f"{revision} not reached: {last_of(received)}"
            if room >= READ_BYTES:
                self._socket.sendall(h2.window_update(0, room) + h2.window_update(first, room))
                room = 0
            data = self._socket.recv(READ_BYTES)
            room += len(data)
            self._take(data)
        return received

    def _take(self, data: bytes) -> None:
        frames, self._rest = h2.parse(self._rest + data)
        self.ended += not data
        for frame in frames:
            if frame.kind == h2.DATA:
                self._body(frame.stream_id, frame.payload)
            else:
                self.ended += frame.kind in {h2.GOAWAY, h2.RST_STREAM}

    def _body(self, stream: int, payload: bytes) -> None:
        body = self._bodies[stream] + payload
        while len(body) >= PREFIX_BYTES:
            end = PREFIX_BYTES + int.from_bytes(body[1:PREFIX_BYTES], "big")
            if len(body) < end:
                break
            self.responses[stream].append(rpc.WatchResponse.FromString(body[PREFIX_BYTES:end]))
            body = body[end:]
        self._bodies[stream] = body


def last_of(responses: list[Any]) -> int:
    """Return the revision of the last event in ``responses``, or 0."""
    return next((r.events[-1].kv.mod_revision for r in reversed(responses) if r.events), 0)


def revisions_of(responses: list[Any]) -> list[int]:
    """Return the revisions of all events, in the order in which they came."""
    return [event.kv.mod_revision for response in responses for event in response.events]
