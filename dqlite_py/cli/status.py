"""``dqlite-py status``: one row per server, and one line per problem.

Health checks run this command often, and imports take most of its time. Modules that a healthy
cluster does not need are therefore imported on use.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.virtual_ip_status import find_holders
from dqlite_py.admin.recovery.unfinished import unfinished_recoveries
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, connection_and_output_options, parse_endpoints
from dqlite_py.admin.remote.survey import membership_role, refresh_survey, survey_cluster
from dqlite_py.cli.output import print_rows, print_table
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.cli.webhook import webhook_row
from dqlite_py.cluster.ca_names import DERIVED_CA_NAME, is_managed_ca_name
from dqlite_py.lib.system.tls.expiry import CA_CERT
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.catch_up import fault_tolerance_notes
from dqlite_py.server.status.findings import (
    ClusterView,
    ServerReport,
    client_addresses,
    diagnose_cluster,
    max_commit_index,
    member_name,
    members_by_sqlite_version,
)
from dqlite_py.server.status.formatting import format_date, format_duration, format_size
from dqlite_py.server.status.problem import Finding

TRANSIENT_GRACE_S: Final = 3.0  # for transient problems to clear; an election takes less
POLL_INTERVAL_S: Final = 0.1
USAGE_TIMEOUT_S: Final = 20.0  # for finding the largest consumer of a full keyspace
UNKNOWN_CELL: Final = "-"
# Columns that are shown only if they fit, the most important first.
OPTIONAL_COLUMNS: Final = ("db_size", "term", "applied_index", "committed_index", "last_index", "cert_expiry")


@click.command("status", cls=SuggestingCommand)
@click.option("--cluster", is_flag=True, help="Query every member of the cluster, not only the endpoints.")
@click.option("--ok-to-stop", is_flag=True, help="Only check that this machine can stop, as before a reboot.")
@connection_and_output_options
def command(cluster: bool, ok_to_stop: bool, endpoints: str, tls: ClientTlsOptions, output: str) -> int:
    """Show the cluster's members and any problems.

    All members are listed, but only the endpoints are queried unless you pass --cluster. Problems
    go to standard error, the most serious first, each with a remedy. The exit code is 1 if the
    endpoints or their cluster have a problem, or, with --cluster, if any member has one. On an
    installed server, a k3s that does not use this datastore is reported too.

    With --ok-to-stop, the exit code is 0 only if all other voters run and have caught up, and a
    quorum and a running k3s remain. On a machine without a member, that must hold for any member.
    Other problems, such as different versions, are ignored.
    """
    cluster = cluster or ok_to_stop
    targets = parse_endpoints(endpoints, tls)
    first = survey_cluster(targets, tls, all_members=cluster, checks_backups=not ok_to_stop)
    if first.unreachable:
        from dqlite_py.admin.recovery.stopped_services import with_local_causes

        first = with_local_causes(first)
    if cluster and not first.reports:
        from dqlite_py.admin.installer.known_members import with_known_members

        first = with_known_members(first, tls)
    refresh = partial(refresh_survey, tls=tls, all_members=cluster)
    if ok_to_stop:
        return _check_stop(first, refresh, output)
    view, problems = _poll_until_stable(first, refresh, lambda before, now: diagnose_cluster(before, now, time.time()))
    holders = find_holders(view, refresh) if cluster else None
    if output == "json":
        print_rows([status_row(view, one) | (holders.fields(one) if holders else {}) for one in view.reports], output)
    else:
        _print_members(view, everybody=cluster)
        if holders:
            click.echo(holders.summary)
    findings = [_with_largest_consumer(problem, view) for problem in problems]
    findings += [*(holders.findings if holders else ()), *_local_k3s_findings(view)]
    for problem in findings:
        click.echo(f"dqlite-py: {'note: ' if problem.is_advisory else ''}{problem.text}", err=True)
    explained = {server.reason for server in view.unreachable}
    recoveries = [one.text for one in unfinished_recoveries() if one.problem not in explained]
    for note in (
        *recoveries,
        *_ca_notes(view),
        *fault_tolerance_notes(view.members if cluster and not problems else ()),
    ):
        click.echo(f"dqlite-py: note: {note}", err=True)
    # A health check of one server must not fail, and get it restarted, because another is down.
    failures = [problem for problem in findings if not problem.is_advisory]
    return 1 if any(cluster or not failure.is_about_other_member for failure in failures) else 0


def _check_stop(first: ClusterView, refresh: Callable[[ClusterView], ClusterView], output: str) -> int:
    """Print the result of ``--ok-to-stop``, and return the exit code."""
    from dqlite_py.admin.installer.known_members import own_member_id
    from dqlite_py.lib.system.k3s_runs import read_fault
    from dqlite_py.server.status.stopping import Stop, obstacles_to_stopping

    view, obstacles = _poll_until_stable(first, refresh, partial(obstacles_to_stopping, stop=Stop()))
    verdict = "Any one member can stop now."
    if obstacles and (own_id := own_member_id(view)):
        obstacles = obstacles_to_stopping(first, view, Stop(own_id, is_k3s_healthy=read_fault() == ""))
        verdict = f"{member_name(view, own_id)} can stop now, but not every other member."
        # A witness cannot run this check, so a server runs it on its behalf.
        for witness in (one for one in view.members if one.isWitness and not obstacles):
            obstacles = obstacles_to_stopping(first, view, Stop(witness.ID))
    if output == "json":
        print_rows([status_row(view, one) for one in view.reports], output)
    elif not obstacles:
        click.echo(verdict)
    for obstacle in obstacles:
        click.echo(f"dqlite-py: {obstacle.text}", err=True)
    if obstacles:
        click.echo("dqlite-py: it is not safe to stop a member. `dqlite-py status --cluster` has details", err=True)
    return 1 if obstacles else 0


def _local_k3s_findings(view: ClusterView) -> list[Finding]:
    if not (os.access(Layout().state, os.R_OK) and os.path.exists(Layout().flags_file)):
        return []  # there is no service, or the user is not root
    from dqlite_py.admin.installer.k3s_findings import local_k3s_findings

    return local_k3s_findings(view)


def _with_largest_consumer(finding: Finding, view: ClusterView) -> Finding:
    """Add the largest consumer that the user may read to a finding about the keyspace's quota."""
    if not finding.is_about_keyspace_quota:
        return finding
    from dqlite_py.cli.usage_scan import describe_largest_consumer

    largest = describe_largest_consumer([report.target for report in view.reports], USAGE_TIMEOUT_S)
    return replace(finding, problem=f"{finding.problem}. {largest}")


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
        return ["a CA rotation is unfinished. Run `dqlite-py certificate status` for the next steps"]
    if DERIVED_CA_NAME in names:
        problem = "anyone with the cluster's original token can sign certificates, because the CA derives from it"
        return [f"{problem}. Replace the CA with `dqlite-py certificate rotate-ca`"]
    return []


