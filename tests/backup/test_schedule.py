"""Scheduled snapshots: their timing, their retention, and their health reports."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.backup.tasks.schedule import next_due_time_s
from dqlite_py.cli.main import main
from dqlite_py.errors import DiskFailed, InvalidSetting, TooManyRequests
from dqlite_py.lib.config import SnapshotConfig, load
from harness.processes import Cluster
from harness.products import Dqlite, Options
from tests.backup.fake_member import CLUSTER, NOON_S, FakeBackupMember, fail_first_listings, write_empty_snapshot
from tests.backup.snapshots import save_earlier
from tests.kit.clients.scraping import scrape

YEARS_S = 1e8


def run_schedule(place: Path, member: FakeBackupMember, minutes: int) -> DestinationHealth:
    """Run a once-a-minute schedule that retains two snapshots, for the given number of minutes."""
    return member.run_backups(SnapshotConfig("* * * * *", 2, directory=str(place)), 60 * minutes + 30)


def names(place: Path) -> set[str]:
    return {path.name for path in place.iterdir()}


def scheduled(unix_s: float, cluster_id: int = CLUSTER) -> str:
    return f"scheduled-n1-{cluster_id:016x}-{int(unix_s)}.zip"


def test_a_destination_without_a_snapshot_gets_one_at_once(tmp_path: Path) -> None:
    config = SnapshotConfig("0 0 * * *", directory=str(tmp_path))
    for _ in range(2):  # a restart saves no second one
        FakeBackupMember().run_backups(config, 60)
        assert names(tmp_path) == {scheduled(NOON_S)}


def test_clusters_with_the_same_member_name_and_schedule_keep_their_own_snapshots(tmp_path: Path) -> None:
    for cluster_id in (7, 8):
        member = FakeBackupMember()
        member.cluster_id = cluster_id
        run_schedule(tmp_path, member, 3)
    assert names(tmp_path) == {scheduled(NOON_S + later_s, one) for one in (7, 8) for later_s in (120, 180)}


@pytest.mark.parametrize("saved_s", [NOON_S - 10, NOON_S + 60], ids=["before the start", "at the scheduled time"])
@pytest.mark.parametrize(("index", "term"), [(11, 1), (10, 2)], ids=["ahead", "another entry"])
def test_the_snapshot_of_a_copy_does_not_count_and_is_reported(
    tmp_path: Path, saved_s: float, index: int, term: int
) -> None:
    class Original(FakeBackupMember):
        async def work(self, _health: BackupHealth) -> None:
            await asyncio.sleep(max(0, saved_s - NOON_S - 0.5))
            write_empty_snapshot(tmp_path / scheduled(saved_s), origin)

    save_earlier(tmp_path, "scheduled-n1", NOON_S - 20)
    origin, member = SnapshotOrigin("", CLUSTER, index, term, saved_s, trigger="schedule"), Original()
    if saved_s < NOON_S:
        write_empty_snapshot(tmp_path / scheduled(saved_s), origin)
    health = member.run_backups(SnapshotConfig("1 12 * * *", directory=str(tmp_path)), max(5, saved_s - NOON_S + 5))
    assert len(member.saved) == 1
    assert "copy" in health.retention_error
    assert main(["snapshot", "rewind", f"{tmp_path}/newest", f"--dir={tmp_path}"]) == 1


def test_retention_keeps_the_newest_snapshots(tmp_path: Path) -> None:
    for series in ("scheduled-n2", "on-demand-n1"):  # n2 is not a member
        save_earlier(tmp_path, series, 5)
    for name in ("scheduled-n1-x.zip", "notes"):
        (tmp_path / name).touch()
    others, member = names(tmp_path), FakeBackupMember()
    save_earlier(tmp_path, "scheduled-n1", 5)
    (tmp_path / "scheduled-n1-6.zip.part").touch()
    health = run_schedule(tmp_path, member, 3)
    assert names(tmp_path) == others | set(member.saved[-2:])
    assert member.saved[-1] == scheduled(health.snapshot_unix_s)
    assert health.snapshot_size_bytes == (tmp_path / member.saved[-1]).stat().st_size
    assert (health.snapshot_failures, health.snapshot_duration_s) == (0, pytest.approx(0.5))


@pytest.mark.parametrize(("flags", "kept"), [({}, 9), ({"snapshot-retention": "3"}, 3)])
def test_an_age_replaces_the_default_count(tmp_path: Path, flags: dict[str, str], kept: int) -> None:
    flags = {"snapshot-schedule": "* * * * *", "snapshot-max-age": "500s", "snapshot-dir": str(tmp_path), **flags}
    FakeBackupMember().run_backups(load(flags, {}, {}).snapshots, 750)
    assert len(names(tmp_path)) == kept


def test_a_failure_is_counted_and_retried(tmp_path: Path) -> None:
    member = FakeBackupMember(TooManyRequests(), SnapshotRefused(reason="full"))
    health = run_schedule(tmp_path, member, 1)
    assert (health.snapshot_failures, health.snapshot_error) == (2, "")
    assert len(member.saved) == 2
    assert names(tmp_path) == set(member.saved)


def test_a_disk_failure_stops_the_scheduler(tmp_path: Path) -> None:
    with pytest.RaisesGroup(DiskFailed):
        run_schedule(tmp_path, FakeBackupMember(DiskFailed(path="p", detail="d")), 1)


def test_snapshots_of_an_earlier_process_are_reported(tmp_path: Path) -> None:
    earlier = save_earlier(tmp_path, "scheduled-n1", NOON_S)
    health = run_schedule(tmp_path, FakeBackupMember(), 0)
    assert (health.snapshot_unix_s, health.snapshot_duration_s) == (NOON_S, 0)
    assert health.snapshot_size_bytes == earlier.stat().st_size


def test_a_scheduled_time_missed_during_a_stop_is_caught_up(tmp_path: Path) -> None:
    save_earlier(tmp_path, "scheduled-n1", NOON_S - 3600)
    member = FakeBackupMember()
    run_schedule(tmp_path, member, 0)
    assert member.saved == [scheduled(NOON_S)]


@pytest.mark.parametrize(
    ("schedule", "due"),
    [
        ("0 */12 * * *", datetime(2026, 6, 2, 0, 0)),
        ("30 3 * * sun", datetime(2026, 6, 7, 3, 30)),
        ("0 12 * * *", datetime(2026, 6, 2, 12, 0)),
        ("* * * * *", datetime(2026, 6, 1, 12, 1)),
    ],
)
def test_due_times_follow_cron(schedule: str, due: datetime) -> None:
    assert next_due_time_s(schedule, NOON_S) == due.timestamp()


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Local time where clocks are put back on 25 October 2026, from 3:00 to 2:00."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize("schedule", ["*/15 * * * *", "30 2 * * *", "30 * * * *"])
def test_a_repeated_hour_yields_no_due_time_in_the_past(schedule: str) -> None:
    for minute in range(60):
        now_s = datetime(2026, 10, 25, 2, minute, 5, fold=1).timestamp()
        assert now_s < next_due_time_s(schedule, now_s) <= now_s + 25 * 3600


def test_a_clock_that_was_years_ahead_does_not_block_snapshots(tmp_path: Path) -> None:
    for ahead_s in (1, 2):
        save_earlier(tmp_path, "scheduled-n1", NOON_S + YEARS_S + ahead_s)
    member = FakeBackupMember()
    member.clock_error_s = lambda elapsed_s: YEARS_S if elapsed_s < 1 else 0.0
    health = run_schedule(tmp_path, member, 2)
    assert member.saved == [scheduled(NOON_S + later_s) for later_s in (60, 120)]
    assert names(tmp_path) == set(member.saved)
    assert health.snapshot_unix_s == NOON_S + 120


def test_a_failure_of_retention_is_reported_and_saves_no_more_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str) -> None:
        raise SnapshotRefused(reason=f"cannot delete {path}")

    monkeypatch.setattr("dqlite_py.backup.formats.snapshot_file.delete_snapshot", refuse)
    member = FakeBackupMember()
    health = run_schedule(tmp_path, member, 3)
    assert (len(member.saved), health.snapshot_failures, health.retention_failures) == (4, 0, 2)
    assert member.saved[1] in health.retention_error


def test_a_failed_deletion_is_finished_before_the_next_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, unlink = FakeBackupMember(), storage.unlink

    def unlink_unless_denied(path: str) -> None:
        if path.endswith(".changes") and member.now_s() < NOON_S + 500:
            raise SnapshotRefused(reason=f"cannot delete {path}")
        unlink(path)

    save_earlier(tmp_path, "scheduled-n1", NOON_S - 10)
    (tmp_path / "n1-7-1-2-3.changes").touch()
    monkeypatch.setattr(storage, "unlink", unlink_unless_denied)
    health = member.run_backups(SnapshotConfig("1 12 * * *", retention=1, directory=str(tmp_path)), 800)
    assert (health.retention_failures, health.retention_error, names(tmp_path)) == (2, "", {*member.saved})


@pytest.mark.parametrize("is_stopping", [False, True])
def test_the_sidecar_of_a_stopping_predecessor_stays_whatever_the_clock_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stopping: bool
) -> None:
    monkeypatch.setattr("dqlite_py.backup.tasks.schedule.is_s3_url", lambda _: True)  # no lock shows the upload
    (sidecar := tmp_path / f"base-n1-{1:016x}-{int(NOON_S) - 7200}.zip.age.json").touch()
    if is_stopping:
        (tmp_path / ".stopping-1.claim").touch()
    run_schedule(tmp_path, FakeBackupMember(), 0)
    assert sidecar.exists() == is_stopping


def test_an_unreadable_snapshot_expires_with_its_changes_but_is_only_reported(tmp_path: Path) -> None:
    (tmp_path / "scheduled-n1-5.zip").write_bytes(b"damaged")
    (changes := tmp_path / "n1-7-1-2-3.changes").touch()
    member = FakeBackupMember()
    assert (run_schedule(tmp_path, member, 0).audit.expiry_error, changes.exists()) == ("", True)
    member.clock_error_s = lambda _elapsed_s: 70.0
    health = run_schedule(tmp_path, member, 2)
    assert "snapshot delete scheduled-n1-5.zip" in health.audit.expiry_error
    assert names(tmp_path) == {"scheduled-n1-5.zip", *member.saved[-2:]}


@pytest.mark.parametrize("outage_s", [1, 60], ids=["ended", "lasting"])
def test_a_failed_deletion_of_an_idle_segment_is_reported_until_one_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, outage_s: int
) -> None:
    member, unlink = FakeBackupMember(), storage.unlink

    def unlink_unless_unavailable(path: str) -> None:
        if path.endswith(".changes") and 10 <= member.now_s() - NOON_S < 10 + outage_s:
            raise SnapshotRefused(reason=f"cannot delete {path}")
        unlink(path)

    monkeypatch.setattr(storage, "unlink", unlink_unless_unavailable)
    health = member.run_backups(SnapshotConfig(directory=str(tmp_path), archive_interval_s=1), 20)
    assert health.retention_failures > 0
    assert bool(health.retention_error) == (outage_s > 10)
    assert (len(list(tmp_path.glob("*.changes"))) == 1) == (outage_s < 10)
    assert caplog.text.count("cannot delete a superseded backup file") == 1


def test_a_failed_deletion_is_retried_without_another_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unlink, failures = storage.unlink, [SnapshotRefused(reason="no response")]

    def fail_once(path: str) -> None:
        if path.endswith(".changes") and failures:
            raise failures.pop()
        unlink(path)

    monkeypatch.setattr(storage, "unlink", fail_once)
    health = FakeBackupMember().run_backups(SnapshotConfig(directory=str(tmp_path), archive_interval_s=60), 110)
    assert (health.retention_failures, health.retention_error) == (1, "")
    assert len(list(tmp_path.glob("*.changes"))) == 1


def test_an_unreadable_directory_at_startup_is_not_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_first_listings(monkeypatch, 1)
    member = FakeBackupMember()
    health = run_schedule(tmp_path, member, 1)
    assert (health.snapshot_failures, health.snapshot_error, len(member.saved)) == (1, "", 2)
    assert names(tmp_path) == set(member.saved)


def test_another_members_file_is_left_alone(tmp_path: Path) -> None:
    for name in ("scheduled-n1-7.zip.part", "scheduled-n1-1-7.zip.part"):
        (tmp_path / name).touch()
    run_schedule(tmp_path, FakeBackupMember(), 0)
    assert names(tmp_path) == {"scheduled-n1-1-7.zip.part", scheduled(NOON_S)}


@pytest.mark.parametrize(
    ("word", "fields"), [("@daily", "0 0 * * *"), ("@hourly", "0 * * * *"), ("@weekly", "0 0 * * 0")]
)
def test_cron_nicknames_are_accepted(word: str, fields: str) -> None:
    assert load({"snapshot-schedule": word}, {}, {}).snapshots.schedule == fields


@pytest.mark.parametrize("wrong", ["@reboot", "daily", "* * * *", "61 * * * *", "0 0 30 2 *", "* * * * * *"])
def test_an_invalid_schedule_is_refused(wrong: str) -> None:
    with pytest.raises(InvalidSetting, match="cron"):
        load({"snapshot-schedule": wrong}, {}, {})


def test_snapshots_are_counted_for_each_purpose_and_member(tmp_path: Path) -> None:
    for unix_s in (7, 8, 9):
        for series in ("a-n1", "a-n2", "b-n1"):
            save_earlier(tmp_path, series, unix_s)

    def pruned(*options: str) -> list[str]:
        before = names(tmp_path)
        assert main(["snapshot", "prune", f"--dir={tmp_path}", *options]) == 0
        return sorted(before - names(tmp_path))

    assert pruned("--retention=2") == ["a-n1-7.zip", "a-n2-7.zip", "b-n1-7.zip"]
    assert pruned("--retention=1", "--name=b") == ["b-n1-8.zip"]


@pytest.mark.core
@pytest.mark.process
def test_a_server_saves_automatically_and_keeps_the_backup_of_a_lost_cluster(tmp_path: Path) -> None:
    lost = save_earlier(tmp_path, "scheduled-n1", time.time() - 3600)
    with Cluster(Dqlite(), 1, options=Options(extra=(f"--snapshot-dir={tmp_path}",))) as cluster:
        (member,) = cluster.start().members
        member.client.put(b"k", b"v")
        # An overdue snapshot makes the schedule due at the start, so the test waits for no minute.
        overdue = tmp_path / "scheduled-n1-5.zip"
        cluster_id = member.client.status().header.cluster_id
        write_empty_snapshot(overdue, SnapshotOrigin("", cluster_id, 1, 1, 5))
        member.command += ["--snapshot-schedule=@yearly", "--snapshot-retention=1"]
        member.restart()
        member.wait_log(b"expired backup deleted")
        (saved,) = set(tmp_path.glob("*.zip")) - {lost}
        assert lost.exists()

        def metric(name: str) -> float:
            return scrape(member).value(f"dqlite_snapshot_{name}")

        assert saved.name == scheduled(metric("last_success_timestamp_seconds"), cluster_id)
        assert metric("last_size_bytes") == saved.stat().st_size
        assert metric("failures_total") == 0
        with SnapshotFileReader(str(saved)) as archive:
            archive.verify()
            assert archive.manifest.revision == 2
