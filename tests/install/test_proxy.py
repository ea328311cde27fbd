"""The proxy for k3s in front of real members."""

from __future__ import annotations

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from dqlite_py.cli.installer.proxy import MemberCache
from dqlite_py.cli.installer.proxy_relay import relay
from dqlite_py.system.handoff import handoff_address, handoff_socket
from harness import REPOSITORY, released
from harness.mixed_versions import released_server
from harness.pki import Authority
from harness.processes import addresses, eventually
from harness.provisioned import Machine, connect, install, is_closed, machines
from tests.kit.requirements import ROOT_USER, requires

NOBODY = 65534


@dataclass
class RunningProxy:
    machine: Machine
    process: subprocess.Popen[bytes]
    port: int
    cache: Path

    def connect(self) -> ssl.SSLSocket:
        return connect(self.port, self.machine.certs / "client")

    def serves(self, pair: Path | None = None) -> bool:
        try:
            with connect(self.port, pair or self.machine.certs / "client") as connection:
                return responds(connection)
        except (ssl.SSLError, ConnectionError):
            return False

    def proc(self, name: str) -> str:
        return Path(f"/proc/{self.process.pid}/task/{self.process.pid}/{name}").read_text()

    def wait_until_known(self, *others: Machine) -> None:
        urls = {one.url for one in others}
        eventually(lambda: urls <= {*MemberCache(str(self.cache)).load()}, "the proxy learns the members", 60.0)

    def hands_over(self) -> bool:
        """Return whether an open connection needs no thread of the proxy."""
        with self.connect() as connection:
            return responds(connection) and "Threads:\t1\n" in self.proc("status")


def responds(connection: ssl.SSLSocket) -> bool:
    connection.sendall(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n")
    return connection.recv(4096).startswith(b"HTTP/1.1 200")


@contextmanager
def proxy_of(machine: Machine, source: Path = REPOSITORY) -> Iterator[RunningProxy]:
    folder = machine.address.directory
    port, cache = addresses(1, folder / "proxy", proxied=False)[0].client_port, folder / "proxy.json"
    arguments = map(str, (port, machine.url, machine.address.data_dir, cache))
    command = [sys.executable, "-m", "dqlite_py.cli.installer.proxy", *arguments]
    with subprocess.Popen(command, cwd=folder, env={"PYTHONPATH": str(source)}, start_new_session=True) as process:
        try:
            proxy = RunningProxy(machine, process, port, cache)
            eventually(proxy.serves, "the proxy serves", 60.0)
            yield proxy
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def lone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with machines(tmp_path_factory.mktemp("lone"), 1) as (machine,):
        install([machine])
        yield machine


@pytest.mark.process
@pytest.mark.core
def test_a_connection_to_a_running_member_outlives_the_proxy(lone: Machine) -> None:
    with proxy_of(lone) as proxy:
        assert "libcrypto" not in proxy.proc("maps")
        connection = proxy.connect()
    with connection:
        assert responds(connection)


@pytest.mark.process
def test_a_certificate_of_another_ca_is_refused(lone: Machine, tmp_path: Path) -> None:
    Authority(tmp_path).issue("stranger")
    with proxy_of(lone) as proxy:
        assert not proxy.serves(tmp_path / "stranger")
        assert proxy.hands_over()


@pytest.mark.process
def test_the_member_refuses_a_proxy_of_another_user(lone: Machine) -> None:
    requires(ROOT_USER)
    address = handoff_address(str(lone.address.data_dir))
    with handoff_socket() as link:
        link.settimeout(20)
        os.seteuid(NOBODY)
        try:
            link.connect(address)
        finally:
            os.seteuid(0)
        assert link.recv(100) == b""


@pytest.mark.process
def test_the_connection_limit_applies_to_adopted_connections(tmp_path: Path) -> None:
    files = 240  # one address may use a sixth of them
    with machines(tmp_path, 1) as (machine,), ExitStack() as stack:
        machine.server.command[:0] = ["prlimit", f"--nofile={files}"]
        install([machine])
        proxy = stack.enter_context(proxy_of(machine))
        oldest, *_, newest = (stack.enter_context(proxy.connect()) for _ in range(files // 6 + 1))
        assert is_closed(oldest, 5.0)  # sooner than the timeout for the first request
        assert responds(newest)


@pytest.mark.process
@pytest.mark.parametrize("seed", [1])
def test_the_proxy_serves_through_stops_crashes_and_hangs_of_its_member(seed: int, tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (first, *others):
        install([first])
        with proxy_of(first) as proxy:
            for machine in others:
                assert machine.provision(f"--server={first.url}") is None
                machine.start()
            proxy.wait_until_known(*others)

            def hang_until_killed() -> None:
                first.server.pause()
                for _ in range(400):  # more than the link can queue
                    socket.create_connection(("127.0.0.1", proxy.port), 20).close()
                first.server.kill()

            for fault in Random(seed).sample([first.server.terminate, first.server.kill, hang_until_killed], 3):
                fault()
                with proxy.connect() as relayed:
                    assert responds(relayed)
                first.start()
                eventually(proxy.hands_over, "the proxy leaves the path")


@pytest.mark.process
@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_running_proxy_follows_a_member_of_another_release(is_rollback: bool, tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.symlink_to(REPOSITORY if is_rollback else released.source(released.PREVIOUS))
    with machines(tmp_path, 2) as (first, second):
        install([first])
        with proxy_of(first, program) as proxy:
            if is_rollback:
                program.unlink()
                program.symlink_to(released.source(released.PREVIOUS))
                first.runs_as(released_server(released.PREVIOUS))
                first.restart()
            assert proxy.serves()
            assert second.provision(f"--server={first.url}") is None
            second.start()
            proxy.wait_until_known(second)
            first.server.kill()
            assert proxy.serves()


def test_a_member_list_that_cannot_be_saved_is_used_and_saved_later(tmp_path: Path) -> None:
    path, urls = tmp_path / "missing/proxy.json", ["https://n2:2379"]
    cache = MemberCache(str(path))
    cache.store(urls)
    assert cache.load() == cache.unsaved == urls
    path.parent.mkdir()
    cache.store(urls)
    assert (json.loads(path.read_text()), cache.unsaved) == (urls, None)


def test_a_direction_that_is_not_read_does_not_block_the_other() -> None:
    data = Random(1).randbytes(16 << 20)
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(20)
        client = stack.enter_context(socket.create_connection(listener.getsockname(), 20))
        threads.submit(relay, listener.accept()[0], ["damaged", f"https://127.0.0.1:{listener.getsockname()[1]}"])
        member = stack.enter_context(listener.accept()[0])
        member.settimeout(20)
        for side in (client, member):
            threads.submit(side.sendall, data)
        for side in (client, member):
            with side.makefile("rb") as received:
                assert received.read(len(data)) == data
        member.close()
        assert client.recv(1) == b""
