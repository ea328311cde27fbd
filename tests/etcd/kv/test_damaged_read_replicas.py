"""The corruption check repairs or stops a read replica that differs, and leaves the voters alone."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.errors import DataDiverged, PeerFailed
from dqlite_py.etcd.kv.hashkv import CorruptionChecker
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import JoiningReplica, join
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
    settle_follower,
)

INTERVAL_S = 2.0
VALUE = b"the intact value"


class CheckedServer(SimReplica):
    def services(self) -> list[Coroutine[Any, Any, None]]:
        self.checker = CorruptionChecker(self.replica, self.machine, interval_s=INTERVAL_S)
        return [*super().services(), self.checker.run()]


class CheckedJoiner(CheckedServer, JoiningReplica):
    pass


class CheckedCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return CheckedServer(self, number)


async def add_replica(cluster: SimCluster) -> Any:
    leader = leader_of(cluster)
    await put(leader, b"key", VALUE)
    await put_many(leader, "later", 30)  # so that no further write touches the value's page
    return await join(cluster, leader, CheckedJoiner, read_replica=True)


async def damage(cluster: SimCluster, member: SimReplica) -> None:
    """Restart a member with a changed value, and without the checksums that would reveal it."""
    await settle_follower(cluster, member)
    await member.replica.checkpoint()
    await member.crash(killed=True)
    for path, content in member.disk.files().items():
        if path.endswith(".sqlite"):
            member.disk.flip(path, content.rindex(VALUE), 0x20)
        elif ".sums" in path:
            member.disk.unlink(path)
            member.disk.sync_dir(path.rpartition("/")[0])
    await member.start()
    await member.replica.wait_ready()
    assert await get(member, b"key", serializable=True) == VALUE.capitalize()


@pytest.mark.parametrize("seed", range(8))
def test_a_damaged_replica_is_repaired_despite_faults_while_the_voters_keep_writing(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        rng, voters, replica = Random(seed), list(cluster.members), await add_replica(cluster)
        await damage(cluster, replica)
        if seed % 2:
            replica.disk.capacity = 1 << 30
            replica.disk.fill(leaving_bytes=1 << 20)
        model = {b"key": VALUE}
        while not leader_of(cluster).replica.differing_replicas:
            await asyncio.sleep(0.001)
        for number in range(4):
            await asyncio.sleep(rng.uniform(0, INTERVAL_S if number else 0.01))
            victim = rng.choice((replica, leader_of(cluster)))
            await victim.crash()
            if victim is replica:
                replica.disk.unfill()
            await victim.start()
            key = b"written %d" % number
            model[key] = rng.randbytes(20)
            await put(await cluster.wait_for(lambda: cluster.leader, "a leader"), key, model[key])
        replica.disk.unfill()
        await asyncio.sleep(15)
        assert replica.stopped_by is None
        assert {key: await get(replica, key) for key in model} == model
        assert not any(voter.machine.alarms or voter.replica.differing_replicas for voter in voters)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, kind=CheckedCluster)


@pytest.mark.parametrize("is_voter_damaged", [False, True])
def test_a_replica_that_differs_from_a_sole_voter_stops_and_keeps_its_copy(
    tmp_path: Path, is_voter_damaged: bool
) -> None:
    async def scene(cluster: Any) -> None:
        voter, replica = cluster.leader, await add_replica(cluster)
        await settle_follower(cluster, replica)
        await damage(cluster, voter if is_voter_damaged else replica)
        assert not await voter.checker.differs_from_peers()
        assert await replica.checker.differs_from_peers()
        assert isinstance(await cluster.wait_for(lambda: replica.stopped_by, "a stop"), DataDiverged)
        await replica.crash()
        await asyncio.sleep(2 * INTERVAL_S)
        await put(voter, b"after")
        assert voter.replica.differing_replicas == {replica.number}
        assert not replica.replica.stats.counters.repaired_databases

    run_scenario(tmp_path, scene, size=1, kind=CheckedCluster)


def test_a_repaired_replica_is_no_longer_reported_before_the_next_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.INTERVAL_S", 3600.0)

    async def scene(cluster: Any) -> None:
        replica = await add_replica(cluster)
        await damage(cluster, replica)
        await asyncio.sleep(2)
        await cluster.leader.checker.compare_read_replicas()
        assert await get(replica, b"key") == VALUE
        assert not cluster.leader.replica.differing_replicas

    run_scenario(tmp_path, scene, kind=CheckedCluster)


def test_a_replica_of_a_release_without_repairs_is_only_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unknown_call(_checker: CorruptionChecker, _payload: bytes) -> bytes:
        raise PeerFailed(detail="unknown call")

    monkeypatch.setattr(CorruptionChecker, "_serve_repair", unknown_call)

    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await add_replica(cluster)
        await damage(cluster, replica)
        await asyncio.sleep(3 * INTERVAL_S)
        await put(leader, b"after")
        assert leader.replica.differing_replicas == {replica.number}

    run_scenario(tmp_path, scene, kind=CheckedCluster)


def test_a_damaged_leader_raises_the_alarm_and_spares_the_replica(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await add_replica(cluster)
        victim = others_than(cluster, leader)[0]
        await damage(cluster, victim)
        await asyncio.sleep(INTERVAL_S)
        await leader.replica.transfer_leadership(victim.number)
        await asyncio.sleep(3 * INTERVAL_S)
        assert victim.machine.alarms
        assert (replica.stopped_by, replica.replica.stats.counters.repaired_databases) == (None, 0)

    run_scenario(tmp_path, scene, kind=CheckedCluster)


def test_a_replica_that_does_not_respond_does_not_delay_the_check_of_the_voters(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, replica = leader_of(cluster), await add_replica(cluster)
        replica.checker._hash = lambda _revision: asyncio.Event().wait()
        await damage(cluster, others_than(cluster, leader)[0])
        await cluster.wait_for(lambda: leader.machine.alarms, "the alarm", limit_s=3 * INTERVAL_S)

    run_scenario(tmp_path, scene, kind=CheckedCluster)
