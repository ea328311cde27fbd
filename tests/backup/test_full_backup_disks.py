"""Backups that fill their disk, which is a small tmpfs, are given up only as far as that helps."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

import dqlite_py
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.tasks.health import DestinationHealth
from dqlite_py.cli.main import main
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS, FreeSpaceFloors
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options
from tests.backup.archives import manifest_of, rewind_to, wait_recoverable
from tests.backup.fake_member import CLUSTER, write_empty_snapshot
from tests.backup.history_model import damage_file
from tests.backup.small_disks import free_bytes, leave_free, mounted
from tests.backup.writing_member import WritingMember, digests_in

pytestmark = pytest.mark.ci

MIB = 1 << 20
DISK_BYTES = 200 * MIB
FLOORS = FreeSpaceFloors.for_capacity(DISK_BYTES)
PAGES_PER_MIB = 256


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk", DISK_BYTES) as path:
        yield path


class Site:
    """A fake member that backs up to the disk, beside files that are not its own."""

    def __init__(self, disk: Path, *, is_data_disk: bool, seed: int = 0) -> None:
        self.disk, self.place = disk, disk / "backup"
        self.member = WritingMember(Random(seed), page_count=PAGES_PER_MIB + 1)
        if is_data_disk:
            self.member.data_dir = str(disk)
        self.place.mkdir()
        write_empty_snapshot(self.place / "scheduled-n1-5.zip", SnapshotOrigin("", 8, 1, 1, 5.0, trigger="schedule"))
        write_empty_snapshot(self.place / "manual-n1-6.zip", SnapshotOrigin("", CLUSTER, 0, 1, 6.0))
        for name in ("notes.txt", "n1-8-1-2-3.changes"):
            (self.place / name).write_bytes(bytes(MIB))
        self.foreign = self.names()

    def names(self) -> set[str]:
        return {path.name for path in self.place.iterdir()}

    def snapshots(self) -> list[str]:
        return [name for name in self.member.saved if name in self.names()]

    def write(
        self, size_mib: int, *, duration_s: float = 0, schedule: str = "", retention: int = 9
    ) -> DestinationHealth:
        """Run the member, which writes 1 MiB a second, and then stays idle."""

        async def script() -> None:
            for _ in range(size_mib):
                await asyncio.sleep(1)
                self.member.write(PAGES_PER_MIB)

        config = SnapshotConfig(schedule, retention, directory=str(self.place), archive_interval_s=2.0)
        health = self.member.run(config, duration_s or size_mib + 15, script)
        assert self.foreign <= self.names()
        return health

    def take_scheduled_snapshots(self, count: int) -> None:
        for _ in range(count):
            self.write(4)
            self.member.run(SnapshotConfig(directory=str(self.place)), 1, self._save)

    async def _save(self) -> None:
        path = self.place / f"scheduled-n1-{int(self.member.now_s())}.zip"
        await self.member.save(str(path), "schedule", (), stale=False)

    def assert_newest_state_is_recoverable(self) -> None:
        out = self.disk.with_name("out.zip")
        assert digests_in(rewind_to(self.place, out, RecoveryTarget(timeline=CLUSTER))) == self.member.digests()


def test_the_archive_leaves_room_for_writes_without_any_schedule(disk: Path) -> None:
    site = Site(disk, is_data_disk=True)
    leave_free(disk, 85 * MIB)
    health = site.write(40)
    assert free_bytes(disk) > FLOORS.sql_bytes
    assert ("writes" in health.given_up, health.archive_error, health.snapshot_error) == (True, "", "")
    site.assert_newest_state_is_recoverable()


@pytest.mark.core
def test_only_the_oldest_backups_are_given_up(disk: Path) -> None:
    site = Site(disk, is_data_disk=True)
    site.take_scheduled_snapshots(3)
    before = site.snapshots()
    leave_free(disk, FLOORS.sql_bytes * 5 // 4 - 9 * MIB)
    health = site.write(0)
    assert site.snapshots() == [before[0], *before[2:]]  # the empty base is too small to matter
    assert before[1] in health.given_up
    timeline = BackupLister(str(site.place)).list().timeline(CLUSTER)
    assert [w.base_snapshot.file.name for w in timeline.recovery_windows() if w.first_index < w.last_index] == [
        before[2]
    ]


def test_nothing_is_deleted_if_that_cannot_help(disk: Path) -> None:
    site = Site(disk, is_data_disk=True)
    site.take_scheduled_snapshots(2)
    before = {name for name in site.names() if (site.place / name).stat().st_size > 1000}
    leave_free(disk, 2 * MIB)
    assert site.write(0, duration_s=130, schedule="* * * * *", retention=99).given_up == ""
    assert before <= site.names()


def test_a_damaged_newest_snapshot_does_not_replace_the_last_good_one(disk: Path) -> None:
    site = Site(disk, is_data_disk=True)
    site.take_scheduled_snapshots(3)
    *_, good, damaged = site.snapshots()
    damage_file(site.place / damaged, Random(0), keeps_manifest=True)
    leave_free(disk, FLOORS.sql_bytes - 10 * MIB)
    assert site.write(0).given_up
    assert {good, damaged} <= site.names()


def test_archiving_resumes_on_a_separate_disk(disk: Path) -> None:
    site = Site(disk, is_data_disk=False)
    site.take_scheduled_snapshots(2)
    leave_free(disk, 0)
    health = site.write(3)
    assert (bool(health.given_up), health.archive_error) == (True, "")
    site.assert_newest_state_is_recoverable()


def test_a_due_snapshot_replaces_the_oldest_one_if_both_do_not_fit(disk: Path) -> None:
    site = Site(disk, is_data_disk=False)
    site.take_scheduled_snapshots(3)
    for path in site.place.glob("n1,*.changes"):
        path.unlink()
    _, oldest, *newer = site.snapshots()
    leave_free(disk, SMALLEST_FLOORS.temporary_bytes)
    health = site.member.run(SnapshotConfig("* * * * *", 9, directory=str(site.place)), 61, lambda: asyncio.sleep(0))
    assert ("a new snapshot" in health.given_up, oldest in site.names(), health.snapshot_error) == (True, False, "")
    assert site.member.saved[-1] in site.names() - set(newer)
    assert newer[-1] in site.names()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 25))])
def test_random_shortages_keep_a_good_snapshot_and_end_with_a_recoverable_archive(disk: Path, seed: int) -> None:
    rng = Random(seed)
    site = Site(disk, is_data_disk=seed % 2 == 1, seed=seed)
    site.write(2)
    for _ in range(4):
        leave_free(disk, rng.choice((0, 1, 5, 30, 45, 58, 65, 80)) * MIB)
        schedule, before = rng.choice(("", "* * * * *")), site.snapshots()
        health = site.write(rng.randint(0, 12), duration_s=rng.uniform(1, 70), schedule=schedule, retention=99)
        assert health.given_up or set(before) <= site.names()
        assert site.member.saved[-1] in site.names()
    (disk / "filler").unlink()
    site.write(1)
    site.assert_newest_state_is_recoverable()


# --- real servers ---------------------------------------------------------------------------------
def try_write(cluster: Cluster, size_bytes: int) -> bool:
    url = f"dqlite://{cluster.endpoints[0]}/shop?create=true"
    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        try:
            connection.execute("CREATE TABLE IF NOT EXISTS item (id INTEGER PRIMARY KEY, picture BLOB)")
            connection.execute("REPLACE INTO item VALUES (1, randomblob(?))", (size_bytes,))
        except dqlite_py.OperationalError as error:
            if error.sqlite_errorname != "SQLITE_FULL":
                raise
            return False
    return True


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize(("size", "is_data_disk"), [(1, True), (1, False), (3, False)])
def test_servers_write_and_archive_more_than_the_disk_holds(
    disk: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], size: int, is_data_disk: bool
) -> None:
    place = disk / "backup"
    flags = (f"--snapshot-dir={place}", "--snapshot-changes=500ms", *[f"--data-dir={disk}/data"] * is_data_disk)
    with Cluster(Dqlite(), size, options=Options(extra=flags)) as cluster:
        first = cluster.start().members[0]
        for number in range(250):
            eventually(lambda: try_write(cluster, MIB), "writes to resume", 60.0)
            if number == 150 and size > 1:
                cluster.move_leader_to(cluster.members[1])
                first.restart()
        wait_recoverable(first, place)
        eventually(lambda: any(b"deleted early" in member.log() for member in cluster.members), "the report")
        endpoints = f"--endpoints={first.address.client}"
        if size == 1:
            main(["status", endpoints])
            assert "deleted early" in "".join(capsys.readouterr())
        # The log still grows and shrinks, so the server may give up more changes meanwhile.
        eventually(lambda: main(["snapshot", "rewind", str(tmp_path / "out.zip"), f"--dir={place}"]) == 0, "a rewind")
        eventually(lambda: main(["snapshot", "save", str(tmp_path / "now.zip"), endpoints]) == 0, "a snapshot")
        assert manifest_of(tmp_path / "out.zip").databases == manifest_of(tmp_path / "now.zip").databases
