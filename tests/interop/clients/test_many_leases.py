"""Thousands of leases, renewed by etcd's Go client, survive the loss of the leader.

``--long`` runs ten thousand leases on nine connections for two minutes.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from harness.processes import Cluster
from harness.products import under_test
from harness.toolchains import go_program
from tests.interop.clients import INTEROP

pytestmark = pytest.mark.process

TTL_S = 30  # also in the short run, because a busy machine may stall for seconds
CONNECTIONS = 9
TIMEOUT_S = 600.0


def run(program: Path, cluster: Cluster, leases: int, keep_s: int, end: str) -> dict[str, Any]:
    """Return the program's results for each phase. The leader is killed during the renewals."""
    options = {
        "endpoints": ",".join(cluster.endpoints),
        "leases": leases,
        "connections": CONNECTIONS,
        "ttl": TTL_S,
        "keep": f"{keep_s}s",
        "end": end,
    }
    command = [str(program), *(f"-{name}={value}" for name, value in options.items())]
    phases: dict[str, Any] = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                phase = json.loads(line)
                print(phase)
                phases[phase.pop("phase")] = phase
                if "grant" in phases and "keep" not in phases:
                    cluster.wait_leader().restart()
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()
    return phases


@pytest.mark.parametrize(
    ("leases", "keep_s", "end"),
    [
        (900, 10, "revoke"),
        pytest.param(10_000, 120, "revoke", marks=pytest.mark.long),
        pytest.param(10_000, 40, "expire", marks=pytest.mark.long),
    ],
)
def test_no_lease_expires_while_it_is_renewed(
    leases: int, keep_s: int, end: str, tmp_path: Path, may_build: bool
) -> None:
    program = go_program("goleases", ".", build=may_build, beside=INTEROP)
    with Cluster(under_test(), directory=tmp_path) as cluster:
        phases = run(program, cluster.start(), leases, keep_s, end)
    assert (phases["grant"]["refused"], phases["grant"]["leases"]) == (0, leases)
    assert (phases["keep"]["lost"], phases["keep"]["leases"]) == (0, leases)
    assert phases[end]["leases"] == 0
