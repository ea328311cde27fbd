"""The addresses on which a server listens, on machines with and without IPv6."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.namespaces import can_create_namespaces, in_namespace_of, in_new_namespace
from harness.processes import Cluster, ServerProcess, run
from harness.products import Dqlite
from tests.kit.requirements import requires, unavailable

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

CONNECT = """
import socket, sys
for host, port in (one.rsplit(":", 1) for one in sys.argv[1:]):
    try:
        socket.create_connection((host, int(port)), 5).close()
    except OSError:
        print(host, port)
"""
PORTS = (2379, 2380, 2381)
DEBIAN = "127.0.0.1 localhost\n::1 localhost ip6-localhost\n"


@pytest.fixture(autouse=True)
def _own_network() -> None:
    if not can_create_namespaces():
        requires(unavailable("network-namespaces", "this user cannot create them with unshare"))


@contextmanager
def served(directory: Path, *flags: str, ipv6: bool = True, names: str = DEBIAN) -> Iterator[ServerProcess]:
    """Run a server on the default ports in its own network, with ``names`` as /etc/hosts."""
    hosts = directory / "hosts"
    hosts.write_text(names)
    with Cluster(Dqlite(), size=1, directory=directory / "servers") as cluster:
        (server,) = cluster.members
        command = [*server.command[:4], f"--data-dir={server.address.data_dir}", *flags]
        server.start(command=in_new_namespace(command, ipv6=ipv6, hosts=hosts))
        yield server


def unreachable(server: ServerProcess, *hosts: str) -> str:
    """Return the addresses, among the server's ports on ``hosts``, that refuse a connection."""
    places = [f"{host}:{port}" for host in hosts for port in PORTS]
    done = run(in_namespace_of(server.pid, [sys.executable, "-c", CONNECT, *places]))
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_server_listens_on_every_address_of_a_name(tmp_path: Path) -> None:
    with served(tmp_path) as server:
        assert unreachable(server, "127.0.0.1", "::1") == ""


def test_a_name_with_an_ipv6_address_works_with_ipv6_disabled(tmp_path: Path) -> None:
    with served(tmp_path, ipv6=False) as server:
        assert unreachable(server, "127.0.0.1") == ""


def test_localhost_needs_no_hosts_file(tmp_path: Path) -> None:
    with served(tmp_path, names="") as server:
        assert unreachable(server, "127.0.0.1", "::1") == ""


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "both"])
def test_a_wildcard_address_covers_ipv4_and_ipv6(tmp_path: Path, host: str) -> None:
    hosts = ["0.0.0.0", "[::]"] if host == "both" else [host]
    listen = [",".join(f"http://{one}:{port}" for one in hosts) for port in PORTS]
    flags = [
        f"--listen-client-urls={listen[0]}",
        f"--listen-peer-urls={listen[1]}",
        f"--listen-metrics-urls={listen[2]}",
        "--advertise-client-urls=http://0.0.0.0:2379",  # as in etcd's Docker examples
        "--initial-advertise-peer-urls=http://0.0.0.0:2380",
        "--initial-cluster=default=http://0.0.0.0:2380",
    ]
    with served(tmp_path, *flags) as server:
        assert b"cannot connect to http://0.0.0.0:2379" in server.log()
        assert unreachable(server, "127.0.0.1", "127.0.0.2", "::1") == ""


def test_the_ipv6_wildcard_falls_back_to_ipv4_with_ipv6_disabled(tmp_path: Path) -> None:
    flags = ["--listen-client-urls=http://[::]:2379", "--advertise-client-urls=http://localhost:2379"]
    with served(tmp_path, *flags, ipv6=False) as server:
        assert unreachable(server, "127.0.0.1") == ""


def test_a_member_survives_a_change_of_its_host_name(tmp_path: Path) -> None:
    """This happens when a container is recreated and its old name no longer resolves."""
    with Cluster(Dqlite(), size=1, directory=tmp_path) as cluster:
        (server,) = cluster.members
        for name in ("first", "second"):
            hosts = tmp_path / name
            hosts.write_text(f"127.0.0.1 localhost {name}\n")
            command = [
                *server.command[:4],
                f"--data-dir={server.address.data_dir}",
                "--listen-client-urls=http://0.0.0.0:2379",
                "--listen-peer-urls=http://0.0.0.0:2380",
                f"--advertise-client-urls=http://{name}:2379",
                f"--initial-advertise-peer-urls=http://{name}:2380",
            ]
            server.start(command=in_new_namespace(command, hosts=hosts, name=name))
            assert unreachable(server, "127.0.0.1") == ""
            list_command = [*server.command[:3], "member", "list", "--endpoints=127.0.0.1:2379"]
            assert f"http://{name}:2379" in run(in_namespace_of(server.pid, list_command)).stdout
            server.terminate()
