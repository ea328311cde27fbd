"""This server responds to kube-apiserver's recorded calls as etcd does."""

from __future__ import annotations

import pytest

from harness.processes import Cluster
from harness.products import under_test
from tests.interop.kubernetes.replay import Replayer, read_recorded_calls


@pytest.mark.core
@pytest.mark.process
def test_replayed_calls_get_etcds_responses() -> None:
    recorded = read_recorded_calls()
    assert {call.method for call in recorded} >= {"KV/Txn", "KV/Range", "Watch/Watch"}
    with Cluster(under_test(), 1) as cluster:
        cluster.start()
        answered = Replayer(cluster.endpoints[0]).replay(recorded)
    for here, etcd in zip(answered, recorded, strict=True):
        assert here.line() == etcd.line()
