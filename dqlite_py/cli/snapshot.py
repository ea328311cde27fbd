"""``dqlite-py snapshot``: save, list, verify, prune and recover backups of a whole cluster.

Imports take much of these commands' time, so the modules that only one of them needs are imported on use.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource

from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ClientTlsOptions,
    ServerTarget,
    connection_and_output_options,
    parse_endpoints,
)
from dqlite_py.admin.service_backups import (
    find_all_backups,
    find_backups,
    find_snapshot,
    keep_directory,
    service_cluster_ids,
    service_destinations,
    with_credentials,
)
from dqlite_py.backup.formats import retention, snapshot_file, snapshot_names
from dqlite_py.backup.formats.inventory import (
    BackupInventory,
    BackupLister,
    ListedSnapshot,
    UnreadableSnapshot,
    format_time,
)
from dqlite_py.backup.formats.manifest import SnapshotManifest, SnapshotOrigin
from dqlite_py.backup.formats.retention import RetentionPolicy
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused, SnapshotSummary, StaleSnapshot
from dqlite_py.backup.restore.targets import (
    RecoveryTarget,
    choose_timeline,
    format_timelines,
    is_one_succession,
    supersedes,
)
from dqlite_py.backup.storage import encryption, s3
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, AgeIdentities, AgeRecipients
from dqlite_py.cli.output import print_rows, print_table
from dqlite_py.cli.snapshot_history import history_command
from dqlite_py.cli.snapshot_options import (
    DIRECTORY_OPTION,
    IDENTITY_OPTION,
    OUTPUT_OPTION,
    RECIPIENT_OPTION,
    TIMELINE_OPTION,
    parse_timeline,
    recovery_target_options,
    warn,
)
from dqlite_py.cli.snapshot_restore import restore_command
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.config import parsing
from dqlite_py.lib.config.backup_settings import DEFAULT_RETENTION
from dqlite_py.lib.system.escaping import printable
from dqlite_py.server.status.formatting import format_timestamp

ON_DEMAND_PREFIX: Final = "on-demand"  # k3s's name for a snapshot that no schedule saved
OFFLINE_MEMBER_NAME: Final = "offline"  # replaces the member name in an offline snapshot's name
PROGRESS_INTERVAL_S: Final = 0.2
_OPTIONAL_COLUMNS: Final = ("stale", "encrypted", "problem")  # in a table, only if a row has one
_INDEX_COLUMNS: Final = ("branch_index", "first_index", "last_index")

OutputRow = dict[str, Any]


@click.group("snapshot", cls=SuggestingGroup)
def command() -> None:
    """Back up and restore a cluster, or undo deletions.

    A snapshot is one file with all etcd keys and SQL databases. See docs/backup.md.
    """


command.add_command(history_command)
command.add_command(restore_command)


# --- saving ---------------------------------------------------------------------------------------
@command.command("save")
@click.argument("path", required=False)
@click.option("--name", default=ON_DEMAND_PREFIX, show_default=True, help="Prefix of the generated file name.")
@click.option(
    "--data-dir",
    default="",
    metavar="DIR",
    help="Read the data directory of a stopped server, instead of connecting to one.",
)
@click.option(
    "--allow-stale", is_flag=True, help="If no server has a quorum, save the state of one, which may lack writes."
)
@DIRECTORY_OPTION
@RECIPIENT_OPTION
@connection_and_output_options
def save_command(
    path: str | None,
    name: str,
    data_dir: str,
    directory: str,
    recipients: AgeRecipients | None,
    endpoints: str,
    tls: ClientTlsOptions,
    output: str,
    *,
    allow_stale: bool,
) -> None:
    """Save a consistent snapshot of the whole cluster, and verify it.

    An existing file at PATH is replaced. Without PATH, the snapshot is saved in --dir as
    NAME-MEMBER-CLUSTER-UNIXTIME.zip. Any server can serve the request, and writes are not blocked.
    Without --recipient, the snapshot is encrypted if the backups of that server are.

    \b
    Examples:
      dqlite-py snapshot save before-upgrade.zip
      dqlite-py snapshot save --dir s3://backups/edge
      dqlite-py snapshot save rescued.zip --data-dir /var/lib/dqlite-py/data
    """
    given = click.get_current_context().get_parameter_source("directory")
    if path is not None and given is ParameterSource.COMMANDLINE:
        raise click.UsageError("PATH and --dir cannot be used together: include the directory in PATH, or omit PATH")
    if path is not None and os.path.isdir(path):
        raise click.UsageError(f"{path} is a directory: use --dir {path}, or add a file name to the path")
    storage.require_usable_location(with_credentials(path) if path else keep_directory(directory))
    output_file = _OutputFile(path, directory, name, recipients)
    if data_dir:
        path, keys = output_file.choose(OFFLINE_MEMBER_NAME)
        _print_written(path, _save_offline(data_dir, path, keys), keys, output)
    else:
        _print_written(*_save_from_any(parse_endpoints(endpoints, tls), output_file, allow_stale), output)


class _OutputFile(NamedTuple):
    """The arguments that say where a new snapshot goes, and who can read it."""

    path: str | None
    directory: str = ""
    name: str = ""
    recipients: AgeRecipients | None = None  # None: the user has not chosen

    def choose(self, member: str = "", cluster_id: int = 0, own_keys: Iterable[str] = ()) -> tuple[str, AgeRecipients]:
        """Return the path and the recipients, given the member that sends the snapshot and the keys that it uses."""
        keys = AgeRecipients(own_keys) if self.recipients is None else self.recipients
        if not (path := self.path):
            storage.create_destination(self.directory)
            series = snapshot_names.member_file_name_prefix(self.name, member, cluster_id)
            name = snapshot_names.format_file_name(series, time.time(), encrypted=bool(keys))
            path = os.path.join(self.directory, name)
        if not keys and path.endswith(encryption.ENCRYPTED_SUFFIX):
            raise click.UsageError(
                f"{path} ends in .age but would not be encrypted: pass --recipient, or use another name"
            )
        if not keys and self.recipients is None:
            _require_no_encrypted_backups(os.path.dirname(path) or ".")
        return path, keys


def _require_no_encrypted_backups(directory: str) -> None:
    from dqlite_py.backup.tasks.recipients import has_encrypted_backups

    try:
        is_encrypted = has_encrypted_backups(directory)
    except SnapshotRefused as error:
        if storage.is_denied(error):  # credentials may allow only uploads
            return
        raise
    if is_encrypted:
        raise SnapshotRefused(
            reason=f"{printable(directory)} has encrypted backups, so nothing was written. Pass --recipient with the "
            f"public keys, or --recipient {encryption.PLAINTEXT} to save plaintext there"
        )


def _save_offline(data_dir: str, path: str, recipients: AgeRecipients) -> SnapshotManifest:
    from dqlite_py.backup import offline
    from dqlite_py.version import PRODUCT_VERSION

    source = click.get_current_context().get_parameter_source
    for option in ("endpoints", "user", "cacert", "cert", "key"):
        if source(option) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--{option} cannot be used with --data-dir, which needs no server")
    return offline.save_offline_snapshot(data_dir, path, recipients, product=PRODUCT_VERSION, warn=warn)


def _save_from_any(
    targets: Sequence[ServerTarget], output_file: _OutputFile, allows_stale: bool
) -> tuple[str, SnapshotManifest, AgeRecipients]:
    """Store a snapshot of the first server that has a quorum. Raises CallRefused or SnapshotRefused."""
    refused: CallRefused | None = None
    stale: list[ServerTarget] = []
    for target in targets:
        try:
            return _save_from(target, output_file, refuses_stale=True)
        except CallRefused as error:
            refused = error
        except StaleSnapshot:
            stale.append(target)
    if stale and allows_stale:
        return _save_from(stale[0], output_file, refuses_stale=False)
    if stale or refused is None:
        raise SnapshotRefused(
            reason="nothing was saved, because no server that responds can reach a quorum, and its state may lack "
            "acknowledged writes. Start the other servers, or pass --allow-stale to save that state"
        )
    raise refused


def _save_from(
    target: ServerTarget, output_file: _OutputFile, *, refuses_stale: bool
) -> tuple[str, SnapshotManifest, AgeRecipients]:
    from dqlite_py.admin.remote.rpc import ServerConnection
    from dqlite_py.pb import admin_pb2

    with ServerConnection(target) as server:
        is_upload = s3.is_s3_url(output_file.path or output_file.directory)
        expected_bytes = server.call(admin_pb2.DescribeRequest()).database_bytes if is_upload else 0
        responses = server.call_streaming(admin_pb2.SnapshotRequest())
        first = next(responses)
        path, keys = output_file.choose(first.member, first.cluster_id, first.recipients)
        chunks = _with_progress(response.data for response in responses)
        store = partial(snapshot_file.store_snapshot_stream, refuses_stale=refuses_stale)
        return path, store(path, chunks, recipients=keys, expected_bytes=expected_bytes), keys


def _with_progress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield ``chunks`` unchanged, and show the number of MiB received if stderr is a terminal.

    There is no progress bar, because the total size is unknown until the end.
    """
    received_bytes, shown_s, at_terminal = 0, 0.0, sys.stderr.isatty()
    for chunk in chunks:
        yield chunk
        received_bytes += len(chunk)
        if at_terminal and time.monotonic() - shown_s > PROGRESS_INTERVAL_S:
            shown_s = time.monotonic()
            click.echo(f"\r{received_bytes >> 20} MiB saved", nl=False, err=True)
    if at_terminal:
        click.echo(f"\r{received_bytes >> 20} MiB saved; verifying the snapshot", err=True)


