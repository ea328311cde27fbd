"""The protocol between the proxy for k3s and the members.

The local member has a Unix socket. The proxy sends it the descriptor of each accepted connection,
and keeps a copy, so that it can end the connections of a frozen member. Closing one copy does not
end a connection, so both sides use ``shut_down``. The member first sends the descriptors that it
has from an earlier proxy, and then a ``Report`` at short intervals.

Other members respond with a ``Report`` to a POST request for ``REPORT_PATH`` on their client port.
The request's body is a JSON list with the source ports of the connections that they should drain.

A proxy outlives upgrades of the members, so an incompatible change needs a new address and path.
"""

from __future__ import annotations

import json
import os
import socket
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

MAX_MESSAGE_BYTES = 64 << 10
MAX_DESCRIPTORS = 250  # in one message; Linux allows 253
CONNECTIONS_MESSAGE = b"c"  # it carries descriptors
REPORT_PATH = "/dqlite-py/proxy-report"
REPORT_INTERVAL_S = 0.25
URGENT_REPORT_INTERVAL_S = 0.1  # while the member in use cannot serve
_CREDENTIALS = struct.Struct("iII")  # Linux's struct ucred


class Report(NamedTuple):
    """A member's readiness, and the client URLs of its cluster's voters if it knows them."""

    problem: str  # why the member cannot serve, or ""
    cluster_id: int = 0
    own_urls: Sequence[str] = ()
    other_urls: Sequence[str] = ()

    @classmethod
    def of(cls, problem: str, cluster_id: int, member_id: int, voters: Mapping[int, Sequence[str]]) -> Report:
        """Return the report of a member. ``voters`` has the client URLs by member id."""
        usable = {voter: [url for url in urls if url.startswith("https://")] for voter, urls in voters.items()}
        own_urls = usable.pop(member_id, [])
        return cls(problem, cluster_id, own_urls, [url for urls in usable.values() for url in urls])

    def encode(self) -> bytes:
        """Return the message to send."""
        return json.dumps(self._asdict()).encode()

    @classmethod
    @lru_cache(maxsize=1)  # a healthy member repeats its report
    def decode(cls, message: bytes) -> Report:
        """Parse a message, and ignore unknown fields. Raises ValueError."""
        try:
            fields = json.loads(message)
            return cls(*(fields[name] for name in cls._fields))
        except (LookupError, TypeError) as error:
            raise ValueError("the message is not a member's report") from error


def shut_down(connection: socket.socket) -> None:
    """End a connection for all processes and threads that have a descriptor of it."""
    with suppress(OSError):  # it has ended already
        connection.shutdown(socket.SHUT_RDWR)


def handoff_socket() -> socket.socket:
    """Return a new non-blocking socket for either side."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


def handoff_address(data_directory: str) -> str:
    """Return the address of a data directory's member. Raises OSError.

    It is in the abstract namespace, so it needs no disk space and leaves no file after a crash. It
    has no permissions either: both sides must check ``is_same_user``.
    """
    status = os.stat(data_directory)
    return f"\0dqlite-py/handoff-2/{status.st_dev}/{status.st_ino}"


def is_same_user(link: socket.socket) -> bool:
    """Return whether the other side of a connected Unix socket runs as this process's user."""
    _, user = peer_process_and_user(link)
    return user == os.geteuid()


def peer_process_and_user(link: socket.socket) -> tuple[int, int]:
    """Return the process id and the user id of the other side of a connected Unix socket."""
    pid, user, _ = _CREDENTIALS.unpack(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return pid, user
