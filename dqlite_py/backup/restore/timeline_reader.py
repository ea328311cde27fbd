"""Reading of one cluster's archived log entries, with a fallback to other files if one is unusable."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.history import UNKNOWN_MARK, HistoryMismatch, mark_of, marks_differ
from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, Timeline, segment_end_ms
from dqlite_py.backup.formats.segments import ArchivedEntry, ArchiveSegment
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.storage.encryption import AgeIdentities
from dqlite_py.lib.loop.daemon_thread import start_daemon_thread

# A bucket's latency would dominate the time for many small segments, so some are read ahead.
_READ_AHEAD_FILES: Final = 8
_READ_AHEAD_BYTES: Final = 16 << 20


class SegmentPart(NamedTuple):
    """A segment up to an index. Its later entries are not needed, and may be of another history."""

    segment: ArchiveSegment
    last_index: int


class TimelineReader:
    """Reads the archived log entries of one cluster from its segment files. All methods block.

    An unreadable file is removed from ``timeline``, the list of that cluster's backups, and its
    error is added to ``failures``.
    """

    def __init__(
        self, inventory: BackupInventory, timeline: Timeline, identities: AgeIdentities, warn: Callable[[str], None]
    ) -> None:
        self.location = inventory.location
        self.is_forked = inventory.is_forked(timeline.cluster_id)  # known to have several histories
        self.identities = identities
        self.revision_elsewhere = inventory.highest_related_revision(timeline.cluster_id)
        self.timeline = Timeline(timeline.cluster_id, timeline.snapshots[:], timeline.segments[:])
        self.failures: list[SnapshotRefused] = []
        self.verified_segments: set[str] = set()  # the names of those read without a failure
        # If set, only the history that leads to this segment is read.
        self.target_segment: ArchiveSegment | None = None
        self.warn = warn
        self.is_keyspace_only = False  # set by a caller that needs no SQL database

    def skip_unusable_file(self, file: ArchiveSegment | ListedSnapshot, error: SnapshotRefused) -> None:
        """Stop using a backup file that is unusable, and warn about it. The file is not deleted."""
        if isinstance(file, ArchiveSegment):
            self.timeline.segments.remove(file)
        else:
            self.timeline.snapshots.remove(file)
        self.failures.append(error)
        self.warn(error.reason)

    def read_segment(self, segment: ArchiveSegment) -> list[ArchivedEntry] | None:
        """Return the log entries of one segment file; None if the file is unusable and is skipped
        from now on.
        """
        if segment.first_index > segment.last_index:
            return []  # its name has all information, and its writer may have replaced it
        if segment not in self.timeline.segments:
            return None
        try:
            return segments.read_segment(self.location, segment, self.identities)
        except SnapshotRefused as error:
            self.skip_unusable_file(segment, error)
            return None

    # --- forwards -----------------------------------------------------------------------------
    def reaches(self, first: int, last: int) -> bool:
        """Return whether the segments have every entry from index ``first`` to ``last``."""
        parts = self._parts(first, last)
        return bool(parts) and parts[-1].last_index == last

    def read_log_entries(self, first: int, last: int) -> Generator[ArchivedEntry, None, None]:
        """Yield the archived log entries from index ``first`` to ``last``, stopping at any gap.

        Raises HistoryMismatch at a segment that does not continue the entries before it.
        """
        mark = UNKNOWN_MARK
        while first <= last and (wanted := self._parts(first, last)):
            with closing(self._read_ahead(wanted)) as results:
                for (segment, end), result in results:
                    try:
                        changes = result.result()
                    except SnapshotRefused as error:  # another member may have a copy
                        self.skip_unusable_file(segment, error)
                        break
                    self.verified_segments.add(segment.name)
                    if marks_differ(mark, _mark_in(segment, changes, first - 1)):
                        raise HistoryMismatch(reason=f"{segment.name} does not continue entry {first - 1}")
                    yield from changes[first - segment.first_index : end + 1 - segment.first_index]
                    first, mark = end + 1, _mark_in(segment, changes, end, mark)
                    del changes, result  # before the next segment is loaded

    def _parts(self, first: int, last: int) -> list[SegmentPart]:
        """Return the segments to read for these entries, in order. They end before any gap."""
        if self.target_segment is None:
            return _cover(self.timeline.segments, first, last)
        if self.target_segment not in self.timeline.segments:  # it has become unreadable
            return []
        parts = []
        for part in self.walk_back(self.target_segment, last):
            if part.segment.first_index <= part.last_index:
                parts.append(part)
            if part.segment.first_index <= first:
                return parts[::-1]
        return []

    def _read_ahead(
        self, wanted: Sequence[SegmentPart]
    ) -> Generator[tuple[SegmentPart, Future[list[ArchivedEntry]]], None, None]:
        pending: deque[tuple[SegmentPart, Future[list[ArchivedEntry]]]] = deque()
        for part in wanted:
            while pending and (
                len(pending) >= _READ_AHEAD_FILES
                or part.segment.size_bytes + sum(p.segment.size_bytes for p, _ in pending) > _READ_AHEAD_BYTES
            ):
                yield pending.popleft()
            read = partial(segments.read_segment, self.location, part.segment, self.identities)
            pending.append((part, start_daemon_thread(read, "backup-read-ahead")))
        while pending:
            yield pending.popleft()

    # --- backwards ----------------------------------------------------------------------------
    def history_before(self, index: int) -> Iterator[SegmentPart]:
        """Yield the segments that lead up to ``index`` in the history that is read, the newest first."""
        if self.target_segment is not None:
            return self.walk_back(self.target_segment, index)
        available = self.timeline.segments
        nearest = _cover(available, index + 1, index + 1) or _cover(available, index, index)
        return self.walk_back(nearest[0].segment, index) if nearest else iter(())

    def walk_back(self, start: ArchiveSegment, index: int) -> Iterator[SegmentPart]:
        """Yield the history of ``start`` up to ``index``, from the newest segment back to any gap.

        The first part has no entries if its segment begins right after ``index``.
        """
        by_last_index = defaultdict(list)
        for one in self.timeline.segments:
            if one.first_index <= one.last_index:
                by_last_index[one.last_index].append(one)
        segment: ArchiveSegment | None = start
        while segment is not None:
            if segment.first_index - 1 <= index:
                yield SegmentPart(segment, index)
                index = segment.first_index - 1
            segment = self._predecessor(segment, by_last_index[segment.first_index - 1])

    def mark_at(self, part: SegmentPart) -> int:
        """Return the history mark at the end of ``part``. The file is read if its name lacks the mark."""
        segment, index = part
        if index == segment.last_index and segment.last_mark:
            return segment.last_mark
        changes = self.read_segment(segment) if segment.first_index <= index else []
        return UNKNOWN_MARK if changes is None else _mark_in(segment, changes, index)

    def _predecessor(self, segment: ArchiveSegment, adjacent: Sequence[ArchiveSegment]) -> ArchiveSegment | None:
        """Return a segment with the entry that ``segment`` continues, preferably an ``adjacent`` one.

        If the marks are absent or do not decide, the segment that is nearest in time wins.
        In a forked timeline, its period must also lead to that of ``segment`` without a break.
        """
        index, mark = segment.first_index - 1, segment.previous_mark
        began_ms = segment.period.from_ms if segment.period else segment_end_ms(segment)

        def distance(candidate: ArchiveSegment) -> tuple[bool, int]:
            return not mark or candidate.last_mark != mark, abs(segment_end_ms(candidate) - began_ms)

        overlapping = (s for s in self.timeline.segments if s.first_index <= index < s.last_index)
        for candidates in adjacent, overlapping:
            for candidate in sorted(candidates, key=distance):
                failure_count = len(self.failures)
                other_mark = mark and self.mark_at(SegmentPart(candidate, index))
                is_doubtful = self.is_forked and not other_mark
                is_foreign = marks_differ(mark, other_mark) or (is_doubtful and not self._adjoins(candidate, segment))
                if not is_foreign and len(self.failures) == failure_count:
                    return candidate
        return None

    def _adjoins(self, earlier: ArchiveSegment, later: ArchiveSegment) -> bool:
        """Return whether the periods of two segments meet, directly or through idle periods."""
        if earlier.period is None or later.period is None:
            return True
        until_ms = earlier.period.until_ms
        available, first = self.timeline.segments, later.first_index
        idle = available[bisect_left(available, (first, first - 1)) : bisect_left(available, (first, first))]
        for period in sorted(segment.period for segment in idle if segment.period):
            if period.from_ms <= until_ms:
                until_ms = max(until_ms, period.until_ms)
        return earlier.period.from_ms <= later.period.from_ms <= until_ms


def _mark_in(segment: ArchiveSegment, changes: Sequence[ArchivedEntry], index: int, earlier: int = UNKNOWN_MARK) -> int:
    """Return the history mark at ``index``. ``earlier`` is the mark before the segment, if its name lacks it."""
    data = next((change.data for change in reversed(changes[: index + 1 - segment.first_index]) if change.data), None)
    return mark_of(data) if data else segment.previous_mark or earlier


def _cover(available: Sequence[ArchiveSegment], first: int, last: int) -> list[SegmentPart]:
    """Choose as few segment files as possible that hold the log entries from ``first`` to ``last``.

    If the archive has a gap, the result ends before it.
    """
    chosen: list[SegmentPart] = []
    remaining: Iterator[ArchiveSegment] = iter(available)
    candidate = next(remaining, None)
    while first <= last:
        best = None
        while candidate is not None and candidate.first_index <= first:
            if candidate.last_index >= first and (best is None or candidate.last_index > best.last_index):
                best = candidate
            candidate = next(remaining, None)
        if best is None:
            break
        chosen.append(SegmentPart(best, min(best.last_index, last)))
        first = best.last_index + 1
    return chosen
