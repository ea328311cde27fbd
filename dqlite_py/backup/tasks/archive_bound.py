"""The limits on the size and the age of the archive that ``--snapshot-history`` keeps. No I/O.

Changes are useless without the snapshot before them, so they expire in runs, from one snapshot to the
next. Additional base snapshots keep each run small enough that most of the archive outlasts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, Timeline, segment_end_ms
from dqlite_py.backup.formats.retention import BASE_TRIGGER
from dqlite_py.backup.formats.segments import ArchiveSegment
from dqlite_py.backup.tasks.space_plan import Expendable, expendables
from dqlite_py.lib.config.backup_settings import HISTORY_INTERVAL_S

MAX_ARCHIVE_BYTES: Final = 1 << 30
_CAPACITY_SHARE: Final = 0.05
_SPARE_SHARE: Final = 0.5
_RUN_SIZE_SHARE: Final = 1 / 3
_RUN_AGE_SHARE: Final = 0.5


class ArchiveBound(NamedTuple):
    """The limits at one moment."""

    size_bytes: int
    age_s: float
    now_s: float | None  # None while the cluster's time is unreliable; nothing expires by age then

    def has_aged(self, segment: ArchiveSegment, share: float = 1.0) -> bool:
        """Return whether a segment is older than this share of the age limit."""
        return self.now_s is not None and self.now_s - segment_end_ms(segment) / 1000 > share * self.age_s


class Trim(NamedTuple):
    """The actions that keep an archive within its bound."""

    expired: list[Expendable]
    remaining_bytes: int
    needs_base: bool
    is_cut_for_size: bool  # the size limit has expired a run of this timeline


def size_limit_bytes(capacity_bytes: int, spare_bytes: int) -> int:
    """Return the size limit on a disk that would have ``spare_bytes`` to spare without the archive."""
    return max(0, int(min(MAX_ARCHIVE_BYTES, capacity_bytes * _CAPACITY_SHARE, spare_bytes * _SPARE_SHARE)))


def bounded_files(timeline: Timeline, deletable: Sequence[ListedSnapshot]) -> list[Expendable]:
    """Return the files to which the bound applies, in the order of deletion.

    Scheduled snapshots are left to retention, as are the segments and bases of ``--snapshot-changes``.
    """
    own = [segment for segment in timeline.segments if segment.is_compressed]
    foreign_end = max((one.last_index for one in timeline.segments if not one.is_compressed), default=-1)
    bases = [one for one in deletable if one.origin.trigger == BASE_TRIGGER and one.origin.index > foreign_end]
    return expendables(replace(timeline, segments=own), bases, is_forked=False)


def inherited_runs(inventory: BackupInventory, cluster_id: int, member_name: str) -> list[Expendable]:
    """Return the runs that a member archived before its cluster was reset or restored, the oldest first.

    A timeline with later files is left out: it belongs to an original that still runs beside its restored copy.
    """
    runs: list[Expendable] = []
    seen, current = {cluster_id}, inventory.timeline(cluster_id)
    began_s = min((one.file.unix_s for one in current.snapshots), default=0)
    while (cluster_id := inventory.timeline(cluster_id).parent_and_branch_index[0]) and cluster_id not in seen:
        seen.add(cluster_id)
        timeline = inventory.timeline(cluster_id)
        own = [one for one in timeline.segments if one.is_compressed and one.member_name == member_name]
        if all(one.written_unix_s <= began_s for one in own):
            runs[:0] = expendables(replace(timeline, segments=own), [], is_forked=inventory.is_forked(cluster_id))
    return runs


def segment_bytes(files: Sequence[Expendable]) -> int:
    """Return the total size of the segments among ``files``."""
    return sum(one.size_bytes for one in files if one.segments)


def _has_expired(run: Expendable, files: Sequence[Expendable], bound: ArchiveBound) -> bool:
    """Return whether a run is older than the age limit, both by the clock and by the periods of the later segments.

    A step of the clock can lengthen a period by any amount, so each counts for little more than a regular one.
    """
    last = run.segments[-1]
    later = (one for item in files for one in item.segments if one.first_index > last.last_index and one != last)
    longest_ms, covered_ms, reached_ms = 1000 * min(2 * HISTORY_INTERVAL_S, bound.age_s / 3), 0.0, 0.0
    for from_ms, until_ms in sorted(one.period for one in later if one.period):
        counted_until_ms = min(until_ms, from_ms + longest_ms)
        covered_ms += max(0, counted_until_ms - max(from_ms, reached_ms))  # members that share a destination overlap
        reached_ms = max(reached_ms, counted_until_ms)
    return bound.has_aged(last) and covered_ms >= bound.age_s * 1000


def plan_trim(
    files: Sequence[Expendable], inherited: Sequence[Expendable], bound: ArchiveBound, incoming_bytes: int
) -> Trim:
    """Plan to make room for a new segment.

    The runs of earlier timelines, ``inherited``, expire first, but only by size. The newest run expires
    only if it exceeds the size limit by itself. Snapshots expire only along with a run.
    """
    remaining_bytes = segment_bytes(files)
    if incoming_bytes > bound.size_bytes:  # no deletion would help
        incoming_bytes = 0
    expired: list[Expendable] = []
    is_cut_for_size = False
    for item in files:
        if item.segments:
            fits = remaining_bytes + (0 if item.is_newest_run else incoming_bytes) <= bound.size_bytes
            if fits and (item.is_newest_run or not _has_expired(item, files, bound)):
                break
            is_cut_for_size |= not fits
            remaining_bytes -= item.size_bytes
        expired.append(item)
    newest = next((item for item in files if item.is_newest_run), Expendable())
    is_large = newest.size_bytes > min(bound.size_bytes * _RUN_SIZE_SHARE, bound.size_bytes - incoming_bytes)
    is_old = any(bound.has_aged(one, _RUN_AGE_SHARE) for one in newest.segments if one.first_index <= one.last_index)
    kept = list(inherited)
    while kept and remaining_bytes + incoming_bytes + segment_bytes(kept) > bound.size_bytes:
        del kept[0]
    expired = [*inherited[: len(inherited) - len(kept)], *(expired if segment_bytes(expired) else ())]
    return Trim(expired, remaining_bytes + segment_bytes(kept), is_large or is_old, is_cut_for_size)
