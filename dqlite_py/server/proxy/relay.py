"""Relays one of k3s's connections to the first member that accepts it."""

from __future__ import annotations

import encodings.idna  # noqa: F401 - needed to resolve a host, when an upgrade may have removed the file
import select
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from dqlite_py.lib.system.handoff import shut_down

CONNECT_TIMEOUT_S: Final = 1.5  # a lost SYN is retransmitted after 1 s
CHUNK_BYTES: Final = 64 << 10
# A connection to a machine that lost power ends after this time, even if k3s is only waiting.
DEAD_PEER_TIMEOUT_S: Final = 10


def connect(url: str) -> socket.socket:
    """Return a connection to a member, whose operations time out. Raises OSError and ValueError."""
    host, _, port = url.partition("//")[2].rstrip("/").rpartition(":")
    member = socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S)
    member.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    member.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    member.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_TIMEOUT_S // 2)
    member.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    member.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
    return member


class Relay:
    """One relayed connection. It owns ``client``, and ``run`` needs a thread of its own."""

    def __init__(self, client: socket.socket, urls: Sequence[str]) -> None:
        self._client = client
        self._urls = urls
        self._closing = threading.Lock()  # a closed descriptor's number may belong to another connection
        self.url = urls[0]
        self.source_port = 0  # by which the member knows the connection
        self.opened_at_s = self.active_at_s = time.monotonic()
        self.received_at_s = 0.0  # when the member last sent data
        self.draining_since_s: float | None = None
        self.is_finished = False

    def run(self) -> None:
        """Connect the client to a member until either side closes. Blocks."""
        try:
            with suppress(OSError), self._connect() as member:  # the client reconnects after a failure
                self.source_port = member.getsockname()[1]
                self._client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._client.setblocking(False)
                member.setblocking(False)
                self._copy_both_ways(self._client, member)
        finally:
            with self._closing:
                self._client.close()
            self.is_finished = True

    def disconnect(self) -> None:
        """End the connection from another thread."""
        with self._closing:
            shut_down(self._client)

    def _connect(self) -> socket.socket:
        for url in self._urls:
            self.url = url
            with suppress(OSError, ValueError):
                return connect(url)
        raise ConnectionError("no member accepts connections")

    def _copy_both_ways(self, client: socket.socket, member: socket.socket) -> None:
        """Copy until a side closes. Each direction buffers one chunk, and does not wait for the other."""
        directions = (client, member), (member, client)
        unsent = {client: b"", member: b""}  # by destination
        while True:
            events = select.poll()
            for side, other in directions:
                mask = (select.POLLOUT if unsent[side] else 0) | (0 if unsent[other] else select.POLLIN)
                if mask or side is client:
                    events.register(side, mask)
            if dict(events.poll()).get(client.fileno(), 0) & select.POLLHUP:
                return
            self.active_at_s = time.monotonic()
            for source, destination in directions:
                with suppress(BlockingIOError):
                    if not (chunk := unsent[destination]):
                        if not (chunk := source.recv(CHUNK_BYTES)):
                            return
                        unsent[destination] = chunk
                        if source is member:
                            self.received_at_s = self.active_at_s
                    unsent[destination] = chunk[destination.send(chunk) :]
