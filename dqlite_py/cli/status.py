"""``dqlite-py status``: one row per server, and one line per problem."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import click

from dqlite_py.cli.endpoints import ClientTls, endpoint_options, parse_endpoints
from dqlite_py.cli.members import role_in_list
from dqlite_py.cli.nearest import GuidedCommand
from dqlite_py.cli.output import print_rows, print_table
from dqlite_py.cli.survey import again, survey
from dqlite_py.cluster.ca_names import DERIVED_CA_NAME, is_managed_name
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.status.findings import (
    Answer,
    Finding,
    Sight,
    addresses,
    committed,
    findings,
    name_of,
    sqlite_versions,
)
from dqlite_py.status.wording import date_of, size_of
from dqlite_py.system.tls.dates import AUTHORITY

PATIENCE_S: Final = 3.0  # for transient problems to clear; an election takes less
PAUSE_S: Final = 0.1
NOT_TOLD: Final = "-"
# Columns that are shown only if they fit, the most important first.
SPARE: Final = (
    "db_size",
    "term",
    "applied_index",
    "committed_index",
    "last_index",
    "certificate_ends",
)


@click.command("status", cls=GuidedCommand)
@click.option("--cluster", is_flag=True, help="Ask every member that the endpoints know of.")
@endpoint_options
def command(cluster: bool, endpoints: str, tls: ClientTls, output: str) -> int:
    """Show the servers, and what is wrong with them.

    Members that the endpoints know of are listed too, but asked only with --cluster. What is
    wrong stands on standard error, a line each, with what to do. Exit 1 if anything is wrong
    with the endpoints or their cluster; with --cluster, with any member.
    """
    first = survey(parse_endpoints(endpoints, tls), tls, everybody=cluster)
    sight, found = _steady(first, partial(again, tls=tls, everybody=cluster))
    if output == "json":
        print_rows([status_row(sight, one) for one in sight.answers], output)
    else:
        _print_members(sight, everybody=cluster)
    for one in found:
        click.echo(f"dqlite-py: {one.text}", err=True)
    for note in _ca_notes(sight):
        click.echo(f"dqlite-py: note: {note}", err=True)
    # A health check of one server must not fail, and get it restarted, because another is down.
    return 1 if any(cluster or not one.elsewhere for one in found) else 0


def _ca_notes(sight: Sight) -> list[str]:
    """Return advice about the CA. The cluster is healthy, so it does not affect the exit code."""
    names = {
        file.name
        for answer in sight.answers
        for file in answer.described.files
        if file.kind == AUTHORITY and is_managed_name(file.name)
    }
    if len(names) > 1:
        return ["a CA rotation is unfinished; `dqlite-py certificate status` shows the next steps"]
    if DERIVED_CA_NAME in names:
        problem = "the cluster's first token can sign certificates, because the CA derives from it"
        return [f"{problem}; replace the CA with `dqlite-py certificate rotate-ca`"]
    return []


def _steady(sight: Sight, look: Callable[[Sight], Sight]) -> tuple[Sight, list[Finding]]:
    """Survey again while a problem may be transient. Return the last view and its problems."""
    before, until_s = sight, time.monotonic() + PATIENCE_S
    while True:
        found = findings(before, sight, time.time())
        if time.monotonic() > until_s or not any(one.passing for one in found):
            return sight, found
        time.sleep(PAUSE_S)
        sight = look(sight)


def status_row(sight: Sight, one: Answer) -> dict[str, Any]:
    """Return one server's status as a row of the JSON output."""
    status, shown = one.status, one.certificate
    return {
        "endpoint": str(one.target),
        "member_id": f"{one.member_id:x}",
        "version": status.version,
        "role": role_of(status),
        "leader_id": f"{status.leader:x}" if status.leader else "none",
        "term": status.raftTerm,
        "committed_index": status.raftIndex,
        "applied_index": status.raftAppliedIndex,
        "db_size_bytes": status.dbSize,
        "db_in_use_bytes": status.dbSizeInUse,
        "errors": list(status.errors),
        "name": sight.name_of(one),
        "cluster_id": f"{status.header.cluster_id:x}",
        "dqlite_py_version": one.version or None,
        "behind_entries": max(committed(sight) - status.raftAppliedIndex, 0),
        "certificate_ends": None if shown is None else date_of(shown.ends_s),
        "sqlite_version": one.described.sqlite,
        "last_log_index": one.last_log_index,
        "backups": [_backup_row(destination) for destination in one.described.backup_destinations],
        "backup_clock_error": one.described.backup_clock_error or None,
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


def role_of(status: rpc_pb2.StatusResponse) -> str:
    """Return ``leader``, ``learner`` or ``follower``."""
    if status.leader == status.header.member_id:
        return "leader"
    return "learner" if status.isLearner else "follower"


def _print_members(sight: Sight, *, everybody: bool) -> None:
    """Print the servers that responded, then the members that were not queried or are down."""
    others = [one for one in sight.members if sight.answer_of(one.ID) is None]
    others.sort(key=lambda one: str(one.name))
    rows = [_answered(sight, one) for one in sight.answers]
    # Without a leader, the length of the logs decides which server a reset should use.
    has_leader = all(one.status.leader for one in sight.answers)
    spare = [name for name in SPARE if has_leader or name != "last_index"]
    print_table([*rows, *(_unheard(sight, one) for one in others)], spare=spare)
    unasked = [one for one in others if one.clientURLs and not sight.silence_of(one)]
    if unasked and not everybody:
        names = ", ".join(name_of(sight, one.ID) for one in unasked)
        click.echo(f"Not asked: {names}. --cluster asks every member.")
    versions = sqlite_versions(sight)
    if len(versions) > 1:
        parts = "; ".join(f"{one} on {', '.join(names)}" for one, names in versions.items())
        click.echo(f"SQLite differs: {parts}.")


def _answered(sight: Sight, one: Answer) -> dict[str, Any]:
    status, shown = one.status, one.certificate
    return {
        "name": sight.name_of(one) or NOT_TOLD,
        "id": f"{one.member_id:x}",
        "endpoint": str(one.target),
        "role": role_of(status),
        "version": one.version or NOT_TOLD,
        "etcd": status.version,
        "db_size": size_of(status.dbSize),
        "term": status.raftTerm,
        "applied_index": status.raftAppliedIndex,
        "committed_index": status.raftIndex,
        "last_index": NOT_TOLD if one.last_log_index is None else one.last_log_index,
        "certificate_ends": NOT_TOLD if shown is None else date_of(shown.ends_s),
    }


def _unheard(sight: Sight, member: rpc_pb2.Member) -> dict[str, Any]:
    """Return the row of a member without a response, from what the other members report."""
    leaders = {one.status.leader for one in sight.answers}
    versions = [one.version for one in sight.seen(member.ID) if one.version]
    if not (member.clientURLs or member.isWitness):
        version = "not started"
    elif sight.silence_of(member):
        version = "no answer"
    else:
        unconnected = any(not one.connected for one in sight.seen(member.ID))
        version = versions[0] if versions else "no contact" if unconnected else "not asked"
    return {
        "name": member.name or NOT_TOLD,
        "id": f"{member.ID:x}",
        "endpoint": next(iter(addresses(member)), NOT_TOLD),
        "role": "leader" if member.ID in leaders else role_in_list(member),
        "version": version,
        "etcd": NOT_TOLD,
        **dict.fromkeys(SPARE, NOT_TOLD),
    }
