"""A damaged page is detected and never served, and its file is repaired from another member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgpack
import pytest

from dqlite_py.errors import CopyRefused, CorruptFile, DamagedPage, NoIntactCopy, SnapshotDamaged
from dqlite_py.raft import MessageKind
from dqlite_py.replica.copy.scrubber import find_btree_damage
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.datadir import REPAIR_DIRECTORY
from dqlite_py.replica.storage import hosted_database
from dqlite_py.vfs.checksums import UNKNOWN_CHECKSUM, DamagedPageError
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    assert_identical,
    diagnoses,
    get,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
    slow_down,
)
from tests.replica.repair_scenes import QUIET, damage, file_of, forget_checksums, wait_until_repaired
from tests.replica.user_databases import create_database, hosted_by, rows, write

pytestmark = pytest.mark.ci

# The log keeps the entries that created the databases.
LONG_LOG = replace(QUIET, catch_up_entries=1 << 20, catch_up_bytes=1 << 30)


async def fill_database(cluster: SimCluster) -> SimReplica:
    leader = leader_of(cluster)
    await put_many(leader, "k", 60, 900)
    await cluster.settle()
    for member in cluster.members:
        await member.replica.checkpoint()
    return leader_of(cluster)


@pytest.mark.core
@pytest.mark.parametrize("leads", [False, True])
def test_the_scrubber_finds_a_damaged_page_and_the_file_is_repaired(tmp_path: Any, leads: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        victim = leader if leads else others_than(cluster, leader)[0]
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the damaged file to be replaced")
        assert victim.stopped_by is None
        assert (leader_of(cluster) is victim) is False
        await put(leader_of(cluster), b"after", b"1")
        await victim.parts.scrubber.scrub_all()
        assert victim.parts.counters.damaged_pages == 1
        kept = victim.disk.listdir(f"{victim.path}/damaged")
        assert [name.partition("-")[2] for name in kept] == ["etcd.sqlite"]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


@pytest.mark.parametrize(
    "statements",
    [
        (
            "CREATE TABLE doc (id INTEGER PRIMARY KEY, body)",
            "CREATE VIRTUAL TABLE words USING fts4(content='doc', body)",
            "INSERT INTO doc VALUES (1, 'not indexed yet')",
        ),
        (
            "CREATE TABLE lot (number CHECK (abs(random() % 1000) >= number))",
            "INSERT OR IGNORE INTO lot VALUES (0), (100), (300), (500)",
        ),
    ],
)
def test_rows_that_violate_application_constraints_are_not_damage(tmp_path: Any, statements: tuple[str, ...]) -> None:
    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await create_database(cluster)
        for statement in statements:
            await write(member, "app", statement)
        for _ in range(5):
            await forget_checksums(member, "app")
            await member.parts.scrubber.scrub_all()
        assert member.stopped_by is None
        assert wait_until_repaired(member) == 0

    run_scenario(tmp_path, scene, limits=QUIET, size=1)


def test_a_broken_btree_is_damage_regardless_of_the_rows(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with closing(apsw.Connection(str(path))) as session:
        session.execute("CREATE TABLE t (a CHECK (a > 0)); PRAGMA ignore_check_constraints=ON")
        session.execute("INSERT INTO t VALUES (-1)")
        assert find_btree_damage(session) == ""
    content = bytearray(path.read_bytes())
    content[4096 + 3 : 4096 + 5] = b"\x7f\xff"  # the cell count of the table's page
    path.write_bytes(content)
    with closing(apsw.Connection(str(path))) as session:
        assert "page 2" in find_btree_damage(session)


def test_writes_continue_during_a_repair_and_none_is_lost(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        victim = others_than(cluster, leader)[0]
        damage(victim)
        found = asyncio.create_task(victim.parts.scrubber.scrub_all())
        count = 0
        while not wait_until_repaired(victim):
            await put(leader, b"during-%d" % count, b"x" * 3000)
            count += 1
            assert count < 5000
        await found
        for number in range(count):
            assert await get(victim, b"during-%d" % number) == b"x" * 3000
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


@pytest.mark.core
def test_a_read_of_a_damaged_page_waits_for_the_repair(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await write(leader, "app", "INSERT INTO t VALUES(1, hex(zeroblob(6000)))")
        await cluster.settle()
        for member in cluster.members:
            await member.replica.checkpoint()
            await member.crash()
            if member is cluster.members[1]:
                damage(member, "app")
            await member.start()
        await cluster.settle()
        victim = cluster.members[1]
        assert await rows(victim, "app") == await rows(cluster.members[0], "app")
        assert wait_until_repaired(victim) == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_damaged_first_page_is_repaired_at_start(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        await leader.crash()
        damage(leader, page=1)
        await leader.start()
        await cluster.wait_for(lambda: wait_until_repaired(leader), "the damaged file to be replaced")
        await cluster.settle()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_damage_is_detected_after_the_checksum_file_was_damaged(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, await fill_database(cluster))[0]
        await victim.replica.checkpoint()
        sums = file_of(victim, "etcd").removesuffix(".sqlite") + ".sums"
        await victim.crash()
        victim.disk.flip(sums, 30)
        await victim.start()
        await cluster.settle()
        await victim.crash()
        damage(victim)
        await victim.start()
        await cluster.settle()
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the damaged file to be replaced")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


@pytest.mark.sampled
@pytest.mark.parametrize("limits", [QUIET, LONG_LOG])
def test_a_power_cut_at_any_step_of_the_file_replacement_is_recovered(tmp_path: Any, limits: ReplicaLimits) -> None:
    """The result is like a torn checkpoint, or the damaged file, which is detected again."""

    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, await fill_database(cluster))[0]
        operations = 0
        while True:
            operations += 1
            await put_many(leader_of(cluster), f"{operations}-", 4, 900)
            await cluster.settle()
            await victim.replica.checkpoint()
            exchange = victim.parts.databases.replace_damaged_file

            async def cut(*fields: Any, left: int = operations, exchange: Any = exchange) -> Any:
                victim.disk.cut_power_at = victim.disk.changes + left
                fresh = await exchange(*fields)
                victim.disk.cut_power_at = None
                return fresh

            victim.parts.databases.replace_damaged_file = cut  # type: ignore[method-assign]
            before = wait_until_repaired(victim)
            damage(victim, page=5)
            await victim.parts.scrubber.scrub_all()
            await cluster.wait_for(
                lambda before=before: victim.stopped_by is not None or wait_until_repaired(victim) > before,
                "the end of the exchange",
            )
            if victim.stopped_by is None:
                break
            await victim.crash()
            await victim.start()
            await cluster.settle()
            await victim.parts.scrubber.scrub_all()
            await cluster.wait_for(
                lambda: not any(one.damage.page_numbers for one in victim.parts.databases.hosted), "a whole file"
            )
            await assert_identical(cluster)
        assert operations > 10
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=limits)


@pytest.mark.parametrize("of", ["etcd", "all", "app"])
def test_a_copy_that_meets_damage_waits_for_the_repair(tmp_path: Any, of: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        await write(await create_database(cluster), "app", "INSERT INTO t VALUES(1, hex(zeroblob(6000)))")
        victim = others_than(cluster, await fill_database(cluster))[0]
        damage(victim, "app" if of == "app" else "etcd")
        makes: dict[str, Callable[[], Awaitable[Any]]] = {
            "etcd": victim.replica.copy_primary_database,
            "all": victim.replica.copy_all,
            "app": partial(victim.replica.databases.copy, "app"),
        }
        copy = await makes[of]()
        assert wait_until_repaired(victim) == 1
        copy.close()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_copy_reports_the_damage_if_no_repair_happens(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim, _ = others_than(cluster, await fill_database(cluster))
        page = damage(victim)
        victim.disk.free = 0  # so that no replacement fits
        with pytest.raises(DamagedPage) as caught:
            await victim.replica.copy_primary_database()
        assert caught.value.page == page
        assert victim.stopped_by is None

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_member_that_regains_leadership_during_a_repair_transfers_it_again(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim, other = others_than(cluster, await fill_database(cluster))
        arrives = asyncio.Event()
        fetch = victim.parts.repairer._fetch

        async def late(*fields: Any) -> Any:
            await arrives.wait()
            return await fetch(*fields)

        victim.parts.repairer._fetch = late  # type: ignore[method-assign]
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        for _ in range(2):
            await leader_of(cluster).replica.transfer_leadership(victim.number)
            await put(other, b"after", b"1")
            assert leader_of(cluster) is not victim
        assert not wait_until_repaired(victim)
        arrives.set()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "another file")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_source_that_was_damaged_is_retried(tmp_path: Any) -> None:
    """Both other members report damage, but never in the same round."""

    async def scene(cluster: SimCluster) -> None:
        victim, *others = others_than(cluster, await fill_database(cluster))
        others.append(leader_of(cluster))
        worn, busy = SnapshotDamaged(detail="page 5"), CopyRefused()
        answers = dict(zip((one.number for one in others), ([worn, busy], [busy, worn]), strict=True))
        fetch = victim.parts.repairer._fetch

        async def failing_fetch(member_id: int, *fields: Any) -> Any:
            if answers[member_id]:
                raise answers[member_id].pop(0)
            return await fetch(member_id, *fields)

        victim.parts.repairer._fetch = failing_fetch  # type: ignore[method-assign]
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(victim) or victim.stopped_by, "another file")
        assert victim.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_snapshot_detects_damage_on_the_leader(tmp_path: Any) -> None:
    """The leader does not send the damaged page. Another member takes over and sends its own."""

    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "more", 80, 900)
        for member in others_than(cluster, behind):
            await member.replica.checkpoint()
        damage(leader)
        await behind.start()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot", 120.0)
        await cluster.wait_for(lambda: wait_until_repaired(leader), "another file")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_write_that_meets_damage_is_executed_by_the_next_leader(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        await leader.crash()
        damage(leader, page=3)
        await leader.start()
        await leader.replica.transfer_leadership(leader.number)
        for number in range(60):
            await put(leader, b"k%d" % number, b"new")
        for number in range(60):
            assert await get(leader, b"k%d" % number) == b"new"
        assert wait_until_repaired(leader) == 1
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


@pytest.mark.parametrize("limits", [QUIET, LONG_LOG])
@pytest.mark.parametrize("offset", [None, 17])
def test_a_missing_or_invalid_file_is_repaired(tmp_path: Any, offset: int | None, limits: ReplicaLimits) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, await fill_database(cluster))[0]
        await victim.crash()
        path = file_of(victim, "etcd")
        if offset is None:
            victim.disk.unlink(path)
        else:
            victim.disk.flip(path, offset, 0xFF)  # the page size
        await victim.start()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "another file")
        await put(leader_of(cluster), b"after", b"1")
        assert await get(victim, b"after") == b"1"
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=limits)


@pytest.mark.sampled
@pytest.mark.parametrize("limits", [QUIET, LONG_LOG])
@pytest.mark.parametrize("offset", [None, 17])
@pytest.mark.parametrize("size", [1, 2])
def test_a_damaged_file_is_tolerated_if_the_log_drops_its_database(
    tmp_path: Any, offset: int | None, limits: ReplicaLimits, size: int
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await write(leader, "app", "INSERT INTO t VALUES(1, 2)")
        if size > 1:
            await put_many(leader, "k", 40, 10)  # more than the short log retains
        await cluster.settle()
        for member in cluster.members:
            await member.replica.checkpoint()
        first = leader.first_index
        await leader.replica.databases.drop("app")
        await put(leader, b"after", b"1")
        await cluster.settle()
        await leader.crash()
        assert leader.first_index == first
        path = file_of(leader, "app")
        if offset is None:
            leader.disk.unlink(path)
        else:
            leader.disk.flip(path, offset, 0xFF)
        for _ in range(2):
            await leader.start()
            await cluster.wait_for(lambda: cluster.leader, "a leader")
            await cluster.settle()
            assert await get(leader, b"after") == b"1"
            await leader.crash()
        await leader.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=limits, size=size)


@pytest.mark.core
def test_a_single_server_with_damage_stops_with_a_remedy(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await fill_database(cluster)
        damage(member)
        await member.parts.scrubber.scrub_all()
        await asyncio.wait_for(member.stopped.wait(), 5)
        assert isinstance(member.stopped_by, NoIntactCopy)
        assert "snapshot" in str(member.stopped_by)
        await member.crash()

    run_scenario(tmp_path, scene, limits=QUIET, size=1)


def test_a_single_server_with_a_lost_file_stops_although_its_log_has_the_creation(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await fill_database(cluster)
        await member.crash()
        member.disk.unlink(file_of(member, "etcd"))
        await member.start()
        await asyncio.wait_for(member.stopped.wait(), 5)
        assert isinstance(member.stopped_by, NoIntactCopy)
        assert "snapshot" in str(member.stopped_by)
        await member.crash()

    run_scenario(tmp_path, scene, limits=LONG_LOG, size=1)


def test_a_member_stops_with_a_remedy_if_all_copies_are_damaged(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        for number, member in enumerate(cluster.members):
            damage(member, page=5 + number)
        await leader.parts.scrubber.scrub_all()
        ended = await cluster.wait_for(lambda: [one.stopped_by for one in cluster.members if one.stopped_by], "an end")
        assert isinstance(ended[0], NoIntactCopy)
        for member in cluster.members:
            await member.crash()

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_joiner_is_not_a_source_for_a_repair(tmp_path: Any) -> None:
    """The joiner waits for a snapshot of the damaged file, so the server must not wait for it."""

    async def scene(cluster: SimCluster) -> None:
        (member,) = cluster.members
        await fill_database(cluster)
        damage(member)
        joiner = await join(cluster, member)
        ended = await cluster.wait_for(lambda: member.stopped_by, "the end")
        assert isinstance(ended, NoIntactCopy)
        await member.crash()
        await joiner.crash()

    run_scenario(tmp_path, scene, limits=QUIET, size=1)


def test_a_member_without_space_requests_no_copy(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, await fill_database(cluster))[0]
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "another file")
        folder = f"{victim.path}/damaged"
        assert len(victim.disk.listdir(folder)) == 1
        victim.disk.free, free_bytes = 0, victim.disk.free
        copies = [one for one in cluster.members if one.disk.exists(f"{one.path}/export")]
        for one in copies:
            one.disk.rmtree(f"{one.path}/export")
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: not victim.disk.listdir(folder), "room to be made")
        await asyncio.sleep(30)
        assert not any(one.disk.exists(f"{one.path}/export") for one in cluster.members)
        assert wait_until_repaired(victim) == 1
        victim.disk.free = free_bytes
        await cluster.wait_for(lambda: wait_until_repaired(victim) == 2, "another file")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_writes_during_a_long_repair_do_not_accumulate_in_memory(tmp_path: Any) -> None:
    """A file that SQLite cannot open cannot be checkpointed."""

    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, await fill_database(cluster))[0]
        leader_of(cluster).replica.retain_log_after(0)  # so that no snapshot replaces the file
        await victim.crash()
        damage(victim, page=1)
        # Enough for keys, but not for a copy.
        victim.disk.free, free_bytes = SMALLEST_FLOORS.temporary_bytes, victim.disk.free
        await victim.start()
        for number in range(6):
            await put_many(leader_of(cluster), f"more-{number}-", 60, 3000)
            index = leader_of(cluster).replica.applied_index
            await cluster.wait_for(lambda index=index: victim.replica.applied_index >= index, "it to follow")
        assert victim.parts.databases.wal_bytes < QUIET.wal_hard_limit_bytes / 2
        victim.disk.free = free_bytes
        await cluster.wait_for(lambda: wait_until_repaired(victim), "another file")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_new_checksums_of_a_large_file_are_stored_during_the_scrub(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosted_database, "MAX_UNSAVED_CHECKSUMS", 8)

    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, await fill_database(cluster))[0]
        await member.crash()
        path = file_of(member, "etcd").removesuffix(".sqlite") + ".sums"
        member.disk.unlink(path)  # the first release wrote no checksums
        member.disk.unlink(f"{path}-copy")
        await member.start()
        await cluster.settle()
        etcd = member.parts.databases.hosted[0]
        for first in range(1, 40, 4):
            assert await etcd.check_pages(first, 4) == 4
            assert len(etcd.db.checksums.unsaved_pages) <= 8
        await member.crash()
        await member.start()
        known = list(member.parts.databases.hosted[0].db.checksums.checksums)
        assert UNKNOWN_CHECKSUM not in known[:32]
        assert len(known) >= 32
        await cluster.settle()

    run_scenario(tmp_path, scene, limits=QUIET)


def test_two_damaged_members_are_repaired_from_the_third(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        await fill_database(cluster)
        victims = cluster.members[:2]
        for number, member in enumerate(victims):
            damage(member, page=5 + number)
        for member in victims:
            await member.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: all(map(wait_until_repaired, victims)), "other files")
        await put(leader_of(cluster), b"after", b"1")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET)


def test_dropping_a_database_deletes_its_partial_download(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await write(leader, "app", "INSERT INTO t VALUES(1, hex(zeroblob(6000)))")
        await cluster.settle()
        for member in cluster.members:
            await member.replica.checkpoint()
        victim = others_than(cluster, leader_of(cluster))[0]
        for member in others_than(cluster, victim):
            slow_down(member, "files", 2.0)
        damage(victim, "app")
        await victim.parts.scrubber.scrub_all()
        folder = f"{victim.path}/healing"
        await cluster.wait_for(lambda: victim.disk.exists(folder) and victim.disk.listdir(folder), "the copy to begin")
        await leader_of(cluster).replica.databases.drop("app")
        await cluster.wait_for(lambda: not victim.disk.listdir(folder), "the copy to go")

    run_scenario(tmp_path, scene, limits=QUIET)


def test_a_slow_leader_does_not_count_as_damaged(tmp_path: Any) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        (victim,) = others_than(cluster, leader)
        assert victim.first_index > 1
        as_usual = slow_down(leader, "files", 20.0)  # every chunk times out
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        await asyncio.sleep(120.0)
        assert victim.stopped_by is None
        assert not wait_until_repaired(victim)
        as_usual()
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the damaged file to be replaced", 300.0)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=QUIET, size=2)


def test_a_damaged_voter_prefers_the_leader_to_a_slow_read_replica(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        (victim,) = others_than(cluster, leader)
        replica = await join(cluster, leader, read_replica=True)
        await settle_follower(cluster, replica)
        speed_up = slow_down(replica, "", 10.0)
        damage(victim)
        await victim.parts.scrubber.scrub_all()
        try:
            await cluster.wait_for(lambda: wait_until_repaired(victim), "the repair", limit_s=5)
        finally:
            speed_up()

    run_scenario(tmp_path, scene, size=2)


def test_damaged_voters_stop_passing_leadership_around_although_a_read_replica_exists(tmp_path: Path) -> None:
    async def endless_download(*_: object) -> None:
        await asyncio.Event().wait()

    async def scene(cluster: SimCluster) -> None:
        leader, voters = await fill_database(cluster), list(cluster.members)
        replica = await join(cluster, leader, read_replica=True)
        await settle_follower(cluster, replica)
        await replica.crash()
        for number, voter in enumerate(voters):
            voter.parts.repairer._fetch = endless_download
            damage(voter, page=5 + number)
        for voter in voters:
            await voter.parts.scrubber.scrub_all()
        await asyncio.sleep(20)
        term = leader.replica.term
        await asyncio.sleep(30)
        assert leader.replica.term == term
        for voter in voters:
            await voter.crash()

    run_scenario(tmp_path, scene, size=2)


def test_a_leader_that_cannot_transfer_its_leadership_is_still_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill_database(cluster)
        send = leader.transport.send
        monkeypatch.setattr(
            leader.transport,
            "send",
            lambda message, **options: message.kind is MessageKind.TIMEOUT_NOW or send(message, **options),
        )
        damage(leader)
        await leader.parts.scrubber.scrub_all()
        await cluster.wait_for(lambda: wait_until_repaired(leader), "the damaged file to be replaced")
        await asyncio.sleep(3 * QUIET.election_timeout_s)
        assert leader.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("is_repairable", [True, False])
def test_damage_that_a_rollback_finds_is_repaired_or_stops_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repairable: bool
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        hosted = leader.hosted[-1]
        roll_back = hosted.db.rollback_to_committed
        error = CorruptFile(path=hosted.db.path if is_repairable else "/unknown", detail="simulated")

        def fail_to_reopen() -> None:
            monkeypatch.undo()
            roll_back()
            raise error

        monkeypatch.setattr(hosted.db, "rollback_to_committed", fail_to_reopen)
        leader.leadership.roll_back_speculation(hosted)
        await cluster.wait_for(lambda: leader.stopped_by or wait_until_repaired(leader), "a repair or a stop")
        assert leader.stopped_by is (None if is_repairable else error)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


async def follower_with_database(cluster: SimCluster) -> SimReplica:
    """Return a follower that has checkpointed the database "app" with one row."""
    leader = await create_database(cluster)
    await write(leader, "app", "INSERT INTO t(b) VALUES('kept')")
    await cluster.settle()
    follower = others_than(cluster, leader)[0]
    await follower.replica.checkpoint()
    return follower


def test_a_requested_repair_succeeds_despite_the_remains_of_an_earlier_download(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = await follower_with_database(cluster)
        directory = f"{victim.path}/{REPAIR_DIRECTORY}"
        victim.disk.mkdir(directory)
        victim.disk.allocate(f"{directory}/{victim.hosted[0].record.file_name}", 1 << 20)
        await victim.replica.repair_primary_database("its keys differ")
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the repair", limit_s=1)
        assert victim.disk.listdir(directory) == []
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_source_reports_damage_that_occurs_during_the_download(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        source = await follower_with_database(cluster)
        call = partial(leader_of(cluster).replica.call_member, source.number, timeout_s=5.0)
        request = msgpack.packb([hosted_by(source, "app").record.creation_index, 0])
        number, *_ = msgpack.unpackb(await call("copy.begin", request))
        damage(source, "app")
        with pytest.raises(SnapshotDamaged):
            await call("copy.piece", msgpack.packb([number, 0]))

    run_scenario(tmp_path, scene)


def test_a_repair_that_waits_for_space_ends_when_its_database_is_dropped(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = await follower_with_database(cluster)
        victim.disk.free = SMALLEST_FLOORS.reserve_bytes // 2
        damage(victim, "app")
        await victim.parts.scrubber.scrub_all()
        delay = victim.number, Cause.REPAIR
        await cluster.wait_for(lambda: delay in diagnoses(victim), "a report")
        await leader_of(cluster).replica.databases.drop("app")
        await cluster.wait_for(lambda: delay not in diagnoses(victim), "the end of the report")
        assert (victim.stopped_by, victim.parts.counters.repaired_databases) == (None, 0)

    run_scenario(tmp_path, scene)


def test_a_missing_file_is_not_copied_and_its_replacement_may_use_all_space_above_the_reserve(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = await follower_with_database(cluster)
        await victim.crash()
        victim.disk.unlink(file_of(victim, "app"))
        victim.disk.free = SMALLEST_FLOORS.reserve_bytes // 2
        await victim.start()
        await cluster.wait_for(lambda: (victim.number, Cause.REPAIR) in diagnoses(victim), "a report")
        victim.want_snapshot()
        await asyncio.sleep(1.0)
        assert victim.stage is None
        victim.disk.free = 2 * SMALLEST_FLOORS.reserve_bytes
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the repair")
        assert await rows(victim, "app") == ["kept"]

    run_scenario(tmp_path, scene)


def test_a_damaged_file_is_not_discarded_after_its_database_was_dropped(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        victim = await follower_with_database(cluster)
        hosted = hosted_by(victim, "app")
        victim.disk.free = SMALLEST_FLOORS.temporary_bytes
        async with victim.parts.checkpointer.lock:  # the repair waits for it before it discards the file
            victim.parts.tasks.fail(CorruptFile(path=hosted.db.path, detail="simulated"))
            await asyncio.sleep(0.5)
            await leader_of(cluster).replica.databases.drop("app")
            await settle_follower(cluster, victim)
        await asyncio.sleep(1.0)
        assert not any("discarding" in line for line in victim.warnings)
        assert victim.stopped_by is None
        assert victim.disk.listdir(f"{victim.path}/{REPAIR_DIRECTORY}") == []

    run_scenario(tmp_path, scene)


def test_a_discarded_page_without_a_checksum_is_not_read_as_zeros(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        checksums = hosted_by(await follower_with_database(cluster), "app").db.checksums
        checksums.invalidate([2])
        verify_zeros = partial(checksums.verify, bytes(QUIET.page_size), QUIET.page_size, QUIET.page_size)
        verify_zeros()
        checksums.reject_unknown(2)
        with pytest.raises(DamagedPageError):
            verify_zeros()

    run_scenario(tmp_path, scene)


def test_a_deposed_leader_does_not_commit_its_own_entries_to_install_a_newer_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        old = leader_of(cluster)
        committed = old.commit_index
        old.keep_role()
        monkeypatch.setattr(old.driver, "step", lambda _message: None)  # calls still pass, but no Raft messages
        for other in others_than(cluster, old):
            step = other.driver.step
            monkeypatch.setattr(other.driver, "step", lambda one, step=step: one.from_ == old.number or step(one))
        writing = asyncio.create_task(outcome_of(put(old, b"uncommitted")))
        await cluster.wait_for(lambda: cluster.leader is not old, "another leader")
        assert old.last_index >= leader_of(cluster).commit_index > committed
        await old.replica.repair_primary_database("simulated")
        await cluster.wait_for(lambda: any(f"/{REPAIR_DIRECTORY}/" in path for path in old.disk.files()), "a download")
        await asyncio.sleep(1.0)
        assert (old.replica.leader_id, old.commit_index) == (old.number, committed)
        monkeypatch.undo()
        old.release_role()
        await cluster.wait_for(lambda: wait_until_repaired(old), "the repair")
        await writing
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
