"""``dqlite-py import`` and ``dqlite-py export``: migration from k3s, etcd or MicroK8s, and back."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Final

import click

from dqlite_py.admin.progress import progress_bar
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, ServerTarget, connection_options, parse_endpoints
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection, call_on_new_connection, fetch_members
from dqlite_py.admin.transfer import etcd_file, keyspace, kine, kine_listing, kine_servers, kine_sqlite, microk8s
from dqlite_py.admin.transfer.bolt import BoltReader
from dqlite_py.admin.transfer.follower import EtcdWatchImporter
from dqlite_py.admin.transfer.keyspace import KeyspaceSummary, ProgressCallback
from dqlite_py.admin.transfer.kine_endpoints import (
    ETCD_SCHEMES,
    K3S_SERVER_DIR,
    SQLITE_SCHEMES,
    DatastoreTlsFiles,
    sqlite_path,
)
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.pb import rpc_pb2

RETRY_DELAY_S: Final = 1.0
LIST_TIMEOUT_S: Final = 60.0  # for one page; kine counts all remaining keys for each
_KINE_HAS_NO_SNAPSHOTS: Final = "snapshot is not supported"  # kine's error text
_HOST_AND_PORT: Final = re.compile(r"[^/]+:[0-9]+")
_IDENTITY: Final = click.option(
    "--identity",
    "identity_files",
    multiple=True,
    type=click.Path(readable=False),
    metavar="FILE",
    envvar="DQLITE_PY_SNAPSHOT_IDENTITY",
    help="File with the age private key for an encrypted snapshot. Can be repeated.",
)


@click.group("import", cls=SuggestingGroup)
def import_command() -> None:
    """Import the data of k3s, etcd or MicroK8s into a snapshot.

    The source is only read. Start a new cluster from the snapshot with `dqlite-py server
    --cluster-init --restore SNAPSHOT.ZIP`. See docs/migration.md.
    """


@click.group("export", cls=SuggestingGroup)
def export_command() -> None:
    """Convert a snapshot for use by k3s or etcd.

    SQL databases are not exported. See docs/migration.md.
    """


@contextmanager
def _progress(rows: int, label: str) -> Iterator[ProgressCallback]:
    """Show a progress bar for an import or export, and yield a function that advances it.

    ``rows`` is the total number of steps. The bar appears on standard error, only if that is a
    terminal.
    """
    with progress_bar(rows, label, update_min_steps=1000) as bar:
        yield bar.update


def _warn(message: str) -> None:
    click.echo(f"warning: {escape_controls(message)}", err=True)


# --- import ---------------------------------------------------------------------------------------
@import_command.command("kine")
@click.argument("source", metavar="STATE.DB|ENDPOINT")
@click.argument("snapshot", metavar="SNAPSHOT.ZIP")
@click.option("--datastore-cafile", default="", metavar="FILE", help="CA certificate of the datastore, as for k3s.")
@click.option("--datastore-certfile", default="", metavar="FILE", help="Client certificate, as for k3s.")
@click.option(
    "--datastore-keyfile", default="", metavar="FILE", help="Private key of the client certificate, as for k3s."
)
def import_kine(
    source: str, snapshot: str, datastore_cafile: str, datastore_certfile: str, datastore_keyfile: str
) -> None:
    """Import k3s's SQLite, PostgreSQL or MySQL datastore.

    The source is the file /var/lib/rancher/k3s/server/db/state.db, or the value of k3s's
    --datastore-endpoint: a postgres://, mysql:// or sqlite:// URL, or the URLs of an etcd or of a
    running kine. The source is only read, and may be in use.

    \b
    Examples:
      dqlite-py import kine /var/lib/rancher/k3s/server/db/state.db k3s.zip
      dqlite-py import kine 'postgres://USER:PASSWORD@HOST/DATABASE' k3s.zip
      dqlite-py import kine 'mysql://USER:PASSWORD@tcp(HOST:3306)/DB' k3s.zip
    """
    tls = DatastoreTlsFiles(datastore_cafile, datastore_certfile, datastore_keyfile)
    if bool(tls.certfile) != bool(tls.keyfile):
        raise click.UsageError("--datastore-certfile and --datastore-keyfile must be used together")
    with keyspace.temp_directory_for_output(snapshot) as directory:
        if source.startswith(ETCD_SCHEMES):
            summary = _import_from_server(source, ClientTlsOptions(tls.cafile, tls.certfile, tls.keyfile), directory)
        else:
            summary = _import_table(_kine(source, tls, directory), directory)
        keyspace.save_snapshot(directory, snapshot)
    _print_summary(snapshot, summary)


def _kine(source: str, tls: DatastoreTlsFiles, directory: str) -> AbstractContextManager[kine.KineTable]:
    if source.startswith(kine_servers.SCHEMES):
        return kine_servers.open_table(source, tls)
    if source.startswith(SQLITE_SCHEMES):
        source = sqlite_path(source)
    elif "://" in source:  # only the scheme is repeated, because a password may follow
        raise click.ClickException(
            f"cannot read a {source.partition('://')[0]}:// datastore directly. While k3s is "
            f"running, import from its socket: unix://{K3S_SERVER_DIR}/kine.sock"
        )
    if any(tls):
        raise click.UsageError("the --datastore-* options do not apply to a SQLite file")
    return kine_sqlite.open_table(source, directory)


def _import_table(source: AbstractContextManager[kine.KineTable], directory: str) -> KeyspaceSummary:
    """Import the rows of kine's table into a new SQLite file of etcd keys in ``directory``.

    kine is the etcd emulation in which k3s stores its data. Return the key count and revisions of
    the result.
    """
    with (
        source as table,
        keyspace.create_keyspace(directory) as session,
        _progress(2 * table.row_count, "importing") as on_progress,
    ):
        return kine.import_table(table, session, on_progress)


@import_command.command("dqlite")
@click.argument("source", metavar="DIRECTORY|ADDRESS|DUMP")
@click.argument("snapshot", metavar="SNAPSHOT.ZIP")
@click.option("--cert", default="", metavar="FILE", help="TLS certificate of the dqlite cluster (cluster.crt).")
@click.option("--key", default="", metavar="FILE", help="Private key of that certificate (cluster.key).")
def import_dqlite(source: str, snapshot: str, cert: str, key: str) -> None:
    """Import MicroK8s's datastore from Canonical's dqlite.

    The source is the dqlite data directory of a running node, a comma-separated list of HOST:PORT
    addresses, or the file that the dqlite shell's .dump command wrote. The source is only read.

    \b
    Examples:
      cd /var/snap/microk8s/current/var/kubernetes
      dqlite-py import dqlite backend ~/microk8s.zip
    """
    if bool(cert) != bool(key):
        raise click.UsageError("--cert and --key must be used together")
    with keyspace.temp_directory_for_output(snapshot) as directory:
        summary = _import_table(_dqlite(source, cert, key, directory), directory)
        keyspace.save_snapshot(directory, snapshot)
    _print_summary(snapshot, summary)


def _dqlite(source: str, cert: str, key: str, directory: str) -> AbstractContextManager[kine.KineTable]:
    if os.path.isdir(source):
        cluster = microk8s.read_connection_settings(source)
    elif _is_server(source):
        cluster = microk8s.DqliteConnectionSettings([address.strip() for address in source.split(",")])
    elif cert:
        raise click.UsageError(f"--cert requires a directory or HOST:PORT as the source, but {source} is neither")
    else:
        return microk8s.open_dump(source, directory)
    if cert:
        cluster = cluster._replace(cert=cert, key=key)
    return microk8s.download_table(cluster, directory, _warn)


@import_command.command("etcd")
@click.argument("source", metavar="SNAPSHOT.DB|URL")
@click.argument("snapshot", metavar="SNAPSHOT.ZIP")
@click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept a file without a checksum, such as member/snap/db of a stopped etcd.",
)
@click.option("--follow", is_flag=True, help="Keep importing changes from the running etcd until Ctrl-C is pressed.")
@connection_options
def import_etcd(source: str, snapshot: str, skip_hash_check: bool, follow: bool, tls: ClientTlsOptions) -> None:
    """Import a running etcd, or an etcd snapshot file.

    The file comes from `etcdctl snapshot save` or `k3s etcd-snapshot save`, and may be zipped.
    Keys, history, leases, users and roles are imported.

    \b
    Examples:
      dqlite-py import etcd snapshot.db etcd.zip
      dqlite-py import etcd http://10.0.0.4:2379 etcd.zip --follow
    """
    if follow and not _is_server(source):
        raise click.UsageError("--follow needs the URL of a running server")
    with keyspace.temp_directory_for_output(snapshot) as directory:
        if _is_server(source):
            summary = _import_from_server(source, tls, directory, follow=follow, skip_hash_check=skip_hash_check)
        else:
            path = etcd_file.unzip_if_needed(source, directory)
            opened = etcd_file.open_snapshot(path, source, skip_hash_check=skip_hash_check)
            summary = _import_etcd_snapshot(opened, directory, followed=None)
        keyspace.save_snapshot(directory, snapshot)
    _print_summary(snapshot, summary)


# The argument names the server.
import_etcd.params = [one for one in import_etcd.params if one.name != "endpoints"]


def _import_from_server(
    urls: str, tls: ClientTlsOptions, directory: str, *, follow: bool = False, skip_hash_check: bool = False
) -> KeyspaceSummary:
    """Import the keys of a running etcd or kine server into a new SQLite file in ``directory``.

    With ``follow``, keep importing etcd's changes until the user presses Ctrl-C.
    """
    target = _first_reachable(parse_endpoints(urls, tls))
    try:
        path = _download_snapshot(target, directory)
    except ServerCallFailed as refusal:
        if refusal.cause != _KINE_HAS_NO_SNAPSHOTS:
            raise
        if follow:
            raise click.ClickException(
                f"{target} is kine, which does not support --follow: import without that option"
            ) from None
        return _import_listing(target, directory)
    opened = etcd_file.open_snapshot(path, urls, skip_hash_check=skip_hash_check)
    return _import_etcd_snapshot(opened, directory, followed=target if follow else None)


def _import_listing(target: ServerTarget, directory: str) -> KeyspaceSummary:
    with ServerConnection(target) as server:
        list_keys = partial(server.call, timeout_s=LIST_TIMEOUT_S)
        path = kine_listing.download_keys(str(target), list_keys, directory)
    _warn(f"{target} is kine, which does not support snapshots: all keys are imported, but no history")
    return _import_table(kine_sqlite.open_table(path, directory), directory)


def _import_etcd_snapshot(
    source: AbstractContextManager[BoltReader], directory: str, *, followed: ServerTarget | None
) -> KeyspaceSummary:
    """Import an etcd snapshot into a new SQLite file of etcd keys in ``directory``.

    ``followed`` is an optional running etcd server. If it is given, its changes since the snapshot
    are imported too, until the user presses Ctrl-C.
    """
    with keyspace.create_keyspace(directory) as session:
        with source as bolt, _progress(2 * etcd_file.count_changes(bolt), "importing") as on_progress:
            compact_revision = etcd_file.import_keyspace(bolt, session, on_progress, _warn)
        if followed is not None:
            _follow(followed, EtcdWatchImporter(session, compact_revision))
        return keyspace.finish_import(session, compact_revision, compact_revision)


def _is_server(source: str) -> bool:
    """Return whether ``source`` is a server's URL or HOST:PORT, rather than a file."""
    bare = _HOST_AND_PORT.fullmatch(source) is not None and not os.path.exists(source)
    return bare or source.startswith(ETCD_SCHEMES)


