"""The proxy between members controls a connection even while it is still connecting to the target."""

from __future__ import annotations

import gc
import os
import socket
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.proxy import PeerProxy

TIMEOUT_S = 10.0
SYN_SENT = "02"


def is_connecting_to(port: int) -> bool:
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return any(row[2:4] == [f"0100007F:{port:04X}", SYN_SENT] for row in rows)


@pytest.mark.parametrize("action", ["cut", "close"])
def test_a_connection_to_a_target_with_a_full_backlog_can_be_ended(action: str) -> None:
    with ExitStack() as stack:
        target = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(target.getsockname()))  # it fills the backlog
        real_port = target.getsockname()[1]
        with socket.create_server(("127.0.0.1", 0)) as unused:
            address = unused.getsockname()
        with closing(PeerProxy(lambda: {"n1": os.getpid()})) as proxy:
            proxy.add("n2", address[1], real_port)
            client = stack.enter_context(socket.create_connection(address, TIMEOUT_S))
            eventually(lambda: is_connecting_to(real_port), "the proxy connects to the target")
            if action == "cut":
                proxy.cut("n1", "n2")
                assert client.recv(1) == b""
        assert client.recv(1) == b""
    del proxy
    gc.collect()  # an unclosed stream would fail the test with a ResourceWarning
