"""The newest state in a server's backup destinations, which ``--auto-restore`` restores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dqlite_py.backup.formats import snapshot_names
from dqlite_py.backup.formats.inventory import BackupInventory, Timeline
from dqlite_py.backup.restore.lineage import Lineage, with_automatic_descendants
from dqlite_py.backup.restore.rewind import require_no_hidden_cluster, require_only_damage
from dqlite_py.backup.restore.targets import format_timelines, supersedes
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.tasks import claims


class TimelineCopy(NamedTuple):
    """The backups of one timeline in one destination, and the log index that they reach unless they are damaged."""

    location: str
    cluster_id: int
    last_index: int


def is_empty(inventory: BackupInventory) -> bool:
    """Return whether a destination has only what a server leaves that is killed before its first snapshot."""
    has_backups = inventory.timelines or inventory.unreadable
    return not has_backups and all(_is_leftover(name) for name, _ in inventory.other_files)


def _is_leftover(name: str) -> bool:
    final_name = storage.final_name(name, set())
    is_unfinished_base = final_name.startswith(f"{snapshot_names.BASE_PREFIX}-")
    return is_unfinished_base or storage.is_probe_file(name) or claims.is_claim_file(final_name or name)


def find_newest(inventories: Sequence[BackupInventory], warn: Callable[[str], None]) -> list[TimelineCopy]:
    """Return the copies of the timeline to continue, the furthest first. Returns none if all destinations are empty.

    Raises SnapshotRefused if there are files but no snapshot, or if the choice would give up writes.
    """
    if not (used := [one for one in inventories if not is_empty(one)]):
        return []
    first = used[0]
    _require_snapshot(first)
    holders = _holders(used)
    timelines = [places[0].timelines[cluster_id] for cluster_id, places in holders.items()]
    lineage = Lineage(timelines, set(filter(first.is_forked, holders)))
    if (head := lineage.current()) is None:
        raise _conflict(lineage.heads, holders)
    places = holders[head.cluster_id]
    _report_unusable(first, head, [one for one in timelines if not one.snapshots], warn)
    for other in (one for one in used if one is not places[0]):
        failures = [error for _, error in other.unreadable_of(head.cluster_id)]
        if other is first:  # a retry may find a newer state there
            require_only_damage(failures)
        for failure in failures:
            warn(failure.reason)
    for mirror in used[1:]:
        for one in mirror.timelines.values():
            if one.cluster_id not in holders and one.parent_and_branch_index[0] == head.cluster_id:
                warn(f"ignoring timeline {one.cluster_id:x}, a manual restore or reset that only {mirror.location} has")
    return [
        TimelineCopy(one.location, head.cluster_id, one.timelines[head.cluster_id].recoverable_index())
        for one in places
    ]


def _require_snapshot(inventory: BackupInventory) -> None:
    if any(one.snapshots for one in inventory.timelines.values()):
        return
    if inventory.unreadable:
        raise inventory.unreadable[0].error
    raise SnapshotRefused(
        reason=f"{inventory.location} is not empty, but has no snapshot. Check the location; to create an empty "
        "cluster, use an empty one"
    )


def _holders(inventories: Sequence[BackupInventory]) -> dict[int, list[BackupInventory]]:
    """Return the destinations of each timeline, the furthest first.

    Other clusters may share a mirror, also those that an operator has restored from this one.
    The log indexes of a forked timeline cannot be compared.
    """
    first, *mirrors = inventories
    mirrored = [timeline for one in mirrors for timeline in one.timelines.values()]
    own_ids = with_automatic_descendants(first.timelines, mirrored)
    holders = {cluster_id: [first] for cluster_id in first.timelines}
    for mirror in mirrors:
        for cluster_id in mirror.timelines.keys() & own_ids:
            if cluster_id not in holders or not (first.is_forked(cluster_id) or mirror.is_forked(cluster_id)):
                holders.setdefault(cluster_id, []).append(mirror)
                holders[cluster_id].sort(key=lambda one: -one.timelines[cluster_id].recoverable_index())
    return holders


def _report_unusable(
    inventory: BackupInventory, head: Timeline, without_snapshot: Sequence[Timeline], warn: Callable[[str], None]
) -> None:
    """Warn of archived changes that have no snapshot, and refuse if they may continue ``head``."""
    failures = [error for _, error in inventory.unreadable]
    if failures and without_snapshot and not supersedes(head, without_snapshot):
        raise failures[0]
    require_no_hidden_cluster(inventory, head)
    for one in without_snapshot:
        message = f"cannot restore the archived changes of timeline {one.cluster_id:x}, which has no snapshot"
        if one.segments[0].first_index > head.last_index and not supersedes(head, [one]):  # a successor's log is higher
            raise SnapshotRefused(
                reason=f"{message}. To give them up, {restore_advice(inventory.location, head.cluster_id)}"
            )
        warn(message)
    end_s = head.backup_time_span().until_ms // 1000
    for file, error in inventory.unreadable:
        if file.unix_s >= end_s and file.cluster_id not in (0, head.cluster_id):  # the only snapshot of a successor
            raise SnapshotRefused(
                reason=f"{error.reason}. To give it up, {restore_advice(inventory.location, head.cluster_id)}"
            )


def restore_advice(location: str, cluster_id: int = 0, until: str = "") -> str:
    """Return how an operator restores one state by hand."""
    flags = f" --restore-timeline {cluster_id:x}" * bool(cluster_id) + f" --restore-until {until}" * bool(until)
    restore = f"--restore {location}{flags} instead of --auto-restore"
    return f"start a single server once, on an empty data directory, with {restore}"


def _conflict(heads: Sequence[Timeline], holders: dict[int, list[BackupInventory]]) -> SnapshotRefused:
    choices = ", ".join(f"{format_timelines([one])} in {holders[one.cluster_id][0].location}" for one in heads)
    return SnapshotRefused(
        reason=f"there are backups of several clusters, and each may have writes that the others lack: {choices}. "
        "To keep one of them, start a single server once, on an empty data directory, with --restore LOCATION "
        "--restore-timeline ID instead of --auto-restore"
    )
