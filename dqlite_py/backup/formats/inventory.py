"""The inventory of a backup directory or bucket, and the times that it can restore.

Backups are grouped into timelines. A timeline is the history of one cluster id. A reset or a
restore begins a new timeline. Log indexes and revisions of different timelines are unrelated.
Nothing here needs a private key.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import combinations
from typing import NamedTuple

from dqlite_py.backup.formats import segments, snapshot_file, snapshot_names
from dqlite_py.backup.formats.history import UNKNOWN_MARK
from dqlite_py.backup.formats.segment_builder import COMMIT_TIME_PRECISION_S
from dqlite_py.backup.formats.segments import ArchiveSegment, TimePeriod, to_ms
from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin, SnapshotRefused, SnapshotSummary
from dqlite_py.backup.formats.snapshot_names import SnapshotName
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, AgeIdentities, KeyRequired
from dqlite_py.backup.storage.files import FileMissing


class ListedSnapshot(NamedTuple):
    """A snapshot file found in a backup destination, together with its successfully read metadata."""

    file: SnapshotName
    summary: SnapshotSummary

    @property
    def origin(self) -> SnapshotOrigin:
        """The cluster id, log position and time at which the snapshot was taken."""
        return self.summary.origin

    @property
    def series(self) -> str:
        """The NAME-MEMBER with which the file name begins."""
        return self.file.series.removesuffix(snapshot_names.cluster_suffix(self.origin.cluster_id))

    @property
    def has_trusted_time(self) -> bool:
        """Whether the snapshot is known to be the cluster's state at the snapshot's timestamp."""
        return self.origin.has_reliable_time and not self.origin.stale

    def recency_key(self, now_s: float) -> tuple[int, int, bool, float]:
        """Return a sort key that orders snapshots from the oldest to the newest.

        The Raft term and log index decide first, because they need no clock. If both are equal, the
        timestamp decides. A timestamp after ``now_s`` came from a wrong clock, so that snapshot
        counts as the older one.
        """
        origin = self.origin
        return origin.term, origin.index, origin.unix_time_s <= now_s, origin.unix_time_s


class UnreadableSnapshot(NamedTuple):
    """A file that has the name of a snapshot, but is damaged, foreign or unreachable."""

    file: SnapshotName
    error: SnapshotRefused

    @property
    def is_archived(self) -> bool:
        """Whether the file is only in a storage class that allows no reads."""
        return isinstance(self.error, storage.ObjectArchived)


@dataclass(slots=True)
class SegmentChain:
    """Archived segment files that together hold every log entry from ``first_index`` to
    ``last_index``.
    """

    first_index: int
    last_index: int
    segments: list[ArchiveSegment]

    @property
    def last_segment(self) -> ArchiveSegment:
        """The segment file with the chain's last log entry.

        If several end there, the one that covers the latest time.
        """
        ending = (segment for segment in self.segments if segment.last_index == self.last_index)
        return max(ending, key=segment_end_ms)

    def continues_snapshot(self, snapshot: ListedSnapshot) -> bool:
        """Return whether this chain of archived log entries continues ``snapshot`` without a gap."""
        origin = snapshot.origin
        return self.first_index <= origin.first_replay_index and origin.index <= self.last_index


class RecoveryWindow(NamedTuple):
    """A time period within which the backups can restore the cluster to any moment.

    A snapshot without archived changes gives a period of a single moment.
    """

    period: TimePeriod
    first_index: int
    last_index: int
    base_snapshot: ListedSnapshot  # the oldest snapshot that the window can be replayed from


@dataclass(slots=True)
class Timeline:
    """The backups of one cluster id."""

    cluster_id: int
    snapshots: list[ListedSnapshot] = field(default_factory=list)  # by index, then by time
    segments: list[ArchiveSegment] = field(default_factory=list)  # by first index
    # Snapshots of stopped members that end with entries which a later leader replaced.
    superseded: list[ListedSnapshot] = field(default_factory=list)

    @property
    def parent_and_branch_index(self) -> tuple[int, int]:
        """The id of the cluster that this one was reset or restored from, and the last log index
        inherited from it.

        Both are 0 if there is no such cluster.
        """
        origins = (snapshot.origin for snapshot in self.snapshots)
        return max(((o.parent_cluster_id, o.branch_index) for o in origins), default=(0, 0))

    @property
    def auto_restore_index(self) -> int:
        """The end of the parent's backups when ``--auto-restore`` created this cluster, or 0; see ``Catalog``."""
        return max((snapshot.origin.auto_restore_index for snapshot in self.snapshots), default=0)

    @property
    def last_index(self) -> int:
        """The highest log index in any backup file of this cluster, whether or not it is
        recoverable.
        """
        ends = [segment.last_index for segment in self.segments]
        return max(ends + [snapshot.origin.index for snapshot in self.snapshots], default=0)

    def recoverable_index(self) -> int:
        """Return the log index that a restore of the newest state reaches; 0 without a snapshot."""
        if not self.snapshots:
            return 0
        base = self.snapshots[-1]
        ends = (chain.last_index for chain in self.segment_chains() if chain.continues_snapshot(base))
        return max(ends, default=base.origin.index)

    def has_conflicting_logs(self) -> bool:
        """Return whether this cluster's backups come from two conflicting Raft logs.

        This happens when a data directory is replaced by an older copy. It is detected when one
        backup has a higher term but a lower log index than another, or when two have different
        history marks at one index. Neither is possible within one log.
        """
        marks = {(s.origin.index, s.origin.history_mark) for s in self.snapshots if not s.origin.unconfirmed_entries}
        for segment in self.segments:
            marks |= {(segment.first_index - 1, segment.previous_mark), (segment.last_index, segment.last_mark)}
        marked = [index for index, mark in marks if mark != UNKNOWN_MARK]
        ends = self._log_ends()
        return len(set(marked)) < len(marked) or (bool(ends) and max(ends)[1] < max(term for _, term in ends))

    def set_aside_superseded(self) -> None:
        """Move to ``superseded`` each snapshot whose unconfirmed entries a later term has replaced."""
        for snapshot in [one for one in self.snapshots if one.origin.unconfirmed_entries]:
            if any(index <= snapshot.origin.index and term > snapshot.origin.term for index, term in self._log_ends()):
                self.snapshots.remove(snapshot)
                self.superseded.append(snapshot)

    def _log_ends(self) -> list[tuple[int, int]]:
        """Return the index and the term of each backup's last entry."""
        ends = [(snapshot.origin.index, snapshot.origin.term) for snapshot in self.snapshots]
        return ends + [(segment.last_index, segment.last_term) for segment in self.segments if segment.last_term]

    def out_of_order_snapshot(self) -> ListedSnapshot | None:
        """Return a snapshot whose timestamp contradicts its log index, or None.

        Such a snapshot is the newest backup by its timestamp, although another backup has a higher
        log index.
        """
        last = self.last_index
        # Archived changes that continue a snapshot prove that it is of the same history.
        newest = [chain for chain in self.segment_chains() if chain.last_index == last]
        dated = [s for s in self.snapshots if s.has_trusted_time and not any(c.continues_snapshot(s) for c in newest)]
        ends_ms = [segment_end_ms(segment) for segment in self.segments if segment.last_index == last]
        ends_ms += [to_ms(s.origin.unix_time_s) for s in self.snapshots if s.origin.index == last]
        limit_s = max(ends_ms, default=0) / 1000 + COMMIT_TIME_PRECISION_S
        return next((snapshot for snapshot in dated if snapshot.origin.unix_time_s > limit_s), None)

    def backup_time_span(self) -> TimePeriod:
        """Return the period from the earliest to the latest time in this cluster's backups."""
        times = [moment for segment in self.segments for moment in segment.period or ()]
        times += [segment_end_ms(segment) for segment in self.segments if not segment.has_commit_times]
        times += [to_ms(s.origin.unix_time_s) for s in self.snapshots if s.has_trusted_time]
        # The remaining times are a last resort: a clock may have been wrong, and a stale snapshot
        # may have been taken long after its cluster ended.
        times = times or [to_ms(snapshot.origin.unix_time_s) for snapshot in self.snapshots]
        times = times or [segment_end_ms(segment) for segment in self.segments]
        return TimePeriod(min(times), max(times))

    def segment_chains(self) -> list[SegmentChain]:
        """Group the archived segment files into chains of consecutive log entries, and return the
        chains in log order.
        """
        chains: list[SegmentChain] = []
        for segment in self.segments:
            if not chains or segment.first_index > chains[-1].last_index + 1:
                chains.append(SegmentChain(segment.first_index, segment.last_index, []))
            chains[-1].segments.append(segment)
            chains[-1].last_index = max(chains[-1].last_index, segment.last_index)
        return chains

    def lacks_base_snapshot(self) -> bool:
        """Return whether a new snapshot is needed to make the newest archived entries usable.

        A restore replays archived log entries on top of a snapshot. That requires a snapshot from
        which the entries continue without a gap.
        """
        return self.oldest_base_snapshot() is None

    def oldest_base_snapshot(self) -> ListedSnapshot | None:
        """Return the oldest snapshot that no gap separates from the newest archived entries."""
        chains = self.segment_chains()
        first = chains[-1].first_index if chains else 0
        return next((snapshot for snapshot in self.snapshots if snapshot.origin.first_replay_index >= first), None)

    def recovery_windows(self) -> list[RecoveryWindow]:
        """Return the time periods to which this cluster can be restored, in log order.

        Only file names and snapshot metadata are used.
        """
        windows: list[RecoveryWindow] = []
        for chain in self.segment_chains():
            base = next(filter(chain.continues_snapshot, self.snapshots), None)
            if base is not None:
                windows += _windows_of(chain, base)
        for repeated in _repeated_periods(self.segments):
            windows = [part for window in windows for part in _without(window, repeated)]
        for snapshot in (snapshot for snapshot in self.snapshots if snapshot.has_trusted_time):
            origin, moment = snapshot.origin, to_ms(snapshot.origin.unix_time_s)
            # A window that goes on past the snapshot's index, but ends before its time, is of another history.
            if not any(
                w.first_index <= origin.index <= w.last_index
                and (origin.index == w.last_index or moment <= w.period.until_ms)
                for w in windows
            ):
                windows.append(RecoveryWindow(TimePeriod(moment, moment), origin.index, origin.index, snapshot))
        return sorted(windows, key=lambda window: (window.first_index, window.period))


