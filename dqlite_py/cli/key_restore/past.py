"""The connection, the tokens of k3s, and the sources that the restore and history commands read."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Final

import click

from dqlite_py.backup import rewind
from dqlite_py.backup.key_history import open_keyspace
from dqlite_py.backup.manifest import SnapshotOrigin
from dqlite_py.backup.merged_history import Span, open_merged_history
from dqlite_py.backup.restore import RestoreSource
from dqlite_py.backup.storage import SnapshotRefused
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.cli.endpoints import ClientTlsOptions, parse_endpoints
from dqlite_py.cli.installer.k3s.configuration import read_k3s, secret_of
from dqlite_py.cli.key_restore.backups import Backups
from dqlite_py.cli.key_restore.change_log import ChangeLog
from dqlite_py.cli.key_restore.connection import ClusterConnection
from dqlite_py.cli.key_restore.history_loader import HistoryLoader
from dqlite_py.cli.key_restore.options import KeyRestoreOptions
from dqlite_py.cli.key_restore.periods import Bound
from dqlite_py.cli.key_restore.report import say
from dqlite_py.cli.key_restore.selection import Selection, selections_of
from dqlite_py.cli.key_restore.volumes import volume_warnings
from dqlite_py.cli.service_backups import find_all_backups, is_default_directory, service_backups
from dqlite_py.cli.survey import survey_cluster
from dqlite_py.errors import DqliteError
from dqlite_py.kubernetes.restore.encryption import Keyring
from dqlite_py.kubernetes.restore.keyspace import Keyspace
from dqlite_py.kv.store import RevisionView
from dqlite_py.pb import rpc_pb2
from dqlite_py.status.findings import ClusterView, member_name
from dqlite_py.text_files import read_text

_DATE: Final = re.compile(r"1[6-9]\d{8}(\d{3})?|20\d\d[01]\d[0-3]\d(\d\d){0,3}")  # or a Unix time


@dataclass
class Past:
    """The cluster and its backups. ``backup`` has no path if the user named no source."""

    options: KeyRestoreOptions
    selections: Sequence[Selection]
    backup: RestoreSource
    directory: str
    connection: ClusterConnection
    cluster: Keyspace
    cluster_id: int
    survey: Callable[[], ClusterView]  # asks all members for their status
    tokens: Sequence[str]
    files: ExitStack  # owns the temporary files

    @property
    def target(self) -> RecoveryTarget:
        """The values of ``--until``, ``--revision`` and ``--timeline``."""
        return self.backup.target or RecoveryTarget()

    @property
    def has_target(self) -> bool:
        """Whether ``--until`` or ``--revision`` selects one state."""
        return not self.options.has_period and (self.target.unix_s is not None or bool(self.target.revision))

    @property
    def is_own(self) -> bool:
        """Whether the source is this cluster's past, and not a snapshot or another timeline."""
        return not self.snapshot and self.target.timeline in (None, self.cluster_id)

    @cached_property
    def snapshot(self) -> tuple[RevisionView, SnapshotOrigin] | None:
        """The unpacked snapshot, if the source is a file. Another cluster's needs its path, or ``--timeline``."""
        if not self.backup.path or rewind.is_destination(self.backup.path):
            return None
        say(f"Reading {self.backup.path}")
        is_path = self.backup.path == click.get_current_context().params["path"]
        target = replace(self.target, revision=None, own_ids=() if is_path else (self.cluster_id,))
        return self.files.enter_context(open_keyspace(replace(self.backup, target=target)))

    @cached_property
    def backups(self) -> Backups:
        """The backups of this cluster's past, or of the past of ``--timeline``."""
        is_source = self.backup.path and not self.snapshot
        locations = [self.backup.path] if is_source else find_all_backups(self.directory, by_content=True)
        return Backups(locations, self.target.timeline or self.cluster_id, self.backup)

    def require_chosen_cluster(self) -> None:
        """Refuse a named directory that has only other clusters' backups, and a timeline that has none."""
        is_named = self.backup.path or not is_default_directory()
        if self.snapshot or (self.is_own and not (is_named and self.backups.has_others)) or self.backups.readers:
            return
        rewind.require_only_damage(self.backups.failures)
        raise SnapshotRefused(
            reason=f"found no snapshot of cluster {self.target.timeline or self.cluster_id:x}. To use another "
            "cluster's backups, pass --timeline with the id that `dqlite-py snapshot list` shows for it"
        )

    def read_changes(self, since: Bound | None, *, keeps_all: bool = False) -> ChangeLog:
        """Read the sources. The result may lack the changes before ``since``."""
        history = self.files.enter_context(open_merged_history())
        loader = HistoryLoader(history, self.selections, since, keeps_all=keeps_all)
        if self.snapshot:
            gap = loader.load_snapshot(self.cluster, *self.snapshot, self.backup.path)
        elif self.is_own:
            gap = loader.load_own(self.cluster, lambda: self.backups)
        else:
            gap = loader.load_timeline(self.cluster, self.backups)
        has_roots = any(one.kind for one in self.selections)
        return ChangeLog(history, gap, " and ".join(loader.sources), self.tokens, has_roots=has_roots)

    def require_readable_backups(self, log: ChangeLog, period: Span) -> None:
        """Raise SnapshotRefused if a retry or a private key may add changes to a period."""
        if not self.snapshot and max(2, period.first) <= log.gap.last:
            rewind.require_only_damage(self.backups.failures)

    def explain_gap(self, log: ChangeLog, period: Span) -> None:
        """Say so if the history of a period is incomplete, and name better archives."""
        if max(2, period.first) <= (first := log.gap.last):
            say(f"The history is complete only from revision {first}, written {log.when(Span(first, first))}.")
            self.name_other_archives(first)

    def name_other_archives(self, revision: int) -> None:
        """Name the members whose archives may have the changes that are missing here, up to a revision."""
        if not self.is_own:
            return
        view = self.survey()
        read_times = {one.origin.unix_time_s for each in self.backups.readers for one in each.timeline.snapshots}
        if archives := sorted(
            (one.archive_start_revision, f"{view.server_name(report)} (backups in {one.place})")
            for report in view.reports
            for one in report.description.backup_destinations
            if one.archive_start_unix_s not in (0, *read_times)  # a snapshot's time identifies a shared destination
            and one.archive_start_revision < revision
            and not (one.archive_error or one.archive_overdue)
        ):
            say(f"For earlier changes, run the command on {' or '.join(text for _, text in archives)}.")
            if service_backups() is None:
                say("On a server that is not an installed service, name the place of its backups with --dir.")
        for name in (member_name(view, one.ID) for one in view.members if view.why_unreachable(one)):
            say(f"{name} is unreachable. Its archive may have earlier changes.")


