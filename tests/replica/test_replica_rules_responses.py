"""No response is sent before what it depends on is committed (invariant "respond after commit")."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import LeaderChanged
from dqlite_py.etcd.kv import leases
from dqlite_py.etcd.lease.service import LeaseStore
from dqlite_py.pb import rpc_pb2
from dqlite_py.raft import Message, MessageKind
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.loop import SimWorker
from tests.kit.simulation.scenarios import (
    assert_identical,
    block_inbound,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    rows_seen_by_sqlite,
    run_scenario,
    slow_down,
)


async def put_if_value(member: SimReplica, key: bytes, wanted: bytes, value: bytes) -> bool:
    """Put ``value`` if the key's current value is ``wanted``; return whether it was."""
    compare = rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.VALUE, result=rpc_pb2.Compare.EQUAL, value=wanted)
    change = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value))
    response = await member.kv.txn(rpc_pb2.TxnRequest(compare=[compare], success=[change]))
    return response.succeeded


async def other_leader(cluster: SimCluster, old: SimReplica) -> SimReplica:
    found: SimReplica = await cluster.wait_for(
        lambda: cluster.leader if cluster.leader is not old else None, "another leader"
    )
    return found


async def depose_unnoticed(cluster: SimCluster, old: SimReplica) -> SimReplica:
    """Have another member elected immediately, while the partitioned ``old`` believes it leads."""
    heir = others_than(cluster, old)[0]
    heir.driver.step(Message(kind=MessageKind.TIMEOUT_NOW, to=heir.number, from_=old.number, term=old.replica.term))
    heir.driver.process_outputs()
    await cluster.wait_for(lambda: heir.replica.is_leader, "the heir leads")
    return heir


