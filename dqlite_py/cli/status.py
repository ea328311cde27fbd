"""``dqlite-py status``: one row per server, and one line per problem."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import click

from dqlite_py.cli.endpoints import ClientTlsOptions, connection_and_output_options, parse_endpoints
from dqlite_py.cli.members import membership_role
from dqlite_py.cli.output import print_rows, print_table
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.cli.survey import refresh_survey, survey_cluster
from dqlite_py.cluster.ca_names import DERIVED_CA_NAME, is_managed_ca_name
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.status.findings import (
    ClusterView,
    Finding,
    ServerReport,
    client_addresses,
    diagnose_cluster,
    max_commit_index,
    member_name,
    members_by_sqlite_version,
)
from dqlite_py.status.formatting import format_date, format_size
from dqlite_py.system.tls.expiry import CA_CERT

TRANSIENT_GRACE_S: Final = 3.0  # for transient problems to clear; an election takes less
POLL_INTERVAL_S: Final = 0.1
UNKNOWN_CELL: Final = "-"
# Columns that are shown only if they fit, the most important first.
OPTIONAL_COLUMNS: Final = ("db_size", "term", "applied_index", "committed_index", "last_index", "certificate_ends")


@click.command("status", cls=SuggestingCommand)
@click.option("--cluster", is_flag=True, help="Ask every member that the endpoints know of.")
@connection_and_output_options
def command(cluster: bool, endpoints: str, tls: ClientTlsOptions, output: str) -> int:
    """Show the servers, and what is wrong with them.

    Members that the endpoints know of are listed too, but asked only with --cluster. What is
    wrong stands on standard error, a line each, with what to do. Exit 1 if anything is wrong
    with the endpoints or their cluster; with --cluster, with any member.
    """
    first = survey_cluster(parse_endpoints(endpoints, tls), tls, all_members=cluster)
    view, problems = _poll_until_stable(first, partial(refresh_survey, tls=tls, all_members=cluster))
    if output == "json":
        print_rows([status_row(view, problem) for problem in view.reports], output)
    else:
        _print_members(view, everybody=cluster)
    for problem in problems:
        click.echo(f"dqlite-py: {problem.text}", err=True)
    for note in _ca_notes(view):
        click.echo(f"dqlite-py: note: {note}", err=True)
    # A health check of one server must not fail, and get it restarted, because another is down.
    return 1 if any(cluster or not problem.is_about_other_member for problem in problems) else 0


def _ca_notes(view: ClusterView) -> list[str]:
    """Return notes if a CA rotation is unfinished, or if the cluster's CA should be replaced.

    The notes do not affect the exit code of ``status``, because the cluster is still healthy.
    """
    names = {
        file.name
        for answer in view.reports
        for file in answer.description.files
        if file.kind == CA_CERT and is_managed_ca_name(file.name)
    }
    if len(names) > 1:
        return ["a CA rotation is unfinished; `dqlite-py certificate status` shows the next steps"]
    if DERIVED_CA_NAME in names:
        problem = "the cluster's first token can sign certificates, because the CA derives from it"
        return [f"{problem}; replace the CA with `dqlite-py certificate rotate-ca`"]
    return []


def _poll_until_stable(
    view: ClusterView, refresh: Callable[[ClusterView], ClusterView]
) -> tuple[ClusterView, list[Finding]]:
    """Query the servers' status until transient problems, such as an election, have passed.

    Stop after ``TRANSIENT_GRACE_S`` at the latest. Return the last state of the cluster, and the
    problems found in it.
    """
    before, until_s = view, time.monotonic() + TRANSIENT_GRACE_S
    while True:
        problems = diagnose_cluster(before, view, time.time())
        if time.monotonic() > until_s or not any(one.is_transient for one in problems):
            return view, problems
        time.sleep(POLL_INTERVAL_S)
        view = refresh(view)


def status_row(view: ClusterView, report: ServerReport) -> dict[str, Any]:
    """Return one server's status as a row of the JSON output."""
    status, shown = report.status, report.certificate
    return {
        "endpoint": str(report.target),
        "member_id": f"{report.member_id:x}",
        "version": status.version,
        "role": raft_role_from_status(status),
        "leader_id": f"{status.leader:x}" if status.leader else "none",
        "term": status.raftTerm,
        "committed_index": status.raftIndex,
        "applied_index": status.raftAppliedIndex,
        "db_size_bytes": status.dbSize,
        "db_in_use_bytes": status.dbSizeInUse,
        "errors": list(status.errors),
        "name": view.server_name(report),
        "cluster_id": f"{status.header.cluster_id:x}",
        "dqlite_py_version": report.version or None,
        "behind_entries": max(max_commit_index(view) - status.raftAppliedIndex, 0),
        "certificate_ends": None if shown is None else format_date(shown.ends_s),
        "sqlite_version": report.description.sqlite,
        "last_log_index": report.last_log_index,
        "backups": [_backup_row(destination) for destination in report.description.backup_destinations],
        "backup_clock_error": report.description.backup_clock_error or None,
    }


