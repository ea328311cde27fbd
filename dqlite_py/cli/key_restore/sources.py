"""The choice of the state to restore: from the cluster's history, a snapshot, or the archive."""

from __future__ import annotations

import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from dqlite_py.backup import rewind
from dqlite_py.backup.inventory import BackupLister, ListedSnapshot
from dqlite_py.backup.key_history import open_keyspace, replay_history
from dqlite_py.backup.restore import RestoreSource
from dqlite_py.backup.storage import SnapshotRefused
from dqlite_py.backup.targets import RecoveryTarget, choose_timeline
from dqlite_py.backup.timeline_reader import TimelineReader
from dqlite_py.cli.key_restore.deletions import DeletionSearch
from dqlite_py.cli.key_restore.encryption import Keyring
from dqlite_py.cli.key_restore.keyspace import Keyspace, RestoreRefused
from dqlite_py.cli.key_restore.selection import Selection
from dqlite_py.kv.restore import read_history
from dqlite_py.status.formatting import format_duration, format_quantity, format_timestamp


class Source(NamedTuple):
    """The state to restore."""

    keyspace: Keyspace
    saved_unix_s: float | None = None  # the time of the backup's last revision; None for the cluster's history
    earlier_revision: int = 0  # the state before the previous deletion, if one is known

    def __str__(self) -> str:
        return f"revision {self.keyspace.revision} of {self.keyspace.name}"

    def describe_age(self) -> str:
        """Return how old the state is."""
        status = self.keyspace.status()
        behind = status.current_revision - self.keyspace.revision
        revisions = format_quantity(behind, "revision", "revisions")
        if self.saved_unix_s is None:
            return f"{revisions} and at least {format_duration(status.min_age_s)} old"
        age, saved = format_duration(max(0, time.time() - self.saved_unix_s)), format_timestamp(self.saved_unix_s)
        return f"at least {age} old ({revisions} before {saved})" if behind else f"{age} old ({saved})"


