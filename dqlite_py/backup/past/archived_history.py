"""The history of etcd's keys in the backups of one cluster's past. Everything blocks, and raises SnapshotRefused."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Final, NamedTuple, cast

import apsw

from dqlite_py.backup.formats import scratch
from dqlite_py.backup.formats.inventory import BackupInventory, BackupLister, ListedSnapshot
from dqlite_py.backup.formats.segments import ArchivedEntry
from dqlite_py.backup.formats.snapshot_file import (
    SNAPSHOT_SUFFIX,
    SnapshotOrigin,
    SnapshotRefused,
    ignore_progress,
    open_immutable,
    read_summary,
)
from dqlite_py.backup.formats.snapshot_names import SnapshotName
from dqlite_py.backup.past.merged_history import Version
from dqlite_py.backup.restore import rewind
from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.replay import LogReplayer
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.timeline_reader import TimelineReader
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import ENCRYPTED_SUFFIX
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.replica.contract import SqlConnection

_MAX_STAGE_COMMITS: Final = 20_000
_MIN_SNAPSHOT_BYTES: Final = 512
_NO_SCRATCH_SPACE = "cannot write temporary files (TMPDIR selects their directory)"


class Base(NamedTuple):
    """A snapshot, and the log index up to which archived changes continue it."""

    snapshot: ListedSnapshot
    reader: TimelineReader
    end_index: int


class Backups:
    """A cluster's timeline, and those from which it was reset or restored, each up to the branch.

    Only the cluster's own snapshots name its parent. A location that cannot be listed is added to ``failures``.
    """

    def __init__(self, locations: Iterable[str], cluster_id: int, source: RestoreSource) -> None:
        self.failures: list[SnapshotRefused] = []
        self._source = source
        self._ends: dict[int, float] = {}  # the last log index that belongs to this past, by timeline
        self.readers: list[TimelineReader] = []  # for each location, the youngest timeline first
        self.has_others = self.has_unreadable = False
        for location in locations:
            try:
                inventory = BackupLister(location, source.identities).list()
            except SnapshotRefused as error:
                self._fail(error)
            else:
                self._add(inventory, cluster_id)

    def _add(self, inventory: BackupInventory, cluster_id: int) -> None:
        source = self._source
        for named in named_snapshots(inventory, source.warn):
            timeline = inventory.timeline(named.origin.cluster_id)
            inventory.timelines.setdefault(timeline.cluster_id, timeline).snapshots.append(named)
        self._ends |= (ancestry := inventory.ancestry(cluster_id))
        self.has_others |= any(one.origin.cluster_id not in ancestry for one in inventory.snapshots())
        for unreadable in inventory.own_past([cluster_id]).unreadable:
            self.has_unreadable = True
            source.warn(unreadable.error.reason)
        for timeline in (one for one in map(inventory.timeline, ancestry) if one.snapshots):
            self.readers.append(TimelineReader(inventory, timeline, source.identities, source.warn))

    def bases(self) -> Iterator[Base]:
        """Yield the snapshots of this past, except those of a timeline that a copy of a server has also written."""
        for reader in self.readers:
            reader.failures, timeline = self.failures, reader.timeline
            if reader.is_forked:
                self.reject_fork(reader.location)
                continue
            chains = timeline.segment_chains()
            for one in (one for one in timeline.snapshots if self.includes(one.origin)):
                ends = (chain.last_index for chain in chains if chain.continues_snapshot(one))
                yield Base(one, reader, int(min(self._ends[timeline.cluster_id], max(ends, default=one.origin.index))))

    def reject_fork(self, location: str) -> None:
        """Record that some backups may be those of a copy."""
        reason = (
            f"cannot use the backups in {location}: some have changes that the cluster never had, because a data "
            "directory was copied or replaced. Select a state with a snapshot file or --until"
        )
        self._fail(SnapshotRefused(reason=reason))

    def includes(self, origin: SnapshotOrigin) -> bool:
        """Return whether a state belongs to this past."""
        return origin.index <= self._ends.get(origin.cluster_id, -1)

    def _fail(self, error: SnapshotRefused) -> None:
        self.failures.append(error)
        self._source.warn(error.reason)


@contextmanager
def open_keyspace(source: RestoreSource) -> Iterator[tuple[RevisionView, SnapshotOrigin]]:
    """Unpack or rebuild the keyspace of a backup in a temporary file, and yield it with its origin."""
    if rewind.is_destination(source.path):
        target = source.target or RecoveryTarget()
        with (
            scratch.temporary_directory() as parent,
            rewind.rebuild_databases(
                source.path, target, source.identities, parent, ignore_progress, source.warn, is_keyspace_only=True
            ) as (origin, databases, _),
            _open_view(databases[0].path) as view,
        ):
            source.check_staleness(origin)
            yield view, origin
        return
    with source.open_snapshot(None) as snapshot:
        keyspace = snapshot.manifest.databases[0]
        with scratch.temporary_directory(size_bytes=keyspace.size_bytes) as directory:
            path = os.path.join(directory, "keyspace.sqlite")
            snapshot.extract(keyspace, path, durable=False)
            with _open_view(path) as view:
                yield view, snapshot.manifest.origin


class Stage(NamedTuple):
    """A state that a replay has reached."""

    view: RevisionView
    log_index: int
    commits: list[tuple[int, float | None]]  # for ``RevisionTimes.add_commits``, since the previous stage


def replay_history(base: Base) -> Iterator[Stage]:
    """Replay the archive from ``base`` to its end or to a gap, and yield states of the keyspace.

    The histories of these states together contain every change. Each is valid until the next is requested. If the
    snapshot is unusable or the archive does not fit it, its reader records a failure and the replay ends.
    """
    snapshot, reader, last_index = base
    reader.is_keyspace_only = True
    with storage.translate_os_errors(_NO_SCRATCH_SPACE), scratch.temporary_directory() as directory:
        state = rewind.replay_from_snapshot(reader, snapshot, snapshot.origin.index, None, directory, ignore_progress)
        if state is None:
            return
        commits: list[tuple[int, float | None]] = []
        with closing(reader.read_log_entries(snapshot.origin.first_replay_index, last_index)) as changes:
            try:
                for _ in _replay_in_stages(state, changes, commits):
                    with _open_view(state.sources[0].path) as view:
                        yield Stage(view, state.origin.index, commits)
                    commits[:] = [(state.revision, None)]
            except SnapshotRefused as error:
                reader.skip_unusable_file(snapshot, error)


def _replay_in_stages(
    state: LogReplayer, changes: Iterable[ArchivedEntry], commits: list[tuple[int, float | None]]
) -> Iterator[None]:
    """Pause at the start, before each compaction of revisions that are newer than the last pause, and at the end."""
    paused_revision = state.revision
    yield
    for change in changes:
        if metadata := state.keyspace_metadata(change):
            if metadata.compact_revision > paused_revision or len(commits) >= _MAX_STAGE_COMMITS:
                paused_revision = state.revision
                yield
            commits.append((metadata.revision, change.unix_s))
        state.apply(change)
    yield


def read_versions(
    view: RevisionView, prefixes: tuple[bytes, ...], last_revision: int, after_revision: int
) -> Iterator[Version]:
    """Yield the stored versions of the keys with these prefixes in a range of revisions, the oldest first."""
    rows = view.session.execute(
        "SELECT key, id, iif(version, create_revision, 0), lease, value FROM revisions WHERE id >= ? AND id < ?",
        tuple(map(store.first_row_id_after_revision, (after_revision, last_revision))),
    )
    for key, row_id, created, lease, value in rows:
        if key.startswith(prefixes):
            yield Version(key, row_id >> store.MAIN_REVISION_SHIFT, created, lease, value or b"", view.compact_revision)


def named_snapshots(inventory: BackupInventory, warn: Callable[[str], None]) -> Iterator[ListedSnapshot]:
    """Yield the snapshots whose file names the user has chosen. They are recognized by their content.

    The directory may have any other files, so ``warn`` is called only for those with a snapshot's ending.
    """
    for name, size_bytes in inventory.other_files:
        has_ending = name.removesuffix(ENCRYPTED_SUFFIX).endswith(SNAPSHOT_SUFFIX)
        if (has_ending or size_bytes >= _MIN_SNAPSHOT_BYTES) and not name.startswith("."):
            path = os.path.join(inventory.location, name)
            try:
                yield ListedSnapshot(SnapshotName(path, name, 0, size_bytes), read_summary(path))
            except SnapshotRefused as error:
                if has_ending:
                    warn(error.reason)


@contextmanager
def _open_view(path: str) -> Iterator[RevisionView]:
    try:
        with open_immutable(path) as connection:
            session = cast("SqlConnection", connection)
            revision = store.current_revision(session)
            compact_revision = store.get_meta(session, store.META_COMPACT_REVISION, store.NEVER_COMPACTED)
            yield RevisionView(session, store.UNBOUNDED_ID, revision, compact_revision)
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"cannot read the keys in the backup: {error}. Use another source") from error