@contextmanager
def open_past(
    options: KeyRestoreOptions, backup: RestoreSource, directory: str, endpoints: str, tls: ClientTlsOptions
) -> Iterator[Past]:
    """Connect, and first of all warn of endangered volumes. Raises SnapshotRefused, CallRefused or RestoreRefused."""
    targets = parse_endpoints(endpoints, tls)
    survey = partial(survey_cluster, targets, tls, all_members=True)
    selections, (tokens, token_warnings) = selections_of(options), _k3s_tokens(options.token_files)
    with closing(ClusterConnection(targets)) as connection, ExitStack() as files:
        cluster_id = connection.call(rpc_pb2.StatusRequest()).header.cluster_id
        cluster = Keyspace(connection.call, "the cluster's history")
        current = cluster.status().current_revision  # this fails early for a missing role
        for warning in (*volume_warnings(selections, Keyring(cluster, tokens)), *token_warnings):
            say(warning)
        for number in (one.revision or 0 for one in (options.since, options.before, backup.target) if one):
            if number > current and _DATE.fullmatch(str(number)):
                say(
                    f"Warning: {number} is a revision, and the last one is {current}. Write a time as 2027-01-04 14:02."
                )
        if options.since and (options.since.unix_s or 0) > time.time():
            say("Warning: --since is in the future. A time is local unless it ends with UTC or an offset.")
        past = Past(options, selections, backup, directory, connection, cluster, cluster_id, survey, tokens, files)
        past.require_chosen_cluster()
        yield past


def _k3s_tokens(files: Iterable[str]) -> tuple[list[str], list[str]]:
    tokens, warnings = [secret_of(read_text(Path(file))) for file in files], []
    try:
        tokens.append(read_k3s().stored_secret())
    except (OSError, DqliteError) as error:
        warnings.append(f"Cannot read the token of this machine's k3s, which is needed to read Secrets: {error}")
    return [token for token in tokens if token and token.isprintable()], warnings
