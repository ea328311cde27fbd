"""pysyncobj's data loss P1 (docs/decisions/0001), retried on real servers over TCP as P1b."""

from __future__ import annotations

import threading
from functools import partial

import pytest

from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options, under_test
from tests.kit.check import assert_identical_files
from tests.kit.clients.workload import assert_same_hash

pytestmark = pytest.mark.process

WRITES = 300
VALUE_BYTES = 20_000  # makes the snapshot several megabytes, in many chunks
OFTEN = Options(snapshot_count=20)


class BackgroundPut:
    """A put in a background thread, whose outcome is not known yet."""

    def __init__(self, member: ServerProcess, key: bytes) -> None:
        self.key = key
        self.outcome: object = None
        self._member = member
        self._thread = threading.Thread(target=self._put)
        self._thread.start()

    def _put(self) -> None:
        try:
            self.outcome = self._member.client.put(self.key, b"lost", timeout_s=20.0)
        except RpcFailed as error:
            self.outcome = error

    def join(self) -> None:
        self._thread.join()


def test_p1b_a_deposed_leader_that_gets_a_snapshot_acknowledges_no_lost_write() -> None:
    """Every member must have every write that was acknowledged.

    In pysyncobj, the old leader acknowledges its own two writes when the first snapshot chunk
    arrives after the partition, applies them, and then loses them, in five of five runs.
    """
    with Cluster(under_test(), proxied=True, options=OFTEN) as cluster:
        cluster.start()
        eventually(partial(cluster.wait_leader().client.put, b"before", b"x"), "a put is acknowledged")
        cluster.wait_same_revision()
        old = cluster.wait_leader()
        others = [member for member in cluster.members if member is not old]
        cluster.isolate(old)
        waiting = [BackgroundPut(old, b"lost%d" % number) for number in range(2)]
        new = cluster.wait_leader(others)
        for number in range(WRITES):
            # The quorum needs both members, so under load a pause of either causes an election.
            key, value = b"k%d" % number, b"%d " % number * (VALUE_BYTES // 4)
            eventually(partial(new.client.put, key, value), "the majority acknowledges a put")
        cluster.heal()
        cluster.wait_same_revision(60.0)
        for put in waiting:
            put.join()
            assert put.outcome is not None
            for member in cluster.members:
                kvs = eventually(partial(member.client.range, put.key), "a read succeeds").kvs
                if not isinstance(put.outcome, RpcFailed):
                    assert [kv.value for kv in kvs] == [b"lost"], f"{put.key!r} was acknowledged and is not there"
        assert_same_hash(cluster)
        if cluster.product.name == "dqlite":
            generations = {path.name for path in (old.address.data_dir / "db").iterdir()}
            assert generations != {"1"}, "the log sufficed: no snapshot was sent"
            assert_identical_files(cluster)
