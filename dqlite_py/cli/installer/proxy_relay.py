"""Relays one of k3s's connections to the first member that accepts it."""

from __future__ import annotations

import encodings.idna  # noqa: F401 - needed to resolve a host, when an upgrade may have removed the file
import select
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

CONNECT_TIMEOUT_S: Final = 1.5  # a lost SYN is retransmitted after 1 s
CHUNK_BYTES: Final = 64 << 10
# A connection to a machine that lost power ends after this time, even if k3s is only waiting.
DEAD_PEER_TIMEOUT_S: Final = 10


def relay(client: socket.socket, urls: Sequence[str]) -> None:
    """Connect ``client`` to a member until either side closes, and close it. Blocks.

    The client reconnects after a failure.
    """
    with client, suppress(OSError), _connect(urls) as member:
        member.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        member.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_TIMEOUT_S // 2)
        member.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        member.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
        for side in (client, member):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            side.setblocking(False)
        _copy_both_ways(client, member)


def _connect(urls: Sequence[str]) -> socket.socket:
    for url in urls:
        host, _, port = url.partition("//")[2].rstrip("/").rpartition(":")
        with suppress(OSError, ValueError):
            return socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S)
    raise ConnectionError("no member accepts connections")


def _copy_both_ways(first: socket.socket, second: socket.socket) -> None:
    """Copy until a side closes. Each direction buffers one chunk, and does not wait for the other."""
    directions = (first, second), (second, first)
    unsent = {first: b"", second: b""}  # by destination
    while True:
        events = select.poll()
        for side, other in directions:
            if mask := (select.POLLOUT if unsent[side] else 0) | (0 if unsent[other] else select.POLLIN):
                events.register(side, mask)
        events.poll()
        for source, destination in directions:
            with suppress(BlockingIOError):
                chunk = unsent[destination] = unsent[destination] or source.recv(CHUNK_BYTES)
                if not chunk:
                    return
                unsent[destination] = chunk[destination.send(chunk) :]
