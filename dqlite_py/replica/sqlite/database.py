"""One replicated SQLite database on one member."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import apsw

from dqlite_py.errors import (
    BatchTooLarge,
    CorruptFile,
    DamagedPage,
    DiskFailed,
    Fatal,
    InvariantBroken,
    OutOfDescriptors,
    ReadersBusy,
    ReadInterrupted,
    RequestRefused,
    RequestTooLarge,
    TransactionEnded,
)
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.sqlite.abandoned_locks import AbandonedLocks
from dqlite_py.replica.sqlite.batch import BatchRunner, TransactionWriteBudget, WriteJob
from dqlite_py.replica.sqlite.checkpoint import CheckpointResult, checkpoint_frames
from dqlite_py.replica.sqlite.connections import (
    Refusal,
    concerns_member,
    open_configured,
    open_unconfigured,
    translate_error,
    translate_open_error,
)
from dqlite_py.replica.sqlite.extensions import NO_EXTENSIONS, Extensions
from dqlite_py.replica.sqlite.frozen_file import MAX_FILE_READ_BYTES, FrozenFile, FrozenResources
from dqlite_py.replica.sqlite.open_connections import OpenConnections
from dqlite_py.replica.sqlite.page_deltas import PageDeltas
from dqlite_py.replica.sqlite.positions import WalPin, WalPins, WalPosition
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshot, ReadSnapshots, SnapshotMemory
from dqlite_py.replica.sqlite.readers import ReadCancellation, ReaderPool
from dqlite_py.replica.sqlite.replacement import LOCK_BYTE_OFFSET, ReplacementSource, write_replacement_pages
from dqlite_py.replica.sqlite.supervisor import DETACH_ON_ABANDONMENT, OUT_OF_MEMORY_ERRORS, STATEMENT_SUPERVISOR
from dqlite_py.replica.sqlite.temporary_files import DatabaseVFS, TemporaryFiles
from dqlite_py.replica.sqlite.transaction_memory import release_wal_frame_memory
from dqlite_py.replica.sqlite.writers import WriterConnections
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums
from dqlite_py.vfs.file_header import (
    DATABASE_HEADER_BYTES,
    empty_database_image,
    enforces_foreign_keys,
    page_count_from_header,
    page_size_from_header,
)
from dqlite_py.vfs.files import (
    MainFileOpener,
    NoDescriptor,
    has_free_descriptor,
    open_real_file,
    require_no_leftover_journals,
)
from dqlite_py.vfs.frames import (
    FrameBatch,
    LargeCommit,
    PreviousPageReader,
    capture_commit,
    drop_checkpointed_frames,
    inject_frames,
    prune_superseded_pages,
    roll_back_frames,
)
from dqlite_py.vfs.overflow import WalOverflow
from dqlite_py.vfs.wal import LOST_PAGE, NO_LIMIT, VirtualWal
from dqlite_py.vfs.wal_index import CHECKPOINT_LOCK, WalIndex

__all__ = ["BatchOutcome", "CheckpointResult", "Database", "WalPosition"]

T = TypeVar("T")
UNLIMITED_BYTES: Final = 1 << 50
MIN_FRAMES_TO_PRUNE: Final = 256  # new frames from which a scan for superseded pages pays off

_RETRY_MS: Final = 2
_REOPEN_ATTEMPTS: Final = 100  # other threads may take the descriptors that were just freed


class BatchOutcome(NamedTuple):
    """The outcome of one write transaction that ran a batch of requests.

    ``results`` has each request's result or DqliteError. ``batch`` has the changed pages, or is
    None if nothing changed. ``position`` is the new end of the WAL.
    """

    results: list[Any]
    batch: FrameBatch | LargeCommit | None
    position: WalPosition


def _no_hook() -> None:
    """Do nothing. This is the default for the callback that runs before a read's query."""