@command.command("rewind")
@click.argument("path")
@recovery_target_options
@DIRECTORY_OPTION
@IDENTITY_OPTION
@RECIPIENT_OPTION
@OUTPUT_OPTION
def write_past_snapshot_command(
    path: str,
    point: RecoveryTarget,
    directory: str,
    identities: AgeIdentities,
    recipients: AgeRecipients | None,
    output: str,
) -> None:
    """Build a snapshot of a past moment (point-in-time recovery).

    The command restores an earlier snapshot from --dir and replays the changes that the servers
    archived with --snapshot-changes. It needs no running server. The result is written to PATH, and
    replaces an existing file.

    Without --until or --revision, the result is the last archived state. If the exact point is not
    recoverable, the command fails and names the nearest points that are.

    \b
    Example:
      dqlite-py snapshot rewind past.zip --dir backup --until '2026-06-01 14:02'
    """
    from dqlite_py.backup.restore.rewind import write_snapshot_at

    storage.require_usable_location(with_credentials(path))
    if os.path.isdir(path):
        raise click.UsageError(
            f"{path} is a directory: PATH must name the new snapshot file, and --dir the backup directory"
        )
    path, recipients = _OutputFile(path, recipients=recipients).choose()
    directory = find_backups(directory)
    manifest = write_snapshot_at(directory, point, path, warn=warn, identities=identities, recipients=recipients)
    _print_written(path, manifest, recipients, output)


