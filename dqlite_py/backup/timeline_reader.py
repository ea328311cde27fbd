"""Reading of one cluster's archived log entries, with a fallback to other files if one is unusable."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Final

from dqlite_py.backup import segments
from dqlite_py.backup.encryption import AgeIdentities
from dqlite_py.backup.inventory import ListedSnapshot, Timeline
from dqlite_py.backup.segments import ArchivedEntry, ArchiveSegment
from dqlite_py.backup.snapshot_file import SnapshotRefused

# A bucket's latency would dominate the time for many small segments, so some are read ahead.
_READ_AHEAD_FILES: Final = 8
_READ_AHEAD_BYTES: Final = 16 << 20


class TimelineReader:
    """Reads the archived log entries of one cluster from its segment files. All methods block.

    An unreadable file is removed from ``timeline``, the list of that cluster's backups, and its
    error is added to ``failures``.
    """

    def __init__(
        self, location: str, timeline: Timeline, identities: AgeIdentities, warn: Callable[[str], None]
    ) -> None:
        self.location = location
        self.identities = identities
        self.timeline = Timeline(timeline.cluster_id, timeline.snapshots[:], timeline.segments[:])
        self.failures: list[SnapshotRefused] = []
        self.verified_segments: set[str] = set()  # the names of those read without a failure
        self._warn = warn

    def skip_unusable_file(self, file: ArchiveSegment | ListedSnapshot, error: SnapshotRefused) -> None:
        """Stop using a backup file that is unusable, and warn about it. The file is not deleted."""
        if isinstance(file, ArchiveSegment):
            self.timeline.segments.remove(file)
        else:
            self.timeline.snapshots.remove(file)
        self.failures.append(error)
        self._warn(error.reason)

    def read_segment(self, segment: ArchiveSegment) -> list[ArchivedEntry] | None:
        """Return the log entries of one segment file; None if the file is unusable and is skipped
        from now on.
        """
        if segment.first_index > segment.last_index:
            return []  # its name has all information, and its writer may have replaced it
        try:
            return segments.read_segment(self.location, segment, self.identities)
        except SnapshotRefused as error:
            self.skip_unusable_file(segment, error)
            return None

    def read_log_entries(self, first: int, last: int) -> Generator[ArchivedEntry, None, None]:
        """Yield the archived log entries from index ``first`` to ``last``, stopping at any gap."""
        while first <= last and (wanted := _cover(self.timeline.segments, first, last)):
            with closing(self._read_ahead(wanted)) as results:
                for segment, result in results:
                    try:
                        changes = result.result()
                    except SnapshotRefused as error:  # another member may have a copy
                        self.skip_unusable_file(segment, error)
                        break
                    self.verified_segments.add(segment.name)
                    yield from changes[first - segment.first_index : last + 1 - segment.first_index]
                    first = segment.last_index + 1
                    del changes, result  # before the next segment is loaded

    def _read_ahead(
        self, wanted: Sequence[ArchiveSegment]
    ) -> Generator[tuple[ArchiveSegment, Future[list[ArchivedEntry]]], None, None]:
        pending: deque[tuple[ArchiveSegment, Future[list[ArchivedEntry]]]] = deque()
        with ThreadPoolExecutor(_READ_AHEAD_FILES) as pool:
            for segment in wanted:
                while pending and (
                    len(pending) >= _READ_AHEAD_FILES
                    or segment.size_bytes + sum(s.size_bytes for s, _ in pending) > _READ_AHEAD_BYTES
                ):
                    yield pending.popleft()
                arguments = self.location, segment, self.identities
                pending.append((segment, pool.submit(segments.read_segment, *arguments)))
            while pending:
                yield pending.popleft()


def _cover(available: Sequence[ArchiveSegment], first: int, last: int) -> list[ArchiveSegment]:
    """Choose as few segment files as possible that hold the log entries from ``first`` to ``last``.

    If the archive has a gap, the result ends before it.
    """
    chosen: list[ArchiveSegment] = []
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
        chosen.append(best)
        first = best.last_index + 1
    return chosen
