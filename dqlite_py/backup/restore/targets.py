"""Resolution of a recovery target (a time or an etcd revision) to a cluster's backups and a log
index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import permutations
from typing import NamedTuple

from dqlite_py.backup.formats.history import UNKNOWN_MARK, HistoryMismatch, WriteChain, marks_differ
from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, RecoveryWindow, Timeline, format_time
from dqlite_py.backup.formats.segment_builder import COMMIT_TIME_PRECISION_S
from dqlite_py.backup.formats.segments import ArchivedEntry, ArchiveSegment, to_ms
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.restore.timeline_reader import SegmentPart, TimelineReader
from dqlite_py.backup.storage import s3
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.core import entries


@dataclass(frozen=True, slots=True)
class RecoveryTarget:
    """The point to restore to: a time, an etcd revision, or whichever comes first if both are set.

    If neither is set, it is the newest state in the backups.
    """

    unix_s: float | None = None
    revision: int | None = None  # of etcd's keys
    timeline: int | None = None  # a cluster id; required if the target is ambiguous, or another cluster's
    # If an existing cluster is recovered: its id, and then those that it had before.
    own_ids: tuple[int, ...] = field(default=(), compare=False, repr=False)

    @property
    def is_newest(self) -> bool:
        """Whether the target has neither a time nor a revision."""
        return self.unix_s is None and self.revision is None


class NewestUnreachable(SnapshotRefused):
    """Only an older state than the newest one can be restored."""

    FIELDS = ("reason", "problem", "until")
    problem: str  # the reason without its advice
    until: str  # the time of that state


# --- the timeline ---------------------------------------------------------------------------------
def choose_timeline(inventory: BackupInventory, target: RecoveryTarget) -> Timeline:
    """Return the timeline (the backups of one cluster id) from which to restore ``target``.

    Unless the target names one, it is the past of the cluster that is recovered, or else of the only cluster that
    has snapshots here. Raises SnapshotRefused if none fits, or if the choice is ambiguous.
    """
    timelines = sorted(inventory.timelines.values(), key=lambda one: one.backup_time_span().until_ms)
    location = inventory.location
    if not any(timeline.snapshots for timeline in timelines):
        if inventory.unreadable:
            raise inventory.unreadable[0].error
        raise SnapshotRefused(reason=f"no snapshots in {location}: check the name of the directory")
    if target.timeline is not None:
        if target.timeline not in inventory.timelines:
            raise SnapshotRefused(
                reason=f"{location} has no timeline {target.timeline:x}. It has {format_timelines(timelines)}"
            )
        return inventory.timelines[target.timeline]
    if target.own_ids:
        own = inventory.own_past(target.own_ids)
        if not any(one.snapshots for one in own.timelines.values()):
            raise own.unreadable[0].error if own.unreadable else foreign_backups_error(location, timelines, target)
        if target.is_newest and (current := own.timeline(target.own_ids[0])).snapshots:
            return current
        timelines = sorted(own.timelines.values(), key=lambda one: one.backup_time_span().until_ms)
        if target.unix_s is not None and not any(_was_running(one, target.unix_s) for one in timelines):
            others = [one for one in inventory.timelines.values() if _was_running(one, target.unix_s)]
            if others and not ends_before(timelines[-1], target.unix_s):
                raise foreign_backups_error(f"{location} at that time", others, target)
    elif inventory.has_several_clusters() and not is_one_succession(inventory):
        raise _several_clusters_error(location, timelines)
    return _timeline_at(location, timelines, target)


def _timeline_at(location: str, timelines: Sequence[Timeline], target: RecoveryTarget) -> Timeline:
    """Choose among the timelines of one cluster's past, which are ordered by their ends."""
    if len(timelines) == 1:
        return timelines[0]
    if target.unix_s is None:
        candidates = timelines[-1:] if supersedes(timelines[-1], timelines[:-1]) else timelines
        if target.revision is not None and len(candidates) == 1:
            rivals = [one for one in timelines[:-1] if _may_differ_at(one, timelines, target.revision)]
            candidates = [*rivals, *candidates]
    else:
        candidates = [one for one in timelines if _was_running(one, target.unix_s)]
        if not candidates:
            raise unrecoverable_time_error(location, timelines, target.unix_s, "no backup covers that time")
    if len(candidates) > 1:
        raise _several_clusters_error(location, candidates)
    return candidates[0]


