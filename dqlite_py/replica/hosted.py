"""One database on one replica: its file, its threads and its position in the log.

Only the writer thread changes the virtual WAL, so executing a batch, injecting frames and rolling
back never overlap. ``speculation`` lists the batches that this member executed as leader, each with
the term and index of its proposal. A committed entry that matches the first of them needs no
injection (invariant "exact prefix").
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import field, replace
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from dqlite_py.errors import (
    CorruptFile,
    InvariantBroken,
    ReadersBusy,
    ReadInterrupted,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.journal.sums_file import SumsFile
from dqlite_py.journal.undo_file import UndoFile
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.tenants import TENANT
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import DatabaseRecord
from dqlite_py.replica.contract import DatabaseStatus, Machine, Session
from dqlite_py.replica.entries import FramesEntry
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.owned_tasks import FailStopWorker
from dqlite_py.replica.read_turns import Attempts, ReadTurns
from dqlite_py.replica.unfinished import ReceivedParts
from dqlite_py.seams import Worker, Workers
from dqlite_py.sqlite.database import Database, Position
from dqlite_py.sqlite.integrity import database_problems
from dqlite_py.sqlite.readers import Stop
from dqlite_py.vfs import frames

T = TypeVar("T")
NEVER = 1 << 62  # higher than any log index
_ROLLBACK_RETRY_S = 0.002
_FREE_WAL_TRIES = 250
_FREE_WAL_S = 0.05
_SUSPENSION_S = 1.0  # how long tenants' reads pause so that a checkpoint can complete
_DIGEST_CHUNK_BYTES = 1 << 20
UNSAVED_SUMS_MAX = 65_536  # a few megabytes, while a file gets its first checksums


@dataclass(slots=True)
class Request:
    """A queued write command, with the promise for its result and its deadline."""

    command: Any
    size_bytes: int
    answer: Answer[Any]
    deadline_s: float


def _nothing() -> None:
    """Do nothing. When this job has run, all earlier jobs of its worker have finished."""


def _nobody(_batch: Speculation) -> None:
    """Do nothing: the default commit callback of a batch."""


@dataclass(slots=True, eq=False)
class Speculation:
    """A batch that this leader has executed and proposed, but that is not yet committed."""

    term: int
    index: int
    position: Position
    note: bytes
    number: int
    requests: list[Request] = field(default_factory=list)  # resolved when the batch commits
    results: list[Any] = field(default_factory=list)
    committed: Callable[[Speculation], None] = _nobody  # resolves the requests
    answered: bool = False


@dataclass(slots=True)
class Damage:
    """The known damage to a database file, recorded until the file is replaced."""

    pages: set[int] = field(default_factory=set)  # 0 stands for an unknown page
    kept_from: int = NEVER  # the replacement file is replayed from this index
    lost: CorruptFile | None = None  # set if the file is missing or cannot be used
    # A page that a delta needed during replay was wrong. A later entry may still overwrite it.
    missed: CorruptFile | None = None
    stays: bool = False  # no other member has an intact file


class HostedDatabase:
    """One database with its worker threads and its position in the log. Event loop only."""

    def __init__(
        self,
        record: DatabaseRecord,
        database: Database,
        sums_file: SumsFile,
        undo: UndoFile,
        machine: Machine,
        workers: Workers,
        limits: ReplicaLimits,
        *,
        base: BaseIndex,
        filled: dict[int, HostedDatabase],
        heals: Callable[[CorruptFile], bool],
    ) -> None:
        """The database adds itself to ``nonempty_wals`` whenever its virtual WAL grows.

        ``try_repair`` starts the repair of a damaged file, and returns whether one is possible.
        """
        self.record, self.db, self.machine = record, database, machine
        self._sums_file, self._filled, self._heals = sums_file, filled, heals
        self.undo, self.base, self.last_frames = undo, base.index, base.last_frames
        self.last_note = self.base_note = base.note  # of the last write; may be empty
        self.recorded = base.index  # the value in the base file; used by the checkpoint thread
        # The newest write that local readers can see, committed or not. It is updated after the
        # pages become visible.
        self.newest_frames = base.last_frames
        self.base_frames = base.last_frames  # the last write that the database file contains
        self._first_unsaved = 0  # at or before the first write that the file lacks
        self._in_parts: list[tuple[int, int]] = []  # first and last index of each transaction
        # The log indexes of the parts of an incomplete multi-part transaction; None if there is
        # none.
        self.unfinished: list[int] | None = None
        self.unfinished_at_base: list[int] = []  # the same, when the last checkpoint began
        self.received: ReceivedParts | None = None  # parts that precede the log
        self.speculation: deque[Speculation] = deque()
        self.damage, self._limits = Damage(), limits
        self._decided = asyncio.Event()  # set when a repair has succeeded or failed
        self.sql_open = self._wanted = False
        self._waking: asyncio.Future[None] | None = None
        self._freeing: asyncio.Future[bool] | None = None  # may be queued behind a batch
        self.writer: Worker = workers.serial(f"{record.name}-writer")
        self.checkpointer: Worker = FailStopWorker(workers.serial(f"{record.name}-checkpoint"))
        self._make_readers(workers)
        self._tenants_suspended: asyncio.TimerHandle | None = None
        # One slot for each read on a caller's thread. The primary database allows no such reads.
        self._direct = [] if machine.remembers else list(range(limits.direct_readers))
        # Each batch gets a number before it executes. ``read_committed`` waits until the newest
        # batch that it may have seen has finished.
        self.batch_number = self.finished_number = self.rollback_count = 0
        self._number_waiters: list[tuple[int, asyncio.Future[bool]]] = []
        self._rolling: asyncio.Future[None] | None = None
        self.rolling_back = False  # a rollback has been requested and has not finished

    def _make_readers(self, workers: Workers) -> None:
        """Create the reader threads. On the primary database, SQL and etcd have separate pools."""

        def pool(role: str, size: int) -> list[Worker]:
            return [workers.serial(f"{self.record.name}-{role}-{n}") for n in range(size)]

        size = self._limits.reader_threads
        if self.machine.remembers:
            own, for_sql = pool("reader", size), pool("sql-reader", size)
            self._readers = own + for_sql
            self._turns, self._tenant_turns = ReadTurns(own), ReadTurns(for_sql)
        else:
            self._readers = pool("reader", size + 1)  # one user may occupy all but one
            self._turns = self._tenant_turns = ReadTurns(self._readers)

    def status(self) -> DatabaseStatus:
        """Return the database's name, size, quota and last write index."""
        record = self.record
        return DatabaseStatus(record.name, self.db.size_bytes, record.quota_bytes, self.last_frames)

    def set_quota(self, quota_bytes: int) -> None:
        """Set the size quota in the database's record and in its state machine."""
        self.record = replace(self.record, quota_bytes=quota_bytes)
        self.machine.quota_changed(quota_bytes)

    # --- following the log ------------------------------------------------------------------
    def check(self, index: int, entry: FramesEntry, entry_term: int, previous: int) -> None:
        """Verify that ``entry`` was produced in ``entry_term``, on top of the write at
        ``previous``.

        Raises InvariantBroken otherwise, because page images on another prefix would corrupt the
        file.
        """
        if entry.term != entry_term or entry.previous != previous:
            raise InvariantBroken(
                detail=f"entry {index} of {self.record.name} was made on frames "
                f"{entry.previous} in term {entry.term}, but stands in term {entry_term} "
                f"after frames {previous}"
            )

    async def inject(self, batches: Sequence[tuple[int, FramesEntry]]) -> None:
        """Append committed page images to the virtual WAL, in order, and make them visible.

        Any speculation must have been rolled back. If a multi-part transaction is incomplete, this
        must be its last part, and all earlier parts must have been injected.
        """
        assert not self.speculation
        assert not self.rolling_back

        def job() -> list[CorruptFile | None]:
            return [self.db.inject_encoded(entry.frames) for _, entry in batches]

        size_bytes = sum(frames.work_bytes(entry.frames) for _, entry in batches)
        short = size_bytes <= self._limits.short_job_bytes
        found = await (self.writer.run_short(job) if short else self.writer.run(job))
        for damage in filter(None, found):
            self._lack(damage)
        self._filled[self.record.creation_index] = self
        self._note_first(batches[0][0])
        self.last_frames = self.newest_frames = batches[-1][0]
        self.last_note = batches[-1][1].note

    def _lack(self, error: CorruptFile) -> None:
        """Handle a delta whose base page is damaged: the file needs repair.

        See invariant "exact delta base".
        """
        if not self.sql_open:
            self.damage.missed = self.damage.missed or error
        elif not self._heals(error):  # pragma: no cover - tested on real servers
            raise error

    def _note_first(self, index: int) -> None:
        """Track the first entry that the file lacks, after a transaction ended at ``index``."""
        unfinished, self.unfinished = self.unfinished, None
        if unfinished:
            self._in_parts.append((unfinished[0], index))
            index = unfinished[0]
        if self.last_frames == self.base_frames:
            self._first_unsaved = index

    async def inject_ahead(self, part: bytes) -> None:
        """Inject one part of an incomplete transaction. Readers cannot see its pages yet."""
        await self.writer.run(lambda: self.db.inject_ahead(frames.decode(part)))
        self._filled[self.record.creation_index] = self

    async def forget_unfinished(self) -> None:
        """Discard the parts of an incomplete transaction, if any, because it was aborted."""
        if self.unfinished is not None:
            self.unfinished = None
            if self.db.batches_ahead:
                await self.writer.run(self.db.forget_ahead)

    def store_sums(self, base: BaseIndex) -> None:
        """(checkpoint thread) Durably store the file's page checksums as of ``base``."""
        sums = self.db.sums
        self._sums_file.store(base, sums.sums, sums.unsaved)
        sums.unsaved.clear()

    def saved(self, base: BaseIndex) -> None:
        """Record that the database file is durably complete up to ``base``."""
        self.base, self.base_frames, self.base_note = base.index, base.last_frames, base.note
        self._in_parts = [one for one in self._in_parts if one[1] > base.index]
        # A multi-part transaction that the file lacks may have begun before the base.
        self._first_unsaved = min([base.index + 1, *(first for first, _ in self._in_parts)])

    def passed_over(self, index: int, entry: FramesEntry) -> None:
        """Skip an entry that the file already contains, but record its metadata if needed."""
        if index == self.base_frames:
            self.base_note = entry.note
            if index == self.last_frames:
                self.last_note = entry.note

    @property
    def needs_log_from(self) -> int:
        """The first log index that this database still needs for a replay or a repair."""
        first = NEVER if self.last_frames == self.base_frames else self._first_unsaved
        first = min(first, self.damage.kept_from)
        return min(first, self.unfinished[0]) if self.unfinished else first

    def speculate(self, batch: Speculation) -> None:
        """Record a batch that this member has executed and just proposed."""
        self._filled[self.record.creation_index] = self
        self.speculation.append(batch)
        self.newest_frames = batch.index

    def take_speculated(self, term: int, index: int) -> Speculation | None:
        """Mark the oldest speculative batch as committed and return it, if it is (term, index).

        Returns None if the committed entry is not that batch.
        """
        if not self.speculation:
            return None
        head = self.speculation[0]
        if head.index != index or head.term != term:
            return None
        self.speculation.popleft()
        self.db.set_committed(head.position)
        self._note_first(index)
        self.last_frames, self.last_note = index, head.note
        return head

    async def open_sql(self) -> None:
        """Allow SQL, now that all frames up to the durable commit index have been replayed."""
        if self.damage.missed is not None and self.db.lacks_pages():
            self.damage.lost = self.damage.lost or self.damage.missed
        if self.damage.lost is not None:
            raise self.damage.lost
        if self.machine.remembers:
            await self.writer.run(lambda: self.db.open_sql(readers=len(self._readers)))
        else:
            self.db.end_replay(readers=len(self._readers) + len(self._direct))
        self.sql_open = True

    async def wake(self) -> None:
        """Open the database's SQLite connections if they were closed while it was idle."""
        if self.damage.lost is not None:  # pragma: no cover - concurrent file swap
            raise self.damage.lost
        self._wanted = True
        if self.db.dormant:
            # All callers share one job. Thousands of jobs would fill the writer's queue, and a
            # batch that cannot be queued stops the replica.
            if self._waking is None or self._waking.done():
                self._waking = self.writer.run(self.db.wake)
                # Retrieve the error, as the caller may be cancelled. The next caller gets it again.
                self._waking.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.shield(self._waking)

    async def rest(self) -> None:
        """Close the SQLite connections if the database has been idle since the previous call.

        The primary database is never closed. No checkpoint may be running.
        """
        wanted, self._wanted = self._wanted or bool(self.speculation), False
        # Waiting behind a user's statement would delay the checkpoints of all databases.
        wanted = wanted or self.batch_number > self.finished_number or self.db.held
        if not (wanted or self.machine.remembers or self.db.dormant or self._rolling):
            await self.writer.run(self.db.rest)

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the file lacks committed writes, or the virtual WAL holds memory."""
        return self.last_frames != self.base_frames or self.db.wal_bytes > 0

    # --- rollback ---------------------------------------------------------------------------
    async def rolled_back(self) -> None:
        """Wait until no rollback is in progress."""
        while self._rolling is not None:
            await asyncio.shield(self._rolling)

    def begin_rollback(self) -> None:
        """Discard the speculative batches. A task must then run ``finish_rollback``."""
        assert self._rolling is None
        self._rolling = asyncio.get_running_loop().create_future()
        self.rolling_back = True
        self.speculation.clear()
        self.newest_frames = self.last_frames

    async def finish_rollback(self) -> None:
        """Reset the virtual WAL to the committed position, so that injection can continue.

        The job queues behind any executing batch. Readers of the speculative state are interrupted,
        and the rollback is retried until all of them have ended.
        """
        rolling = self._rolling
        assert rolling is not None
        while True:
            try:
                await self.writer.run(self.db.rollback_to_committed)
            except ReadersBusy:  # pragma: no cover - stuck reader
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            except CorruptFile as error:  # the rollback succeeded, but reopening failed
                if not self._heals(error):
                    raise
            break
        self.rollback_count += 1
        self.finished_number = self.batch_number
        waiters, self._number_waiters = self._number_waiters, []
        self._rolling, self.rolling_back = None, False
        rolling.set_result(None)
        for _, waiter in waiters:
            if not waiter.done():  # pragma: no branch - shutdown race
                waiter.set_result(False)

    async def replaced(self, error: CorruptFile, within_s: float = 0.0) -> None:
        """Wait for the repair of the damage that a reader found. This method always raises.

        It raises ReadInterrupted when the file has been replaced, so that the reader retries, and
        ``error`` if no repair is possible. It raises RequestTimeout after ``within_s``, which
        defaults to the request timeout.
        """
        if not self._heals(error):  # pragma: no cover - tested on real servers
            raise error
        try:
            async with asyncio.timeout(within_s or self._limits.request_timeout_s):
                await self._decided.wait()
        except TimeoutError:
            raise RequestTimeout from None
        raise error if self.damage.stays else ReadInterrupted

    def stays_damaged(self) -> None:
        """Fail all readers that wait for a repair, because no member has an intact file."""
        self.damage.stays = True
        self._decided.set()

    # --- reading ----------------------------------------------------------------------------
    def finished(self, number: int) -> None:
        """Record that all batches up to ``number`` have committed or changed nothing."""
        if number <= self.finished_number:
            return
        self.finished_number = number
        if self._number_waiters:
            keep = []
            for wanted, waiter in self._number_waiters:
                if wanted > number:
                    keep.append((wanted, waiter))
                elif not waiter.done():
                    waiter.set_result(True)
            self._number_waiters = keep

    async def read(self, query: Callable[[Session], T]) -> T:
        """Run ``query`` in a read transaction on a reader thread, and retry it if it is
        interrupted.

        Raises ReadInterrupted if the database is closed, or ReadOvertaken after too many
        interruptions.
        """
        attempts = Attempts()

        def job(stop: Stop) -> T:
            attempts.begin(stop)
            return self.db.read(query, stop=stop)

        while True:
            await self.rolled_back()
            if not self.sql_open:  # pragma: no cover - concurrent file swap
                raise ReadInterrupted
            try:
                await self.wake()
                return await self._run_read(job)
            except CorruptFile as error:
                await self.replaced(error)  # pragma: no cover - rare corruption
            except ReadInterrupted:  # pragma: no cover - rare race
                attempts.failed()
                await asyncio.sleep(_ROLLBACK_RETRY_S)

    async def read_gated(self, query: Callable[[Session], T]) -> T:
        """Run ``query``, and return its result once every batch that it may have seen is committed.

        See invariant "respond after commit".
        """
        return (await self.read_versioned(query))[0]

    async def read_versioned(self, query: Callable[[Session], T]) -> tuple[T, int]:
        """Like ``read_committed``, but also return the newest index that was certainly seen."""
        attempts = Attempts()
        while True:
            await self.rolled_back()
            if not self.sql_open:
                raise ReadInterrupted
            rollbacks = self.rollback_count
            seen: list[int] = []
            newest: list[int] = []

            def job(stop: Stop, seen: list[int] = seen, newest: list[int] = newest) -> T:
                attempts.begin(stop)
                newest.append(self.newest_frames)  # the snapshot includes this
                return self.db.read(query, lambda: seen.append(self.batch_number), stop)

            try:
                await self.wake()
                result = await self._run_read(job)
            except CorruptFile as error:
                await self.replaced(error)
            except ReadInterrupted:
                attempts.failed()
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            if rollbacks == self.rollback_count and await self._number_finished(seen[-1]):
                return result, newest[-1]

    def _run_read(self, job: Callable[[Stop], T]) -> Awaitable[T]:
        if TENANT.get() is None:
            return self._turns.run(job)

        def as_tenant(stop: Stop) -> T:
            if self._tenants_suspended is not None:
                raise ReadInterrupted
            stop.must_yield = partial(self._must_tenant_yield, self.db.wal_bytes)
            return job(stop)

        return self._tenant_turns.run(as_tenant)

    def _must_tenant_yield(self, wal_bytes_at_start: int) -> bool:
        """(reader) Return whether a tenant's query must release its snapshot.

        On the primary database it must do so long before the pages that it pins would block etcd's
        writes.
        """
        if self._tenants_suspended is not None:
            return True
        if not self.machine.remembers:
            return False
        wal_bytes, limits = self.db.wal_bytes, self._limits
        has_grown = wal_bytes - wal_bytes_at_start >= limits.checkpoint_soft_bytes
        return has_grown and 2 * wal_bytes >= limits.checkpoint_hard_bytes

    def suspend_tenant_reads(self) -> None:
        """Interrupt tenants' queries and briefly admit none, so that a checkpoint can complete."""
        if self._tenants_suspended is not None:
            self._tenants_suspended.cancel()
        loop = asyncio.get_running_loop()
        self._tenants_suspended = loop.call_later(_SUSPENSION_S, self._resume_tenant_reads)

    def _resume_tenant_reads(self) -> None:
        self._tenants_suspended = None

    async def _number_finished(self, number: int) -> bool:
        if number <= self.finished_number and self._rolling is None:
            return True
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._number_waiters.append((number, waiter))
        return await waiter

    def read_directly(self, query: Callable[[Session], T | None]) -> T | None:
        """(any thread) Run a one-statement query on the calling thread, as a fast path.

        Returns None if the caller must use ``read`` instead: the query may have seen uncommitted
        data, the connections are closed, a rollback is running, or ``max_caller_thread_readers``
        reads are already running.
        """
        if not self.sql_open or self.db.dormant or not self._direct:
            return None
        self._wanted = True
        rollbacks = self.rollback_count
        places: list[int] = []
        try:
            # Another thread may have taken the last slot. The single call cannot be interrupted
            # halfway; see ``ReaderPool.read``.
            places.extend(map(list.pop, (self._direct,)))
            result = self.db.read_statement(query)
        except (IndexError, ReadInterrupted, TooManyRequests):
            return None  # pragma: no cover - idle database
        finally:
            self._direct += places
        # The event loop runs concurrently. It counts a batch before executing it, and counts a
        # rollback before marking its batches finished, so read these in the opposite order.
        finished = self.batch_number <= self.finished_number and self._rolling is None
        return result if finished and rollbacks == self.rollback_count else None

    def read_now(self, query: Callable[[Session], T]) -> tuple[T, int] | None:
        """Run a short one-statement query on the event loop, as a fast path.

        Returns the result and the newest index that the query certainly saw. Returns None if the
        caller must use ``read`` instead: uncommitted data is visible, the connections are closed,
        or a rollback is running.
        """
        settled = self.batch_number <= self.finished_number and self._rolling is None
        if not settled or not self.sql_open or self.db.dormant:
            return None
        self._wanted = True
        newest = self.newest_frames  # the snapshot includes this
        try:
            return self.db.read_now(query, is_one_statement=True), newest
        except ReadInterrupted:
            return None
        # The caller falls back to ``read``, which waits for the repair.
        except CorruptFile as error:  # pragma: no cover - tested on real servers
            if not self._heals(error):
                raise
            return None

    async def free_wal(self, *, interrupt_after_s: float, insist: bool) -> None:
        """After a complete checkpoint, free the memory of the checkpointed pages.

        Overlapping readers could prevent that forever, so new reads are paused briefly and readers
        older than ``interrupt_after_s`` are interrupted. If readers remain, the WAL is left for the
        next checkpoint; with ``insist``, the attempt is repeated for a while.
        """
        if await self._has_freed_wal():
            return
        self.db.pause_readers()
        try:
            for _ in range(_FREE_WAL_TRIES if insist else 1):
                self.db.interrupt_readers(interrupt_after_s)
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                if await self._has_freed_wal():  # pragma: no branch - stuck reader
                    return
        finally:
            self.db.resume_readers()

    async def _has_freed_wal(self) -> bool:
        """Try to free the WAL. Return False only if readers prevent it.

        If the writer is busy, this returns True, because the writer frees the WAL before each
        batch.
        """
        database = self.db
        if self._rolling is not None or database.held or database.batches_ahead:
            return True
        if not database.saved_bytes:
            return True
        if self._freeing is not None and self._freeing.done():  # an earlier attempt finished late
            self._freeing.result()
            self._freeing = None
        if self._freeing is None:
            self._freeing = self.writer.run(database.restart_wal)
        if not (await asyncio.wait([self._freeing], timeout=_FREE_WAL_S))[0]:
            return True
        freeing, self._freeing = self._freeing, None
        freeing.result()
        return not (database.saved_bytes and database.reads_under_way)

    async def read_problems(self) -> list[str]:
        """Run SQLite's integrity check and return the problems that it reports."""
        await self.wake()
        return await self._turns.run(lambda _stop: self.db.read(database_problems))

    async def check_pages(self, first: int, count: int) -> int:
        """Verify the checksums of ``count`` pages from ``first``; return how many were checked.

        No checkpoint may run meanwhile. Checksums computed for pages that had none are stored
        periodically, and at the end of the file.
        """

        def job() -> int:
            found = self.db.check_pages(first, count)
            unsaved = len(self.db.sums.unsaved)
            if unsaved > (UNSAVED_SUMS_MAX if found == count else 0):
                self.store_sums(BaseIndex(self.base, self.base_frames, self.base_note))
            return found

        return await self.checkpointer.run(job)

    async def image_digest(self) -> tuple[bytes, int]:
        """Return the SHA-256 and size of the database file. No checkpoint may run meanwhile."""

        def job() -> tuple[bytes, int]:
            digest = sha256()
            size_bytes = self.db.copy_image(digest.update, _DIGEST_CHUNK_BYTES)
            return digest.digest(), size_bytes

        return await self.checkpointer.run(job)

    # --- closing ----------------------------------------------------------------------------------
    async def close(self) -> None:
        """Close all connections and stop the threads, without writing anything."""
        self.sql_open = False
        self._turns.close()
        self._tenant_turns.close()
        while True:
            try:
                await self.writer.run(self.db.close)
            except ReadersBusy:  # pragma: no cover - stuck reader
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            break
        # A base file may still be being written for a caller that was cancelled.
        await self.checkpointer.run_short(_nothing)
        for worker in (self.writer, self.checkpointer, *self._readers):
            worker.close()
        self._decided.set()
