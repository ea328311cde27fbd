"""The Unix socket between the proxy for k3s and the local member.

The proxy sends one message for each connection that it has accepted, with the file descriptor. The
member sends the other voters' client URLs as a JSON list, at first and after each change. A proxy
outlives upgrades of its member, so a change of these messages needs a new address.
"""

from __future__ import annotations

import os
import socket
import struct

MAX_MESSAGE_BYTES = 64 << 10
_CREDENTIALS = struct.Struct("iII")  # Linux's struct ucred


def handoff_socket() -> socket.socket:
    """Return a new non-blocking socket for either side."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


def handoff_address(data_directory: str) -> str:
    """Return the address of a data directory's member. Raises OSError.

    It is in the abstract namespace, so it needs no disk space and leaves no file after a crash. It
    has no permissions either: both sides must check ``is_same_user``.
    """
    status = os.stat(data_directory)
    return f"\0dqlite-py/handoff/{status.st_dev}/{status.st_ino}"


def is_same_user(link: socket.socket) -> bool:
    """Return whether the other side of a connected Unix socket runs as this process's user."""
    _, user, _ = _CREDENTIALS.unpack(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())
