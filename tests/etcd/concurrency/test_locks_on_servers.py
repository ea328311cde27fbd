"""Locks and elections on three real servers, through etcdctl, gRPC and JSON, with kills."""

from __future__ import annotations

import base64
import json
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from harness.etcd_client import RpcFailed
from harness.etcdctl import FollowedCommand, etcdctl
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import etcd_binary, under_test
from tests.kit.clients.lock_client import LockClient
from tests.kit.requirements import ETCD, requires

pytestmark = pytest.mark.process

SHORT_TTL_S = 3
FAILOVER_S = 30.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    requires(ETCD)
    with Cluster(under_test()) as cluster:
        yield cluster.start()


@pytest.fixture(autouse=True)
def _all_run(cluster: Cluster) -> None:
    for member in cluster.members:
        if not member.running:
            member.start()
    cluster.wait_voters()


def call_gateway(member: ServerProcess, path: str, **fields: str) -> Any:
    url, body = f"http://{member.address.client}/v3/{path}", json.dumps(fields).encode()
    with urllib.request.urlopen(url, body, timeout=60) as answer:
        return json.loads(answer.read())


def encoded(value: bytes) -> str:
    return base64.b64encode(value).decode()


def keys_of(member: ServerProcess, name: bytes) -> list[bytes]:
    found = member.client.prefix(name + b"/", sort_target=2, sort_order=1).kvs
    return [one.key for one in found]


def wait_for_queue(member: ServerProcess, name: bytes, count: int) -> list[bytes]:
    def enough() -> list[bytes]:
        keys = keys_of(member, name)
        return keys if len(keys) == count else []

    return eventually(enough, f"{count} stand in line for {name!r}")


def wait_for_writes(member: ServerProcess) -> None:
    """Wait until a member has the responses to its committed writes. A waiter cancelled earlier keeps its key."""
    member.client.put(b"barrier", b"")


def test_etcdctl_and_the_lock_service_share_one_queue(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.members
    n2.client.grant(600, 0x10)
    with (
        LockClient(n2.address.client) as client,
        FollowedCommand(n1.address.client, "lock", "mixed", "--ttl=600") as first,
    ):
        first.until("mixed/")
        ours = client.lock_later(b"mixed", 0x10)
        wait_for_queue(n3, b"mixed", 2)
        with FollowedCommand(n3.address.client, "lock", "mixed", "--ttl=600") as last:
            line = wait_for_queue(n3, b"mixed", 3)
            assert line[1] == b"mixed/10"
            assert first.text().strip() == line[0].decode()
            assert not ours.done()
            client.unlock(line[0])
            assert ours.result(20).key == b"mixed/10"
            assert last.text() == ""
            client.unlock(b"mixed/10")
            last.until(line[2].decode())


def test_etcdctl_runs_a_command_under_the_lock_and_releases_it(cluster: Cluster) -> None:
    n1, n2, _ = cluster.members
    n2.client.put(b"counted", b"0")

    def one(number: int) -> int:
        endpoint = cluster.members[number % 3].address.client
        own = f"{etcd_binary('etcdctl')} --endpoints={endpoint}"
        script = f"v=$({own} get counted --print-value-only); {own} put counted $((v+1))"
        return etcdctl(endpoint, "lock", "counting", "--", "sh", "-c", script)[0]

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(one, range(8))) == [0] * 8
    assert n1.client.get(b"counted") == b"8"
    assert keys_of(n1, b"counting") == []


def test_the_lock_of_a_killed_holder_passes_on_after_its_ttl(cluster: Cluster) -> None:
    n1, n2, _ = cluster.members
    n2.client.grant(600, 0x21)
    started_s = time.monotonic()
    with LockClient(n2.address.client) as client:
        with FollowedCommand(n1.address.client, "lock", "left", f"--ttl={SHORT_TTL_S}") as holder:
            holder.until("left/")
            waiting = client.lock_later(b"left", 0x21)
            wait_for_queue(n1, b"left", 2)
            assert not waiting.done()
        assert waiting.result(FAILOVER_S).key == b"left/21"
        assert time.monotonic() - started_s >= SHORT_TTL_S
        client.unlock(b"left/21")


