"""Simulated clusters with a lease service."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.etcd.lease.service import LeaseService, LeaseStore
from dqlite_py.pb import rpc_pb2
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, run_scenario

LIMITS = replace(SMALL_LIMITS, max_entry_frames_bytes=300 << 10)


# --- failures inside a batch ----------------------------------------------------------------------
@asynccontextmanager
async def running(*services: LeaseService) -> Any:
    tasks = [asyncio.get_running_loop().create_task(service.run()) for service in services]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def play_with_leases(
    folder: Path, scene: Callable[[SimCluster, SimReplica, LeaseService], Coroutine[Any, Any, None]]
) -> None:
    async def whole(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        service = lease_service(cluster, leader)
        async with running(service):
            await scene(cluster, leader, service)
        await assert_identical(cluster)

    run_scenario(folder, whole, limits=LIMITS)


def put_of(key: bytes, value: bytes = b"x", **fields: Any) -> rpc_pb2.PutRequest:
    return rpc_pb2.PutRequest(key=key, value=value, **fields)


def lease_service(cluster: SimCluster, member: SimReplica) -> LeaseService:
    return LeaseService(
        member.replica,
        LeaseStore(member.replica, member.machine),
        random.Random(member.number),
        member.parts.seams.clock.now_s,
        election_timeout_s=cluster.limits.election_timeout_s,
    )
