"""Single operations of a member that meet a full or failing disk."""

from __future__ import annotations

import asyncio
import errno
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from dqlite_py.errors import (
    CopyRefused,
    DiskFailed,
    DiskFull,
)
from dqlite_py.lib.loop.tenants import CURRENT_TENANT, Tenant
from dqlite_py.replica.core.free_space import SpaceReport, require_statement_journal_space
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from dqlite_py.replica.write.space_ledger import DiskCost, SpaceLedger
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk, no_space
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import (
    assert_identical,
    leader_of,
    others_than,
    outcome_of,
    put,
    run_scenario,
)
from tests.replica.repair_scenes import file_of
from tests.replica.user_databases import create_database, hosted_by, rows


def refuse_writes(member: SimReplica, path_part: str) -> None:
    """Make writes to the matching files fail for lack of space."""
    member.disk.fault = lambda operation, path: no_space() if operation == "pwrite" and path_part in path else None


def test_a_tenants_copy_is_refused_if_its_checkpoint_lacks_space(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        CURRENT_TENANT.set(Tenant("", "app"))
        refuse_writes(leader, "/db/")
        with pytest.raises(CopyRefused):
            await leader.replica.databases.copy("app")
        leader.disk.fault = None
        (await leader.replica.databases.copy("app")).close()

    run_scenario(tmp_path, scene, size=1)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failure_to_delete_temporary_files_is_fatal_unless_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        databases = leader.replica.databases
        files = databases.new_scratch_directory()

        def fail(_path: str) -> None:
            raise OSError(code, "simulated")

        monkeypatch.setattr(leader.disk, "rmtree", fail)
        files.close()
        await asyncio.sleep(1.0)
        assert isinstance(leader.stopped_by, DiskFailed) == (code == errno.EIO)
        await leader.crash()

    run_scenario(tmp_path, scene, size=1)


def test_scratch_files_that_are_closed_after_the_stop_are_deleted_by_the_next_start(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        scratch = leader.replica.databases.new_scratch_directory()
        with closing(scratch.create("upload")) as file:
            file.pwrite(b"data", 0)
            file.fdatasync()
        await leader.crash(killed=True)
        scratch.close()
        assert scratch.exists("upload")
        await cluster.settle()
        assert not scratch.exists("upload")

    run_scenario(tmp_path, scene, size=1)


def test_a_scrub_finishes_without_space_for_new_checksums(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        await member.replica.checkpoint()
        await member.crash()
        checksums = file_of(member, "etcd").removesuffix(".sqlite") + ".sums"
        member.disk.unlink(checksums)
        member.disk.unlink(f"{checksums}-copy")
        await cluster.settle()
        refuse_writes(member, ".sums")
        await member.parts.scrubber.scrub_all()
        assert member.parts.counters.last_scrub_unix_s > 0
        member.disk.fault = None
        await member.replica.checkpoint()
        assert member.disk.read(checksums)

    run_scenario(tmp_path, scene, size=1)


def test_creating_a_database_starts_over_if_its_last_sync_lacks_space(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, errors = leader_of(cluster), [no_space()]

        def fault(operation: str, _path: str) -> OSError | None:
            has_base = any("/app" in path and path.endswith(".base") for path in leader.disk.files())
            return errors.pop() if errors and has_base and operation == "sync_dir" else None

        leader.disk.fault = fault
        await create_database(cluster)
        assert not errors
        leader.disk.fault = None
        await leader.crash()
        await cluster.settle()
        assert await rows(leader, "app") == []

    run_scenario(tmp_path, scene, size=1)


def test_a_full_log_refuses_the_commit_index_and_is_not_written_after_the_stop(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        refuse_writes(follower, "/raft/")
        await put(leader, b"k")
        await cluster.wait_for(lambda: follower.driver.is_log_full, "a full log")
        with pytest.raises(DiskFull):
            await follower.driver.persist_commit_index(leader.commit_index)
        follower.driver.stop()
        follower.disk.fault = None
        changes = follower.disk.changes
        await asyncio.sleep(1.0)
        assert follower.disk.changes == changes
        await follower.crash()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_failure_to_measure_free_space_names_the_directory() -> None:
    disk = SimulatedDisk(Random(0))
    disk.fault = lambda *_: OSError(errno.EIO, "simulated")
    with pytest.raises(DiskFailed) as raised:
        SpaceReport.measure(disk, "/d", 0, 0)
    assert raised.value.path == "/d"


def test_a_statement_journal_may_use_all_space_except_the_reserve() -> None:
    disk = SimulatedDisk(Random(0))
    disk.mkdir("/d")
    disk.free = SpaceReport.measure(disk, "/d", 0, 0).floors.reserve_bytes + 1000
    require_statement_journal_space(disk, "/d", 1000)
    with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
        require_statement_journal_space(disk, "/d", 1001)


def test_a_deletion_pauses_no_writes_before_any_member_has_reported_its_space() -> None:
    ledger = SpaceLedger(lambda _: None, lambda: 1.0)
    ledger.throttle_writes_after_deletion(DiskCost(1 << 30, 1 << 30))
    assert not ledger.are_sql_writes_paused


def test_the_first_of_several_fatal_errors_is_reported() -> None:
    async def main() -> None:
        tasks, first = OwnedTasks(), DiskFailed(path="/first", detail="simulated")
        tasks.abort(first)
        tasks.abort(DiskFailed(path="/second", detail="simulated"))
        async with asyncio.TaskGroup() as group:
            tasks.bind_task_group(group)
            assert await outcome_of(tasks.wait_for_failure()) is first

    run_virtual(main)


def test_a_member_stops_if_it_cannot_count_its_free_inodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = leader_of(cluster)
        monkeypatch.setattr(member.disk, "has_free_inodes", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        error = await cluster.wait_for(lambda: member.stopped_by, "a stop")
        assert isinstance(error, DiskFailed)
        assert error.path == member.path
        await member.crash()

    run_scenario(tmp_path, scene, size=1)


def test_a_member_stops_if_it_cannot_roll_back_a_transaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        member, error = await create_database(cluster), DiskFailed(path="app", detail="unreadable")
        transaction = await member.replica.databases.begin_transaction("app", 5.0)
        await transaction.run(lambda session: list(session.execute("INSERT INTO t(b) VALUES(1)")))
        with monkeypatch.context() as patch:
            patch.setattr(hosted_by(member, "app").db, "abort_transaction", Mock(side_effect=error))
            transaction.roll_back()
            assert await cluster.wait_for(lambda: member.stopped_by, "a stop") is error
        await cluster.settle()
        assert await rows(member, "app") == []

    run_scenario(tmp_path, scene, size=1)


def test_a_member_stops_if_an_inline_read_meets_a_failing_disk(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member, error = leader_of(cluster), DiskFailed(path="main.db", detail="unreadable")
        with pytest.raises(DiskFailed):
            member.replica.read_inline(Mock(side_effect=error))
        assert await cluster.wait_for(lambda: member.stopped_by, "a stop") is error
        await member.crash()

    run_scenario(tmp_path, scene, size=1)
