"""The final check of an aged run: the cluster accepts a write, and every member then has the same data."""

from __future__ import annotations

import time

from harness import aging
from harness.convergence import differences
from harness.processes import WaitTimeout, eventually
from jepsen.checkers.result import Result
from jepsen.nodes.cluster import POLL_S, Cluster


def check_convergence(cluster: Cluster, timeout_s: float) -> Result:
    """Compare all servers with one voter, including read replicas and servers that are still joining."""
    result, began_s = Result("convergence"), time.monotonic()
    voter = cluster.leader() or cluster.servers[0]
    try:
        eventually(lambda: aging.execute(voter, "INSERT INTO event VALUES ('end')"), "a write", timeout_s, POLL_S)
    except WaitTimeout as late:
        result.add("accepts no write", str(late))
        return result
    expected = [node for node in cluster.all_nodes if node.running or node in cluster.everyone]
    others = [node for node in expected if node is not voter and not node.is_witness]
    for node in others:
        try:
            if different := differences(node, voter, timeout_s):
                result.add("diverged", f"{node.name} differs from {voter.name} in {', '.join(different)}")
        except WaitTimeout as late:
            result.add("never caught up", str(late))
    result.stats["compared"] = [node.name for node in (voter, *others)]
    result.seconds = time.monotonic() - began_s
    return result