# --- output ---------------------------------------------------------------------------------------
def _row(path: str, size_bytes: int, summary: SnapshotSummary, problem: str = "") -> OutputRow:
    origin = summary.origin
    return {
        "name": os.path.basename(path),
        "time": format_timestamp(origin.unix_time_s),
        "size_bytes": size_bytes,
        "revision": summary.revision,
        "databases": list(summary.databases),
        "cluster": "" if problem else f"{origin.cluster_id:x}",
        "index": origin.index,
        "stale": origin.stale,
        "encrypted": summary.is_encrypted,
        "problem": problem,
    }


def _print_written(path: str, manifest: SnapshotManifest, recipients: AgeRecipients, output: str) -> None:
    summary = SnapshotSummary.from_manifest(manifest, is_encrypted=bool(recipients))
    _print([_row(path, storage.file_size(path), summary)], output)
    if manifest.origin.stopped_member:
        click.echo(printable(manifest.origin.describe_stopped_member()), err=True)
    elif manifest.origin.stale:
        warn(
            f"{path} is stale: its server could not confirm that it was up to date, so the snapshot may lack "
            "writes that other members committed"
        )


def _print(rows: Sequence[OutputRow], output: str) -> None:
    if output == "json":
        print_rows(rows, output)
        return
    empty = [name for name in _OPTIONAL_COLUMNS if not any(row.get(name) for row in rows)]
    shown = [{name: value for name, value in row.items() if name not in empty} for row in rows]
    spare = ("cluster", "index", "timeline", *_INDEX_COLUMNS)
    print_table(shown, optional=[name for name in spare if any(name in row for row in shown)])


