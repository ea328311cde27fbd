"""Checkpoints, which move pages from the in-memory WALs into the database files so the log can be trimmed.

A database's base is the log index up to which its file is complete. The order of steps follows from
the invariants "replay before SQL", "durable base" and "manifest before trim":

    1. Take the applied index as the new base, while no entry is being applied.
    2. Store a commit index that is at least the new base.
    3. Write the pages up to the new base into the database file.
    4. Store the new base, then the manifest (which records where the log starts), then trim the log.

Writes continue during all of these steps. Databases are checkpointed one at a time; only a snapshot
needs all of them at the same index.

A checkpoint that lacks disk space is retried later. Until then its pages stay in the WAL and in the
log, and the other databases are checkpointed as usual.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from dqlite_py.errors import CopyRefused, CorruptFile, DiskFull, ReadersBusy
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.apply.state_changes import CatalogChangeApplier
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import SPACE_RETRY_S, retry_while_disk_full
from dqlite_py.replica.core.limits import CONCURRENT_CHECKPOINTS
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.sqlite.database import CheckpointResult
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.leadership import Leadership

_RETRY_S = 0.05
_MAX_RETRY_S = 0.25  # the longest backoff while readers keep a checkpoint incomplete
_PAUSE_FACTOR = 4  # after running out of space, pause for this multiple of the attempt's duration
_MAX_PAUSE_S = 10.0
_FREEING_INTERVAL_S = 3.0  # between checkpoints that are made only to free disk space


class Checkpointer:
    """Decides when checkpoints are due, and runs them one at a time. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        databases: DatabaseSet,
        changes: CatalogChangeApplier,
        leadership: Leadership,
        driver: RaftDriver,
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
        self._requested = asyncio.Event()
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
        self.completed_count = 0

    def request_if_due(self) -> None:
        """Request a checkpoint if the WALs or the Raft log have grown enough.

        If the WALs have reached their hard size limit, this also holds back further writes.
        """
        limits = self._limits
        wal_bytes = self._databases.wal_bytes
        if self._held_bytes:  # the next write frees these pages, so do not discount newer ones
            saved_bytes = sum(one.db.checkpointed_wal_bytes for one in self._databases.hosted)
            self._held_bytes = min(self._held_bytes, wal_bytes, saved_bytes)
        self._copied_bytes = min(self._copied_bytes, wal_bytes)
        if wal_bytes - self._held_bytes >= limits.wal_hard_limit_bytes:
            self._databases.wal_capacity.clear()
            self._requested.set()  # the current checkpoint may be cancelled, so request another
            self._update_primary_capacity()
        new_bytes = wal_bytes - max(self._held_bytes, self._copied_bytes)
        due = new_bytes >= limits.wal_soft_limit_bytes
        if due or self._applied.index - self._last_index >= limits.checkpoint_interval_entries:
            self._requested.set()

    def _update_primary_capacity(self) -> None:
        """Decide whether etcd's database may accept writes although the in-memory WALs are full.

        SQL writes can fill the WALs to their hard size limit, but must not block etcd. So etcd's
        database may write while its own WAL is smaller than a third of that limit. A follower has a
        second condition, because it must apply all entries in order: all WALs together may exceed
        the limit by at most a third.
        """
        databases, hard_bytes = self._databases, self._limits.wal_hard_limit_bytes
        headroom_bytes, primary = hard_bytes // 3, databases.primary
        has_capacity = primary is not None and primary.db.wal_bytes < headroom_bytes
        if not self._leadership.term:
            has_capacity = has_capacity and databases.wal_bytes < hard_bytes + headroom_bytes
        if not has_capacity:
            databases.primary_wal_capacity.clear()
        elif not databases.primary_wal_capacity.is_set():
            databases.primary_wal_capacity.set()
            self._may_apply.set()
            self._leadership.run_held_batches()

    def request_checkpoint(self) -> None:
        """Request a checkpoint regardless of the size of the WALs."""
        self._requested.set()

    def update_space_pressure(self, is_short: bool, applied_by_all: int, *, is_member_absent: bool = False) -> None:
        """Record whether this member's disk is short of space.

        The call is cheap enough for every tick.

        While space is short, checkpoints run frequently, and the log is trimmed up to
        ``applied_by_all``, which is the lowest applied index of all running members. With
        ``is_member_absent``, it is trimmed only as far as that frees a segment.
        """
        index = min(applied_by_all, self._applied.index)
        self._changes.low_space_trim_index = index if is_short else 0
        self._changes.is_member_absent = is_member_absent
        now_s = self._clock.now_s()
        if is_short and index > self._freed_index and now_s - self._freed_s >= _FREEING_INTERVAL_S:
            self._freed_index, self._freed_s = index, now_s
            self._requested.set()

    def free_spilled_pages(self, needed_bytes: int) -> None:
        """Delete the files in which checkpoints have saved pages for read transactions, if that frees ``needed_bytes``.

        These transactions lose their snapshots.
        """
        if sum(hosted.db.spilled_snapshot_bytes for hosted in self._databases.hosted) >= needed_bytes:
            for hosted in self._databases.hosted:
                hosted.db.close_spilled_snapshots()

    async def wait_for_wal_capacity(self) -> None:
        """Wait until the in-memory WALs are below their size limit, or checkpoints fail on a full disk.

        On a full disk a follower must keep applying entries, so that it reaches those that free
        space, such as the drop of a database. ``has_wal_capacity_for`` limits its memory use in that
        case.
        """
        while not (self._databases.primary_wal_capacity.is_set() or self.lacks_space):
            self._may_apply.clear()
            await self._may_apply.wait()

    def has_wal_capacity_for(self, hosted: HostedDatabase | None) -> bool:
        """Return whether a follower may add more pages to the in-memory WAL of the database ``hosted``.

        The result is always True unless checkpoints are failing for lack of disk space. In that
        case all WALs together may grow to twice their hard size limit, and the WAL of etcd's
        database may always grow to that limit.
        """
        hard_bytes = self._limits.wal_hard_limit_bytes
        if not self.lacks_space or self._databases.wal_bytes < 2 * hard_bytes:
            return True
        return hosted is None or (hosted.machine.has_derived_state and hosted.db.wal_bytes < hard_bytes)

    async def run(self) -> None:
        """Run a round of checkpoints whenever one is requested, until cancelled."""
        while True:
            await self._requested.wait()
            self._requested.clear()
            began_s = self._clock.now_s()
            try:
                await self.checkpoint_all()
            except CopyRefused:
                taken_s = self._clock.now_s() - began_s
                await asyncio.sleep(min(max(SPACE_RETRY_S, _PAUSE_FACTOR * taken_s), _MAX_PAUSE_S))
                self._requested.set()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold ``lock``, so that no other task checkpoints or replaces the database files.

        This first waits until the log has been replayed at start-up, because an interrupted
        checkpoint may have left a file with a mix of old and new pages. The lock is not held during
        that wait, because the replay may need a snapshot to be installed.
        """
        await self._changes.wait_for_replay()
        async with self.lock:
            yield

    async def checkpoint_all(self) -> None:
        """Checkpoint every database, up to at least the current applied index.

        Raises CopyRefused if any of them lacks disk space.
        """
        done: list[HostedDatabase] = []
        shortages: list[DiskFull] = []
        while not await self._run_round(done, shortages):
            self._failures += 1
            await asyncio.sleep(min(_RETRY_S * self._failures, _MAX_RETRY_S))
        self._failures = self._primary_repeats = 0
        self.lacks_space = bool(shortages)
        if shortages:
            self._may_apply.set()
            raise CopyRefused from shortages.pop()

    async def _run_round(self, done: list[HostedDatabase], shortages: list[DiskFull]) -> bool:
        """Checkpoint each database that is not in ``done``; trim the log once all are done.

        Returns whether all are done. A database that lacks space counts as done, and its error is
        added to ``shortages``.
        """
        async with self.exclusive():
            index, complete = self._last_index, True
            self._repeat_if_due(done)
            for hosted in list(self._databases.hosted):
                if hosted in done or not (hosted.needs_checkpoint or hosted.machine.has_derived_state):
                    continue
                try:
                    new_base = await self.checkpoint([hosted])
                except CorruptFile as error:
                    # Not covered: tested on real servers.
                    if not self._databases.try_repair(error):  # pragma: no cover
                        raise
                    done.append(hosted)  # its pages stay in the log for the replacement file
                    hosted.db.spill_wal_to_disk()
                    continue
                except DiskFull as error:
                    done.append(hosted)
                    shortages.append(error)
                    continue
                if new_base is None:
                    complete = False
                else:
                    done.append(hosted)
                    index = new_base
            if complete:
                self._last_index = index
                if not shortages or self._databases.wal_bytes < self._limits.wal_hard_limit_bytes:
                    self._restore_wal_capacity()
                # Trim under the lock, so that no snapshot is installed between base and manifest.
                # Dropped databases count too: a replay needs their entries until their base moves.
                try:
                    await self._changes.trim_log(
                        min([index, *map(_max_trim_index, self._databases.databases_with_open_files)])
                    )
                except DiskFull as error:
                    shortages.append(error)
            return complete

    def _repeat_if_due(self, done: list[HostedDatabase]) -> None:
        """Checkpoint a database again in the current round, if its writes could otherwise have to wait.

        A round checkpoints every database once, and slow readers of one database can prolong it.
        ``done`` lists the databases that the round has finished. This method removes etcd's
        database from that list if its WAL has grown enough, and the others if the WALs are full.
        """
        are_wals_full = not self._databases.wal_capacity.is_set()
        for hosted in [one for one in self._databases.hosted if one in done]:
            unsaved_bytes = hosted.db.wal_bytes - hosted.db.checkpointed_wal_bytes
            if hosted is not self._databases.primary:
                if are_wals_full and unsaved_bytes and not self.lacks_space:
                    done.remove(hosted)
            elif unsaved_bytes >= self._limits.wal_soft_limit_bytes:
                done.remove(hosted)
                self._primary_repeats += 1

    async def checkpoint_until_complete(
        self, databases: Sequence[HostedDatabase] | None = None, *, drained: bool = False
    ) -> int:
        """Checkpoint the databases, retrying until complete; return the log index that they reflect.

        SQL clients' queries can delay the checkpoint by at most ``max_reader_age_s``. Raises
        CopyRefused if the disk is full.
        """
        urgent_s = self._clock.now_s() + self._limits.max_reader_age_s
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

    def _select(self, databases: Sequence[HostedDatabase] | None) -> list[HostedDatabase]:
        """Return those of ``databases`` that have not been dropped, or all databases if the argument is None."""
        return [one for one in self._databases.hosted if databases is None or one in databases]

    def _restore_wal_capacity(self) -> None:
        self._databases.wal_capacity.set()
        self._databases.primary_wal_capacity.set()
        self._may_apply.set()
        self._leadership.run_held_batches()

    async def checkpoint(
        self, databases: Sequence[HostedDatabase] | None = None, *, drained: bool = False
    ) -> int | None:
        """Checkpoint the given databases, or all, up to one log index.

        Call this within ``exclusive``. Returns the log index that the files now durably reflect, or
        None if readers kept a checkpoint from completing. With ``drained``, the method first waits
        until no write is executing or uncommitted. Every entry after the returned index is then
        newer than this call. Raises DiskFull, but only after all threads have stopped writing the
        files.
        """
        index, runs = await (self._drained_sample if drained else self._sample)(databases)
        self._copied_bytes = self._databases.wal_bytes
        # This covers every frame that will be written (invariant "replay before SQL").
        await self._driver.persist_commit_index(index)
        complete = await self._run_all(runs)
        if complete:
            await self._free_wals(runs)
            self.completed_count += 1
            self._copied_bytes = 0
            self._held_bytes = sum(one.db.checkpointed_wal_bytes for one in self._databases.hosted)
        everything = complete and databases is None
        if everything or self._databases.wal_bytes < self._limits.wal_hard_limit_bytes:
            self._restore_wal_capacity()
        elif not self._databases.wal_capacity.is_set():
            self._update_primary_capacity()
        return index if complete else None

    async def _free_wals(self, runs: list[_DatabaseCheckpoint]) -> None:
        """Free the WAL memory of the pages that have just been checkpointed.

        Old readers that pin these pages are interrupted. If the WALs are at their hard size limit,
        all such readers are.
        """
        at_hard_limit = self._databases.wal_bytes >= self._limits.wal_hard_limit_bytes
        for run in runs:
            await run.hosted.free_wal(
                interrupt_after_s=0.0 if at_hard_limit else self._limits.max_reader_age_s, insist=at_hard_limit
            )

    async def _sample(self, chosen: Sequence[HostedDatabase] | None) -> tuple[int, list[_DatabaseCheckpoint]]:
        """Return the applied index, and a prepared checkpoint at that index for each database that needs one.

        The apply lock is held meanwhile, so no entry is half applied. See invariant "durable base".
        """
        async with self._applied.lock:
            index = self._applied.index
            runs = [_DatabaseCheckpoint(hosted, index) for hosted in self._select(chosen)]
        return index, [run for run in runs if run.hosted.needs_checkpoint]

    async def _drained_sample(self, chosen: Sequence[HostedDatabase] | None) -> tuple[int, list[_DatabaseCheckpoint]]:
        """Wait until no write is executing or uncommitted, then prepare checkpoints.

        Returns a pair: the applied index, and a checkpoint at that index for each database that
        needs one. New writes are paused during the wait, even in databases that are created
        meanwhile. A database that is dropped meanwhile is left out. Creations and drops do not
        restart the wait, because it might then never end.
        """
        while True:
            with self._leadership.pause_writes_in_new_databases() as gates:
                # The primary database has the most clients, so it is paused last.
                for hosted in reversed(self._select(chosen)):
                    gates.callback(self._leadership.pause_batches(hosted))
                    await self.drain_database(hosted)
                sample = await self._sample(chosen)
                # Leadership may have been lost and regained meanwhile.
                if not any(one.speculation or one.is_rolling_back for one in self._select(chosen)):
                    return sample
            await asyncio.sleep(_RETRY_S)

    async def drain_database(self, hosted: HostedDatabase) -> None:
        """Wait until a database has no write batch that is executing or uncommitted.

        This can deadlock: a batch may need the acknowledgement of a member that is waiting for a
        snapshot, and the snapshot waits for this method. In that case the uncommitted batches are
        rolled back locally after an election timeout. Their entries stay in the log, and their
        clients get an unknown outcome. A large deletion of keys may finish as long as it advances.
        """
        timeout_s = self._driver.election_timeout_s
        pipeline = self._leadership.pipeline_of(hosted)
        if pipeline is not None:  # pragma: no branch - narrows the type
            drained = pipeline.wait_drained()
            while not drained.done():
                await asyncio.wait([drained], timeout=timeout_s)
                is_stuck = not (drained.done() or pipeline.is_long_batch_advancing(timeout_s))
                if self.snapshot_wanted.is_set() and is_stuck:
                    self._leadership.roll_back_speculation(hosted)
        await hosted.wait_for_rollback()

    def on_database_dropped(self, hosted: HostedDatabase, index: int) -> None:
        """Close the database that was dropped at ``index``, as soon as its file is not in use."""
        self._tasks.spawn(self._discard(hosted, index))

    async def _discard(self, hosted: HostedDatabase, index: int) -> None:
        """Close a dropped database. A user's statement may delay its threads, so the lock is not held meanwhile."""
        await hosted.wait_for_rollback()
        await retry_while_disk_full(partial(self._seal_dropped, hosted, index))
        await self._databases.close_dropped(hosted, index)
        if self._changes.low_space_trim_index:
            self._freed_index = 0  # the log may have been retained for this database

    async def _seal_dropped(self, hosted: HostedDatabase, index: int) -> None:
        async with self.lock:  # a checkpoint or a snapshot may be using the file; later ones do not
            await self._driver.persist_commit_index(index)  # a replay must not stop before the drop
            await self._databases.seal_dropped(hosted, index)

    async def _run_all(self, runs: list[_DatabaseCheckpoint]) -> bool:
        """Run checkpoints, a few at a time because each opens its database, and return whether all are complete."""
        complete, shortage = True, None
        for at in range(0, len(runs), CONCURRENT_CHECKPOINTS):
            group = runs[at : at + CONCURRENT_CHECKPOINTS]
            for run in group:
                try:
                    await run.hosted.open_connections(is_urgent=True)
                    run.start(self._clock, self._databases.write_pending_base_index)
                except DiskFull as error:
                    shortage = error
            for run in group:
                try:
                    complete &= run.future is not None and await self._finish(run)
                except DiskFull as error:
                    shortage = error
            self._databases.open_databases.close_excess()
        if shortage is not None:
            raise shortage
        return complete

    def _log_has_waited_too_long(self) -> bool:
        """Return whether unfinished checkpoints have delayed trimming the Raft log for too long.

        The log is normally trimmed after a round, in which every database is checkpointed. The
        delay is measured in the bytes that etcd has written during the current round. It is too
        long when they reach the hard size limit of the in-memory WALs.
        """
        limits = self._limits
        return self._primary_repeats * limits.wal_soft_limit_bytes >= limits.wal_hard_limit_bytes

    async def _finish(self, run: _DatabaseCheckpoint) -> bool:
        assert run.future is not None
        try:
            # The shield keeps a cancellation from making the thread appear finished.
            complete = (await shielded(run.future)).complete
            self._counters.checkpoint_s.observe(run.taken_s)
        except ReadersBusy:  # a rollback is running, or frames are being moved
            return False  # pragma: no cover - concurrent rollback
        if not complete:
            # Readers hold old snapshots. Interrupt the oldest, and halve the allowed age after each
            # failure. At the hard limit, also interrupt reads that were interrupted before.
            patience_s = self._limits.max_reader_age_s / (1 << min(self._failures, 16))
            if self._databases.wal_bytes >= self._limits.wal_hard_limit_bytes:
                patience_s = 0.0
            elif self._is_urgent or self._log_has_waited_too_long():
                run.hosted.readers.suspend_sql_client_reads()
            run.hosted.db.interrupt_readers(patience_s)
            if (leaving := run.hosted.leave_abandoned_locks()) is not None:
                self._tasks.spawn(asyncio.wait_for(leaving, None))  # noqa: TID251 - a plain await without a timeout
            return False
        await self._databases.persist_base_index(run.hosted, run.base)
        return True


