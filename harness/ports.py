"""Free loopback ports that outgoing connections do not take.

A server that is killed and restarted must find its port still free, so ports are picked below the
range from which the kernel gives ports to outgoing connections. The demo and ``jepsen`` pick theirs
from lower ranges, because tests run them beside these servers.
"""

from __future__ import annotations

import os
import random
import socket
from collections import deque
from collections.abc import Iterator

LOWEST_PORT = 20_000
HIGHEST_PORT = 32_000
RECENT_PORTS: deque[int] = deque(maxlen=1000)
"""Ports recently given to this process's servers, which may not be listening yet."""


def free_ports(lowest: int = LOWEST_PORT, highest: int = HIGHEST_PORT) -> Iterator[int]:
    """Yield distinct ports of 127.0.0.1 that were free a moment ago.

    Concurrent users whose servers may stop listening for a while need separate ranges.
    ``KIT_PORTS=LOWEST-HIGHEST`` replaces the range of all calls in a process.
    """
    if reserved := os.environ.get("KIT_PORTS"):
        lowest, highest = map(int, reserved.split("-"))
    # Each process of the test runner gets its own range, because a port looks free until its
    # server has started.
    shard, shards = map(int, os.environ.get("KIT_SHARD", "0/1").split("/"))
    share = (highest - lowest) // shards
    lowest += shard * share
    candidates = list(range(lowest, lowest + share))
    random.SystemRandom().shuffle(candidates)
    for port in candidates:
        if port in RECENT_PORTS:
            continue
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        RECENT_PORTS.append(port)
        yield port
