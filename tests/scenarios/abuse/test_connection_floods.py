"""Neither a mistyped peer URL nor a flood of connections may stop a member."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, run

pytestmark = pytest.mark.process

FILES = 1024  # the member's limit on open files
WRITES = 100
OFTEN = ["--snapshot-count", "20"]  # a checkpoint opens files


@pytest.fixture
def member() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        yield cluster.members[0]


def with_few_files(command: list[str]) -> list[str]:
    return ["sh", "-c", f'ulimit -n {FILES}; exec "$@"', "sh", *command, *OFTEN]


def assert_outlives_connections(member: ServerProcess, port: int, count: int) -> None:
    """Open up to ``count`` silent connections, and assert that writes still succeed."""
    member.client.put(b"before", b"")
    with ExitStack() as held:
        for number in range(count):
            try:
                held.enter_context(socket.create_connection(("127.0.0.1", port), timeout=1.0))
            except OSError:
                break
            if number % (count // WRITES) == 0:
                member.client.put(b"k%d" % number, b"v")
            time.sleep(0.001)
        for number in range(WRITES):
            member.client.put(b"k%d" % number, b"v")
    assert member.running


def test_a_flood_of_clients_does_not_exhaust_the_members_file_descriptors(member: ServerProcess) -> None:
    member.start(command=with_few_files(member.command))
    assert_outlives_connections(member, member.address.client_port, FILES + 100)


def test_a_flood_of_silent_tls_peers_does_not_exhaust_the_members_file_descriptors(member: ServerProcess) -> None:
    own = f"http://127.0.0.1:{member.address.peer_port}"
    command = [one.replace(own, own.replace("http", "https")) for one in member.command]
    assert command != member.command
    member.start(command=with_few_files([*command, "--peer-auto-tls"]))
    assert_outlives_connections(member, member.address.peer_port, 3 * FILES)


def test_the_descriptor_of_a_rejected_connection_does_not_open_the_reserve() -> None:
    program = """
import os
from dqlite_py.lib.system.open_files import is_near_descriptor_limit
held = [os.dup(1) for _ in range(800)]
os.close(held[0])
print(is_near_descriptor_limit())
os.closerange(held[1], held[100])
print(is_near_descriptor_limit())
"""
    done = run(with_few_files([sys.executable, "-c", program]))
    assert done.stdout.split() == ["True", "False"], done.stderr


def test_an_invalid_peer_host_name_does_not_stop_a_member(member: ServerProcess) -> None:
    member.start()
    url = "http://two..dots:2380"
    member.client.call(rpc.MemberAddRequest(peerURLs=[url], isLearner=True))
    time.sleep(0.5)
    member.client.put(b"after", b"")
    assert member.running
    assert member.terminate() == 0
    member.start()
    assert [url] in [list(one.peerURLs) for one in member.client.members().members]
