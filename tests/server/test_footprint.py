"""The memory and CPU use of three idle members."""

from __future__ import annotations

import pytest

from bench.measure import idle_cpu_percent, rss_mb
from harness.processes import Cluster
from harness.products import under_test

pytestmark = pytest.mark.process

RSS_MAX_MB = 70.0
IDLE_CPU_MAX_PERCENT = 2.0
IDLE_WINDOW_S = 5.0


def test_idle_members_use_little_memory_and_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KIT_STARTS", "whole")
    with Cluster(under_test()) as cluster:
        cluster.start()
        used = {name: rss_mb(pid) for name, pid in cluster.pids().items()}
        assert max(used.values()) <= RSS_MAX_MB, used
        idle = idle_cpu_percent(cluster, IDLE_WINDOW_S)
        assert max(idle) <= IDLE_CPU_MAX_PERCENT, idle
