"""Limits that force writes into the backlog, and the versions of the written keys."""

from __future__ import annotations

from dataclasses import replace

from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.cluster import SMALL_LIMITS, SimReplica

LIMITS = replace(
    SMALL_LIMITS, write_window_commands=2, write_window_bytes=3000, max_queue_commands=8, max_batch_commands=2
)


async def versions(member: SimReplica) -> dict[bytes, int]:
    response = await member.kv.range(rpc.RangeRequest(key=b"k", range_end=b"l"))
    return {pair.key: pair.version for pair in response.kvs}