def segment_end_ms(segment: ArchiveSegment) -> int:
    """Return the latest time that an archived segment file covers, in Unix milliseconds.

    If the segment covers no time period, return the time at which it was written.
    """
    return segment.period.until_ms if segment.period else segment.written_unix_s * 1000


def _windows_of(chain: SegmentChain, base: ListedSnapshot) -> list[RecoveryWindow]:
    windows: list[RecoveryWindow] = []
    for period, first, last in _periods_after(chain.segments, base.origin):
        previous = windows[-1] if windows else None
        if previous and previous.period.from_ms <= period.from_ms <= previous.period.until_ms:
            merged = TimePeriod(previous.period.from_ms, max(previous.period.until_ms, period.until_ms))
            windows[-1] = previous._replace(period=merged, last_index=max(previous.last_index, last))
        else:
            windows.append(RecoveryWindow(period, first, last, base))
    return windows


def _repeated_periods(ordered: Sequence[ArchiveSegment]) -> list[TimePeriod]:
    """Return the times that occurred twice, because the cluster's clock was set back."""
    repeated: list[TimePeriod] = []
    runs: dict[str, list[TimePeriod]] = defaultdict(list)  # by member, a new run at each step back
    last_index: dict[str, int] = {}
    for segment in ordered:
        if (period := segment.period) is None:
            continue
        own = runs[segment.member_name]
        follows = last_index.get(segment.member_name, 0) < segment.first_index
        if own and not (follows and period.from_ms < own[-1].until_ms - to_ms(COMMIT_TIME_PRECISION_S)):
            own[-1] = TimePeriod(own[-1].from_ms, max(own[-1].until_ms, period.until_ms))
        else:
            own.append(period)
        last_index[segment.member_name] = max(segment.last_index, last_index.get(segment.member_name, 0))
    for own in runs.values():
        for earlier, later in combinations(own, 2):
            overlap = TimePeriod(max(earlier[0], later[0]), min(earlier[1], later[1]))
            repeated += [overlap] if overlap.from_ms <= overlap.until_ms else []
    return repeated


