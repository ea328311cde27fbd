"""The proxy for k3s in front of real members."""

from __future__ import annotations

import fcntl
import json
import os
import select
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random

import pytest

from dqlite_py.lib.system.handoff import REPORT_PATH, handoff_address, handoff_socket
from dqlite_py.server.proxy.files import Log, ProxyFiles
from dqlite_py.server.proxy.handoff import MemberLink
from dqlite_py.server.proxy.probe import Observation, Probe
from dqlite_py.server.proxy.relay import Relay
from dqlite_py.server.proxy.routing import CPU_SAMPLE_S, SILENCE_S, State
from harness import REPOSITORY, released
from harness.mixed_versions import released_server
from harness.pki import Authority
from harness.processes import eventually
from harness.provisioned import H2_PREFACE, Machine, connect, install, is_closed, machines
from tests.kit.requirements import ROOT_USER, requires
from tests.server.proxy.proxies import frozen, proxy_of, put, responds, server_of, sockets_of

NOBODY = 65534


@pytest.fixture(scope="module")
def lone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with machines(tmp_path_factory.mktemp("lone"), 1) as (machine,):
        install([machine])
        yield machine


@pytest.mark.process
@pytest.mark.core
def test_a_connection_to_a_running_member_outlives_the_proxy(lone: Machine) -> None:
    with proxy_of(lone) as proxy:
        connection = proxy.connect()
    with connection:
        assert responds(connection)


def test_the_proxy_imports_no_large_module() -> None:
    program = "import sys, dqlite_py.cli.installer.proxy; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-S", "-c", program], cwd=REPOSITORY, text=True).split()
    assert {"asyncio", "logging", "dataclasses", "http"}.isdisjoint(modules)


@pytest.mark.process
def test_the_proxy_neither_hides_a_close_nor_leaks_a_descriptor(lone: Machine) -> None:
    with proxy_of(lone) as proxy:
        with proxy.connect() as connection, socket.create_connection(("127.0.0.1", proxy.port), 20):
            connection.sendall(b"\0 is not HTTP")
            assert is_closed(connection)
            shared = proxy.shared_sockets()
        eventually(lambda: len(proxy.sockets()) == 2, "only the listener and the link remain")
        eventually(lambda: shared.isdisjoint(sockets_of(lone.server.pid)), "the member closes its descriptors")
        with proxy.connect() as connection:
            assert responds(connection)
            lone.server.kill()
            assert is_closed(connection)
        lone.start()


@pytest.mark.process
@pytest.mark.parametrize(
    ("pair", "body", "status"), [("server", "[]", 200), ("server", "7", 400), ("client", "[]", 404)]
)
def test_only_a_member_gets_a_report(lone: Machine, pair: str, body: str, status: int) -> None:
    with connect(lone.address.client_port, lone.certs / pair) as connection:
        connection.sendall(
            f"POST {REPORT_PATH} HTTP/1.1\r\nhost: a\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
        )
        assert int(connection.recv(4096).split()[1]) == status


