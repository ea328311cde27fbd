"""Retention: finding and deleting expired backups.

The backups of each cluster id are treated separately. A cluster's newest good snapshot is never
deleted. Neither is a file that cannot be identified as a backup.
"""

from __future__ import annotations

import os
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from dqlite_py.backup.formats import snapshot_file, snapshot_names
from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, Timeline, segment_end_ms
from dqlite_py.backup.formats.segments import ArchiveSegment, to_ms
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.formats.snapshot_names import SnapshotName
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import KeyRequired

SCHEDULE_TRIGGER: Final = "schedule"
BASE_TRIGGER: Final = "base"
# A destination may have one snapshot per member for a scheduled time. Those count as one.
_SAME_ROUND_S: Final = 30.0
_EARLY_S: Final = 2.0  # the members' clocks differ
_RUN_SHARE: Final = 1 / 3  # of a bounded archive, which expires in runs from one snapshot to the next


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """Limits on the number and age of snapshots. A snapshot expires when it exceeds either."""

    max_count: int  # 0: no limit
    max_age_s: float = 0.0  # 0: no limit
    # The scheduled time after a given one. With it, a server counts at most one interval between two snapshots.
    next_due_s: Callable[[float], float] | None = None
    keeps_history: bool = False  # only ``archive_bound`` expires the archive of ``--snapshot-history``
    awaits_history: bool = False  # this member writes that archive here, so later changes are still to come


def expired_snapshots(
    snapshots: Iterable[ListedSnapshot], policy: RetentionPolicy, now_s: float
) -> list[ListedSnapshot]:
    """Return the snapshots that exceed the retention policy's limit on count or age.

    All of ``snapshots`` must belong to one cluster and one group, such as the scheduled snapshots.

    Two special kinds of snapshot never displace a regular one, because each kind has its own count:

    - Stale snapshots, which may lack acknowledged writes.
    - Snapshots that were saved automatically as a starting point for replaying archived changes.

    Both kinds also expire once ``max_count`` regular snapshots are newer.

    With a schedule, the later snapshots must confirm an age, so a step of the clock adds at most one interval to it.
    """
    counts: Counter[str] = Counter()
    to_delete, previous = [], None
    confirmed_age_s, later_s = 0.0, now_s
    for snapshot, age_s in reversed(list(_with_ages(snapshots, now_s))):
        kind = _kind(snapshot)
        if previous is not None and _is_same_round(snapshot, previous):
            continue
        is_only_good = not counts["regular"] and not counts["base"]
        if policy.max_age_s and snapshot.origin.has_reliable_time:
            confirmed_age_s += _confirmed_interval_s(snapshot.origin.unix_time_s, later_s, policy)
            later_s = snapshot.origin.unix_time_s
        is_too_old = 0 < policy.max_age_s < (min(age_s, confirmed_age_s) if policy.next_due_s else age_s)
        is_surplus = 0 < policy.max_count <= max(counts["regular"], counts[kind])
        if is_surplus or (is_too_old and not is_only_good):
            to_delete.append(snapshot)
        else:
            counts[kind] += 1
            previous = snapshot
    return to_delete


def _with_ages(snapshots: Iterable[ListedSnapshot], now_s: float) -> Iterator[tuple[ListedSnapshot, float]]:
    """Yield snapshots in log order with their ages, which are 0 if they are unknown.

    Even if its clock was behind, a snapshot is not older than one that precedes it in the log.
    """
    earlier_s = 0.0
    for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.recency_key(now_s)):
        saved_s = max(snapshot.origin.unix_time_s, earlier_s)
        yield snapshot, now_s - saved_s if snapshot.origin.has_reliable_time else 0.0
        if snapshot.has_trusted_time and saved_s <= now_s:
            earlier_s = saved_s


