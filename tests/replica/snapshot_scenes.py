"""Followers that need a snapshot, and a worker that runs a transfer's jobs inline."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of, others_than, put, put_many


async def leave_behind(cluster: SimCluster) -> SimReplica:
    """Crash a follower and let the others trim their logs beyond it."""
    leader = leader_of(cluster)
    behind = others_than(cluster, leader)[0]
    await put(leader, b"generation", b"old")
    await cluster.wait_for(lambda: behind.replica.applied_index == leader.replica.applied_index, "it has that")
    await behind.replica.checkpoint()
    await behind.crash()
    await put_many(leader, "k", 60)
    await put(leader, b"generation", b"new")
    for member in cluster.members:
        if member.up:
            await member.replica.checkpoint()
            assert member.first_index > behind.replica.applied_index + 1
    return behind


class InlineWorker:
    async def run(self, job: Callable[[], Any]) -> Any:
        return job()


async def leave_one_behind(cluster: SimCluster) -> tuple[SimReplica, SimReplica]:
    """Return the leader, and a crashed follower that its log no longer reaches."""
    leader = leader_of(cluster)
    behind = others_than(cluster, leader)[0]
    await behind.crash()
    await put_many(leader, "k", 60)
    for member in cluster.members:
        if member.up:
            await member.replica.checkpoint()
    return leader, behind