def _first_reachable(targets: list[ServerTarget]) -> ServerTarget:
    """Return the first of ``targets`` that responds. A single target is returned without a check.

    Users may copy a list of several endpoints from the configuration of k3s or kube-apiserver.
    """
    return targets[0] if len(targets) == 1 else fetch_members(targets)[0]


def _download_snapshot(target: ServerTarget, directory: str) -> str:
    """Download a server's snapshot to a new file in ``directory``, and return its path."""
    path = os.path.join(directory, "downloaded.db")
    with ServerConnection(target) as server, open(path, "wb") as file:
        chunks = server.call_streaming(rpc_pb2.SnapshotRequest())
        first = next(chunks, rpc_pb2.SnapshotResponse())
        with _progress(len(first.blob) + first.remaining_bytes, "downloading") as on_progress:
            for chunk in chain((first,), chunks):
                on_progress(file.write(chunk.blob))
    return path


def _follow(target: ServerTarget, follower: EtcdWatchImporter) -> None:
    """Import the changes of the running etcd ``target`` until the user presses Ctrl-C.

    Then copy any remaining changes, up to that server's current revision.
    """
    click.echo(
        f"following {target} from revision {follower.revision}: stop all clients that write to it, then press Ctrl-C",
        err=True,
    )
    with suppress(KeyboardInterrupt):
        while True:
            try:
                _watch_until(target, follower, sys.maxsize)
            except ServerCallFailed as gone:  # it may be restarting
                click.echo(f"{escape_controls(gone.format_message())}; retrying", err=True)
                time.sleep(RETRY_DELAY_S)
    try:
        newest = call_on_new_connection(target, rpc_pb2.RangeRequest(key=b"\0"))
        _watch_until(target, follower, newest.header.revision)
    except ServerCallFailed:
        click.echo(
            f"{target} is unreachable: the import ends at revision {follower.revision}, and any later "
            "changes are missing",
            err=True,
        )


