"""A member whose disk is restored from an older copy stops with a remedy; the rest continue."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from dqlite_py.errors import (
    CorruptFile,
    DataDiverged,
    DqliteError,
    Fatal,
    PeerFailed,
    StartRefused,
    from_wire,
    to_wire,
)
from tests.kit.simulation.aging import AgedCluster
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
)

pytestmark = pytest.mark.ci


@pytest.fixture(params=[pytest.param(SimCluster, marks=pytest.mark.extended), AgedCluster], ids=["young", "aged"])
def kind(request: pytest.FixtureRequest) -> type[SimCluster]:
    return request.param


def _copy(member: SimReplica) -> SimulatedDisk:
    return member.disk.copy(random.Random(1))


async def _why_it_ended(member: SimReplica) -> str:
    async with asyncio.timeout(10):
        await member.stopped.wait()
    assert isinstance(member.stopped_by, DataDiverged)
    return member.stopped_by.reason


async def _replace(cluster: SimCluster, member: SimReplica) -> None:
    """Remove the member as the error advises, without adding a new one."""
    await member.crash()
    leader = await cluster.wait_for(lambda: cluster.leader, "a leader of the others")
    await leader.replica.remove_member(member.number)
    cluster.members.remove(member)


def test_a_member_with_older_data_stops_with_a_remedy(tmp_path: Path, kind: type[SimCluster]) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        victim = others_than(cluster, leader)[0]
        await settle_follower(cluster, victim)
        old = _copy(victim)
        await put_many(leader, "k", 5)
        await settle_follower(cluster, victim)
        acknowledged = leader.match_of(victim.number)
        await victim.crash()
        victim.disk = old
        await victim.start()
        reason = await _why_it_ended(victim)
        assert f"entry {acknowledged}" in reason
        assert f"`dqlite-py member remove {victim.number:x}`" in reason
        assert "dqlite-py service rejoin" in reason
        assert "--server" in reason
        await _replace(cluster, victim)
        await put(leader, b"after")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=kind)


async def _lose_what_one_member_knows(cluster: SimCluster, restarts: int = 0) -> SimReplica:
    """Commit writes on two members, then restore one of them from an older copy.

    Returns the member that still has the writes. It is down, and the other two have elected a
    leader.
    """
    knows = leader_of(cluster)
    forgets, away = others_than(cluster, knows)[:2]
    await put(knows, b"shared")
    await settle_follower(cluster, forgets)
    await settle_follower(cluster, away)
    old = _copy(forgets)
    absent = [away, *cluster.members[3:]]  # a read replica would have the lost writes too
    for member in absent:
        await member.crash()
    for _ in range(restarts):  # each restart raises the term while the third member is down
        await knows.crash()
        await forgets.crash()
        await knows.start()
        await forgets.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
    await put_many(leader_of(cluster), "known", 40)
    await put(leader_of(cluster), b"k", b"lost")
    await knows.crash()
    await forgets.crash()
    forgets.disk = old
    await forgets.start()
    for member in absent:
        await member.start()
    await cluster.wait_for(lambda: cluster.leader, "the two others go on")
    return knows


@pytest.mark.parametrize("writes", [0, 40])
def test_a_member_with_entries_that_the_majority_lost_stops(
    tmp_path: Path, kind: type[SimCluster], writes: int
) -> None:
    """The majority makes ``writes`` new writes first: none, or more than the member has."""

    async def scene(cluster: SimCluster) -> None:
        knows = await _lose_what_one_member_knows(cluster)
        leader = leader_of(cluster)
        term = leader.replica.term
        await put_many(leader, "new", writes)
        await put(leader, b"k", b"new")
        await knows.start()
        reads = []
        for _ in range(3000):  # no linearizable read may return the lost value
            if knows.stopped_by is not None:
                break
            reading = asyncio.ensure_future(outcome_of(get(knows, b"k")))
            await asyncio.wait([reading], timeout=0.001)
            reads.append(reading)
        reason = await _why_it_ended(knows)
        assert "lost" in reason
        assert "data directory" in reason
        assert f"`dqlite-py member remove {knows.number:x}`" in reason
        for reading in reads:
            found = reading.result() if reading.done() else b"new"
            assert found == b"new" or isinstance(found, Exception), found
            reading.cancel()
        assert (leader_of(cluster), leader.replica.term) == (leader, term)
        await _replace(cluster, knows)
        await put(leader, b"after")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=kind)


def test_no_snapshot_replaces_lost_entries_that_overlap_a_trimmed_log(tmp_path: Path, kind: type[SimCluster]) -> None:
    async def scene(cluster: SimCluster) -> None:
        knows = await _lose_what_one_member_knows(cluster)
        leader = leader_of(cluster)
        elected_index = leader.last_index
        await put_many(leader, "new", 45)
        await leader.replica.checkpoint()
        await knows.start()
        assert elected_index < leader.first_index <= knows.commit_index < leader.commit_index
        assert "lost" in await _why_it_ended(knows)
        assert not knows.snapshots_received
        assert not knows.parts.databases.discarded_for
        await _replace(cluster, knows)

    run_scenario(tmp_path, scene, kind=kind)


def test_a_returning_member_with_later_terms_does_not_take_over(tmp_path: Path, kind: type[SimCluster]) -> None:
    """By Raft's rules alone, its later term would overwrite all that the majority wrote since."""

    async def scene(cluster: SimCluster) -> None:
        knows = await _lose_what_one_member_knows(cluster, restarts=3)
        leader = leader_of(cluster)
        assert leader.replica.term > knows.replica.term
        await put(leader, b"k", b"new")
        await knows.start()
        await _why_it_ended(knows)
        assert leader_of(cluster) is leader
        assert await get(leader, b"k") == b"new"

    run_scenario(tmp_path, scene, kind=kind)


