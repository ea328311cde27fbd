"""What systemd hears of a server, and what signals do to it."""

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

from tests.kit.processes import REPOSITORY, Cluster, ServerProcess, eventually
from tests.kit.products import Dqlite

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

HEARD_WITHIN_S = 20.0


class Manager:
    """Listens as systemd does."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.settimeout(HEARD_WITHIN_S)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)

    def close(self) -> None:
        self._socket.close()

    def next(self) -> dict[str, str]:
        """Return the next message."""
        lines = self._socket.recv(4096).decode().splitlines()
        return dict(line.split("=", 1) for line in lines)  # type: ignore[misc]

    def until(self, name: str) -> dict[str, str]:
        """Return the next message that says something of ``name``."""
        deadline = time.monotonic() + HEARD_WITHIN_S
        while time.monotonic() < deadline:
            if name in (state := self.next()):
                return state
        raise AssertionError(f"nothing was said of {name}")


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    with closing(Manager(str(tmp_path / "notify"))) as listening:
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


def test_systemd_hears_that_a_server_is_ready_lives_reloads_and_stops(
    cluster: Cluster, manager: Manager
) -> None:
    server = cluster.members[0]
    server.start(command=managed(server, manager.address, WATCHDOG_USEC="400000"))
    first = manager.until("READY")
    assert first["READY"] == "1"
    eventually(lambda: "serves as leader, 1 members" in manager.next()["STATUS"], "its role")
    assert manager.until("WATCHDOG")["WATCHDOG"] == "1"

    asked_us = time.monotonic_ns() // 1000
    os.kill(server.pid, signal.SIGHUP)
    reloading = manager.until("RELOADING")
    assert int(reloading["MONOTONIC_USEC"]) >= asked_us
    assert manager.next()["READY"] == "1"

    assert server.terminate() == 0
    assert "READY" not in manager.until("STOPPING")


def test_a_server_that_hangs_is_silent_to_its_watchdog(cluster: Cluster, manager: Manager) -> None:
    server = cluster.members[0]
    server.start(command=managed(server, manager.address, WATCHDOG_USEC="200000"))
    manager.until("READY")
    server.pause()
    manager._socket.settimeout(1.0)
    with pytest.raises(TimeoutError):
        for _ in range(100):  # what was said before
            manager.next()
    server.resume()
    manager._socket.settimeout(HEARD_WITHIN_S)
    assert manager.until("WATCHDOG")


def test_a_server_that_its_watchdog_ends_says_where_it_hung(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    os.kill(server.pid, signal.SIGABRT)  # what systemd sends
    assert server.wait_exit() == -signal.SIGABRT
    assert b"run_forever" in server.log() or b"runners.py" in server.log()


def test_a_server_without_a_quorum_asks_for_time_and_says_why(
    cluster: Cluster, manager: Manager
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


def test_an_abstract_socket_is_told_and_one_that_is_gone_ends_nothing(cluster: Cluster) -> None:
    server = cluster.members[0]
    address = f"@dqlite-py-test-{os.getpid()}"
    with closing(Manager(address)) as manager:
        server.start(command=managed(server, address, WATCHDOG_USEC="200000"))
        assert manager.until("READY")
    server.wait_log(b"the service manager can not be told")
    server.client.put(b"k", b"v")
    assert server.terminate() == 0


def test_a_reload_names_the_changed_settings_and_opens_the_log_anew(
    cluster: Cluster, tmp_path: Path
) -> None:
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
    # Each output gets the line in its turn, this file after stderr.
    eventually(lambda: b"changed_since_start" in log.read_bytes(), "the line is in the new file")
    assert b"changed_since_start" not in moved.read_bytes()
    settings.write_text("snapshot-count: none\n")
    os.kill(server.pid, signal.SIGHUP)
    server.wait_log(b"would be refused at the next start")
    server.client.put(b"k", b"v")


def test_signals_without_a_meaning_are_ignored(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE):
        os.kill(server.pid, number)
    server.client.put(b"k", b"v")
    assert server.terminate() == 0


def test_a_second_request_to_stop_ends_a_server_at_once(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start()
    server.pause()
    server.process.terminate()
    server.process.send_signal(signal.SIGINT)  # another one: the same would be told once
    server.resume()
    assert server.wait_exit() in {-signal.SIGTERM, -signal.SIGINT}
    assert b"asked to stop again" in server.log()


def test_a_server_ends_with_the_terminal_it_was_started_in(cluster: Cluster) -> None:
    server = cluster.members[0]
    ours, theirs = pty.openpty()
    shell = f"exec {' '.join(server.command)} 2> {server.address.directory}/log"
    server.address.directory.mkdir(parents=True)
    # A session of its own whose first opened terminal becomes the controlling one.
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
        assert process.wait(HEARD_WITHIN_S) == 0
    finally:
        process.kill()
        process.wait()
