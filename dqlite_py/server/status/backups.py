"""Diagnosis of backup problems for the cluster status: failed attempts, overdue snapshots, a
lagging change archive, and backups that cannot be restored.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import BackupDestination, DescribeResponse
from dqlite_py.server.status.formatting import format_duration
from dqlite_py.server.status.problem import Finding, Severity, without_markup

ACCESS_REMEDY: Final = "if the error names no remedy, check that the destination is reachable, writable and not full"
STALL_REMEDY: Final = "check that the destination responds and that the cluster has a leader"
DELETE_REMEDY: Final = "if the error names no remedy, check that the server may list, read and delete files there"
SPACE_REMEDY: Final = "give the backups a larger or separate disk, or keep fewer of them (--snapshot-retention)"
OLDER_DAMAGE_REMEDY: Final = "the newest backup does not need the file. `dqlite-py snapshot verify` tests all backups"
HISTORY_REMEDY: Final = (
    "it has reached its size limit, so give the backups more disk space, or use --snapshot-changes, which has no "
    "limit. To accept its length, lower --snapshot-history"
)
OVERLAP_REMEDY: Final = (
    "neither cluster gets the other's writes, so stop the older one. If that stop fails or this finding stays, stop "
    "all servers, and start one with --restore and --restore-timeline instead of --auto-restore; see docs/containers.md"
)
REDACTED_DETAILS_HINT: Final = "For details, see the server's log, or run `dqlite-py status` as the cluster's root user"


class _Problem(NamedTuple):
    """A backup problem that one member reports.

    If several members report the same ``summary``, the cluster status shows it only once.
    """

    summary: str
    remedy: str
    reason: str = ""
    delay_label: str = ""
    severity: Severity = Severity.CRITICAL
    is_advisory: bool = False


def backup_findings(members: Iterable[tuple[str, DescribeResponse]]) -> Iterator[Finding]:
    """Yield one finding for each backup problem, with the names of all members that report it.

    The members' error messages often differ only in a file name, so each finding quotes only the first
    member's message.
    """
    reports: dict[str, list[tuple[str, _Problem, float]]] = {}
    for name, described in members:
        for problem, delay_s in _problems(described):
            reports.setdefault(problem.summary, []).append((name, problem, delay_s))
    for summary, shared in reports.items():
        names, problems, delays_s = zip(*shared, strict=True)
        first = problems[0]
        delay = f" ({first.delay_label} {format_duration(max(delays_s))})" if first.delay_label else ""
        reason = printable(first.reason)
        if any(problem.reason != first.reason for problem in problems):
            reason += f" (on {names[0]})"
        headline = f"{summary} on {', '.join(names)}{delay}"
        text = f"{headline}: {reason}" if reason else headline
        yield Finding(text, first.remedy, first.severity, is_advisory=first.is_advisory)


def _problems(described: DescribeResponse) -> Iterator[tuple[_Problem, float]]:
    for destination in described.backup_destinations:
        for problem, delay_s in _of_destination(destination):
            if destination.place:
                yield problem, delay_s
            else:  # redacted for this caller
                yield (problem._replace(reason="", remedy=f"{problem.remedy}. {REDACTED_DETAILS_HINT}"), delay_s)
    if described.backup_clock_error:
        summary = "commit times are too unreliable for point-in-time recovery"
        remedy = "synchronize the clocks of all members with NTP"
        yield _Problem(summary, remedy, described.backup_clock_error, severity=Severity.WARNING), 0


def _of_destination(destination: BackupDestination) -> Iterator[tuple[_Problem, float]]:
    place = printable(destination.place or f"the --{destination.setting} destination")
    if destination.snapshot_error:
        summary = f"snapshots to {place} are failing"
        yield _Problem(summary, ACCESS_REMEDY, destination.snapshot_error), 0
    elif destination.snapshot_overdue:
        summary = f"a snapshot to {place} is overdue"
        yield _Problem(summary, STALL_REMEDY, delay_label="by"), destination.snapshot_delay_s
    if destination.archive_error:
        summary = f"archiving changes to {place} is failing"
        problem = _Problem(summary, ACCESS_REMEDY, destination.archive_error, "lag")
        yield problem, destination.archive_lag_s
    elif destination.archive_overdue:
        summary = f"archiving changes to {place} has stalled"
        yield _Problem(summary, STALL_REMEDY, delay_label="lag"), destination.archive_lag_s
    if destination.retention_error:
        summary = f"old backups in {place} cannot be deleted"
        yield _Problem(summary, DELETE_REMEDY, destination.retention_error, severity=Severity.WARNING), 0
    if destination.given_up:
        summary = f"backups in {place} were deleted early for lack of disk space"
        yield _Problem(summary, SPACE_REMEDY, destination.given_up, severity=Severity.WARNING), 0
    yield from _of_stored_files(destination, place)


def _of_stored_files(destination: BackupDestination, place: str) -> Iterator[tuple[_Problem, float]]:
    warning = partial(_Problem, severity=Severity.WARNING)
    if destination.has_rival:
        yield (
            _Problem(f"another cluster continues the backups in {place}", OVERLAP_REMEDY, destination.restore_error),
            0,
        )
    elif destination.restore_error:
        directory = without_markup(shlex.quote(place)) if destination.place else "DESTINATION"
        remedy = (
            "put back an intact copy that the server can read, or save a new snapshot with "
            f"`dqlite-py snapshot save --dir {directory}`"
        )
        yield _Problem(f"the newest backup in {place} cannot be restored", remedy, destination.restore_error), 0
    if destination.history_short:
        summary = f"the archive in {place} is much shorter than --snapshot-history"
        yield warning(summary, HISTORY_REMEDY, delay_label="it reaches back", is_advisory=True), destination.history_s
    if destination.older_damage:
        summary = f"an older backup in {place} cannot be restored"
        yield warning(summary, OLDER_DAMAGE_REMEDY, destination.older_damage, is_advisory=True), 0
    if destination.check_error and not (destination.snapshot_error or destination.archive_error):
        summary = f"the backups in {place} could not be checked"
        yield warning(summary, ACCESS_REMEDY, destination.check_error, is_advisory=True), 0