@dataclass(slots=True)
class SourceFinder:
    """Finds and opens the state to restore. Its temporary files last until ``resources`` is closed."""

    selection: Selection
    cluster: Keyspace
    cluster_id: int
    tokens: Sequence[str]
    resources: ExitStack
    show_progress: Callable[[str], None]

    def find(self, backup: RestoreSource, default_locations: Callable[[], Sequence[str]]) -> Source:
        """Return the requested state, or else the newest one from before the deletion.

        Without a path in ``backup``, the cluster's history is preferred to its backups in the default
        locations. Raises RestoreRefused or SnapshotRefused.
        """
        target, is_default = backup.target or RecoveryTarget(), not backup.path
        if is_default and target.unix_s is None and target.timeline is None:
            if target.revision and target.revision >= self.cluster.status().compact_revision:
                return self._require_selection(Source(self.cluster.at(target.revision)))
            if not target.revision and (found := self._before_deletion(Source(self.cluster))):
                return found
            if target.revision:  # it means another state in another cluster's backups
                backup = replace(backup, target=replace(target, timeline=self.cluster_id))
        if not is_default and not rewind.is_destination(backup.path):
            return self._from_file(backup, target)
        backups = [replace(backup, path=path) for path in default_locations()] if is_default else [backup]
        if target.unix_s is not None or target.revision:
            return self._require_selection(self._open_first(backups))
        candidates = (
            self._for_another_location().search_backups(one, target, is_default=is_default) for one in backups
        )
        if found := max(filter(None, candidates), key=lambda one: one.keyspace.revision, default=None):
            return found
        places = " or ".join(one.path for one in backups)
        places = f"the cluster's history or its backups in {places}" if is_default else places
        is_unscoped = self.selection.kind and not (self.selection.is_namespace or self.selection.namespace)
        hint = "pass --namespace if the object was not in 'default', " if is_unscoped else ""
        raise RestoreRefused(
            reason=f"found no state from before a deletion of {self.selection} in {places}. Check the name, {hint}or "
            "select a state with a snapshot file, --until, --revision or --timeline"
        )

    def _for_another_location(self) -> SourceFinder:
        """Return a finder that leaves the files of this one's results open."""
        return replace(self, resources=self.resources.enter_context(ExitStack()))

    def _open_first(self, backups: Sequence[RestoreSource]) -> Source:
        """Open the recovery target in the first location that has it."""
        for backup in backups[:-1]:
            try:
                return self._open_target(backup)
            except SnapshotRefused as error:
                backup.warn(error.reason)
        return self._open_target(backups[-1])

    def _open_target(self, backup: RestoreSource) -> Source:
        """Open a recovery target. A revision at which no backup ends may be in the history of the next one."""
        try:
            return self._open(backup)
        except rewind.RevisionUnreachable as error:
            target = backup.target
            if not (target and target.revision and error.later_revision):
                raise
            later = self._open(replace(backup, target=replace(target, revision=error.later_revision)))
            if target.revision < later.keyspace.status().compact_revision:
                raise
            return later._replace(keyspace=later.keyspace.at(target.revision))

    def _from_file(self, backup: RestoreSource, target: RecoveryTarget) -> Source:
        source = self._open(replace(backup, target=replace(target, revision=None)))
        if target.revision:
            source = source._replace(keyspace=source.keyspace.at(target.revision))
        elif earlier := self._before_deletion(source):
            has_selection = self._has_selection(source.keyspace)
            source = source._replace(earlier_revision=earlier.keyspace.revision) if has_selection else earlier
        return self._require_selection(source)

    def _open(self, backup: RestoreSource) -> Source:
        self.resources.close()  # only one backup of a location is unpacked at a time
        self.show_progress(f"Reading {backup.path}")
        view, origin = self.resources.enter_context(open_keyspace(backup))
        return Source(Keyspace(partial(read_history, view=view), backup.path, view.revision), origin.unix_time_s)

    def _before_deletion(self, source: Source) -> Source | None:
        search = DeletionSearch(self.selection)
        search.add_history(Keyring(source.keyspace, self.tokens))
        return self._rewound(source, search)

    def _rewound(self, source: Source, search: DeletionSearch) -> Source | None:
        """Return the state before the deletion that was found, if the history of ``source`` still has it."""
        revision = search.revision_before()
        keyspace = source.keyspace.at(revision)
        if revision < max(1, source.keyspace.status().compact_revision) or not self._has_selection(keyspace):
            return None
        earlier = keyspace.at(search.revision_before_cause(Keyring(keyspace, self.tokens)))
        keyspace = earlier if self._has_selection(earlier) else keyspace
        return Source(keyspace, source.saved_unix_s, search.revision_before_earlier(keyspace.revision))

    def search_backups(self, backup: RestoreSource, target: RecoveryTarget, *, is_default: bool) -> Source | None:
        """Search the snapshots, newest first, each with the archived changes that follow it."""
        inventory = BackupLister(backup.path, backup.identities).list()
        for unreadable in inventory.unreadable:
            backup.warn(unreadable.error.reason)
        if target.timeline is None and self.cluster_id in inventory.timelines:
            target = RecoveryTarget(timeline=self.cluster_id)
        if is_default and target.timeline not in inventory.timelines:
            return None  # another cluster's backups are used only on request
        timeline = choose_timeline(inventory, target)
        reader, last_index = TimelineReader(inventory, timeline, backup.identities, backup.warn), timeline.last_index
        for base in reversed(timeline.snapshots):
            known_failures = len(reader.failures)
            found = self._search_from(base, last_index, reader, backup)
            rewind.require_only_damage(reader.failures)
            if found:
                return found
            if len(reader.failures) == known_failures:
                last_index = base.origin.index
        return None

    def _search_from(
        self, base: ListedSnapshot, last_index: int, reader: TimelineReader, backup: RestoreSource
    ) -> Source | None:
        self.show_progress(f"Searching {base.file.name} and any changes after it")
        search, revisions = DeletionSearch(self.selection), array("q")
        for view, is_last in replay_history(reader, base, last_index, revisions):
            state = Keyring(Keyspace(partial(read_history, view=view), backup.path), self.tokens)
            search.add_history(state)
            if is_last:
                search.add_losses(state, self.cluster)
        if not (revision := search.revision_before()):
            return None
        if revision <= base.summary.revision:
            return self._rewound(self._open(replace(backup, path=base.file.path, target=None)), search)
        target = RecoveryTarget(revision=revisions[bisect_left(revisions, revision)], timeline=base.origin.cluster_id)
        return self._rewound(self._open(replace(backup, target=target)), search)

    def _has_selection(self, keyspace: Keyspace) -> bool:
        return self.selection.exists(Keyring(keyspace, self.tokens))

    def _require_selection(self, source: Source) -> Source:
        if not self._has_selection(source.keyspace):
            state = "is missing or already terminating" if self.selection.kind else "has no keys"
            raise RestoreRefused(reason=f"{self.selection} {state} at {source}. Check the name, or use another source")
        return source