# --- inspecting -----------------------------------------------------------------------------------
@command.command("list")
@click.argument("place", default="", metavar="[DIR]")
@DIRECTORY_OPTION
@click.option("--verify", is_flag=True, help="Read every snapshot in full, and report checksum errors.")
@click.option("--windows", is_flag=True, help="List only the recoverable windows.")
@OUTPUT_OPTION
def list_command(place: str, directory: str, verify: bool, windows: bool, output: str) -> None:
    """List snapshots and recoverable time windows.

    Snapshots are listed newest first. The JSON output contains either the snapshots or, with
    --windows, the windows. By default, a table covers both the installed service's backups and the
    current directory.

    \b
    Example:
      dqlite-py snapshot list --dir /mnt/backup
    """
    if verify and windows:
        raise click.UsageError(
            "--verify and --windows cannot be used together; to check the windows, run `dqlite-py snapshot verify`"
        )
    if place or output == "json":  # a row does not name its directory
        *others, last = [with_credentials(place) or find_backups(directory)]
    else:
        *others, last = find_all_backups(directory)
    for other in others:
        click.echo(f"In {printable(other)}:")
        try:
            _print_inventory(_inventory(other), output, verify=verify, windows=windows)
        except SnapshotRefused as error:  # the local copies matter most while the service's are unreachable
            warn(error.reason)
    if others:
        click.echo(f"\nIn {printable(last)}:")
    _print_inventory(_inventory(last), output, verify=verify, windows=windows)


def _print_inventory(inventory: BackupInventory, output: str, *, verify: bool, windows: bool) -> None:
    if windows:
        _print_windows(inventory, output)
        return
    files: list[ListedSnapshot | UnreadableSnapshot] = [*inventory.snapshots(), *inventory.unreadable]
    files.sort(key=lambda item: (-item.file.unix_s, item.file.name))
    _print([_listing_row(item, verify=verify) for item in files], output)
    timelines = inventory.timelines.values()
    if output == "table" and any(timeline.segments for timeline in timelines):
        click.echo("\nRecoverable windows:")
        _print_windows(inventory, output)
    for timeline in timelines:
        if timeline.segments and timeline.lacks_base_snapshot():
            warn(
                f"the newest archived changes of timeline {timeline.cluster_id:x} are not recoverable, "
                "because they have no base snapshot"
            )


def _inventory(place: str, identities: AgeIdentities = NO_IDENTITIES) -> BackupInventory:
    """Return a listing of the backups in the directory or S3 bucket ``place``.

    Print a warning on standard error if there are no snapshots.
    """
    if os.path.isfile(place):
        status = f"`dqlite-py snapshot status {printable(place)}`"
        raise SnapshotRefused(reason=f"{printable(place)} is a file, not a backup directory: inspect it with {status}")
    inventory = BackupLister(place, identities).list()
    if not inventory.unreadable and not any(True for _ in inventory.snapshots()):
        click.echo(
            f"no snapshots in {printable(place)}: none has been saved yet, or they are in another --dir. "
            "Only files named NAME-UNIXTIME.zip are listed.",
            err=True,
        )
    return inventory


def _listing_row(item: ListedSnapshot | UnreadableSnapshot, *, verify: bool) -> OutputRow:
    file = item.file
    try:
        if isinstance(item, UnreadableSnapshot):
            raise item.error
        if verify:
            snapshot_file.verify_stored_snapshot(file.path)
        return _row(file.path, file.size_bytes, item.summary)
    except SnapshotRefused as error:
        unknown = SnapshotSummary(SnapshotOrigin("", 0, 0, 0, file.unix_s), 0, (), is_encrypted=False)
        return _row(file.path, file.size_bytes, unknown, error.reason)


def _print_windows(inventory: BackupInventory, output: str) -> None:
    rows = _window_rows(inventory)
    if any(row["parent"] for row in rows):
        print_rows(rows, output, ("base", *_INDEX_COLUMNS))
    else:
        print_rows(rows, output, ("base", *_INDEX_COLUMNS[1:], "parent", "branch_index"))


def _window_rows(inventory: BackupInventory) -> list[OutputRow]:
    timelines = sorted(inventory.timelines.values(), key=lambda one: one.backup_time_span().until_ms)
    return [
        {
            "timeline": f"{timeline.cluster_id:x}",
            "from": format_time(window.period.from_ms),
            "until": format_time(window.period.until_ms),
            "parent": f"{timeline.parent_and_branch_index[0]:x}" if timeline.parent_and_branch_index[0] else "",
            "branch_index": timeline.parent_and_branch_index[1],
            "first_index": window.first_index,
            "last_index": window.last_index,
            "base": window.base_snapshot.file.name,
        }
        for timeline in timelines
        for window in timeline.recovery_windows()
    ]


