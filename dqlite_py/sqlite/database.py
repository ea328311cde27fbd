"""One replicated SQLite database on one member."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import apsw

from dqlite_py.errors import (
    CorruptFile,
    DamagedPage,
    DiskFailed,
    InvariantBroken,
    ReadersBusy,
    ReadInterrupted,
    TransactionEnded,
)
from dqlite_py.seams import Clock
from dqlite_py.sqlite.batch import BatchRunner, Budget, Job
from dqlite_py.sqlite.checkpoint import CheckpointResult, copy_frames
from dqlite_py.sqlite.connections import open_bare, translate, translate_at_open
from dqlite_py.sqlite.integrity import database_problems
from dqlite_py.sqlite.open_connections import OpenConnections, Opening
from dqlite_py.sqlite.positions import Hold, Holds, Position
from dqlite_py.sqlite.readers import Stop
from dqlite_py.sqlite.replacement import LOCK_BYTE, Replacement, write_pages
from dqlite_py.sqlite.supervisor import SUPERVISOR
from dqlite_py.sqlite.temporary_files import DatabaseVFS, TemporaryFiles
from dqlite_py.vfs.frames import (
    Before,
    FrameBatch,
    LargeCommit,
    capture,
    decode,
    encode_deltas,
    forget_saved,
    forget_superseded,
    inject,
    rollback,
)
from dqlite_py.vfs.genesis import (
    HEADER_BYTES,
    genesis_image,
    keys_hold,
    page_count_of,
    page_size_of,
)
from dqlite_py.vfs.overflow import Overflow
from dqlite_py.vfs.sums import DamagedPageError, PageSums
from dqlite_py.vfs.wal import (
    CHECKPOINT_LOCK,
    LOST,
    NO_LIMIT,
    MainFileOpener,
    VirtualWal,
    WalIndex,
    open_real_file,
)

__all__ = ["BatchOutcome", "CheckpointResult", "Database", "Position"]

T = TypeVar("T")
UNLIMITED_BYTES: Final = 1 << 50
READ_BYTES_MAX: Final = 128 << 10  # of the file at once: apsw keeps the GIL meanwhile


class BatchOutcome(NamedTuple):
    """What a batch came to: a result or DqliteError for each job; the pages, None if unchanged."""

    results: list[Any]
    batch: FrameBatch | LargeCommit | None
    position: Position


def _nothing() -> None:
    """Hook of reads that need none."""


def _require_pages(path: str, file: apsw.VFSFile, wal: VirtualWal, index: WalIndex) -> None:
    """Raise CorruptFile if a page of the database is neither in the file nor in the WAL.

    Only after replay does a crash in a checkpoint leave no such page. SQLite would read it as
    zeros, or take a file without its last pages for a smaller database.
    """
    size_bytes, (frames, page_count) = file.xFileSize(), index.end()
    page_count = page_count or page_count_of(file.xRead(HEADER_BYTES, 0))
    missing = set(range(size_bytes // wal.page_size + 1, page_count + 1))
    missing.difference_update(wal.numbers[:frames], (LOCK_BYTE // wal.page_size + 1,))
    if missing:
        detail = f"{size_bytes} bytes long, without page {min(missing)} of {page_count}"
        raise CorruptFile(path=path, detail=detail)


class Database:
    """A database file, its virtual WAL and its connections.

    First it replays: only ``inject`` is allowed. ``open_sql`` ends that. Blocking methods belong to
    the one writer thread unless they say otherwise; readers never wait for it. This process never
    opens the file but through SQLite, because closing any other descriptor would drop SQLite's lock
    on it.
    """

    def __init__(
        self,
        path: str,
        *,
        page_size: int,
        clock: Clock | None = None,
        open_main_file: MainFileOpener | None = None,
        overflow: Overflow | None = None,
        sums: PageSums | None = None,
        temporary: TemporaryFiles | None = None,
        large_bytes: int = UNLIMITED_BYTES,
        writer_cache_kib: int = 4096,
        reader_cache_kib: int = 1024,
    ) -> None:
        """Lock the file and describe an empty WAL. ``page_size`` is in bytes.

        Without a ``clock`` every read under way counts as old in ``interrupt_readers``.

        A commit that changes more than ``large_bytes`` of pages comes as a LargeCommit, and what
        it has beyond them goes into ``overflow``, where there is one.

        Pages read from the file are held against ``sums``: DamagedPage is raised for one that is
        not what was written there.

        Raises CorruptFile if the file is no database of that page size in WAL format or another
        program left files beside it, DiskFailed if it can not be opened or is in use elsewhere.
        """
        self.path, self.page_size, self._clock = path, page_size, clock
        self._writer_cache_kib, self._reader_cache_kib = writer_cache_kib, reader_cache_kib
        self._wal = VirtualWal(page_size, overflow)
        self._large_frames = large_bytes // page_size
        self._kept_frames = self._large_frames if overflow is not None else NO_LIMIT
        self._ahead = self.batches_ahead = 0  # frames of an unfinished commit; batches with them
        self._reader_count = 0
        self._captured_on = Position(0, 0, 0)  # what the newest commit changed
        # On which state the newest delta of a page rests, for those since the last checkpoint.
        self._deltas: dict[int, Position] = {}
        self._damage: CorruptFile | None = None  # on which a delta rests
        self.sums = sums or PageSums(page_size)
        self._vfs = DatabaseVFS(self._wal, open_main_file or open_real_file, self.sums, temporary)
        self._vfs.refuse_foreign_files(path)
        self._opened: OpenConnections | None = None
        self._replaying, self._dormant, self._closed = True, False, False
        self._keys_hold = False  # read from the first page whenever the connections are opened
        self._held: Position | None = None  # where a transaction over several calls began
        self._holds = Holds()
        self.budget: Budget | None = None  # of the transactions that begin from now on
        self._open_locker()
        self._position = self._committed = self._end()

    @staticmethod
    def create_genesis(page_size: int) -> bytes:
        """Return the first content of a database file, equal on all members."""
        return genesis_image(page_size)

    def _open_locker(self) -> None:
        """Open the connection that holds the file lock and the wal-index, and runs no SQL."""
        try:
            self._locker = SUPERVISOR.retrying(partial(open_bare, self._vfs, self.path))
            file = self._vfs.latest_main_file
            if file is None:
                raise InvariantBroken(detail="SQLite did not open the database file")
            self._file = file
            file.xLock(apsw.SQLITE_LOCK_SHARED)
            header = file.xRead(HEADER_BYTES, 0)
        except apsw.Error as error:
            raise DiskFailed(path=self.path, detail=f"{type(error).__name__}: {error}") from error
        found = page_size_of(header)
        if found != self.page_size:
            self._locker.close()
            self._vfs.unregister()
            raise CorruptFile(path=self.path, detail=f"page size {found}, not {self.page_size}")
        self._index = WalIndex(self._locker, self.page_size)
        self._vfs.refuse_foreign_files(self.path)  # also: the index is not in a -shm file
        # The file may be longer than the database, see ``copy_image``, and on this member alone: an
        # entry of the log must not count what is behind the end.
        self._index.initialise(page_count_of(header))

    # --- life -------------------------------------------------------------------------------------
    def open_sql(self, readers: int) -> None:
        """End replay: open the writer, the checkpointer, ``readers`` read connections and one more.

        Raises CorruptFile or DiskFailed if SQLite can not read the database.
        """
        self.end_replay(readers)
        self.wake()

    def end_replay(self, readers: int) -> None:
        """Like ``open_sql``, but open the connections only for the first batch or ``wake``."""
        if self._opened is not None:
            raise InvariantBroken(detail="the database is open for SQL already")
        self.sums.forget(self._wal.numbers)  # what a checkpoint that did not end has left there
        self._replaying = False
        self._reader_count = readers
        self._dormant = True

    @property
    def dormant(self) -> bool:
        """Whether a reader must have ``wake`` called first; callable from any thread."""
        return self._dormant

    def wake(self) -> None:
        """Open the connections unless they are; raises what ``open_sql`` does."""
        if self._dormant:
            self._open_connections()
            self._dormant = False

    def rest(self) -> None:
        """Close the connections until somebody wants one again, unless one is in use."""
        opened = self._opened
        if opened is not None and self._held is None and not opened.readers.in_use:
            try:
                opened.close()
            except ReadersBusy:
                opened.readers.paused = False
                return
            self._opened = None
            self._dormant = True

    def close(self) -> None:
        """Close everything without a checkpoint; what is not in the file is in the Raft log.

        Raises ReadersBusy, having interrupted them, while a reader or a checkpoint is at work. Once
        it has succeeded it does nothing: whoever asked first may have been cancelled meanwhile.
        """
        if self._closed:
            return
        self.pause_readers()
        if not self._index.try_lock(CHECKPOINT_LOCK):
            raise ReadersBusy
        try:
            self._close_connections()
            self._closed = True  # and nobody gets that lock any more
        finally:
            if not self._closed:
                self._index.unlock(CHECKPOINT_LOCK)
        self._wal.drop_from(0)  # and the file of its overflow
        self._index.unmap()
        self._locker.close()
        self._vfs.unregister()

    def _open_connections(self) -> None:
        """Open all of them; if one can not be opened, none stays open."""
        try:
            _require_pages(self.path, self._file, self._wal, self._index)
            self._keys_hold = keys_hold(self._first_page())
            opening = Opening(
                self.path,
                self._vfs,
                self._wal,
                self._index,
                self._clock,
                writer_cache_kib=self._writer_cache_kib,
                reader_cache_kib=self._reader_cache_kib,
                foreign_keys=self._keys_hold,
            )
            open_all = partial(opening.open, self._reader_count, self._kept_frames)
            self._opened = SUPERVISOR.retrying(open_all)
        except apsw.Error as error:
            raise translate_at_open(error, self.path) from error

    def _first_page(self) -> bytes:
        """Return the current first page, verified. Raises apsw.Error.

        The header in the file has no valid checksum while the WAL has a newer page.
        """
        frame = self._wal.newest(self._index.max_frame).get(1)
        return self._file.xRead(self.page_size, 0) if frame is None else self._wal.image(frame)

    def _close_connections(self) -> None:
        """Close all of them; raises ReadersBusy as ``OpenConnections.close`` does."""
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    @contextmanager
    def _no_checkpoint(self) -> Iterator[None]:
        """Keep checkpoints out, one's own aside. Raises ReadersBusy while one is at work."""
        if not self._index.try_lock(CHECKPOINT_LOCK):
            raise ReadersBusy
        try:
            yield
        finally:
            self._index.unlock(CHECKPOINT_LOCK)

    # --- positions --------------------------------------------------------------------------------
    def _end(self) -> Position:
        frames, page_count = self._index.end()
        return Position(self._wal.generation, self._wal.forgotten + frames, page_count)

    def position(self) -> Position:
        """Return where the WAL ends now; callable from any thread."""
        return self._position

    def set_committed(self, position: Position) -> None:
        """Declare everything up to ``position`` committed by Raft; callable from any thread.

        Positions come in the order in which ``execute_batch`` returned them.
        """
        committed, end = self._committed, self._position
        ordered = committed.max_frame <= position.max_frame <= end.max_frame
        if position.generation != committed.generation or not ordered:
            raise InvariantBroken(detail=f"committed {position} after {committed}, before {end}")
        self._committed = position

    @property
    def speculative(self) -> bool:
        """Tell whether the WAL holds frames that are not committed; callable from any thread."""
        return self._position != self._committed

    @property
    def wal_bytes(self) -> int:
        """Memory held by the virtual WAL, in bytes; callable from any thread."""
        wal = self._wal  # a page that was given up counts a quarter, for the log still has it
        return (len(wal.images) - wal.overflowing - wal.superseded * 3 // 4) * wal.frame_bytes

    @property
    def overflows(self) -> bool:
        """Whether a checkpoint can free pages in the overflow; callable from any thread."""
        return self._wal.overflowing > 0 and not self._ahead

    @property
    def saved_bytes(self) -> int:
        """What the WAL holds though the file has it: readers may need it; from any thread."""
        return self._wal.saved * self._wal.frame_bytes

    @property
    def size_bytes(self) -> int:
        """The database's size in bytes, speculation included; callable from any thread."""
        return self._index.end()[1] * self.page_size or self._file.xFileSize()

    @property
    def checkpoint_bytes(self) -> int:
        """The disk space that a checkpoint needs for growth and undo pages; from any thread."""
        if self._wal.saved == self._index.max_frame:
            return 0
        try:
            growth_bytes = max(0, self.size_bytes - self._file.xFileSize())
        except apsw.Error as error:
            raise translate(error, self.path) from error
        return growth_bytes + len(self._deltas) * self.page_size

    # --- writing ----------------------------------------------------------------------------------
    def inject(self, batch: FrameBatch) -> Position:
        """Make a committed batch visible to readers; return the new end, which is committed.

        Allowed from the start. Raises InvariantBroken if there is speculation or a local write.
        """
        self._inject(batch, is_last=True)
        self._ahead = self.batches_ahead = 0
        return self._position

    def inject_ahead(self, batch: FrameBatch) -> None:
        """Put some pages of a committed transaction in place; ``inject`` shows them with its last.

        Until then they can be taken back, see ``forget_ahead``. Raises like ``inject``.
        """
        self._ahead = self._inject(batch, is_last=False)
        self.batches_ahead += 1

    def _inject(self, batch: FrameBatch, *, is_last: bool) -> int:
        if self.speculative:
            raise InvariantBroken(detail="pages arrive on top of speculation")
        if self._wal.saved:
            self.restart_wal(briefly=True)
        self._thin_out()
        wal, index = self._wal, self._index
        ahead = inject(wal, index, batch, self._ahead, self._kept_frames, is_last=is_last)
        self._position = self._committed = self._end()
        return ahead

    def put_aside(self) -> None:
        """Keep on the disk what arrives from now on: no checkpoint will make room in memory."""
        self._kept_frames = 0

    def forget_ahead(self) -> None:
        """The last pages of what ``inject_ahead`` was given will never come."""
        if self._ahead:
            self._ahead = self.batches_ahead = 0
            self._wal.drop_from(self._index.max_frame)

    def execute_batch(
        self,
        jobs: Sequence[Job],
        *,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
        max_frames_bytes: int = UNLIMITED_BYTES,
        refuses_first: bool = False,
    ) -> BatchOutcome:
        """Execute ``jobs`` in one transaction, each wholly or not, and take the resulting pages.

        The outcome is visible to readers at once but speculative until ``set_committed``. Raises
        BatchTooLarge when several jobs together would change more than ``max_frames_bytes`` of
        pages: nothing has happened then, and fewer may be tried. See ``BatchRunner.run``.
        """
        runner, before = self._writing()
        max_frames = max(1, max_frames_bytes // self.page_size)
        frames, done = self._place(before), False
        try:
            results = SUPERVISOR.retrying(
                lambda: runner.run(
                    jobs, mark, restore, frames, max_frames, refuses_first=refuses_first
                )
            )
            done = True
        finally:
            batch = self._ended(before, done)
        return BatchOutcome(results, batch, self._position)

    def _writing(self) -> tuple[BatchRunner, Position]:
        """Return what runs a transaction that begins now, and where."""
        if self._dormant:
            self.wake()
        opened, position = self._opened or self._sql(), self._position
        if self._held is not None:
            raise InvariantBroken(detail="a batch while a transaction is open")
        self.forget_ahead()
        if self._wal.saved:
            self.restart_wal(briefly=True)
            position = self._position
        self._thin_out()
        if self._wal.forgotten + self._index.max_frame != position.max_frame:
            raise InvariantBroken(detail="the WAL moved outside of a batch")
        opened.runner.budget = self.budget
        return opened.runner, position

    def _thin_out(self) -> None:
        """Free pages that committed frames have again later: each write changes an index's."""
        end = self._committed  # before a look at holds, for those to come must not be older
        held = self._holds.latest() or Position(self._wal.generation, 0, 0)
        if end.generation == held.generation == self._wal.generation:
            forget_superseded(self._wal, self._index, self._place(held), self._place(end))

    def _place(self, position: Position) -> int:
        """Return how many frames of those held are up to ``position``. For the writer."""
        return position.max_frame - self._wal.forgotten

    def _ended(self, before: Position, done: bool) -> FrameBatch | LargeCommit | None:
        """Take the frames of the transaction that began at ``before``; None if it has no effect."""
        wal, first = self._wal, self._place(before)
        end, page_count = self._index.end()
        if not done or end == first:
            wal.drop_from(first)
            self._position = before
            return None
        batch = capture(wal, first, end, self._large_frames)
        if batch.page_count != page_count:
            raise InvariantBroken(detail="the commit and the wal-index differ in size")
        self._captured_on, self._position = before, self._end()
        return batch

    # --- pages as what is new in them -------------------------------------------------------------
    def encode_deltas(self, batch: FrameBatch) -> bytes:
        """Return the byte form of the newest commit for whoever has the state before it.

        What lies behind the end of the database may differ between members, so no delta rests on
        that. Nor on a page of the file that nobody has summed up: if it has rotted here, all others
        would lose it.
        """
        page_count = self._captured_on.page_count
        before, sums = self._before(self._captured_on), self.sums
        newest = self._wal.newest(self._place(self._captured_on))

        def shared(number: int) -> bytes:
            rests = number <= page_count and (number in newest or sums.has(number))
            return before(number) if rests else LOST

        return encode_deltas(batch, shared)

    def decode(self, data: bytes) -> FrameBatch:
        """Return the commit that comes next, from either byte form.

        A page is LOST if this database does not have the state before it. ``inject`` takes it all
        the same: whoever reads such a page meets a damaged one.
        """
        return decode(data, self._before(self._position))

    def inject_encoded(self, data: bytes) -> CorruptFile | None:
        """``inject`` a commit from either byte form; return why a page is LOST, if one is."""
        self._damage = None
        batch = self.decode(data)
        self.inject(batch)
        lost = next((number for number, image in batch.pages if not image), 0)
        if not lost:
            return None
        size_bytes = self._file.xFileSize()
        if lost * self.page_size > size_bytes:
            detail = f"{size_bytes} bytes long, without page {lost}"
            return DamagedPage(path=self.path, detail=detail, page=lost)
        detail = f"page {lost} is not the one on which a change in the log was made"
        return self._damage or CorruptFile(path=self.path, detail=detail)

    def lacks_pages(self) -> bool:
        """Whether a page of the database is LOST, as it is by now."""
        frames, page_count = self._index.end()
        images, newest = self._wal.images, self._wal.newest(frames)
        return any(images[at] == LOST for number, at in newest.items() if number <= page_count)

    def _before(self, end: Position) -> Before:
        """Return what finds pages as they were at ``end``, and notes that they were asked for."""
        wal, noted = self._wal, self._deltas
        newest = wal.newest(self._place(end))

        def before(number: int) -> bytes:
            noted[number] = end
            frame = newest.get(number)
            try:
                return self._in_file(number) if frame is None else wal.image(frame)
            except DamagedPageError as error:
                self._damage = DamagedPage(path=self.path, detail=str(error), page=number)
                return LOST

        return before

    # --- a transaction over several calls ---------------------------------------------------------
    def begin(self, max_frames_bytes: int = UNLIMITED_BYTES) -> None:
        """Open a transaction that lasts until ``commit`` or ``abandon``.

        No batch may run meanwhile. Checkpoints may, as long as none has to empty the WAL.
        """
        runner, self._held = self._writing()
        runner.begin(self._place(self._held), max(1, max_frames_bytes // self.page_size))

    def within(self, job: Callable[[apsw.Connection], T]) -> T:
        """Run a job in the open transaction and return its result; raise as its job does.

        Some errors end the transaction: ask ``holds`` afterwards.
        """
        if self._held is None:
            raise TransactionEnded  # a rollback came before
        return self._sql().runner.within(job)

    @property
    def held(self) -> bool:
        """Whether a transaction was begun that has not ended; callable from any thread."""
        return self._held is not None

    @property
    def holds(self) -> bool:
        """Whether the transaction that was begun can go on."""
        return self._held is not None and self._sql().writer.in_transaction

    def commit(self) -> BatchOutcome:
        """Commit the open transaction and take its pages, speculative as those of a batch.

        Raises RequestTooLarge with everything undone, InvariantBroken if a deferred foreign key
        is not satisfied.
        """
        before, self._held = self._held, None
        if before is None:
            raise InvariantBroken(detail="no transaction to commit")
        done = False
        try:
            self._sql().runner.commit()
            done = True
        finally:
            batch = self._ended(before, done)
        return BatchOutcome([], batch, self._position)

    def replace(self, replacement: Replacement) -> BatchOutcome:
        """Roll the open transaction back, and commit another file's pages in its place.

        The schema cookie grows, so every connection on every member reloads the schema. Raises as
        ``write_pages`` does, with everything undone.
        """
        schema_version: int = self.within(lambda writer: writer.pragma("schema_version"))
        self.abandon()
        _, before = self._writing()
        done = False
        try:
            write_pages(
                self._wal,
                self._index,
                replacement,
                schema_version=schema_version + 1,
                keys_hold=self._keys_hold,
                kept_frames=self._kept_frames,
            )
            done = True
        finally:
            batch = self._ended(before, done)
        return BatchOutcome([], batch, self._position)

    def abandon(self) -> None:
        """Roll the open transaction back, if there is one."""
        before, self._held = self._held, None
        if before is not None:
            self._sql().runner.undo()
            self._ended(before, False)

    # --- taking back ------------------------------------------------------------------------------
    def rollback_to_committed(self) -> Position:
        """Take back all speculation; return the committed position, the new end.

        New reads are refused (ReadInterrupted) from the first attempt until it has succeeded.
        Raises ReadersBusy, having interrupted readers, while one or a checkpoint is at work: call
        again. Every connection is opened anew, so nothing prepared before survives.
        """
        if self._opened is not None:
            self.abandon()
        committed = self._committed
        if committed.generation != self._wal.generation:
            raise InvariantBroken(detail=f"committed {committed} is of an older WAL generation")
        was_open = self._opened is not None
        self.pause_readers()
        with self._no_checkpoint():
            self._close_connections()
            self._ahead = self.batches_ahead = 0
            rollback(self._wal, self._index, self._place(committed), committed.page_count)
        self._position = committed
        if was_open:
            self._dormant = True  # unless they can be opened
            self.wake()
        return committed

    def restart_wal(self, *, briefly: bool = False) -> bool:
        """Free the memory of what the file has, unless a reader or a transaction needs it.

        Returns whether the WAL is empty now. The next write does it too, but only ``briefly``.
        """
        wal = self._wal
        if self._held is not None or self._ahead or self._closed:
            return False
        if wal.saved:
            saved = Position(wal.generation, wal.forgotten + wal.saved, 0)
            if forget_saved(wal, self._index, briefly=briefly):
                self._deltas = {n: end for n, end in self._deltas.items() if end >= saved}
                if wal.generation != saved.generation:
                    self._position = self._committed = self._end()
        return self._index.max_frame == 0

    # --- reading ----------------------------------------------------------------------------------
    def read(
        self,
        query: Callable[[apsw.Connection], T],
        first_step: Callable[[], None] = _nothing,
        stop: Stop | None = None,
    ) -> T:
        """Run ``query`` in one read transaction; for reader threads, at most ``readers`` at once.

        ``first_step`` runs when the snapshot is fixed, before ``query``: what it samples is at
        least as new as all that ``query`` sees, which may be speculative. Raises ReadInterrupted
        (run it again, unless ``stop`` was set), TooManyRequests, StatementFailed, or Fatal.
        """
        return SUPERVISOR.retrying(partial(self._sql().readers.read, query, first_step, stop))

    def read_statement(self, query: Callable[[apsw.Connection], T]) -> T:
        """Like ``read`` for a query that is one statement, whose snapshot nobody has to know."""
        return SUPERVISOR.retrying(partial(self._sql().readers.read, query, None))

    def read_now(
        self, query: Callable[[apsw.Connection], T], *, is_one_statement: bool = False
    ) -> T:
        """Like ``read`` on a connection of its own; for the event loop thread and short queries.

        One statement is a transaction by itself, which costs less than half. Not subject to
        ``pause_readers``; raises ReadInterrupted during a rollback.
        """
        first_step = None if is_one_statement else _nothing
        return SUPERVISOR.retrying(partial(self._sql().loop_reader.read, query, first_step))

    def size_in_use_bytes(self) -> int:
        """Return the size without free pages, in bytes; like ``read_now``."""
        pages: int = self.read_now(lambda connection: connection.pragma("freelist_count"))
        return self.size_bytes - pages * self.page_size

    def pause_readers(self) -> None:
        """Refuse new reads with ReadInterrupted; those under way go on. From any thread."""
        opened = self._opened
        if opened is not None:
            opened.readers.paused = True

    def resume_readers(self) -> None:
        """Admit reads again. From any thread."""
        opened = self._opened
        if opened is not None:
            opened.readers.paused = False

    def interrupt_readers(self, older_than_s: float = 0.0) -> int:
        """Interrupt reads older than ``older_than_s``; return how many. From any thread."""
        opened = self._opened
        return 0 if opened is None else opened.readers.interrupt(older_than_s)

    @property
    def reads_under_way(self) -> int:
        """How many reads are under way, those of the event loop thread left out."""
        opened = self._opened
        return 0 if opened is None else opened.readers.in_use

    def integrity_check(self) -> list[str]:
        """Return what SQLite's integrity check finds wrong, empty when all is well; a ``read``."""
        return self.read(database_problems)

    def _sql(self) -> OpenConnections:
        opened = self._opened
        if opened is None:
            if self._replaying:
                raise InvariantBroken(detail="SQL before the replay is done")
            raise ReadInterrupted  # between the closing and the opening of a rollback
        return opened

    # --- checkpoint thread ------------------------------------------------------------------------
    def hold(self) -> Hold:
        """Keep all pages as they are committed now, for a checkpoint. From the event loop."""
        return self._holds.take(lambda: self._committed)

    def checkpoint(
        self,
        end: Position | None = None,
        save: Callable[[set[int], Before], None] | None = None,
    ) -> CheckpointResult:
        """Make the file, durably, what the database was at ``end``; for the checkpoint thread.

        By default that is all that is committed. What others write meanwhile stays out of the file.
        Before the first page is written ``save`` is given those of which the log has deltas, and
        what reads them as the file has them; its error leaves the file alone. Not complete if a
        reader began before ``end``. Raises ReadersBusy during a rollback, DiskFailed.
        """
        wal = self._wal

        def before_writing(numbers: set[int]) -> None:
            if save is not None:
                save({one for one in numbers if one in self._deltas}, self._sound_in_file)

        with self._no_checkpoint():  # so the WAL begins nowhere else meanwhile
            end = end or (_hold := self.hold()).position
            if end > self._committed:
                raise InvariantBroken(detail=f"checkpoint of {end}, committed {self._committed}")
            # What was in an older generation is all in the file.
            frames = self._place(end) if end.generation == wal.generation else 0
            target = self._index, self._file, frames, end.page_count
            try:
                complete = copy_frames(wal, *target, before_writing)
            except apsw.Error as error:
                raise translate(error, self.path) from error
        return CheckpointResult(complete, end.max_frame)

    def _in_file(self, number: int) -> bytes:
        """Return a page as the file has it, LOST if it has none. Raises DamagedPageError."""
        page_size = self.page_size
        try:
            image: bytes = self._file.xRead(page_size, (number - 1) * page_size)
        except DamagedPageError:
            raise
        except apsw.Error as error:
            raise translate(error, self.path) from error
        return image if len(image) == page_size else LOST

    def _sound_in_file(self, number: int) -> bytes:
        try:
            return self._in_file(number)
        except DamagedPageError:
            return LOST

    def check_pages(self, first: int, count: int) -> int:
        """Hold pages of the file against their checksums, and learn those that nobody knows.

        Returns how many there are from page ``first`` on, up to ``count``. For the checkpoint
        thread. Raises DiskFailed or DamagedPage.
        """
        file, page_size = self._file, self.page_size
        try:
            there = min(self.size_bytes, file.xFileSize()) // page_size
            count = max(0, min(count, there + 1 - first))
            if count:
                data = file.xRead(count * page_size, (first - 1) * page_size)
                self.sums.learn(first, data)
        except apsw.Error as error:
            raise translate(error, self.path) from error
        return count

    def read_image(self, offset: int, length: int) -> bytes:
        """Return bytes of the file until it is closed. For the writer; raises as ``copy_image``."""
        try:
            left = 0 if self._closed else max(0, self._file.xFileSize() - offset)
            return self._file.xRead(min(length, left), offset) if left else b""
        except apsw.Error as error:
            raise translate(error, self.path) from error

    def copy_image(self, write: Callable[[bytes], None], chunk_bytes: int) -> int:
        """Pass the file's pages to ``write`` in chunks, as many as page 1 counts; return the bytes.

        Chunks are smaller than ``chunk_bytes`` where a slow disk would hold everybody up for them.

        The file may be longer: what a shrunk database does not use is cut off only by a checkpoint
        during which nobody writes. Any thread; the caller sees to it that no
        checkpoint runs meanwhile, and that the last one was complete. Raises DiskFailed or
        DamagedPage.
        """
        file, page_size = self._file, self.page_size
        step = max(1, min(chunk_bytes, READ_BYTES_MAX) // page_size) * page_size
        try:
            total = page_count_of(file.xRead(page_size, 0)) * page_size
            for at in range(0, total, step):
                write(file.xRead(min(step, total - at), at))
        except apsw.Error as error:
            raise translate(error, self.path) from error
        return total
