"""Writes beyond a member's window wait in its backlog, and each takes effect at most once."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoLeader, OutcomeUnknown, RequestRefused, RequestTimeout, RequestTooLarge, TooManyRequests
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, put, run_scenario, slow_down
from tests.replica.backlog_scenes import LIMITS, versions


def start_puts(member: SimReplica, count: int, value: bytes = b"v") -> dict[bytes, asyncio.Future[Any]]:
    keys = (b"k/%s/%d" % (member.name.encode(), number) for number in range(count))
    return {key: asyncio.ensure_future(put(member, key, value)) for key in keys}


@pytest.mark.parametrize("value", [b"v", bytes(2000)], ids=["small", "large"])
def test_a_burst_that_outlasts_the_request_timeout_succeeds_on_every_member(value: bytes, tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, loop = leader_of(cluster), asyncio.get_running_loop()
        slow_down(leader, "writer", 0.2)
        began_s, writes = loop.time(), {}
        for member in cluster.members:
            writes |= start_puts(member, 60, value)
        await asyncio.gather(*writes.values())
        assert loop.time() - began_s > 2 * LIMITS.request_timeout_s
        assert await versions(leader) == dict.fromkeys(writes, 1)

    run_scenario(tmp_path, scene, limits=replace(LIMITS, max_inline_job_bytes=0))


def test_a_write_that_the_leaders_full_queue_refuses_is_sent_again(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        writes = start_puts(others_than(cluster, leader_of(cluster))[0], 40)
        await asyncio.gather(*writes.values())
        assert await versions(leader_of(cluster)) == dict.fromkeys(writes, 1)

    run_scenario(tmp_path, scene, limits=replace(LIMITS, write_window_commands=100))


def test_a_cancelled_write_that_still_waits_never_runs_and_frees_its_clients_memory(tmp_path: Path) -> None:
    held = Counter()

    def hold_memory(client: ClientState, size_bytes: int) -> Any:
        held[client] += size_bytes
        return lambda: held.subtract({client: size_bytes})

    async def scene(cluster: SimCluster) -> None:
        follower, client = others_than(cluster, leader_of(cluster))[0], ClientState()
        client.hold_memory = hold_memory
        CURRENT_CLIENT.set(client)
        writes = start_puts(follower, 10, bytes(100))
        await asyncio.sleep(0)
        assert held[client] > 8 * 100
        sent, waiting = list(writes)[:2], list(writes)[2:]
        for key in waiting:
            writes[key].cancel()
        await asyncio.sleep(1.0)
        assert await versions(follower) == dict.fromkeys(sent, 1)
        assert held[client] == 0

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_writes_to_an_unreachable_leader_do_not_hold_up_those_to_its_successor(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        isolate(cluster, leader)
        writes = list(start_puts(others_than(cluster, leader)[0], 10).values())
        await asyncio.gather(*writes[2:])
        lost = await asyncio.gather(*writes[:2], return_exceptions=True)
        assert all(isinstance(error, OutcomeUnknown) for error in lost)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_waiting_writes_are_refused_when_their_member_stops(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        isolate(cluster, member)
        await cluster.wait_for(lambda: member.replica.leader_id == 0, "a member without a leader")
        writes = start_puts(member, 3)
        await asyncio.sleep(0.5)
        await member.crash()
        assert [type(one) for one in await asyncio.gather(*writes.values(), return_exceptions=True)] == [NoLeader] * 3

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("seed", range(6))
def test_each_write_takes_effect_as_its_result_says_under_partitions_and_cancellations(
    seed: int, tmp_path: Path
) -> None:
    async def scene(cluster: SimCluster) -> None:
        rng, writes = random.Random(seed), {}
        slow_down(leader_of(cluster), "writer", 0.1)
        for member in cluster.members:
            writes |= start_puts(member, 80, bytes(rng.choice((1, 2000))))
        for _ in range(4):
            await asyncio.sleep(rng.uniform(0.0, 1.0))
            isolate(cluster, rng.choice(cluster.members))
            for write in rng.sample(list(writes.values()), 5):
                write.cancel()
            await asyncio.sleep(rng.uniform(0.0, 4.0))
            cluster.network.heal()
        results = dict(zip(writes, await asyncio.gather(*writes.values(), return_exceptions=True), strict=True))
        await asyncio.sleep(10.0)
        stored = await versions(leader_of(cluster))
        assert set(stored.values()) == {1}
        for key, result in results.items():
            assert not isinstance(result, TooManyRequests)
            if not isinstance(result, OutcomeUnknown | asyncio.CancelledError):
                assert isinstance(result, rpc.PutResponse if key in stored else RequestRefused)

    run_scenario(tmp_path, scene, seed=seed, limits=replace(LIMITS, max_inline_job_bytes=0))


def test_an_error_in_sending_a_waiting_write_fails_only_that_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        follower = others_than(cluster, leader_of(cluster))[0]
        writes = start_puts(follower, 4)
        await asyncio.sleep(0)

        def fail_once(*_: object) -> None:
            monkeypatch.undo()
            raise RequestTooLarge

        monkeypatch.setattr(follower.parts.router.forwarder, "forward", fail_once)
        await asyncio.wait(writes.values())
        assert isinstance(writes.pop(list(writes)[LIMITS.write_window_commands]).exception(), RequestTooLarge)
        assert await versions(follower) == dict.fromkeys(writes, 1)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_only_a_limited_number_of_calls_wait_for_a_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = cluster.members[0]
        isolate(cluster, member)
        await cluster.wait_for(lambda: not member.replica.leader_id, "the loss of the leader")
        outcomes = await asyncio.gather(*map(member.replica.databases.create, "ab"), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [RequestTimeout, TooManyRequests]

    run_scenario(tmp_path, scene, limits=replace(LIMITS, max_backlog_requests=1))
