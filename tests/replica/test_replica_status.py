"""A replica's status, and the leadership transfers that it refuses."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import BadLeaderTransferee, NoLeader, PeerFailed
from dqlite_py.pb import rpc_pb2
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import (
    frames_entry,
    isolate,
    leader_of,
    others_than,
    put,
    run_scenario,
    settle_follower,
)
from tests.replica.user_databases import create_database


def test_a_replica_reports_its_status_and_refuses_impossible_transfers(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = SimCluster(5, tmp_path / "run")
        await cluster.start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
        with_answer = rpc_pb2.PutRequest(key=b"k", value=b"v")
        await leader.kv.put(with_answer)
        await cluster.settle()
        replica = leader.replica
        status = replica.status()
        assert (status.member_id, status.leader_id) == (replica.member_id, replica.member_id)
        assert status.applied_index == status.commit_index == status.last_index
        assert status.db_size_bytes >= status.db_size_in_use_bytes > 0
        assert (replica.leader_id, replica.stats.pending_writes) == (replica.member_id, 0)
        assert replica.stats.leader_changes_seen >= 1
        follower = next(m for m in cluster.members if m is not leader).replica
        assert (follower.stats.pending_writes, follower.status().leader_id) == (0, replica.member_id)
        await replica.transfer_leadership(replica.member_id)
        assert replica.is_leader
        with pytest.raises(BadLeaderTransferee):
            await replica.transfer_leadership(12345)
        with pytest.raises(PeerFailed, match="unknown call") as refused:
            replica._components.router.serve(2, "no.such.call", b"")
        assert refused.value.is_unknown_call
        await cluster.stop()
        with pytest.raises(NoLeader):
            replica.read_inline(lambda _: None)

    (tmp_path / "run").mkdir()
    run_virtual(main, limit_s=300)


def test_only_a_voter_with_a_leader_reports_that_it_can_serve(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        joiner = await join(cluster, leader)
        await settle_follower(cluster, joiner)
        assert joiner.replica.why_cannot_serve()
        await leader.replica.promote_member(joiner.number)
        await settle_follower(cluster, joiner)
        assert not joiner.replica.why_cannot_serve()
        await leader.crash()
        await cluster.wait_for(lambda: not joiner.replica.leader_id, "the loss of the leader")
        assert joiner.replica.why_cannot_serve()

    run_scenario(tmp_path, scene, size=1)


def test_a_partitioned_peer_counts_as_silent_and_a_crashed_one_does_not(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        stats = leader_of(cluster).replica.stats
        partitioned, crashed = others_than(cluster, leader_of(cluster))
        assert stats.disconnects(crashed.number) == 0
        isolate(cluster, partitioned)
        await crashed.crash()
        await asyncio.sleep(15.0)
        assert stats.silent_peers() == {partitioned.number}
        assert stats.disconnects(crashed.number) == 1

    run_scenario(tmp_path, scene)


def test_a_removal_notifies_listeners_and_the_member_is_remembered(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, sizes = leader_of(cluster), list[int]()
        leader.peers.on_members_changed.append(lambda: sizes.append(len(leader.replica.members())))
        added = await leader.replica.add_member(["http://n2:2380"], is_learner=True)
        assert leader.replica.former_members() == []
        await leader.replica.remove_member(added.id)
        assert leader.replica.former_members() == [added]
        assert sizes == [2, 1]

    run_scenario(tmp_path, scene, size=1)


def test_the_id_of_the_primary_database_identifies_its_log_entries(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        assert frames_entry(leader, leader.last_index).database_id != leader.replica.primary_database_id
        await put(leader, b"k")
        assert frames_entry(leader, leader.last_index).database_id == leader.replica.primary_database_id

    run_scenario(tmp_path, scene, size=1)
