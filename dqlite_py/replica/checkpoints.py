"""Checkpoints, which move pages from the virtual WALs into the files so the log can be trimmed.

The order of steps follows from the invariants "replay before SQL", "durable base" and "manifest
before trim":

1. Sample the new base between two entries.
2. Make a commit index that covers the base durable.
3. Write the pages up to the base into the database file.
4. Write the base file, then the manifest, and then trim the log.

Writes continue during all of these steps. Databases are checkpointed one at a time; only a snapshot
needs all of them at the same index.

A checkpoint that lacks disk space is retried later. Until then its pages stay in the virtual WAL
and in the log, and the other databases are checkpointed as usual.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from dqlite_py.errors import CopyRefused, CorruptFile, DiskFull, ReadersBusy
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.full_disk import SPACE_RETRY_S, when_space_allows
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.seams import Clock
from dqlite_py.sqlite.database import CheckpointResult

_RETRY_S = 0.05
_RETRY_MAX_S = 0.25  # the longest backoff while readers keep a checkpoint incomplete
_PAUSE_FACTOR = 4  # after running out of space, pause for this multiple of the attempt's duration
_PAUSE_MAX_S = 10.0
_FREEING_INTERVAL_S = 3.0  # between checkpoints that are made only to free disk space


class Checkpointer:
    """Decides when checkpoints are due, and runs them one at a time. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        databases: DatabaseSet,
        changes: StateChanges,
        leadership: Leadership,
        driver: Driver,
    ) -> None:
        self._databases = databases
        self._applied = env.applied
        self._changes = changes
        self._leadership = leadership
        self._driver = driver
        self._limits = env.limits
        self._tasks = env.tasks
        self._clock = env.clock
        self._counters = env.counters
        self._wanted = asyncio.Event()
        self.snapshot_wanted = asyncio.Event()  # set while a member waits for a new snapshot
        self._last_index = env.applied.index
        self._held_bytes = 0  # checkpointed pages that readers keep in the WALs
        self._copied_bytes = 0  # the size of the WALs when the current checkpoint began
        self._failures = 0
        self._primary_repeats = 0  # extra checkpoints of the primary database in this round
        self._is_urgent = False  # a snapshot has waited too long for readers
        self.lacks_space = False  # whether the last round of checkpoints ran out of disk space
        self._may_apply = asyncio.Event()  # see ``wait_for_wal_capacity``
        self._freed_index, self._freed_s = 0, -math.inf  # the last checkpoint made to free space
        # Held during a checkpoint, and while a snapshot or copy needs the files to stay unchanged.
        self.lock = asyncio.Lock()
        self.completed = 0

    def poke(self) -> None:
        """Request a checkpoint if the WALs or the log have grown enough, and enforce the hard
        limit.
        """
        limits = self._limits
        wal_bytes = self._databases.wal_bytes
        if self._held_bytes:  # the next write frees these pages, so do not discount newer ones
            saved_bytes = sum(one.db.saved_bytes for one in self._databases.hosted)
            self._held_bytes = min(self._held_bytes, wal_bytes, saved_bytes)
        self._copied_bytes = min(self._copied_bytes, wal_bytes)
        if wal_bytes - self._held_bytes >= limits.checkpoint_hard_bytes:
            self._databases.room.clear()
            self._wanted.set()  # the current checkpoint may be cancelled, so request another
            self._update_primary_room()
        new_bytes = wal_bytes - max(self._held_bytes, self._copied_bytes)
        due = new_bytes >= limits.checkpoint_soft_bytes
        if due or self._applied.index - self._last_index >= limits.checkpoint_entries:
            self._wanted.set()

    def _update_primary_room(self) -> None:
        """Give the primary database headroom beyond the hard limit, so SQL cannot block etcd.

        The headroom is a third of the limit. A follower applies entries in order, so there the
        headroom applies to all databases together.
        """
        databases, hard_bytes = self._databases, self._limits.checkpoint_hard_bytes
        headroom_bytes, primary = hard_bytes // 3, databases.primary
        has_room = primary is not None and primary.db.wal_bytes < headroom_bytes
        if not self._leadership.term:
            has_room = has_room and databases.wal_bytes < hard_bytes + headroom_bytes
        if not has_room:
            databases.primary_room.clear()
        elif not databases.primary_room.is_set():
            databases.primary_room.set()
            self._may_apply.set()
            self._leadership.pump()

    def want(self) -> None:
        """Request a checkpoint regardless of the size of the WALs."""
        self._wanted.set()

    def space_is_short(self, is_short: bool, applied_by_all: int) -> None:
        """Record whether this member's disk is short of space. Cheap enough for every tick.

        While space is short, checkpoints are frequent, and the log retains for other members only
        the entries after ``applied_by_all``, the lowest applied index of all running members.
        """
        index = min(applied_by_all, self._applied.index)
        self._changes.unneeded_up_to = index if is_short else 0
        now_s = self._clock.now_s()
        if is_short and index > self._freed_index and now_s - self._freed_s >= _FREEING_INTERVAL_S:
            self._freed_index, self._freed_s = index, now_s
            self._wanted.set()

    async def room_to_apply(self) -> None:
        """Wait until the virtual WALs may grow again, or until checkpoints lack disk space.

        On a full disk a follower keeps applying, so that it reaches entries that free space, such
        as a drop. ``has_memory_for`` limits its memory in that case.
        """
        while not (self._databases.primary_room.is_set() or self.lacks_space):
            self._may_apply.clear()
            await self._may_apply.wait()

    def has_memory_for(self, hosted: HostedDatabase | None) -> bool:
        """Return whether a follower may inject more pages into a database.

        This only limits memory while checkpoints lack disk space. All WALs together may then hold
        twice the hard limit, and the primary database's WAL may always reach the hard limit.
        """
        hard_bytes = self._limits.checkpoint_hard_bytes
        if not self.lacks_space or self._databases.wal_bytes < 2 * hard_bytes:
            return True
        return hosted is None or (hosted.machine.remembers and hosted.db.wal_bytes < hard_bytes)

    async def run(self) -> None:
        """Run a round of checkpoints whenever one is requested, until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            began_s = self._clock.now_s()
            try:
                await self.now()
            except CopyRefused:
                taken_s = self._clock.now_s() - began_s
                await asyncio.sleep(min(max(SPACE_RETRY_S, _PAUSE_FACTOR * taken_s), _PAUSE_MAX_S))
                self._wanted.set()

    @asynccontextmanager
    async def still(self) -> AsyncIterator[None]:
        """Hold ``lock``, so that no other task checkpoints or replaces the database files.

        This first waits for the start-up replay, because an interrupted checkpoint may have left
        pages in the files that are newer than their base. It waits without the lock, because the
        replay may need a snapshot to be installed.
        """
        await self._changes.replay()
        async with self.lock:
            yield

    async def now(self) -> None:
        """Checkpoint every database, up to at least the current applied index.

        Raises CopyRefused if any of them lacks disk space.
        """
        done: list[HostedDatabase] = []
        shortages: list[DiskFull] = []
        while not await self._each(done, shortages):
            self._failures += 1
            await asyncio.sleep(min(_RETRY_S * self._failures, _RETRY_MAX_S))
        self._failures = self._primary_repeats = 0
        self.lacks_space = bool(shortages)
        if shortages:
            self._may_apply.set()
            raise CopyRefused from shortages.pop()

    async def _each(self, done: list[HostedDatabase], shortages: list[DiskFull]) -> bool:
        """Checkpoint each database that is not in ``done``; trim the log once all are done.

        Returns whether all are done. A database that lacks space counts as done, and its error is
        added to ``shortages``.
        """
        async with self.still():
            index, complete = self._last_index, True
            self._repeat_primary_if_due(done)
            for hosted in list(self._databases.hosted):
                if hosted in done or not (hosted.needs_checkpoint or hosted.machine.remembers):
                    await hosted.rest()
                    continue
                try:
                    found = await self.checkpoint([hosted])
                except CorruptFile as error:
                    # Not covered: tested on real servers.
                    if not self._databases.heals(error):  # pragma: no cover
                        raise
                    done.append(hosted)  # its pages stay in the log for the replacement file
                    hosted.db.put_aside()
                    continue
                except DiskFull as error:
                    done.append(hosted)
                    shortages.append(error)
                    continue
                if found is None:
                    complete = False
                else:
                    done.append(hosted)
                    index = found
            if complete:
                self._last_index = index
                if not shortages or self._databases.wal_bytes < self._limits.checkpoint_hard_bytes:
                    self._room_again()
                # Trim under the lock, so that no snapshot is installed between base and manifest.
                # Dropped databases count too: a replay needs their entries until their base moves.
                try:
                    await self._changes.trim(min([index, *map(_saved, self._databases.present)]))
                except DiskFull as error:
                    shortages.append(error)
            return complete

    def _repeat_primary_if_due(self, done: list[HostedDatabase]) -> None:
        """Checkpoint the primary database again if readers of another one prolong the round."""
        primary = self._databases.primary
        if primary is not None and primary in done:
            unsaved_bytes = primary.db.wal_bytes - primary.db.saved_bytes
            if unsaved_bytes >= self._limits.checkpoint_soft_bytes:
                done.remove(primary)
                self._primary_repeats += 1

    async def completed_at(
        self, databases: Sequence[HostedDatabase] | None = None, *, drained: bool = False
    ) -> int:
        """Retry ``checkpoint`` until it completes, and return the new base.

        Tenants' queries can delay it by at most ``max_reader_age_s``. Raises CopyRefused if the
        disk is full.
        """
        urgent_s = self._clock.now_s() + self._limits.reader_age_max_s
        try:
            index = await self.checkpoint(databases, drained=drained)
            while index is None:
                await asyncio.sleep(_RETRY_S)
                self._is_urgent = self._clock.now_s() > urgent_s
                index = await self.checkpoint(databases, drained=drained)
        except DiskFull as error:
            raise CopyRefused from error
        finally:
            self._is_urgent = False
        return index

    def _chosen(self, databases: Sequence[HostedDatabase] | None) -> list[HostedDatabase]:
        """Return those of ``databases`` that have not been dropped; all of them for None."""
        return [one for one in self._databases.hosted if databases is None or one in databases]

    def _room_again(self) -> None:
        self._databases.room.set()
        self._databases.primary_room.set()
        self._may_apply.set()
        self._leadership.pump()

    async def checkpoint(
        self, databases: Sequence[HostedDatabase] | None = None, *, drained: bool = False
    ) -> int | None:
        """Checkpoint the given databases, or all, at one index. Call it within ``exclusive``.

        Returns the new base, which is durable, or None if readers kept a checkpoint from
        completing. With ``drained``, it first waits for all batches in flight, so that every entry
        after the base was made after this call. Raises DiskFull, but only after all threads have
        stopped writing the files.
        """
        index, runs = await (self._drained_sample if drained else self._sample)(databases)
        self._copied_bytes = self._databases.wal_bytes
        # This covers every frame that will be written (invariant "replay before SQL").
        await self._driver.store_commit(index)
        for run in runs:
            await run.hosted.wake()
        for run in runs:
            run.start(self._clock, self._databases.confirm_base)
        complete = await self._finish_all(runs)
        if complete:
            await self._free_wals(runs)
            self.completed += 1
            self._copied_bytes = 0
            self._held_bytes = sum(one.db.saved_bytes for one in self._databases.hosted)
        everything = complete and databases is None
        if everything or self._databases.wal_bytes < self._limits.checkpoint_hard_bytes:
            self._room_again()
        elif not self._databases.room.is_set():
            self._update_primary_room()
        return index if complete else None

    async def _free_wals(self, runs: list[_Run]) -> None:
        """Free the checkpointed pages. At the hard limit, interrupt readers of any age."""
        crowded = self._databases.wal_bytes >= self._limits.checkpoint_hard_bytes
        for run in runs:
            await run.hosted.free_wal(
                interrupt_after_s=0.0 if crowded else self._limits.reader_age_max_s,
                insist=crowded,
            )

    async def _sample(self, chosen: Sequence[HostedDatabase] | None) -> tuple[int, list[_Run]]:
        """Sample the new base, and each database's state, between two entries.

        See invariant "durable base".
        """
        async with self._applied.lock:
            index = self._applied.index
            runs = [_Run(hosted, index) for hosted in self._chosen(chosen)]
        return index, [run for run in runs if run.hosted.needs_checkpoint]

    async def _drained_sample(
        self, chosen: Sequence[HostedDatabase] | None
    ) -> tuple[int, list[_Run]]:
        """Like ``_sample``, but at a moment when no batch is executing or uncommitted.

        A database that is created meanwhile executes nothing before the sample, and one that is
        dropped is left out. Neither event restarts the wait, which could otherwise never end.
        """
        while True:
            with self._leadership.gating_new_databases() as gates:
                # The primary database has the most clients, so it is paused last.
                for hosted in reversed(self._chosen(chosen)):
                    gates.callback(self._leadership.close_gate(hosted))
                    await self.drained(hosted)
                sample = await self._sample(chosen)
                # Leadership may have been lost and regained meanwhile.
                if not any(one.speculation or one.rolling_back for one in self._chosen(chosen)):
                    return sample
            await asyncio.sleep(_RETRY_S)

    async def drained(self, hosted: HostedDatabase) -> None:
        """Wait until a database has no executing or uncommitted batch.

        A batch may need the acknowledgement of a member that is waiting for a snapshot, which in
        turn waits for this method. To break that deadlock, the speculation is rolled back after an
        election timeout. Its entries stay in the log, and its clients get an unknown outcome.
        """
        timeout_s = self._driver.election_timeout_s
        pipeline = self._leadership.pipeline_of(hosted)
        if pipeline is not None:  # pragma: no branch - narrows the type
            drained = pipeline.drained()
            while not drained.done():
                await asyncio.wait([drained], timeout=timeout_s)
                if self.snapshot_wanted.is_set() and not drained.done():
                    self._leadership.speculation_failed(hosted)
        await hosted.rolled_back()

    def dropped(self, hosted: HostedDatabase, index: int) -> None:
        """Close the database that was dropped at ``index``, as soon as its file is not in use."""
        self._tasks.spawn(self._discard_when_possible(hosted, index))

    async def _discard_when_possible(self, hosted: HostedDatabase, index: int) -> None:
        await when_space_allows(partial(self._discard, hosted, index))
        if self._changes.unneeded_up_to:
            self._freed_index = 0  # the log may have been retained for this database

    async def _discard(self, hosted: HostedDatabase, index: int) -> None:
        async with self.lock:  # a checkpoint or a snapshot may be using the file
            await hosted.rolled_back()
            await self._driver.store_commit(index)  # a replay must not stop before the drop
            await self._databases.discard(hosted, index)

    async def _finish_all(self, runs: list[_Run]) -> bool:
        complete, shortage = True, None
        for run in runs:
            try:
                complete &= await self._finish(run)
            except DiskFull as error:
                shortage = error
        if shortage is not None:
            raise shortage
        return complete

    def _log_has_waited_too_long(self) -> bool:
        """Return whether etcd's writes during this round add up to the hard limit of the WALs."""
        limits = self._limits
        return self._primary_repeats * limits.checkpoint_soft_bytes >= limits.checkpoint_hard_bytes

    async def _finish(self, run: _Run) -> bool:
        assert run.future is not None
        try:
            # The shield keeps a cancellation from making the thread appear finished.
            complete = (await asyncio.shield(run.future)).complete
            self._counters.checkpoint_s.observe(run.taken_s)
        except ReadersBusy:  # a rollback is running, or frames are being moved
            return False  # pragma: no cover - concurrent rollback
        if not complete:
            # Readers hold old snapshots. Interrupt the oldest, and halve the allowed age after each
            # failure. At the hard limit, also interrupt reads that were interrupted before.
            patience_s = self._limits.reader_age_max_s / (1 << min(self._failures, 16))
            # Not covered: stuck reader.
            if self._databases.wal_bytes >= self._limits.checkpoint_hard_bytes:  # pragma: no cover
                patience_s = 0.0
            elif self._is_urgent or self._log_has_waited_too_long():
                run.hosted.suspend_tenant_reads()
            run.hosted.db.interrupt_readers(patience_s)
            return False
        await self._databases.store_base(run.hosted, run.base)
        return True


