"""The task that checks whether the backups in one destination could be restored, and reports it for `status`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dqlite_py.backup.formats import retention
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused, Tick
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.files import FileVersion
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks import assessment, overlap
from dqlite_py.backup.tasks.assessment import KnownBackups
from dqlite_py.backup.tasks.destination import BackupDestination
from dqlite_py.backup.tasks.file_checker import FileCheck, FileChecker
from dqlite_py.backup.tasks.health import AuditResult
from dqlite_py.backup.tasks.listing import FEW_FILES
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.consensus.cluster_time import ClusterTimeReading
from dqlite_py.replica.replica import Replica

RESULT_TIMEOUT_S: Final = 1.0  # for which a request waits for a new result
_CONTINUE_DELAY_S: Final = 10.0  # after a check that has left files unread

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Delay:
    """A time between two checks, which grows with the cost of a listing."""

    fixed_s: float
    per_file_s: float

    def for_files(self, count: int) -> float:
        return self.fixed_s + self.per_file_s * count


# The shortest and the longest time between two checks.
_DIRECTORY_DELAYS: Final = _Delay(0.1, 0.001), _Delay(300.0, 0.1)
_BUCKET_DELAYS: Final = _Delay(10.0, 1.0), _Delay(3600.0, 10.0)
# The time between two complete listings of a bucket. It limits them to 7 MB a day, however many files there are.
_LISTING_DELAY_PER_FILE_S: Final = 4.0


@dataclass(eq=False)
class BackupAuditor:
    """Checks a destination after each snapshot, on request, and at long intervals. It changes no backup."""

    _destination: BackupDestination
    _replica: Replica
    _retention_count: int
    _clock: Clock
    _auto_restores: bool  # any other cluster keeps its own data, whoever continues its backups

    def __post_init__(self) -> None:
        location = self._destination.location
        self._checker = FileChecker(self._destination.listing.lister, self._destination.fingerprints)
        self._known = KnownBackups()
        self._shortest, self._longest = _BUCKET_DELAYS if s3.is_s3_url(location) else _DIRECTORY_DELAYS
        self._file_count, self._is_complete, self._has_loaded_record = 0, True, False
        self._list_all_at_s = 0.0
        self._missing: Collection[str] = ()  # the files that the last check has reported
        self._allowed_at_s: float | None = None  # None until ``run`` is called
        self._next_done = asyncio.Event()  # is set when the next check that begins has ended

    async def refresh(self) -> None:
        """Request a check, and wait briefly for its result unless the previous one was too recent."""
        self._destination.audit_needed.set()
        if self._allowed_at_s is not None and self._allowed_at_s - self._clock.now_s() < RESULT_TIMEOUT_S:
            with suppress(TimeoutError):
                async with asyncio.timeout(RESULT_TIMEOUT_S):
                    await self._next_done.wait()

    async def run(self) -> None:
        """Run until cancelled."""
        needed, self._allowed_at_s = self._destination.audit_needed, self._clock.now_s()
        while True:
            delay_s = self._longest.for_files(self._file_count) if self._is_complete else _CONTINUE_DELAY_S
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await needed.wait()
            await asyncio.sleep(self._allowed_at_s - self._clock.now_s())
            needed.clear()
            done, self._next_done = self._next_done, asyncio.Event()
            await self._audit()
            self._allowed_at_s = self._clock.now_s() + self._shortest.for_files(self._file_count)
            done.set()

    async def _audit(self) -> None:
        destination, replica, previous = self._destination, self._replica, self._destination.health.audit
        self._known.add_segments(destination.written_segments)
        destination.written_segments.clear()
        members = [one.name for one in replica.members()]
        work = partial(self._check, replica.cluster_id, members, replica.applied_index, replica.cluster_time())
        try:
            result = await run_in_backup_thread(partial(work, self._clock.now_s()))
        except SnapshotRefused as error:  # an outage says nothing about the files, so the findings stay
            result, self._is_complete = previous._replace(check_error=error.reason), True
        destination.health.audit = result
        if result.restore_error and result.restore_error != previous.restore_error:
            log.error("the newest backup cannot be restored", extra={"reason": result.restore_error})
        if result.older_damage and result.older_damage != previous.older_damage:
            log.warning("an older backup cannot be restored", extra={"reason": result.older_damage})

    def _check(
        self,
        cluster_id: int,
        members: list[str],
        applied_index: int,
        time: ClusterTimeReading,
        now_s: float,
        tick: Tick,
    ) -> AuditResult:
        """Check the files and assess them. Blocks, so it runs in a worker thread."""
        if not self._has_loaded_record:
            self._known.add_missing(self._destination.missing_record.load(cluster_id))
            self._has_loaded_record = True
        self._destination.mount.check()
        versions = self._list(cluster_id, members, now_s, tick)
        check = self._checker.check(cluster_id, versions, now_s, tick)
        self._file_count, self._is_complete = len(versions), check.is_complete
        if check.inventory.is_forked(cluster_id):  # the archiver reports it, and the remedy is to move all files
            self._known = KnownBackups()
            self._destination.missing_record.store(cluster_id, {})
            return AuditResult()
        return self._assess(check, cluster_id, applied_index, time)

    def _list(self, cluster_id: int, members: list[str], now_s: float, tick: Tick) -> dict[str, FileVersion]:
        """Return the files. Between two complete listings of a bucket, only the newest backup is looked up."""
        listing = self._destination.listing
        if not s3.is_s3_url(self._destination.location):
            return storage.list_versions(self._destination.location)
        if now_s >= self._list_all_at_s or listing.file_count <= FEW_FILES:
            is_start = not self._list_all_at_s and listing.file_count > FEW_FILES  # another task has just listed it
            (listing.recall if is_start else listing.list_all)(cluster_id, tick)
            self._list_all_at_s = now_s + _LISTING_DELAY_PER_FILE_S * listing.file_count
        else:
            timeline = listing.list_snapshots(cluster_id, members, tick).timeline(cluster_id)
            first_index = max((one.origin.first_replay_index for one in timeline.snapshots), default=0)
            for name in {*self._missing, *(one.name for one in timeline.segments if one.last_index >= first_index)}:
                tick()
                listing.look_up(name)
        return listing.versions()

    def _assess(self, check: FileCheck, cluster_id: int, applied_index: int, time: ClusterTimeReading) -> AuditResult:
        timeline = check.inventory.timeline(cluster_id)
        intact = assessment.intact_part(timeline, check.damage)
        missing = self._missing = self._known.update(timeline, intact.recoverable_index(), applied_index)
        self._destination.missing_record.store(cluster_id, missing)
        damage = assessment.classify_damage(check.inventory, cluster_id, check.damage, missing)
        short_s = None
        if self._destination.was_cut_for_size and time.is_reliable:
            short_s = assessment.short_history_s(intact, self._destination.history_s, time.unix_s)
        rivals = overlap.describe_rivals(check.inventory, cluster_id) if self._auto_restores else ""
        # A lifecycle rule that archives a snapshot is also responsible for deleting it.
        expirable = replace(check.inventory, unreadable=[s for s in check.inventory.unreadable if not s.is_archived])
        return AuditResult(
            restore_error=rivals or assessment.summarize(damage.newest),
            has_rival=bool(rivals),
            older_damage=assessment.summarize(damage.older),
            expiry_error=retention.reason_expired_snapshot_stays(expirable, cluster_id, self._retention_count),
            short_history_s=short_s,
        )
