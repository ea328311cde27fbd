"""``dqlite-py snapshot history``: list what was deleted or overwritten."""

from __future__ import annotations

from typing import Any

import click

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, connection_and_output_options
from dqlite_py.admin.service_backups import find_snapshot
from dqlite_py.admin.undo.request import KeyRestoreOptions
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.storage.encryption import AgeIdentities
from dqlite_py.cli.snapshot_options import DIRECTORY_OPTION, IDENTITY_OPTION, TIMELINE_OPTION, SourceCommand, warn
from dqlite_py.cli.undo_options import request_of, selection_options, validate_selection


@click.command("history", cls=SourceCommand)
@click.argument("path", metavar="[SOURCE]", default="")
@selection_options
@click.option(
    "--all", "with_routine", is_flag=True, help="Also list routine changes, such as Leases and status updates."
)
@TIMELINE_OPTION
@IDENTITY_OPTION
@DIRECTORY_OPTION
@connection_and_output_options
def history_command(
    path: str,
    with_routine: bool,
    timeline: int | None,
    identities: AgeIdentities,
    directory: str,
    endpoints: str,
    tls: ClientTlsOptions,
    output: str,
    **selection: Any,
) -> None:
    """List deleted and overwritten keys, and how to bring them back.

    The command reads the running cluster's history together with its own backups. SOURCE is their
    directory or s3://BUCKET/PREFIX, or a snapshot to read instead. The command changes nothing, and
    never shows a value. See docs/restore-keys.md.

    \b
    Examples:
      dqlite-py snapshot history --since 1h
      dqlite-py snapshot history --namespace shop --object configmap/settings
    """
    # The other snapshot commands do not need these modules.
    from dqlite_py.admin.undo.listing import list_history
    from dqlite_py.backup.restore.new_cluster import RestoreSource
    from dqlite_py.cli.undo_output import Terminal, print_history_json, print_history_table

    validate_selection(options := KeyRestoreOptions(**selection))
    backup = RestoreSource(path and find_snapshot(path, directory), RecoveryTarget(timeline=timeline), identities, warn)
    show = print_history_json if output == "json" else print_history_table
    request = request_of(options, backup, directory, endpoints, tls)
    list_history(request, Terminal(options), show, with_routine=with_routine)