@command.command("verify")
@click.argument("place", default="", metavar="[DIR]")
@DIRECTORY_OPTION
@TIMELINE_OPTION
@IDENTITY_OPTION
@OUTPUT_OPTION
def verify_command(place: str, directory: str, timeline: int | None, identities: AgeIdentities, output: str) -> None:
    """Test-restore the backups to verify that they are recoverable.

    The command restores each snapshot into a temporary directory, replays the archived changes up
    to the next snapshot, and runs SQLite's integrity check. It exits with code 1 if a check fails
    or if there are no backups.

    \b
    Example:
      dqlite-py snapshot verify --dir s3://backups/edge --identity key.txt
    """
    from dqlite_py.backup.restore.verify import verify_backups

    inventory = _inventory(with_credentials(place) or find_backups(directory), identities)
    if timeline is None and inventory.location in service_destinations() and (own_ids := service_cluster_ids()):
        inventory = _with_ancestors(inventory, own_ids)  # another cluster's backups prove nothing
    timelines = list(inventory.timelines.values())
    if timeline is not None:
        timelines = [choose_timeline(inventory, RecoveryTarget(timeline=timeline))]
    rows = [
        {
            **check._asdict(),
            "timeline": "" if check.timeline is None else f"{check.timeline:x}",
            "result": "failed" if check.problem else "ok",
        }
        for check in verify_backups(inventory, timelines, identities)
    ]
    _print(rows, output)
    if not rows or any(row["problem"] for row in rows):
        raise click.exceptions.Exit(1)


@command.command("status")
@click.argument("path", metavar="FILE")
@DIRECTORY_OPTION
@IDENTITY_OPTION
@OUTPUT_OPTION
def status_command(path: str, directory: str, identities: AgeIdentities, output: str) -> None:
    """Verify the checksums of one snapshot, and show its contents.

    FILE is a path, or the name of a snapshot in --dir. The command exits with code 1 if the
    snapshot is damaged.
    """
    path = find_snapshot(path, directory)
    with SnapshotFileReader(path, identities) as opened:
        opened.verify()
        manifest = opened.manifest
        summary = SnapshotSummary.from_manifest(manifest, is_encrypted=opened.is_encrypted)
    row = _row(path, storage.file_size(path), summary)
    del row["problem"]
    row |= {
        "compact_revision": manifest.compact_revision,
        "databases": [{"name": o.name, "size_bytes": o.size_bytes} for o in manifest.databases],
        "whole": True,
    }
    if output == "json":
        click.echo(json.dumps(row, indent=2))
        return
    table_row = {"verified" if key == "whole" else key: value for key, value in row.items()}
    _print([table_row | {"databases": len(manifest.databases)}], output)
    click.echo()
    print_table(row["databases"])


# --- deleting -------------------------------------------------------------------------------------
@command.command("prune")
@click.option(
    "--retention",
    "count",
    type=click.IntRange(min=1),
    help="Number of snapshots to keep for each name, member and timeline.  [default: 5, or no limit with --max-age]",
)
@click.option(
    "--max-age",
    default="0s",
    metavar="DURATION",
    help="Delete snapshots that are this much older than the newest backup, such as 720h.",
)
@click.option("--name", default="", help="Prune only snapshots whose names start with this prefix.  [default: all]")
@click.option(
    "--timeline",
    metavar="ID|all",
    help="Prune only this cluster's backups and its ancestors', or those of all clusters that share the directory.",
)
@DIRECTORY_OPTION
def prune_command(count: int | None, max_age: str, name: str, timeline: str | None, directory: str) -> None:
    """Delete expired snapshots and archived changes.

    Archived changes expire when they are older than every remaining snapshot. The newest good
    snapshot of each timeline is always kept, and so is any file that cannot be identified as a
    backup. If nothing is deleted, the command explains why.

    \b
    Example:
      dqlite-py snapshot prune --dir /mnt/backup --retention 3 --max-age 720h
    """
    max_age_s = parsing.duration_parser()("max-age", max_age)
    policy = RetentionPolicy(count or (0 if max_age_s else DEFAULT_RETENTION), max_age_s)
    inventory = _backups_to_prune(_inventory(keep_directory(directory)), timeline)
    deleted, warnings = list[str](), list[str]()

    def on_deleted(path: str) -> None:
        deleted.append(path)
        _print_deleted(path)

    def on_warning(message: str) -> None:
        warnings.append(message)
        warn(message)

    retention.prune_destination(inventory, name, policy, time.time(), on_deleted, on_warning)
    if not deleted:
        for line in _why_nothing_expired(inventory, name, policy, has_warned=bool(warnings)):
            click.echo(printable(line), err=True)


