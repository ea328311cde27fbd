"""Connections to the peer port from non-members cause at most a line in the log."""

from __future__ import annotations

import re
import socket

import pytest

from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite

pytestmark = pytest.mark.process

TIMES = 20
BUSY_MACHINE = re.compile(b"this server is overloaded|the disk is slow|applying log entries took too long")


def visit(member: ServerProcess, words: bytes) -> None:
    """Connect, send bytes and wait for the server to close; with no bytes, close first."""
    with socket.create_connection(("127.0.0.1", member.address.real_peer_port), 60.0) as stream:
        if words:
            stream.sendall(words)
            assert stream.recv(1) == b""


def test_port_checks_are_not_logged_and_garbage_once_per_burst() -> None:
    with Cluster(Dqlite(), 1) as cluster:
        (member,) = cluster.members
        member.start()
        before = member.log().count(b"\n")
        for _ in range(TIMES):
            visit(member, b"")
            visit(member, b"GET / HTTP/1.1\r\n\r\n")
        visit(member, b"\0\0\0\1\1")
        eventually(lambda: b"not a msgpack array" in member.log(), "the last stranger is logged")
        new = [line for line in member.log().splitlines()[before:] if not BUSY_MACHINE.search(line)]
        assert [b"peer rejected" in line for line in new] == [True, True], new
