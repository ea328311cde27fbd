"""The cost of inserts into several databases is measured on real servers."""

from __future__ import annotations

import pytest

from bench.databases import measure
from harness.processes import Cluster

pytestmark = pytest.mark.process


def test_inserts_have_a_measurable_cost_on_the_leader() -> None:
    with Cluster(size=1) as cluster:
        cluster.start()
        found = measure(cluster, count=2, seconds=0.5)
    assert found["per_s"] > 0
    assert found["leader_us"] > 0
    assert not found["follower_us"]
