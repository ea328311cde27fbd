"""When the virtual WAL goes into the database file, and what of the log may then be dropped.

Order (rules 2, 3, 5): sample the base between two entries; make a commit index covering it durable;
checkpoint up to there; base file; manifest; trim. Others write meanwhile, and wait for none of it.
Each database has its turn alone; only a snapshot needs all of them at one index.

A checkpoint that lacks disk space is repeated later. Until then its pages stay in the virtual WAL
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
_RETRY_MAX_S = 0.25  # between checkpoints that a reader keeps incomplete
_PAUSE_FACTOR = 4  # a checkpoint that lacked space is followed by a pause so many times as long
_PAUSE_MAX_S = 10.0
_FREEING_INTERVAL_S = 3.0  # between checkpoints that are made only to free disk space


class Checkpointer:
    """Runs checkpoints one at a time. Event loop only."""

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
        self.snapshot_wanted = asyncio.Event()  # by a member for which there is none yet
        self._last_index = env.applied.index
        self._held_bytes = 0  # what a finished checkpoint left in the WAL because of readers
        self._copied_bytes = 0  # what the WAL had when the one under way began
        self._failures = 0
        self._primary_repeats = 0  # its checkpoints in this round, beyond the first
        self._is_urgent = False  # a snapshot has waited too long for readers
        self.lacks_space = False  # the last round of checkpoints did
        self._may_apply = asyncio.Event()  # see ``room_to_apply``
        self._freed_index, self._freed_s = 0, -math.inf  # when space was last freed on request
        # Held during a checkpoint, and by a snapshot for as long as the files must not change.
        self.lock = asyncio.Lock()
        self.completed = 0

    def poke(self) -> None:
        """Something was applied or executed: is a checkpoint due?"""
        limits = self._limits
        wal_bytes = self._databases.wal_bytes
        if self._held_bytes:  # the next write frees it, and what came since counts whole
            saved_bytes = sum(one.db.saved_bytes for one in self._databases.hosted)
            self._held_bytes = min(self._held_bytes, wal_bytes, saved_bytes)
        self._copied_bytes = min(self._copied_bytes, wal_bytes)
        if wal_bytes - self._held_bytes >= limits.checkpoint_hard_bytes:
            self._databases.room.clear()
            self._wanted.set()  # the one under way may be given up, and nothing else makes room
            self._update_primary_room()
        new_bytes = wal_bytes - max(self._held_bytes, self._copied_bytes)
        due = new_bytes >= limits.checkpoint_soft_bytes
        if due or self._applied.index - self._last_index >= limits.checkpoint_entries:
            self._wanted.set()

    def _update_primary_room(self) -> None:
        """At the hard limit, give etcd's database a third more, so it does not wait for SQL's.

        A follower applies entries in order, so there the headroom is for all databases together.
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
        """A checkpoint is due, whatever the WALs hold in memory."""
        self._wanted.set()

    def space_is_short(self, is_short: bool, applied_by_all: int) -> None:
        """Take the state of this member's disk; cheap enough to be called on every tick.

        While space ``is_short``, checkpoints are frequent, and the log keeps for other members only
        what lies behind ``applied_by_all``, the lowest applied index of those that are running.
        """
        index = min(applied_by_all, self._applied.index)
        self._changes.unneeded_up_to = index if is_short else 0
        now_s = self._clock.now_s()
        if is_short and index > self._freed_index and now_s - self._freed_s >= _FREEING_INTERVAL_S:
            self._freed_index, self._freed_s = index, now_s
            self._wanted.set()

    async def room_to_apply(self) -> None:
        """Return when the virtual WALs have room again, or no checkpoint can make any.

        Without disk space a follower goes on, so that it reaches the entries that free some, such
        as a drop. ``has_memory_for`` bounds its pages then.
        """
        while not (self._databases.primary_room.is_set() or self.lacks_space):
            self._may_apply.clear()
            await self._may_apply.wait()

    def has_memory_for(self, hosted: HostedDatabase | None) -> bool:
        """Tell whether a follower may take more pages of a database while checkpoints lack space.

        All WALs together may hold twice the hard limit, and that of etcd's database always once.
        """
        hard_bytes = self._limits.checkpoint_hard_bytes
        if not self.lacks_space or self._databases.wal_bytes < 2 * hard_bytes:
            return True
        return hosted is None or (hosted.machine.remembers and hosted.db.wal_bytes < hard_bytes)

    async def run(self) -> None:
        """Checkpoint whenever one is due, until cancelled."""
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
        """Hold ``lock``, for a checkpoint and what must follow it at once.

        Not before the log is replayed: a torn checkpoint may have left newer pages in the files.
        And that is waited for without the lock, for a snapshot may have to be installed first.
        """
        await self._changes.replay()
        async with self.lock:
            yield

    async def now(self) -> None:
        """Checkpoint until everything applied at some moment after the call is in the files.

        Raises CopyRefused if some of it finds no disk space.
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
        """Checkpoint what is not ``done``, one after the other, and trim the log after all.

        A database that lacks space counts as done, and its error is added to ``shortages``.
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
                    if not self._databases.heals(error):
                        raise
                    done.append(hosted)  # its pages stay in the log for the file that is to come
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
                # Still under the lock: an installation must not come between base and manifest.
                # A dropped one's, too: until its base says so, a replay needs its entries.
                try:
                    await self._changes.trim(min([index, *map(_saved, self._databases.present)]))
                except DiskFull as error:
                    shortages.append(error)
            return complete

    def _repeat_primary_if_due(self, done: list[HostedDatabase]) -> None:
        """Go on checkpointing etcd's database while readers of another prolong the round."""
        primary = self._databases.primary
        if primary is not None and primary in done:
            unsaved_bytes = primary.db.wal_bytes - primary.db.saved_bytes
            if unsaved_bytes >= self._limits.checkpoint_soft_bytes:
                done.remove(primary)
                self._primary_repeats += 1

    async def completed_at(
        self, databases: Sequence[HostedDatabase] | None = None, *, drained: bool = False
    ) -> int:
        """Like ``checkpoint``, again and again until it is complete.

        Tenants' queries can delay it for ``reader_age_max_s`` at most. Raises CopyRefused if it
        finds no disk space.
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
        """Checkpoint these databases, or all, at one index; the caller is within ``still``.

        With ``drained`` no entry behind that was made before the call. Returns the index up to
        which the files hold everything (the new base), durable, or None when readers kept a
        checkpoint from completing. Raises DiskFull, once no thread is at work on the files.
        """
        index, runs = await (self._drained_sample if drained else self._sample)(databases)
        self._copied_bytes = self._databases.wal_bytes
        # Rule 2: this covers every frame that the checkpoints will write.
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
        """Empty the WALs. At the hard limit readers must go, however young they are (rule 7)."""
        crowded = self._databases.wal_bytes >= self._limits.checkpoint_hard_bytes
        for run in runs:
            await run.hosted.free_wal(
                interrupt_after_s=0.0 if crowded else self._limits.reader_age_max_s,
                insist=crowded,
            )

    async def _sample(self, chosen: Sequence[HostedDatabase] | None) -> tuple[int, list[_Run]]:
        """Take the base between two entries (rule 3), and what each database is there."""
        async with self._applied.lock:
            index = self._applied.index
            runs = [_Run(hosted, index) for hosted in self._chosen(chosen)]
        return index, [run for run in runs if run.hosted.needs_checkpoint]

    async def _drained_sample(
        self, chosen: Sequence[HostedDatabase] | None
    ) -> tuple[int, list[_Run]]:
        """Like ``_sample``, at a moment when nothing is executing or uncommitted.

        A database that is created meanwhile executes nothing before the sample, and one that is
        dropped is left out of it. Neither starts the wait again, which might then never end.
        """
        while True:
            with self._leadership.gating_new_databases() as gates:
                # The primary is last, so that the most clients wait for no other database.
                for hosted in reversed(self._chosen(chosen)):
                    gates.callback(self._leadership.close_gate(hosted))
                    await self.drained(hosted)
                sample = await self._sample(chosen)
                # The leadership may have been lost and won again meanwhile.
                if not any(one.speculation or one.rolling_back for one in self._chosen(chosen)):
                    return sample
            await asyncio.sleep(_RETRY_S)

    async def drained(self, hosted: HostedDatabase) -> None:
        """Return when nothing is executing or uncommitted in a database.

        A batch may wait for the acknowledgement of a member that itself waits for a snapshot, which
        waits for this. After an election timeout what was executed is therefore taken back; its
        entries stay in the log and the clients are told that the outcome is unknown.
        """
        timeout_s = self._driver.election_timeout_s
        pipeline = self._leadership.pipeline_of(hosted)
        if pipeline is not None:
            drained = pipeline.drained()
            while not drained.done():
                await asyncio.wait([drained], timeout=timeout_s)
                if self.snapshot_wanted.is_set() and not drained.done():
                    self._leadership.speculation_failed(hosted)
        await hosted.rolled_back()

    def dropped(self, hosted: HostedDatabase, index: int) -> None:
        """A database was dropped by the entry at ``index``: close it when nobody is at it."""
        self._tasks.spawn(self._discard_when_possible(hosted, index))

    async def _discard_when_possible(self, hosted: HostedDatabase, index: int) -> None:
        await when_space_allows(partial(self._discard, hosted, index))
        if self._changes.unneeded_up_to:
            self._freed_index = 0  # the log may have been kept for this database

    async def _discard(self, hosted: HostedDatabase, index: int) -> None:
        async with self.lock:  # a checkpoint or a snapshot may be at it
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
        """Tell whether etcd has written as much as the hard limit since this round began."""
        limits = self._limits
        return self._primary_repeats * limits.checkpoint_soft_bytes >= limits.checkpoint_hard_bytes

    async def _finish(self, run: _Run) -> bool:
        assert run.future is not None
        try:
            # Shielded: a cancelled future would look as if the thread were done.
            complete = (await asyncio.shield(run.future)).complete
            self._counters.checkpoint_s.observe(run.taken_s)
        except ReadersBusy:  # a rollback, or frames that are just being moved
            return False
        if not complete:
            # Readers stand on old snapshots: first those over age must go, then all but those that
            # have gone before, and at the hard limit these too.
            patience_s = self._limits.reader_age_max_s / (1 << min(self._failures, 16))
            if self._databases.wal_bytes >= self._limits.checkpoint_hard_bytes:
                patience_s = 0.0
            elif self._is_urgent or self._log_has_waited_too_long():
                run.hosted.suspend_tenant_reads()
            run.hosted.db.interrupt_readers(patience_s)
            return False
        await self._databases.store_base(run.hosted, run.base)
        return True


def _saved(hosted: HostedDatabase) -> int:
    """Return the last index at which the log may end for this database's file."""
    return hosted.needs_log_from - 1


