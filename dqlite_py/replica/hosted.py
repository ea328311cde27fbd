"""One database on one replica: its file, its threads, and where it stands in the log.

The writer worker is the only thread that changes the virtual WAL, so a batch, an injection and a
rollback can never overlap. ``speculation`` lists what this member executed as leader and proposed
under exactly that (term, index); an entry found at its head needs no injection (rule 1).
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
NEVER = 1 << 62  # an index that no log reaches
_ROLLBACK_RETRY_S = 0.002
_FREE_WAL_TRIES = 250
_FREE_WAL_S = 0.05
_SUSPENSION_S = 1.0  # of tenants' reads, so that a checkpoint can complete
_DIGEST_CHUNK_BYTES = 1 << 20
UNSAVED_SUMS_MAX = 65_536  # of pages, some megabytes, while all of a file's are learned


@dataclass(slots=True)
class Request:
    """A command that waits to be executed."""

    command: Any
    size_bytes: int
    answer: Answer[Any]
    deadline_s: float


def _nothing() -> None:
    """A job behind which all earlier ones of its worker are done."""


def _nobody(_batch: Speculation) -> None:
    """Answers a batch for which nobody waits."""


@dataclass(slots=True, eq=False)
class Speculation:
    """A batch executed here and proposed, not yet known to be committed."""

    term: int
    index: int
    position: Position
    note: bytes
    number: int
    requests: list[Request] = field(default_factory=list)  # whom its commitment answers
    results: list[Any] = field(default_factory=list)
    committed: Callable[[Speculation], None] = _nobody  # answers, once readers may see it
    answered: bool = False


@dataclass(slots=True)
class Damage:
    """What is wrong with a database's file, until another one takes its place."""

    pages: set[int] = field(default_factory=set)  # 0 among them: not known which
    kept_from: int = NEVER  # where in the log the other file may go on
    lost: CorruptFile | None = None  # why there is no file at all
    missed: CorruptFile | None = None  # what the replay did not find; the log may have it later on
    stays: bool = False  # nobody has a whole file


