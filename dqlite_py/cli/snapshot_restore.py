"""``dqlite-py snapshot restore``: restore a cluster, or one SQL database, from a backup."""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, Final

import click

from dqlite_py.backup import scratch
from dqlite_py.backup.restore import MAX_REVISION_BUMP, RestoreSource, RevisionBump, restore_data_dir
from dqlite_py.backup.snapshot_file import ManifestDatabaseEntry, SnapshotFileReader, SnapshotRefused, open_immutable
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.cli.connection_monitor import abort_if_cannot_connect
from dqlite_py.cli.diagnosis import explain_driver_error
from dqlite_py.cli.endpoints import ClientTlsOptions, ServerTarget, connection_options, driver_settings, parse_endpoints
from dqlite_py.cli.snapshot_options import (
    DIRECTORY_OPTION,
    IDENTITY_OPTION,
    recovery_target_options,
    resolve_snapshot_path,
    warn,
)
from dqlite_py.client import Connection, Error, admin
from dqlite_py.client.session import open_session
from dqlite_py.client.transport import run_blocking
from dqlite_py.cluster.first_start import create_single_member_cluster
from dqlite_py.config import load
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.sqlite.user import change_log
from dqlite_py.system.disk import OsDisk
from dqlite_py.system.escaping import printable
from dqlite_py.system.ownership import as_owner_of

CONNECT_TIMEOUT_S: Final = 10.0
_SERVER_TABLES_BYTES: Final = 64 << 10  # the most that the server adds to a newly restored file
_USER_OBJECTS: Final = "SELECT 1 FROM sqlite_schema WHERE tbl_name NOT GLOB '_dqlite_*' LIMIT 1"


@click.command("restore")
@click.argument("path", metavar="SOURCE")
@click.option("--data-dir", default="", metavar="DIR", help="Make this the data of a new cluster.")
@click.option("--name", default="default", show_default=True, help="Name of its first member.")
@click.option(
    "--initial-advertise-peer-urls",
    "peer_urls",
    default="",
    metavar="URLS",
    help="Where others will reach that member; its server may say it as well.",
)
@click.option("--token", default="", envvar="DQLITE_PY_TOKEN", help="Secret of the new cluster.")
@click.option("--token-file", default="", metavar="FILE", help="File that holds the token.")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, MAX_REVISION_BUMP),
    default=0,
    help="Added to the newest revision, so that it is one that nobody has seen.",
)
@click.option("--mark-compacted", is_flag=True, help="Make the old cluster's watchers list again.")
@click.option("--database", default="", metavar="NAME", help="Put this SQL database back instead.")
@click.option("--as", "target", default="", metavar="NAME", help="Put it under a new name.")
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
    bump_revision: int,
    mark_compacted: bool,
    point: RecoveryTarget,
    **options: Any,
) -> None:
    """Restore a cluster, or one SQL database, from a backup.

    With --data-dir no server is needed: the directory becomes that of the first member of a new
    cluster, which `dqlite-py server --data-dir DIR` starts and others join. With --database the
    running cluster at --endpoints gets that database back, all of it or nothing. SOURCE is a
    snapshot's path or its name in `list`, or a backup directory or bucket, of which the newest good
    state is taken unless --until or --revision names another.
    """
    if bool(data_dir) == bool(database):
        raise click.UsageError(
            "pass --data-dir DIR to create a new cluster, or --database NAME to restore one SQL "
            "database into the running cluster"
        )
    backup = RestoreSource(resolve_snapshot_path(path, directory), point, options.pop("identities"), warn)
    if database:
        if bump_revision or mark_compacted:
            raise click.UsageError("--bump-revision and --mark-compacted belong to --data-dir")
        targets = parse_endpoints(endpoints, tls)
        with backup.open_snapshot(None) as opened:
            _restore_database(opened, backup.path, database, target or database, targets)
        return
    if target:
        raise click.UsageError("--as belongs to --database")
    _restore_cluster(backup, data_dir, RevisionBump(bump_revision, mark_compacted), options)


def _restore_cluster(backup: RestoreSource, data_dir: str, revisions: RevisionBump, founder: dict[str, str]) -> None:
    """Restore a backup into ``data_dir``, as the data of a new cluster's first member.

    ``founder`` holds that member's settings, such as its name and token.
    """
    names = {name.replace("_", "-"): value for name, value in founder.items() if value}
    names["initial-advertise-peer-urls"] = names.pop("peer-urls", "")
    config = load({**names, "data-dir": data_dir}, {}, {})
    with as_owner_of(config.member.data_dir):
        beginning = create_single_member_cluster(config, secrets.token_bytes)
        restore_data_dir(backup, config.member.data_dir, OsDisk(), beginning, revisions)
    click.echo(
        f"{printable(data_dir)} is the first member's of a new cluster. It is started by\n\n"
        f"dqlite-py server --data-dir {printable(data_dir)}"
    )


