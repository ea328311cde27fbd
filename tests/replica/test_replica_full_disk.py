"""Members whose disks are full: what they still do, and how they resume."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import CopyRefused, DqliteError, Fatal
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.cluster import SMALL_LIMITS, SimReplica
from tests.kit.simulation.disk import PowerCut, no_space
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
)
from tests.kit.simulation.witness import SimWitnessCluster
from tests.simulation.churn import MAKE, READING
from tests.simulation.full_disks import CAPACITY_BYTES, ReservingCluster

pytestmark = pytest.mark.ci

KIB = 1 << 10
_LITTLE_MEMORY = replace(SMALL_LIMITS, wal_hard_limit_bytes=256 * KIB, wal_soft_limit_bytes=64 * KIB)
_IN_PARTS = replace(SMALL_LIMITS, multi_part_threshold_bytes=6 * KIB, max_part_frames_bytes=4 * KIB)


async def _sql(member: SimReplica, text: str) -> None:
    await member.replica.databases.submit("app", text, len(text))


async def _make_database(member: SimReplica, rows: int) -> None:
    await member.replica.databases.create("app")
    await _sql(member, MAKE)
    for _ in range(rows):
        await _sql(member, "INSERT INTO t(b) VALUES(randomblob(20000))")


def _assert_all_run(cluster: Any) -> None:
    assert [member.stopped_by for member in cluster.members] == [None] * len(cluster.members)
    assert not any(getattr(member, "healed_without_need", "") for member in cluster.members)


def _refuse_writes(member: Any, path_part: str) -> None:
    member.disk.fault = lambda operation, path: no_space() if operation == "pwrite" and path_part in path else None


@pytest.mark.parametrize("greed", [0.0, 1.0])
def test_reads_deletes_restarts_and_drops_work_with_all_disks_full(tmp_path: Path, greed: float) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 20)
        await _make_database(leader, 40)
        await asyncio.sleep(1.0)
        for member in cluster.members:
            member.disk.fill()
            member.disk.greed = greed
        for number in range(3):
            for member in cluster.members:
                await member.crash()
                await member.start()
            leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
            await leader.kv.delete_range(rpc.DeleteRangeRequest(key=b"k%d" % number))
            for member in cluster.members:
                assert await get(member, b"k%d" % number) is None
                assert await get(member, b"k9")
        await leader.kv.compact(rpc.CompactionRequest(revision=leader.machine.revision))
        used = [member.disk.used_bytes() for member in cluster.members]
        await leader.replica.databases.drop("app")
        await asyncio.sleep(5.0)
        _assert_all_run(cluster)
        for member, used_bytes in zip(cluster.members, used, strict=True):
            assert member.disk.used_bytes() < used_bytes - 400 * KIB
            member.disk.unfill()
        await asyncio.sleep(5.0)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster)


@pytest.mark.parametrize("others_restart", [False, True])
def test_a_member_catches_up_from_the_log_with_all_disks_full(tmp_path: Path, others_restart: bool) -> None:
    """No disk has space for a snapshot, so the others must keep the entry that the member missed."""

    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        absent = others_than(cluster, leader)[0]
        await put_many(leader, "k", 3)
        await asyncio.sleep(1.0)
        for member in cluster.members:
            member.disk.fill()
        missed = absent.log.last_index() + 1
        await absent.crash()
        await leader.kv.delete_range(rpc.DeleteRangeRequest(key=b"k0"))
        for member in others_than(cluster, absent) if others_restart else ():
            await member.crash()
            await member.start()
        await asyncio.sleep(20.0)
        assert max(member.log.first_index() for member in others_than(cluster, absent)) <= missed
        await absent.start()
        await asyncio.sleep(5.0)
        assert await get(absent, b"k0") is None
        assert await get(absent, b"k1")

    run_scenario(tmp_path, scene, kind=ReservingCluster)


def test_the_log_of_a_dropped_database_is_freed_when_space_is_short(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await _make_database(leader, 40)
        await leader.replica.databases.drop("app")
        await leader.replica.checkpoint()
        assert leader.log.first_index() < 10  # the whole log is retained for slow followers
        leader.disk.fill()
        leader.parts.checkpointer.update_space_pressure(True, leader.replica.applied_index)
        await asyncio.sleep(5.0)
        files = leader.disk.files()
        assert sum(path.endswith(".seg") for path in files) == 1
        assert not [path for path in files if "/app" in path]

    limits = replace(SMALL_LIMITS, catch_up_entries=1000)
    run_scenario(tmp_path, scene, kind=ReservingCluster, limits=limits)


def test_followers_reach_a_drop_although_no_checkpoint_frees_their_memory(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await _make_database(leader, 0)
        await asyncio.sleep(1.0)
        for member in cluster.members:
            _refuse_writes(member, "/app-")
        while leader.parts.databases.wal_capacity.is_set():
            await _sql(leader, "INSERT INTO t(b) VALUES(randomblob(200000))")
        await asyncio.sleep(10.0)
        for member in cluster.members:
            _refuse_writes(member, ".sqlite")
        await leader_of(cluster).replica.databases.drop("app")
        await cluster.wait_for(lambda: all(len(member.hosted) == 1 for member in cluster.members), "the drop")
        await put(leader_of(cluster), b"after")

    run_scenario(tmp_path, scene, kind=ReservingCluster, limits=_LITTLE_MEMORY)


def test_a_follower_without_checkpoints_bounds_its_memory(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        full = others_than(cluster, leader)[0]
        await _make_database(leader, 0)
        await asyncio.sleep(1.0)
        _refuse_writes(full, "/app-")
        for _ in range(60):
            await _sql(leader, "INSERT INTO t(b) VALUES(randomblob(20000))")
            await asyncio.sleep(0.1)
        assert 512 * KIB <= full.parts.databases.wal_bytes < 600 * KIB
        full.disk.fault = None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster, limits=_LITTLE_MEMORY)


@pytest.mark.core
def test_a_leader_that_cannot_append_transfers_leadership_and_keeps_serving(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        full = leader_of(cluster)
        await put(full, b"before", b"1")
        _refuse_writes(full, "/raft/")
        await put(full, b"during")
        await cluster.wait_for(lambda: cluster.leader not in (None, full), "another leader", 2.0)
        leader, last_index = leader_of(cluster), full.log.last_index()
        await put_many(leader, "k", 10)
        await asyncio.sleep(20.0)
        assert cluster.leader is leader
        assert leader.raw.progress[full.number].match <= last_index
        assert await get(full, b"before", serializable=True) == b"1"
        full.disk.fault = None
        _assert_all_run(cluster)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster)


def test_a_leader_without_space_for_a_new_database_transfers_leadership(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        full = leader_of(cluster)
        _refuse_writes(full, "/app-")
        await outcome_of(full.replica.databases.create("app"))
        assert leader_of(cluster) is not full
        await _sql(leader_of(cluster), MAKE)
        full.disk.fault = None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster)


@pytest.mark.core
def test_nothing_is_acknowledged_while_a_majority_cannot_append(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await put(leader, b"before", b"1")
        for member in others_than(cluster, leader):
            _refuse_writes(member, "/raft/")
        unacknowledged = await outcome_of(asyncio.wait_for(put(leader, b"during"), 10.0))
        assert isinstance(unacknowledged, TimeoutError)
        assert await get(leader, b"before") == b"1"
        for member in cluster.members:
            member.disk.fault = None
        _assert_all_run(cluster)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster)


def test_the_log_is_not_retained_for_a_member_without_space_for_a_snapshot(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "k", 130)
        _refuse_writes(behind, "/db/")
        await behind.start()
        await asyncio.sleep(5.0)
        assert not [path for path in behind.disk.files() if "/db/2/" in path]
        index = leader.replica.applied_index
        await put_many(leader, "l", 130)
        assert leader.log.first_index() > index
        behind.disk.fault = None
        _assert_all_run(cluster)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, kind=ReservingCluster)


def test_a_copy_whose_checkpoint_lacks_space_is_refused(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 5)
        _refuse_writes(leader, ".sqlite")
        assert isinstance(await outcome_of(leader.replica.copy_all()), CopyRefused)
        await leader.parts.scrubber.scrub_all()
        leader.disk.fault = None
        (await leader.replica.copy_all()).close()
        _assert_all_run(cluster)

    run_scenario(tmp_path, scene, size=1, kind=ReservingCluster)


@pytest.mark.parametrize(("operation", "path_part"), [("fdatasync", ".undo"), ("sync_dir", "/db/")])
@pytest.mark.parametrize("seed", range(3))
def test_a_power_cut_in_the_checkpoint_after_one_that_lacked_space_loses_nothing(
    tmp_path: Path, seed: int, operation: str, path_part: str
) -> None:
    """The sync that fails is that of the undo file, or of the directory after the new base."""

    async def scene(cluster: Any) -> None:
        member, disk = cluster.leader, cluster.leader.disk

        async def change(value: bytes) -> None:
            for number in range(0, 40, 7):
                await put(member, b"k%d" % number, value)

        def lose_power(found: str, path: str) -> None:
            if found == "pwrite" and ".sums" in path:  # the database file has its new pages
                disk.cut_power_at = disk.changes

        await put_many(member, "k", 40)
        for value in (b"1", b"2"):  # the second one creates the undo file
            await member.replica.checkpoint()
            await change(value)
        await member.replica.checkpoint()
        await change(b"3")
        disk.fault = lambda found, path: no_space() if found == operation and path_part in path else None
        assert isinstance(await outcome_of(member.replica.checkpoint()), CopyRefused)
        disk.fault = None
        await change(b"4")
        disk.fault = lose_power
        assert isinstance(await outcome_of(member.replica.checkpoint()), PowerCut)
        disk.fault = None
        await member.crash()
        await assert_identical(cluster)
        assert await get(member, b"k7") == b"4"
        _assert_all_run(cluster)

    limits = replace(SMALL_LIMITS, checkpoint_interval_entries=1000, wal_soft_limit_bytes=1 << 20)
    run_scenario(tmp_path, scene, seed=seed, size=1, kind=ReservingCluster, limits=limits)


def test_a_witness_with_a_full_disk_votes_and_stores_entries(tmp_path: Path) -> None:
    async def scene(site: Any) -> None:
        leader, witness = leader_of(site), site.witness
        await asyncio.sleep(1.0)
        witness.disk.capacity = CAPACITY_BYTES
        witness.disk.fill()
        await put_many(leader, "k", 40, 20 * KIB)  # more than its segments hold
        assert witness.witness.driver.is_log_full
        witness.disk.unfill()
        await others_than(site, leader)[0].crash()
        await site.wait_for(lambda: not witness.witness.driver.is_log_full, "space")
        await put(leader, b"needs the witness")
        assert witness.stopped_by is None

    def site_of(seed: int, folder: Path, _size: int, limits: Any) -> SimWitnessCluster:
        return SimWitnessCluster(seed, folder, limits=limits)

    run_scenario(tmp_path, scene, kind=site_of)  # type: ignore[arg-type]


# --- a failure at every operation ---------------------------------------------------------------
class _Shortage:
    """A disk fault: after ``first`` operations, the next ``count`` ones fail with ENOSPC."""

    def __init__(self, first: int, count: int) -> None:
        self._failing = range(first, first + count)
        self.operations = 0

    def __call__(self, operation: str, _path: str) -> OSError | None:
        if operation in READING:
            return None
        self.operations += 1
        return no_space() if self.operations - 1 in self._failing else None


class _WithoutReserve(ReservingCluster):
    """A cluster without disk reserves, which would hide most of the failures."""

    def make_member(self, number: int) -> SimReplica:
        member: Any = super().make_member(number)
        member.reserve_bytes = 0
        return member


async def _acknowledged(work: Any) -> bool:
    outcome = await outcome_of(work)
    if isinstance(outcome, Exception) and (isinstance(outcome, Fatal) or not isinstance(outcome, DqliteError)):
        raise outcome
    return not isinstance(outcome, Exception)


async def _do_everything(cluster: Any, victim: Any) -> set[bytes]:
    """Make ``victim`` write every kind of file; return the keys that were acknowledged."""
    keys = set()

    async def put_keys(prefix: bytes, count: int, size_bytes: int) -> None:
        for number in range(count):
            leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
            if await _acknowledged(put(leader, prefix + b"%d" % number, b"v" * size_bytes)):
                keys.add(prefix + b"%d" % number)

    await put_keys(b"a", 2, 300)
    await _acknowledged(_make_database(victim, 1))
    await _acknowledged(victim.replica.checkpoint())
    await put_keys(b"b", 2, 300)
    copy = await outcome_of(victim.replica.copy_all())
    if not isinstance(copy, CopyRefused):
        copy.close()
    await _acknowledged(victim.replica.databases.drop("app"))
    await _acknowledged(victim.replica.transfer_leadership(0))
    await asyncio.sleep(1.0)
    if len(cluster.members) > 1:  # it falls behind, and gets a snapshot
        cluster.network.partition([victim.name], [m.name for m in others_than(cluster, victim)])
        await asyncio.sleep(4.0)
        await put_keys(b"c", 3, 300)
        await leader_of(cluster).replica.checkpoint()
        cluster.network.heal()
    await put_keys(b"d", 2, 300)
    await _acknowledged(victim.replica.checkpoint())
    await asyncio.sleep(3.0)
    return keys


def _fail_at(folder: Path, size: int, first: int, count: int) -> int:
    """Fail ``count`` disk operations from number ``first`` on; return the total of operations."""
    shortage = _Shortage(first, count)

    async def scene(cluster: Any) -> None:
        victim = leader_of(cluster)
        victim.disk.fault = shortage
        keys = await _do_everything(cluster, victim)
        victim.disk.fault = None
        victim.disk.evict()
        await victim.parts.scrubber.scrub_all()
        _assert_all_run(cluster)
        for member in cluster.members:
            await member.crash()
        await assert_identical(cluster)
        assert {key for key in keys if await get(victim, key) is None} == set()
        _assert_all_run(cluster)

    folder.mkdir()
    limits = replace(_IN_PARTS, catch_up_entries=0, page_size=4096)
    run_scenario(folder, scene, size=size, kind=_WithoutReserve, limits=limits)
    return shortage.operations


@pytest.mark.parametrize(
    ("size", "step", "count"),
    [(1, 47, 1), *(pytest.param(size, 1, count, marks=pytest.mark.long) for size in (1, 3) for count in (1, 4))],
)
def test_any_operation_may_lack_space(tmp_path: Path, size: int, step: int, count: int) -> None:
    total = _fail_at(tmp_path / "none", size, 0, 0)
    assert total > 100
    for first in range(0, total, step):
        print(f"operation {first} of {total}")
        _fail_at(tmp_path / str(first), size, first, count)


@pytest.mark.parametrize("step", [29, pytest.param(1, marks=pytest.mark.long)])
def test_any_operation_of_a_repair_may_lack_space(tmp_path: Path, step: int) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        damaged = others_than(cluster, leader)[0]
        damaged.rots = True
        await put_many(leader, "k", 10)
        await asyncio.sleep(1.0)
        for first in range(0, 60, step):
            await damaged.replica.checkpoint()
            healed = damaged.parts.counters.repaired_databases
            damaged.disk.flip(damaged.primary.db.path, 3000)
            damaged.disk.fault = shortage = _Shortage(first, 1)
            await damaged.parts.scrubber.scrub_all()
            await cluster.wait_for(lambda n=healed: damaged.parts.counters.repaired_databases > n, "another file")
            damaged.disk.fault = None
            await damaged.crash()
            await assert_identical(cluster)
            _assert_all_run(cluster)
        assert 20 < shortage.operations <= first  # the last attempt was past the end of a repair

    run_scenario(tmp_path, scene, kind=_WithoutReserve)