def test_a_deposed_leader_does_not_fail_a_compare_from_its_stale_state(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"k", b"old")
        isolate(cluster, old)
        new = await depose_unnoticed(cluster, old)
        await put(new, b"k", b"new")
        assert old.replica.is_leader  # it has not noticed yet
        comparing = asyncio.create_task(put_if_value(old, b"k", b"new", b"newest"))
        await asyncio.sleep(0.2)
        assert not comparing.done()
        cluster.network.heal()
        # The request began after b"new" was acknowledged, so a failed compare would be stale.
        assert await comparing is True
        assert await get(new, b"k") == b"newest"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_an_unchanged_write_waits_for_a_round_begun_after_it_arrived(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k", b"old")
        begun: list[float] = []
        round_of = leader.parts.read_barrier.join

        def join(done: Any) -> None:
            begun.append(asyncio.get_running_loop().time())
            round_of(done)

        leader.parts.read_barrier.join = join  # type: ignore[method-assign]
        arrived_s = asyncio.get_running_loop().time()
        assert await put_if_value(leader, b"k", b"other", b"new") is False
        assert len(begun) == 1
        assert begun[0] >= arrived_s
        block_inbound(cluster, leader)  # it gets no heartbeat responses, so nothing is confirmed
        comparing = asyncio.create_task(outcome_of(put_if_value(leader, b"k", b"other", b"new")))
        await asyncio.sleep(0.5)
        assert not comparing.done()
        cluster.network.heal()
        assert await comparing is False

    run_scenario(tmp_path, scene)


class SlowLogs(SimCluster):
    """A cluster whose log writes take longer than a ReadIndex round."""

    async def start(self) -> None:
        await super().start()
        for member in self.members:
            slow_down(member, "raft-log", 0.05)


def test_a_leader_serves_once_the_tables_of_its_machine_are_committed(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert leader.machine.has_schema

    run_scenario(tmp_path, scene, kind=SlowLogs)


def test_an_unchanged_write_waits_for_the_uncommitted_batch_it_was_executed_on(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"k", b"old")
        (hosted,) = old.hosted
        isolate(cluster, old)
        writing = asyncio.create_task(outcome_of(put(old, b"k", b"speculative")))
        await cluster.wait_for(lambda: len(hosted.speculation) == 1, "a batch in flight")
        below = hosted.batch_number
        comparing = [
            asyncio.create_task(put_if_value(old, b"k", b"old", b"newest"))
            for _ in range(cluster.limits.min_pipelined_batch_commands)
        ]
        await cluster.wait_for(lambda: hosted.batch_number > below, "they run on top, where k is b'speculative'")
        new = await other_leader(cluster, old)
        assert not any(task.done() for task in comparing)
        cluster.network.heal()
        assert isinstance(await writing, LeaderChanged)
        # The speculative value was rolled back, so the first retried compare finds b"old".
        assert (await asyncio.gather(*comparing)).count(True) == 1
        assert await get(new, b"k") == b"newest"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_committed_read_never_returns_data_that_is_rolled_back(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        tables = LeaseStore(old.replica, old.machine)
        await tables.grant(rpc_pb2.LeaseGrantRequest(ID=1, TTL=60))
        isolate(cluster, old)
        granting = asyncio.create_task(outcome_of(tables.grant(rpc_pb2.LeaseGrantRequest(ID=2, TTL=60))))
        await cluster.wait_for(
            lambda: len(old.replica.read_inline(leases.load_leases)) == 2, "the second lease in SQLite"
        )
        assert [lease for lease, _ in await old.replica.read_committed(leases.load_leases)] == [1]
        assert not granting.done()
        new = await other_leader(cluster, old)
        assert isinstance(await granting, LeaderChanged)
        cluster.network.heal()
        await put(new, b"k")
        assert [lease for lease, _ in await old.replica.read_committed(leases.load_leases)] == [1]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_committed_read_sees_a_write_once_it_is_committed(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        tables = LeaseStore(leader.replica, leader.machine)
        isolate(cluster, leader)
        granting = asyncio.create_task(tables.grant(rpc_pb2.LeaseGrantRequest(ID=2, TTL=60)))
        await cluster.wait_for(lambda: leader.replica.read_inline(leases.load_leases), "a lease in SQLite")
        assert not await leader.replica.read_committed(leases.load_leases)
        cluster.network.heal()
        await granting
        assert [lease for lease, _ in await leader.replica.read_committed(leases.load_leases)] == [2]

    run_scenario(tmp_path, scene)


def test_a_serializable_read_neither_waits_nor_shows_speculation(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        before = (await put(old, b"k", b"old")).header.revision
        isolate(cluster, old)
        writing = asyncio.create_task(outcome_of(put(old, b"k", b"speculative")))
        await cluster.wait_for(lambda: rows_seen_by_sqlite(old, b"k") == 2, "the speculation")
        request = rpc_pb2.RangeRequest(key=b"a", range_end=b"z", serializable=True)
        one = await asyncio.wait_for(get(old, b"k", serializable=True), 0.01)
        found = await asyncio.wait_for(old.kv.range(request), 0.1)
        assert one == found.kvs[0].value == b"old"
        assert found.header.revision == old.kv.revision == before
        assert isinstance(await writing, LeaderChanged)

    run_scenario(tmp_path, scene)


def test_a_follower_reads_its_own_forwarded_write_even_serializably(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        slow_down(follower, "writer", 0.05)  # it applies late
        for number in range(5):
            value = str(number).encode()
            await put(follower, b"k", value)
            assert await get(follower, b"k", serializable=True) == value

    run_scenario(tmp_path, scene)


def test_a_follower_that_cannot_apply_reports_committed_writes_after_the_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimWorker, "may_run_inline", False)  # an inline job would avoid the slow thread

    async def scene(cluster: SimCluster) -> None:
        leader, loop = leader_of(cluster), asyncio.get_running_loop()
        follower = others_than(cluster, leader)[0]
        await put(follower, b"k", b"old")
        slow_down(follower, "writer", 30.0)
        began_s = loop.time()
        writes = [asyncio.create_task(put(follower, b"k%d" % number, b"new")) for number in range(4)]
        await asyncio.sleep(1.0)
        assert await get(leader, b"k3") == b"new"
        assert not any(write.done() for write in writes)
        writes.pop(1).cancel()
        await asyncio.gather(*writes)
        assert 7.0 <= loop.time() - began_s < 8.0
        assert await get(follower, b"k3", serializable=True) is None

    run_scenario(tmp_path, scene)


def test_every_member_applies_a_forwarded_write_before_the_next_heartbeat(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        forwarding, other = others_than(cluster, leader_of(cluster))
        for number in range(20):
            value = b"%d" % number
            await put(forwarding, b"k", value)
            if number % 4 == 3:  # the last of a burst has no later entry to carry its commit
                await asyncio.sleep(0.03)
                assert await get(other, b"k", serializable=True) == value

    run_scenario(tmp_path, scene)


def test_a_linearizable_read_on_a_partitioned_leader_returns_the_current_value(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"k", b"old")
        isolate(cluster, old)
        assert old.replica.is_leader
        reading = asyncio.create_task(get(old, b"k"))
        new = await other_leader(cluster, old)
        await put(new, b"k", b"new")
        assert not reading.done()
        cluster.network.heal()
        assert await reading == b"new"

    run_scenario(tmp_path, scene)
