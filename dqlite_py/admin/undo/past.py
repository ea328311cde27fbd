"""The first stage of both commands: it connects to the cluster, and gets the past from ``backup/``."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.k3s.configuration import read_k3s, secret_of
from dqlite_py.admin.progress import progress_bar
from dqlite_py.admin.remote.endpoints import ServerTarget, parse_endpoints
from dqlite_py.admin.remote.survey import survey_cluster
from dqlite_py.admin.service_backups import service_backups
from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.changes import routine_signature
from dqlite_py.admin.undo.choice import Choice, choose_state, missing_in_state
from dqlite_py.admin.undo.command_lines import CommandLines
from dqlite_py.admin.undo.connection import ClusterConnection
from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.periods import describe_time
from dqlite_py.admin.undo.request import Output, Request
from dqlite_py.admin.undo.selection import Selection, outermost, selections_of
from dqlite_py.admin.undo.volumes import volume_warnings
from dqlite_py.backup.past.key_history import HistoryQuery, PastReader, State, StateUnavailable
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.backup.past.paged_history import Keyspace
from dqlite_py.backup.past.revision_times import Bound
from dqlite_py.errors import DqliteError
from dqlite_py.etcd.kubernetes import K3S_BOOTSTRAP_PREFIX, REGISTRY_PREFIX, SYSTEM_NAMESPACE_KEY
from dqlite_py.lib.text_files import read_text
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.status.findings import member_name
from dqlite_py.server.status.formatting import format_duration, format_quantity, format_timestamp

_DATE: Final = re.compile(r"1[6-9]\d{8}(\d{3})?|20\d\d[01]\d[0-3]\d(\d\d){0,3}")  # or a Unix time


@dataclass(slots=True)
class Past:
    """The input of the later stages. It has a state, a log, or both, and no access to the backups."""

    request: Request
    output: Output
    selections: Sequence[Selection]
    tokens: Sequence[str]
    targets: Sequence[ServerTarget]
    connection: ClusterConnection
    cluster: Keyspace
    is_own: bool  # the source is this cluster's past, and not a snapshot or another timeline
    state: Choice | None = None  # the selections in the state that a snapshot file, --until or --revision selects
    log: ChangeLog | None = None

    @property
    def since(self) -> Bound | None:
        """The start of the changes that matter. After a state, they are only reported."""
        if self.state:
            return Bound(self.request.until_unix_s, self.state.context.keyspace.revision + 1)
        return self.request.options.since

    def command_lines(self, log: ChangeLog) -> CommandLines:
        """Return the commands that the output may suggest."""
        return CommandLines(log.gap, self.request.common_words)

    def explain_gap(self, log: ChangeLog, period: Span) -> None:
        """Say so if the history of a period is incomplete, and name better archives."""
        if log.lacks(period):
            when = log.when(Span(first := log.gap.last, first))
            self.output.say(f"The history is complete only from revision {first}, written {when}.")
            self.name_other_archives(first, log.history.snapshot_times)

    def name_other_archives(self, revision: int, read_times: Collection[float]) -> None:
        """Name the members whose archives may have the changes that are missing here, up to a revision."""
        if not self.is_own:
            return
        view, say = survey_cluster(self.targets, self.request.tls, all_members=True), self.output.say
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
def open_past(request: Request, output: Output, *, wants_state: bool, keeps_all: bool = False) -> Iterator[Past]:
    """Connect, first of all warn of endangered volumes, and read the past. ``keeps_all`` includes routine writes.

    Without ``wants_state``, the result always has a log. Raises SnapshotRefused, CallRefused or RestoreRefused.
    """
    options, targets = request.options, parse_endpoints(request.endpoints, request.tls)
    selections, (tokens, token_warnings) = selections_of(options), _k3s_tokens(options.token_files)
    with closing(ClusterConnection(targets)) as connection, ExitStack() as files:
        cluster_id = connection.call(rpc_pb2.StatusRequest()).header.cluster_id
        cluster = Keyspace(connection.call, "the cluster's history")
        doubts = _period_warnings(request, cluster.status().current_revision)  # this fails early for a missing role
        for warning in (*volume_warnings(selections, Keyring(cluster, tokens)), *token_warnings, *doubts):
            output.say(warning)
        reader = PastReader(request.sources, cluster, cluster_id, files, output.say)
        past = Past(request, output, selections, tokens, targets, connection, cluster, reader.is_own)
        if wants_state and (request.has_target or (reader.is_snapshot and not options.has_period)):
            past.state = _read_state(past, reader)
        has_roots = any(one.kind for one in selections)
        if not request.has_target or (has_roots and reader.is_own):
            query = HistoryQuery(_prefixes(selections), past.since, None if keeps_all else routine_signature)
            past.log = ChangeLog(reader.read_history(query, progress_bar), tokens, has_roots=has_roots)
        yield past


def _read_state(past: Past, reader: PastReader) -> Choice:
    """A state that lacks every selection is refused here, because reading the history may take minutes."""
    try:
        state = reader.open_state()
    except StateUnavailable as error:
        revision = past.request.revision or past.cluster.status().compact_revision
        past.name_other_archives(revision + 1, error.snapshot_times)
        raise
    choice = choose_state(state.keyspace, past.selections, past.tokens)
    if choice.parts:
        past.output.print_line(f"Source: {choice.source_name}, {_describe_age(state)}")
    elif past.request.has_target:
        raise missing_in_state(choice)
    return choice


def _describe_age(state: State) -> str:
    if state.written:
        return f"written {describe_time(state.written)}"
    age, saved = format_duration(max(0, time.time() - state.saved_unix_s)), format_timestamp(state.saved_unix_s)
    if state.behind:
        age, saved = f"at least {age}", f"{format_quantity(state.behind, 'revision', 'revisions')} before {saved}"
    return f"{age} old ({saved})"


def _prefixes(selections: Sequence[Selection]) -> tuple[bytes, ...]:
    """Any object may be a dependency of a selected one, and k3s's bootstrap data has the keys of the Secrets."""
    context = (REGISTRY_PREFIX, K3S_BOOTSTRAP_PREFIX) if any(one.may_have_objects for one in selections) else ()
    return tuple(outermost([SYSTEM_NAMESPACE_KEY, *context, *(one.prefix for one in selections)]))


def _period_warnings(request: Request, current: int) -> Iterator[str]:
    since, before = request.options.since, request.options.before
    for number in (*(one.revision for one in (since, before) if one), request.revision or 0):
        if number > current and _DATE.fullmatch(str(number)):
            yield f"Warning: {number} is a revision, and the last one is {current}. Write a time as 2027-01-04 14:02."
    if since and (since.unix_s or 0) > time.time():
        yield "Warning: --since is in the future. A time is local unless it ends with UTC or an offset."


def _k3s_tokens(files: Iterable[str]) -> tuple[list[str], list[str]]:
    tokens, warnings = [secret_of(read_text(Path(file))) for file in files], []
    try:
        tokens.append(read_k3s().stored_secret())
    except (OSError, DqliteError) as error:
        warnings.append(f"Cannot read the token of this machine's k3s, which is needed to read Secrets: {error}")
    return [token for token in tokens if token and token.isprintable()], warnings
