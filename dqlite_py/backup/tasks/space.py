"""Deletion of backups before they expire, when their disk is too full or the archive exceeds its bound.

Retention runs only after a snapshot, which needs space itself. Without this module, backups could
therefore stop the writes of a member whose disk they share, or their own successors, for good.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from dqlite_py.backup.formats import retention, snapshot_file
from dqlite_py.backup.formats.inventory import (
    BackupInventory,
    ListedSnapshot,
    Timeline,
    format_time,
    segment_end_ms,
)
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused, Tick
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks import archive_bound, space_plan
from dqlite_py.backup.tasks.archive_bound import ArchiveBound
from dqlite_py.backup.tasks.destination import BackupDestination
from dqlite_py.backup.tasks.space_plan import Expendable
from dqlite_py.lib.seams import Clock, delay_to_next_multiple
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS, FreeSpaceFloors
from dqlite_py.replica.replica import Replica

POLL_INTERVAL_S: Final = 1.0
# With this much more space than any purpose needs, the disk is measured less often.
_AMPLE_BYTES: Final = 1 << 30
_AMPLE_POLL_INTERVAL_S: Final = 10.0
REPORT_DURATION_S: Final = 24 * 3600.0  # for which `status` shows that backups were given up
# A shortage must last this many polls, because a member first trims its log and deletes temporary files.
_PATIENT_POLLS: Final = 3
# While the free space stays about the same, a fruitless listing is repeated only this often.
_RELIST_INTERVAL_S: Final = 30.0
_BRIEF_SHORTAGE_S: Final = 600.0  # an image download or the temporary files of a restore can take this long
_BUSY_SHARE: Final = 0.2  # of elapsed time; a directory with many files is listed less often
_BUCKET_RETRY_DELAY_S: Final = 300.0
_MIB: Final = 1 << 20

log = logging.getLogger(__name__)


class DiskSpace(NamedTuple):
    """A measurement of the file system of a backup directory."""

    free_bytes: int
    capacity_bytes: int
    has_data_dir: bool


class _Goal(NamedTuple):
    """An amount of free space, and what it is needed for."""

    free_bytes: int
    purpose: str
    # The free space to reach instead, if the newest changes must be deleted for it.
    free_bytes_without_newest: int = 0


def measure_disk(directory: str, data_dir: str) -> DiskSpace | None:
    """Return the space for a backup directory, or None if it does not exist. Blocks; raises SnapshotRefused."""
    with storage.translate_os_errors(f"cannot measure the free space of {directory}"):
        if not os.path.isdir(directory):
            return None
        disk, has_data_dir = OsDisk(), os.stat(directory).st_dev == os.stat(data_dir).st_dev
        return DiskSpace(disk.free_bytes(directory), disk.capacity_bytes(directory), has_data_dir)


@dataclass(eq=False)
class SpaceReclaimer:
    """Gives up this cluster's oldest automatic backups in one destination, if that ends a shortage.

    In a bucket, it only enforces the bound of the archive. A failure is reported as one of retention,
    and only the ``require_`` methods raise it. Use it only on the event loop.
    """

    _destination: BackupDestination
    _replica: Replica
    _data_dir: str
    _clock: Clock

    def __post_init__(self) -> None:
        self._location, self._health = self._destination.location, self._destination.health
        self._is_bucket = s3.is_s3_url(self._location)
        self._listing = self._destination.listing
        self._lock = asyncio.Lock()
        self._is_saving = False
        self._short_polls = 0
        self._bounded_bytes = 0  # the size of a bounded archive when this member last changed it
        self._patient_until_s: float | None = None
        self._is_ample = False
        self._listed_free_bytes, self._relist_at_s = 0, 0.0
        self._resume_at_s = self._report_until_s = 0.0
        self._error = ""
        self._verified: list[ListedSnapshot] = []  # so that the retry of a deletion does not download them again

    @property
    def is_data_disk_short(self) -> bool:
        """Whether the member's writes were about to be refused at the last measurement."""
        return self._short_polls > 0

    async def run(self) -> None:
        """Keep the member writable until cancelled, if its data directory is on the same disk."""
        while not self._is_bucket:
            ample_delay_s = delay_to_next_multiple(self._clock.now_s(), _AMPLE_POLL_INTERVAL_S)
            await asyncio.sleep(ample_delay_s if self._is_ample else POLL_INTERVAL_S)
            if self._clock.now_s() >= self._report_until_s:
                self._health.given_up = ""
            # The temporary files of a snapshot that is being saved will be gone soon.
            if not self._is_saving and self._clock.now_s() >= self._resume_at_s:
                await self._guarded(self._poll)

    @asynccontextmanager
    async def room_for_snapshot(self) -> AsyncIterator[None]:
        """Free enough space for a snapshot, if possible. Save the snapshot inside the block."""
        await self._make_room(lambda disk: _Goal(self._snapshot_bytes(disk), "a new snapshot"))
        self._is_saving = True
        try:
            yield
        finally:
            self._is_saving = False

    async def make_room_after(self, error: SnapshotRefused, size_bytes: int) -> None:
        """Free space for a file that could not be written, if ``error`` was caused by a full disk.

        The newest changes are given up only if a new base snapshot then fits.
        """
        if storage.is_disk_full(error):
            needed_bytes = size_bytes + _MIB
            await self._make_room(lambda disk: _Goal(needed_bytes, "new backups", self._snapshot_bytes(disk)))

    async def _make_room(self, goal_for: Callable[[DiskSpace], _Goal]) -> None:
        async def attempt(disk: DiskSpace) -> None:
            if disk.free_bytes < (goal := goal_for(disk)).free_bytes:
                await self._reclaim([goal])

        if not self._is_bucket:
            await self._guarded(attempt)

    async def _guarded(self, step: Callable[[DiskSpace], Awaitable[None]]) -> None:
        with self._reporting("cannot free disk space by deleting backups"):
            async with self._lock:
                disk = await self._measure()
                if disk is not None:
                    await step(disk)

    @contextmanager
    def _reporting(self, failure: str) -> Iterator[None]:
        try:
            yield
        except SnapshotRefused as error:
            if error.reason != self._error:
                self._health.retention_failures += 1
                log.error(failure, extra={"folder": self._location, "reason": error.reason})
            self._health.retention_error = self._error = error.reason
        else:
            if self._health.retention_error == self._error:
                self._health.retention_error = ""
            self._error = ""

    # --- the bound of --snapshot-history ------------------------------------------------------
    async def require_room_in_bound(self, size_bytes: int) -> None:
        """Trim a bounded archive for a new segment. Raises SnapshotRefused if that must not be written now."""
        async with self._lock:
            if self._is_bucket:
                await self._trim_bucket(size_bytes)
                return
            limit_bytes = await self._trim(size_bytes)
            if self._bounded_bytes + size_bytes > limit_bytes:
                raise SnapshotRefused(
                    reason=f"the archive is paused at its size limit, which is {limit_bytes / _MIB:.1f} MiB with the "
                    "present free space. If it does not resume, free some disk space"
                )
            self._bounded_bytes += size_bytes

    async def _trim_bucket(self, incoming_bytes: int) -> None:
        """A bucket cannot fill up, so a failed deletion, as in a write-once bucket, does not pause the archive."""
        if self._clock.now_s() >= self._resume_at_s:
            with self._reporting("cannot trim the archive to its bound"):
                await self._trim(incoming_bytes)
            self._resume_at_s = self._clock.now_s() + _BUCKET_RETRY_DELAY_S if self._error else 0.0

    async def require_room_for_base(self) -> None:
        """Raise SnapshotRefused if a snapshot would take space from the member's writes or from other backups."""
        disk = await self._measure()
        if disk is not None and disk.free_bytes < (needed_bytes := self._snapshot_bytes(disk)):
            raise SnapshotRefused(
                reason=f"not enough disk space in {self._location} for a base snapshot: "
                f"{disk.free_bytes // _MIB} MiB free, {needed_bytes // _MIB + 1} MiB needed"
            )

    async def _trim(self, incoming_bytes: int, *, is_confirming: bool = False) -> int:
        """Delete the files that exceed the bound, and return the size limit."""
        timeline, own, inventory = await self._list()
        kept, now = self._kept(inventory, own), self._replica.cluster_time()
        files = archive_bound.bounded_files(
            _outside_unbounded_archive(timeline), [one for one in own if one not in kept]
        )
        inherited = archive_bound.inherited_runs(inventory, timeline.cluster_id, self._destination.member_name)
        self._bounded_bytes = archive_bound.segment_bytes([*inherited, *files])
        disk = await self._measure()
        limit_bytes, lasting_bytes = self._size_limit_bytes(disk), self._lasting_limit_bytes(disk)
        if inventory.is_forked(timeline.cluster_id):  # the archiver has stopped, and indexes do not order the files
            self._bounded_bytes = 0
            return 0
        bound = ArchiveBound(lasting_bytes, self._destination.history_s, now.unix_s if now.is_reliable else None)
        expired, remaining_bytes, needs_base, is_cut = archive_bound.plan_trim(files, inherited, bound, incoming_bytes)
        if self._is_bucket and (expired or needs_base) and not is_confirming:  # the plan rests on remembered files
            members = [one.name for one in self._replica.members()]
            await run_in_backup_thread(partial(self._listing.list_snapshots, timeline.cluster_id, members))
            return await self._trim(incoming_bytes, is_confirming=True)
        replacements = kept if any(one.snapshot for one in expired) and kept != self._verified else []
        if await run_in_backup_thread(partial(_first_damaged, replacements)) is not None:
            expired, needs_base = [one for one in expired if one.segments], True
        elif replacements and self._is_bucket:
            self._verified = kept
        if expired:
            log.info("archive trimmed to its bound", extra={"folder": self._location, "detail": _describe(expired)})
            await run_in_backup_thread(partial(_delete_files, self._destination, expired))
            self._destination.record_listing((await self._list())[0], now.unix_s)
            self._destination.was_cut_for_size |= is_cut
            self._destination.prune_at_s = self._clock.now_s()  # a snapshot may have stayed only for these changes
        self._bounded_bytes = remaining_bytes
        if needs_base and not self._is_saving:
            self._destination.request_base(self._replica.applied_index)
        return limit_bytes

    def _size_limit_bytes(self, disk: DiskSpace | None) -> int:
        if disk is None:
            return archive_bound.MAX_ARCHIVE_BYTES
        needed_bytes = max([self._snapshot_bytes(disk), *(goal.free_bytes for goal in self._write_goals(disk))])
        return archive_bound.size_limit_bytes(disk.capacity_bytes, disk.free_bytes + self._bounded_bytes - needed_bytes)

    def _lasting_limit_bytes(self, disk: DiskSpace | None) -> int:
        """Return the size to trim to. A sharp drop of the limit must last, unless it costs the member's writes."""
        limit_bytes, now_s = self._size_limit_bytes(disk), self._clock.now_s()
        if disk is None or 2 * limit_bytes >= self._bounded_bytes:
            self._patient_until_s = None
            return limit_bytes
        self._patient_until_s = self._patient_until_s or now_s + _BRIEF_SHORTAGE_S
        stops_writes = any(disk.free_bytes < goal.free_bytes for goal in self._write_goals(disk)[1:])
        return limit_bytes if stops_writes or now_s >= self._patient_until_s else archive_bound.MAX_ARCHIVE_BYTES

    async def _list(self) -> tuple[Timeline, list[ListedSnapshot], BackupInventory]:
        """Return this cluster's timeline, its automatic snapshots, and the whole listing."""
        inventory = await run_in_backup_thread(partial(self._listing.recall, self._replica.cluster_id))
        return inventory.timeline(self._replica.cluster_id), self._own_snapshots(inventory), inventory

    async def _measure(self) -> DiskSpace | None:
        return await run_in_backup_thread(lambda _: measure_disk(self._location, self._data_dir))

    # --- how much space is needed -------------------------------------------------------------
    def _snapshot_bytes(self, disk: DiskSpace) -> int:
        """Return the free space that a snapshot requires. On the data disk, the member needs its share too."""
        kept_bytes = SMALLEST_FLOORS.temporary_bytes
        if disk.has_data_dir:
            kept_bytes = FreeSpaceFloors.for_capacity(disk.capacity_bytes).temporary_bytes + self._owed_bytes()
        return self._data_bytes() + kept_bytes + _MIB

    def _data_bytes(self) -> int:
        return self._replica.db_size_bytes + sum(one.size_bytes for one in self._replica.databases.list_databases())

    def _write_goals(self, disk: DiskSpace) -> list[_Goal]:
        """Return the free space at which each kind of write resumes, the highest first."""
        if not disk.has_data_dir:
            return []
        floors, owed_bytes = FreeSpaceFloors.for_capacity(disk.capacity_bytes), self._owed_bytes()
        levels = floors.sql_bytes * 5 // 4, floors.sql_bytes + _MIB, floors.keys_bytes * 5 // 4
        return [_Goal(level + owed_bytes, "writes to the cluster") for level in levels]

    def _owed_bytes(self) -> int:
        """Return the free space that the log and the next checkpoint still need."""
        report = self._replica.space_report()
        return report.free_bytes - report.available_bytes

    async def _poll(self, disk: DiskSpace) -> None:
        if self._bounded_bytes > self._lasting_limit_bytes(disk):
            self._is_ample = False
            await self._trim(0)
            return
        goals, snapshot_bytes = self._write_goals(disk), self._snapshot_bytes(disk)
        write_bytes = goals[0].free_bytes if goals else 0
        self._short_polls = self._short_polls + 1 if disk.free_bytes < write_bytes else 0
        margin_bytes = FreeSpaceFloors.for_capacity(disk.capacity_bytes).sql_bytes // 2
        is_last_chance = snapshot_bytes <= disk.free_bytes < max(snapshot_bytes, write_bytes) + margin_bytes
        self._is_ample = disk.free_bytes >= max(snapshot_bytes, write_bytes) + margin_bytes + _AMPLE_BYTES
        is_short = self._short_polls >= _PATIENT_POLLS
        now_s = self._clock.now_s()
        has_changed = abs(disk.free_bytes - self._listed_free_bytes) >= _MIB or self._short_polls == _PATIENT_POLLS
        if not (is_short or is_last_chance) or not (has_changed or now_s >= self._relist_at_s):
            return
        self._listed_free_bytes, self._relist_at_s = disk.free_bytes, now_s + _RELIST_INTERVAL_S
        if is_short:
            await self._reclaim(goals)
        else:
            await self._request_early_base()
        self._resume_at_s = now_s + min((self._clock.now_s() - now_s) / _BUSY_SHARE, _RELIST_INTERVAL_S)

    async def _request_early_base(self) -> None:
        """Request a snapshot while one still fits, if the newest changes take most of the space.

        They can then be given up without making the newest state unrecoverable.
        """
        _, own, inventory = await self._list()
        candidates = self._candidates(inventory, own)
        newest_bytes = sum(one.size_bytes for one in candidates if one.is_newest_run)
        snapshots = inventory.timeline(self._replica.cluster_id).snapshots
        other_bytes = sum(one.size_bytes for one in candidates) - newest_bytes
        if snapshots and newest_bytes > max(other_bytes, snapshots[-1].file.size_bytes, _MIB):
            self._destination.request_base(self._replica.applied_index)

    # --- deleting -----------------------------------------------------------------------------
    def _own_snapshots(self, inventory: BackupInventory) -> list[ListedSnapshot]:
        members = {self._destination.member_name, *(member.name for member in self._replica.members())}
        return retention.automatic_snapshots(inventory.timeline(self._replica.cluster_id), members)

    def _kept(self, inventory: BackupInventory, own: Sequence[ListedSnapshot]) -> list[ListedSnapshot]:
        is_forked = inventory.is_forked(self._replica.cluster_id)
        return space_plan.kept_snapshots(own, self._replica.cluster_time().unix_s, is_forked=is_forked)

    def _candidates(self, inventory: BackupInventory, own: Sequence[ListedSnapshot]) -> list[Expendable]:
        cluster_id, kept = self._replica.cluster_id, self._kept(inventory, own)
        deletable = [snapshot for snapshot in own if snapshot not in kept]
        return space_plan.expendables(
            inventory.timeline(cluster_id), deletable, is_forked=inventory.is_forked(cluster_id)
        )

    async def _reclaim(self, goals: Sequence[_Goal]) -> None:
        """Reach the first of ``goals`` that can be reached. Delete nothing if none can."""
        timeline, own, inventory = await self._list()
        # Measured after the listing, so that another member's deletion is not made up for twice.
        disk = await self._measure()
        while disk is not None:
            chosen, purpose = _plan(self._candidates(inventory, own), goals, disk.free_bytes)
            kept = self._kept(inventory, own) if any(one.snapshot for one in chosen) else []
            damaged = await run_in_backup_thread(partial(_first_damaged, kept))
            if damaged is None:
                await self._delete(chosen, purpose)
                return
            own.remove(damaged)  # as in `snapshot prune`, it is neither counted nor deleted
            timeline.snapshots.remove(damaged)

    async def _delete(self, chosen: Sequence[Expendable], purpose: str) -> None:
        if not chosen:
            return
        # Reported first, because a failure or a stop may leave the deletion half done.
        report = f"deleted {_describe(chosen)} to make room for {purpose}"
        log.warning("backups deleted early for lack of disk space", extra={"folder": self._location, "detail": report})
        self._health.given_up = f"{report}; the log has earlier deletions" if self._health.given_up else report
        self._report_until_s = self._clock.now_s() + REPORT_DURATION_S
        await run_in_backup_thread(partial(_delete_files, self._destination, chosen))
        self._relist_at_s = 0.0
        if any(one.is_newest_run for one in chosen):
            self._destination.request_base(self._replica.applied_index)