def _watch_until(target: ServerTarget, follower: EtcdWatchImporter, revision: int) -> None:
    """Watch all keys of the etcd ``target``, and add its changes up to ``revision`` to the import.

    Raises ServerCallFailed.
    """
    with ServerConnection(target) as server:
        while follower.revision < revision:
            create = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=follower.revision + 1)
            for response in server.call_streaming(rpc_pb2.WatchRequest(create_request=create)):
                if response.canceled:
                    raise click.ClickException(
                        f"{target} has compacted the changes after revision {follower.revision} before "
                        "they were imported: restart the import"
                    )
                for lease in follower.unknown_leases(response.events):
                    ttl_s = server.call(rpc_pb2.LeaseTimeToLiveRequest(ID=lease)).grantedTTL
                    if ttl_s > 0:  # otherwise it has expired, and its keys' deletions follow
                        follower.add_lease(lease, ttl_s)
                if response.events:
                    follower.apply_events(response.events)
                if follower.revision >= revision:
                    return
            time.sleep(RETRY_DELAY_S)


def _keys(summary: KeyspaceSummary) -> str:
    return f"{summary.keys} key{'s' * (summary.keys != 1)} at revision {summary.revision}"


def _print_summary(snapshot: str, summary: KeyspaceSummary) -> None:
    """Print what was imported, and the next step."""
    compacted = f", compacted at {summary.compact_revision}" if summary.compact_revision else ""
    click.echo(f"{snapshot}: {_keys(summary)}{compacted}, {summary.leases} lease{'s' * (summary.leases != 1)}")
    click.echo(f"start the first server with --cluster-init --restore {snapshot}", err=True)


