"""Servers whose command lines differ only in the name."""

from __future__ import annotations

import shutil
from collections.abc import Sequence

from harness.processes import ServerProcess
from harness.products import Address, Dqlite

WITHIN_S = 120.0  # a start takes a second, but up to a minute on a busy machine


def listed(everyone: Sequence[Address], scheme: str = "http") -> str:
    return ",".join(f"{one.name}={scheme}://127.0.0.1:{one.peer_port}" for one in everyone)


class BootstrappingDqlite(Dqlite):
    """Servers that bootstrap from ``--initial-cluster``, as etcd's do."""

    starts_together = True


def bring_up(*servers: ServerProcess, command: list[str] | None = None) -> None:
    """Start servers at the same time, and wait until all are voters and serve clients."""
    for server in servers:
        server.start(wait=False, command=command)
    for server in servers:
        server.wait_ready(WITHIN_S)


def refusal_of(server: ServerProcess) -> str:
    """Wait for a server to refuse its start, and return its one-line message."""
    assert server.wait_exit(WITHIN_S) == 1
    lines = server.log().decode().splitlines()
    assert "Traceback" not in "".join(lines)
    assert lines[-1].startswith("dqlite-py: ")
    return lines[-1]


def lose_disk(server: ServerProcess) -> None:
    server.kill()
    shutil.rmtree(server.address.data_dir)