def _restore_database(
    opened: SnapshotFileReader, path: str, database: str, target: str, targets: Sequence[ServerTarget]
) -> None:
    """Restore one SQL database from the snapshot ``opened`` into a running cluster.

    ``database`` is its name in the snapshot, and ``target`` is the name to create or replace in the
    cluster. ``path`` is the snapshot's location, for error messages.
    """
    by_name = {one.name: one for one in opened.manifest.databases if one.name != PRIMARY_DATABASE}
    if database not in by_name:
        names = ", ".join(map(printable, by_name))
        has = f"but {names}" if names else "which has etcd's keys alone"
        if database == PRIMARY_DATABASE:
            has += ": keys come back with a new cluster, by --data-dir"
        raise SnapshotRefused(reason=f"no SQL database {printable(database)} in {printable(path)}, {has}")
    saved = by_name[database]
    with scratch.temporary_directory(size_bytes=saved.size_bytes) as place:
        unpacked = os.path.join(place, "database.sqlite")
        opened.extract(saved, unpacked)
        try:
            with closing(_connect(target, targets)) as connection:
                _upload(connection, unpacked, saved, targets)
                ((enforces,),) = connection.execute("PRAGMA foreign_keys")
        except Error as error:
            raise explain_driver_error(str(error), targets[0]) from None
    click.echo(f"database {printable(target)} is as it was when the snapshot was made")
    if saved.foreign_keys != bool(enforces):
        was, switch = ("enforced", "ON") if saved.foreign_keys else ("not enforced", "OFF")
        click.echo(
            f"dqlite-py: in {printable(database)} foreign keys were {was} by default, but "
            f"{printable(target)} was created with the other default, which cannot be changed. "
            f"Run PRAGMA foreign_keys = {switch} on each connection",
            err=True,
        )


def _connect(database: str, targets: Sequence[ServerTarget]) -> Connection:
    by_address = {str(target): target for target in targets}
    settings = driver_settings(by_address, database=database, timeout_s=CONNECT_TIMEOUT_S, autocommit=True)
    return Connection(open_session(settings, lambda address: by_address[address].driver_transport()))


def _upload(connection: Connection, path: str, saved: ManifestDatabaseEntry, targets: Sequence[ServerTarget]) -> None:
    """Restore the connection's database from the SQLite file ``path``, including its settings.

    The settings are the database's size quota and its ``PRAGMA change_log`` value, as the backup
    recorded them. A new database gets its settings first. The content then arrives in one
    transaction. An interruption therefore leaves at most an empty database, which the next attempt
    reuses. Raises SnapshotRefused and the SQL driver's errors.
    """
    servers, name = connection.session.servers, connection.session.settings.database
    with abort_if_cannot_connect(targets, servers.interrupt):
        existing = [one for one in run_blocking(admin.list_databases(servers)) if one.name == name]
    is_empty = not existing or not connection.execute(_USER_OBJECTS).fetchall()
    if not is_empty and name != saved.name:
        raise SnapshotRefused(
            reason=f"there is a database {printable(name)}: name another with --as, or "
            f"drop it by `dqlite-py sql -c '.drop {printable(name)}'`"
        )
    with open_immutable(path) as source:
        ((log_bytes,),) = source.execute(change_log.RETENTION_QUERY)
    # A database may be at or above its quota, which would refuse the upload.
    fits = saved.size_bytes + _SERVER_TABLES_BYTES <= saved.quota_bytes
    try:
        if not existing:
            run_blocking(admin.create_database(servers, name, foreign_keys=saved.foreign_keys))
        if is_empty:
            _apply_settings(connection, saved.quota_bytes if fits else 0, log_bytes)
        with click.progressbar(
            length=saved.size_bytes, label="restored", file=sys.stderr, hidden=not sys.stderr.isatty()
        ) as bar:
            connection.restore(path, lambda done: bar.update(done - bar.pos))
    except BaseException:
        if not existing:
            with suppress(Error):  # it may not be there yet
                run_blocking(admin.drop_database(servers.clone(), name))
        raise
    try:
        _apply_settings(connection, saved.quota_bytes, log_bytes)
    except Error as error:
        raise SnapshotRefused(
            reason=f"the content of {printable(name)} is restored, but its settings are not "
            f"({error}). It had a quota of {saved.quota_bytes} bytes, and PRAGMA change_log was "
            f"{log_bytes}"
        ) from error


def _apply_settings(connection: Connection, quota_bytes: int, log_bytes: int) -> None:
    """Set the size quota and ``PRAGMA change_log`` of the connection's database.

    A setting that already has the requested value is skipped, because only the root user may set a
    quota.
    """
    servers, name = connection.session.servers, connection.session.settings.database
    if connection.execute("PRAGMA change_log").fetchall() != [(log_bytes,)]:
        connection.execute(f"PRAGMA change_log={log_bytes:d}")
    quotas = {one.name: one.quota_bytes for one in run_blocking(admin.list_databases(servers))}
    if quotas.get(name) != quota_bytes:
        run_blocking(admin.set_quota(servers, name, quota_bytes))
