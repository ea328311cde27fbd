"""Backup settings that differ between members, as `status` and the status page report them."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.server.api.admin import redact_description
from dqlite_py.server.api.backup_health import assess_backups_at, describe_settings
from dqlite_py.server.status.findings import ClusterView, diagnose_cluster
from dqlite_py.server.status.overview import build_overview
from dqlite_py.server.status.problem import Finding, Severity
from dqlite_py.server.status.report import MemberReport
from tests.server.status import fake_reports
from tests.server.status.fake_reports import MIB, NOW_S

USUAL = SnapshotConfig(schedule="0 0 * * *", directory="/mnt/backup", archive_interval_s=10)
BUCKET = "s3://confidential/edge"
NO_BACKUPS = BackupHealth()


def member(*keys: str, inherited_from: tuple[str, ...] = (), **changes: Any) -> BackupHealth:
    config = replace(USUAL, **changes)
    places = filter(None, (config.directory or f"/data/{id(config)}-snapshots", config.mirror))
    destinations = [DestinationHealth(place) for place in places]
    return BackupHealth(destinations, settings=config, recipients=keys, recipients_inherited_from=list(inherited_from))


def reports_of(*members: BackupHealth) -> dict[int, MemberReport]:
    names = [f"n{number}" for number in range(1, len(members) + 1)]
    reports = {number: fake_reports.report(names, number) for number in range(1, len(members) + 1)}
    for report, health in zip(reports.values(), members, strict=True):
        report.server.description.backup_destinations.extend(assess_backups_at(health, MIB, NOW_S))
        report.server.description.backup_settings.CopyFrom(describe_settings(health, names))
    return reports


def view_of(reports: dict[int, MemberReport]) -> ClusterView:
    return ClusterView(0.0, tuple(report.server for report in reports.values()), ())


def findings(reports: dict[int, MemberReport]) -> list[Finding]:
    return diagnose_cluster(view_of(reports), view_of(reports), NOW_S)


@pytest.mark.parametrize(
    "members",
    [
        (NO_BACKUPS, NO_BACKUPS),
        (member(), member()),
        (member("age1a", "age1b"), member("age1b", "age1a")),
        (member("ssh-ed25519 AAAA alice@desk"), member("ssh-ed25519 AAAA")),
        (member(directory=""), member(directory="")),
        (member(directory=f"{BUCKET}/n1"), member(directory=f"{BUCKET}/n2")),
        (member(directory="/mnt/n1/backup"), member(directory="/mnt/n1/backup")),
        (member(directory=BUCKET), member(directory=f"{BUCKET}/")),
        (member(schedule="0 0 * * *"), member(schedule="0  0 * * *")),
    ],
)
@pytest.mark.parametrize("is_redacted", [False, True])
def test_equivalent_settings_are_not_reported(members: tuple[BackupHealth, ...], is_redacted: bool) -> None:
    reports = reports_of(*members)
    for report in reports.values() if is_redacted else ():
        redact_description(report.server.description)
    assert findings(reports) == []


@pytest.mark.parametrize(
    ("first", "second", "setting", "severity"),
    [
        (member("age1a"), member(), "snapshot-recipients", Severity.CRITICAL),
        (member("age1a"), member("age1a", inherited_from=("n1",)), "snapshot-recipients", Severity.WARNING),
        (member("age1a"), member("age1b"), "snapshot-recipients", Severity.WARNING),
        (member("age1a"), member("age1a", "age1b"), "snapshot-recipients", Severity.WARNING),
        (member(mirror=BUCKET), member(mirror=BUCKET, retention=50), "snapshot-retention", Severity.WARNING),
        (member(directory=BUCKET), member(directory=BUCKET, max_age_s=60), "snapshot-max-age", Severity.WARNING),
        (member(), member(retention=50), "snapshot-retention", None),
        (member(), member(schedule="30 0 * * *"), "snapshot-schedule", None),
        (member(), member(archive_interval_s=0), "snapshot-changes", None),
        (member(), member(directory=BUCKET), "snapshot-dir", None),
        (member(), member(directory=""), "snapshot-dir", None),
        (member(), member(mirror=BUCKET), "snapshot-mirror", None),
        (member("age1a"), NO_BACKUPS, "snapshot-schedule", None),
    ],
)
def test_a_difference_names_the_members_and_the_setting(
    first: BackupHealth, second: BackupHealth, setting: str, severity: Severity | None
) -> None:
    reports = reports_of(first, second)
    (finding,) = findings(reports)
    assert (None if finding.is_advisory else finding.severity) == severity
    assert all(part in finding.problem for part in ("n1", "n2", f"--{setting}")), finding

    for report in reports.values():
        redact_description(report.server.description)
    page = build_overview(view_of(reports), view_of(reports), reports, 1, NOW_S)
    (shown,) = page["findings"]
    assert all(part in shown["what"] for part in ("1", "n2", f"--{setting}")), shown
    assert not any(secret in json.dumps(page) for secret in ("confidential", "/mnt", "age1"))


def test_members_of_different_clusters_are_not_compared() -> None:
    reports = reports_of(member("age1a"), member())
    reports[2].server.status.header.cluster_id += 1
    assert not any("--snapshot" in finding.text for finding in findings(reports))


def test_backups_that_were_given_up_are_reported() -> None:
    health = member()
    health.destinations[0].given_up = "2 snapshots of confidential"
    reports = reports_of(health)
    (finding,) = findings(reports)
    assert ("2 snapshots" in finding.problem, finding.severity) == (True, Severity.WARNING)
    redact_description(reports[1].server.description)
    (finding,) = findings(reports)
    assert "confidential" not in finding.text
