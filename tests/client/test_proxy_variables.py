"""Clients connect to members directly, ignoring proxy environment variables."""

from __future__ import annotations

import os
import sys

import pytest

from harness.ports import free_ports
from harness.processes import Cluster, run

pytestmark = pytest.mark.process

NAMES = ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy")
BLOCKING = "import dqlite_py; dqlite_py.connect('dqlite://{}/proxied?create=true&timeout_s=20')"
ASYNCIO = """
import asyncio, dqlite_py
async def main():
    async with dqlite_py.aconnect('dqlite://{}/proxied?create=true&timeout_s=20'): pass
asyncio.run(main())
"""


@pytest.mark.parametrize("client", ["command line", "blocking driver", "asyncio driver"])
def test_proxy_variables_are_ignored(shared_cluster: Cluster, client: str) -> None:
    nobody = f"http://127.0.0.1:{next(free_ports())}"
    environ = {name: value for name, value in os.environ.items() if name.lower() != "no_proxy"}
    environ |= {one: nobody for name in NAMES for one in (name, name.upper())}
    address = shared_cluster.members[0].address.client
    command = {
        "command line": ["-m", "dqlite_py", "status", "--endpoints", address],
        "blocking driver": ["-c", BLOCKING.format(address)],
        "asyncio driver": ["-c", ASYNCIO.format(address)],
    }[client]
    done = run([sys.executable, *command], env=environ)
    assert done.returncode == 0, done.stdout + done.stderr
