"""Reading of one timeline's archived entries, with fallback for unusable files."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Final

from dqlite_py.backup import segments
from dqlite_py.backup.archive import SnapshotRefused
from dqlite_py.backup.encryption import Identities
from dqlite_py.backup.inventory import Snapshot, Timeline
from dqlite_py.backup.segments import Change, Segment

# A bucket's latency would dominate the time for many small segments, so some are read ahead.
_READ_AHEAD_FILES: Final = 8
_READ_AHEAD_BYTES: Final = 16 << 20


class TimelineReader:
    """Reads the segments of one timeline. All methods block.

    An unreadable file is removed from ``timeline``, and its error is added to ``failures``.
    """

    def __init__(
        self, place: str, timeline: Timeline, identities: Identities, warn: Callable[[str], None]
    ) -> None:
        self.place = place
        self.identities = identities
        self.timeline = Timeline(timeline.cluster_id, timeline.snapshots[:], timeline.segments[:])
        self.failures: list[SnapshotRefused] = []
        self.checked: set[str] = set()  # names of the segments that were read without a failure
        self._warn = warn

    def discard(self, file: Segment | Snapshot, error: SnapshotRefused) -> None:
        """Remove an unusable file from the timeline, and warn about it."""
        if isinstance(file, Segment):
            self.timeline.segments.remove(file)
        else:
            self.timeline.snapshots.remove(file)
        self.failures.append(error)
        self._warn(error.reason)

    def read(self, segment: Segment) -> list[Change] | None:
        """Return the entries of one segment; None if it had to be discarded."""
        if segment.first > segment.last:
            return []  # its name has all information, and its writer may have replaced it
        try:
            return segments.read(self.place, segment, self.identities)
        except SnapshotRefused as error:
            self.discard(segment, error)
            return None

    def changes(self, first: int, last: int) -> Generator[Change, None, None]:
        """Yield the entries from ``first`` to ``last``, and end early at a gap."""
        while first <= last and (wanted := _cover(self.timeline.segments, first, last)):
            with closing(self._read_ahead(wanted)) as results:
                for segment, result in results:
                    try:
                        changes = result.result()
                    except SnapshotRefused as error:  # another member may have a copy
                        self.discard(segment, error)
                        break
                    self.checked.add(segment.name)
                    yield from changes[first - segment.first : last + 1 - segment.first]
                    first = segment.last + 1
                    del changes, result  # before the next segment is loaded

    def _read_ahead(
        self, wanted: Sequence[Segment]
    ) -> Generator[tuple[Segment, Future[list[Change]]], None, None]:
        pending: deque[tuple[Segment, Future[list[Change]]]] = deque()
        with ThreadPoolExecutor(_READ_AHEAD_FILES) as pool:
            for segment in wanted:
                while pending and (
                    len(pending) >= _READ_AHEAD_FILES
                    or segment.size_bytes + sum(s.size_bytes for s, _ in pending)
                    > _READ_AHEAD_BYTES
                ):
                    yield pending.popleft()
                arguments = self.place, segment, self.identities
                pending.append((segment, pool.submit(segments.read, *arguments)))
            while pending:
                yield pending.popleft()


def _cover(available: Sequence[Segment], first: int, last: int) -> list[Segment]:
    """Return as few segments as possible that hold the entries from ``first`` on, up to a gap."""
    chosen: list[Segment] = []
    remaining: Iterator[Segment] = iter(available)
    candidate = next(remaining, None)
    while first <= last:
        best = None
        while candidate is not None and candidate.first <= first:
            if candidate.last >= first and (best is None or candidate.last > best.last):
                best = candidate
            candidate = next(remaining, None)
        if best is None:
            break
        chosen.append(best)
        first = best.last + 1
    return chosen