def _several_clusters_error(location: str, timelines: Sequence[Timeline]) -> SnapshotRefused:
    """Each recovery begins a timeline, and an operator who takes its parent for the cluster gets old data."""
    described = []
    for timeline in timelines:
        names = sorted({printable(one.series.partition("-")[2]) for one in timeline.snapshots if one.origin.trigger})
        parent_id = timeline.parent_and_branch_index[0]
        facts = [f"of {' and '.join(names)}"] * bool(names) + [f"after a recovery from {parent_id:x}"] * bool(parent_id)
        described.append(" ".join([format_timelines([timeline]), *facts]))
    return SnapshotRefused(
        reason=f"{location} has backups of several clusters: {', '.join(described)}. "
        "Choose one with --timeline (for a server or the installer: --restore-timeline)"
    )


def foreign_backups_error(location: str, timelines: Iterable[Timeline], target: RecoveryTarget) -> SnapshotRefused:
    """Return the error for backups that are not the past of the cluster that is recovered."""
    return SnapshotRefused(
        reason=f"{location} is not the past of this cluster, {target.own_ids[0]:x}, but of "
        f"{format_timelines(timelines)}. To take that data nevertheless, name its id with --timeline (for a "
        "server: --restore-timeline)"
    )


def supersedes(newest: Timeline, others: Sequence[Timeline]) -> bool:
    """Return whether the cluster ``newest`` is the successor of all the clusters ``others``.

    A successor was created by a reset or restore, after the other clusters had ended. A cluster
    that started from scratch is never a successor. A server may have created it after losing its
    disk, and its empty backups must not hide the real data.
    """
    began_ms = newest.backup_time_span().from_ms + to_ms(COMMIT_TIME_PRECISION_S)
    return bool(newest.parent_and_branch_index[0]) and all(
        one.backup_time_span().until_ms <= began_ms for one in others
    )


def is_one_succession(inventory: BackupInventory) -> bool:
    """Return whether each timeline with snapshots comes from an earlier one, and began after all of those had ended.

    They need not form one line: a second rollback may return to the same parent as the first.
    """
    saved = (one for one in inventory.timelines.values() if one.snapshots)
    timelines = sorted(saved, key=lambda one: one.backup_time_span().until_ms)
    return all(
        one.parent_and_branch_index[0] in {earlier.cluster_id for earlier in timelines[:number]}
        and supersedes(one, timelines[:number])
        for number, one in enumerate(timelines[1:], 1)
    )


def _may_differ_at(timeline: Timeline, timelines: Sequence[Timeline], revision: int) -> bool:
    """Return whether a restore to the etcd ``revision`` could also mean an older cluster.

    ``timeline`` has the backups of that older cluster. The result is True if those backups can
    reach ``revision``, and also hold log entries that no later cluster inherited through a reset or
    restore.
    """
    branches = [
        one.parent_and_branch_index[1] for one in timelines if one.parent_and_branch_index[0] == timeline.cluster_id
    ]
    is_inherited = max(branches, default=0) >= timeline.last_index
    revisions = [snapshot.summary.revision for snapshot in timeline.snapshots]
    is_replayable = bool(timeline.segments) and any(number <= revision for number in revisions)
    return not is_inherited and (is_replayable or revision in revisions)


def ends_before(timeline: Timeline, unix_s: float) -> bool:
    """Return whether a time is later than all that a timeline's backups can restore."""
    return timeline.backup_time_span().until_ms < to_ms(unix_s) and not _was_running(timeline, unix_s)


def _was_running(timeline: Timeline, unix_s: float) -> bool:
    return timeline.backup_time_span().contains(unix_s) or _snapshot_of(timeline, unix_s) is not None


def format_timelines(timelines: Iterable[Timeline]) -> str:
    """Return the id and the period of each timeline, for a message."""
    return ", ".join(
        f"{timeline.cluster_id:x} ({' to '.join(map(format_time, timeline.backup_time_span()))})"
        for timeline in timelines
    )


def unrecoverable_time_error(
    location: str, timelines: Iterable[Timeline], unix_s: float | None, why: str
) -> SnapshotRefused:
    """Return the error for a time that the backups cannot restore.

    The message names the nearest times that can be restored. A ``unix_s`` of None means that the
    latest state was requested.
    """
    windows = [window for timeline in timelines for window in timeline.recovery_windows()]
    nearest = []
    before = [w for w in windows if unix_s is None or w.period.until_ms <= to_ms(unix_s)]
    if before:
        window = max(before, key=lambda w: w.period.until_ms)
        nearest.append(_point(window, window.period.until_ms))
    after = [w for w in windows if unix_s is not None and w.period.from_ms > to_ms(unix_s)]
    if after:
        window = min(after, key=lambda w: w.period.from_ms)
        nearest.append(_point(window, window.period.from_ms))
    wanted = "the latest state" if unix_s is None else format_time(to_ms(unix_s))
    advice = (
        f"Nearest recoverable: {' and '.join(nearest)}"
        if nearest
        else "`dqlite-py snapshot list` shows what is recoverable"
    )
    problem = f"cannot recover {wanted} from {location}: {why}"
    if unix_s is None and before:
        until = format_time(window.period.until_ms)
        advice += f". To give up the later writes, pass --until {until} (for a server: --restore-until {until})"
        return NewestUnreachable(reason=f"{problem}. {advice}", problem=problem, until=until)
    return SnapshotRefused(reason=f"{problem}. {advice}")


