"""Automatic snapshots: on a cron schedule, and whenever archived changes need a snapshot to be
replayed on.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

from dqlite_py.backup.formats import retention, snapshot_names
from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, Timeline
from dqlite_py.backup.formats.retention import BASE_TRIGGER, SCHEDULE_TRIGGER, RetentionPolicy
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.s3 import is_s3_url
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.claims import UploadClaim, is_stop_marker
from dqlite_py.backup.tasks.destination import (
    BackupDestination,
    confirmed_last_index,
    contradicts_log,
    is_in_log,
    newest_automatic_snapshot,
)
from dqlite_py.backup.tasks.saver import SnapshotSaver
from dqlite_py.backup.tasks.space import SpaceReclaimer
from dqlite_py.errors import DqliteError, Fatal
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.lib.seams import Clock
from dqlite_py.lib.system import audit
from dqlite_py.replica.replica import Replica

MIN_BACKOFF_S: Final = 2.0
MAX_BACKOFF_S: Final = 300.0
CLOCK_POLL_INTERVAL_S: Final = 30.0  # the clock may be stepped while the scheduler waits
_READ_ONLY_DENIALS: Final = 3  # in a row; new credentials or a share may be denied briefly
_ABANDONED_AFTER_S: Final = 3600.0  # far longer than a supervisor waits for a stop
_ARCHIVE_IN_USE_S: Final = 24 * 3600.0  # after its last segment; retention spares another member's archive so long
_SKEW_S: Final = 2.0  # between the times at which members see the schedule as due

log = logging.getLogger(__name__)


def next_due_time_s(schedule: str, now_s: float) -> float:
    """Return the first Unix time after ``now_s`` at which a cron schedule (local time) is due."""
    from cronsim import CronSim  # imported lazily, because most servers have no schedule

    due: Iterator[datetime] = CronSim(schedule, datetime.fromtimestamp(now_s))
    # When daylight saving time ends, local times repeat, and the first occurrence may have passed.
    return next(due_s for one in due if (due_s := one.timestamp()) > now_s)


def _is_abandoned(bucket: str, file: snapshot_names.SnapshotName, now_s: float) -> bool:
    """Return whether a predecessor has stopped uploading this snapshot. Blocks; raises SnapshotRefused.

    A bucket has no lock that would show the upload, and the two clocks may differ. But a stopping
    server keeps its marker until the snapshot exists, so one of the two is found in this order.
    """
    if now_s - file.unix_s <= _ABANDONED_AFTER_S:
        return False
    is_stopping = any(is_stop_marker(name) for name, _ in storage.list_files(bucket, "."))
    return not (is_stopping or storage.exists(file.path))


@dataclass(eq=False)
class SnapshotScheduler:
    """Saves automatic snapshots to one backup directory or bucket, and deletes expired ones.

    It skips a snapshot that another member has already saved there.
    """

    _destination: BackupDestination
    _replica: Replica
    _saver: SnapshotSaver
    _reclaimer: SpaceReclaimer
    _config: SnapshotConfig
    _clock: Clock

    def __post_init__(self) -> None:
        self._health = self._destination.health
        self._next_s = 0.0  # when the schedule is due next
        self._due_s: float | None = None  # the scheduled time whose snapshot is still missing
        self._is_checked = False
        self._failures_in_a_row = self._denials_in_a_row = 0
        self._needs_first_base = self._is_only_writer = self._has_saved_first_base = False
        self.has_responded = asyncio.Event()  # the destination was listed and probed
        self.has_failed = asyncio.Event()
        self.is_denied = asyncio.Event()  # several attempts have shown that the destination is read-only
        # The first listing with the snapshot that this member has saved as the only writer.
        self.first_base_listing: BackupInventory | None = None
        self.has_snapshot = asyncio.Event()  # of this timeline, saved by any member

    def request_first_base(self, *, is_only_writer: bool) -> None:
        """Make ``run`` save a snapshot at once if the timeline has none.

        The only writer of a destination needs no claim for it, and so does not wait for that of a killed server.
        """
        self._needs_first_base, self._is_only_writer = True, is_only_writer

    async def save_unless_recoverable(self, index: int, *, stale: bool) -> BackupInventory:
        """Save a base snapshot unless a restore already reaches ``index``. Call this after ``run`` has ended.

        Returns a listing from after the last upload. It waits for no claim, whose holder may be stopping too.
        Raises the errors of ``SnapshotSaver.save``.
        """
        inventory, timeline = await self._list(is_complete=True)
        if inventory.is_forked(timeline.cluster_id) or contradicts_log(timeline, self._replica):
            raise await self._destination.write_fork_marker(timeline.cluster_id)
        if timeline.recoverable_index() < index:
            path = await self._save_with_room(BASE_TRIGGER, inventory, stale=stale)
            inventory, _ = await self._list(is_complete=True)
            for file, error in inventory.unreadable:
                if file.path == path:
                    raise error
            if not stale:  # pruning would wait for a quorum
                await self._prune(inventory)
        return inventory

    async def run(self) -> None:
        """Run until cancelled. Failures are reported and retried, except for Fatal errors."""
        await self._replica.wait_ready()
        self._next_s = self._next_after_now()
        while True:
            self._destination.base_snapshot_needed.clear()
            # Set during the first check too, so that a destination that hangs is reported.
            self._health.snapshot_due_unix_s = self._health.snapshot_due_unix_s or self._clock.wall_s()
            try:
                await self._attempt()
            except Fatal:
                raise
            except DqliteError as error:
                self._report(error)
                if isinstance(error, SnapshotRefused):
                    await self._reclaimer.make_room_after(error, 0)  # even a claim file may not fit
                delay_s = min(MAX_BACKOFF_S, MIN_BACKOFF_S * 2 ** min(self._failures_in_a_row - 1, 10))
                await self._wait(self._clock.now_s() + delay_s)
            else:
                self._due_s, self._failures_in_a_row, self._denials_in_a_row = None, 0, 0
                self._health.snapshot_error, self._health.snapshot_due_unix_s = "", 0.0
                self._destination.audit_needed.set()
                await self._wait(None)

    def _report(self, error: DqliteError) -> None:
        reason = error.reason if isinstance(error, SnapshotRefused) else str(error)
        is_denied = isinstance(error, SnapshotRefused) and storage.is_denied(error)
        self._denials_in_a_row = self._denials_in_a_row + 1 if is_denied else 0
        if self._denials_in_a_row >= _READ_ONLY_DENIALS:
            self.is_denied.set()
        self._failures_in_a_row += 1
        self.has_failed.set()
        self._health.snapshot_failures += 1
        self._health.snapshot_error = reason
        log.error("cannot save a snapshot; retrying", extra={"folder": self._destination.location, "reason": reason})

    async def _wait(self, retry_at_s: float | None) -> None:
        """Sleep until it is time for the next attempt to save a snapshot.

        The sleep ends at the latest when the next scheduled snapshot is due. After a failure, it
        also ends at the retry time ``retry_at_s``. If ``retry_at_s`` is None, it also ends when the
        log archiver requests a snapshot, or when the destination loses its mount.
        """
        wanted = self._destination.base_snapshot_needed if retry_at_s is None else asyncio.Event()
        while (now_s := self._now_s()) < self._next_s:
            timeout_s = min(self._next_s - now_s, CLOCK_POLL_INTERVAL_S)
            if retry_at_s is not None:
                timeout_s = min(timeout_s, retry_at_s - self._clock.now_s())
            if wanted.is_set() or timeout_s <= 0:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await wanted.wait()
            if retry_at_s is None and not await self._is_mounted():
                return
            if (
                retry_at_s is None
                and self._destination.prune_at_s is not None
                and self._clock.now_s() >= self._destination.prune_at_s
            ):
                await self._retry_pruning()
            # The clock may have been put back by years.
            self._next_s = min(self._next_s, self._next_after_now())
        self._due_s, self._next_s = self._next_s, self._next_after_now()

    async def _is_mounted(self) -> bool:
        if (mount := self._destination.mount).mount_point:
            try:
                await run_in_backup_thread(lambda _: mount.check(), storage.PROBE_TIMEOUT_S)
            except SnapshotRefused:  # the next attempt reports it
                return False
        return True

    def _now_s(self) -> float:
        """Return the time on which a majority of the voters' clocks agree.

        All members therefore see a scheduled snapshot as due at the same moment.
        """
        return self._replica.cluster_time().unix_s

    def _next_after_now(self) -> float:
        schedule = self._config.schedule
        return next_due_time_s(schedule, self._now_s()) if schedule else float("inf")

    async def _attempt(self) -> None:
        replica, check_failure = self._replica, None
        if not self._is_checked:
            await self._find_missed_time()
            try:
                await run_in_backup_thread(self._check)
                await self._remove_abandoned_uploads(is_start=True)
            except SnapshotRefused as error:  # a slow destination may still take snapshots
                check_failure = error
            self.has_responded.set()
        claim = UploadClaim(self._destination, replica.cluster_id, replica.member_id, self._clock.now_s)
        try:
            has_saved = await self._save_if_needed(claim)
        except DqliteError:
            await claim.release()
            raise
        await claim.release()
        if check_failure is not None and not has_saved:
            raise check_failure
        self._is_checked = True
        if has_saved and is_s3_url(self._destination.location):
            await self._remove_abandoned_uploads(is_start=False)

    async def _remove_abandoned_uploads(self, *, is_start: bool) -> None:
        """Delete the unfinished files of an earlier process, and those that an outage kept from being aborted."""
        now_s = self._now_s()
        try:
            await run_in_backup_thread(lambda _: self._remove_unfinished(now_s, is_start=is_start))
        except SnapshotRefused as error:  # no backup depends on this, and a bucket may forbid it
            log.warning("cannot delete incomplete backup files", extra={"reason": error.reason})

    async def _find_missed_time(self) -> None:
        """Mark a snapshot as due if a scheduled time has passed since this cluster's newest automatic snapshot."""
        inventory, timeline = await self._list()
        newest = newest_automatic_snapshot(timeline, self._now_s())
        if self._config.schedule and newest is not None and self._due_s is None:
            missed_s = next_due_time_s(self._config.schedule, newest.origin.unix_time_s + _SKEW_S)
            if missed_s <= self._now_s():
                self._due_s = missed_s
            elif await self._has_diverged(inventory) and not is_in_log(newest, self._replica):
                self._due_s = self._now_s()

    async def _has_diverged(self, inventory: BackupInventory) -> bool:
        """Return whether the backups have changes that this cluster never made, such as those of a copy."""
        replica, timeline = self._replica, inventory.timeline(self._replica.cluster_id)
        last_index = confirmed_last_index(timeline)
        is_ahead = last_index > replica.applied_index and await self._saver.try_read_barrier()
        is_ahead = is_ahead and last_index > replica.applied_index
        return is_ahead or inventory.is_forked(replica.cluster_id) or contradicts_log(timeline, replica)

    def _check(self, _tick: Callable[[], None]) -> None:
        """Test that the destination works. Blocks, so it runs in a worker thread."""
        storage.create_destination(self._destination.location)
        for reason in storage.probe_destination(self._destination.location):
            log.warning("the backup destination refuses to clean up", extra={"reason": reason})

    def _remove_unfinished(self, now_s: float, *, is_start: bool) -> None:
        """Delete this member's unfinished snapshots; after the start, only old ones. Blocks."""
        location, node = self._destination.location, self._destination.member_name
        names = snapshot_names.SCHEDULED_PREFIX, snapshot_names.BASE_PREFIX

        def is_own(name: str) -> bool:
            file = snapshot_names.parse_name(location, name)
            if file is None or not any(
                file.series == snapshot_names.member_file_name_prefix(one, node, cluster_id)
                for one in names
                for cluster_id in (0, file.cluster_id)
            ):
                return False
            is_earlier = is_start and file.cluster_id == self._replica.cluster_id
            return is_earlier or not is_s3_url(location) or _is_abandoned(location, file, now_s)

        for name in storage.remove_unfinished_writes(location, is_own, self._destination.listing.versions()):
            log.info("incomplete backup file deleted", extra={"path": os.path.join(location, name)})

    async def _list(self, *, is_complete: bool = False) -> tuple[BackupInventory, Timeline]:
        """List this cluster's snapshots, or if ``is_complete`` all backups, such as those of a replacement."""
        listing, cluster_id = self._destination.listing, self._replica.cluster_id
        list_backups = partial(listing.list_snapshots, cluster_id, [one.name for one in self._replica.members()])
        if is_complete or self._is_only_writer:
            list_backups = partial(listing.list_all, cluster_id)
        await run_in_backup_thread(lambda _: self._destination.mount.check())
        inventory = await run_in_backup_thread(list_backups)
        timeline = inventory.timeline(self._replica.cluster_id)
        await self._destination.require_writable(timeline)
        self._destination.record_listing(timeline, self._now_s())
        if timeline.snapshots:
            if self._is_only_writer and self._has_saved_first_base:
                self.first_base_listing = inventory
            self._needs_first_base = self._is_only_writer = False
            self.has_snapshot.set()
        return inventory, timeline

    def _trigger(self, timeline: Timeline) -> str:
        """Return why a snapshot is needed; empty if none is."""
        if self._due_s is not None and not any(
            snapshot.origin.trigger == SCHEDULE_TRIGGER
            and not snapshot.origin.stale
            and self._due_s - _SKEW_S <= snapshot.origin.unix_time_s <= self._now_s() + _SKEW_S
            and is_in_log(snapshot, self._replica)
            for snapshot in timeline.snapshots
        ):
            return SCHEDULE_TRIGGER
        if self._needs_first_base:
            return BASE_TRIGGER
        newest = newest_automatic_snapshot(timeline, self._now_s())
        if self._config.schedule and (newest is None or self._precedes_encryption(newest)):
            return SCHEDULE_TRIGGER
        if self._lacks_early_base(timeline):
            return BASE_TRIGGER
        if self._health.archive_interval_s:
            # A base must not precede the archive, so the archiver's first segment comes first.
            return BASE_TRIGGER if timeline.segments and timeline.lacks_base_snapshot() else ""
        return BASE_TRIGGER if self._replica.branch_origin[0] and not timeline.snapshots else ""

    def _precedes_encryption(self, snapshot: ListedSnapshot) -> bool:
        """A rebuild takes its recipients from the newest snapshot, so that must not lack them until the next is due."""
        is_outdated = bool(self._destination.recipients) and not snapshot.summary.is_encrypted
        return is_outdated and is_in_log(snapshot, self._replica)

    def _lacks_early_base(self, timeline: Timeline) -> bool:
        wanted = self._destination.early_base_index
        return bool(wanted) and all(one.origin.stale or one.origin.index < wanted for one in timeline.snapshots)

    async def _save_if_needed(self, claim: UploadClaim) -> bool:
        """Save a snapshot if one is needed, and return whether this member did so.

        Another member may save it first.
        """
        while True:
            inventory, timeline = await self._list()
            # The barrier also brings the entries of another member's snapshot, which then counts.
            is_current = bool(self._trigger(timeline)) and await self._saver.try_read_barrier()
            if not (trigger := self._trigger(timeline)):
                return False
            if not is_current:
                await claim.release()
                await self._save_stale(trigger, inventory)
                raise SnapshotRefused(reason="this member cannot reach a quorum")
            if self._is_only_writer:
                await self._save_with_room(trigger, inventory)
                self._has_saved_first_base = True
                if not (await self._list())[1].snapshots:
                    raise SnapshotRefused(reason="the destination does not list the snapshot that was just saved")
                return True
            if await claim.try_acquire():
                break
        if trigger == BASE_TRIGGER and self._destination.history_s and not self._needs_first_base:
            await self._reclaimer.require_room_for_base()
        is_early = trigger == BASE_TRIGGER and self._lacks_early_base(timeline)
        await claim.run_while_renewing(self._save_with_room(trigger, inventory))
        # Retention must spare the archive of another member, which only an archiver has followed.
        has_unseen_segments = not self._health.archive_interval_s and len(self._replica.members()) > 1
        inventory, timeline = await self._list(is_complete=has_unseen_segments)
        if not is_early:  # it must not expire the changes while they still fit
            await claim.run_while_renewing(self._prune(inventory))
        if self._trigger(timeline) == BASE_TRIGGER and not self._lacks_early_base(timeline):
            raise SnapshotRefused(reason="the archived changes still have no base snapshot")
        return True

    async def _save_with_room(self, trigger: str, inventory: BackupInventory, *, stale: bool = False) -> str:
        async with self._reclaimer.room_for_snapshot():
            return await self._save(trigger, inventory, stale=stale)

    async def _save_stale(self, trigger: str, inventory: BackupInventory) -> None:
        """Save a scheduled snapshot of this member's local state, marked as stale, because there is
        no quorum.

        This happens only if the previous attempt failed too, and if the local state is newer than
        every existing snapshot.
        """
        snapshots = inventory.timeline(self._replica.cluster_id).snapshots
        is_new = all(s.origin.index < self._replica.applied_index for s in snapshots)
        if trigger == SCHEDULE_TRIGGER and self._failures_in_a_row and is_new:
            await self._save(trigger, inventory, stale=True)

    async def _save(self, trigger: str, inventory: BackupInventory, *, stale: bool) -> str:
        """Save a snapshot under an unused name, and return its path."""
        destination, began_s = self._destination, self._clock.now_s()
        recipients = await destination.current_recipients()
        name = snapshot_names.SCHEDULED_PREFIX if trigger == SCHEDULE_TRIGGER else snapshot_names.BASE_PREFIX
        series = snapshot_names.member_file_name_prefix(name, destination.member_name, self._replica.cluster_id)
        unix_s = int(self._now_s())
        files = [snapshot.file for snapshot in inventory.snapshots()]
        files += [unreadable.file for unreadable in inventory.unreadable]
        taken = {file.unix_s for file in files if file.series == series}
        while unix_s in taken:  # never replace a file
            unix_s += 1
        file_name = snapshot_names.format_file_name(series, unix_s, encrypted=bool(recipients))
        path = os.path.join(destination.location, file_name)
        manifest = await self._saver.save(path, trigger, recipients, stale=stale)
        self._health.snapshot_duration_s = self._clock.now_s() - began_s
        fields = {"path": path, "revision": manifest.revision, "index": manifest.origin.index}
        log.info("stale snapshot saved" if stale else "snapshot saved", extra=fields)
        audit.log_event("snapshot.save")
        return path

    async def _retry_pruning(self) -> None:
        self._destination.prune_at_s = self._clock.now_s() + MAX_BACKOFF_S
        try:
            inventory, _ = await self._list()
        except SnapshotRefused as error:
            self._health.retention_error = error.reason
        else:
            await self._prune(inventory, is_retry=True)

    async def _prune(self, inventory: BackupInventory, *, is_retry: bool = False) -> None:
        """Delete the expired backups.

        A failure is reported and retried later. It is not raised, because that would save another snapshot.
        """
        cluster_id, own_name, now_s = self._replica.cluster_id, self._destination.member_name, self._now_s()
        members = {own_name, *(member.name for member in self._replica.members())}
        is_time_known = self._replica.cluster_time().is_reliable
        next_due_s = partial(next_due_time_s, self._config.schedule) if self._config.schedule else None
        max_age_s = self._config.max_age_s if is_time_known else 0.0
        keeps_history = self._config.keeps_history or any(
            one.is_compressed and one.member_name != own_name and now_s - one.written_unix_s < _ARCHIVE_IN_USE_S
            for one in inventory.timeline(cluster_id).segments
        )
        awaits_history = bool(self._destination.history_s)
        policy = RetentionPolicy(self._config.retention, max_age_s, next_due_s, keeps_history, awaits_history)

        def prune(tick: Callable[[], None]) -> None:
            def deleted(path: str) -> None:
                log.info("expired backup deleted", extra={"path": path})
                self._destination.listing.record_deleted([os.path.basename(path)])
                tick()

            retention.prune_automatic_backups(inventory, cluster_id, members, policy, now_s, deleted, is_retry=is_retry)

        has_begun = False
        try:
            if await self._has_diverged(inventory):
                # The abandoned snapshots would count as newer than every new one.
                raise await self._destination.write_fork_marker(cluster_id)
            has_begun = True
            await run_in_backup_thread(prune)
            self._health.retention_error, self._destination.prune_at_s = "", None
        except SnapshotRefused as error:
            # After a fork, no deletion was due. The next snapshot checks the history again.
            self._destination.prune_at_s = self._clock.now_s() + MAX_BACKOFF_S if has_begun else None
            self._health.retention_failures += 1
            self._health.retention_error = error.reason
            fields = {"folder": inventory.location, "reason": error.reason}
            log.error("cannot delete expired backups", extra=fields)