def _plan(candidates: Sequence[Expendable], goals: Sequence[_Goal], free_bytes: int) -> tuple[list[Expendable], str]:
    """Return what to delete for the first goal that can be reached, and that goal's purpose."""
    for goal in goals:
        chosen = space_plan.choose(candidates, goal.free_bytes - free_bytes)
        if chosen and any(one.is_newest_run for one in chosen):
            chosen = space_plan.choose(candidates, max(goal.free_bytes, goal.free_bytes_without_newest) - free_bytes)
        if chosen is not None:
            return chosen, goal.purpose
    return [], ""


def _outside_unbounded_archive(timeline: Timeline) -> Timeline:
    """Leave out the segments that a member with ``--snapshot-changes`` may have continued, and therefore needs."""
    ends = [one.last_index for one in timeline.segments if not one.is_compressed]
    spared = range(min(ends, default=0), max(ends, default=0))
    return replace(
        timeline, segments=[s for s in timeline.segments if not (s.is_compressed and s.last_index in spared)]
    )


def _first_damaged(snapshots: Sequence[ListedSnapshot], _tick: Tick) -> ListedSnapshot | None:
    for snapshot in snapshots:
        try:
            snapshot_file.verify_stored_snapshot(snapshot.file.path)
        except SnapshotRefused as error:
            if storage.is_io_failure(error):
                raise
            log.warning("the newest snapshot is damaged, so an older one is kept", extra={"reason": error.reason})
            return snapshot
    return None


def _delete_files(destination: BackupDestination, chosen: Sequence[Expendable], tick: Tick) -> None:
    for item in chosen:
        if item.snapshot is not None:
            snapshot_file.delete_snapshot(item.snapshot.file.path)
            destination.listing.record_deleted([item.snapshot.file.name])
        for segment in item.segments:  # the oldest first, so that an interruption leaves no gap
            tick()
            storage.unlink(os.path.join(destination.location, segment.name))
            destination.listing.record_deleted([segment.name])


def _describe(chosen: Sequence[Expendable]) -> str:
    parts = [item.snapshot.file.name for item in chosen if item.snapshot]
    if ends_ms := [segment_end_ms(segment) for item in chosen for segment in item.segments]:
        parts.insert(0, f"the changes up to {format_time(max(ends_ms))}")
    return f"{', '.join(parts)} ({sum(item.size_bytes for item in chosen) / _MIB:.1f} MiB)"
