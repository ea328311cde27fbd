"""The choice of the backups to give up when their disk is too full. No I/O.

The changes between two snapshots are deleted together, because the later ones are useless without
the earlier ones. The oldest backups go first, and the newest good snapshot never does.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from dqlite_py.backup.formats.inventory import ListedSnapshot, Timeline
from dqlite_py.backup.formats.segments import ArchiveSegment


class Expendable(NamedTuple):
    """One snapshot, or the segments between two snapshots."""

    snapshot: ListedSnapshot | None = None
    segments: Sequence[ArchiveSegment] = ()
    is_newest_run: bool = False  # the newest state is unrecoverable without it, until the next snapshot

    @property
    def size_bytes(self) -> int:
        """The total size of the files."""
        return self.snapshot.file.size_bytes if self.snapshot else sum(one.size_bytes for one in self.segments)


def kept_snapshots(own: Sequence[ListedSnapshot], now_s: float, *, is_forked: bool) -> list[ListedSnapshot]:
    """Return the snapshots among ``own`` that are never given up.

    In a forked timeline, the highest index and the latest time may belong to different histories.
    """
    good = [snapshot for snapshot in own if not snapshot.origin.stale] or own
    if not good:
        return []
    latest = [max(good, key=lambda snapshot: snapshot.origin.unix_time_s)] if is_forked else []
    return [max(good, key=lambda snapshot: snapshot.recency_key(now_s)), *latest]


def expendables(timeline: Timeline, deletable: Sequence[ListedSnapshot], *, is_forked: bool) -> list[Expendable]:
    """Return all segments of a timeline and the snapshots ``deletable``, in the order of deletion.

    A snapshot follows the changes that are replayed on it, because it is useful without them.
    """
    if is_forked:  # indexes do not show which changes belong to which snapshot
        by_time = sorted(deletable, key=lambda snapshot: snapshot.origin.unix_time_s)
        return [Expendable(segments=timeline.segments), *map(Expendable, by_time)]
    starts = sorted(one.origin.first_replay_index for one in timeline.snapshots if not one.origin.stale)
    # Run N has the segments whose last entry is replayed on the Nth snapshot, but on no later one.
    runs: list[list[ArchiveSegment]] = [[] for _ in range(len(starts) + 1)]
    for segment in timeline.segments:
        runs[bisect_left(starts, max(segment.first_index, segment.last_index) + 1)].append(segment)
    ordered = [((number, 0), Expendable(None, run, number == len(starts))) for number, run in enumerate(runs) if run]
    for snapshot in deletable:
        number = bisect_left(starts, snapshot.origin.first_replay_index + 1)
        ordered.append(((min(number, len(starts) - 1), 1), Expendable(snapshot)))
    return [item for _, item in sorted(ordered, key=lambda pair: pair[0])]


def choose(candidates: Sequence[Expendable], shortage_bytes: int) -> list[Expendable] | None:
    """Return the first candidates that free ``shortage_bytes``, or None if all of them would not.

    A snapshot is spared if the others are enough without it.
    """
    chosen: list[Expendable] = []
    for candidate in candidates:
        if shortage_bytes <= 0:
            break
        chosen.append(candidate)
        shortage_bytes -= candidate.size_bytes
    if shortage_bytes > 0:
        return None
    for candidate in chosen[::-1]:
        if candidate.snapshot and shortage_bytes + candidate.size_bytes <= 0:
            chosen.remove(candidate)
            shortage_bytes += candidate.size_bytes
    return chosen
