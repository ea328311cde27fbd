"""Automatic snapshots: on a cron schedule, and as a base for archived changes."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Final

from dqlite_py.backup import folder, retention, storage
from dqlite_py.backup.archive import SnapshotRefused
from dqlite_py.backup.claims import Claim
from dqlite_py.backup.destination import Destination, newest_automatic
from dqlite_py.backup.inventory import Inventory, Lister, Timeline
from dqlite_py.backup.retention import BASE_TRIGGER, SCHEDULE_TRIGGER, Policy
from dqlite_py.backup.saving import Saver
from dqlite_py.backup.threads import beside
from dqlite_py.config import SnapshotConfig
from dqlite_py.errors import DqliteError, Fatal
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock
from dqlite_py.system import audit

RETRY_MIN_S: Final = 2.0
RETRY_MAX_S: Final = 300.0
POLL_S: Final = 30.0  # the clock may be stepped while the scheduler waits
_SKEW_S: Final = 2.0  # between the times at which members see the schedule as due

log = logging.getLogger(__name__)


def next_time_s(schedule: str, now_s: float) -> float:
    """Return the first Unix time after ``now_s`` at which a cron schedule (local time) is due."""
    from cronsim import CronSim  # imported lazily, because most servers have no schedule

    due: Iterator[datetime] = CronSim(schedule, datetime.fromtimestamp(now_s))
    # When daylight saving time ends, local times repeat, and the first occurrence may have passed.
    return next(due_s for one in due if (due_s := one.timestamp()) > now_s)


class Scheduler:
    """Saves snapshots to one destination, unless another member has, and applies retention."""

    def __init__(
        self,
        destination: Destination,
        replica: Replica,
        saver: Saver,
        config: SnapshotConfig,
        clock: Clock,
    ) -> None:
        self._destination = destination
        self._health = destination.health
        self._replica = replica
        self._saver = saver
        self._config = config
        self._clock = clock
        self._lister = Lister(destination.place)
        self._next_s = 0.0  # when the schedule is due next
        self._due_s: float | None = None  # the scheduled time whose snapshot is still missing
        self._is_checked = False
        self._failures_in_a_row = 0

    async def run(self) -> None:
        """Run until cancelled. Failures are reported and retried, except for Fatal errors."""
        await self._replica.ready()
        self._next_s = self._next_after_now()
        while True:
            self._destination.base_wanted.clear()
            # Set during the first check too, so that a destination that hangs is reported.
            self._health.snapshot_due_unix_s = (
                self._health.snapshot_due_unix_s or self._clock.wall_s()
            )
            try:
                await self._attempt()
            except Fatal:
                raise
            except DqliteError as error:
                self._report(error.reason if isinstance(error, SnapshotRefused) else str(error))
                delay_s = min(RETRY_MAX_S, RETRY_MIN_S * 2 ** min(self._failures_in_a_row - 1, 10))
                await self._wait(self._clock.now_s() + delay_s)
            else:
                self._due_s, self._failures_in_a_row = None, 0
                self._health.snapshot_error, self._health.snapshot_due_unix_s = "", 0.0
                await self._wait(None)

    def _report(self, reason: str) -> None:
        self._failures_in_a_row += 1
        self._health.snapshot_failures += 1
        self._health.snapshot_error = reason
        log.error("no snapshot saved", extra={"folder": self._destination.place, "reason": reason})

    async def _wait(self, retry_at_s: float | None) -> None:
        """Wait for the next scheduled time, for ``retry_at_s`` if set, else for a needed base."""
        wanted = self._destination.base_wanted if retry_at_s is None else asyncio.Event()
        while (now_s := self._now_s()) < self._next_s:
            timeout_s = min(self._next_s - now_s, POLL_S)
            if retry_at_s is not None:
                timeout_s = min(timeout_s, retry_at_s - self._clock.now_s())
            if wanted.is_set() or timeout_s <= 0:
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(wanted.wait(), timeout_s)
            # The clock may have been put back by years.
            self._next_s = min(self._next_s, self._next_after_now())
        self._due_s, self._next_s = self._next_s, self._next_after_now()

    def _now_s(self) -> float:
        """Return the cluster time, so that all members see the schedule as due together."""
        return self._replica.cluster_time().unix_s

    def _next_after_now(self) -> float:
        schedule = self._config.schedule
        return next_time_s(schedule, self._now_s()) if schedule else float("inf")

    async def _attempt(self) -> None:
        replica, check_failure = self._replica, None
        if not self._is_checked:
            await self._find_missed_time()
            try:
                await beside(self._check)
            except SnapshotRefused as error:  # a bucket that refuses deletes still takes snapshots
                check_failure = error
        claim = Claim(self._destination, replica.cluster_id, replica.member_id, self._clock.now_s)
        try:
            has_saved = await self._save_if_needed(claim)
        except DqliteError:
            await claim.release()
            raise
        await claim.release()
        if check_failure is not None and not has_saved:
            raise check_failure
        self._is_checked = True

    async def _find_missed_time(self) -> None:
        """Make the schedule due if one of its times has passed since the newest snapshot."""
        newest = newest_automatic((await self._list())[1], self._now_s())
        if self._config.schedule and newest is not None and self._due_s is None:
            missed_s = next_time_s(self._config.schedule, newest.origin.time_s + _SKEW_S)
            self._due_s = missed_s if missed_s <= self._now_s() else None

    def _check(self, _tick: Callable[[], None]) -> None:
        """(thread) Test the destination, and remove what an earlier process left unfinished."""
        place, node = self._destination.place, self._destination.node
        own = {folder.series_of(name, node) for name in (folder.SCHEDULED, folder.BASE)}

        def is_own(name: str) -> bool:
            found = folder.parse_name(place, name)
            return found is not None and found.series in own

        storage.make(place)
        storage.check(place)
        for name in storage.remove_unfinished(place, is_own):
            log.info("unfinished backup deleted", extra={"path": os.path.join(place, name)})

    async def _list(self) -> tuple[Inventory, Timeline]:
        inventory = await beside(lambda _: self._lister.list())
        timeline = inventory.timeline(self._replica.cluster_id)
        self._destination.observe(timeline, self._now_s())
        return inventory, timeline

    def _trigger(self, timeline: Timeline) -> str:
        """Return why a snapshot is needed; empty if none is."""
        if self._due_s is not None and not any(
            snapshot.origin.trigger == SCHEDULE_TRIGGER
            and not snapshot.origin.stale
            and self._due_s - _SKEW_S <= snapshot.origin.time_s <= self._now_s() + _SKEW_S
            for snapshot in timeline.snapshots
        ):
            return SCHEDULE_TRIGGER
        if self._config.record_every_s:
            # A base must not precede the archive, so the archiver's first segment comes first.
            return BASE_TRIGGER if timeline.segments and timeline.lacks_base() else ""
        return BASE_TRIGGER if self._replica.lineage[0] and not timeline.snapshots else ""

    async def _save_if_needed(self, claim: Claim) -> bool:
        """Return whether this member saved a snapshot; another member may be faster."""
        while True:
            inventory, timeline = await self._list()
            if not (trigger := self._trigger(timeline)):
                return False
            if not await self._saver.is_current():
                await claim.release()
                await self._save_stale(trigger, inventory)
                raise SnapshotRefused(reason="this member cannot reach a quorum")
            if await claim.contend(inventory):
                break
        await claim.hold_during(self._save(trigger, inventory, stale=False))
        inventory, timeline = await self._list()
        await claim.hold_during(self._prune(inventory))
        if self._trigger(timeline) == BASE_TRIGGER:
            raise SnapshotRefused(reason="the archived changes still have no base snapshot")
        return True

    async def _save_stale(self, trigger: str, inventory: Inventory) -> None:
        """Save the local state when a retry finds no quorum either, if no snapshot has it yet."""
        snapshots = inventory.timeline(self._replica.cluster_id).snapshots
        is_new = all(s.origin.index < self._replica.applied_index for s in snapshots)
        if trigger == SCHEDULE_TRIGGER and self._failures_in_a_row and is_new:
            await self._save(trigger, inventory, stale=True)

    async def _save(self, trigger: str, inventory: Inventory, *, stale: bool) -> None:
        destination, began_s = self._destination, self._clock.now_s()
        name = folder.SCHEDULED if trigger == SCHEDULE_TRIGGER else folder.BASE
        series, unix_s = folder.series_of(name, destination.node), int(self._now_s())
        files = [snapshot.file for snapshot in inventory.snapshots()]
        files += [unreadable.file for unreadable in inventory.unreadable]
        taken = {file.unix_s for file in files if file.series == series}
        while unix_s in taken:  # never replace a file, which may be of another timeline
            unix_s += 1
        file_name = folder.file_name(series, unix_s, encrypted=bool(destination.recipients))
        path = os.path.join(destination.place, file_name)
        manifest = await self._saver.save(path, trigger, destination.recipients, stale=stale)
        self._health.snapshot_took_s = self._clock.now_s() - began_s
        fields = {"path": path, "revision": manifest.revision, "index": manifest.origin.index}
        log.info("stale snapshot saved" if stale else "snapshot saved", extra=fields)
        audit.write("snapshot.save")

    async def _prune(self, inventory: Inventory) -> None:
        """Apply retention. A failure is not retried, because that would save another snapshot."""
        cluster_id, now_s = self._replica.cluster_id, self._now_s()
        members = {self._destination.node, *(member.name for member in self._replica.members())}
        is_time_known = self._replica.cluster_time().is_reliable
        policy = Policy(self._config.retention, self._config.max_age_s if is_time_known else 0.0)

        def prune(tick: Callable[[], None]) -> None:
            def deleted(path: str) -> None:
                log.info("expired backup deleted", extra={"path": path})
                tick()

            retention.prune_own(inventory, cluster_id, members, policy, now_s, deleted)

        try:
            last_index = inventory.timeline(cluster_id).last_index
            is_ahead = await self._saver.is_current() and last_index > self._replica.applied_index
            if is_ahead or inventory.is_forked(cluster_id):
                # The abandoned snapshots would count as newer than every new one.
                raise await self._destination.disown(cluster_id)
            await beside(prune)
            self._health.retention_error = ""
        except SnapshotRefused as error:
            self._health.retention_failures += 1
            self._health.retention_error = error.reason
            fields = {"folder": inventory.place, "reason": error.reason}
            log.error("expired backups not deleted", extra=fields)
