"""Without a leader, requests wait up to a limit on their number and size."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.errors import RequestTimeout, TooManyRequests
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario

LIMITS = replace(SMALL_LIMITS, max_backlog_requests=10, max_backlog_bytes=4000, max_waiting_reads=10)


async def response_types(requests: list[Any]) -> list[type[Any]]:
    """Run requests concurrently, and return the type of each response or error."""
    answers = await asyncio.gather(*requests, return_exceptions=True)
    return [type(answer) for answer in answers]


async def leaderless(cluster: SimCluster) -> SimReplica:
    member = others_than(cluster, leader_of(cluster))[0]
    await put(member, b"k")
    isolate(cluster, member)
    await cluster.wait_for(lambda: member.replica.leader_id == 0, "a member without a leader")
    return member


def test_writes_beyond_the_waiting_limit_are_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await leaderless(cluster)
        became = await response_types([put(member, b"k%d" % number) for number in range(25)])
        assert became.count(TooManyRequests) == 15
        assert became.count(RequestTimeout) == 10
        # Requests that timed out have freed their slots.
        assert await response_types([put(member, b"k")]) == [RequestTimeout]

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_waiting_writes_are_also_limited_by_size(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await leaderless(cluster)
        became = await response_types([put(member, b"k", bytes(1500)) for _ in range(6)])
        assert became.count(TooManyRequests) == 4
        assert became.count(RequestTimeout) == 2

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_linearizable_reads_beyond_the_waiting_limit_are_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await leaderless(cluster)
        request = rpc.RangeRequest(key=b"k")
        reads = [member.kv.range(request) for _ in range(25)]
        local = asyncio.ensure_future(member.kv.range(rpc.RangeRequest(key=b"k", serializable=True)))
        became = await response_types(reads)
        assert became.count(TooManyRequests) == 15
        assert became.count(RequestTimeout) == 10
        assert (await local).count == 1  # a serializable read needs no leader

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_waiting_requests_are_served_when_a_leader_returns(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await leaderless(cluster)
        writing = asyncio.ensure_future(response_types([put(member, b"k%d" % n) for n in range(8)]))
        await asyncio.sleep(1.0)
        cluster.network.heal()
        assert await writing == [rpc.PutResponse] * 8

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_call_with_a_long_timeout_waits_only_the_request_timeout_for_a_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = await leaderless(cluster)
        began_s = asyncio.get_running_loop().time()
        assert await response_types([member.replica.call_leader("any", b"", 300.0)]) == [RequestTimeout]
        waited_s = asyncio.get_running_loop().time() - began_s
        assert waited_s < 2 * LIMITS.request_timeout_s

    run_scenario(tmp_path, scene, limits=LIMITS)
