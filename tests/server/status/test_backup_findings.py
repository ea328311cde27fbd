"""Failed and overdue backups, as `status`, `top` and the status page report them."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.cli.main import main
from dqlite_py.cli.top import render_overview
from dqlite_py.server.api.backup_health import assess_backups_at, redact_backup_details
from dqlite_py.server.status.findings import ClusterView
from dqlite_py.server.status.overview import build_overview
from tests.kit.fakes.status_servers import FakeStatus, fake_status_servers
from tests.server.status import fake_reports
from tests.server.status.fake_reports import MIB, NOW_S

HEALTHY = DestinationHealth("/backups", archive_interval_s=10, archived_unix_s=NOW_S - 4)


def overview(*members: BackupHealth, data_bytes: int = MIB, redacted: bool = False) -> Any:
    """Return what the status page shows of members with these health records."""
    names = [f"n{number}" for number in range(1, len(members) + 1)]
    reports = {number: fake_reports.report(names, number) for number in range(1, len(members) + 1)}
    for report, health in zip(reports.values(), members, strict=True):
        described = report.server.description
        described.backup_destinations.extend(assess_backups_at(health, data_bytes, NOW_S))
        described.backup_clock_error = health.clock_error
        if redacted:
            redact_backup_details(described)
    sight = ClusterView(0.0, tuple(report.server for report in reports.values()), ())
    return build_overview(sight, sight, reports, 1, NOW_S)


def problems(*members: BackupHealth, **options: Any) -> list[str]:
    return [finding["what"] for finding in overview(*members, **options)["findings"]]


def health(**changes: Any) -> BackupHealth:
    return BackupHealth([replace(HEALTHY, **changes)])


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"snapshot_error": "full"}, "Snapshots to /backups are failing on n1: full"),
        ({"archive_error": "full"}, "Archiving changes to /backups is failing on n1 (lag 4 s): full"),
        ({"retention_error": "denied"}, "Old backups in /backups cannot be deleted on n1: denied"),
        ({"snapshot_due_unix_s": NOW_S - 600}, "A snapshot to /backups is overdue on n1 (by 10 min)"),
        ({"archived_unix_s": NOW_S - 61}, "Archiving changes to /backups has stalled on n1 (lag 61 s)"),
    ],
)
def test_each_kind_of_failure_is_one_finding(changes: dict[str, Any], expected: str) -> None:
    assert problems(health(**changes)) == [expected]


@pytest.mark.parametrize(
    "changes",
    [
        {"snapshot_failures": 3, "archive_failures": 3, "retention_failures": 3},  # recovered
        {"archived_unix_s": NOW_S - 45},  # an election, then a takeover
        {"archived_unix_s": NOW_S + 3600, "snapshot_due_unix_s": NOW_S + 3600},  # clock set back
        {"archive_interval_s": 0, "archived_unix_s": 0},
        {"snapshot_due_unix_s": NOW_S - 600, "snapshot_duration_s": 280},  # slow link, 2 attempts
    ],
)
def test_a_healthy_cluster_has_no_finding(changes: dict[str, Any]) -> None:
    assert problems(health(**changes)) == []


def test_the_first_snapshot_of_a_large_cluster_may_take_minutes() -> None:
    assert problems(health(snapshot_due_unix_s=NOW_S - 900), data_bytes=1024 * MIB) == []
    assert problems(health(snapshot_due_unix_s=NOW_S - 1800), data_bytes=1024 * MIB)


def test_an_upload_at_one_megabit_a_second_is_not_overdue() -> None:
    late = [health(location="s3://backups/edge", snapshot_due_unix_s=NOW_S - delay_s) for delay_s in (340, 900)]
    assert [bool(problems(one, data_bytes=40 * MIB)) for one in late] == [False, True]


def test_members_that_share_a_problem_share_a_line() -> None:
    members = [health(archived_unix_s=NOW_S - lag_s) for lag_s in (70, 90)]
    assert [
        all(part in text for part in ("n1, n2", "/backups", "90 s")) for text in problems(*members, BackupHealth())
    ] == [True]
    members = [health(snapshot_error=f"cannot write {name}.zip") for name in ("a", "b")]
    assert problems(*members) == ["Snapshots to /backups are failing on n1, n2: cannot write a.zip (on n1)"]


def test_an_unreliable_commit_time_is_a_finding() -> None:
    (problem,) = problems(BackupHealth([HEALTHY], clock_error="n2 is 40 s ahead"))
    assert "n2" in problem
    assert "40 s" in problem


def test_a_failing_mirror_marks_the_tiles_and_is_anonymous_when_redacted() -> None:
    mirror = replace(HEALTHY, location="s3://secret", archived_unix_s=NOW_S - 20)
    mirror.archive_error = mirror.snapshot_error = mirror.retention_error = "secret is denied"
    shown = overview(BackupHealth([HEALTHY, mirror]), redacted=True)
    assert ["--snapshot-mirror" in one["what"] for one in shown["findings"]] == [True] * 3
    assert "secret" not in json.dumps(shown)
    troubled = {one["name"]: one["value"] for one in shown["figures"] if one["troubled"]}
    assert troubled == {"Last snapshot": "None", "Archive lag": "20 s"}


def test_status_and_top_show_paths_and_errors_as_text(capsys: pytest.CaptureFixture[str]) -> None:
    failing = health(location="/mnt/\udcff\x1b[2J", archive_error="one\ntwo\x1b]0;x\x07" + "!" * 5000)
    pose = FakeStatus(1, "n1", backups=assess_backups_at(failing, MIB, NOW_S))
    with fake_status_servers(pose, FakeStatus(2, "n2")) as endpoints:
        assert main(["status", "--endpoints", endpoints, "-o", "json"]) == 1
    printed = capsys.readouterr()
    (line,) = printed.err.splitlines()
    assert r"/mnt/\udcff\x1b[2J is failing on n1 (lag 4 s): one\ntwo\x1b]0;x\x07!" in line
    assert len(line) < 1500
    current, older = (row["backups"] for row in json.loads(printed.out))
    assert (current[0]["archive_lag_s"], current[0]["archive_error"][:7]) == (4, "one\ntwo")
    assert older == []
    screen = [text for _, text in render_overview(overview(failing), 80)]
    assert screen[0].startswith("1 problem")
    assert all(text.isprintable() for text in screen)
