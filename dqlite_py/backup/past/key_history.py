"""The past of a cluster's keys, for an undo: one merged history from the cluster and its backups, or one state."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.past.archived_history import Backups, Base, open_keyspace, read_versions, replay_history
from dqlite_py.backup.past.merged_history import MergedHistory, Span, Version, open_merged_history
from dqlite_py.backup.past.paged_history import Keyspace
from dqlite_py.backup.past.revision_times import Bound, TimeBounds
from dqlite_py.backup.past.thinned_history import Signature, Thinner
from dqlite_py.backup.restore import rewind
from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.etcd.kv.restore import read_history
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.pb.restore_pb2 import ReadHistoryRequest

_ENTRIES_PER_SNAPSHOT: Final = 5000  # its share of the progress bar
_HALF_MILLISECOND_S: Final = 0.0005  # --until includes its millisecond


class Sources(NamedTuple):
    """The places in which the user wants the past to be looked up."""

    backup: RestoreSource  # it has no path if the user named no source
    is_path: bool  # the user gave that source by its path, so a snapshot may be another cluster's
    find_destinations: Callable[[], Sequence[str]]  # called at most once, and only if the backups are needed
    is_destination_named: bool


class HistoryQuery(NamedTuple):
    """The part of a history that is needed."""

    prefixes: tuple[bytes, ...]  # none contains another
    since: Bound | None  # earlier changes may be omitted
    signature: Signature | None  # identifies the routine writes, which are then omitted from backups


class History(NamedTuple):
    """A history that has been read. It needs no further access to the cluster or the backups."""

    merged: MergedHistory
    gap: Span  # the history is complete after it; without a gap, this is an empty span at its start
    name: str  # of its sources, for messages
    retryable: SnapshotRefused | None = None  # a retry or a private key may add changes up to the gap
    snapshot_times: frozenset[float] = frozenset()  # of the snapshots in the destinations that were read


class State(NamedTuple):
    """The keys at one revision. In a backup, that is ``behind`` revisions before the one that it was saved at."""

    keyspace: Keyspace
    written: TimeBounds | None = None  # if it is in the cluster's history
    saved_unix_s: float = 0.0
    behind: int = 0


class StateUnavailable(SnapshotRefused):
    """Neither the cluster's history nor the backups that were read have a state."""

    FIELDS = ("reason", "snapshot_times")
    snapshot_times: frozenset[float]  # see ``History``