def _without(window: RecoveryWindow, removed: TimePeriod) -> list[RecoveryWindow]:
    from_ms, until_ms = window.period
    parts = (
        TimePeriod(from_ms, min(until_ms, removed.from_ms - 1)),
        TimePeriod(max(from_ms, removed.until_ms + 1), until_ms),
    )
    return [window._replace(period=part) for part in parts if part.from_ms <= part.until_ms]


def _periods_after(chain: Sequence[ArchiveSegment], base: SnapshotOrigin) -> list[tuple[TimePeriod, int, int]]:
    """Return the time periods that are recoverable by replaying the segments ``chain`` on the
    snapshot ``base``.

    Each item has a period and its first and last log index. The items are sorted by time.
    """
    base_ms = to_ms(base.unix_time_s)
    periods = []
    for segment in chain:
        period = segment.period
        if not segment.has_commit_times:  # its last entry is at most a second older than its name
            period = TimePeriod(base_ms, (segment.written_unix_s - 1) * 1000)
        if period is None or segment.last_index < base.index:
            continue
        if segment.first_index <= base.index:  # the beginning of the period precedes the base
            if not base.has_reliable_time:
                continue
            period = TimePeriod(max(period.from_ms, base_ms), period.until_ms)
        if period.from_ms <= period.until_ms:
            periods.append((period, max(base.index, segment.first_index - 1), segment.last_index))
    return sorted(periods)


