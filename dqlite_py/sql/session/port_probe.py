"""Identification of the protocol on a port that a client could not use.

This module performs no I/O. The caller sends a greeting on a new connection, and passes the first reply.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from enum import Enum, auto

from dqlite_py.lib.http.grpc.client import CLIENT_PREFACE
from dqlite_py.lib.http.h2 import frames

# A peer handshake from a member of no cluster. A peer port responds to it with a rejection.
PEER_HANDSHAKE_PROBE = b"\0\0\0\x4a\x99\xaedqlite-py peer" + bytes(5)
PEER_HANDSHAKE_PROBE += b"\xc4\x20" + bytes(32) + b"\xc4\x10" + bytes(16) + b"\0"
PEER_REJECTION_PREFIX = b"\x92\xa8rejected"
TLS_RECORD_TYPES = {b"\x15", b"\x16"}  # an alert, a handshake


class PortProtocol(Enum):
    """A protocol that a server's port may speak. The other two can run inside TLS."""

    TLS = auto()
    HTTP2 = auto()
    PEER = auto()


def greeting_for(protocol: PortProtocol, server_name: str | None = None) -> bytes:
    """Return bytes to which a port replies if it speaks ``protocol``. Only TLS sends ``server_name``."""
    if protocol is PortProtocol.HTTP2:
        return CLIENT_PREFACE
    if protocol is PortProtocol.PEER:
        return PEER_HANDSHAKE_PROBE
    hello, context = ssl.MemoryBIO(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=server_name).do_handshake()
    return hello.read()


def protocol_of_reply(reply: bytes) -> PortProtocol | None:
    """Return the protocol of a port's first reply, or None if the reply is empty or unknown."""
    if reply[:1] in TLS_RECORD_TYPES:
        return PortProtocol.TLS
    if reply[4:].startswith(PEER_REJECTION_PREFIX):
        return PortProtocol.PEER
    # An HTTP/2 server begins with a SETTINGS frame. Source: RFC 9113 section 3.4.
    return PortProtocol.HTTP2 if reply[3:4] == bytes((frames.SETTINGS,)) else None
