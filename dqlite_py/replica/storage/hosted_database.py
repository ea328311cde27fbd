"""One database on one replica: its file, its threads and its position in the log.

Only the writer thread changes the database's virtual (in-memory) WAL, so changes never overlap. On
the leader, that thread executes batches of writes. On a follower, it appends (injects) the pages of
committed entries. It also performs rollbacks.

A leader executes a batch before Raft commits it. ``speculation`` lists these uncommitted batches,
each with the term and index of its log entry. When such an entry commits, its pages are already in
the WAL (invariant "exact prefix").

``HostedDatabase`` owns the database's lifetime. Every job on its threads holds a handle, except for those of
the write pipeline and the applier, which have stopped before the database is closed (invariant "one owner").
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar

from dqlite_py.errors import (
    CorruptFile,
    DiskFailed,
    InvariantBroken,
    OutOfDescriptors,
    ReadersBusy,
    ReadInterrupted,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.seams import Worker, WorkerFactory
from dqlite_py.replica.contract import DatabaseStatus, SqlConnection, StateMachine
from dqlite_py.replica.core.catalog import DatabaseRecord
from dqlite_py.replica.core.entries import FramesEntry
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.owned_tasks import FailStopWorker
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.undo_file import UndoFile
from dqlite_py.replica.sqlite.database import Database, WalPosition
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.replica.sqlite.writer_thread import WriterThread
from dqlite_py.replica.storage.handles import OPEN, DatabaseHandles, Phase
from dqlite_py.replica.storage.open_databases import OpenDatabases
from dqlite_py.replica.storage.partial_transactions import PartialTransactionFile
from dqlite_py.replica.storage.read_scheduler import ReadAttempts
from dqlite_py.replica.storage.reader_threads import ReaderThreads
from dqlite_py.vfs import frames

T = TypeVar("T")
INFINITE_INDEX = 1 << 62  # higher than any log index
# Of the task limit. A demoted statement has a second thread, and the server's own threads cannot wait.
_WRITER_SHARE = 1 / 3
_CHECKPOINT_SHARE = 2 / 5  # more than the writers', because clients can block their writes
_ROLLBACK_RETRY_S = 0.002
_OPENING_POLL_S = 0.05
_FREE_WAL_TRIES = 250
_FREE_WAL_S = 0.05
_DIGEST_CHUNK_BYTES = 1 << 20
MAX_UNSAVED_CHECKSUMS = 65_536  # a few megabytes, while a file gets its first checksums


@dataclass(slots=True)
class WriteRequest:
    """A queued write command, with the promise for its result and its deadlines."""

    command: Any
    size_bytes: int
    promise: Promise[Any]
    deadline_s: float
    busy_deadline_s: float = math.inf  # applies only while another writer has the database
    caller_deadline_s: float = math.inf  # unlike ``deadline_s``, it is never extended


def _ignore_commit(_batch: SpeculativeBatch) -> None:
    """Do nothing: the default commit callback of a batch."""


@dataclass(slots=True, eq=False)
class SpeculativeBatch:
    """A batch of writes that this leader has executed, but that is not yet committed.

    ``index`` is 0 while further commits may join the batch (``CommitGroup``). ``batch_number`` is that of the first.
    """

    term: int
    index: int
    wal_position: WalPosition
    metadata: bytes
    batch_number: int
    requests: list[WriteRequest] = field(default_factory=list)  # resolved when the batch commits
    results: list[Any] = field(default_factory=list)
    on_commit: Callable[[SpeculativeBatch], None] = _ignore_commit  # resolves the requests
    began_s: float = 0.0  # when its execution began
    is_resolved: bool = False


@dataclass(slots=True)
class FileDamage:
    """The known damage to a database file, recorded until the file is replaced."""

    page_numbers: set[int] = field(default_factory=set)  # 0 stands for an unknown page
    retain_log_from: int = INFINITE_INDEX  # the replacement file is replayed from this index
    unusable_file_error: CorruptFile | None = None  # set if the file is missing or cannot be used
    # A page that a delta needed during replay was wrong. A later entry may still overwrite it.
    missing_page_error: CorruptFile | None = None
    is_unrepairable: bool = False  # no other member has an intact file


class SharedDatabaseResources(NamedTuple):
    """The threads, limits and callbacks that all databases of one ``DatabaseSet`` share."""

    workers: WorkerFactory
    limits: ReplicaLimits
    # A database adds itself here, by creation index, whenever its virtual WAL grows.
    nonempty_wals: dict[int, HostedDatabase]
    # Starts the repair of a damaged file, and returns whether one is possible.
    try_repair: Callable[[CorruptFile], bool]
    fail: Callable[[DiskFailed], None]  # stops the replica
    open_databases: OpenDatabases


class HostedDatabase:
    """One database with its worker threads and its position in the log. Event loop only."""

    def __init__(
        self,
        context: SharedDatabaseResources,
        record: DatabaseRecord,
        database: Database,
        checksum_file: ChecksumFile,
        undo: UndoFile,
        machine: StateMachine,
        base: BaseIndex,
    ) -> None:
        workers, limits, is_primary = context.workers, context.limits, machine.has_derived_state
        self._shared, self._nonempty_wals, self._try_repair = context, context.nonempty_wals, context.try_repair
        self.record, self.db, self.machine = record, database, machine
        self.checksum_file, self.undo_file = checksum_file, undo
        self.base_index, self.last_write_index = base.index, base.last_write_index
        # The entry metadata of the last write; may be empty.
        self.last_metadata = self.base_metadata = base.entry_metadata
        # The value in the base file; used by the checkpoint thread.
        self.durable_base_index = base.index
        # The newest write that the writer can see and that has a log entry, committed or not.
        self.visible_write_index = base.last_write_index
        # The last write that the database file contains.
        self.base_write_index = base.last_write_index
        self._first_unsaved = 0  # at or before the first write that the file lacks
        # First and last index of each transaction.
        self._unsaved_multi_part: list[tuple[int, int]] = []
        # The log indexes of the parts of an incomplete multi-part transaction; None if there is
        # none.
        self.partial_indexes: list[int] | None = None
        self.part_indexes_at_base: list[int] = []  # the same, when the last checkpoint began
        self.snapshot_parts: PartialTransactionFile | None = None  # parts that precede the log
        self.speculation: deque[SpeculativeBatch] = deque()
        self.damage, self._limits = FileDamage(), limits
        self._repair_ended = asyncio.Event()  # set when a repair has succeeded or failed
        self.handles = DatabaseHandles()
        self.recently_used = False  # see ``OpenDatabases``
        self.is_connected = is_primary  # if False, a request must call ``open_connections``
        self.has_pending_writes: Callable[[], bool] = bool  # set by the write pipeline
        self._opener_count = 0  # of the tasks in ``open_connections`` that were admitted
        self._closing: asyncio.Future[None] | None = None
        self._opening: asyncio.Future[None] | None = None
        self._freeing: asyncio.Future[bool] | None = None  # may be queued behind a batch
        self._leaving: asyncio.Future[None] | None = None  # see ``leave_abandoned_locks``
        self.writer: Worker = WriterThread(self._create_worker("writer", _WRITER_SHARE), database.path)
        self.checkpoint_worker: Worker = FailStopWorker(self._create_worker("checkpoint", _CHECKPOINT_SHARE))
        self.readers = ReaderThreads(record.name, database, self.handles, workers, limits, is_primary=is_primary)
        self._max_caller_threads = 0 if is_primary else limits.max_caller_thread_readers
        # Each batch gets a number before it executes. The fast paths of reads apply only while all
        # batches have finished.
        self.batch_number = self.finished_batch_number = self.rollback_count = 0
        self.long_batch_number = 0  # of the last batch that may delete any number of etcd's keys
        self._rollback: asyncio.Future[None] | None = None
        self.is_rolling_back = False  # a rollback has been requested and has not finished

    def _create_worker(self, role: str, share: float) -> Worker:
        pool_share = 0 if self.machine.has_derived_state else share
        return self._shared.workers.create_worker(f"{self.record.name}-{role}", pool_share=pool_share)

    def status(self) -> DatabaseStatus:
        """Return the database's name, size, quota and last write index."""
        record = self.record
        return DatabaseStatus(record.name, self.db.size_bytes, record.quota_bytes, self.last_write_index)

    @property
    def is_open(self) -> bool:
        """Whether the replay has ended, and the closing of the database has not begun."""
        return self.handles.phase in (OPEN, Phase.CLOSING_IDLE)

    @property
    def is_closed(self) -> bool:
        """Whether the closing of the database has begun."""
        return self.handles.phase is Phase.CLOSED

    def try_repair(self, error: CorruptFile) -> bool:
        """Report damage to the file; return False if it must stop the member. A closed file needs no repair."""
        return self.is_closed or self._try_repair(error)

    def run_on_checkpoint_thread(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job`` with a handle. It is not refused if the caller holds the checkpointer's lock."""
        return self.handles.run(self.checkpoint_worker, job)

    def set_quota(self, quota_bytes: int) -> None:
        """Set the size quota in the database's record and in its state machine."""
        self.record = replace(self.record, quota_bytes=quota_bytes)
        self.machine.set_quota(quota_bytes)

    # --- following the log ------------------------------------------------------------------
    def verify_entry_follows_state(self, index: int, entry: FramesEntry, entry_term: int, previous: int) -> None:
        """Verify that the pages in ``entry`` were produced on the database state to which they are being applied.

        The entry must have been made in ``entry_term``, directly after the write at log index
        ``previous``. Raises InvariantBroken otherwise, because the pages would corrupt the
        database.
        """
        if entry.term != entry_term or entry.previous_index != previous:
            raise InvariantBroken(
                detail=f"entry {index} of database {self.record.name} was built on entry {entry.previous_index} in "
                f"term {entry.term}, but follows entry {previous} in term {entry_term}"
            )

    @property
    def may_inject_inline(self) -> bool:
        """Whether ``append_to_wal`` may run on the event loop now, for entries that are whole transactions."""
        is_settled = not (self.speculation or self.is_rolling_back) and self.partial_indexes is None
        return is_settled and self.handles.phase is OPEN and self.writer.may_run_inline

    def append_to_wal(self, batches: Sequence[tuple[int, FramesEntry]]) -> list[CorruptFile | None]:
        """(as a job of the writer) Append the page images of committed entries to the WAL, and make them visible.

        Pass the result to ``record_injection``. Any uncommitted writes of this member must have been
        rolled back. A large transaction spans several entries. If one is in progress, the call must
        pass its last entry, and its earlier entries must already be in the WAL.
        """
        return [self.db.append_entry_pages_to_wal(entry.frames) for _, entry in batches]

    def record_injection(self, batches: Sequence[tuple[int, FramesEntry]], errors: list[CorruptFile | None]) -> None:
        """Record that ``append_to_wal`` has appended ``batches``, and handle the damage that it has found."""
        for damage in filter(None, errors):
            self._handle_missing_page(damage)
        self._nonempty_wals[self.record.creation_index] = self
        self._track_first_unsaved(batches[0][0])
        self.last_write_index = self.visible_write_index = batches[-1][0]
        self.last_metadata = batches[-1][1].metadata

    def _handle_missing_page(self, error: CorruptFile) -> None:
        """Start a repair of the database file, because a log entry could not be applied to a page.

        The entry holds only the difference (delta) from the page's previous content, and the local
        page is damaged. During the start-up replay the error is only recorded, because a later
        entry may overwrite the page. See invariant "exact delta base".
        """
        if not self.is_open:
            self.damage.missing_page_error = self.damage.missing_page_error or error
        elif not self.try_repair(error):  # pragma: no cover - tested on real servers
            raise error

    def _track_first_unsaved(self, index: int) -> None:
        """After a commit, track the first log entry whose pages are not yet in the database file.

        The log must be retained from that entry on, until the next checkpoint. ``index`` is the log
        index of the committed transaction. If the transaction spans several entries, ``index`` is
        the last of them, but the first one is tracked.
        """
        unfinished, self.partial_indexes = self.partial_indexes, None
        if unfinished:
            self._unsaved_multi_part.append((unfinished[0], index))
            index = unfinished[0]
        if self.last_write_index == self.base_write_index:
            self._first_unsaved = index

    async def inject_transaction_part(self, part: bytes) -> None:
        """Append to the WAL one entry (part) of a transaction that spans several.

        Readers cannot see its pages yet.
        """
        await self.writer.run(lambda: self.db.stage_frames(frames.decode(part)))
        self._nonempty_wals[self.record.creation_index] = self

    async def discard_partial_transaction(self) -> None:
        """Discard what was applied so far of an aborted transaction that spans several log entries, if any."""
        if self.partial_indexes is not None:
            self.partial_indexes = None
            if self.db.staged_batches:
                await self.writer.run(self.db.discard_staged_frames)

    def store_checksums(self, base: BaseIndex) -> None:
        """(on the checkpoint thread) Durably store the database file's page checksums, as of log index ``base``."""
        checksums = self.db.checksums
        self.checksum_file.store(base, checksums.checksums, checksums.unsaved_pages)
        checksums.unsaved_pages.clear()

    def advance_base_index(self, base: BaseIndex) -> None:
        """Record in memory that the database file durably reflects the log up to the index in ``base``."""
        self.base_index, self.base_write_index, self.base_metadata = (
            base.index,
            base.last_write_index,
            base.entry_metadata,
        )
        self._unsaved_multi_part = [one for one in self._unsaved_multi_part if one[1] > base.index]
        # A multi-part transaction that the file lacks may have begun before the base.
        self._first_unsaved = min([base.index + 1, *(first for first, _ in self._unsaved_multi_part)])

    def skip_checkpointed_entry(self, index: int, entry: FramesEntry) -> None:
        """During log replay, skip an entry whose pages are already in the database file.

        An entry also carries metadata for the state machine, which is not in the file. That
        metadata is recorded if the entry is the newest write that the file contains.
        """
        if index == self.base_write_index:
            self.base_metadata = entry.metadata
            if index == self.last_write_index:
                self.last_metadata = entry.metadata

    @property
    def first_needed_log_index(self) -> int:
        """The first log index that this database still needs for a replay or a repair."""
        first = INFINITE_INDEX if self.last_write_index == self.base_write_index else self._first_unsaved
        first = min(first, self.damage.retain_log_from)
        return min(first, self.partial_indexes[0]) if self.partial_indexes else first

    def add_speculative_batch(self, batch: SpeculativeBatch) -> None:
        """Record a batch of writes that this leader has executed, until it is committed."""
        self._nonempty_wals[self.record.creation_index] = self
        self.speculation.append(batch)

    def commit_speculative_batch(self, term: int, index: int) -> SpeculativeBatch | None:
        """Mark this leader's oldest uncommitted batch as committed if it is at (term, index), and return it.

        Returns None if there is no such batch, or if it was proposed at another term or index.
        """
        if not self.speculation:
            return None
        head = self.speculation[0]
        if head.index != index or head.term != term:
            return None
        self.speculation.popleft()
        self.db.set_committed(head.wal_position)
        self._track_first_unsaved(index)
        self.last_write_index, self.last_metadata = index, head.metadata
        return head

    async def open_sql(self) -> None:
        """Allow SQL on this database, now that the log has been replayed up to the stored commit index."""
        if self.damage.missing_page_error is not None and self.db.has_lost_pages():
            self.damage.unusable_file_error = self.damage.unusable_file_error or self.damage.missing_page_error
        if self.damage.unusable_file_error is not None:
            raise self.damage.unusable_file_error
        if self.machine.has_derived_state:
            await self.writer.run(lambda: self.db.open_sql(readers=len(self.readers.workers)))
        else:
            self.db.end_replay(readers=len(self.readers.workers) + self._max_caller_threads)
        self.handles.phase = OPEN

    async def open_connections(self, *, is_urgent: bool = False) -> None:
        """Open the database's connections if they are closed. They stay open until the caller's next await.

        Raises ReadInterrupted, and TooManyRequests if too many databases or files are open. With ``is_urgent``,
        this waits neither for other databases nor for their threads, and raises OutOfDescriptors instead.
        """
        if self.damage.unusable_file_error is not None:  # pragma: no cover - concurrent file swap
            raise self.damage.unusable_file_error
        self.recently_used |= not is_urgent
        if self.is_connected and not self.db.is_dormant:
            return
        if not self.is_connected:
            await self._shared.open_databases.admit(self, is_urgent=is_urgent)
        if self.is_closed:
            self._shared.open_databases.forget(self)
            raise ReadInterrupted
        self._opener_count += 1
        try:
            await self._connect(is_urgent=is_urgent)
        except OutOfDescriptors as error:
            if is_urgent:
                raise
            raise TooManyRequests from error
        finally:
            self._opener_count -= 1
        self.is_connected = True

    async def _connect(self, *, is_urgent: bool) -> None:
        if not self.db.is_dormant:
            return
        # All callers share one job. Thousands of jobs would fill the writer's queue, and a
        # batch that cannot be queued stops the replica.
        if self._opening is None or self._opening.done():
            self._opening = self.handles.run(self.writer, self.db.ensure_connections)
        opening = self._opening
        if is_urgent:
            self.writer.expedite()
        # After an abandoned statement, the job may be queued behind a slow write, which opens the connections itself.
        while self.db.is_dormant and not opening.done():
            await asyncio.wait([opening], timeout=_OPENING_POLL_S)
        if opening.done():
            opening.result()

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the database file lacks committed writes, or the in-memory WAL is not empty."""
        return self.last_write_index != self.base_write_index or self.db.wal_bytes > 0

    # --- rollback ---------------------------------------------------------------------------
    async def wait_for_rollback(self) -> None:
        """Wait until no rollback is in progress."""
        while self._rollback is not None:
            await shielded(self._rollback)

    def begin_rollback(self) -> None:
        """Start to roll back the writes that this member executed as leader but that are not committed.

        A task must then run ``finish_rollback``.
        """
        assert self._rollback is None
        self._rollback = asyncio.get_running_loop().create_future()
        self.is_rolling_back = True
        self.speculation.clear()
        self.visible_write_index = self.last_write_index

    async def finish_rollback(self) -> None:
        """Remove all uncommitted pages from the in-memory WAL, so that entries from the log can be applied again.

        The rollback waits for any batch that is executing. Readers that may see the uncommitted
        pages are interrupted, and the rollback is retried until all of them have ended.
        """
        rolling = self._rollback
        assert rolling is not None
        while True:
            try:
                await self.writer.run(self.db.rollback_to_committed)
            except ReadersBusy:  # pragma: no cover - stuck reader
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                continue
            except CorruptFile as error:  # the rollback succeeded, but reopening failed
                if not self.try_repair(error):
                    raise
            break
        self.rollback_count += 1
        self.finished_batch_number = self.batch_number
        self._rollback, self.is_rolling_back = None, False
        rolling.set_result(None)

    async def wait_for_repair_then_raise(self, error: CorruptFile, within_s: float = 0.0) -> None:
        """Wait until the damaged database file is repaired, then raise an error.

        This method never returns normally.

        It raises ReadInterrupted when the file is being closed or replaced, so that the reader retries. It
        raises ``error`` if no repair is possible, and RequestTimeout after ``within_s``, which
        defaults to the request timeout.
        """
        if not self.try_repair(error):  # pragma: no cover - tested on real servers
            raise error
        try:
            async with asyncio.timeout(within_s or self._limits.request_timeout_s):
                await self._repair_ended.wait()
        except TimeoutError:
            raise RequestTimeout from None
        raise error if self.damage.is_unrepairable else ReadInterrupted

    def mark_unrepairable(self) -> None:
        """Fail all readers that wait for a repair, because no member has an intact file."""
        self.damage.is_unrepairable = True
        self._repair_ended.set()

    # --- reading ----------------------------------------------------------------------------
    def mark_batches_finished_up_to(self, number: int) -> None:
        """Record that all write batches up to sequence ``number`` have committed or changed nothing."""
        self.finished_batch_number = max(self.finished_batch_number, number)

    @property
    def has_long_batch(self) -> bool:
        """Whether a batch that may delete any number of etcd's keys is executing or uncommitted."""
        return self.long_batch_number > self.finished_batch_number

    async def read(self, query: Callable[[SqlConnection], T]) -> T:
        """Run ``query`` in a read transaction on a reader thread; retry it if it is interrupted.

        The query may see uncommitted writes. Raises ReadInterrupted if the database is closed, or
        ReadOvertaken after too many interruptions.
        """
        return await self._read_with_retries(lambda stop: self.db.read(query, stop=stop))

    async def read_committed(self, query: Callable[[SqlConnection], T]) -> T:
        """Run ``query`` like ``read``, but on the committed state (invariant "respond after commit")."""
        return await self._read_with_retries(partial(self.db.read_committed, query))

    async def _read_with_retries(self, read: Callable[[ReadCancellation], T]) -> T:
        attempts = ReadAttempts()

        def job(stop: ReadCancellation) -> T:
            attempts.begin(stop)
            return read(stop)

        while self.handles.phase is OPEN or self.is_open:
            try:
                await self.open_connections()
                return await self.readers.run(job)
            except CorruptFile as error:
                await self.wait_for_repair_then_raise(error)
            except ReadInterrupted:
                attempts.record_interruption()
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                # Not before the first attempt, because a rollback may be queued behind a slow write.
                await self.wait_for_rollback()
        raise ReadInterrupted

    def leave_abandoned_locks(self) -> asyncio.Future[None] | None:
        """Start to free the database from the locks of reads that cannot be stopped, if there are any.

        Returns the future of that job, unless one is already queued.
        """
        if not self.db.has_abandoned_locks or not (self._leaving is None or self._leaving.done()):
            return None
        self._leaving = self.handles.run(self.writer, self.db.leave_abandoned_locks)
        return self._leaving

    def read_on_caller_thread(self, query: Callable[[SqlConnection], T | None]) -> T | None:
        """(on any thread) Run a one-statement query on the calling thread, as a fast path.

        Returns None if the caller must use ``read`` instead: the query may have seen uncommitted
        data, the connections are closed, a rollback is running, or ``max_caller_thread_readers``
        reads are already running.
        """
        callers, handle, rollbacks = self.handles.callers, object(), self.rollback_count
        try:  # it includes the ``add``, because an application's main thread may get a KeyboardInterrupt
            callers.add(handle)
            if self.handles.phase is not OPEN or len(callers) > self._max_caller_threads:
                return None
            self.recently_used = True
            result = self.db.run_single_statement_read(query)
        except (ReadInterrupted, TooManyRequests):
            return None
        finally:
            callers.discard(handle)
        # The event loop runs concurrently. It counts a batch before executing it, and counts a
        # rollback before marking its batches finished, so read these in the opposite order.
        finished = self.batch_number <= self.finished_batch_number and self._rollback is None
        return result if finished and rollbacks == self.rollback_count else None

    def read_inline(self, query: Callable[[SqlConnection], T]) -> tuple[T, int] | None:
        """Run a short one-statement query on the event loop, as a fast path.

        Returns the result and the log index of the newest write that the query certainly saw.
        Returns None if the caller must use ``read`` instead: uncommitted data is visible, the
        connections are closed, or a rollback is running.
        """
        settled = self.batch_number <= self.finished_batch_number and self._rollback is None
        if not settled or self.handles.phase is not OPEN:  # the phase cannot change during the query
            return None
        self.recently_used = True
        newest = self.last_write_index  # the snapshot includes this
        try:
            return self.db.read_inline(query, is_one_statement=True), newest
        except ReadInterrupted:
            return None
        # The caller falls back to ``read``, which waits for the repair.
        except CorruptFile as error:  # pragma: no cover - tested on real servers
            if not self.try_repair(error):
                raise
            return None

    async def free_wal(self, *, interrupt_after_s: float, insist: bool) -> None:
        """After a complete checkpoint, free the memory of the checkpointed pages.

        Overlapping readers could prevent that forever, so new reads are paused briefly and readers
        older than ``interrupt_after_s`` are interrupted. If readers remain, the WAL is left for the
        next checkpoint; with ``insist``, the attempt is repeated for a while.
        """
        if await self._try_free_wal():
            return
        self.db.pause_readers()
        try:
            for _ in range(_FREE_WAL_TRIES if insist else 1):
                self.db.interrupt_readers(interrupt_after_s)
                await asyncio.sleep(_ROLLBACK_RETRY_S)
                if await self._try_free_wal():
                    return
        finally:
            self.db.resume_readers()

    async def _try_free_wal(self) -> bool:
        """Try once to free the WAL memory of checkpointed pages.

        Return False only if readers prevent that.

        If the writer thread is busy, this returns True, because that thread frees the memory before
        its next batch anyway.
        """
        database = self.db
        if self._rollback is not None or database.has_open_transaction or database.staged_batches:
            return True
        if not database.checkpointed_wal_bytes:
            return True
        if self._freeing is not None and self._freeing.done():  # an earlier attempt finished late
            self._freeing.result()
            self._freeing = None
        if self._freeing is None:
            self._freeing = self.handles.run(self.writer, database.restart_wal)
        if not (await asyncio.wait([self._freeing], timeout=_FREE_WAL_S))[0]:
            return True
        freeing, self._freeing = self._freeing, None
        freeing.result()
        return not (database.checkpointed_wal_bytes and database.active_reads)

    async def check_integrity(self, find_problems: Callable[[SqlConnection], list[str]]) -> list[str]:
        """Run an integrity check on a reader thread, and return the problems that it reports."""
        await self.open_connections()
        return await self.readers.server_scheduler.run(lambda stop: self.db.read(find_problems, stop=stop))

    async def check_pages(self, first: int, count: int) -> int:
        """Verify the checksums of ``count`` pages from ``first``; return how many were checked.

        No checkpoint may run meanwhile. Checksums computed for pages that had none are stored
        periodically, and at the end of the file.
        """

        def job() -> int:
            checked = self.db.verify_pages(first, count)
            unsaved = len(self.db.checksums.unsaved_pages)
            if unsaved > (MAX_UNSAVED_CHECKSUMS if checked == count else 0):
                self.store_checksums(BaseIndex(self.base_index, self.base_write_index, self.base_metadata))
            return checked

        return await self.run_on_checkpoint_thread(job)

    async def file_digest(self) -> tuple[bytes, int]:
        """Return the SHA-256 and size of the database file. No checkpoint may run meanwhile."""

        def job() -> tuple[bytes, int]:
            digest = sha256()
            size_bytes = self.db.copy_file(digest.update, _DIGEST_CHUNK_BYTES)
            return digest.digest(), size_bytes

        return await self.run_on_checkpoint_thread(job)

    # --- closing ----------------------------------------------------------------------------------
    async def detach_copies(self) -> None:
        """Let the open snapshots and copies of this database outlive its file, if the disk has room for them."""
        if self.db.has_frozen_views and not self.is_closed:
            await self.run_on_checkpoint_thread(self.db.preserve_frozen_pages)

    def close_if_idle(self) -> bool:
        """Close the connections and free their descriptors unless they are in use; return whether that was done.

        A disk error stops the replica.
        """
        if self._opener_count or self._rollback or self.has_pending_writes() or not self.writer.is_idle:
            return False
        if self.handles.phase is not OPEN or self.damage.page_numbers:  # a repair may have moved the file
            return False
        self.handles.phase = Phase.CLOSING_IDLE
        try:
            if self.handles.is_held or not self.db.release_descriptors():
                return False
        except DiskFailed as error:
            self.handles.phase = Phase.CLOSED
            self._shared.fail(error)
        finally:
            if not self.is_closed:
                self.handles.phase = OPEN
        self.is_connected = False
        return True

    async def close(self) -> None:
        """Refuse new handles, interrupt the holders, and close the database after the last, without writing anything.

        The write pipeline must be detached. Several tasks may call this, and each returns once the file is closed.
        """
        await self.wait_for_rollback()
        self._repair_ended.set()
        for worker in (self.writer, *self.readers.workers):  # a job that waits for a thread has a handle too
            worker.expedite()
        await self.handles.drain(Phase.CLOSED, self.db.interrupt_readers)
        self._closing = self._closing or self.writer.run(self.db.close)
        self.writer.expedite()
        self._shared.open_databases.forget(self)
        await shielded(self._closing)
        for worker in (self.writer, self.checkpoint_worker, *self.readers.workers):
            worker.close()
