"""The start and the stop of an automatically restored server whose destinations fail, on virtual time."""

from __future__ import annotations

import asyncio
import errno
import os
from functools import partial
from itertools import count

import pytest

from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import Overtaken, SnapshotRefused
from dqlite_py.backup.tasks.health import BackupHealth
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.server.server import first_leaf_exception
from tests.backup.fake_member import CLUSTER, NOON_S, FakeBackupMember, run_without_threads, write_empty_snapshot

PARENT, BRANCH_INDEX = 3, 5
PLANS = pytest.mark.parametrize("interval_s", [0, 10], ids=["schedule", "changes"])


class RestoredMember(FakeBackupMember):
    branch_origin, auto_restore_index = (PARENT, BRANCH_INDEX), BRANCH_INDEX
    awaits_snapshot, last_commit = False, (FakeBackupMember.applied_index, 1)

    def __init__(self, directory):
        super().__init__()
        self.data_dir, self.first, self.mirror = str(directory), directory / "first", directory / "mirror"
        for location in self.first, self.mirror:
            location.mkdir()
            save_parent(location, BRANCH_INDEX)

    async def finish_writes(self, *_):
        """All entries are applied and durable."""

    wait_applied = wait_applied_and_durable = finish_writes

    def serve_and_stop(self, interval_s=0, *, is_founding=True, on_serving=lambda: None, sleeps_s=(30,)):
        config = SnapshotConfig(
            schedule="0 0 1 1 *", directory=str(self.first), mirror=str(self.mirror), archive_interval_s=interval_s
        )
        self.health = BackupHealth()

        async def main():
            service = self.backup_service(config, self.health, auto_restores=True, is_founding=is_founding)
            async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
                running = tasks.create_task(service.run())
                await service.may_serve.wait()
                on_serving()
                for sleep_s in sleeps_s:
                    await asyncio.sleep(sleep_s)
                await service.save_everything(self.finish_writes)
                running.cancel()

        try:
            run_without_threads(main)
        except ExceptionGroup as group:
            raise first_leaf_exception(group) from None


def save_parent(location, index):
    write_empty_snapshot(location / f"base-old-{index}.zip", SnapshotOrigin("", PARENT, index, 1, NOON_S - 60))


def saved_index(location):
    return BackupLister(str(location)).list().timeline(CLUSTER).recoverable_index()


@pytest.fixture
def member(tmp_path):
    return RestoredMember(tmp_path)


def deny_writes(monkeypatch, location, until_s=float("inf")):
    open_writer = storage.open_atomic_writer

    def open_unless_denied(path, *more, **options):
        if os.path.dirname(path) == str(location) and asyncio.get_running_loop().time() < until_s:
            raise SnapshotRefused(reason=f"cannot write {path}") from OSError(errno.EROFS, "read-only")
        return open_writer(path, *more, **options)

    monkeypatch.setattr(storage, "open_atomic_writer", open_unless_denied)
    monkeypatch.setattr(storage, "probe_destination", lambda _: [])  # its thread has no virtual clock


@PLANS
def test_a_drill_leaves_no_backup_in_a_writable_mirror_even_after_a_restart(member, monkeypatch, interval_s):
    deny_writes(monkeypatch, member.first)
    before = set(member.mirror.iterdir())
    for is_founding in True, False:
        with pytest.raises(SnapshotRefused, match=str(member.first)):
            member.serve_and_stop(interval_s, is_founding=is_founding)
        assert set(member.mirror.iterdir()) == before
        assert str(member.first) in member.health.destinations[1].snapshot_error


@PLANS
@pytest.mark.parametrize("until_s", [10, 37], ids=["while serving", "during the stop"])
def test_the_mirror_follows_once_the_first_destination_accepts_writes(member, monkeypatch, interval_s, until_s):
    deny_writes(monkeypatch, member.first, until_s)
    member.serve_and_stop(interval_s)
    assert saved_index(member.first) == saved_index(member.mirror) == member.applied_index


