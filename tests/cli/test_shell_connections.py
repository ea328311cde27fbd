"""The SQL shell connects over Unix sockets and honours every TLS flag."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dqlite_py.admin.remote.endpoints import ServerTarget
from dqlite_py.cli.main import main
from dqlite_py.lib.http.h2 import frames
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.transport import READ_RPC, CallFailed, run_blocking
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import Cluster

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def flags(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, list[str]]]:
    """Start a server that requires client certificates, and yield the shell's flags by name."""
    directory: Path = tmp_path_factory.mktemp("shell")
    ca, other_ca = Authority(directory / "pki"), Authority(directory / "other", "other")
    pair, client = ca.issue("server", ["localhost"]), ca.issue("client")
    port = next(free_ports())
    with Cluster(size=1) as cluster:
        (server,) = cluster.members
        urls = f"https://127.0.0.1:{port},unix://{directory}/c,unixs://{directory}/s"
        server.command = [f"{part},{urls}" if part.startswith("--listen-client") else part for part in server.command]
        server.command += [f"--cert-file={pair.certificate}", f"--key-file={pair.key}"]
        server.command += [f"--trusted-ca-file={ca.path}", "--client-cert-auth"]
        server.start()
        yield {
            "https": [f"--endpoints=https://localhost:{port}"],
            "no-scheme": [f"--endpoints=localhost:{port}"],
            "other-host": [f"--endpoints=https://127.0.0.1:{port}"],
            "unix": [f"--endpoints=unix://{directory}/c"],
            "unixs": [f"--endpoints=unixs://{directory}/s"],
            "ca": [f"--cacert={ca.path}"],
            "other-ca": [f"--cacert={other_ca.path}"],
            "missing-ca": [f"--cacert={directory}/missing.pem"],
            "cert": [f"--cert={client.certificate}", f"--key={client.key}"],
            "insecure": ["--insecure-skip-tls-verify"],
        }


def select(flags: dict[str, list[str]], names: str) -> int:
    chosen = [flag for name in names.split() for flag in flags[name]]
    return main(["sql", "etcd", "-list", "-c", "SELECT 6 * 7", *chosen])


@pytest.mark.parametrize(
    "names",
    ["unix", "unixs ca cert", "unixs insecure cert", "https ca cert", "no-scheme ca cert", "other-host insecure cert"],
)
def test_the_shell_connects(flags: dict[str, list[str]], names: str, capsys) -> None:
    assert select(flags, names) == 0
    assert capsys.readouterr().out.split() == ["42"]


@pytest.mark.parametrize(
    ("names", "hint"),
    [
        ("https ca", "--cert"),
        ("https other-ca cert", "--cacert"),
        ("other-host ca cert", "127.0.0.1"),
        ("https missing-ca cert", "missing.pem"),
        ("no-scheme", "https://"),
    ],
)
def test_the_shell_names_what_is_wrong_with_tls(flags: dict[str, list[str]], names: str, hint: str, capsys) -> None:
    assert select(flags, names) == 1
    printed = capsys.readouterr()
    assert not printed.out
    assert hint in printed.err.splitlines()[-1]


def test_the_shell_accepts_a_host_that_is_only_the_common_name(tmp_path: Path, capsys) -> None:
    ca = Authority(tmp_path)
    pair, port = ca.issue("localhost", hosts=()), next(free_ports())
    with Cluster(size=1) as cluster:
        (server,) = cluster.members
        server.command = [
            f"{part},https://127.0.0.1:{port}" if part.startswith("--listen-client") else part
            for part in server.command
        ]
        server.command += [f"--cert-file={pair.certificate}", f"--key-file={pair.key}"]
        server.start()
        flags = {"all": [f"--endpoints=https://localhost:{port}", f"--cacert={ca.path}"]}
        assert select(flags, "all") == 0
    assert capsys.readouterr().out.split() == ["42"]


def test_the_shell_waits_for_a_slow_server_longer_than_the_driver() -> None:
    def greet_late() -> None:
        with listener.accept()[0] as connection:
            time.sleep(2.2)
            connection.sendall(frames.encode_settings([]))
            while connection.recv(1 << 16):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        thread.submit(greet_late)
        transport = ServerTarget(f"127.0.0.1:{listener.getsockname()[1]}").driver_transport()
        with pytest.raises(CallFailed) as caught:
            run_blocking(transport.call_unary(READ_RPC, sql_pb2.ExecuteRequest(), (), 2.5))
    assert caught.value.code == "DEADLINE_EXCEEDED"  # the connection was established
    assert transport.timeouts.ping_after_s + transport.timeouts.ping_s >= 50