def _poll_until_stable(
    view: ClusterView,
    refresh: Callable[[ClusterView], ClusterView],
    diagnose: Callable[[ClusterView, ClusterView], list[Finding]],
) -> tuple[ClusterView, list[Finding]]:
    """Query the servers' status until transient problems, such as an election, have passed.

    Stop after ``TRANSIENT_GRACE_S`` at the latest. Return the last state of the cluster, and the
    problems found in it.
    """
    before, until_s = view, time.monotonic() + TRANSIENT_GRACE_S
    while True:
        problems = diagnose(before, view)
        if time.monotonic() > until_s or not any(one.is_transient for one in problems):
            return view, problems
        time.sleep(POLL_INTERVAL_S)
        view = refresh(view)


def status_row(view: ClusterView, report: ServerReport) -> dict[str, Any]:
    """Return one server's status as a row of the JSON output."""
    status, shown = report.status, report.certificate
    is_known = report.description.HasField("auth_enabled")  # a server without it reports no quotas either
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
        "sql_extensions": dict(report.description.sql_extensions),
        "last_log_index": report.last_log_index,
        "backups": [_backup_row(destination) for destination in report.description.backup_destinations],
        "backup_clock_error": report.description.backup_clock_error or None,
        "auth_enabled": report.description.auth_enabled if is_known else None,
        "databases_near_quota": list(map(_usage_row, report.description.databases_near_quota)) if is_known else None,
        "webhooks": list(map(webhook_row, report.description.webhooks)),
        "read_replica": view.is_permanent_learner(report.member_id),
        "data_age_s": _known_data_age_s(report),
        "faults": sorted(view.fault_causes(report.member_id)),
        "leader_priority": report.description.leader_priorities.get(report.member_id),
    }


def _known_data_age_s(report: ServerReport | None) -> float | None:
    age_s = None if report is None else report.data_age_s
    return None if age_s is None or math.isinf(age_s) else round(age_s, 1)


def _usage_row(database: admin_pb2.DatabaseUsage) -> dict[str, Any]:
    return {"name": database.name or None, "size_bytes": database.size_bytes, "quota_bytes": database.quota_bytes}