def _point(window: RecoveryWindow, unix_ms: int) -> str:
    origin = window.base_snapshot.origin
    if window.first_index == window.last_index and unix_ms == to_ms(origin.unix_time_s):
        return f"{format_time(unix_ms)} (the snapshot {window.base_snapshot.file.name})"
    return f"{format_time(unix_ms)} (timeline {origin.cluster_id:x})"


# --- the index ------------------------------------------------------------------------------------
class RecoveryPoint(NamedTuple):
    """A log index, and the backup file that shows which history it belongs to, if one does."""

    last_index: int
    segment: ArchiveSegment | None = None
    snapshot: ListedSnapshot | None = None


class _Cut(NamedTuple):
    """The last log index that had been committed at the time to restore to.

    It is derived from one file of archived log entries, ``segment``.
    """

    last: int
    segment: ArchiveSegment
    writes: Sequence[ArchivedEntry]  # without their data; any other entry only inherits the previous time


def point_at_time(reader: TimelineReader, unix_s: float, warn: Callable[[str], None]) -> RecoveryPoint:
    """Return the last log entry that was committed at a time.

    Raises SnapshotRefused if unknown.
    """
    timeline = reader.timeline
    covering = [s for s in timeline.segments if s.period and s.period.contains(unix_s)]
    cuts = [cut for segment in covering if (cut := _cut(reader, segment, unix_s)) is not None]
    if any(_conflicts(reader, one, other) for one, other in permutations(cuts, 2)):
        raise SnapshotRefused(
            reason=f"cannot recover {format_time(to_ms(unix_s))} from {reader.location}: the "
            "cluster's clock was set back and showed that time twice, or a data directory was replaced by "
            "an older copy. Choose another time, or use --revision"
        )
    best = max(cuts, key=lambda cut: cut.last, default=None)
    # A segment that could not be read may have contradicted the result.
    unread = set(covering) - {cut.segment for cut in cuts}
    if best is not None and all(s.first_index - 1 <= best.last <= s.last_index for s in unread):
        return RecoveryPoint(best.last, segment=best.segment)
    if (snapshot := _snapshot_of(timeline, unix_s)) is not None:
        return RecoveryPoint(snapshot.origin.index, snapshot=snapshot)
    if (index := _index_by_archive_times(reader, unix_s)) is not None:
        warn(
            "these changes were archived by an older version, without commit times. The result "
            "lacks earlier writes if no archiving server was up to date at that time; --revision "
            "is exact"
        )
        return RecoveryPoint(index)
    raise unrecoverable_time_error(reader.location, [timeline], unix_s, _why_uncovered(reader, unix_s))


def _cut(reader: TimelineReader, segment: ArchiveSegment, unix_s: float) -> _Cut | None:
    changes = reader.read_segment(segment)
    if changes is None:
        return None
    earlier = (c.log_index for c in changes if c.unix_s is None or to_ms(c.unix_s) <= to_ms(unix_s))
    times = [change._replace(data=None) for change in changes if change.data]
    return _Cut(max(earlier, default=segment.first_index - 1), segment, times)


def _conflicts(reader: TimelineReader, earlier: _Cut, later: _Cut) -> bool:
    """Return whether two cuts disagree. Times do not matter if both cuts end with the same write."""
    if _contradicts(earlier, later):
        first, second = (reader.mark_at(SegmentPart(cut.segment, cut.last)) for cut in (earlier, later))
        if first != second or first == UNKNOWN_MARK:
            return True
    return _diverges(reader, earlier, later)


def _contradicts(earlier: _Cut, later: _Cut) -> bool:
    """Return whether two files of archived log entries disagree about a commit time.

    The file ``earlier`` shows that some entry was still uncommitted at a certain time. The files
    disagree if ``later`` says that the same entry was committed well before that time.
    """
    end = earlier.segment.last_index
    if later.last <= end:
        return False
    assert earlier.segment.period is not None
    assert later.segment.period is not None
    nearest = []
    if later.segment.first_index <= end + 1:
        writes = [write for write in later.writes if write.log_index <= later.last]
        following = [write for write in writes if write.log_index > end]
        if not following and earlier.last == end:  # both have the same data, even if their marks are unknown
            return False
        nearest = following or writes[-1:]  # an empty entry has the time of the last write
    following_s = nearest[0].unix_s if nearest else None
    following_ms = later.segment.period.from_ms if following_s is None else to_ms(following_s)
    return following_ms < earlier.segment.period.until_ms - to_ms(COMMIT_TIME_PRECISION_S)