@dataclass(frozen=True, slots=True)
class BackupInventory:
    """The backups that one listing of a destination found, grouped by timeline (the history of one
    cluster id).
    """

    location: str
    timelines: dict[int, Timeline]
    unreadable: list[UnreadableSnapshot]
    other_files: list[tuple[str, int]]  # names and sizes

    def timeline(self, cluster_id: int) -> Timeline:
        """Return the backups of a cluster; an empty timeline if it has none."""
        return self.timelines.get(cluster_id) or Timeline(cluster_id)

    def is_forked(self, cluster_id: int) -> bool:
        """Return whether a cluster is known to have diverged from the history archived here."""
        is_marked = any(name == fork_marker_name(cluster_id) for name, _ in self.other_files)
        return is_marked or self.timeline(cluster_id).has_conflicting_logs()

    def unreadable_of(self, cluster_id: int) -> list[UnreadableSnapshot]:
        """Return the unreadable snapshots, except those whose names show that they are another cluster's."""
        own_ids = {0, cluster_id, *(one.file.cluster_id for one in self.timeline(cluster_id).snapshots)}
        return [one for one in self.unreadable if one.file.cluster_id in own_ids]

    def ancestry(self, cluster_id: int) -> dict[int, float]:
        """Return the ids of a cluster, its parent and so on, each with the last index that was inherited."""
        line = {cluster_id: math.inf}
        while (branch := self.timeline(cluster_id).parent_and_branch_index)[0] not in (0, *line):
            cluster_id, line[branch[0]] = branch
        return line

    def own_past(self, own_ids: Iterable[int]) -> BackupInventory:
        """Return only the backups of a cluster that has had these ids, and those of their ancestors up to each branch.

        Whatever an ancestor did later is not the past of this cluster, which may be its copy.
        """
        limits: dict[int, float] = {}
        for cluster_id, index in (item for one in own_ids for item in self.ancestry(one).items()):
            limits[cluster_id] = max(index, limits.get(cluster_id, 0))
        timelines = {}
        for cluster_id, limit in limits.items():
            whole = self.timeline(cluster_id)
            snapshots = [one for one in whole.snapshots if one.origin.index <= limit]
            segments = [one for one in whole.segments if one.last_index <= limit]
            if snapshots or segments:
                timelines[cluster_id] = replace(whole, snapshots=snapshots, segments=segments)
        own = {one.file for cluster_id in limits for one in self.unreadable_of(cluster_id)}
        return replace(self, timelines=timelines, unreadable=[one for one in self.unreadable if one.file in own])

    def highest_related_revision(self, cluster_id: int) -> int:
        """Return the highest revision in a snapshot of another timeline that shares an ancestor with this one, or 0."""
        line = self.ancestry(cluster_id).keys()
        related = (one for key, one in self.timelines.items() if key != cluster_id and line & self.ancestry(key).keys())
        return max((snapshot.summary.revision for one in related for snapshot in one.snapshots), default=0)

    def has_several_clusters(self) -> bool:
        """Return whether the snapshots are not all of one timeline and its ancestors."""
        ids = {one.cluster_id for one in self.timelines.values() if one.snapshots}
        return bool(ids) and not any(ids <= self.ancestry(one).keys() for one in ids)

    def snapshots(self) -> Iterator[ListedSnapshot]:
        """Yield the readable snapshots of all timelines."""
        for timeline in self.timelines.values():
            yield from timeline.snapshots
            yield from timeline.superseded


