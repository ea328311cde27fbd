"""``dqlite-py usage``: the keys that fill a cluster or a snapshot."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from typing import Any, Final

import click
from click.core import ParameterSource

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, connection_and_output_options, parse_endpoints
from dqlite_py.admin.remote.rpc import call_first_available
from dqlite_py.admin.service_backups import find_snapshot
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.backup.formats.usage import usage_scanner
from dqlite_py.backup.storage.encryption import AgeIdentities
from dqlite_py.cli.output import print_table
from dqlite_py.cli.snapshot_options import DIRECTORY_OPTION, IDENTITY_OPTION
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.cli.usage_scan import scan_cluster
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.status.formatting import format_count, format_quantity, format_size
from dqlite_py.server.status.usage import MAX_ROWS, SORT_ORDERS, UsageReport

HEADING_BY_TABLE: Final = {"kinds": "kind", "namespaces": "namespace", "prefixes": "prefix"}
CLUSTER_OPTIONS: Final = ("endpoints", "user", "cacert", "cert", "key", "insecure_skip_tls_verify")


@click.command("usage", cls=SuggestingCommand)
@click.option("--prefix", default="", metavar="PREFIX", help="Count only the keys with this prefix.")
@click.option("--sort", type=click.Choice(list(SORT_ORDERS)), default="size", show_default=True, help="Order of rows.")
@click.option("--limit", type=click.IntRange(1, MAX_ROWS), default=10, show_default=True, help="Rows per table.")
@click.option("--snapshot", metavar="FILE", help="Read this snapshot instead of a cluster: a path, or a name in --dir.")
@DIRECTORY_OPTION
@IDENTITY_OPTION
@connection_and_output_options
def command(
    *,
    prefix: str,
    sort: str,
    limit: int,
    snapshot: str | None,
    directory: str,
    identities: AgeIdentities,
    endpoints: str,
    tls: ClientTlsOptions,
    output: str,
) -> None:
    """Show which keys fill the etcd keyspace.

    The report lists keys, live data, history and recent writes by prefix, and for Kubernetes by kind
    and namespace. It covers the keys that you may read, and never shows a value. To free the space
    of the history, run `dqlite-py reclaim`.

    \b
    Examples:
      dqlite-py usage
      dqlite-py usage --prefix /registry/secrets/ --sort writes
    """
    report = UsageReport(os.fsencode(prefix), sort)
    sizes: dict[str, int | None] = dict.fromkeys(("db_size_bytes", "db_in_use_bytes", "quota_bytes"))
    if snapshot is None:
        _refuse_options(("directory", "identities"), "requires --snapshot")
        targets = parse_endpoints(endpoints, tls)
        target, status = call_first_available(targets, rpc_pb2.StatusRequest())
        scan_cluster(targets[targets.index(target) :], report)
        quota_bytes = status.dbSizeQuota if status.dbSizeQuota > 0 else None
        sizes.update(db_size_bytes=status.dbSize, db_in_use_bytes=status.dbSizeInUse, quota_bytes=quota_bytes)
    else:
        _refuse_options(CLUSTER_OPTIONS, "cannot be used with --snapshot")
        with SnapshotFileReader(find_snapshot(snapshot, directory), identities) as file, usage_scanner(file) as scan:
            while report.next_request is not None:
                report.add(scan(report.next_request))
    result: dict[str, Any] = sizes | report.as_json(limit)
    if output == "json":
        click.echo(json.dumps(result, indent=2))
        return
    _print_summary(result, report.describe_largest())
    for name, heading in HEADING_BY_TABLE.items():
        _print_ranking(heading, result[name])


def _refuse_options(names: Collection[str], reason: str) -> None:
    context = click.get_current_context()
    for option in context.command.params:
        if option.name in names and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{option.opts[0]} {reason}")


def _print_summary(result: Mapping[str, Any], largest: str) -> None:
    total, size_bytes, quota_bytes = result["total"], result["db_size_bytes"], result["quota_bytes"]
    if size_bytes is not None:
        quota = f" of {format_size(quota_bytes)} ({size_bytes / quota_bytes:.0%})" if quota_bytes else ""
        free = format_size(size_bytes - result["db_in_use_bytes"])
        click.echo(f"Keyspace:  {format_size(size_bytes)}{quota}, including {free} of free pages")
    versions = format_quantity(total["history_versions"], "version", "versions")
    click.echo(f"Live data: {format_size(total['live_bytes'])} in {format_quantity(total['keys'], 'key', 'keys')}")
    click.echo(f"History:   {format_size(total['history_bytes'])} in {versions}")
    click.echo(f"Writes:    {format_count(total['recent_writes'])} since revision {result['recent_after_revision']}")
    if result["restricted"]:
        click.echo("Keys that you may not read are not counted.")
    elif result["prefix"] and not (total["keys"] or total["history_versions"]):
        click.echo("No key has this prefix. Run the command without --prefix to see the existing ones.")
    if largest:
        click.echo(f"{largest}.")


def _print_ranking(heading: str, ranking: Mapping[str, Any]) -> None:
    groups = [*ranking["rows"], *([{"name": "(others)", **ranking["others"]}] if ranking["others"] else [])]
    if not groups:
        return
    click.echo()
    # The name is last, so that a long one moves to its own line instead of displacing the numbers.
    rows = [
        {
            "keys": format_count(group["keys"]),
            "live": format_size(group["live_bytes"]),
            "history": format_size(group["history_bytes"]),
            "writes": format_count(group["recent_writes"]),
            heading: group["name"] or "(cluster-scoped)",
        }
        for group in groups
    ]
    print_table(rows)
    if not ranking["exact"]:
        click.echo(f"These rows are lower bounds, because there are too many {heading}s. Use --prefix.")
