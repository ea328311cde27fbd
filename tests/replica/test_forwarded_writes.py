"""A follower's concurrent writes share a call to the leader, but each has its own outcome."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import ConnectionLost, LeaseNotFound, PeerFailed, RequestTimeout, TooManyRequests
from dqlite_py.lib.loop.deadlines import RequestDeadline
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.raft import Message, MessageKind
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, get, leader_of, others_than, put, run_scenario, version_of


def follower_of(cluster: SimCluster) -> SimReplica:
    return others_than(cluster, leader_of(cluster))[0]


def record_write_calls(member: SimReplica) -> list[str]:
    """Return a list that receives the method of each call by which ``member`` forwards writes."""
    methods, start_call = [], member.transport.start_call

    def recorded(to: int, method: str, *arguments: Any) -> Any:
        methods.append(method)
        return start_call(to, method, *arguments)

    member.transport.start_call = recorded
    return methods


def start_put(member: SimReplica, key: bytes, **fields: Any) -> Any:
    return member.kv.put(rpc.PutRequest(key=key, value=b"new", **fields))


@pytest.mark.parametrize(("version", "calls"), [(9, ["writes"] * 3), (8, ["write"] * 41)])
def test_concurrent_writes_share_calls_if_the_leader_supports_that(
    tmp_path: Path, version: int, calls: list[str]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower, keys = follower_of(cluster), [b"k%d" % number for number in range(41)]
        assert follower.transport.protocol_version(follower.replica.leader_id) == 9
        follower.transport.protocol_version = lambda _member_id: version
        methods = record_write_calls(follower)
        responses = await asyncio.gather(*[start_put(follower, key) for key in keys])
        assert methods == calls  # the first write does not wait, and a call has at most 32
        first = responses[0].header.revision
        assert [response.header.revision for response in responses] == list(range(first, first + len(keys)))
        assert [await get(follower, key, serializable=True) for key in keys] == [b"new"] * len(keys)

    run_scenario(tmp_path, scene)


def test_a_refused_or_overdue_write_does_not_affect_the_others_of_its_call(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower = follower_of(cluster)
        methods = record_write_calls(follower)
        writes = [start_put(follower, b"first"), start_put(follower, b"a"), start_put(follower, b"refused", lease=7)]
        with RequestDeadline(-1.0):
            writes += [start_put(follower, b"overdue")]
        writes += [start_put(follower, b"b")]
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        done = rpc.PutResponse
        assert [type(outcome) for outcome in outcomes] == [done, done, LeaseNotFound, RequestTimeout, done]
        assert len(methods) == 2
        assert [await get(follower, key) for key in (b"a", b"refused", b"overdue", b"b")] == [
            b"new",
            None,
            None,
            b"new",
        ]

    run_scenario(tmp_path, scene)


def test_a_deletion_of_a_range_shares_no_call_and_keeps_its_place(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower = follower_of(cluster)
        methods = record_write_calls(follower)
        writes = [start_put(follower, b"k0"), start_put(follower, b"k1")]
        deletion = follower.kv.delete_range(rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        *_, deleted, _ = await asyncio.gather(*writes, deletion, start_put(follower, b"k2"))
        assert (deleted.deleted, len(methods), await get(follower, b"k2")) == (2, 4, b"new")

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("puts", [1, 40])
def test_writes_whose_calls_are_refused_for_a_while_take_effect_once(tmp_path: Path, puts: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower, keys = follower_of(cluster), [b"k%d" % number for number in range(puts)]
        cluster.network.latency_s = lambda *_: 0.1
        writes, start_call = [start_put(follower, b"in flight")], follower.transport.start_call

        def refuse(*_: object) -> None:
            raise TooManyRequests

        follower.transport.start_call = refuse
        last = rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"last"))])  # it shares no call
        follower.parts.router.forwarder.has_room = lambda _leader_id: False  # so all wait in the backlog
        writes += [*(start_put(follower, key) for key in keys), follower.kv.txn(last)]
        del follower.parts.router.forwarder.has_room
        finished = asyncio.gather(*writes)
        await asyncio.sleep(0.25)
        follower.transport.start_call = start_call
        await asyncio.wait_for(finished, 5.0)
        assert {await version_of(follower, key) for key in (*keys[-10:], b"last")} == {1}

    run_scenario(tmp_path, scene)


def test_a_result_that_does_not_fit_in_the_response_fails_alone(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower, keys = follower_of(cluster), (b"first", b"a", b"b", b"small")
        for key in keys[1:3]:
            await put(follower, key, b"x" * 3000)
        leader_of(cluster).transport.max_response_bytes = 5000
        writes = [start_put(follower, key, prev_kv=True) for key in keys]
        _, fitting, too_large, small = await asyncio.gather(*writes, return_exceptions=True)
        assert (len(fitting.prev_kv.value), type(too_large), type(small)) == (3000, PeerFailed, rpc.PutResponse)

    run_scenario(tmp_path, scene)


def test_the_writes_of_a_lost_call_have_unknown_outcomes_and_are_not_repeated(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower, keys = follower_of(cluster), (b"a", b"b", b"c")
        writes = [start_put(follower, key) for key in keys]
        await asyncio.sleep(0)
        follower.transport.abandon_calls(follower.replica.leader_id)
        assert [type(one) for one in await asyncio.gather(*writes, return_exceptions=True)] == [ConnectionLost] * 3
        await asyncio.sleep(1.0)
        assert [await version_of(follower, key) for key in keys] == [1, 1, 1]

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("entry_delay_s", [0.0, 0.02])
def test_the_response_commits_the_entry_even_if_it_overtakes_it(tmp_path: Path, entry_delay_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, follower, loop = leader_of(cluster), follower_of(cluster), asyncio.get_running_loop()
        cluster.network.latency_s = lambda *_: 0.0001
        await put(follower, b"k", b"old")
        await asyncio.sleep(1.0)
        send, index = leader.transport.send, leader.raw.last_index + 1

        def send_only_the_entry(message: Message, *, soon: bool = True) -> None:
            if message.to != follower.replica.member_id:
                send(message, soon=soon)
            elif message.kind is MessageKind.APP and message.commit < index:
                loop.call_later(entry_delay_s, send, message)

        leader.transport.send = send_only_the_entry
        await asyncio.wait_for(put(follower, b"k", b"new"), 0.5)
        assert await get(follower, b"k", serializable=True) == b"new"
        leader.transport.send = send
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
