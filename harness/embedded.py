"""Members that are embedded in this process, on free loopback ports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import dqlite_py
from harness.ports import free_ports

PORTS = free_ports()


def url() -> str:
    """Return a URL with a free port."""
    return f"http://127.0.0.1:{next(PORTS)}"


def node(directory: Path, name: str = "n1", **more: Any) -> dqlite_py.Node:
    """Return a member that is not started yet; ``more`` are arguments of Node.

    The election timeout is not set, because only the default grows on a busy machine.
    """
    return dqlite_py.Node(
        str(directory / name),
        name=name,
        listen_client_urls=url(),
        listen_peer_urls=url(),
        token="secret",
        flags={"heartbeat-interval": 50, **more.pop("flags", {})},
        **more,
    )