class PastReader:
    """Chooses among the sources. Its methods block, and raise SnapshotRefused or RestoreRefused.

    The results are valid until ``files`` is closed. ``say`` is called before a backup is unpacked.
    """

    def __init__(
        self, sources: Sources, cluster: Keyspace, cluster_id: int, files: ExitStack, say: Callable[[str], None]
    ) -> None:
        """Refuse a named directory that has only other clusters' backups, and a timeline that has none."""
        self._sources, self._cluster, self._files, self._say = sources, cluster, files, say
        self._backup = backup = sources.backup
        self._target = target = backup.target or RecoveryTarget()
        self._timeline = target.timeline or cluster_id
        self.is_snapshot = bool(backup.path) and not rewind.is_destination(backup.path)
        self.is_own = not self.is_snapshot and target.timeline in (None, cluster_id)
        is_named = backup.path or sources.is_destination_named
        if self.is_snapshot:
            say(f"Reading {backup.path}")
            own_ids = () if sources.is_path else (cluster_id,)
            self._snapshot = self._unpack(backup.path, replace(target, revision=None, own_ids=own_ids))
        elif (not self.is_own or (is_named and self._backups.has_others)) and not self._backups.readers:
            rewind.require_only_damage(self._backups.failures)
            raise SnapshotRefused(
                reason=f"found no snapshot of cluster {self._timeline:x}. To use another "
                "cluster's backups, pass --timeline with the id that `dqlite-py snapshot list` shows for it"
            )

    def read_history(self, query: HistoryQuery, progress_bar: Callable[[int, str], Any]) -> History:
        """Merge the sources. The end of a snapshot, or of another cluster's backups, takes the place of the present."""
        merged = self._files.enter_context(open_merged_history())
        loader = _Loader(merged, self._cluster, query, progress_bar)
        if self.is_snapshot:
            loader.add_snapshot(*self._snapshot)
            return History(merged, loader.add_present_state(), self._backup.path)
        if self.is_own:  # the live history comes first, because a compaction may remove it at any time
            live, names = loader.add_live(), [self._cluster.name]
            if live.first == 1 or (query.since and merged.times.first_revision(query.since) > live.first):
                return History(merged, merged.last_gap, self._cluster.name)
            names += loader.add_backups(backups := self._backups)
            if merged.discard_if_contradicted(live):
                backups.reject_fork(" or ".join(dict.fromkeys(one.location for one in backups.readers)))
                del names[1:]
            gap = merged.last_gap
        else:
            names = loader.add_backups(backups := self._backups)
            if not merged.states:
                raise backups.failures[0]
            gap = loader.add_present_state()
            if backups.failures or backups.has_unreadable:  # the end of that cluster's history is unknown
                gap = merged.last_gap
        retryable = next(filter(rewind.may_become_readable, backups.failures), None)
        return History(merged, gap, " and ".join(names), retryable, self._snapshot_times())

    def open_state(self) -> State:
        """Open the state that a snapshot file, ``--until`` or ``--revision`` selects. Call it before ``read_history``.

        By default, the cluster's history is preferred to its backups. Raises StateUnavailable if neither has it.
        """
        target, errors = self._target, []
        if self.is_snapshot:
            return _state_in(*self._snapshot, self._backup.path, target.revision)
        if not self._backup.path and target.timeline is None and (found := self._live_state()):
            return found
        for reader in self._backups.readers:
            try:
                view, origin = self._rebuild(reader.location, replace(target, timeline=reader.timeline.cluster_id))
            except SnapshotRefused as error:
                errors.append(error.reason)
                continue
            if self._backups.includes(origin):
                return _state_in(view, origin, reader.location, target.revision and min(target.revision, view.revision))
        for other in errors[1:]:
            self._backup.warn(other)
        reason = "this cluster's history and backups lack that state. `dqlite-py snapshot list` shows the backups"
        raise StateUnavailable(reason=errors[0] if errors else reason, snapshot_times=self._snapshot_times())

    @cached_property
    def _backups(self) -> Backups:
        locations = [self._backup.path] if self._backup.path else self._sources.find_destinations()
        return Backups(locations, self._timeline, self._backup)

    def _snapshot_times(self) -> frozenset[float]:
        return frozenset(one.origin.unix_time_s for each in self._backups.readers for one in each.timeline.snapshots)

    def _live_state(self) -> State | None:
        with open_merged_history() as history:
            _add_commit_times(history, self._cluster)
            revision = self._target.revision
            if self._target.unix_s is not None:
                then = history.times.current_at(self._target.unix_s + _HALF_MILLISECOND_S)
                revision = then and min(then, revision or then)
            if not revision or revision < self._cluster.status().compact_revision:
                return None
            return State(self._cluster.at(revision), history.times.of(revision))

    def _rebuild(self, location: str, target: RecoveryTarget) -> tuple[RevisionView, SnapshotOrigin]:
        """Open a recovery target. A revision at which no backup ends may be in the history of the next one."""
        self._files.close()  # only one backup is unpacked at a time
        self._say(f"Reading {location}")
        try:
            return self._unpack(location, target)
        except rewind.RevisionUnreachable as error:
            if not (target.revision and error.later_revision):
                raise
            view, origin = self._unpack(location, replace(target, revision=error.later_revision))
            if target.revision < view.compact_revision:
                raise
            return view, origin

    def _unpack(self, path: str, target: RecoveryTarget) -> tuple[RevisionView, SnapshotOrigin]:
        return self._files.enter_context(open_keyspace(replace(self._backup, path=path, target=target)))


def _state_in(view: RevisionView, origin: SnapshotOrigin, path: str, revision: int | None) -> State:
    keyspace = Keyspace(partial(read_history, view=view), path, revision or view.revision)
    return State(keyspace, None, origin.unix_time_s, view.revision - keyspace.revision)