def _diverges(reader: TimelineReader, earlier: _Cut, later: _Cut) -> bool:
    """Return whether the history of ``later`` is known not to pass through the cut ``earlier``."""
    part = next(reader.walk_back(later.segment, earlier.last), None) if earlier.last <= later.last else None
    own = SegmentPart(earlier.segment, earlier.last)
    return part is not None and marks_differ(reader.mark_at(part), reader.mark_at(own))


def _snapshot_of(timeline: Timeline, unix_s: float) -> ListedSnapshot | None:
    """Return the snapshot that was taken at exactly this time, or None."""
    for snapshot in reversed(timeline.snapshots):
        origin = snapshot.origin
        if snapshot.has_trusted_time and to_ms(unix_s) in (to_ms(origin.unix_time_s), int(origin.unix_time_s) * 1000):
            return snapshot
    return None


def _index_by_archive_times(reader: TimelineReader, unix_s: float) -> int | None:
    """Return the log index to restore for a time, using archive files of the old format 1.

    Those files record when each entry was archived, but not when it was committed. The result is
    the last entry that any member had archived by ``unix_s``. If several members archived an entry,
    the earliest time counts, because a member may have been offline. Returns None if the archive
    ends before ``unix_s``.
    """
    old = [segment for segment in reader.timeline.segments if not segment.has_commit_times]
    known = [segment.last_index for segment in old if segment.written_unix_s <= unix_s]
    dated = (snapshot.origin for snapshot in reader.timeline.snapshots if snapshot.has_trusted_time)
    known += [origin.index for origin in dated if origin.unix_time_s <= unix_s]
    last = max(known, default=None)
    for segment in old:
        if last is not None and segment.first_index <= last + 1 <= segment.last_index:
            cut = _cut(reader, segment, unix_s)
            last = last if cut is None else max(last, cut.last)
    # The last entry of a segment was archived in the second before the time in its name.
    is_followed = last is not None and any(
        segment.first_index <= last + 1 <= segment.last_index
        or (segment.last_index == last and unix_s <= segment.written_unix_s)
        for segment in reader.timeline.segments
        if not segment.has_commit_times
    )
    if last is None or not is_followed:
        return None
    _require_one_history(reader, last, unix_s)
    return last


def _require_one_history(reader: TimelineReader, last: int, unix_s: float) -> None:
    """Raise SnapshotRefused if format 1 shows that the log was replaced between entry ``last`` and a time.

    The version that wrote it skipped the new log's entries until they had passed the archive's end.
    """
    old = [segment for segment in reader.timeline.segments if not segment.has_commit_times]
    ending = next((segment for segment in old if segment.last_index == last), None)
    following = next((segment for segment in old if segment.first_index == last + 1), None)
    if ending is None or following is None or unix_s <= ending.written_unix_s:
        return
    writes = WriteChain(ending.first_index - 1)
    try:
        for change in reader.read_log_entries(ending.first_index, following.last_index):
            writes.add(change.log_index, entries.decode(change.data or b""))
    except HistoryMismatch as error:
        raise SnapshotRefused(
            reason=f"cannot recover {format_time(to_ms(unix_s))} from {reader.location}: a data directory was replaced "
            f"by an older copy after {ending.name} was written. Choose an earlier time, or a snapshot file"
        ) from error


def _why_uncovered(reader: TimelineReader, unix_s: float) -> str:
    timeline = reader.timeline
    if reader.failures:
        return "a required backup file cannot be read"
    if not timeline.segments:
        return "it has only snapshots, and no archived changes (--snapshot-changes)"
    lifetime = timeline.backup_time_span()
    if to_ms(unix_s) < lifetime.from_ms:
        return "it has no snapshot from before that moment"
    if to_ms(unix_s) > lifetime.until_ms and s3.is_s3_url(reader.location):
        return (
            "the archive ends earlier. An idle cluster uploads nothing, so omit the time if nothing was written "
            "since; otherwise retry after the next upload"
        )
    if to_ms(unix_s) > lifetime.until_ms:
        return "the archive ends earlier; if `dqlite-py status` reports no problem, retry after the next upload"
    return "no changes were archived then, or their commit times are unknown"