def _saved(hosted: HostedDatabase) -> int:
    """Return the highest index up to which this database allows the log to be trimmed."""
    return hosted.needs_log_from - 1


class _Run:
    """The checkpoint of one database. Create it between two entries: that fixes its new base."""

    def __init__(self, hosted: HostedDatabase, index: int) -> None:
        self.hosted = hosted
        self.base = BaseIndex(index, hosted.last_frames, hosted.last_note)  # valid once complete
        self.taken_s = 0.0  # set when the checkpoint ends
        self.future: asyncio.Future[CheckpointResult] | None = None
        self._hold = hosted.db.hold()
        hosted.unfinished_at_base = list(hosted.unfinished or ())

    def start(self, clock: Clock, confirm_base: Callable[[HostedDatabase], None]) -> None:
        """Queue the checkpoint on the database's checkpoint thread.

        ``confirm_base`` runs first; see ``DatabaseSet.write_pending_base``.
        """
        hosted = self.hosted

        def job() -> CheckpointResult:
            began_s = clock.now_s()
            confirm_base(hosted)
            save = partial(hosted.undo.save, hosted.recorded)
            result = hosted.db.checkpoint(end=self._hold.position, save=save)
            if result.complete:
                hosted.store_sums(self.base)  # done here because the caller may be cancelled
            self.taken_s = clock.now_s() - began_s
            return result

        self.future = self.hosted.checkpointer.run(job)
        # Retrieve the exception, because the caller may be cancelled or may fail on another run.
        self.future.add_done_callback(lambda done: done.cancelled() or done.exception())
