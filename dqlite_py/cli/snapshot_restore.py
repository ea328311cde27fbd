"""``dqlite-py snapshot restore``: restore a cluster, one SQL database, or some keys.

Every ``snapshot`` command imports this module, so the code that restores is imported on use.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, ServerTarget, connection_options, parse_endpoints
from dqlite_py.admin.service_backups import (
    find_snapshot,
    is_default_directory,
    service_cluster_ids,
    service_destinations,
)
from dqlite_py.admin.undo.request import KeyRestoreOptions
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.cli.snapshot_options import (
    DIRECTORY_OPTION,
    IDENTITY_OPTION,
    SourceCommand,
    recovery_target_options,
    warn,
)
from dqlite_py.cli.undo_options import key_restore_options, request_of
from dqlite_py.lib.config import load
from dqlite_py.lib.config.backup_settings import MAX_REVISION_BUMP
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.ownership import as_owner_of

if TYPE_CHECKING:
    from dqlite_py.backup.restore.new_cluster import Carryover, RestoreSource

_OPTIONS_BY_JOB: Final = {
    "Keys and Kubernetes objects": KeyRestoreOptions._fields,
    "One SQL database": ("database", "target"),
    "A new cluster": ("data_dir", "name", "peer_urls", "token", "token_file", "bump_revision", "mark_compacted"),
    "Source": ("until", "revision", "timeline", "identities", "directory"),
    "Connection": ("endpoints", "insecure_skip_tls_verify", "user", "cacert", "cert", "key"),
}


class _RestoreCommand(SourceCommand):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the options by job."""
        options = (one for one in self.get_params(ctx) if isinstance(one, click.Option))
        records = {one.name: record for one in options if (record := one.get_help_record(ctx))}
        sections = {job: [records.pop(name) for name in names] for job, names in _OPTIONS_BY_JOB.items()}
        for title, rows in (sections | {"Options": list(records.values())}).items():
            with formatter.section(title):
                formatter.write_dl(rows)


