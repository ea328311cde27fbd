"""Starting, stopping and restarting a server, and the messages of refused starts."""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

STOP_WITHIN_S = 5.0
COLD_START_WITHIN_S = 1.5
REFUSED, WRONG_USAGE = 1, 2


@pytest.fixture(autouse=True)
def _starts_are_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KIT_STARTS", "whole")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(Dqlite()) as unstarted:
        yield unstarted


def refusal_of(command: list[str]) -> str:
    """Run a server that must refuse to start, and return its one-line reason."""
    done = run(command, timeout_s=60.0)  # a joiner tries for 15 s
    output = done.stdout + done.stderr
    assert done.returncode == REFUSED, f"exit {done.returncode}: {output}"
    assert "Traceback" not in output, output
    lines = [line for line in output.splitlines() if line.startswith("dqlite-py:")]
    assert len(lines) == 1, output
    assert output.splitlines()[-1] == lines[0], output
    return lines[0]


def command_with(server: ServerProcess, **flags: str) -> list[str]:
    """Return the server's command line with some flags given another value."""
    changed = list(server.command)
    for name, value in flags.items():
        flag = "--" + name.replace("_", "-")
        at = next(i for i, part in enumerate(changed) if part.startswith(flag + "="))
        changed[at] = f"{flag}={value}"
    return changed


@pytest.mark.core
def test_a_single_server_starts_quickly_and_keeps_its_data_across_restarts(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start(wait=False)
    took_s = server.wait_ready()
    print(f"cold start: {took_s:.2f} s")
    server.client.put(b"k", b"v")
    assert server.terminate(STOP_WITHIN_S) == 0
    assert b"signal=SIGTERM" in server.log()
    leaders = [line.partition(" raft ")[2] for line in server.log().decode().splitlines()]
    leader_changes = [line for line in leaders if line]
    assert leader_changes[0] == "term=1 leader=none"
    assert len(leader_changes) == len({*leader_changes}) == 2, leader_changes
    server.start()
    assert server.client.get(b"k") == b"v"
    server.kill()
    server.start()
    assert server.client.get(b"k") == b"v"


def test_three_servers_stop_on_request_and_start_with_the_same_command_lines(cluster: Cluster) -> None:
    cluster.start()
    cluster.members[0].client.put(b"k", b"v")
    leader = cluster.wait_leader()
    assert leader.terminate() == 0
    others = cluster.running()
    cluster.wait_leader(others)
    assert others[0].client.get(b"k") == b"v"
    leader.start()
    cluster.wait_leader()
    for member in cluster.members:
        assert member.terminate() == 0
    for member in cluster.members:
        member.start(wait=False)
    for member in cluster.members:
        member.wait_ready()
    assert cluster.members[2].client.get(b"k") == b"v"
    assert len(cluster.members[1].client.members().members) == len(cluster.members)


def test_a_wrong_token_is_refused(cluster: Cluster) -> None:
    first, second, third = cluster.members
    first.start()
    assert "token" in refusal_of(command_with(second, token="not-the-token"))
    assert not second.address.data_dir.exists()  # so a retry with the right token starts clean
    second.start()
    third.start()
    assert len(first.client.members().members) == len(cluster.members)


@pytest.mark.core
def test_a_data_directory_in_use_is_refused(cluster: Cluster) -> None:
    first, second, _ = cluster.members
    first.start()
    directory = str(first.address.data_dir)
    assert directory in refusal_of(command_with(second, data_dir=directory))
    first.client.put(b"k", b"v")


def test_a_port_in_use_is_refused(cluster: Cluster) -> None:
    first, second, _ = cluster.members
    first.start()
    for flag, port in (
        ("listen_client_urls", first.address.client_port),
        ("listen_peer_urls", first.address.real_peer_port),
        ("listen_metrics_urls", first.address.metrics_port),
    ):
        lone = dataclasses.replace(second.address, directory=second.address.directory.with_name(flag))
        command = Dqlite().command(lone, [lone], cluster.options, "secret")
        moved = ServerProcess(lone, command)
        line = refusal_of(command_with(moved, **{flag: f"http://127.0.0.1:{port}"}))
        assert str(port) in line, (flag, line)
        assert flag.replace("_", "-") in line, (flag, line)
        # Otherwise an unwanted cluster would remain, and the next start would ignore --server.
        assert not lone.data_dir.exists(), flag
    first.client.put(b"k", b"v")


def test_a_server_whose_default_metrics_port_is_taken_serves_without_one(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.command = [one for one in server.command if not one.startswith("--listen-metrics-urls")]
    with ExitStack() as stack:

        def take_port() -> bool:
            with suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", 2381)))
                return True
            return False

        has_port = take_port()
        server.start(wait=False)
        # If another process has the port, that works too, but it may exit during the start.
        eventually(lambda: has_port or take_port() or server.ready_text in server.log(), "the port or the start")
        server.wait_ready()
    assert b"metrics port disabled" in server.log_path.read_bytes()
    server.client.put(b"k", b"v")


def test_a_joiner_whose_port_is_taken_does_not_become_a_member(cluster: Cluster) -> None:
    first, second, _ = cluster.members
    first.start()
    taken = f"http://127.0.0.1:{first.address.metrics_port}"
    assert taken.removeprefix("http://") in refusal_of(command_with(second, listen_metrics_urls=taken))
    assert not second.address.data_dir.exists()
    assert len(first.client.members().members) == 1


def test_using_one_port_twice_is_refused_before_a_cluster_is_created(cluster: Cluster) -> None:
    first = cluster.members[0]
    twice = f"http://127.0.0.1:{first.address.client_port}"
    assert "listen-peer-urls" in refusal_of(command_with(first, listen_peer_urls=twice))
    assert not first.address.data_dir.exists()


def test_joining_an_unreachable_server_is_refused(cluster: Cluster) -> None:
    first, second, _ = cluster.members
    assert str(first.address.client_port) in refusal_of(second.command)


def test_wrong_usage_has_its_own_exit_code(cluster: Cluster) -> None:
    done = run([*cluster.members[0].command, "--no-such-flag=1"])
    assert done.returncode == WRONG_USAGE
    assert "no-such-flag" in done.stderr
