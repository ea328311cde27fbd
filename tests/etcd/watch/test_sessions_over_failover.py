"""Watches and leases on surviving members continue when the leader is killed."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest

from harness.etcd_client import EtcdClient, RpcFailed, prefix_end
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import under_test
from tests.kit.clients.workload import Writers

pytestmark = pytest.mark.process

LEASE_TTL_S = 3
RENEWALS_AFTER_KILL = 5


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(under_test()) as started:
        yield started.start()


def leader_and_others(cluster: Cluster) -> tuple[ServerProcess, list[ServerProcess]]:
    leader = cluster.wait_leader()
    return leader, [member for member in cluster.members if member is not leader]


class EventCollector:
    """Collects (revision, key) of every event below a prefix until a fence key is seen."""

    def __init__(self, client: EtcdClient, prefix: bytes, fence: bytes) -> None:
        self.seen: list[tuple[int, bytes]] = []
        self._fence = fence
        self._stream = client.watch(timeout_s=120.0)
        created = self._stream.watch_key(prefix, prefix_end(prefix), start_revision=1)
        assert created.created
        self._thread = threading.Thread(target=self._collect)
        self._thread.start()

    def _collect(self) -> None:
        with self._stream:
            for answer in self._stream:
                self.seen += [(event.kv.mod_revision, event.kv.key) for event in answer.events]
                if self.seen and self.seen[-1][1] == self._fence:
                    return

    def result(self, timeout_s: float = 30.0) -> list[tuple[int, bytes]]:
        """Return all events once the fence has been seen."""
        self._thread.join(timeout_s)
        assert not self._thread.is_alive(), f"the fence was not seen; last: {self.seen[-1:]}"
        return self.seen


def test_a_watch_on_a_survivor_sees_every_write_once_and_in_order(cluster: Cluster) -> None:
    leader, others = leader_and_others(cluster)
    fence = b"watched/fence"
    watches = [EventCollector(member.client, b"watched/", fence) for member in others]
    with Writers(cluster, b"watched/") as writers:
        writers.wait_for(300)
        leader.kill()
        writers.wait_for(300)
        leader.restart()
        writers.wait_for(100)
    others[0].client.put(fence, b"")
    history = others[0].client.prefix(b"watched/")
    expected = sorted((kv.mod_revision, kv.key) for kv in history.kvs)
    for watch in watches:
        assert watch.result() == expected
    acknowledged = {(revision, key) for key, (_, revision) in writers.outcomes.acknowledged.items()}
    assert acknowledged <= set(expected)


def keep_alive(client: EtcdClient, lease_id: int) -> int:
    """Renew a lease once; return its TTL, or 0 while there is no leader."""
    try:
        return int(client.keep_alive(lease_id, timeout_s=2.0).TTL)
    except (RpcFailed, StopIteration):
        return 0


@pytest.mark.core
def test_a_lease_renewed_through_a_follower_outlives_the_leader(cluster: Cluster) -> None:
    leader, others = leader_and_others(cluster)
    client = others[0].client
    lease_id = client.grant(LEASE_TTL_S).ID
    client.put(b"leased", b"v", lease=lease_id)
    leader.kill()
    for _ in range(RENEWALS_AFTER_KILL):
        eventually(lambda: keep_alive(client, lease_id) == LEASE_TTL_S, "the lease is renewed", poll_s=0.5)
        assert client.get(b"leased", serializable=True) == b"v"


def test_an_unrenewed_lease_expires_after_a_failover_and_not_early(cluster: Cluster) -> None:
    leader, others = leader_and_others(cluster)
    client = others[0].client
    granted_s = time.monotonic()
    lease_id = client.grant(LEASE_TTL_S).ID
    for key in (b"leased/1", b"leased/2"):
        client.put(key, b"v", lease=lease_id)
    before = cluster.wait_same_revision()  # a member that lacked the keys would seem to have deleted them
    leader.kill()
    for member in others:
        eventually(
            lambda member=member: not member.client.prefix(b"leased/", serializable=True).kvs,
            f"the keys are gone on {member.name}",
        )
        assert time.monotonic() - granted_s >= LEASE_TTL_S
    cluster.wait_leader()
    assert client.revision() == before + 1  # both keys were deleted in one revision
    assert lease_id not in client.leases()
