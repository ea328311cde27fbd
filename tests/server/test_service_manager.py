"""A server's notifications to systemd, and its handling of signals."""

from __future__ import annotations

import os
import pty
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness import REPOSITORY
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

NOTIFY_TIMEOUT_S = 120.0


class FakeSystemd:
    """A fake systemd that receives a server's sd_notify messages."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.settimeout(NOTIFY_TIMEOUT_S)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)

    def close(self) -> None:
        self._socket.close()

    def next(self) -> dict[str, str]:
        """Return the next message."""
        lines = self._socket.recv(4096).decode().splitlines()
        return dict(line.split("=", 1) for line in lines)  # type: ignore[misc]

    def until(self, name: str) -> dict[str, str]:
        """Return the next message that has the field ``name``."""
        deadline = time.monotonic() + NOTIFY_TIMEOUT_S
        while time.monotonic() < deadline:
            if name in (state := self.next()):
                return state
        raise AssertionError(f"nothing was said of {name}")


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[FakeSystemd]:
    with closing(FakeSystemd(str(tmp_path / "notify"))) as listening:
        yield listening


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(Dqlite(), size=3) as unstarted:
        yield unstarted


def managed(server: ServerProcess, address: str, **more: str) -> list[str]:
    """Return the server's command line as systemd would run it."""
    variables = {"NOTIFY_SOCKET": address, **more}
    given = [f"{name}={value}" for name, value in variables.items()]
    return ["/usr/bin/env", *given, *server.command]


@pytest.mark.core
def test_systemd_is_notified_of_readiness_liveness_reload_and_stop(cluster: Cluster, manager: FakeSystemd) -> None:
    server = cluster.members[0]
    server.start(command=managed(server, manager.address, WATCHDOG_USEC="400000"))
    first = manager.until("READY")
    assert first["READY"] == "1"
    eventually(lambda: "as leader, 1 members" in manager.next()["STATUS"], "its role")
    assert manager.until("WATCHDOG")["WATCHDOG"] == "1"

    requested_us = time.monotonic_ns() // 1000
    os.kill(server.pid, signal.SIGHUP)
    reloading = manager.until("RELOADING")
    assert int(reloading["MONOTONIC_USEC"]) >= requested_us
    assert manager.next()["READY"] == "1"

    assert server.terminate() == 0
    assert "READY" not in manager.until("STOPPING")


def test_a_hung_server_sends_no_watchdog_messages(cluster: Cluster, manager: FakeSystemd) -> None:
    server = cluster.members[0]
    server.start(command=managed(server, manager.address, WATCHDOG_USEC="200000"))
    manager.until("READY")
    server.pause()
    manager._socket.settimeout(1.0)
    with pytest.raises(TimeoutError):
        for _ in range(100):  # drain the earlier messages
            manager.next()
    server.resume()
    manager._socket.settimeout(NOTIFY_TIMEOUT_S)
    assert manager.until("WATCHDOG")


def test_a_server_killed_by_its_watchdog_logs_where_it_hung(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    os.kill(server.pid, signal.SIGABRT)  # what systemd sends
    assert server.wait_exit() == -signal.SIGABRT
    assert b"run_forever" in server.log() or b"runners.py" in server.log()


def test_a_server_without_a_quorum_extends_its_start_timeout_with_a_status(
    cluster: Cluster, manager: FakeSystemd
) -> None:
    cluster.start()
    for member in cluster.members:
        member.kill()
    lone = cluster.members[1]
    command = managed(lone, manager.address, WATCHDOG_USEC="400000")
    lone.start(wait=False, command=command)
    state = manager.until("EXTEND_TIMEOUT_USEC")
    assert int(state["EXTEND_TIMEOUT_USEC"]) > 10_000_000
    assert "READY" not in state
    assert state["STATUS"]
    cluster.members[0].start(wait=False)
    assert manager.until("READY")


def test_an_abstract_notify_socket_works_and_losing_it_is_harmless(cluster: Cluster) -> None:
    server = cluster.members[0]
    address = f"@dqlite-py-test-{os.getpid()}"
    with closing(FakeSystemd(address)) as manager:
        server.start(command=managed(server, address, WATCHDOG_USEC="200000"))
        assert manager.until("READY")
    server.wait_log(b"cannot notify systemd")
    server.client.put(b"k", b"v")
    assert server.terminate() == 0


def test_a_reload_names_the_changed_settings_and_reopens_the_log(cluster: Cluster, tmp_path: Path) -> None:
    server = cluster.members[0]
    settings, log = tmp_path / "settings.yaml", tmp_path / "lines.log"
    own = server.address
    text = (
        f"name: n1\ndata-dir: {own.data_dir}\ncluster-init: true\ntoken: secret\n"
        f"listen-client-urls: http://{own.client}\nlisten-metrics-urls: ''\n"
        f"listen-peer-urls: http://127.0.0.1:{own.peer_port}\nlog-outputs: stderr,{log}\n"
    )
    settings.write_text(text)
    server.start(command=[*server.command[:4], "--config-file", str(settings)])
    settings.write_text(text + "snapshot-count: 5000\n")
    moved = log.rename(tmp_path / "lines.old")
    os.kill(server.pid, signal.SIGHUP)
    server.wait_log(b"changed_since_start=snapshot-count")
    # The outputs are written in order, so this file gets the line after stderr.
    eventually(lambda: b"changed_since_start" in log.read_bytes(), "the line is in the new file")
    assert b"changed_since_start" not in moved.read_bytes()
    settings.write_text("snapshot-count: none\n")
    os.kill(server.pid, signal.SIGHUP)
    server.wait_log(b"setting=config-file")
    server.client.put(b"k", b"v")


def test_unused_signals_are_ignored(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE):
        os.kill(server.pid, number)
    server.client.put(b"k", b"v")
    assert server.terminate() == 0


def test_a_second_stop_signal_ends_a_server_immediately(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    server.pause()
    server.process.terminate()
    server.process.send_signal(signal.SIGINT)  # a repeated pending signal would be merged
    server.resume()
    assert server.wait_exit() in {-signal.SIGTERM, -signal.SIGINT}
    assert b"second signal" in server.log()


def test_a_server_stops_when_its_terminal_closes(cluster: Cluster) -> None:
    server = cluster.members[0]
    ours, theirs = pty.openpty()
    shell = f"exec {' '.join(server.command)} 2> {server.address.directory}/log"
    server.address.directory.mkdir(parents=True)
    # In a new session, the first terminal that is opened becomes the controlling one.
    process = subprocess.Popen(
        ["/bin/sh", "-c", f"exec < {os.ttyname(theirs)}; {shell}"],
        start_new_session=True,
        cwd=REPOSITORY,
        stdout=subprocess.DEVNULL,
    )
    try:
        log = server.address.directory / "log"
        eventually(lambda: log.exists() and b"ready to serve" in log.read_bytes(), "it serves")
        os.close(theirs)
        os.close(ours)
        assert process.wait(NOTIFY_TIMEOUT_S) == 0
    finally:
        process.kill()
        process.wait()
