"""``--leader-priority`` on real servers, with the command line's ``status`` and ``leader move``."""

from __future__ import annotations

import json
import sys
import time

import pytest

from dqlite_py.replica.core.limits import ReplicaLimits
from harness.processes import Cluster, eventually, run

pytestmark = [pytest.mark.process, pytest.mark.long]

HANDOFF_S = 180.0  # an overloaded server is not preferred until 30 s after the overload


def dqlite_py(cluster: Cluster, *arguments: str) -> str:
    endpoints = ",".join(member.address.client for member in cluster.running())
    done = run([sys.executable, "-m", "dqlite_py", *arguments, f"--endpoints={endpoints}"])
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_leadership_follows_the_priorities_until_an_operator_moves_it() -> None:
    with Cluster() as cluster:
        weak, usual, best = cluster.members
        weak.command.append("--leader-priority=0")  # it creates the cluster, so it leads first
        best.command.append("--leader-priority=5")
        cluster.start()
        weak.client.put(b"k", b"v")
        eventually(lambda: cluster.leader() is best, "the preferred server leads", HANDOFF_S, 0.5)
        assert "n3=5, n2=1, n1=0" in dqlite_py(cluster, "status")
        assert [row["leader_priority"] for row in json.loads(dqlite_py(cluster, "status", "-o", "json"))] == [0, 1, 5]

        dqlite_py(cluster, "leader", "move")
        assert cluster.wait_leader() is usual
        dqlite_py(cluster, "leader", "move", weak.name)
        term = weak.client.status().raftTerm
        time.sleep(5 * ReplicaLimits().min_leader_probation_s)  # longer than the probation of a former leader
        assert (cluster.leader(), weak.client.status().raftTerm) == (weak, term)

        assert weak.terminate() == 0
        assert cluster.wait_leader() is best
        assert best.client.range(b"k").kvs[0].value == b"v"