class HostedDatabase:
    """A database, its worker threads and its place in the log. Event loop only."""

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
        """It puts itself into ``filled``, by creation index, whenever its virtual WAL grows.
        ``heals`` is asked whether a damaged file will be replaced."""
        self.record, self.db, self.machine = record, database, machine
        self._sums_file, self._filled, self._heals = sums_file, filled, heals
        self.undo, self.base, self.last_frames = undo, base.index, base.last_frames
        self.last_note = self.base_note = base.note  # of that entry; empty if nobody knows
        self.recorded = base.index  # in the base file; of the thread that checkpoints
        # Of the newest batch that readers can see here, committed or not; never ahead of them.
        self.newest_frames = base.last_frames
        self.base_frames = base.last_frames  # the last frame entry that the file itself holds
        self._first_unsaved = 0  # the first frame entry that it lacks, or one before that
        self._in_parts: list[tuple[int, int]] = []  # first and last entry of those it lacks
        # Where in the log the parts are of a transaction whose last part has not come.
        self.unfinished: list[int] | None = None
        self.unfinished_at_base: list[int] = []  # when a checkpoint last took a base
        self.received: ReceivedParts | None = None  # which the log does not have
        self.speculation: deque[Speculation] = deque()
        self.damage, self._limits = Damage(), limits
        self._decided = asyncio.Event()  # whether another file takes its place
        self.sql_open = self._wanted = False
        self._waking: asyncio.Future[None] | None = None
        self._freeing: asyncio.Future[bool] | None = None  # behind a batch that is executing
        self.writer: Worker = workers.serial(f"{record.name}-writer")
        self.checkpointer: Worker = FailStopWorker(workers.serial(f"{record.name}-checkpoint"))
        self._make_readers(workers)
        self._tenants_suspended: asyncio.TimerHandle | None = None
        # A place for each thread that may read now; nobody does where memory follows the tables.
        self._direct = [] if machine.remembers else list(range(limits.direct_readers))
        # Batches are numbered before they execute; a gated read waits for the number it saw.
        self.batch_number = self.finished_number = self.rollback_count = 0
        self._number_waiters: list[tuple[int, asyncio.Future[bool]]] = []
        self._rolling: asyncio.Future[None] | None = None
        self.rolling_back = False  # a rollback has been ordered and has not finished

    def _make_readers(self, workers: Workers) -> None:
        """Make the reader threads. SQL on the primary database has its own, apart from etcd's."""

        def pool(role: str, size: int) -> list[Worker]:
            return [workers.serial(f"{self.record.name}-{role}-{n}") for n in range(size)]

        size = self._limits.reader_threads
        if self.machine.remembers:
            own, for_sql = pool("reader", size), pool("sql-reader", size)
            self._readers = own + for_sql
            self._turns, self._tenant_turns = ReadTurns(own), ReadTurns(for_sql)
        else:
            self._readers = pool("reader", size + 1)  # one user gets all but one
            self._turns = self._tenant_turns = ReadTurns(self._readers)

    def status(self) -> DatabaseStatus:
        """Return what clients may know of it."""
        record = self.record
        return DatabaseStatus(record.name, self.db.size_bytes, record.quota_bytes, self.last_frames)

    def set_quota(self, quota_bytes: int) -> None:
        """Let the database have another size from now on."""
        self.record = replace(self.record, quota_bytes=quota_bytes)
        self.machine.quota_changed(quota_bytes)

    # --- following the log ------------------------------------------------------------------
    def check(self, index: int, entry: FramesEntry, entry_term: int, previous: int) -> None:
        """Verify that ``entry`` belongs right after the frames of entry ``previous``.

        Raises InvariantBroken: a page image on another prefix would corrupt the file.
        """
        if entry.term != entry_term or entry.previous != previous:
            raise InvariantBroken(
                detail=f"entry {index} of {self.record.name} was made on frames "
                f"{entry.previous} in term {entry.term}, but stands in term {entry_term} "
                f"after frames {previous}"
            )

    async def inject(self, batches: Sequence[tuple[int, FramesEntry]]) -> None:
        """Make committed page images visible, in order; speculation must be gone.

        If a transaction is unfinished, this is its end, and all before it are in place.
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
        """The file does not have a page on which a delta rests: another one must come (rule 25)."""
        if not self.sql_open:
            self.damage.missed = self.damage.missed or error
        elif not self._heals(error):
            raise error

    def _note_first(self, index: int) -> None:
        """Frames have come with the entry at ``index``, perhaps as the end of several."""
        unfinished, self.unfinished = self.unfinished, None
        if unfinished:
            self._in_parts.append((unfinished[0], index))
            index = unfinished[0]
        if self.last_frames == self.base_frames:
            self._first_unsaved = index

    async def inject_ahead(self, part: bytes) -> None:
        """Put pages of the unfinished transaction in place, where nobody sees them."""
        await self.writer.run(lambda: self.db.inject_ahead(frames.decode(part)))
        self._filled[self.record.creation_index] = self

    async def forget_unfinished(self) -> None:
        """The last part of the unfinished transaction, if there is one, will never come."""
        if self.unfinished is not None:
            self.unfinished = None
            if self.db.batches_ahead:
                await self.writer.run(self.db.forget_ahead)

    def store_sums(self, base: BaseIndex) -> None:
        """(checkpoint thread) Make durable what pages sum up to in the file, now at ``base``."""
        sums = self.db.sums
        self._sums_file.store(base, sums.sums, sums.unsaved)
        sums.unsaved.clear()

    def saved(self, base: BaseIndex) -> None:
        """The file holds everything up to ``base``, durably."""
        self.base, self.base_frames, self.base_note = base.index, base.last_frames, base.note
        self._in_parts = [one for one in self._in_parts if one[1] > base.index]
        # Or later, if frames have come since; but parts may lie before a base that lacks them.
        self._first_unsaved = min([base.index + 1, *(first for first, _ in self._in_parts)])

    def passed_over(self, index: int, entry: FramesEntry) -> None:
        """The file has these frames already; it may not know their note."""
        if index == self.base_frames:
            self.base_note = entry.note
            if index == self.last_frames:
                self.last_note = entry.note

    @property
    def needs_log_from(self) -> int:
        """The first index of the log without which the file would be incomplete."""
        first = NEVER if self.last_frames == self.base_frames else self._first_unsaved
        first = min(first, self.damage.kept_from)
        return min(first, self.unfinished[0]) if self.unfinished else first

    def speculate(self, batch: Speculation) -> None:
        """A batch that was executed here has been proposed."""
        self._filled[self.record.creation_index] = self
        self.speculation.append(batch)
        self.newest_frames = batch.index

    def take_speculated(self, term: int, index: int) -> Speculation | None:
        """Take out the batch that the committed entry is, if it was executed here."""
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
        """Leave replay: every frame up to the durable commit index is in place."""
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
        """Open the connections if the database does without them so far."""
        if self.damage.lost is not None:
            raise self.damage.lost
        self._wanted = True
        if self.db.dormant:
            # One job for all who ask: thousands would fill the writer's queue, and a batch that
            # finds no place there stops the replica.
            if self._waking is None or self._waking.done():
                self._waking = self.writer.run(self.db.wake)
                # Whoever asked may have given up; the next one meets the same error.
                self._waking.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.shield(self._waking)

    async def rest(self) -> None:
        """Close the connections if nobody has wanted one since the last call.

        Only where memory does not follow the tables, and while no checkpoint runs.
        """
        wanted, self._wanted = self._wanted or bool(self.speculation), False
        # Behind a user's statement this would hold up the checkpoints of all databases.
        wanted = wanted or self.batch_number > self.finished_number or self.db.held
        if not (wanted or self.machine.remembers or self.db.dormant or self._rolling):
            await self.writer.run(self.db.rest)

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the log or memory holds pages that the file lacks, or could do without."""
        return self.last_frames != self.base_frames or self.db.wal_bytes > 0

    # --- rollback ---------------------------------------------------------------------------
    async def rolled_back(self) -> None:
        """Return when no rollback is under way."""
        while self._rolling is not None:
            await asyncio.shield(self._rolling)

    def begin_rollback(self) -> None:
        """Forget speculation at once; ``finish_rollback`` must be run by an owned task."""
        assert self._rolling is None
        self._rolling = asyncio.get_running_loop().create_future()
        self.rolling_back = True
        self.speculation.clear()
        self.newest_frames = self.last_frames

    async def finish_rollback(self) -> None:
        """Return the virtual WAL to the committed position, then let injection go on.

        Queued behind a batch that may be executing. Readers on the speculative state are
        interrupted; until the last has gone the rollback is tried again.
        """
        rolling = self._rolling
        assert rolling is not None
        while True:
            try:
                await self.writer.run(self.db.rollback_to_committed)
            except ReadersBusy:
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            except CorruptFile as error:  # it is rolled back, and can not be opened
                if not self._heals(error):
                    raise
            break
        self.rollback_count += 1
        self.finished_number = self.batch_number
        waiters, self._number_waiters = self._number_waiters, []
        self._rolling, self.rolling_back = None, False
        rolling.set_result(None)
        for _, waiter in waiters:
            if not waiter.done():
                waiter.set_result(False)

    async def replaced(self, error: CorruptFile, within_s: float = 0.0) -> None:
        """Raise ReadInterrupted once another file is here, for whoever has met a damaged page.

        Raises ``error`` if there will be none, RequestTimeout if it takes longer than
        ``within_s``, or else than a request may take.
        """
        if not self._heals(error):
            raise error
        try:
            async with asyncio.timeout(within_s or self._limits.request_timeout_s):
                await self._decided.wait()
        except TimeoutError:
            raise RequestTimeout from None
        raise error if self.damage.stays else ReadInterrupted

    def stays_damaged(self) -> None:
        """Tell all who need the damaged page that nobody has a whole file."""
        self.damage.stays = True
        self._decided.set()

    # --- reading ----------------------------------------------------------------------------
    def finished(self, number: int) -> None:
        """All batches up to ``number`` are committed or changed nothing."""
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
        """Run ``query`` in a read transaction on a reader thread; repeated if interrupted.

        Raises ReadInterrupted once the database is closed here, ReadOvertaken if it is interrupted
        too often.
        """
        attempts = Attempts()

        def job(stop: Stop) -> T:
            attempts.begin(stop)
            return self.db.read(query, stop=stop)

        while True:
            await self.rolled_back()
            if not self.sql_open:
                raise ReadInterrupted
            try:
                await self.wake()
                return await self._run_read(job)
            except CorruptFile as error:
                await self.replaced(error)
            except ReadInterrupted:
                attempts.failed()
                await asyncio.sleep(_ROLLBACK_RETRY_S)

    async def read_gated(self, query: Callable[[Session], T]) -> T:
        """Run ``query``; return once every batch it can have seen is committed (rule 4)."""
        return (await self.read_versioned(query))[0]

    async def read_versioned(self, query: Callable[[Session], T]) -> tuple[T, int]:
        """Like ``read_gated``; return also the index of the newest entry it saw for certain."""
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
                newest.append(self.newest_frames)  # before the snapshot: it has this, or more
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
        """(reader) Tell whether a tenant's query has to release its snapshot.

        On the primary database it does so long before the pages that it retains make etcd's writes
        wait.
        """
        if self._tenants_suspended is not None:
            return True
        if not self.machine.remembers:
            return False
        wal_bytes, limits = self.db.wal_bytes, self._limits
        has_grown = wal_bytes - wal_bytes_at_start >= limits.checkpoint_soft_bytes
        return has_grown and 2 * wal_bytes >= limits.checkpoint_hard_bytes

    def suspend_tenant_reads(self) -> None:
        """Interrupt tenants' queries and start none for a moment, so a checkpoint can complete."""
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
        """(any thread) Run ``query``, one statement, at once; None if ``read`` has to see to it.

        It has while anything that this one saw may not be committed (rule 4), while the database
        rests or is rolled back, and for more than ``direct_readers`` at once.
        """
        if not self.sql_open or self.db.dormant or not self._direct:
            return None
        self._wanted = True
        rollbacks = self.rollback_count
        places: list[int] = []
        try:
            # Another thread may have taken the last one. One call, as in ``ReaderPool.read``.
            places.extend(map(list.pop, (self._direct,)))
            result = self.db.read_statement(query)
        except (IndexError, ReadInterrupted, TooManyRequests):
            return None
        finally:
            self._direct += places
        # The event loop goes on meanwhile. It counts a batch before that runs, and a rollback
        # before it says that the batches are finished; so we look in the opposite order.
        finished = self.batch_number <= self.finished_number and self._rolling is None
        return result if finished and rollbacks == self.rollback_count else None

    def read_now(self, query: Callable[[Session], T]) -> tuple[T, int] | None:
        """Run ``query``, one short statement, on the event loop; None if ``read`` has to see to it.

        It has while anything that this one could see may not be committed (rule 4), and while the
        database rests or is rolled back. The number is that of the newest entry that it saw for
        certain.
        """
        settled = self.batch_number <= self.finished_number and self._rolling is None
        if not settled or not self.sql_open or self.db.dormant:
            return None
        self._wanted = True
        newest = self.newest_frames  # before the snapshot: it has this, or more
        try:
            return self.db.read_now(query, is_one_statement=True), newest
        except ReadInterrupted:
            return None
        except CorruptFile as error:  # whoever waits has its answer from another file
            if not self._heals(error):
                raise
            return None

    async def free_wal(self, *, interrupt_after_s: float, insist: bool) -> None:
        """After a complete checkpoint: free the memory of what the file has, if no reader needs it.

        Under permanently overlapping readers new reads wait a moment (rule 7), and those over
        age are interrupted. If some stay, the WAL is left for the next checkpoint, or, to
        ``insist``, waited for.
        """
        if await self._has_freed_wal():
            return
        self.db.pause_readers()
        try:
            for _ in range(_FREE_WAL_TRIES if insist else 1):
                self.db.interrupt_readers(interrupt_after_s)
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                if await self._has_freed_wal():
                    return
        finally:
            self.db.resume_readers()

    async def _has_freed_wal(self) -> bool:
        """Try it; True also if it is not readers that are in the way.

        Then it is the writer, which does the same before each batch.
        """
        database = self.db
        if self._rolling is not None or database.held or database.batches_ahead:
            return True
        if not database.saved_bytes:
            return True
        if self._freeing is not None and self._freeing.done():  # long ago, behind a batch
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
        """Return what SQLite's integrity check complains about."""
        await self.wake()
        return await self._turns.run(lambda _stop: self.db.read(database_problems))

    async def check_pages(self, first: int, count: int) -> int:
        """Look at pages of the file, see ``Database.check_pages``; no checkpoint may run meanwhile.

        What has been learned is made durable now and then, and when the last page has been seen.
        """

        def job() -> int:
            found = self.db.check_pages(first, count)
            unsaved = len(self.db.sums.unsaved)
            if unsaved > (UNSAVED_SUMS_MAX if found == count else 0):
                self.store_sums(BaseIndex(self.base, self.base_frames, self.base_note))
            return found

        return await self.checkpointer.run(job)

    async def image_digest(self) -> tuple[bytes, int]:
        """Return the SHA-256 and length of the main file; no checkpoint may run meanwhile."""

        def job() -> tuple[bytes, int]:
            digest = sha256()
            size_bytes = self.db.copy_image(digest.update, _DIGEST_CHUNK_BYTES)
            return digest.digest(), size_bytes

        return await self.checkpointer.run(job)

    # --- the end ----------------------------------------------------------------------------
    async def close(self) -> None:
        """Close all connections and stop the threads; writes nothing."""
        self.sql_open = False
        self._turns.close()
        self._tenant_turns.close()
        while True:
            try:
                await self.writer.run(self.db.close)
            except ReadersBusy:
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            break
        # A base may still be on its way to the disk, though nobody waits for it.
        await self.checkpointer.run_short(_nothing)
        for worker in (self.writer, self.checkpointer, *self._readers):
            worker.close()
        self._decided.set()