def _confirmed_interval_s(earlier_s: float, later_s: float, policy: RetentionPolicy) -> float:
    """Return how much time has certainly passed between two consecutive snapshots."""
    if policy.next_due_s:  # a snapshot may be a little early or late
        later_s = min(later_s, policy.next_due_s(earlier_s + _EARLY_S) + _SAME_ROUND_S)
    return max(0.0, later_s - earlier_s)


def _kind(snapshot: ListedSnapshot) -> str:
    if snapshot.origin.stale:
        return "stale"
    return "base" if snapshot.origin.trigger == BASE_TRIGGER else "regular"


def _is_same_round(snapshot: ListedSnapshot, kept: ListedSnapshot) -> bool:
    return (
        _kind(snapshot) == _kind(kept) == "regular"
        and snapshot.series != kept.series
        and abs(snapshot.origin.unix_time_s - kept.origin.unix_time_s) < _SAME_ROUND_S
    )


def needed_by_history(
    timeline: Timeline, snapshots: Iterable[ListedSnapshot], expired: Collection[ListedSnapshot]
) -> list[ListedSnapshot]:
    """Return those of the ``expired`` ones among ``snapshots`` that the archive of ``--snapshot-history`` needs.

    These are the snapshot on which it starts, and a few on which it can start when its oldest changes expire.
    """
    archive = [one for one in timeline.segments if one.is_compressed and one.first_index <= one.last_index]
    chains = timeline.segment_chains()

    def size_bytes(first: ListedSnapshot, last: ListedSnapshot) -> int:
        return sum(one.size_bytes for one in archive if first.origin.index < one.last_index <= last.origin.index)

    needed: list[ListedSnapshot] = []
    start, longest_bytes = None, _RUN_SHARE * sum(one.size_bytes for one in archive)
    for snapshot, following in pairwise(one for one in snapshots if not one.origin.stale):
        if snapshot in expired:
            chain = next((one for one in chains if one.continues_snapshot(snapshot)), None)
            has_changes = chain and any(
                one.is_compressed and one.last_index > snapshot.origin.index for one in chain.segments
            )
            if not (chain and has_changes) or following.origin.index == snapshot.origin.index:
                continue
            if start and chain.continues_snapshot(start) and size_bytes(start, following) <= longest_bytes:
                continue
            needed.append(snapshot)
        start = snapshot
    return needed


def _future_start(timeline: Timeline, snapshots: Sequence[ListedSnapshot]) -> list[ListedSnapshot]:
    """Return the snapshot on which the archive will start, if its next file would continue no earlier one."""
    chain = next(reversed(timeline.segment_chains()), None)
    for one, following in pairwise(one for one in snapshots if not one.origin.stale):
        if chain and one.origin.index < chain.last_index:
            if chain.continues_snapshot(one):
                break
        elif one.origin.index < following.origin.index:
            return [one]
    return []


def obsolete_segments(timeline: Timeline, bases: Sequence[ListedSnapshot]) -> list[ArchiveSegment]:
    """Return the archived segment files that are too old to be replayed on any of the snapshots
    ``bases``.

    The result is empty if ``bases`` is empty.
    """
    if not bases:
        return []
    first = min(base.origin.first_replay_index for base in bases)
    oldest_ms = min(to_ms(base.origin.unix_time_s) for base in bases)
    # A segment that ends right at a snapshot may cover the idle time after it.
    return [
        segment
        for segment in timeline.segments
        if segment.last_index < first - 1 or (segment.last_index < first and segment_end_ms(segment) <= oldest_ms)
    ]


def automatic_snapshots(timeline: Timeline, members: Collection[str]) -> list[ListedSnapshot]:
    """Return the snapshots that a cluster's servers saved on their own. ``members`` are their names."""
    series = {snapshot_names.member_file_name_prefix(snapshot_names.SCHEDULED_PREFIX, member) for member in members}
    return [snapshot for snapshot in timeline.snapshots if snapshot.origin.trigger or snapshot.series in series]


