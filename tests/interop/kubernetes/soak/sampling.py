"""Measurements of members and API servers, from /proc, the disk and their metrics."""

from __future__ import annotations

import os
import re
import ssl
import urllib.request
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.measure import cpu_s, rss_mb
from harness.processes import ServerProcess

TIMEOUT_S = 10.0
BLOCK_BYTES = 512
CALLS = re.compile(r'^etcd_request_duration_seconds_(count|sum)\{(.*?operation="([^"]*)".*?)\} (\S+)$', re.MULTILINE)
MEMBER_METRICS = {
    "compact_revision": "etcd_debugging_mvcc_compact_revision",
    "database_bytes": "etcd_mvcc_db_total_size_in_bytes",
    "database_used_bytes": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "is_leader": "etcd_server_is_leader",
    "leader_changes": "etcd_server_leader_changes_seen_total",
}


def disk_mb(folder: Path) -> float:
    """Return the disk space that the files below a directory occupy."""
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # the server has just deleted it
                blocks += Path(parent, name).stat().st_blocks
    return round(blocks * BLOCK_BYTES / 1e6, 1)


def process_usage(pid: int) -> dict[str, float] | None:
    """Return the resources that a process uses, or None if it has exited."""
    try:
        return {
            "pid": pid,
            "cpu_s": cpu_s(pid),
            "fds": len(os.listdir(f"/proc/{pid}/fd")),
            "threads": len(os.listdir(f"/proc/{pid}/task")),
            "rss_mb": rss_mb(pid),
        }
    except (FileNotFoundError, ProcessLookupError, AssertionError):  # a zombie has no resident memory
        return None


def member_metrics(member: ServerProcess, context: ssl.SSLContext) -> dict[str, float]:
    """Return the member's ``MEMBER_METRICS``. Raises OSError."""
    url = f"https://127.0.0.1:{member.address.metrics_port}/metrics"
    with urllib.request.urlopen(url, timeout=TIMEOUT_S, context=context) as response:
        text = response.read().decode()
    values = dict(line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("etcd_"))
    return {name: float(values[metric]) for name, metric in MEMBER_METRICS.items()}


def apiserver_calls(metrics: str) -> dict[str, Any]:
    """Return the API server's totals of datastore calls, of lease renewals and of created pods."""
    calls: defaultdict[str, dict[str, float]] = defaultdict(lambda: {"count": 0.0, "sum": 0.0})
    totals = {"lease_renewals": 0.0, "pods_created": 0.0}
    for part, labels, operation, value in CALLS.findall(metrics):
        calls[operation][part] = round(calls[operation][part] + float(value), 4)
        if part == "count" and operation == "update" and 'resource="leases"' in labels:
            totals["lease_renewals"] += float(value)
        if part == "count" and operation == "create" and 'resource="pods"' in labels:
            totals["pods_created"] += float(value)
    return {"calls": dict(calls), **totals}
