"""The manual's rules for the files of one destination. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import NamedTuple

CLOCK_TOLERANCE_S = 2
# A server that has just found no encrypted file may still complete a plaintext one.
ENCRYPTION_DELAY_S = 10
AUTOMATIC = ("schedule", "base")
SNAPSHOTS = (*AUTOMATIC, "manual")
ARCHIVES = ("changes", "history")


class Backup(NamedTuple):
    """A file of changes with its log entries and its period, or a snapshot with its one index and time."""

    name: str
    kind: str  # one of SNAPSHOTS or ARCHIVES
    timeline: int
    first_index: int
    last_index: int
    from_s: float
    until_s: float
    is_encrypted: bool = False
    written_s: float = 0


class Limit(NamedTuple):
    """A count and an age beyond which snapshots may be deleted, by the servers or by ``snapshot prune``."""

    count: float = math.inf
    age_s: float = math.inf
    is_prune: bool = False
    keeps_history: bool = False  # the destination has --snapshot-history, even if no file shows that yet


def select(files: Iterable[Backup], timelines: Collection[int], kinds: Collection[str]) -> list[Backup]:
    """Return the files of these timelines and kinds, the oldest first."""
    chosen = (one for one in files if one.timeline in timelines and one.kind in kinds)
    return sorted(chosen, key=lambda one: (one.until_s, one.last_index, one.name))


def may_be_gone(
    file: Backup, before: Collection[Backup], after: Collection[Backup], limits: Collection[Limit], now_s: float
) -> bool:
    """Return whether one of its own cluster's ``limits`` explains why a file is missing from the listing ``after``."""
    snapshots = select(after, [file.timeline], SNAPSHOTS)
    if file.kind in ARCHIVES:
        # The record of an idle period is replaced, and a manual snapshot does not keep the changes after it.
        bases = [one for one in snapshots if one.kind in AUTOMATIC] or snapshots
        return file.first_index > file.last_index or file.last_index <= _oldest_index(bases, default=-1)
    newer = [one for one in snapshots if one.until_s > file.until_s and file.kind in ("base", one.kind)]
    starts = [one.first_index - 1 for one in select([*before, *after], [file.timeline], ["history"])]
    start = min(starts, default=0 if any(one.keeps_history for one in limits) else math.inf)
    keeps_start = _oldest_index(snapshots, default=math.inf) <= max(file.last_index, start)
    has_successor = any(one.until_s > file.until_s for one in snapshots)
    return any(
        len(newer) >= limit.count or (has_successor and now_s - file.until_s > limit.age_s - CLOCK_TOLERANCE_S)
        for limit in limits
        if limit.is_prune or (file.kind in AUTOMATIC and keeps_start)
    )


def _oldest_index(snapshots: Iterable[Backup], default: float) -> float:
    return min((one.last_index for one in snapshots), default=default)


def encrypted_before(file: Backup, files: Iterable[Backup]) -> Backup | None:
    """Return an encrypted backup that the destination already had when a file was written."""
    earlier = (one for one in files if one.is_encrypted and one.written_s < file.written_s - ENCRYPTION_DELAY_S)
    return min(earlier, default=None)


def newest_state_s(files: Collection[Backup], timeline: int) -> float:
    """Return the time of the newest state of a timeline that its snapshots and changes lead to; 0 if there is none."""
    ends = [one.until_s for one in select(files, [timeline], ARCHIVES) if is_recoverable(files, timeline, one.until_s)]
    return max([*ends, *(one.until_s for one in select(files, [timeline], SNAPSHOTS))], default=0)


def is_recoverable(files: Collection[Backup], timeline: int, unix_s: float) -> bool:
    """Return whether changes without a gap lead from an earlier snapshot to a file that covers this time."""
    bases = [one for one in select(files, [timeline], SNAPSHOTS) if one.until_s < unix_s - CLOCK_TOLERANCE_S]
    if not bases:
        return False
    reached_index = bases[-1].last_index
    for one in sorted(select(files, [timeline], ARCHIVES), key=lambda one: one.first_index):
        if one.first_index <= reached_index + 1:
            if one.from_s <= unix_s <= one.until_s:
                return True
            reached_index = max(reached_index, one.last_index)
    return False