class _Loader:
    """Copies the versions that a query needs into a merged history."""

    def __init__(
        self, history: MergedHistory, cluster: Keyspace, query: HistoryQuery, progress_bar: Callable[[int, str], Any]
    ) -> None:
        self._history, self._cluster, self._query, self._progress_bar = history, cluster, query, progress_bar
        self._thinner = Thinner(query.signature)
        self._live_from: int | None = None

    def add_snapshot(self, view: RevisionView, origin: SnapshotOrigin) -> None:
        self._history.times.add_sighting(view.revision, origin.unix_time_s)
        self._add_view(view, 0)
        self._history.add(self._thinner.drain())

    def add_present_state(self) -> Span:
        """Add the cluster's keys as a last state, whose revisions may be unrelated. Return the source's last gap."""
        gap = self._history.last_gap
        revision = max(self._history.states[-1].last + 2, self._cluster.status().current_revision)
        versions = self._scan(self._cluster, revision, all_versions=False)
        self._history.add((one._replace(revision=revision) for one in versions), Span(revision, revision))
        self._history.undated_revision = revision
        self._history.times.add_sighting(revision, time.time())
        return gap

    def add_live(self) -> Span:
        """Add the cluster's history with its times, and return its revisions."""
        cluster = self._cluster
        last = cluster.status().current_revision
        self._history.add(self._scan(cluster.at(last), last, all_versions=True), Span(last, last))
        states = Span(max(1, cluster.at(last).status().compact_revision), last)  # it may have advanced meanwhile
        self._history.add((), states)
        _add_commit_times(self._history, cluster)
        self._live_from = states.first
        return states

    def _scan(self, cluster: Keyspace, outlasted: int, *, all_versions: bool) -> Iterator[Version]:
        for prefix in self._query.prefixes:
            for one in cluster.scan(prefix, all_versions=all_versions):
                created = one.create_revision if one.version else 0
                yield Version(one.key, one.mod_revision, created, one.lease, one.value, outlasted)

    def add_backups(self, backups: Backups) -> list[str]:
        """Add each snapshot that has something new, with the archived changes after it. Return the sources' names."""
        bases = sorted(backups.bases(), key=lambda one: one.snapshot.origin.index)
        for snapshot, *_ in bases:
            if snapshot.has_trusted_time:
                self._history.times.add_sighting(snapshot.summary.revision, snapshot.origin.unix_time_s)
        since = self._history.times.first_revision(self._query.since) if self._query.since else 0
        earlier = [one for one in bases if one.snapshot.summary.revision < since]
        # Each location's archive is replayed from that location's own last snapshot before the period.
        queue = sorted({one.reader.location: one for one in earlier}.values(), key=bases.index) + bases[len(earlier) :]
        reached = -1
        with self._progress_bar(_work(queue), "Reading the backups") as bar:
            while queue:
                base = queue.pop(0)
                if base.end_index <= reached:
                    continue
                if (index := self._replay(base, bar.update)) is not None:
                    reached = max(reached, index)
                elif base in earlier:
                    queue[:0] = [one for one in earlier[: earlier.index(base)] if one.reader is base.reader][-1:]
        places = dict.fromkeys(one.reader.location for one in bases)
        return [f"the backups in {os.getcwd() if one == '.' else one}" for one in places]

    def _replay(self, base: Base, advance: Callable[[int], None]) -> int | None:
        """Return the log index that was reached; None if the snapshot is unusable."""
        index, revision = None, 0
        for stage in replay_history(base):
            self._add_view(stage.view, revision)
            self._history.times.add_commits(stage.commits)
            advance(_ENTRIES_PER_SNAPSHOT if index is None else stage.log_index - index)
            index, revision = stage.log_index, stage.view.revision
        self._history.add(self._thinner.drain())
        return index

    def _add_view(self, view: RevisionView, known_revision: int) -> None:
        # Where both have a revision, the cluster's history counts: a backup may be of a history that was abandoned.
        states = Span(max(1, view.compact_revision), min(view.revision, self._live_from or view.revision))
        if max(states.first, known_revision + 1) <= states.last:
            if known_revision < states.first:  # the view does not continue the versions that were read
                known_revision = 0
                self._history.add(self._thinner.drain())
            versions = read_versions(view, self._query.prefixes, states.last, known_revision)
            self._history.add(self._thinner.thin(versions), states)


def _add_commit_times(history: MergedHistory, cluster: Keyspace) -> None:
    """Add the times that the server's log has."""
    now_s, revision = time.time(), cluster.status().current_revision
    commits, index = [(1, 0.0)], 1
    while index and commits[-1][0] <= revision:
        page = cluster.read_page(ReadHistoryRequest(commits_from_log_index=index))
        commits += ((one.revision, one.unix_s) for one in page.commits)
        index = page.next_log_index
    history.times.add_commits(commits)
    # This machine's clock may be behind the cluster's.
    last_commit_s = next((unix_s for _, unix_s in reversed(commits) if unix_s), 0.0)
    history.times.present_unix_s = max(now_s, page.cluster_unix_s, last_commit_s)
    history.times.add_sighting(revision, max(now_s, *(unix_s for number, unix_s in commits if number <= revision)))


def _work(bases: Iterable[Base]) -> int:
    total, reached = 0, -1
    for base in bases:
        if (end := base.end_index) > reached:
            total, reached = total + _ENTRIES_PER_SNAPSHOT + end - base.snapshot.origin.index, end
    return total
