"""Cuts a member off, so that it misses changes of permissions."""

from __future__ import annotations

from typing import Any

from tests.kit.simulation.scenarios import leader_of, others_than, settle_follower
from tests.kit.simulation.served_cluster import ServedCluster, ServedReplica

PARTITION_S = 2.0  # after the requests were sent; shorter than a request timeout
STALE_MEMBERS = ("deposed leader", "lagging follower", "follower of a deposed leader")


async def change_auth(member: ServedReplica, *requests: Any, token: str = "") -> None:
    for request in requests:
        method = request.DESCRIPTOR.name.removesuffix("Request")
        method = method if method in ("AuthEnable", "AuthDisable") else method.removeprefix("Auth")
        await member.call(f"Auth/{method}", request, token)


async def cut_off(cluster: ServedCluster, role: str) -> tuple[Any, Any]:
    """Partition the cluster; return the stale member and the leader of the majority."""
    leader = leader_of(cluster)
    follower = others_than(cluster, leader)[0]
    for member in cluster.members:
        await settle_follower(cluster, member)
    minority = {
        "deposed leader": [leader],
        "lagging follower": [follower],
        "follower of a deposed leader": [follower, leader],
    }[role]
    majority = [member for member in cluster.members if member not in minority]
    for member in minority:  # as after a pause of the process: no timeout has fired yet
        member.keep_role()
    cluster.network.partition([m.name for m in minority], [m.name for m in majority])
    await cluster.wait_for(lambda: cluster.leader in majority, "a leader of the majority")
    return minority[0], cluster.leader
