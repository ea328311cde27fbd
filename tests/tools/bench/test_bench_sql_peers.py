"""The benchmark that compares SQL with Canonical's dqlite."""

from __future__ import annotations

from pathlib import Path
from shutil import which
from typing import Any

import pytest

from bench.sql_peers import OPERATIONS, PROTOCOLS, WORKLOADS, markdown, measure
from tests.kit.requirements import requires, unavailable


def test_each_server_is_compared_with_dqlite_where_dqlite_has_the_workload() -> None:
    ours = [{"per_s": 1500.0, "cpu_us": 500.0, "p99_ms": 2.0, "generator_percent": 7.0}]
    peer = [{"per_s": 300.0, "cpu_us": 2000.0, "p99_ms": 40.0, "generator_percent": 5.0}]
    results: dict[str, Any] = {
        "when": "today",
        "command": "python -m bench sql-peers",
        "machine": "one",
        "settings": "two",
        "dqlite_version": "1.10.0",
        "sql_peers": {"Inserts": {"ours": ours, "dqlite": peer}, "Reads": {"ours": ours}},
        "failed": ["the connection was reset"],
    }
    text = markdown(results)
    assert "| Inserts | ours | 1,500 | 5.00 | 500 | 0.25 | 2.0 | 7 |" in text
    assert "| Reads | ours | 1,500 | - | 500 | - | 2.0 | 7 |" in text
    assert text.endswith("- the connection was reset\n")
    faster = [{**ours[0], "per_s": 600.0}, *ours]
    results["sql_peers"] = {"Inserts": {"dqlite_py, gRPC": faster, "earlier 1 (a), gRPC": peer * 2}}
    assert "| Inserts | earlier 1 (a), gRPC | 3.50 | 2.00 to 5.00 |" in markdown(results)


@pytest.mark.long
@pytest.mark.process
def test_every_workload_runs_over_every_protocol_and_leaves_the_acknowledged_writes() -> None:
    if not (which("go") and which("gcc") and Path("/usr/include/dqlite.h").exists()):
        requires(unavailable("go:sql_load", "install Go, and the Debian packages gcc and libdqlite-dev"))
    results: dict[str, Any] = {}
    measure(1, 0.2, OPERATIONS, PROTOCOLS, [], results, print)
    measured = {title: len(servers) for title, servers in results["sql_peers"].items()}
    assert measured == {workload.title: len(workload.protocols) for workload in WORKLOADS}