def _require_pages(path: str, file: apsw.VFSFile, wal: VirtualWal, index: WalIndex) -> None:
    """Raise CorruptFile if a page of the database is neither in the file nor in the WAL.

    Call this after replaying the Raft log, which restores the pages that an interrupted checkpoint
    did not write. SQLite would read a missing page as zeros, or a truncated file as a smaller
    database.
    """
    size_bytes, (frames, page_count) = file.xFileSize(), index.frame_and_page_count()
    page_count = page_count or page_count_from_header(file.xRead(DATABASE_HEADER_BYTES, 0))
    missing = set(range(size_bytes // wal.page_size + 1, page_count + 1))
    missing.difference_update(wal.page_numbers[:frames], (LOCK_BYTE_OFFSET // wal.page_size + 1,))
    if missing:
        detail = f"the file has only {size_bytes} bytes, and page {min(missing)} of {page_count} is missing"
        raise CorruptFile(path=path, detail=detail)


def _close_when_idle(connection: apsw.Connection) -> None:
    """Close a connection that another thread may be using for a moment."""
    while True:
        try:
            return connection.close(True)
        except apsw.ThreadingViolationError:
            apsw.sleep(_RETRY_MS)


class Database:
    """One replicated database: its file, its in-memory WAL and its connections.

    A newly opened database is in replay mode: pages from the Raft log can be appended to its WAL,
    but no SQL can run until ``open_sql``. Blocking methods must run on the single writer thread
    unless documented otherwise, and readers never wait for that thread. The process opens the file
    only through SQLite, because closing any other descriptor of the file would release SQLite's
    POSIX lock.
    """

    def __init__(
        self,
        path: str,
        *,
        page_size: int,
        clock: Clock | None = None,
        open_main_file: MainFileOpener | None = None,
        overflow: WalOverflow | None = None,
        checksums: PageChecksums | None = None,
        temporary: TemporaryFiles | None = None,
        large_commit_bytes: int = UNLIMITED_BYTES,
        writer_cache_kib: int = 4096,
        reader_cache_kib: int = 1024,
        extensions: Extensions = NO_EXTENSIONS,
        refuse: Refusal | None = None,
    ) -> None:
        """Lock the database file and start with an empty WAL. ``page_size`` is in bytes.

        Without a ``clock``, ``interrupt_readers`` treats every running read as old. A commit that
        changes more than ``large_commit_bytes`` of pages is returned as a LargeCommit, and its
        pages beyond that size go to ``overflow``, if given. Pages read from the file are verified
        against ``checksums``, and a mismatch raises DamagedPage. ``refuse`` is given for a user's
        database, where it creates the error for anything that does not concern the member.

        Raises CorruptFile if the file is not a WAL-mode database with this page size, or if another
        program left journal files next to it. Raises DiskFailed if it cannot be opened or is in
        use, and its subclass OutOfDescriptors if a later attempt may succeed.
        """
        self.path, self.page_size, self._clock = path, page_size, clock
        self._writer_cache_kib, self._reader_cache_kib = writer_cache_kib, reader_cache_kib
        self._extensions, self._refuse = extensions, refuse
        self._wal = VirtualWal(page_size, overflow)
        self._large_frames = large_commit_bytes // page_size
        self._max_memory_frames = self._large_frames if overflow is not None else NO_LIMIT
        self._staged_frames = self.staged_batches = 0  # of an unfinished multi-part commit
        self._reader_count = 0
        self._may_speculate = False  # the latest write is a local transaction, not an injected commit
        self.checksums = checksums or PageChecksums(page_size)
        self._vfs = DatabaseVFS(self._wal, open_main_file or open_real_file, self.checksums, temporary)
        self._abandoned = AbandonedLocks(path, page_size, self._vfs, temporary)
        self.deltas = PageDeltas(path, self._wal, self.checksums, self._read_file_page)
        require_no_leftover_journals(path)
        self._connections: OpenConnections | None = None
        self._replaying, self._closed = True, False
        # Read from the first page whenever the connections are opened.
        self._enforces_foreign_keys = False
        self._transaction_start: WalPosition | None = None  # of the open interactive transaction
        self._restore_before_batch: Callable[[], None] = _no_hook  # undoes the caller's state of the running batch
        self._pins = WalPins()
        self._frozen: tuple[FrozenFile, ...] = ()  # ``freeze_file`` removes those that have ended
        self._snapshots = ReadSnapshots(self._wal, self._vfs, path, self._read_file_page, reader_cache_kib, temporary)
        self.budget: TransactionWriteBudget | None = None  # applies to transactions that begin later
        self._open_lock_connection()
        self._position = self._committed = self._end()
        STATEMENT_SUPERVISOR.count_database(self, exists=refuse is not None)

    @staticmethod
    def create_empty_image(page_size: int) -> bytes:
        """Return the initial content of a database file, which is identical on all members."""
        return empty_database_image(page_size)

    def _lock_file(self) -> None:
        """Open the connection that holds the file lock and the wal-index, and runs no SQL. Raises apsw.Error."""
        self._lock_connection = STATEMENT_SUPERVISOR.retry_on_oom(partial(open_unconfigured, self._vfs, self.path))
        file = self._vfs.latest_main_file
        if file is None:
            raise InvariantBroken(detail="SQLite did not open the database file")
        self._file = file
        file.xLock(apsw.SQLITE_LOCK_SHARED)

    def _open_lock_connection(self) -> None:
        """Lock the file, verify its header, and start an empty wal-index."""
        try:
            self._lock_file()
            header = self._file.xRead(DATABASE_HEADER_BYTES, 0)
        except NoDescriptor as error:
            self._vfs.unregister()
            raise OutOfDescriptors(path=self.path, detail=str(error)) from error
        except apsw.Error as error:
            raise DiskFailed(path=self.path, detail=str(error)) from error
        page_size = page_size_from_header(header)
        if page_size != self.page_size:
            self._lock_connection.close()
            self._vfs.unregister()
            found = "the header has no valid page size" if page_size is None else f"the page size is {page_size}"
            raise CorruptFile(path=self.path, detail=f"{found}, expected {self.page_size}")
        self._index = WalIndex(self._lock_connection, self.page_size)
        if self._index.is_initialised and STATEMENT_SUPERVISOR.abandoned:  # one has outlived the closed database
            self._index.unmap()
            owner, self._index = self._abandoned.open_new_index()
            self._abandoned.adopt(owner)
        # This check also verifies that SQLite did not put the wal-index in a -shm file.
        require_no_leftover_journals(self.path)
        # The file may be longer than the database on this member only (see ``copy_file``). A log
        # entry must not count the pages beyond the end.
        self._index.initialise(page_count_from_header(header))

    # --- opening and closing ----------------------------------------------------------------------
    def open_sql(self, readers: int) -> None:
        """End the replay of the Raft log, and open the connections that run SQL.

        These are one writer, a pool of ``readers`` readers, and one reader for the event loop.
        Raises CorruptFile or DiskFailed if SQLite cannot read the database.
        """
        self.end_replay(readers)
        self.ensure_connections()

    def end_replay(self, readers: int) -> None:
        """End the replay of the Raft log, but defer opening the SQL connections.

        The first write or a call of ``ensure_connections`` opens them.
        """
        if self._connections is not None:
            raise InvariantBroken(detail="the database is already open for SQL")
        # An interrupted checkpoint may have torn these pages.
        self.checksums.invalidate(self._wal.page_numbers)
        self._replaying = False
        self._reader_count = readers

    @property
    def is_dormant(self) -> bool:
        """Whether the connections are closed until ``ensure_connections`` or a write opens them. Thread-safe."""
        return self._connections is None and not self._replaying

    def ensure_connections(self) -> None:
        """Open the SQL connections if they were deferred or closed while idle.

        Raises CorruptFile or DiskFailed.
        """
        if self.is_dormant:
            self._open_connections()

    def close_idle_connections(self) -> None:
        """Close all connections until they are needed again. Does nothing if one is in use."""
        opened = self._connections
        if (
            opened is not None
            and self._transaction_start is None
            and not (opened.readers.in_use or opened.writers.private)
        ):
            try:
                opened.close()
            except ReadersBusy:
                opened.readers.paused = False
                return
            self._connections = None

    def release_descriptors(self) -> bool:
        """Close the connections and free their descriptors. Returns False if that is not possible now.

        SQLite keeps the descriptors of closed connections until the file's last one is closed, because of the
        POSIX lock. This method therefore reopens the file, and rebuilds the wal-index. No other thread may use the
        database meanwhile, except through a frozen view. Raises DiskFailed, after which the database is closed.
        """
        if self._closed or not has_free_descriptor():
            return False
        self.close_idle_connections()
        if self._connections is not None:
            return False
        if self._abandoned.has_any:  # its connection would keep the descriptors open anyway
            return True
        views = [frozen for frozen in self._frozen if frozen.failure is None]
        try:
            with ExitStack() as pauses:
                for frozen in views:
                    pauses.enter_context(frozen.paused())
                self._reopen_file()
                for frozen in views:
                    frozen.use_file(self._file)
        except BaseException as error:
            self._closed = True
            self._close_file()
            if isinstance(error, apsw.Error):
                raise DiskFailed(path=self.path, detail=str(error)) from error
            raise
        return True

    def _reopen_file(self) -> None:
        """Replace the lock connection, and the wal-index that ends with it. Raises apsw.Error."""
        frames, page_count = self._index.frame_and_page_count()
        self._index.unmap()
        self._lock_connection.close()
        for _ in range(_REOPEN_ATTEMPTS):
            with suppress(NoDescriptor):
                self._lock_file()
                break
            apsw.sleep(_RETRY_MS)
        else:
            self._lock_file()
        self._index = WalIndex(self._lock_connection, self.page_size)
        if not self._index.is_initialised:  # otherwise another connection has kept it
            self._index.initialise(page_count)
            self._index.append(1, self._wal.page_numbers[: frames + self._staged_frames])
            self._index.publish(frames, page_count)

    def close(self) -> None:
        """Close the database without a checkpoint; changes not in the file are in the Raft log.

        If a read or a checkpoint is running, this interrupts the reads and raises ReadersBusy.
        Calls after a successful one do nothing.
        """
        if self._closed:
            return
        self.pause_readers()
        if not self._index.try_lock(CHECKPOINT_LOCK):
            raise ReadersBusy
        try:
            self._close_connections()
            self._closed = True  # the checkpoint lock is never released
        finally:
            if not self._closed:
                self._index.unlock(CHECKPOINT_LOCK)
        self._index.unmap()
        self._close_file()

    def _close_file(self) -> None:
        """Free all that remains after the connections are closed and the wal-index is unmapped."""
        self._snapshots.close_snapshots()
        for frozen in self._frozen:
            frozen.release_file()
        self._wal.truncate_frames(0)  # this also frees the overflow files
        self._abandoned.close()
        self._lock_connection.close()
        self._vfs.unregister()
        STATEMENT_SUPERVISOR.count_database(self, exists=False)

    def _open_connections(self) -> None:
        """Open all connections. If one cannot be opened, none stays open."""
        try:
            _require_pages(self.path, self._file, self._wal, self._index)
            self._enforces_foreign_keys = enforces_foreign_keys(self._first_page())
            self._snapshots.enforces_foreign_keys = self._enforces_foreign_keys
            self._connections = STATEMENT_SUPERVISOR.retry_on_oom(self._connect_all)
        except apsw.Error as error:
            raise translate_open_error(error, self.path) from error

    def _connect_all(self) -> OpenConnections:
        """Open the writer and all readers, or none of them. Raises apsw.Error."""
        pool = partial(ReaderPool, clock=self._clock, path=self.path, database=self, refuse=self._refuse)
        with ExitStack() as cleanup:

            def reader(extensions: Extensions = self._extensions) -> apsw.Connection:
                connection = self._connect(extensions, query_only=True)
                cleanup.callback(connection.close)
                return connection

            writers = WriterConnections(partial(self._connect, self._extensions, query_only=False))
            cleanup.callback(writers.close)
            runner = BatchRunner(writers, self._wal, self._index, self.path, self._max_memory_frames, self._refuse)
            readers = pool([reader() for _ in range(self._reader_count)])
            # An extension's code cannot be interrupted, so it must not run on the event loop.
            loop_reader = pool([reader(NO_EXTENSIONS)])
            connections = OpenConnections(writers, runner, readers, loop_reader, self._snapshots)
            cleanup.pop_all()
            return connections

    def _connect(self, extensions: Extensions, *, query_only: bool) -> apsw.Connection:
        return open_configured(
            self._vfs,
            self.path,
            cache_kib=self._reader_cache_kib if query_only else self._writer_cache_kib,
            query_only=query_only,
            foreign_keys=self._enforces_foreign_keys,
            extensions=extensions,
            is_user_database=self._refuse is not None,
        )

    def _first_page(self) -> bytes:
        """Return the current image of the database's first page, which has the header.

        The page comes from the WAL if it is there, because the older copy in the file then has no
        valid checksum. Otherwise it is read from the file and verified. Raises apsw.Error.
        """
        frame = self._wal.latest_frame_by_page(self._index.max_frame).get(1)
        return self._file.xRead(self.page_size, 0) if frame is None else self._wal.read_page(frame)

    def _close_connections(self) -> None:
        """Close all connections.

        If reads are running, interrupt them and raise ReadersBusy instead.
        """
        if self._connections is not None:
            self._connections.close()
            self._connections = None

    @contextmanager
    def _checkpoint_lock(self) -> Iterator[None]:
        """Hold the checkpoint lock. Raises ReadersBusy if it is already held."""
        if not self._index.try_lock(CHECKPOINT_LOCK):
            raise ReadersBusy
        try:
            yield
        finally:
            self._index.unlock(CHECKPOINT_LOCK)

    # --- abandoned statements ---------------------------------------------------------------------
    def replace_reader(self, pooled: apsw.Connection, stuck: apsw.Connection) -> apsw.Connection:
        """Detach the ``pooled`` connection of an abandoned read, and return a new one. Raises apsw.Error.

        If the statement runs on that connection itself, it keeps its read lock until it ends, or until
        ``leave_abandoned_locks``.
        """
        self._snapshots.detach(pooled, stuck)
        if stuck is pooled:
            self._abandoned.holders.add(pooled)
        else:
            _close_when_idle(pooled)
        return STATEMENT_SUPERVISOR.retry_on_oom(partial(self._connect, self._extensions, query_only=True))

    def close_abandoned(self, connection: apsw.Connection) -> None:
        """Close a detached connection, whose statement has finally ended. Thread-safe."""
        connection.close(True)
        self._abandoned.holders.discard(connection)

    @property
    def has_abandoned_locks(self) -> bool:
        """Whether a statement that cannot be stopped holds a lock in the wal-index. Thread-safe."""
        return bool(self._abandoned.holders)

    def _detach_writer(self, stuck: apsw.Connection) -> None:
        """Discard the transaction of the writer thread, whose statement on ``stuck`` was abandoned."""
        opened = self._require_connections()
        opened.runner.is_abandoned, self._transaction_start = True, None
        self._snapshots.detach(None, stuck)
        opened.writers.abandon_current()
        self._abandoned.holders.add(opened.writers.current)
        self._restore_before_batch()
        self.leave_abandoned_locks()

    def leave_abandoned_locks(self) -> None:
        """Move to a new wal-index, if abandoned statements hold locks in the current one.

        This rolls back the open transaction, interrupts the reads and waits for them, and leaves the
        connections closed until they are needed. No commit is lost.
        """
        while self._abandoned.holders:
            self._abort_before_reopening()
            try:
                with self._checkpoint_lock():
                    self._close_connections()
                    self._replace_index()
            except ReadersBusy:
                apsw.sleep(_RETRY_MS)

    def _replace_index(self) -> None:
        """Leave the WAL and the wal-index to the abandoned statements, and continue with copies.

        The caller has closed the connections, and holds the checkpoint lock, which is also held in the new
        index. Raises ReadersBusy if the new index cannot be created yet.
        """
        owner, index = self._abandoned.open_new_index()
        frames, page_count = self._index.frame_and_page_count()
        release_wal_frame_memory(self._wal)
        wal = self._wal = self._wal.retire(frames + self._staged_frames)
        index.initialise(page_count)
        index.append(1, wal.page_numbers)
        index.publish(frames, page_count)
        index.try_lock(CHECKPOINT_LOCK)
        self._vfs.use_wal(wal)
        self._snapshots.use_wal(wal)
        self.deltas.use_wal(wal)
        old, self._index = self._index, index
        old.unmap()
        self._abandoned.adopt(owner)

    # --- positions --------------------------------------------------------------------------------
    def _end(self) -> WalPosition:
        frames, page_count = self._index.frame_and_page_count()
        return WalPosition(self._wal.generation, self._wal.dropped_frames + frames, page_count)

    def position(self) -> WalPosition:
        """Return the end of the WAL, including frames that Raft has not committed. Thread-safe."""
        return self._position

    def set_committed(self, position: WalPosition) -> None:
        """Record that Raft has committed all frames up to ``position``. Thread-safe.

        Positions must be passed in the order in which ``execute_batch`` returned them.
        """
        committed, end = self._committed, self._position
        ordered = committed.max_frame <= position.max_frame <= end.max_frame
        if position.generation != committed.generation or not ordered:
            raise InvariantBroken(detail=f"commit position {position} is not between {committed} and {end}")
        self._committed = position

    @property
    def has_uncommitted_frames(self) -> bool:
        """Whether the WAL has frames that Raft has not committed yet. Thread-safe."""
        return self._position != self._committed

    @property
    def wal_bytes(self) -> int:
        """The memory used by the virtual WAL, in bytes. Thread-safe."""
        wal = self._wal  # a pruned page counts as a quarter, because the Raft log still has it
        return (len(wal.page_images) - wal.overflow_frames - wal.superseded_frames * 3 // 4) * wal.frame_bytes

    @property
    def has_overflow_frames(self) -> bool:
        """Whether the WAL has frames spilled to disk that a checkpoint could free. Thread-safe."""
        return self._wal.overflow_frames > 0 and not self._staged_frames

    @property
    def checkpointed_wal_bytes(self) -> int:
        """The bytes of WAL frames that are already checkpointed but not yet freed. Thread-safe.

        The WAL retains these frames while readers may need them.
        """
        return self._wal.checkpointed_frames * self._wal.frame_bytes

    @property
    def size_bytes(self) -> int:
        """The database size in bytes, including changes that Raft has not committed. Thread-safe."""
        return self._index.frame_and_page_count()[1] * self.page_size or self.file_size_bytes

    @property
    def file_size_bytes(self) -> int:
        """The length of the database file, or 0 if it is closed. Thread-safe. Raises DiskFailed."""
        try:
            return 0 if self._closed else self._file.xFileSize()
        except apsw.Error as error:
            raise translate_error(error, self.path) from error

    @property
    def disk_bytes_for_checkpoint(self) -> int:
        """The disk space that the next checkpoint needs, in bytes. Thread-safe.

        This is the growth of the database file, plus the old pages that are saved for crash
        recovery.
        """
        if self._wal.checkpointed_frames == self._index.max_frame:
            return 0
        return max(0, self.size_bytes - self.file_size_bytes) + len(self.deltas.base_positions) * self.page_size

    # --- writing ----------------------------------------------------------------------------------
    def inject_commit(self, batch: FrameBatch) -> WalPosition:
        """Append a committed transaction's pages to the WAL, and make them visible to readers.

        Returns the new end of the WAL. This is also allowed while the Raft log is replayed. Raises
        InvariantBroken if the WAL has frames that Raft has not committed, or if a local write
        transaction is open.
        """
        self._inject(batch, is_last=True)
        self._staged_frames = self.staged_batches = 0
        return self._position

    def stage_frames(self, batch: FrameBatch) -> None:
        """Append one part of a large replicated transaction to the WAL, invisible to readers.

        ``inject_commit`` appends the last part and makes all parts visible. Until then,
        ``discard_staged_frames`` can remove the parts. Raises InvariantBroken if the WAL has other
        frames that Raft has not committed, or if a local write transaction is open.
        """
        self._staged_frames = self._inject(batch, is_last=False)
        self.staged_batches += 1

    def _inject(self, batch: FrameBatch, *, is_last: bool) -> int:
        if self.has_uncommitted_frames:
            raise InvariantBroken(detail="replicated pages arrived while the WAL has uncommitted frames")
        self._may_speculate = False
        if self._wal.checkpointed_frames:
            self.restart_wal(limit_pause=True)
        self._prune_superseded()
        wal, index = self._wal, self._index
        ahead = inject_frames(wal, index, batch, self._staged_frames, self._max_memory_frames, is_last=is_last)
        self._position = self._committed = self._end()
        return ahead

    def spill_wal_to_disk(self) -> None:
        """Store all further WAL frames in temporary files on disk instead of in memory.

        Call this when no checkpoint will run to free the WAL's memory.
        """
        self._max_memory_frames = 0

    def discard_staged_frames(self) -> None:
        """Remove the WAL frames of a partly received transaction whose last part will never arrive."""
        if self._staged_frames:
            self._staged_frames = self.staged_batches = 0
            self._wal.truncate_frames(self._index.max_frame)

    def execute_batch(
        self,
        jobs: Sequence[WriteJob],
        *,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
        max_frames_bytes: int = UNLIMITED_BYTES,
        validates_before_writing: bool = False,
        too_large: type[RequestRefused] = RequestTooLarge,
        before_commit: WriteJob | None = None,
    ) -> BatchOutcome:
        """Run the write functions ``jobs`` in one transaction; return results and changed pages.

        Each job is atomic. Readers see the changes immediately, but the changes can still be rolled
        back until ``set_committed`` reports that Raft has committed them. Raises BatchTooLarge if
        several jobs together would change more than ``max_frames_bytes`` of pages, or fail together,
        for example at COMMIT. Nothing has changed then, and the caller may retry with fewer jobs. See
        ``BatchRunner.run``.
        """
        runner, before = self._prepare_write()
        frames, max_frames, done = self._frame_offset(before), max(1, max_frames_bytes // self.page_size), False
        if self._refuse is not None:
            self._restore_before_batch = partial(restore, mark())
        try:
            results = STATEMENT_SUPERVISOR.retry_on_oom(
                lambda: runner.run(
                    jobs,
                    mark,
                    restore,
                    frames,
                    max_frames,
                    validates_before_writing=validates_before_writing,
                    too_large=too_large,
                    before_commit=before_commit,
                )
            )
            done = True
        except Exception as error:
            results = [self._as_refusal(error)]
            if len(jobs) > 1 or isinstance(error, BatchTooLarge):
                raise BatchTooLarge from error
        finally:
            if not runner.is_abandoned:
                self._restore_before_batch = _no_hook
                batch = self._finish_transaction(before, done)
        return BatchOutcome(results, batch, self._position)

    def _as_refusal(self, error: Exception) -> RequestRefused:
        """Return the error for the requests of a transaction that ``error`` has rolled back.

        Raises ``error`` if it concerns the member, as every unexpected error in the server's own database does.
        """
        is_members = isinstance(error, Fatal) or (isinstance(error, apsw.Error) and concerns_member(error))
        if self._refuse is None or is_members or self.writer_connections.current.in_transaction:
            raise error
        if isinstance(error, OUT_OF_MEMORY_ERRORS):
            return self._refuse(apsw.SQLITE_NOMEM, "out of memory")
        if isinstance(error, RequestRefused):
            return error
        return self._refuse(getattr(error, "extendedresult", apsw.SQLITE_INTERNAL), f"{type(error).__name__}: {error}")

    def _prepare_write(self) -> tuple[BatchRunner, WalPosition]:
        """Prepare the WAL for a new transaction; return the ``BatchRunner`` and the WAL's end."""
        if self._connections is None:
            self.ensure_connections()
        opened, position = self._connections or self._require_connections(), self._position
        if self._transaction_start is not None:
            raise InvariantBroken(detail="a batch started while a transaction is open")
        self.discard_staged_frames()
        if self._wal.checkpointed_frames:
            self.restart_wal(limit_pause=True)
            position = self._position
        self._prune_superseded()
        if self._wal.dropped_frames + self._index.max_frame != position.max_frame:
            raise InvariantBroken(detail="the WAL changed outside a batch")
        opened.runner.budget, self._may_speculate = self.budget, True
        if self._refuse is not None:
            DETACH_ON_ABANDONMENT.set(self._detach_writer)
        return opened.runner, position

    def _prune_superseded(self) -> None:
        """Free the memory of WAL page images for which the WAL has a newer committed image.

        This saves much memory, because the pages of SQL indexes are rewritten very often.
        """
        if self._frame_offset(self._committed) - self._wal.pruned_up_to < MIN_FRAMES_TO_PRUNE:
            return
        end = self._committed  # read before the pins, so that a later pin cannot be older
        start = WalPosition(self._wal.generation, 0, 0)
        pinned = max(self._pins.latest_pinned() or start, start)  # an older generation has no frames
        if end.generation == pinned.generation == self._wal.generation and not self._snapshots.of_running_reads:
            prune_superseded_pages(self._wal, self._index, self._frame_offset(pinned), self._frame_offset(end))

    def _frame_offset(self, position: WalPosition) -> int:
        """Convert ``position`` to a count of frames from the current start of the WAL.

        The result can be lower than ``position.max_frame``, which also counts the frames that were
        removed from the WAL after a checkpoint. Writer thread only.
        """
        return position.max_frame - self._wal.dropped_frames

    def _finish_transaction(self, before: WalPosition, done: bool) -> FrameBatch | LargeCommit | None:
        """Return the pages that the just finished transaction changed, or None if there are none.

        ``before`` is the WAL position at which the transaction began. Unless ``done`` is true, the
        transaction has failed, and its frames are discarded.
        """
        wal, first = self._wal, self._frame_offset(before)
        end, page_count = self._index.frame_and_page_count()
        if not done or end == first:
            wal.truncate_frames(first)
            self._position = before
            return None
        batch = capture_commit(wal, first, end, self._large_frames)
        if batch.page_count != page_count:
            raise InvariantBroken(detail="the commit and the wal-index differ in size")
        self.deltas.latest_commit_start, self._position = before, self._end()
        return batch

    # --- log entries ------------------------------------------------------------------------------
    def has_shrunk_in_latest_commit(self) -> bool:
        """Return whether the latest commit has reduced the number of pages."""
        return self._position.page_count < self.deltas.latest_commit_start.page_count

    def append_entry_pages_to_wal(self, data: bytes) -> CorruptFile | None:
        """Decode the pages of a committed Raft log entry, and append them to the WAL.

        Returns an error if a page could not be reconstructed from its delta, and otherwise None.
        """
        batch = self.deltas.decode(data, self._position)
        self.inject_commit(batch)
        lost = next((number for number, image in batch.pages if not image), 0)
        if not lost:
            return None
        size_bytes = self._file.xFileSize()
        if lost * self.page_size > size_bytes:
            detail = f"the file has only {size_bytes} bytes, and page {lost} is missing"
            return DamagedPage(path=self.path, detail=detail, page=lost)
        detail = f"page {lost} differs from the page that a change in the Raft log is based on"
        return self.deltas.damage or CorruptFile(path=self.path, detail=detail)

    def has_lost_pages(self) -> bool:
        """Return whether any page is missing because it could not be rebuilt from a delta."""
        frames, page_count = self._index.frame_and_page_count()
        images, newest = self._wal.page_images, self._wal.latest_frame_by_page(frames)
        return any(images[at] == LOST_PAGE for number, at in newest.items() if number <= page_count)

    # --- interactive transactions -----------------------------------------------------------------
    def begin(self, max_frames_bytes: int = UNLIMITED_BYTES) -> None:
        """Begin an interactive transaction, which lasts until ``commit`` or ``abort_transaction``.

        No batch may run in the meantime. Checkpoints may run, but cannot empty the WAL.
        """
        runner, self._transaction_start = self._prepare_write()
        runner.begin(self._frame_offset(self._transaction_start), max(1, max_frames_bytes // self.page_size))

    def run_in_transaction(self, job: Callable[[apsw.Connection], T]) -> T:
        """Run ``job`` in the open transaction and return its result, or raise its error.

        Some errors end the transaction, so check ``can_continue_transaction`` afterwards.
        """
        if self._transaction_start is None:
            raise TransactionEnded  # a rollback has ended it
        return self._require_connections().runner.run_in_transaction(job)

    @property
    def writer_connections(self) -> WriterConnections:
        """The shared and the private writer connections. Use this only inside a transaction."""
        return self._require_connections().writers

    @property
    def has_open_transaction(self) -> bool:
        """Whether an interactive transaction has begun and not yet ended. Thread-safe."""
        return self._transaction_start is not None

    @property
    def can_continue_transaction(self) -> bool:
        """Whether an interactive transaction is open and SQLite has not rolled it back."""
        return self._transaction_start is not None and self._require_connections().writers.current.in_transaction

    def commit(self) -> BatchOutcome:
        """Commit the interactive transaction in SQLite, and return its pages for replication.

        Raft has not committed the changes yet. Raises Fatal, or a RequestRefused after rolling everything back.
        """
        before, self._transaction_start = self._transaction_start, None
        if before is None:
            raise InvariantBroken(detail="no transaction to commit")
        done = False
        try:
            self._require_connections().runner.commit()
            done = True
        except Exception as error:
            raise self._as_refusal(error) from error.__cause__
        finally:
            batch = self._finish_transaction(before, done)
        return BatchOutcome([], batch, self._position)

    def replace_contents(self, replacement: ReplacementSource) -> BatchOutcome:
        """Replace the whole database with the pages of another database file, in one commit.

        The open interactive transaction is rolled back first. The schema cookie is incremented, so
        every connection on every member reloads the schema.

        Raises RequestTooLarge if the disk is full, or any error from reading ``replacement``. The
        database is then unchanged.
        """
        schema_version: int = self.run_in_transaction(lambda writer: writer.pragma("schema_version"))
        self.abort_transaction()
        _, before = self._prepare_write()
        done = False
        try:
            write_replacement_pages(
                self._wal,
                self._index,
                replacement,
                schema_version=schema_version + 1,
                foreign_keys=self._enforces_foreign_keys,
                max_memory_frames=self._max_memory_frames,
            )
            done = True
        finally:
            batch = self._finish_transaction(before, done)
        return BatchOutcome([], batch, self._position)

    def abort_transaction(self) -> None:
        """Roll back the interactive transaction, if one is open.

        SQLite then reads the first page again, which can raise apsw.Error. The transaction ends regardless.
        """
        before, self._transaction_start = self._transaction_start, None
        if before is not None:
            try:
                self._require_connections().runner.rollback()
            finally:
                self._finish_transaction(before, False)

    def _abort_before_reopening(self) -> None:
        """Roll back the open transaction. A damaged first page is reported when the connections are reopened."""
        with suppress(DamagedPageError):
            self.abort_transaction()

    # --- rollback and WAL restart -----------------------------------------------------------------
    def rollback_to_committed(self) -> WalPosition:
        """Discard the WAL frames that Raft has not committed, and return the WAL's new end.

        If a read or a checkpoint is running, this interrupts the reads and raises ReadersBusy, and
        the caller must retry. New reads fail with ReadInterrupted from the first attempt until an
        attempt succeeds. All connections are reopened, so no prepared statement survives.
        """
        if self._connections is not None:
            self._abort_before_reopening()
        committed = self._committed
        if committed.generation != self._wal.generation:
            raise InvariantBroken(detail=f"commit position {committed} belongs to an older WAL generation")
        was_open = self._connections is not None
        self.pause_readers()
        with self._checkpoint_lock():
            self._close_connections()
            self._staged_frames = self.staged_batches = 0
            if self._abandoned.holders:
                self._replace_index()
            roll_back_frames(self._wal, self._index, self._frame_offset(committed), committed.page_count)
        self._position = committed
        if was_open:
            self.ensure_connections()
        return committed

    def restart_wal(self, *, limit_pause: bool = False) -> bool:
        """Free the checkpointed WAL frames, unless a reader or a transaction needs them.

        Returns whether the WAL is now empty. Readers must wait while the remaining frames move to
        the start of the WAL. With ``limit_pause``, nothing is freed if that wait would exceed a few
        milliseconds. Every write first calls this method with ``limit_pause``.
        """
        wal = self._wal
        if self._transaction_start is not None or self._staged_frames:
            return False
        if wal.checkpointed_frames:
            saved = WalPosition(wal.generation, wal.dropped_frames + wal.checkpointed_frames, 0)
            if drop_checkpointed_frames(wal, self._index, limit_pause=limit_pause):
                self.deltas.forget_before(saved)
                if wal.generation != saved.generation:
                    self._position = self._committed = self._end()
        return self._index.max_frame == 0

    # --- reading ----------------------------------------------------------------------------------
    def read(
        self,
        query: Callable[[apsw.Connection], T],
        first_step: Callable[[], None] = _no_hook,
        stop: ReadCancellation | None = None,
    ) -> T:
        """Run ``query`` in one read transaction, on a reader thread with a pooled connection.

        The callback ``first_step`` runs after the transaction has taken its snapshot and before
        ``query``. Any server state that the callback reads is therefore at least as new as the
        snapshot. The snapshot may include changes that Raft has not committed yet.

        Raises ReadInterrupted (retry unless ``stop`` was cancelled), TooManyRequests if all
        connections are in use, StatementFailed or Fatal.
        """
        return STATEMENT_SUPERVISOR.retry_on_oom(
            partial(self._require_connections().readers.read, query, first_step, stop)
        )

    def read_committed(self, query: Callable[[apsw.Connection], T], stop: ReadCancellation | None = None) -> T:
        """Run ``query`` like ``read``, but on a state that Raft has committed. It never waits for a write.

        The state includes every commit that was injected or passed to ``set_committed`` before the call.
        """

        def run(session: apsw.Connection) -> T:
            # SQLite's snapshot is fixed by now, and ends at or before the current end of the WAL.
            if self._may_speculate and self._end() > self._committed:
                return self._snapshots.run_committed(session, lambda: self._committed, query)
            return query(session)

        return self.read(run, stop=stop)

    def run_single_statement_read(self, query: Callable[[apsw.Connection], T]) -> T:
        """Run a single-statement ``query`` on a pooled read connection, without BEGIN and ROLLBACK.

        Raises the same errors as ``read``.
        """
        return STATEMENT_SUPERVISOR.retry_on_oom(partial(self._require_connections().readers.read, query, None))

    def read_inline(self, query: Callable[[apsw.Connection], T], *, is_one_statement: bool = False) -> T:
        """Run a short ``query`` on the event loop thread, which has its own read connection.

        With ``is_one_statement`` there is no explicit transaction, which more than halves the time
        per read. ``pause_readers`` does not affect this method. Raises ReadInterrupted during a
        rollback.
        """
        first_step = None if is_one_statement else _no_hook
        return STATEMENT_SUPERVISOR.retry_on_oom(
            partial(self._require_connections().loop_reader.read, query, first_step)
        )

    def open_read_snapshot(self, owner: Hashable, memory: SnapshotMemory) -> ReadSnapshot:
        """Return a snapshot of the committed state, which the caller must close. Event loop only.

        The pages that checkpoints save for it are charged to ``memory``. When that is used up, the
        oldest snapshot with the same ``owner`` is closed.
        """
        return self._snapshots.open(self.pin_committed(), owner, memory)

    @property
    def spilled_snapshot_bytes(self) -> int:
        """The disk space that ``close_spilled_snapshots`` would free. Thread-safe."""
        return self._snapshots.spilled_bytes

    def close_spilled_snapshots(self) -> None:
        """Close the read snapshots that have a temporary file, to free its disk space. Thread-safe."""
        self._snapshots.close_snapshots(only_spilled=True)

    def size_in_use_bytes(self) -> int:
        """Return the database size in bytes without free pages. Event loop thread only."""
        pages: int = self.read_inline(lambda connection: connection.pragma("freelist_count"))
        return self.size_bytes - pages * self.page_size

    def pause_readers(self) -> None:
        """Make new reads fail with ReadInterrupted. Running reads continue. Thread-safe."""
        opened = self._connections
        if opened is not None:
            opened.readers.paused = True

    def resume_readers(self) -> None:
        """Accept new reads again after ``pause_readers``. Thread-safe."""
        opened = self._connections
        if opened is not None:
            opened.readers.paused = False

    def interrupt_readers(self, older_than_s: float = 0.0) -> int:
        """Interrupt the reads older than ``older_than_s``, and return their number. Thread-safe."""
        opened = self._connections
        return 0 if opened is None else opened.readers.interrupt(older_than_s)

    @property
    def active_reads(self) -> int:
        """The number of running reads, excluding those on the event loop thread."""
        opened = self._connections
        return 0 if opened is None else opened.readers.in_use

    def _require_connections(self) -> OpenConnections:
        opened = self._connections
        if opened is None:
            if self._replaying:
                raise InvariantBroken(detail="SQL ran before the log replay finished")
            raise ReadInterrupted  # a rollback is reopening the connections
        return opened

    # --- checkpoint thread ------------------------------------------------------------------------
    def pin_committed(self) -> WalPin:
        """Keep the WAL's committed pages from being freed, so that a checkpoint can copy them.

        The pages are retained as long as the returned object is referenced. Event loop only.
        """
        return self._pins.pin(lambda: self._committed)

    def checkpoint(
        self, end: WalPosition | None = None, save: Callable[[set[int], PreviousPageReader], None] | None = None
    ) -> CheckpointResult:
        """Durably copy the WAL's pages up to position ``end`` into the database file.

        ``end`` defaults to the position that Raft has committed. Concurrent writes are not copied.
        The checkpoint is incomplete if a running read has a snapshot older than ``end``.

        Some log entries store a page as a delta, so replaying them after a crash needs the page's
        old image. The callback ``save`` must preserve those images. It is called before any page is
        written, with the page numbers and a function that reads a page from the file. If ``save``
        raises, the file is unchanged.

        Checkpoint thread only. Raises ReadersBusy during a rollback, and DiskFailed.
        """

        def before_writing(numbers: set[int]) -> None:
            assert end is not None
            self._snapshots.save_pages_before_checkpoint(end)
            for frozen in self._frozen:
                frozen.preserve(numbers)
            self.preserve_frozen_pages(after=end.page_count)  # the file may be truncated
            if save is not None:
                save({one for one in numbers if one in self.deltas.base_positions}, self._read_file_page_or_lost)

        with self._checkpoint_lock():  # this also prevents a WAL restart
            wal = self._wal
            end = end or (_hold := self.pin_committed()).position
            if end > self._committed:
                raise InvariantBroken(detail=f"cannot checkpoint up to {end}: the commit position is {self._committed}")
            if self._snapshots.has_running_read_before(end):
                return CheckpointResult(False, end.max_frame)
            # All frames of an older generation are already in the file.
            frames = self._frame_offset(end) if end.generation == wal.generation else 0
            target = self._index, self._file, frames, end.page_count
            try:  # the first write to the file opens a connection, which needs memory
                complete = STATEMENT_SUPERVISOR.retry_on_oom(partial(checkpoint_frames, wal, *target, before_writing))
            except apsw.Error as error:
                raise translate_error(error, self.path) from error
        return CheckpointResult(complete, end.max_frame)

    def freeze_file(self, resources: FrozenResources) -> FrozenFile:
        """Return a view of the file that later checkpoints do not change; see ``FrozenFile``. Event loop only.

        The last checkpoint must have been complete, and none may be running. The caller closes the view.
        """
        frozen = FrozenFile(self._file, self.path, self.page_size, resources)
        self._frozen = (*(one for one in self._frozen if one.failure is None), frozen)
        return frozen

    @property
    def has_frozen_views(self) -> bool:
        """Whether a result of ``freeze_file`` is still in use. Thread-safe."""
        return any(frozen.failure is None for frozen in self._frozen)

    def preserve_frozen_pages(self, after: int = 0) -> None:
        """Make the frozen views independent of the file beyond page ``after``. Checkpoint thread only."""
        for frozen in self._frozen:
            frozen.preserve(range(after + 1, frozen.page_count + 1))

    def _read_file_page(self, number: int) -> bytes:
        """Read a page from the database file, bypassing the WAL. Raises DamagedPageError.

        Returns the empty placeholder LOST_PAGE for a page beyond the end of the file.
        """
        page_size = self.page_size
        try:
            image: bytes = self._file.xRead(page_size, (number - 1) * page_size)
        except DamagedPageError:
            raise
        except apsw.Error as error:
            raise translate_error(error, self.path) from error
        return image if len(image) == page_size else LOST_PAGE

    def _read_file_page_or_lost(self, number: int) -> bytes:
        try:
            return self._read_file_page(number)
        except DamagedPageError:
            return LOST_PAGE

    def verify_pages(self, first: int, count: int) -> int:
        """Verify up to ``count`` pages of the file, from ``first`` on. Checkpoint thread only.

        Missing checksums are computed. Returns the number of pages read, which is lower at the end
        of the file. Raises DiskFailed or DamagedPage.
        """
        file, page_size = self._file, self.page_size
        try:
            file_pages = min(self.size_bytes, file.xFileSize()) // page_size
            count = max(0, min(count, file_pages + 1 - first))
            if count:
                data = file.xRead(count * page_size, (first - 1) * page_size)
                self.checksums.compute_missing(first, data)
        except apsw.Error as error:
            raise translate_error(error, self.path) from error
        return count

    def read_file_bytes(self, offset: int, length: int) -> bytes:
        """Read bytes from the database file. Writer thread only. Raises DiskFailed or DamagedPage."""
        try:
            left = max(0, self._file.xFileSize() - offset)
            return self._file.xRead(min(length, left), offset) if left else b""
        except apsw.Error as error:
            raise translate_error(error, self.path) from error

    def copy_file(self, write: Callable[[bytes], None], chunk_bytes: int) -> int:
        """Pass the database file to ``write`` in chunks, and return the number of bytes.

        Chunks are at most MAX_FILE_READ_BYTES, so that a slow disk does not block other threads.
        Only as many pages as the header counts are copied. The file may be longer, because it is
        truncated only by a checkpoint without concurrent writes.

        Any thread may call this. The caller must ensure that the last checkpoint was complete and
        that none runs concurrently. Raises DiskFailed or DamagedPage.
        """
        file, page_size = self._file, self.page_size
        step = max(1, min(chunk_bytes, MAX_FILE_READ_BYTES) // page_size) * page_size
        try:
            total = page_count_from_header(file.xRead(page_size, 0)) * page_size
            for at in range(0, total, step):
                write(file.xRead(min(step, total - at), at))
        except apsw.Error as error:
            raise translate_error(error, self.path) from error
        return total
