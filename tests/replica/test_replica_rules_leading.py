"""Speculation and leader changes (invariants "exact prefix" and "unknown is not failed")."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.errors import InvariantBroken, LeaderChanged, NotLeader, RequestTimeout
from dqlite_py.pb import rpc_pb2
from dqlite_py.raft import Entry, Message, MessageKind, Role
from dqlite_py.replica.core import entries
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.loop import SimWorker
from tests.kit.simulation.scenarios import (
    assert_identical,
    block_inbound,
    frames_entry,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    rows_seen_by_sqlite,
    run_scenario,
    slow_down,
    version_of,
)


def test_a_leader_executes_nothing_before_its_own_no_op_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimWorker, "may_run_inline", False)  # no job runs inline and avoids the delay

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        heir = others_than(cluster, old)[0]
        slow_down(heir, "writer", 0.3)  # it acknowledges entries but applies them late
        for number in range(8):
            await put(old, f"k{number}".encode())
        transfer = asyncio.create_task(old.replica.transfer_leadership(heir.number))
        waited = 0
        raw = heir.raw
        while not heir.replica.is_leader:
            if raw.role is Role.LEADER and heir.replica.applied_index < raw.term_start_index:
                waited += 1
                pipeline = heir.pipeline
                assert pipeline is not None
                assert not pipeline.term
                assert pipeline.pending_commands == 0
            await asyncio.sleep(0.005)
        assert waited > 10
        await transfer
        await put(heir, b"after")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("forged", [{"term": 1 << 40}, {"previous_index": 3}])
def test_members_stop_rather_than_apply_frames_of_another_prefix(tmp_path: Path, forged: dict[str, int]) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"k")
        applied = leader.replica.applied_index
        good = frames_entry(leader, applied)._replace(previous_index=applied)
        bad = good._replace(**forged)
        data = entries.encode_frames(bad.database_id, bad.term, bad.previous_index, bad.metadata, bad.frames)
        assert leader.driver.propose(leader.replica.term, data) is not None

        def stopped() -> list[BaseException]:
            return [m.stopped_by for m in cluster.members if m.stopped_by is not None]

        # The third member may never learn that the entry is committed.
        await cluster.wait_for(lambda: len(stopped()) >= 2, "two members stopped")
        for error in stopped():
            assert isinstance(error, InvariantBroken)
            assert f"entry {applied + 1} of database etcd" in str(error)
        assert all(m.replica.applied_index <= applied for m in cluster.members)

    run_scenario(tmp_path, scene)


def test_a_proposal_for_an_earlier_term_is_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        before = leader.last_index
        assert leader.driver.propose(leader.replica.term - 1, b"") is None
        assert leader.last_index == before

    run_scenario(tmp_path, scene)


def test_proposals_are_neither_forwarded_nor_accepted_from_peers(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        assert follower.driver.propose(leader.replica.term, b"data") is None
        before = leader.last_index
        forwarded = Message(
            kind=MessageKind.PROP,
            to=leader.number,
            from_=follower.number,
            entries=(Entry(term=0, index=0, data=b"data"),),
        )
        leader.peers.on_message(forwarded)
        assert leader.last_index == before

    run_scenario(tmp_path, scene)


def test_a_dropped_proposal_is_rolled_back_and_its_write_is_retried_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away = others_than(cluster, leader)[0]
        await put(leader, b"before")
        await away.crash()  # proposals are dropped while a transfer to it is pending
        leader.raw.transfer_leader(away.number)
        writing = asyncio.create_task(put(leader, b"k"))
        hosted = leader.primary
        assert hosted is not None
        await cluster.wait_for(lambda: hosted.rollback_count, "the rollback")
        assert not hosted.db.has_uncommitted_frames
        assert not leader.replica.is_leader
        assert rows_seen_by_sqlite(leader, b"k") == 0
        await writing
        assert await version_of(leader, b"k") == 1
        await away.start()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_what_an_isolated_leader_executed_is_rolled_back(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"before")
        isolate(cluster, old)
        writing = asyncio.create_task(outcome_of(put(old, b"lost")))
        await cluster.wait_for(lambda: rows_seen_by_sqlite(old, b"lost"), "the speculation")
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        await put(new, b"k")
        assert isinstance(await writing, LeaderChanged)
        await cluster.wait_for(lambda: not rows_seen_by_sqlite(old, b"lost"), "the rollback")
        cluster.network.heal()
        await cluster.settle()
        for member in cluster.members:
            assert await get(member, b"lost", serializable=True) is None
            assert await get(member, b"k", serializable=True) == b"x"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_an_old_leaders_own_entry_is_injected_after_its_rollback(tmp_path: Path) -> None:
    """The client gets an unknown outcome, and the write is neither lost nor executed twice."""

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await put(old, b"before")
        block_inbound(cluster, old)  # the entry is sent, but no acknowledgement returns
        writing = asyncio.create_task(outcome_of(put(old, b"k")))
        assert isinstance(await writing, LeaderChanged)
        hosted = old.primary
        assert hosted is not None
        await cluster.wait_for(lambda: hosted.rollback_count and not hosted.is_rolling_back, "the rollback")
        assert rows_seen_by_sqlite(old, b"k") == 0
        await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        cluster.network.heal()
        await cluster.wait_for(lambda: rows_seen_by_sqlite(old, b"k"), "the injection")
        assert await version_of(old, b"k") == 1
        await put_many(old, "more", 3)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_write_not_yet_proposed_is_executed_by_the_next_leader_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        heir = others_than(cluster, old)[0]
        await put(old, b"before")
        slow_down(old, "writer", 3.0)  # it is deposed while it executes
        writing = asyncio.create_task(put(old, b"k"))
        await asyncio.sleep(0)
        await old.replica.transfer_leadership(heir.number)
        await writing
        assert await version_of(heir, b"k") == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_deposed_leader_refuses_writes_that_it_did_not_propose(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        pipeline = old.pipeline
        assert pipeline is not None
        slow_down(old, "writer", 1.0)
        every = rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")  # never runs inline
        writing = asyncio.create_task(outcome_of(old.kv.delete_range(every)))
        await asyncio.sleep(0.1)
        assert pipeline.pending_commands == 1
        isolate(cluster, old)
        old.leadership.stop()
        assert pipeline.pending_commands == 0
        with pytest.raises(NotLeader):
            pipeline.submit(None, 0)
        cluster.network.heal()
        await writing
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_finishing_the_writes_applies_the_proposed_ones_and_refuses_later_ones(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        leader = leader_of(cluster)
        index = leader.last_index + 1
        for member in cluster.members:
            slow_down(member, "log", 0.1)
        proposed = asyncio.create_task(put(leader, b"proposed"))
        await cluster.wait_for(lambda: leader.last_index == index, "the proposal")
        assert leader.replica.applied_index < index
        await leader.replica.finish_writes()
        assert leader.replica.applied_index == index
        await proposed
        late = asyncio.gather(*(outcome_of(put(member, b"late")) for member in cluster.members))
        await asyncio.sleep(0.05)
        assert leader.hosted[0].rollback_count == 1  # the retries are not executed
        assert all(isinstance(outcome, RequestTimeout) for outcome in await late)
        with closing(await leader.replica.copy_primary_database()) as copy:
            assert copy.index == leader.last_index == index

    run_scenario(tmp_path, scene)
