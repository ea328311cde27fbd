"""Members that restart on an older copy of their data directory, and their recovery."""

from __future__ import annotations

import re
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.processes import Cluster, ServerProcess, addresses, eventually, run
from harness.products import Dqlite, Options

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

# Long timeouts, so that a busy machine does not cause unexpected elections.
LONG_TIMEOUTS = Options(heartbeat_ms=200, election_ms=2000)
REFUSED = 1
COMMITS_RECORDED = 80  # enough that a killed member has recorded some as committed
WAIT_S = 60.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(Dqlite(), options=LONG_TIMEOUTS, directory=tmp_path) as cluster:
        yield cluster.start()


def _copy(member: ServerProcess) -> Path:
    """Copy a member's data directory, as a crash of the running server would leave it."""
    copy = member.address.directory / "copy"
    member.pause()
    shutil.copytree(member.address.data_dir, copy, ignore=shutil.ignore_patterns("*.tmp"))
    member.resume()
    return copy


def _put_back(member: ServerProcess, copy: Path) -> None:
    shutil.rmtree(member.address.data_dir)
    copy.rename(member.address.data_dir)


def _exit_message(member: ServerProcess) -> str:
    """Wait for a member to exit, and return its only error line, which must be the last."""
    assert member.wait_exit(WAIT_S) == REFUSED
    log = member.log().decode()
    assert "Traceback" not in log
    said = [line for line in log.splitlines() if line.startswith("dqlite-py: ")]
    assert said == [log.splitlines()[-1]]
    return said[0]


def _join_again(cluster: Cluster, member: ServerProcess, line: str) -> None:
    """Follow the remedy in ``line``, and wait until the member is a voter with all data."""
    found = re.search(r"dqlite-py (member remove [0-9a-f]+)", line)
    assert found is not None, line
    healthy = next(other for other in cluster.members if other.running)
    endpoint = f"--endpoints={healthy.address.client}"
    command = [sys.executable, "-m", "dqlite_py", *found[1].split(), endpoint]
    removed = run(command)
    assert removed.returncode == 0, removed
    shutil.rmtree(member.address.data_dir)
    server = f"--server=http://{healthy.address.client}"
    flags = [f for f in member.command if not f.startswith(("--server=", "--cluster-init"))]
    member.start(command=[*flags, server])
    cluster.wait_voters(WAIT_S)
    cluster.wait_same_revision(WAIT_S)


@pytest.mark.ci
def test_a_member_on_an_older_copy_exits_with_a_one_line_remedy(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    victim = next(member for member in cluster.members if member is not leader)
    leader.client.put(b"before", b"1")
    copy = _copy(victim)
    for number in range(20):
        leader.client.put(b"k", b"%d" % number)
    cluster.wait_same_revision()
    victim.kill()
    _put_back(victim, copy)
    victim.start(wait=False)
    line = _exit_message(victim)
    assert "older" in line
    assert re.search(r"entry \d+.* \d+", line)
    assert "--server" in line
    assert cluster.wait_leader() is leader
    leader.client.put(b"after", b"1")
    _join_again(cluster, victim, line)
    assert victim.client.get(b"k") == b"19"


def test_a_member_with_entries_that_the_majority_lost_exits_alone(cluster: Cluster) -> None:
    knows, away, forgets = cluster.members
    knows.client.put(b"before", b"1")
    cluster.wait_same_revision()
    copy = _copy(forgets)
    away.kill()
    eventually(lambda: knows.client.put(b"lost", b"1"), "two members go on", WAIT_S)
    for number in range(COMMITS_RECORDED):
        knows.client.put(b"k", b"%d" % number)
    knows.kill()
    forgets.kill()
    _put_back(forgets, copy)
    away.start(wait=False)
    forgets.start()
    away.wait_ready()
    majority = [away, forgets]
    leader = cluster.wait_leader(majority, WAIT_S)
    leader.client.put(b"k", b"new")
    assert leader.client.get(b"lost") is None

    knows.start(wait=False)
    line = _exit_message(knows)
    assert "lost" in line
    assert "data directory" in line
    assert cluster.wait_leader(majority) is leader
    for member in majority:
        assert member.running
        member.client.put(b"after", member.name.encode())
    _join_again(cluster, knows, line)
    assert knows.client.get(b"k") == b"new"
    assert knows.client.get(b"lost") is None


def test_starting_a_copy_of_a_running_member_stops_no_member(cluster: Cluster, tmp_path: Path) -> None:
    """Two processes share one member id. The one with older data detects that and exits."""
    leader = cluster.wait_leader()
    member = next(each for each in cluster.members if each is not leader)
    (address,) = addresses(1, tmp_path / "twin", proxied=False)
    own, ports = member.address, ("client_port", "peer_port", "metrics_port")
    command = [flag.replace(str(own.data_dir), str(address.data_dir)) for flag in member.command]
    for port in ports:
        old, new = f":{getattr(own, port)}", f":{getattr(address, port)}"
        command = [flag.replace(old, new) for flag in command]
    address.directory.mkdir(parents=True)
    _copy(member).rename(address.data_dir)
    twin = ServerProcess(address, command)
    try:
        twin.start(wait=False)
        puts, deadline_s = 0, time.monotonic() + WAIT_S
        while twin.running or puts < 30:
            assert time.monotonic() < deadline_s, "the copy has not stopped"
            leader.client.put(b"k", b"%d" % puts)
            puts += 1
        assert (twin.exit_code, b"is a clone" in twin.log()) == (REFUSED, True)
    finally:
        twin.close()
    cluster.wait_same_revision(WAIT_S)
    for each in (*cluster.members, twin):
        assert b"Traceback" not in each.log()
    assert all(each.running for each in cluster.members)
    assert [each.client.get(b"k") for each in cluster.members] == [b"%d" % (puts - 1)] * 3