class BackupLister:
    """Lists the backups in one directory or bucket, and caches each file's metadata for later
    listings.

    Backup files never change, so cached metadata is valid for as long as a file with the same name
    and size is listed. Threads may share a lister, because its cache is only ever replaced as a whole.
    """

    def __init__(self, location: str, identities: AgeIdentities = NO_IDENTITIES) -> None:
        """Prepare to list the backups at ``location``.

        The private keys ``identities`` are used only for encrypted snapshots whose plaintext
        metadata file is missing.
        """
        self.location = location
        self._identities = identities
        self._cache: dict[tuple[str, int], ArchiveSegment | ListedSnapshot | UnreadableSnapshot] = {}

    def list(self, tick: snapshot_file.Tick = snapshot_file.ignore_progress) -> BackupInventory:
        """List the backups that are now in the directory or bucket.

        Blocks, and calls ``tick`` for each file. Raises SnapshotRefused if the listing fails.
        """
        return self.describe(storage.list_files(self.location), tick)

    def forget(self, names: Collection[str]) -> None:
        """Discard the cached metadata of files that have changed."""
        self._cache = {file: item for file, item in self._cache.items() if file[0] not in names}

    def describe(
        self, files: Iterable[tuple[str, int]], tick: snapshot_file.Tick, *, retries_unreadable: bool = True
    ) -> BackupInventory:
        """Return the backups among the files of a listing, which are given by name and size. Blocks."""
        cache: dict[tuple[str, int], ArchiveSegment | ListedSnapshot | UnreadableSnapshot] = {}
        other_files = []
        for file in files:
            tick()
            item = self._cache.get(file)
            if retries_unreadable and isinstance(item, UnreadableSnapshot) and not item.is_archived:
                item = None
            if item := item or segments.parse_name(*file) or self._snapshot(*file):
                cache[file] = item
            else:
                other_files.append(file)
        self._cache = cache
        unreadable = [item for item in cache.values() if isinstance(item, UnreadableSnapshot)]
        readable = (item for item in cache.values() if not isinstance(item, UnreadableSnapshot))
        return BackupInventory(self.location, _timelines(readable), unreadable, other_files)

    def _snapshot(self, name: str, size_bytes: int) -> ListedSnapshot | UnreadableSnapshot | None:
        file = snapshot_names.parse_name(self.location, name, size_bytes)
        if file is None:
            return None
        try:
            return ListedSnapshot(file, self._describe(file.path))
        except FileMissing:  # deleted since it was listed
            return None
        except SnapshotRefused as error:
            return UnreadableSnapshot(file, error)

    def _describe(self, path: str) -> SnapshotSummary:
        try:
            return snapshot_file.read_summary(path)
        except KeyRequired:
            if not self._identities:
                raise
        manifest = snapshot_file.read_encrypted_manifest(path, self._identities)
        return SnapshotSummary(manifest.origin, manifest.revision, (), is_encrypted=True)


def _timelines(items: Iterable[ArchiveSegment | ListedSnapshot]) -> dict[int, Timeline]:
    snapshots, changes = defaultdict(list), defaultdict(list)
    for item in items:
        if isinstance(item, ArchiveSegment):
            changes[item.cluster_id].append(item)
        else:
            snapshots[item.origin.cluster_id].append(item)
    timelines = {
        cluster_id: Timeline(
            cluster_id,
            sorted(snapshots[cluster_id], key=lambda s: (s.origin.index, s.origin.unix_time_s)),
            sorted(changes[cluster_id]),
        )
        for cluster_id in sorted(snapshots.keys() | changes.keys())
    }
    for timeline in timelines.values():
        timeline.set_aside_superseded()
    return timelines


def fork_marker_name(cluster_id: int) -> str:
    """Return the name of the marker file which says that a cluster has diverged from its archived
    history.
    """
    return f"{cluster_id:x}.forked"


def format_time(unix_ms: int) -> str:
    """Return a time in UTC, in a form that ``--until`` accepts."""
    moment = datetime.fromtimestamp(unix_ms // 1000, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{unix_ms % 1000:03}Z"
