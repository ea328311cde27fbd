"""Unmodified etcdctl 3.5.1 against each of three members, for commands without fixed output."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from harness.etcdctl import FollowedCommand, etcdctl, etcdctl_json, etcdctl_ok
from harness.processes import Cluster, eventually, run
from harness.products import Etcd, etcd_binary, under_test

pytestmark = pytest.mark.process

CHECK_TIMEOUT_S = 150.0  # `check perf` writes for a minute


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(under_test()) as started:
        yield started.start()


@pytest.fixture(params=["n1", "n2", "n3"])
def endpoint(request: pytest.FixtureRequest, cluster: Cluster) -> str:
    return cluster[request.param].address.client


def test_a_live_watch_sees_puts_through_other_members(cluster: Cluster, endpoint: str) -> None:
    with FollowedCommand(endpoint, "watch", "live", "--prev-kv") as watch:

        def in_place() -> bool:
            etcdctl_ok(endpoint, "put", "live", "probe")
            return "probe" in watch.text()

        eventually(in_place, "the watch shows a put")
        for number, member in enumerate(cluster.members):
            etcdctl_ok(member.address.client, "put", "live", f"from {number}")
        for number in range(len(cluster.members)):
            watch.until(f"from {number}")
        etcdctl_ok(endpoint, "del", "live")
        watch.until("DELETE")


def test_member_list_names_every_member(cluster: Cluster, endpoint: str) -> None:
    members = etcdctl_json(endpoint, "member", "list")["members"]
    found = {member["name"]: (member["clientURLs"], member["peerURLs"], "isLearner" in member) for member in members}
    assert found == {
        member.name: ([f"http://{member.address.client}"], [f"http://127.0.0.1:{member.address.peer_port}"], False)
        for member in cluster.members
    }
    for line in etcdctl_ok(endpoint, "member", "list").splitlines():
        assert line.split(", ")[1] == "started"


def test_endpoint_status_agrees_on_the_leader(cluster: Cluster, endpoint: str) -> None:
    found = etcdctl_json(endpoint, "endpoint", "status", "--cluster")
    assert sorted(status["Endpoint"] for status in found) == sorted(
        f"http://{endpoint}" for endpoint in cluster.endpoints
    )
    ids = {status["Status"]["header"]["member_id"] for status in found}
    leaders = {status["Status"]["leader"] for status in found}
    assert len(ids) == len(cluster.members)
    assert len(leaders) == 1
    assert leaders <= ids
    for status in found:
        assert status["Status"]["dbSize"] > 0
        assert status["Status"]["raftIndex"] >= status["Status"]["raftAppliedIndex"] > 0


def test_endpoint_health_reports_healthy(cluster: Cluster, endpoint: str) -> None:
    found = etcdctl_json(endpoint, "endpoint", "health", "--cluster")
    assert [member["health"] for member in found] == [True] * len(cluster.members)
    code, out, err = etcdctl(endpoint, "endpoint", "health")
    assert code == 0
    assert "is healthy" in out + err


def test_a_lease_kept_alive_lives_and_then_expires(endpoint: str) -> None:
    lease = etcdctl_ok(endpoint, "lease", "grant", "3").split()[1]
    with FollowedCommand(endpoint, "lease", "keep-alive", lease) as renewals:
        etcdctl_ok(endpoint, "put", "x/1", "v", f"--lease={lease}")
        for line in renewals.lines(3):
            assert line == f"lease {lease} keepalived with TTL(3)"
        assert "v" in etcdctl_ok(endpoint, "get", "x/1")
    eventually(lambda: not etcdctl_ok(endpoint, "get", "x/1"), "the key expires")
    assert "already expired" in etcdctl_ok(endpoint, "lease", "timetolive", lease)


def test_a_mirror_follows_in_both_directions(cluster: Cluster) -> None:
    with Cluster(Etcd(), 1) as other:
        other.start()
        ours, theirs = cluster.members[0].client, other.members[0].client
        for source, target in ((ours, theirs), (theirs, ours)):
            prefix = f"from-{source.address}/"
            source.put(f"{prefix}before".encode(), b"1")
            with FollowedCommand(source.address, "make-mirror", target.address, f"--prefix={prefix}"):
                copied = partial(target.get, f"{prefix}before".encode())
                eventually(lambda copied=copied: copied() == b"1", "what was there is copied")
                source.put(f"{prefix}later".encode(), b"2")
                source.delete(f"{prefix}before".encode())
                eventually(lambda copied=copied: copied() is None, "a deletion is copied")
                assert target.get(f"{prefix}later".encode()) == b"2"


@pytest.mark.long
@pytest.mark.parametrize("check", ["perf", "datascale"])
def test_etcdctl_check_runs_to_completion(cluster: Cluster, check: str) -> None:
    """Whether a check passes depends on the machine and its load, so that is not asserted."""
    command = [etcd_binary("etcdctl"), f"--endpoints={cluster.endpoints[0]}", "check", check]
    done = run([*command, "--load=s", "--auto-compact", "--auto-defrag"], CHECK_TIMEOUT_S)
    output = done.stdout + done.stderr
    print(output[output.rfind("100.00%") :])
    assert "Compacted with revision" in output
    assert "Defragmented" in output
    assert "PASS: " in output
    assert not cluster.members[0].client.prefix(b"/etcdctl-check-").kvs