def _max_trim_index(hosted: HostedDatabase) -> int:
    """Return the highest index up to which this database allows the log to be trimmed."""
    return hosted.first_needed_log_index - 1


class _DatabaseCheckpoint:
    """One run of a checkpoint on one database, up to the log index given at construction.

    Create it while no entry is being applied, because the constructor records the database's state
    at that index.
    """

    def __init__(self, hosted: HostedDatabase, index: int) -> None:
        self.hosted = hosted
        # The new base, which is valid once the checkpoint is complete.
        self.base = BaseIndex(index, hosted.last_write_index, hosted.last_metadata)
        self.taken_s = 0.0  # set when the checkpoint ends
        self.future: asyncio.Future[CheckpointResult] | None = None
        self._hold = hosted.db.pin_committed()
        hosted.part_indexes_at_base = list(hosted.partial_indexes or ())

    def start(self, clock: Clock, confirm_base: Callable[[HostedDatabase], None]) -> None:
        """Queue the checkpoint on the database's checkpoint thread.

        A full disk may have kept the previous checkpoint from recording its log index on disk. The
        job first calls ``confirm_base`` to record that index. See
        ``DatabaseSet.write_pending_base_index``.
        """
        hosted = self.hosted

        def job() -> CheckpointResult:
            began_s = clock.now_s()
            confirm_base(hosted)
            save = partial(hosted.undo_file.save, hosted.durable_base_index)
            result = hosted.db.checkpoint(end=self._hold.position, save=save)
            if result.complete:
                hosted.store_checksums(self.base)  # done here because the caller may be cancelled
            self.taken_s = clock.now_s() - began_s
            return result

        self.future = hosted.run_on_checkpoint_thread(job)