def prune_automatic_backups(
    inventory: BackupInventory,
    cluster_id: int,
    members: Collection[str],
    policy: RetentionPolicy,
    now_s: float,
    on_deleted: Callable[[str], None],
    *,
    is_retry: bool = False,
) -> None:
    """Delete the expired backups that a cluster's servers saved automatically. Blocks.

    ``on_deleted`` is called with each path. Pass ``is_retry`` after a failure, which may have deleted
    snapshots but left their changes. Raises SnapshotRefused.
    """
    timeline = inventory.timeline(cluster_id)
    own = automatic_snapshots(timeline, members)
    to_delete = expired_snapshots(own, policy, now_s)
    needed = needed_by_history(timeline, own, to_delete) if policy.keeps_history else []
    needed += _future_start(timeline, own) if policy.awaits_history else []
    to_delete = [one for one in to_delete if one not in needed]
    # A snapshot that was saved by hand keeps its changes only until the schedule has moved on.
    has_moved_on = any(_kind(snapshot) == "regular" for snapshot in to_delete)
    bases = [s for s in (own if has_moved_on else timeline.snapshots) if s not in to_delete]
    _delete_snapshots(to_delete, on_deleted)
    # A new base alone expires nothing: the base of older changes may be kept elsewhere.
    old = obsolete_segments(timeline, bases) if to_delete or is_retry else []
    old = [one for one in old if not (policy.keeps_history and one.is_compressed)]
    # Once the schedule has moved on, an unreadable snapshot that needs these changes has expired too.
    if old and not has_moved_on and (reason := _reason_to_keep_segments(inventory, cluster_id)):
        raise SnapshotRefused(reason=reason)
    _delete_segments(inventory.location, old, on_deleted)


def is_automatic(file: SnapshotName) -> bool:
    """Return whether a snapshot has one of the names that servers choose."""
    return file.series.startswith((f"{snapshot_names.SCHEDULED_PREFIX}-", f"{snapshot_names.BASE_PREFIX}-"))


def reason_expired_snapshot_stays(inventory: BackupInventory, cluster_id: int, max_count: int) -> str:
    """Return why a server keeps an automatic snapshot that has ``max_count`` newer ones; empty if it keeps none.

    An unreadable snapshot is never deleted, because it may be the last one of another cluster.
    """
    snapshots = inventory.timeline(cluster_id).snapshots
    times = [one.file.unix_s for one in snapshots if one.origin.trigger and _kind(one) == "regular"]
    for file, error in inventory.unreadable_of(cluster_id):
        if is_automatic(file) and 0 < max_count <= sum(unix_s > file.unix_s for unix_s in times):
            return (
                f"{file.name} has expired, but is unreadable: {error.reason}. Remove it with "
                f"`dqlite-py snapshot delete {shlex.quote(file.name)} --dir {shlex.quote(inventory.location)}`"
            )
    return ""


def _reason_to_keep_segments(inventory: BackupInventory, cluster_id: int) -> str:
    """Return why no archived log entries may be deleted, or an empty string if they may.

    They are kept while the metadata of an automatic or encrypted snapshot is unreadable, because
    that snapshot may need them.
    """
    for file, error in inventory.unreadable_of(cluster_id):
        if is_automatic(file) or isinstance(error, KeyRequired):
            return (
                "archived changes are not deleted, because an unreadable snapshot may need them: "
                f"{error.reason}. If the snapshot is damaged, remove it with `dqlite-py snapshot delete`"
            )
    return ""


