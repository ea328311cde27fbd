"""The restore of one SQL database from a backup into a running cluster."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

import click

from dqlite_py.admin.progress import progress_bar
from dqlite_py.admin.remote.diagnosis import explain_driver_error
from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ServerTarget,
    driver_settings,
)
from dqlite_py.admin.remote.rpc import call_first_available
from dqlite_py.backup.formats import scratch
from dqlite_py.backup.formats.snapshot_file import (
    ManifestDatabaseEntry,
    SnapshotFileReader,
    SnapshotRefused,
    open_immutable,
)
from dqlite_py.cli.connection_monitor import abort_if_cannot_connect
from dqlite_py.cli.snapshot_options import (
    warn,
)
from dqlite_py.client import Connection, Error
from dqlite_py.client.network import open_session
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import webhook_pb2
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.transport import run_blocking

CONNECT_TIMEOUT_S: Final = 10.0
_SERVER_TABLES_BYTES: Final = 64 << 10  # the most that the server adds to a newly restored file
_USER_OBJECTS: Final = "SELECT 1 FROM sqlite_schema WHERE tbl_name NOT GLOB '_dqlite_*' LIMIT 1"


class _UploadOutcome(NamedTuple):
    """Whether a database's change log was on before a restore, and whether it is on afterwards."""

    had_change_log: bool
    has_change_log: bool


def restore_database(
    opened: SnapshotFileReader, path: str, database: str, target: str, targets: Sequence[ServerTarget]
) -> None:
    """Restore one SQL database from the snapshot ``opened`` into a running cluster.

    ``database`` is its name in the snapshot, and ``target`` is the name to create or replace in the
    cluster. ``path`` is the snapshot's location, for error messages.
    """
    by_name = {one.name: one for one in opened.manifest.databases if one.name != PRIMARY_DATABASE}
    if database not in by_name:
        names = ", ".join(map(printable, by_name))
        has = f"it contains: {names}" if names else "it contains only etcd keys"
        if database == PRIMARY_DATABASE:
            has += "; to restore the etcd keys, pass --prefix, or create a new cluster with --data-dir"
        raise SnapshotRefused(reason=f"no SQL database {printable(database)} in {printable(path)}; {has}")
    saved = by_name[database]
    with scratch.temporary_directory(size_bytes=saved.size_bytes) as place:
        unpacked = os.path.join(place, "database.sqlite")
        opened.extract(saved, unpacked)
        try:
            with closing(_connect(target, targets)) as connection:
                outcome = _upload(connection, unpacked, saved, targets)
                ((enforces,),) = connection.execute("PRAGMA foreign_keys")
        except Error as error:
            raise explain_driver_error(error, targets[0]) from None
    click.echo(f"restored database {printable(target)}")
    if opened.manifest.origin.stopped_member:
        click.echo(printable(opened.manifest.origin.describe_stopped_member()), err=True)
    _report_webhook(target, outcome, targets)
    if saved.foreign_keys != bool(enforces):
        was, switch = ("enforced", "ON") if saved.foreign_keys else ("not enforced", "OFF")
        click.echo(
            f"dqlite-py: in {printable(database)} foreign keys were {was} by default, but "
            f"{printable(target)} was created with the other default, which cannot be changed. "
            f"Run PRAGMA foreign_keys = {switch} on each connection",
            err=True,
        )


def _report_webhook(database: str, outcome: _UploadOutcome, targets: Sequence[ServerTarget]) -> None:
    """Warn if the restore turned off the change log of ``database``, or if its webhook cannot continue."""
    name = printable(database)
    if outcome.had_change_log and outcome.has_change_log:
        return  # feeds and webhooks continue
    if outcome.had_change_log:
        warn(f"the change log of {name} is now off, as it was in the backup, so its change feeds have ended")
    first = "" if outcome.has_change_log else "run PRAGMA change_log=ON in it, and then "
    remedy = f"To resume it, {first}run `dqlite-py webhook reset {name}`"
    try:
        _, response = call_first_available(list(targets), webhook_pb2.ListWebhooksRequest())
    except CallRefused:  # only root may list webhooks
        if outcome.had_change_log:
            warn(f"if {name} has a webhook, it has stopped. {remedy}")
        return
    if any(webhook.database == database for webhook in response.webhooks):
        warn(f"the webhook of {name} is stopped. {remedy}")


def _connect(database: str, targets: Sequence[ServerTarget]) -> Connection:
    by_address = {str(target): target for target in targets}
    settings = driver_settings(by_address, database=database, timeout_s=CONNECT_TIMEOUT_S, autocommit=True)
    return Connection(open_session(settings, lambda address: by_address[address].driver_transport()))


def _upload(
    connection: Connection, path: str, saved: ManifestDatabaseEntry, targets: Sequence[ServerTarget]
) -> _UploadOutcome:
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
            reason=f"database {printable(name)} already exists and is not empty: choose another name with --as, "
            f"or drop it with `dqlite-py sql -c '.drop {printable(name)}'`"
        )
    had_change_log = bool(existing) and connection.execute("PRAGMA change_log").fetchall() != [(0,)]
    with open_immutable(path) as source:
        ((log_bytes,),) = source.execute(change_log.RETENTION_QUERY)
    # A database may be at or above its quota, which would refuse the upload.
    fits = saved.size_bytes + _SERVER_TABLES_BYTES <= saved.quota_bytes
    try:
        if not existing:
            run_blocking(admin.create_database(servers, name, foreign_keys=saved.foreign_keys))
        if is_empty:
            _apply_settings(connection, saved.quota_bytes if fits else 0, log_bytes)
        with progress_bar(saved.size_bytes, "restoring") as bar:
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
            reason=f"the content of {printable(name)} was restored, but its settings could not be applied "
            f"({error}). Set them manually: the quota was {saved.quota_bytes} bytes, and PRAGMA "
            f"change_log was {log_bytes}."
        ) from error
    return _UploadOutcome(had_change_log, log_bytes > 0)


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