@pytest.mark.process
def test_connections_stay_if_no_other_member_can_serve(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (first, second):
        install([first, second])
        with proxy_of(first) as proxy, proxy.connect() as connection:
            proxy.wait_until_known(second)
            assert responds(connection)
            with frozen(first):
                assert not is_closed(connection, 4.0)


@pytest.mark.process
def test_connections_leave_a_frozen_member_and_return_without_an_error(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as cluster, ExitStack() as stack:
        install(cluster)
        local = cluster[-1]
        with proxy_of(local) as earlier_proxy, closing(earlier_proxy.client()) as client:
            local_id = put(client)
            connection = stack.enter_context(earlier_proxy.connect())
            assert responds(connection)
        earlier_proxy.cache.unlink(missing_ok=True)
        os.mkfifo(f"{earlier_proxy.cache}.new")  # saving the list now blocks forever, as on a stalled disk
        proxy = stack.enter_context(proxy_of(local, log=stack.enter_context(full_pipe())))
        with frozen(local):
            assert is_closed(connection)
            client = stack.enter_context(closing(proxy.client()))
            assert put(client) != local_id
            silent = stack.enter_context(proxy.connect())
            silent.sendall(H2_PREFACE)  # it ignores GOAWAY, so it stays open as one with a watch does
        deadline_s = time.monotonic() + 120
        while put(client) != local_id:
            assert time.monotonic() < deadline_s
        assert is_closed(silent)
        eventually(proxy.hands_over, "the proxy leaves the path")


@contextmanager
def full_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    try:
        os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
        yield writer
    finally:
        os.close(reader)
        os.close(writer)


@pytest.mark.process
def test_relayed_connections_leave_a_frozen_member(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as cluster, ExitStack() as stack:
        *others, local = cluster
        install(cluster)
        proxy = stack.enter_context(proxy_of(local))
        proxy.wait_until_known(*others)
        direct = stack.enter_context(proxy.connect())
        assert responds(direct)
        with frozen(local):
            assert is_closed(direct)
            relayed = stack.enter_context(proxy.connect())
            remote = server_of(relayed, cluster)
            stack.enter_context(frozen(remote))
        assert is_closed(relayed, 60.0)
        assert server_of(stack.enter_context(proxy.connect()), cluster) is not remote


@pytest.mark.process
@pytest.mark.parametrize("shares_ca", [False, True])
def test_a_stranger_at_a_members_address_is_recognized(lone: Machine, shares_ca: bool, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (stranger,):
        if shares_ca:
            shutil.copytree(lone.certs, stranger.certs, dirs_exist_ok=True)
            stranger.start()
        else:
            install([stranger])
        files = ProxyFiles(str(lone.address.data_dir), str(tmp_path / "cache"), str(lone.certs), Log())
        files.refresh()
        observations: list[Observation] = []
        probe = Probe(stranger.url, files, observations.append)
        with ThreadPoolExecutor() as threads:
            threads.submit(probe.run)
            try:
                eventually(lambda: any(one.state is State.STRANGER for one in observations), "the refusal")
            finally:
                probe.is_stopped = True
        assert {one.state for one in observations} <= {State.STRANGER, State.UNREACHABLE}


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

            faults: list[Callable[[], object]] = [first.server.terminate, first.server.kill, hang_until_killed]
            for fault in Random(seed).sample(faults, 3):
                fault()
                with proxy.connect() as relayed:
                    assert responds(relayed)
                first.start()
                eventually(proxy.hands_over, "the proxy leaves the path")


@pytest.mark.process
@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_running_proxy_follows_a_member_of_another_release(is_rollback: bool, tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.symlink_to(REPOSITORY if is_rollback else released.source())
    with machines(tmp_path, 2) as (first, second):
        install([first])
        with proxy_of(first, program) as proxy:
            if is_rollback:
                program.unlink()
                program.symlink_to(released.source())
                first.runs_as(released_server())
                first.restart()
            assert proxy.serves()
            assert second.provision(f"--server={first.url}") is None
            second.start()
            proxy.wait_until_known(second)
            first.server.kill()
            with proxy.connect() as connection:
                time.sleep(SILENCE_S)  # the dead member's last report must not make the proxy drain the connection
                assert responds(connection)


def test_a_member_list_that_cannot_be_saved_is_used_and_saved_later(tmp_path: Path) -> None:
    path, urls = tmp_path / "missing/proxy.json", ["https://n2:2379"]
    files = ProxyFiles(str(tmp_path), str(path), str(tmp_path), Log())
    files.set_urls(urls)
    files.refresh()
    assert files.urls == urls
    path.parent.mkdir()
    files.refresh()
    assert json.loads(path.read_text()) == urls


def test_a_direction_that_is_not_read_does_not_block_the_other() -> None:
    data = Random(1).randbytes(16 << 20)
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(20)
        client = stack.enter_context(socket.create_connection(listener.getsockname(), 20))
        threads.submit(Relay(listener.accept()[0], ["damaged", f"https://127.0.0.1:{listener.getsockname()[1]}"]).run)
        member = stack.enter_context(listener.accept()[0])
        member.settimeout(20)
        for side in (client, member):
            threads.submit(side.sendall, data)
        for side in (client, member):
            with side.makefile("rb") as received:
                assert received.read(len(data)) == data
        member.close()
        assert client.recv(1) == b""


def test_only_data_from_the_member_shows_that_it_works() -> None:
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(20)
        client = stack.enter_context(socket.create_connection(listener.getsockname(), 20))
        relay = Relay(listener.accept()[0], [f"https://127.0.0.1:{listener.getsockname()[1]}"])
        threads.submit(relay.run)
        member = stack.enter_context(listener.accept()[0])
        member.settimeout(20)
        client.sendall(b"?")
        assert (member.recv(1), relay.received_at_s) == (b"?", 0)
        member.sendall(b"!")
        assert client.recv(1) == b"!"
        assert relay.received_at_s >= relay.opened_at_s


@pytest.mark.process
def test_the_cpu_time_of_the_local_member_advances_unless_it_is_frozen(lone: Machine) -> None:
    with select.epoll() as events:
        link = MemberLink(events)
        assert link.try_open(handoff_address(str(lone.address.data_dir)))
        with frozen(lone):
            time.sleep(CPU_SAMPLE_S)  # the kernel counts the last time slice when the process has left the CPU
            frozen_s = link.loop_cpu_s()
            time.sleep(CPU_SAMPLE_S)
            assert link.loop_cpu_s() == frozen_s
        eventually(lambda: link.loop_cpu_s() > frozen_s, "the member uses the CPU")
        lone.server.kill()
        assert link.loop_cpu_s() == 0
        with pytest.raises(ConnectionError):  # reports may precede the end
            while True:
                link.handle_events({descriptor for descriptor, _ in events.poll(20)})
        lone.start()