def prune_destination(
    inventory: BackupInventory,
    prefix: str,
    policy: RetentionPolicy,
    now_s: float,
    on_deleted: Callable[[str], None],
    warn: Callable[[str], None],
) -> None:
    """Delete the expired backups in a directory or bucket.

    Snapshots are deleted first, and then the archived changes that are older than all remaining
    snapshots. The retention policy applies separately to each cluster and each group of snapshots.
    Scheduled snapshots form one group; the others are grouped by name and member. Only snapshots
    whose names begin with ``prefix`` are considered.

    The newest snapshot of a group is verified before any older one is deleted. A damaged snapshot
    is neither counted nor deleted. Only the limit on the age shortens an archive of ``--snapshot-history``.
    Ages are measured from the newest backup, unless ``now_s`` is earlier. Blocks; raises SnapshotRefused.
    """
    newest_ms = max((one.backup_time_span().until_ms for one in inventory.timelines.values()), default=0)
    now_s = min(now_s, (newest_ms + 1) / 1000)  # that time is rounded, and its snapshot must not lie in the future
    by_age = replace(policy, max_count=0)
    for _, error in inventory.unreadable:
        if storage.is_io_failure(error) and not isinstance(error, storage.ObjectArchived):
            raise error
        warn(f"{error.reason}; it is not deleted")
    for timeline in inventory.timelines.values():
        if inventory.is_forked(timeline.cluster_id) or timeline.out_of_order_snapshot():
            warn(
                f"timeline {timeline.cluster_id:x} is not pruned, because its backups contradict each other, as "
                "after a wrong clock or a replaced data directory. Remove unwanted snapshots with "
                "`dqlite-py snapshot delete`."
            )
            continue
        to_delete: list[ListedSnapshot] = []
        for series in _series(s for s in timeline.snapshots if s.file.series.startswith(prefix)):
            remaining = [snapshot for snapshot in series if snapshot not in to_delete]
            to_delete += _expired_if_newest_is_good(remaining, policy, now_s, warn)
        too_old = [s for one in _series(timeline.snapshots) for s in expired_snapshots(one, by_age, now_s)]
        needed = needed_by_history(timeline, [one for one in timeline.snapshots if one not in too_old], to_delete)
        to_delete = [one for one in to_delete if one not in needed]
        _delete_snapshots(to_delete, on_deleted)
        bases = [snapshot for snapshot in timeline.snapshots if snapshot not in to_delete]
        old = obsolete_segments(timeline, bases)
        if old and (reason := _reason_to_keep_segments(inventory, timeline.cluster_id)):
            warn(reason)
        else:
            _delete_segments(inventory.location, old, on_deleted)


def _series(snapshots: Iterable[ListedSnapshot]) -> list[list[ListedSnapshot]]:
    """Split snapshots into the groups to which the retention policy applies separately.

    Scheduled snapshots form one group, and the others are grouped by name and member. Snapshots
    that were saved automatically as a starting point for archived changes are added to every group.
    """
    groups, bases = defaultdict(list), []
    for snapshot in snapshots:
        if snapshot.origin.trigger == BASE_TRIGGER:
            bases.append(snapshot)
        else:  # the members take turns at the schedule
            groups[snapshot.origin.trigger or snapshot.series].append(snapshot)
    return [group + bases for group in groups.values()] or [bases]


def _expired_if_newest_is_good(
    series: list[ListedSnapshot], policy: RetentionPolicy, now_s: float, warn: Callable[[str], None]
) -> list[ListedSnapshot]:
    while to_delete := expired_snapshots(series, policy, now_s):
        kept = (snapshot for snapshot in series if snapshot not in to_delete)
        newest = max(kept, key=lambda s: (not s.origin.stale, s.origin.index, s.origin.unix_time_s))
        try:
            snapshot_file.verify_stored_snapshot(newest.file.path)
            return to_delete
        except SnapshotRefused as error:
            warn(f"{error.reason}; it is neither counted nor deleted")
            series.remove(newest)
    return []


def _delete_snapshots(to_delete: Iterable[ListedSnapshot], on_deleted: Callable[[str], None]) -> None:
    for snapshot in to_delete:
        snapshot_file.delete_snapshot(snapshot.file.path)
        on_deleted(snapshot.file.path)


def _delete_segments(location: str, to_delete: Iterable[ArchiveSegment], on_deleted: Callable[[str], None]) -> None:
    for segment in to_delete:  # the oldest first, so that an interruption leaves no gap
        path = os.path.join(location, segment.name)
        storage.unlink(path)
        on_deleted(path)