def _backup_row(destination: admin_pb2.BackupDestination) -> dict[str, Any]:
    archives = destination.archive_interval_s > 0
    return {
        "setting": destination.setting,
        "destination": destination.place or None,
        "last_snapshot_unix_s": int(destination.snapshot_unix_s) or None,
        "snapshot_overdue": destination.snapshot_overdue,
        "snapshot_error": destination.snapshot_error or None,
        "archive_lag_s": round(destination.archive_lag_s, 1) if archives else None,
        "archive_start_unix_s": int(destination.archive_start_unix_s) or None,
        "archive_overdue": destination.archive_overdue,
        "archive_error": destination.archive_error or None,
        "retention_error": destination.retention_error or None,
        "given_up": destination.given_up or None,
        "restore_error": destination.restore_error or None,
        "older_damage": destination.older_damage or None,
        "check_error": destination.check_error or None,
        "history_short": destination.history_short,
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
        click.echo(f"Not queried: {names}. Use --cluster to query every member.")
    versions = members_by_sqlite_version(view)
    if len(versions) > 1:
        parts = "; ".join(f"{one} on {', '.join(names)}" for one, names in versions.items())
        click.echo(f"SQLite versions differ: {parts}.")
    _print_leader_priorities(view)
    _print_read_replicas(view)
    _print_archives(view)
    if view.auth_enabled is not None:
        click.echo(f"Authentication: {'enabled' if view.auth_enabled else 'disabled'}")
    if view.webhooks:
        lag = format_duration(max(webhook.lag_s for webhook in view.webhooks))
        click.echo(f"Webhooks: {len(view.webhooks)}, longest lag {lag}")


def _print_archives(view: ClusterView) -> None:
    """Print how far back each server's archive reaches without a gap."""
    parts = {}
    for report in view.reports:
        starts = (destination.archive_start_unix_s for destination in report.description.backup_destinations)
        if start_s := min(filter(None, starts), default=0):
            parts[view.server_name(report)] = format_duration(max(0, time.time() - start_s))
    if parts:
        click.echo(f"Archive reaches back: {', '.join(f'{age} on {name}' for name, age in sorted(parts.items()))}")


def _print_read_replicas(view: ClusterView) -> None:
    """Print the names of the read replicas, with the age of the data of those that reported it."""
    parts = []
    for member in view.members:
        if view.is_permanent_learner(member.ID):
            age_s = _known_data_age_s(view.report_of(member.ID))
            age = "" if age_s is None else f" (data age {format_duration(age_s)})"
            parts.append(member_name(view, member.ID) + age)
    if parts:
        click.echo(f"Read replicas: {', '.join(sorted(parts))}")


def _print_leader_priorities(view: ClusterView) -> None:
    """Print the servers' leader priorities, the highest first, unless they are all equal."""
    known = {key: value for report in view.reports for key, value in report.description.leader_priorities.items()}
    named = [(known[member.ID], member_name(view, member.ID)) for member in view.members if member.ID in known]
    if len({priority for priority, _ in named}) > 1:
        named.sort(key=lambda pair: (-pair[0], pair[1]))
        click.echo(f"Leader priorities: {', '.join(f'{name}={priority}' for priority, name in named)}")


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
        "cert_expiry": UNKNOWN_CELL if shown is None else format_date(shown.ends_s),
    }


def _unqueried_row(view: ClusterView, member: rpc_pb2.Member) -> dict[str, Any]:
    """Return the status table's row for a member that was not queried or did not respond.

    The row is filled from what the other members report about that member.
    """
    leaders = {one.status.leader for one in view.reports}
    versions = [one.version for one in view.peer_observations(member.ID) if one.version]
    if not (member.clientURLs or member.isWitness):
        version = "not started"
    elif why := view.why_unreachable(member):
        version = "access denied" if why.wants_credential else "unreachable"
    else:
        unconnected = any(not one.connected for one in view.peer_observations(member.ID))
        version = versions[0] if versions else "unreachable" if unconnected else "not queried"
    return {
        "name": member.name or UNKNOWN_CELL,
        "id": f"{member.ID:x}",
        "endpoint": next(iter(client_addresses(member)), UNKNOWN_CELL),
        "role": "leader" if member.ID in leaders else membership_role(member),
        "version": version,
        "etcd": UNKNOWN_CELL,
        **dict.fromkeys(OPTIONAL_COLUMNS, UNKNOWN_CELL),
    }
