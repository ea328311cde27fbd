"""A server keeps serving, and stops on request, when its log output is blocked or closed."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator

import pytest

from harness import REPOSITORY
from harness.processes import WAIT_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import Dqlite

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only("etcd stops when its log is not read")]


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), size=1) as cluster:
        yield cluster.members[0]


def started(server: ServerProcess, **more: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([*server.command, "--log-level=debug"], cwd=REPOSITORY, **more)


def test_a_server_keeps_serving_when_its_log_pipe_is_full(server: ServerProcess) -> None:
    with started(server, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        try:
            eventually(lambda: server.client.put(b"k", b"v"), "it serves")
            for number in range(400):  # each reload logs a line, in total more than a pipe holds
                process.send_signal(signal.SIGHUP)
                server.client.put(b"k", b"%d" % number)
            assert server.client.get(b"k") == b"399"
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_TIMEOUT_S) == 0
        finally:
            process.kill()


def test_a_server_keeps_serving_when_its_log_pipe_is_closed(server: ServerProcess) -> None:
    with started(server, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        process.stderr.close()
        try:
            eventually(lambda: server.client.put(b"k", b"v"), "it serves")
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_TIMEOUT_S) == 0
        finally:
            process.kill()


def test_a_server_without_standard_streams_does_not_log_into_its_data_files(server: ServerProcess) -> None:
    words = " ".join(server.command)
    shell = ["/bin/sh", "-c", f"exec {words} --log-level=debug <&- >&- 2>&-"]
    with subprocess.Popen(shell, cwd=REPOSITORY) as process:
        try:
            eventually(lambda: server.client.put(b"k", b"v"), "it serves")
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_TIMEOUT_S) == 0
        finally:
            process.kill()
    server.start()
    assert server.client.get(b"k") == b"v"