def _backups_to_prune(inventory: BackupInventory, timeline: str | None) -> BackupInventory:
    """Other clusters that share the directory have limits of their own, so the operator must name them."""
    if timeline == "all" or (timeline is None and is_one_succession(inventory) and not service_cluster_ids()):
        return inventory
    named = timeline and choose_timeline(inventory, RecoveryTarget(timeline=parse_timeline(timeline)))
    own_ids = (named.cluster_id,) if named else service_cluster_ids()
    if not (own := _with_ancestors(inventory, own_ids)).timelines and inventory.timelines:
        raise SnapshotRefused(
            reason=f"nothing was deleted, because {printable(inventory.location)} has backups of other clusters: "
            f"{format_timelines(inventory.timelines.values())}. Pass --timeline with one of these ids, or with `all`"
        )
    return own


def _with_ancestors(inventory: BackupInventory, cluster_ids: Iterable[int]) -> BackupInventory:
    """Return the timelines of these clusters, and of the ancestors that they have replaced instead of copied."""
    ids = set(cluster_ids)
    for line in [map(inventory.timeline, inventory.ancestry(one)) for one in ids]:
        for child, parent in pairwise(line):
            if (parent.snapshots or parent.segments) and not supersedes(child, [parent]):
                break
            ids.add(parent.cluster_id)
    timelines = {key: timeline for key, timeline in inventory.timelines.items() if key in ids}
    return replace(inventory.own_past(ids), timelines=timelines)


def _why_nothing_expired(
    inventory: BackupInventory, prefix: str, policy: RetentionPolicy, *, has_warned: bool
) -> Iterator[str]:
    """Yield the lines that explain why pruning deleted no file."""
    snapshots = list(inventory.snapshots())
    selected = [one for one in snapshots if one.file.series.startswith(prefix)]
    if has_warned:
        yield "Nothing was deleted. Apart from the backups named above, none has expired."
    elif not snapshots:
        yield "Nothing was deleted, because there are no snapshots."
    elif not selected:
        names = ", ".join(sorted({one.series for one in snapshots}))
        yield f"Nothing was deleted, because no snapshot's name starts with {prefix}. The names are: {names}."
    else:
        limits = [f"has more than {policy.max_count} snapshots (--retention)"] * bool(policy.max_count)
        limits += ["has one older than --max-age, apart from its newest"] * bool(policy.max_age_s)
        yield (
            f"Nothing was deleted, because no series {' or '.join(limits)}, or because --snapshot-history needs the "
            "older ones; only --max-age shortens that archive. Each series is counted separately:"
        )
        for series, count in sorted(Counter(map(_series_label, selected)).items()):
            yield f"  {series}: {count}"
    for timeline in inventory.timelines.values():
        if timeline.segments and not has_warned:
            oldest = min(timeline.snapshots, key=lambda one: one.origin.first_replay_index, default=None)
            why = (
                f"they are not older than its oldest snapshot, {oldest.file.name}. To free their space, save a new "
                "snapshot and delete the older ones"
                if oldest
                else "it has no snapshot that makes them obsolete"
            )
            yield f"The archived changes of timeline {timeline.cluster_id:x} are kept, because {why}."
            if len(inventory.timelines) > 1:
                yield f"  If that cluster has ended, you can delete the files *-{timeline.cluster_id:x}-*.changes*."


def _series_label(snapshot: ListedSnapshot) -> str:
    origin = snapshot.origin
    series = {retention.SCHEDULE_TRIGGER: "scheduled", retention.BASE_TRIGGER: "base"}.get(origin.trigger)
    return f"{'stale ' * origin.stale}{series or snapshot.series} of timeline {origin.cluster_id:x}"


@command.command("delete")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@DIRECTORY_OPTION
def delete_command(names: Sequence[str], directory: str) -> None:
    """Delete snapshots by name.

    Each NAME is a file name in --dir, as shown by `dqlite-py snapshot list`.
    """
    directory = keep_directory(directory)
    present = {found.name: found for found in snapshot_names.list_snapshots(directory)}
    if unknown := [name for name in names if name not in present]:
        raise SnapshotRefused(
            reason=f"{printable(directory)} has no snapshot {printable(unknown[0])}, so nothing was deleted. Run "
            "`dqlite-py snapshot list` to see the names."
        )
    for name in dict.fromkeys(names):
        snapshot_file.delete_snapshot(present[name].path)
        _print_deleted(present[name].path)


def _print_deleted(path: str) -> None:
    click.echo(f"deleted {printable(os.path.basename(path))}")