# --- export ---------------------------------------------------------------------------------------
@export_command.command("kine")
@click.argument("snapshot", metavar="SNAPSHOT.ZIP")
@click.argument("target", metavar="STATE.DB")
@_IDENTITY
def export_kine(snapshot: str, target: str, identity_files: tuple[str, ...]) -> None:
    """Export the etcd keys of a snapshot as a SQLite database for k3s.

    The result replaces k3s's state.db. Users and roles are not exported.

    \b
    Example:
      dqlite-py export kine backup.zip state.db
    """
    with (
        keyspace.temp_directory_for_output(target) as directory,
        keyspace.open_keyspace_from_snapshot(snapshot, directory, identity_files) as session,
        _progress(2 * keyspace.count_changes(session), "exporting") as on_progress,
    ):
        rows = kine_sqlite.export_keyspace(session, directory, target, on_progress)
    click.echo(f"{target}: {rows} rows")


@export_command.command("etcd")
@click.argument("snapshot", metavar="SNAPSHOT.ZIP")
@click.argument("target", metavar="SNAPSHOT.DB")
@_IDENTITY
def export_etcd(snapshot: str, target: str, identity_files: tuple[str, ...]) -> None:
    """Export the keys, leases and users of a snapshot as an etcd snapshot.

    \b
    Examples:
      dqlite-py export etcd backup.zip snapshot.db
      etcdutl snapshot restore snapshot.db --data-dir restored.etcd
    """
    with (
        keyspace.temp_directory_for_output(target) as directory,
        keyspace.open_keyspace_from_snapshot(snapshot, directory, identity_files) as session,
        _progress(2 * keyspace.count_changes(session), "exporting") as on_progress,
    ):
        summary = keyspace.summarize(session)
        etcd_file.export_keyspace(session, directory, target, on_progress, _warn)
    click.echo(f"{target}: {_keys(summary)}")