class _Run:
    """One database's checkpoint, up to where it is when this is made: between two entries."""

    def __init__(self, hosted: HostedDatabase, index: int) -> None:
        self.hosted = hosted
        self.base = BaseIndex(index, hosted.last_frames, hosted.last_note)  # once it is complete
        self.taken_s = 0.0  # once it has ended
        self.future: asyncio.Future[CheckpointResult] | None = None
        self._hold = hosted.db.hold()
        hosted.unfinished_at_base = list(hosted.unfinished or ())

    def start(self, clock: Clock, confirm_base: Callable[[HostedDatabase], None]) -> None:
        """Queue the checkpoint; see ``DatabaseSet.confirm_base``."""
        hosted = self.hosted

        def job() -> CheckpointResult:
            began_s = clock.now_s()
            confirm_base(hosted)
            save = partial(hosted.undo.save, hosted.recorded)
            result = hosted.db.checkpoint(end=self._hold.position, save=save)
            if result.complete:
                hosted.store_sums(self.base)  # whoever asked may have given up meanwhile
            self.taken_s = clock.now_s() - began_s
            return result

        self.future = self.hosted.checkpointer.run(job)
        # Nobody may wait for it any more, or another one may have failed first.
        self.future.add_done_callback(lambda done: done.cancelled() or done.exception())
