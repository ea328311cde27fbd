"""``dqlite-py member compare``: finding the member whose keys differ, and clearing the CORRUPT alarm."""

from __future__ import annotations

from typing import Final

import click

from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ClientTlsOptions,
    connection_and_output_options,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import ServerConnection
from dqlite_py.admin.remote.survey import survey_voters
from dqlite_py.cli.output import print_rows
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.status.findings import RECOVERY_PAGE, member_name

HASH_TIMEOUT_S: Final = 600.0
LIST_ALARMS: Final = rpc.AlarmRequest(action=rpc.AlarmRequest.GET, alarm=rpc.CORRUPT)


@click.command("compare", cls=SuggestingCommand)
@click.option("--clear-alarm", is_flag=True, help="Clear the CORRUPT alarm if all voting servers have the same keys.")
@connection_and_output_options
def compare_command(clear_alarm: bool, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Compare the checksums of the voting servers' etcd keys.

    The command needs the role root. It exits with code 1 if a server differs or is unreachable.
    """
    view = survey_voters(parse_endpoints(endpoints, tls), tls)
    revision, rows = 0, []
    for report in view.reports:
        with ServerConnection(report.target) as server:
            current = server.call(LIST_ALARMS).header.revision  # waits until the server has caught up
            revision = revision or current
            found = server.call(rpc.HashKVRequest(revision=min(revision, current)), HASH_TIMEOUT_S)
        state = {"revision": found.hash_revision, "compact_revision": found.compact_revision, "checksum": found.hash}
        rows.append({"name": member_name(view, report.member_id), **state})
    print_rows(rows, output)
    if len({row["compact_revision"] for row in rows}) > 1:
        raise CallRefused("the compact revisions differ, so the checksums are not comparable. Run the command again")
    if len({row["checksum"] for row in rows}) > 1:
        raise CallRefused(
            "the servers' keys differ. If those that agree form a quorum, remove the others, and join them again "
            f"with empty data directories. Otherwise see {RECOVERY_PAGE}"
        )
    voters = (member.ID for member in view.members if not (member.isLearner or member.isWitness))
    if missing := [member_name(view, voter) for voter in voters if view.report_of(voter) is None]:
        raise CallRefused(f"cannot reach {', '.join(missing)}. Run `dqlite-py status --cluster` to find the cause")
    if clear_alarm:
        with ServerConnection(view.reports[0].target) as server:
            for alarm in server.call(LIST_ALARMS).alarms:
                action = rpc.AlarmRequest.DEACTIVATE
                server.call(rpc.AlarmRequest(action=action, memberID=alarm.memberID, alarm=rpc.CORRUPT))
        click.echo("No CORRUPT alarm is active.", err=True)
