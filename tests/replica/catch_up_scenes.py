"""Steps that leave a member behind a cluster with much data."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from tests.kit.simulation.cluster import SMALL_LIMITS
from tests.kit.simulation.scenarios import leader_of, others_than, put_many, slow_down

DATA_BYTES = 1_500_000
LIMITS = replace(SMALL_LIMITS, snapshot_chunk_bytes=128 << 10, scrub_bytes_per_s=0)


async def trim_logs(cluster, prefix):
    await put_many(leader_of(cluster), prefix, 30, 20)
    await asyncio.sleep(0.5)
    for member in cluster.members:
        if member.up:
            await member.replica.checkpoint()


async def fill(cluster, share=0.75):
    """Store data, and shrink each disk until ``share`` of it is in use."""
    await put_many(leader_of(cluster), "data", 30, DATA_BYTES // 30)
    await trim_logs(cluster, "first")
    await asyncio.sleep(1.0)
    if any(member.disk.used_bytes() > 1.5 * DATA_BYTES for member in cluster.members):
        await trim_logs(cluster, "second")  # a follower has appended the small entries to a segment of large ones
        await asyncio.sleep(1.0)
    for member in cluster.members:
        member.disk.capacity = int((member.disk.used_bytes() + member.log.bytes_to_preallocate) / share)
        assert member.disk.free_bytes("/") < DATA_BYTES


async def leave_behind(cluster):
    """Return a stopped follower that needs a snapshot."""
    behind = others_than(cluster, leader_of(cluster))[-1]
    await behind.crash()
    await trim_logs(cluster, "missed")
    return behind


async def start_overwriting(cluster, member):
    await member.start()
    slow_down(member, "files", 0.05)
    await cluster.wait_for(lambda: member.sink._incoming and member.sink._incoming.offset, "a transfer")
    assert member.parts.databases.discarded_for