@pytest.mark.core
def test_locks_and_elections_survive_a_leader_kill(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    one, two = (member for member in cluster.members if member is not leader)
    one.client.grant(600, 0x31)
    two.client.grant(600, 0x32)
    with (
        LockClient(one.address.client) as client,
        LockClient(two.address.client) as other,
        FollowedCommand(one.address.client, "lock", "over", f"--ttl={SHORT_TTL_S}") as holder,
        FollowedCommand(two.address.client, "elect", "office", "first") as elected,
    ):
        holder.until("over/")
        elected.until("first")
        waiting = other.lock_later(b"over", 0x32)
        candidate = client.campaign_later(b"office", 0x31, b"second")
        wait_for_queue(one, b"over", 2)
        [first, _] = wait_for_queue(one, b"office", 2)
        leaders = other.observe(b"office")
        assert next(leaders).value == b"first"
        leader.kill()
        cluster.wait_leader([one, two])
        # The holder keeps renewing, so the failover does not release the lock.
        assert keys_of(one, b"over")[1] == b"over/32"
        assert not waiting.done()
        assert not candidate.done()
        client.unlock(first)
        assert candidate.result(FAILOVER_S).leader.key == b"office/31"
        assert next(leaders).value == b"second"
        client.proclaim(candidate.result().leader, b"third")
        assert next(leaders).value == b"third"
        holder.__exit__()
        assert waiting.result(FAILOVER_S).key == b"over/32"
        leader.start()
        cluster.wait_voters()
        with LockClient(leader.address.client) as returned:
            assert returned.leader(b"office").value == b"third"
            assert returned.lock(b"over", 0x32).key == b"over/32"


def test_the_lock_passes_on_if_its_holder_dies_with_the_leader(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    one, _ = (member for member in cluster.members if member is not leader)
    one.client.grant(600, 0x41)
    with LockClient(one.address.client) as client:
        with FollowedCommand(one.address.client, "lock", "both", f"--ttl={SHORT_TTL_S}") as holder:
            holder.until("both/")
            waiting = client.lock_later(b"both", 0x41)
            wait_for_queue(one, b"both", 2)
        killed_s = time.monotonic()
        leader.kill()
        assert waiting.result(FAILOVER_S).key == b"both/41"
        # The new leader gives every lease its full TTL again.
        assert time.monotonic() - killed_s >= SHORT_TTL_S
        client.unlock(b"both/41")


def test_elect_prints_each_leader_to_a_listener(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.members
    with (
        FollowedCommand(n1.address.client, "elect", "post", "-l") as listener,
        FollowedCommand(n2.address.client, "elect", "post", "p1") as first,
    ):
        first.until("p1")
        listener.until("p1")
        with FollowedCommand(n3.address.client, "elect", "post", "p2") as second:
            line = wait_for_queue(n1, b"post", 2)
            assert second.text() == ""
            n1.client.delete(line[0])
            second.until("p2")
            listener.until("p2")


def test_a_cancelled_waiter_leaves_the_queue_immediately(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.members
    for lease in (0x51, 0x52, 0x53):
        n1.client.grant(600, lease)
    with LockClient(n2.address.client) as client:
        client.lock(b"given-up", 0x51)
        cancel = client.lock_until_cancelled(b"given-up", 0x52)
        wait_for_queue(n3, b"given-up", 2)
        later = client.lock_later(b"given-up", 0x53)
        wait_for_queue(n3, b"given-up", 3)
        wait_for_writes(n2)
        cancel()
        assert wait_for_queue(n3, b"given-up", 2) == [b"given-up/51", b"given-up/53"]
        with pytest.raises(RpcFailed, match="DEADLINE_EXCEEDED"):
            client.lock(b"given-up", 0x52, timeout_s=2.5)  # it must have joined the queue by then
        wait_for_queue(n3, b"given-up", 2)
        client.unlock(b"given-up/51")
        assert later.result(20).key == b"given-up/53"


def test_a_waiter_whose_lease_ends_gets_session_expired(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.members
    for lease in (0x58, 0x59):
        n1.client.grant(600, lease)
    with LockClient(n2.address.client) as client:
        client.lock(b"ended", 0x58)
        waiting = client.lock_later(b"ended", 0x59)
        wait_for_queue(n3, b"ended", 2)
        n1.client.revoke(0x59)
        client.unlock(b"ended/58")
        with pytest.raises(RpcFailed, match="UNKNOWN: mutex: session is expired"):
            waiting.result(20)


@pytest.mark.core
def test_locks_work_through_the_json_gateway(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.members
    for lease in (0x61, 0x62):
        n1.client.grant(600, lease)

    def lock(member: ServerProcess, lease: int) -> bytes:
        found = call_gateway(member, "lock/lock", name=encoded(b"json"), lease=str(lease))
        return base64.b64decode(found["key"])

    assert lock(n1, 0x61) == b"json/61"
    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(lock, n2, 0x62)
        wait_for_queue(n3, b"json", 2)
        assert not second.done()
        call_gateway(n3, "lock/unlock", key=encoded(b"json/61"))
        assert second.result(20) == b"json/62"


def test_a_disconnected_json_client_leaves_the_queue(cluster: Cluster) -> None:
    n1, n2, _ = cluster.members
    for lease in (0x71, 0x72):
        n1.client.grant(600, lease)
    with LockClient(n1.address.client) as client:
        client.lock(b"gone", 0x71)
    with closing(HTTPConnection(n2.address.client)) as waiter:
        waiter.request("POST", "/v3/lock/lock", json.dumps({"name": encoded(b"gone"), "lease": str(0x72)}))
        wait_for_queue(n2, b"gone", 2)
        wait_for_writes(n2)
    assert wait_for_queue(n1, b"gone", 1) == [b"gone/71"]