def test_a_member_with_long_lost_entries_gets_a_snapshot_and_never_serves_them(
    tmp_path: Path, kind: type[SimCluster]
) -> None:
    """The majority's log starts after the member's last entry, so there is nothing to compare."""

    async def scene(cluster: SimCluster) -> None:
        knows = await _lose_what_one_member_knows(cluster)
        leader = leader_of(cluster)
        await put_many(leader, "new", 100)
        await put(leader, b"k", b"new")
        await leader.replica.checkpoint()
        await knows.start()
        assert await get(knows, b"k") == b"new"
        assert await get(knows, b"known0") is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=kind)


@pytest.mark.core
def test_a_restored_majority_catches_up_from_the_member_with_all_entries(
    tmp_path: Path, kind: type[SimCluster]
) -> None:
    async def scene(cluster: SimCluster) -> None:
        knows = leader_of(cluster)
        others = others_than(cluster, knows)[:2]
        copies = [_copy(member) for member in others]
        await put_many(knows, "k", 30)
        for member in cluster.members:
            await member.crash()
        for member, old in zip(others, copies, strict=True):
            member.disk = old
        await knows.start()
        await others[0].start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
        assert leader is knows
        await others[1].start()
        await assert_identical(cluster)
        assert await get(others[0], b"k29") is not None

    run_scenario(tmp_path, scene, kind=kind)


def _put_back_in_part(member: SimReplica, old: SimulatedDisk, folder: str) -> None:
    """Restore the files of one directory, like an operator who restores only "the database"."""
    for path, content in old.files().items():
        if path.startswith(f"{member.path}/{folder}/"):
            inode = member.disk._names[path]
            inode.current, inode.durable = bytearray(content), bytearray(content)


@pytest.mark.parametrize("trimmed", [False, True])
def test_older_database_files_are_replayed_or_refused(tmp_path: Path, kind: type[SimCluster], trimmed: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        victim = others_than(cluster, leader)[0]
        await put_many(leader, "a", 5)
        await settle_follower(cluster, victim)
        await victim.replica.checkpoint()
        old = _copy(victim)
        await put_many(leader, "b", 100 if trimmed else 5)
        await settle_follower(cluster, victim)
        await victim.replica.checkpoint()
        await victim.crash()
        _put_back_in_part(victim, old, "db")
        await victim.start()
        if trimmed:
            async with asyncio.timeout(10):
                await victim.stopped.wait()
            assert isinstance(victim.stopped_by, CorruptFile)
            assert "different times" in victim.stopped_by.detail
            await _replace(cluster, victim)
        await put(leader, b"after")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=kind)


def test_data_out_of_step_is_fatal_and_older_members_can_decode_it() -> None:
    error = DataDiverged(reason="x")
    assert isinstance(error, Fatal)
    assert isinstance(error, StartRefused)
    name, values = to_wire(error)
    assert isinstance(from_wire([name, values]), DataDiverged)
    unknown = DqliteError.registry.pop(name)  # as in a release without this error
    try:
        assert isinstance(from_wire([name, values]), PeerFailed)
    finally:
        DqliteError.registry[name] = unknown
