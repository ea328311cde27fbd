"""The memory and CPU use of three idle members."""

from __future__ import annotations

import pytest

from bench.measure import cpu_s, idle_cpu_percent, rss_mb
from harness.processes import Cluster
from harness.products import under_test

pytestmark = pytest.mark.process

RSS_MAX_MB = 70.0
# CPU times differ severalfold between machines, so the member's own start is the unit.
IDLE_CPU_MAX_STARTS = 0.2
IDLE_WINDOW_S = 5.0


def test_idle_members_use_little_memory_and_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KIT_STARTS", "whole")
    with Cluster(under_test()) as cluster:
        cluster.start()
        used = {name: rss_mb(pid) for name, pid in cluster.pids().items()}
        assert max(used.values()) <= RSS_MAX_MB, used
        start_s = min(map(cpu_s, cluster.pids().values()))
        idle_s = max(idle_cpu_percent(cluster, IDLE_WINDOW_S)) / 100 * IDLE_WINDOW_S
        print(f"CPU time: {start_s} s to start, {idle_s:.2f} s while idle")
        assert idle_s <= IDLE_CPU_MAX_STARTS * start_s