def _backup_row(destination: admin_pb2.BackupDestination) -> dict[str, Any]:
    archives = destination.archive_interval_s > 0
    return {
        "setting": destination.setting,
        "destination": destination.place or None,
        "last_snapshot_unix_s": int(destination.snapshot_unix_s) or None,
        "snapshot_overdue": destination.snapshot_overdue,
        "snapshot_error": destination.snapshot_error or None,
        "archive_lag_s": round(destination.archive_lag_s, 1) if archives else None,
        "archive_overdue": destination.archive_overdue,
        "archive_error": destination.archive_error or None,
        "retention_error": destination.retention_error or None,
    }


def raft_role_from_status(status: rpc_pb2.StatusResponse) -> str:
    """Return ``leader``, ``learner`` or ``follower`` for a server's Status response."""
    if status.leader == status.header.member_id:
        return "leader"
    return "learner" if status.isLearner else "follower"


def _print_members(view: ClusterView, *, everybody: bool) -> None:
    """Print the servers that responded, then the members that were not queried or are down."""
    others = [one for one in view.members if view.report_of(one.ID) is None]
    others.sort(key=lambda one: str(one.name))
    rows = [_report_row(view, one) for one in view.reports]
    # Without a leader, the length of the logs decides which server a reset should use.
    has_leader = all(one.status.leader for one in view.reports)
    spare = [name for name in OPTIONAL_COLUMNS if has_leader or name != "last_index"]
    print_table([*rows, *(_unqueried_row(view, one) for one in others)], optional=spare)
    unasked = [one for one in others if one.clientURLs and not view.why_unreachable(one)]
    if unasked and not everybody:
        names = ", ".join(member_name(view, one.ID) for one in unasked)
        click.echo(f"Not asked: {names}. --cluster asks every member.")
    versions = members_by_sqlite_version(view)
    if len(versions) > 1:
        parts = "; ".join(f"{one} on {', '.join(names)}" for one, names in versions.items())
        click.echo(f"SQLite differs: {parts}.")


def _report_row(view: ClusterView, report: ServerReport) -> dict[str, Any]:
    status, shown = report.status, report.certificate
    return {
        "name": view.server_name(report) or UNKNOWN_CELL,
        "id": f"{report.member_id:x}",
        "endpoint": str(report.target),
        "role": raft_role_from_status(status),
        "version": report.version or UNKNOWN_CELL,
        "etcd": status.version,
        "db_size": format_size(status.dbSize),
        "term": status.raftTerm,
        "applied_index": status.raftAppliedIndex,
        "committed_index": status.raftIndex,
        "last_index": UNKNOWN_CELL if report.last_log_index is None else report.last_log_index,
        "certificate_ends": UNKNOWN_CELL if shown is None else format_date(shown.ends_s),
    }


def _unqueried_row(view: ClusterView, member: rpc_pb2.Member) -> dict[str, Any]:
    """Return the status table's row for a member that was not queried or did not respond.

    The row is filled from what the other members report about that member.
    """
    leaders = {one.status.leader for one in view.reports}
    versions = [one.version for one in view.peer_observations(member.ID) if one.version]
    if not (member.clientURLs or member.isWitness):
        version = "not started"
    elif view.why_unreachable(member):
        version = "no answer"
    else:
        unconnected = any(not one.connected for one in view.peer_observations(member.ID))
        version = versions[0] if versions else "no contact" if unconnected else "not asked"
    return {
        "name": member.name or UNKNOWN_CELL,
        "id": f"{member.ID:x}",
        "endpoint": next(iter(client_addresses(member)), UNKNOWN_CELL),
        "role": "leader" if member.ID in leaders else membership_role(member),
        "version": version,
        "etcd": UNKNOWN_CELL,
        **dict.fromkeys(OPTIONAL_COLUMNS, UNKNOWN_CELL),
    }