@click.command("restore", cls=_RestoreCommand)
@click.argument("path", metavar="[SOURCE]", default="")
@key_restore_options
@click.option(
    "--data-dir", default="", metavar="DIR", help="Create this data directory for the first member of a new cluster."
)
@click.option("--name", default="default", show_default=True, help="Name of the new cluster's first member.")
@click.option(
    "--initial-advertise-peer-urls",
    "peer_urls",
    default="",
    metavar="URLS",
    help="Peer URLs of that member. They can also be set when its server starts.",
)
@click.option("--token", default="", envvar="DQLITE_PY_TOKEN", help="Join token of the new cluster.")
@click.option("--token-file", default="", metavar="FILE", help="File that contains the join token.")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, MAX_REVISION_BUMP),
    help="Raise the etcd revision by this amount instead of about 1000000000. 0 keeps the revision and the history.",
)
@click.option(
    "--mark-compacted",
    is_flag=True,
    help="Accepted as in etcdutl. Raising the revision always marks the history as compacted.",
)
@click.option(
    "--database", default="", metavar="NAME", help="Restore only this SQL database, into the running cluster."
)
@click.option(
    "--as",
    "target",
    default="",
    metavar="NAME",
    help="Restore the database under this name, which must be new or an empty database.",
)
@recovery_target_options
@IDENTITY_OPTION
@DIRECTORY_OPTION
@connection_options
def restore_command(
    path: str,
    directory: str,
    data_dir: str,
    database: str,
    target: str,
    endpoints: str,
    tls: ClientTlsOptions,
    bump_revision: int | None,
    mark_compacted: bool,
    point: RecoveryTarget,
    keys: KeyRestoreOptions | None,
    **options: Any,
) -> None:
    """Restore deleted keys, one SQL database, or a new cluster's data.

    To roll back the whole cluster of an installed service, run `dqlite-py service restore` instead.

    SOURCE is a snapshot file, the name of a snapshot in --dir, a backup directory, or
    s3://BUCKET/PREFIX. From a directory or bucket, the newest state is restored unless --until or
    --revision selects an earlier one. Another cluster's backups need --timeline.

    With --namespace, --object or --prefix, the command puts keys back into the running cluster. By
    default it undoes their latest deletions, from the cluster's history and its backups.
    `dqlite-py snapshot history` lists earlier ones. The content of volumes is not restored. See docs/restore-keys.md.

    With --database, the command atomically replaces that SQL database in the running cluster at
    --endpoints. With --data-dir, it needs no server and creates the data directory of a new
    cluster's first member. See docs/disaster-recovery.md.

    \b
    Examples:
      dqlite-py snapshot restore --namespace shop --dry-run
      dqlite-py snapshot restore --namespace shop --object deployment/web
      dqlite-py snapshot restore backup.zip --database shop --as shop_before
      dqlite-py snapshot restore backup.zip --data-dir n1.dqlite --name n1
    """
    from dqlite_py.backup.restore.new_cluster import Carryover, RestoreSource

    if keys is not None:
        from dqlite_py.admin.undo.command import restore_keys
        from dqlite_py.cli.undo_output import Terminal

        backup = RestoreSource(path and find_snapshot(path, directory), point, options["identities"], warn)
        restore_keys(request_of(keys, backup, directory, endpoints, tls), Terminal(keys))
        return
    if bool(data_dir) == bool(database):
        raise click.UsageError(
            "pass --data-dir DIR to create a new cluster, or --database NAME, --namespace NAME, --object KIND/NAME "
            "or --prefix PREFIX to restore into the running cluster. To roll back the whole cluster of an installed "
            "service, run `dqlite-py service restore`"
        )
    if not path:
        raise click.MissingParameter(param_hint="'SOURCE'", param_type="argument")
    backup = RestoreSource(find_snapshot(path, directory), point, options.pop("identities"), warn)
    if database:
        from dqlite_py.cli.database_restore import restore_database

        if bump_revision is not None or mark_compacted:
            raise click.UsageError("--bump-revision and --mark-compacted apply only with --data-dir")
        targets = parse_endpoints(endpoints, tls)
        destinations = [*service_destinations(), *([] if is_default_directory() else [directory])]
        with backup.for_cluster(_own_ids(targets), destinations).open_snapshot(None) as opened:
            restore_database(opened, backup.path, database, target or database, targets)
        return
    if target:
        raise click.UsageError("--as applies only with --database")
    if mark_compacted and bump_revision == 0:
        raise click.UsageError("--mark-compacted contradicts --bump-revision 0, which keeps the history")
    _restore_cluster(backup, data_dir, Carryover(bump_revision), options)


def _own_ids(targets: Sequence[ServerTarget]) -> Iterator[int]:
    """Yield the id of the running cluster, and its former ids if this machine's service is one of its members."""
    from dqlite_py.admin.remote.rpc import call_first_available
    from dqlite_py.pb import rpc_pb2

    cluster_id = call_first_available(list(targets), rpc_pb2.StatusRequest())[1].header.cluster_id
    yield from local_ids if (local_ids := service_cluster_ids())[:1] == (cluster_id,) else (cluster_id,)


def _restore_cluster(backup: RestoreSource, data_dir: str, carryover: Carryover, founder: dict[str, str]) -> None:
    """Restore a backup into ``data_dir``, as the data of a new cluster's first member.

    ``founder`` holds that member's settings, such as its name and token.
    """
    from dqlite_py.backup.restore.new_cluster import restore_data_dir
    from dqlite_py.cluster.first_start import create_single_member_cluster

    names = {name.replace("_", "-"): value for name, value in founder.items() if value}
    names["initial-advertise-peer-urls"] = names.pop("peer-urls", "")
    config = load({**names, "data-dir": data_dir}, {}, {})
    with as_owner_of(config.member.data_dir):
        beginning = create_single_member_cluster(config, secrets.token_bytes)
        report = restore_data_dir(backup, config.member.data_dir, OsDisk(), beginning, carryover)
    for paragraph in report:
        click.echo(paragraph, err=True)
    click.echo(
        f"Restored the backup into {printable(data_dir)}. Start the first server of the new cluster "
        f"with:\n\ndqlite-py server --data-dir {printable(data_dir)}"
    )