@PLANS
def test_a_server_that_restarts_without_its_first_destination_continues_its_mirror(member, interval_s):
    member.serve_and_stop(interval_s)
    member.first.rename(member.first.with_name("away"))
    member.first.touch()
    member.applied_index += 1
    with pytest.raises(SnapshotRefused, match=str(member.first)):
        member.serve_and_stop(interval_s, is_founding=False)
    assert saved_index(member.mirror) == member.applied_index


@pytest.mark.parametrize("turns", range(3))
def test_a_stop_ends_if_it_coincides_with_the_first_archived_file(member, monkeypatch, turns):
    """That file wakes the scheduler, which must not miss its cancellation."""
    monkeypatch.setattr(member, "read_barrier", partial(asyncio.sleep, 1 / 2))
    member.serve_and_stop(10, sleeps_s=[1 / 2] + [0] * turns)
    assert saved_index(member.first) == member.applied_index


def test_a_brief_denial_does_not_let_clients_in_before_the_first_snapshot(member, monkeypatch):
    deny_writes(monkeypatch, member.first, until_s=4)
    indexes = []
    member.serve_and_stop(on_serving=lambda: indexes.append(saved_index(member.first)))
    assert indexes == [member.applied_index]


@pytest.mark.parametrize("failing", range(6))
def test_a_stop_survives_the_failure_of_any_one_listing(member, monkeypatch, failing):
    list_files, numbers = storage.list_files, count()

    def list_or_fail(*arguments):
        if next(numbers) == failing:
            raise SnapshotRefused(reason="no response")
        return list_files(*arguments)

    async def begin_stop():
        member.applied_index += 1
        monkeypatch.setattr(storage, "list_files", list_or_fail)

    member.finish_writes = begin_stop
    member.serve_and_stop()
    monkeypatch.undo()
    assert saved_index(member.first) == saved_index(member.mirror) == member.applied_index


def test_a_starting_server_withdraws_if_its_predecessor_has_saved_more(member):
    save_parent(member.first, BRANCH_INDEX + 1)
    for is_founding in True, False:
        with pytest.raises(Overtaken, match=f"delete {member.data_dir}"):
            member.serve_and_stop(is_founding=is_founding, on_serving=pytest.fail)
        assert saved_index(member.first) == saved_index(member.mirror) == 0


def test_a_stop_reports_a_rival_that_only_the_mirror_has(member):
    with pytest.raises(Overtaken, match=str(member.mirror)):
        member.serve_and_stop(on_serving=lambda: save_parent(member.mirror, BRANCH_INDEX + 1))


def test_a_replacement_of_the_same_name_never_uses_a_file_name_of_its_predecessor(tmp_path):
    """Neither has a claim, and neither lists the upload that the other begins in the same second."""
    names = []
    for cluster_id in CLUSTER, CLUSTER + 1:
        (directory := tmp_path / str(cluster_id)).mkdir()
        member = RestoredMember(directory)
        member.cluster_id = cluster_id
        member.serve_and_stop(on_serving=partial(setattr, member, "applied_index", 11))
        names += [path.name for path in member.first.glob("base-n1-*.zip")]
    assert len(names) == len(set(names)) == 4


def test_a_start_removes_the_unfinished_snapshots_of_its_predecessors(member):
    own = [f"base-n1-{PARENT:016x}-17.zip.part", "base-n1-17.zip.part"]
    others = [f"base-n2-{PARENT:016x}-17.zip.part", "base-n1-2-17.zip.part"]
    for name in own + others:
        (member.first / name).touch()
    member.serve_and_stop()
    assert {path.name for path in member.first.glob("*.part")} == set(others)


def test_a_stop_repeats_a_last_snapshot_that_it_cannot_read(member):
    save, damaged = member.save, []

    async def save_and_damage_once(path, *arguments, **options):
        manifest = await save(path, *arguments, **options)
        if member.applied_index == 11 and os.path.dirname(path) == str(member.first) and not damaged:
            os.truncate(path, 100)
            damaged.append(path)
        return manifest

    member.save = save_and_damage_once
    member.serve_and_stop(on_serving=partial(setattr, member, "applied_index", 11))
    assert damaged
    assert saved_index(member.first) == 11
