"""A linearizable read never returns stale data, on any member."""

from __future__ import annotations

import pytest

from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import under_test
from tests.kit.clients.register import KEY, Readers

pytestmark = pytest.mark.process

PAUSES = 3


def put_through(member: ServerProcess, readers: Readers, times: int) -> None:
    """Write ``times`` times through a member with a quorum, retrying unknown outcomes."""
    for _ in range(times):
        eventually(lambda: readers.put(member.client) is None, "a put is acknowledged")


def read_through(member: ServerProcess) -> bytes | None:
    """Return the result of the first linearizable read that succeeds. Under load, an election can fail one."""
    return eventually(lambda: [member.client.get(KEY)], "a read succeeds")[0]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_partitioned_member_serves_no_stale_linearizable_read(role: str) -> None:
    with Cluster(under_test(), proxied=True) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        lonely = leader
        if role == "follower":
            lonely = next(member for member in cluster.members if member is not leader)
        others = [member for member in cluster.members if member is not lonely]
        eventually(lambda: others[0].client.put(KEY, b"old"), "a put is acknowledged")
        assert read_through(lonely) == b"old"
        cluster.isolate(lonely)
        cluster.wait_leader(others)
        eventually(lambda: others[0].client.put(KEY, b"new"), "the majority acknowledges a put")
        with pytest.raises(RpcFailed):
            lonely.client.get(KEY, timeout_s=3.0)
        # Serializable reads still work, and return the stale value.
        assert lonely.client.get(KEY, serializable=True) == b"old"
        with pytest.raises(RpcFailed):
            lonely.client.put(KEY, b"lost", timeout_s=3.0)
        assert read_through(others[0]) == b"new"
        cluster.heal()
        cluster.wait_same_revision()
        assert read_through(lonely) in {b"new", b"lost"}  # the refused put's outcome is unknown


def test_a_paused_leader_serves_no_stale_read_when_it_resumes() -> None:
    with Cluster(under_test()) as cluster:
        cluster.start()
        with Readers(cluster.members) as readers:
            for _ in range(PAUSES):
                old = cluster.wait_leader()
                others = [member for member in cluster.members if member is not old]
                put_through(others[0], readers, 5)
                readers.wait_for_reads(old)
                old.pause()  # with reads in flight, and more arriving during the pause
                try:
                    cluster.wait_leader(others)
                    put_through(others[0], readers, 20)
                finally:
                    old.resume()
                put_through(others[1], readers, 20)
                readers.wait_for_reads(old)
                cluster.wait_leader()


def test_reads_stay_fresh_while_a_member_is_partitioned_and_returns() -> None:
    with Cluster(under_test(), proxied=True) as cluster:
        cluster.start()
        with Readers(cluster.members) as readers:
            for lonely in (cluster.wait_leader(), cluster.members[0]):
                others = [member for member in cluster.members if member is not lonely]
                cluster.isolate(lonely)
                cluster.wait_leader(others)
                put_through(others[0], readers, 20)
                cluster.heal()
                put_through(others[1], readers, 5)
                readers.wait_for_reads(lonely)
