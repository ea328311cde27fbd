"""Read snapshots: committed states of a database that stay readable between a client's queries.

An open SQLite read transaction would block checkpoints and rollbacks for as long as its client is
idle. A ``ReadSnapshot`` holds no lock. It is a committed WAL position, and finds each page in the
first of three places that has it:

1. the pages that checkpoints have saved for it, in memory or in a file, because they were changed later;
2. the WAL frames up to that position;
3. the database file.

Its queries run on a second connection, to which ``_SnapshotVFS`` presents those pages as a database
file without a WAL. Each query runs inside an ordinary read, whose lock keeps the WAL frames in
place, and which is scheduled and interrupted like any other.

An ordinary read that would see uncommitted writes also runs on a snapshot (``run_committed``). That
snapshot ends with the query. It saves no pages, and holds checkpoints back as the read itself does.
"""

from __future__ import annotations

import ctypes
import itertools
import math
from collections.abc import Callable, Collection, Hashable, Iterable
from typing import Any, Final, Protocol, TypeVar

import apsw

from dqlite_py.errors import SnapshotLost
from dqlite_py.replica.sqlite.connections import open_configured
from dqlite_py.replica.sqlite.extensions import extensions_of
from dqlite_py.replica.sqlite.positions import WalPin, WalPosition
from dqlite_py.replica.sqlite.readers import PROGRESS_CHECK_STEPS, is_read_cancelled, run_in_read_transaction
from dqlite_py.replica.sqlite.spilled_pages import SpilledPages
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed, TemporaryFiles
from dqlite_py.vfs.checksums import DamagedPageError
from dqlite_py.vfs.file_header import as_rollback_journal_header
from dqlite_py.vfs.files import VirtualWalVFS
from dqlite_py.vfs.wal import VirtualWal

T = TypeVar("T")
_SECTOR_BYTES: Final = 512
_MAX_KEPT_INDEX_PAGES: Final = 8192  # about 0.5 MiB for each connection
SPILL_AFTER_PAGES = 256  # of one snapshot; further pages are saved in a file
# A page number in an index is charged as this fraction of a page, so the memory account also bounds the files.
_INDEX_ENTRIES_PER_PAGE: Final = 32
_SCHEMA_HEADER: Final = slice(40, 72)  # of the first page: from the schema cookie to the application ID


class SnapshotMemory(Protocol):
    """The account that a snapshot's saved pages are charged to. Thread-safe."""

    def try_reserve(self, size_bytes: int) -> bool:
        """Reserve ``size_bytes`` more, or return False if the owner's share is used up."""

    def close(self) -> None:
        """Release everything that was reserved, and refuse further reservations."""


class _NoMemory:
    """The account of a snapshot that saves no pages, and is closed by the next checkpoint instead."""

    def try_reserve(self, size_bytes: int) -> bool:  # noqa: ARG002
        """Refuse the reservation."""
        return False

    def close(self) -> None:
        """Do nothing, because nothing is reserved."""


NO_SNAPSHOT_MEMORY: Final[SnapshotMemory] = _NoMemory()


class ReadSnapshot:
    """One committed state of a database. Its owner must close it."""

    def __init__(
        self, snapshots: ReadSnapshots, pin: WalPin, serial: int, owner: Hashable, memory: SnapshotMemory
    ) -> None:
        self._snapshots = snapshots
        self._pin: WalPin | None = pin  # keeps superseded page images from being freed
        self.position, self.serial, self.owner, self.memory = pin.position, serial, owner, memory
        # Each is an image, or an offset in ``spilled``. Only the checkpoint thread adds pages.
        self.saved_pages: dict[int, bytes | int] = {}
        self.spilled: SpilledPages | None = None
        self.excluded_pages: Collection[int] = ()
        self.schema_header = b""  # set by the first query; it differs between states whose schemas differ
        self.is_closed = False

    def exclude_pages(self, numbers: set[int]) -> None:
        """Make each query that needs one of these pages fail with SnapshotLost. No query may have run yet.

        Every query needs the first page, so that stays readable. Raises SnapshotLost if the owner has no memory.
        """
        self._snapshots.exclude_pages(self, numbers - {1})

    def run(self, session: object, query: Callable[[apsw.Connection], T], *, is_single_use: bool = False) -> T:
        """(on a reader thread) Run ``query`` on this snapshot, and return its result.

        ``session`` is the connection of the ordinary read that the thread is running. With
        ``is_single_use``, the connection that ``query`` gets is closed afterwards. Raises
        SnapshotLost if the snapshot is closed, or if its database has been replaced.
        """
        assert isinstance(session, apsw.Connection)
        return self._snapshots.run(self, session, query, is_single_use)

    def run_in_write_transaction(self, session: object, query: Callable[[apsw.Connection], T], max_pages: int) -> T:
        """(on the writer thread) Run ``query`` on this snapshot, and return its result.

        ``session`` is the connection of the open interactive transaction, which keeps the WAL frames in
        place. Raises SnapshotLost if the snapshot is closed, or if the query reads more than
        ``max_pages`` pages.
        """
        assert isinstance(session, apsw.Connection)
        return self._snapshots.run_in_write_transaction(self, session, query, max_pages)

    def close(self) -> None:
        """Free the snapshot's pages. Its running queries fail with SnapshotLost. Thread-safe."""
        self.is_closed = True  # first: a reader that misses a saved page checks this afterwards
        self._pin, self.saved_pages, self.spilled = None, {}, None
        self.memory.close()
        self._snapshots.forget(self)


class _PageReader:
    """Reads the pages of one snapshot, while a read lock or the checkpoint lock keeps the WAL in place."""

    def __init__(
        self,
        snapshot: ReadSnapshot,
        wal: VirtualWal,
        read_file_page: Callable[[int], bytes],
        previous: _PageReader | None = None,
    ) -> None:
        """Index the snapshot's WAL frames. If possible, extend the index of ``previous``, which is then unusable."""
        self.snapshot, self._wal, self._read_file_page = snapshot, wal, read_file_page
        self.wal_start, self.end = (wal.generation, wal.dropped_frames), _frames_up_to(wal, snapshot.position)
        self.frames: dict[int, int] = {}
        indexed = 0
        if previous is not None and previous.wal_start == self.wal_start and previous.end <= self.end:
            self.frames, indexed = previous.frames, previous.end
        self.frames.update(wal.frame_by_page_between(indexed, self.end))
        self.pages_left = math.inf

    def read(self, number: int) -> bytes:
        """Return a page, or ``b""`` if it was never written. Raises SnapshotLost or DamagedPageError."""
        self.pages_left -= 1
        if self.pages_left < 0 or number in self.snapshot.excluded_pages:
            raise SnapshotLost
        snapshot, frame = self.snapshot, self.frames.get(number)
        image = snapshot.saved_pages.get(number)
        if image is None:
            # A checkpoint may overwrite the page during this read, but it saves the page first.
            try:
                image = self._read_file_page(number) if frame is None else self._wal.read_page(frame)
            except DamagedPageError:
                if number not in snapshot.saved_pages and not snapshot.is_closed:
                    raise
            image = snapshot.saved_pages.get(number, image)
        if isinstance(image, int):
            image = None if (spilled := snapshot.spilled) is None else spilled.read(image)
        if image is None or snapshot.is_closed:
            raise SnapshotLost
        return image


def _frames_up_to(wal: VirtualWal, position: WalPosition) -> int:
    """Return how many of the frames that the WAL still has precede ``position``."""
    return max(0, position.max_frame - wal.dropped_frames) if position.generation == wal.generation else 0


class _SnapshotFile:
    """The database file of a snapshot connection. It shows the snapshot of the running query."""

    def __init__(self, page_size: int, pages: _PageReader) -> None:
        self._page_size = page_size
        self.pages: _PageReader | None = pages  # None between queries

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        """Return a page or a part of one."""
        assert self.pages is not None, "SQLite reads only during a query"
        if is_read_cancelled():  # count(*) does not call the progress handler
            raise apsw.InterruptError("interrupted")
        earlier_pages, start = divmod(offset, self._page_size)
        image = self.pages.read(earlier_pages + 1) or bytes(self._page_size)
        if not earlier_pages:
            self.pages.snapshot.schema_header = image[_SCHEMA_HEADER]
            # SQLite empties its page cache whenever the change counter differs from the last one.
            image = as_rollback_journal_header(image, change_counter=self.pages.snapshot.serial)
        return image[start : start + amount]

    def xFileSize(self) -> int:  # noqa: N802
        """Return the size of the database in the snapshot."""
        assert self.pages is not None, "SQLite reads only during a query"
        return self.pages.snapshot.position.page_count * self._page_size

    def xLock(self, level: int) -> None:  # noqa: N802
        """Do nothing: a snapshot never changes."""

    xUnlock = xLock  # noqa: N815

    def xFileControl(self, op: int, ptr: int) -> bool:  # noqa: N802
        """Report that nothing is memory-mapped, as a real file does. No other file control is supported."""
        if op == apsw.SQLITE_FCNTL_MMAP_SIZE:
            ctypes.c_int64.from_address(ptr).value = 0
        return op == apsw.SQLITE_FCNTL_MMAP_SIZE

    def xSectorSize(self) -> int:  # noqa: N802
        """Return a sector size, which matters only for writes."""
        return _SECTOR_BYTES

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        """Return no flags. An immutable file would keep SQLite from checking the change counter."""
        return 0

    def xClose(self) -> None:  # noqa: N802
        """Do nothing: the file has no resources."""


class _SnapshotVFS(apsw.VFS):
    """The VFS of one snapshot connection. Temporary files come from the database's own VFS."""

    def __init__(self, name: str, database_vfs: VirtualWalVFS, file: _SnapshotFile) -> None:
        super().__init__(name, database_vfs.vfs_name)
        self.vfs_name, self._database_vfs, self.file = name, database_vfs, file

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open the snapshot or a temporary file."""
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return self._database_vfs.xOpen(name, flags)
        flags[1] = flags[0]
        return self.file

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: ARG002, N802
        """Return False: a snapshot has neither a journal nor a WAL."""
        return False


class ReadSnapshots:
    """The open snapshots of one database, and the connections on which their queries run.

    There are no locks: each shared operation is a single call on a dictionary.
    """

    def __init__(
        self,
        wal: VirtualWal,
        vfs: VirtualWalVFS,
        path: str,
        read_file_page: Callable[[int], bytes],
        cache_kib: int,
        temporary: TemporaryFiles | None,
    ) -> None:
        self._wal, self._vfs, self._path, self._temporary = wal, vfs, path, temporary
        self._read_file_page, self._cache_kib = read_file_page, cache_kib
        self._serials = itertools.count(1)
        self._latest: tuple[WalPosition | None, int] = None, 0  # the newest snapshot's position and serial
        self._open: dict[ReadSnapshot, None] = {}  # oldest first
        # At most one connection for each pooled reader and for the writer (None), opened when first needed.
        self._connections: dict[apsw.Connection | None, tuple[apsw.Connection, _SnapshotVFS]] = {}
        # The frame index of each connection's latest query, which its next query extends.
        self._latest_pages: dict[apsw.Connection | None, _PageReader] = {}
        self.of_running_reads: dict[apsw.Connection | None, ReadSnapshot] = {}  # see ``run_committed``
        self.enforces_foreign_keys = False  # the default of new connections

    def open(self, pin: WalPin, owner: Hashable, memory: SnapshotMemory) -> ReadSnapshot:
        """Return a snapshot at the pinned position. No checkpoint beyond it may have begun."""
        snapshot = self._new_snapshot(pin, owner, memory)
        self._open[snapshot] = None
        return snapshot

    def _new_snapshot(self, pin: WalPin, owner: Hashable, memory: SnapshotMemory) -> ReadSnapshot:
        position, serial = self._latest
        if pin.position != position:  # otherwise the connections' cached pages stay valid
            serial = next(self._serials)
            self._latest = pin.position, serial
        return ReadSnapshot(self, pin, serial, owner, memory)

    def run_committed(
        self, session: apsw.Connection, committed: Callable[[], WalPosition], query: Callable[[apsw.Connection], T]
    ) -> T:
        """(on a reader thread) Run ``query`` at the ``committed`` position, inside the read on ``session``.

        Meanwhile the snapshot is in ``of_running_reads``. Code that frees or overwrites pages must
        first choose its committed position, and then check that dictionary.
        """
        try:
            while True:
                snapshot = self._new_snapshot(WalPin(committed()), None, NO_SNAPSHOT_MEMORY)
                self.of_running_reads[session] = snapshot
                if snapshot.position == committed():  # otherwise a checkpoint may have missed it
                    return self.run(snapshot, session, query, is_single_use=False)
        finally:
            self.of_running_reads.pop(session, None)

    def has_running_read_before(self, end: WalPosition) -> bool:
        """Return whether a query of ``run_committed`` reads a state older than ``end``. Thread-safe."""
        return any(snapshot.position < end for snapshot in self.of_running_reads.copy().values())

    def exclude_pages(self, snapshot: ReadSnapshot, numbers: set[int]) -> None:
        """Implement ``ReadSnapshot.exclude_pages``."""
        if not snapshot.memory.try_reserve(len(numbers) * self._wal.page_size // _INDEX_ENTRIES_PER_PAGE):
            raise SnapshotLost
        # With a serial of its own, the snapshot finds none of these pages in a connection's cache.
        snapshot.excluded_pages, snapshot.serial = numbers, next(self._serials)

    def forget(self, snapshot: ReadSnapshot) -> None:
        """Stop saving pages for a closed snapshot."""
        self._open.pop(snapshot, None)

    def run(
        self,
        snapshot: ReadSnapshot,
        session: apsw.Connection,
        query: Callable[[apsw.Connection], T],
        is_single_use: bool,
    ) -> T:
        """Implement ``ReadSnapshot.run``."""
        if snapshot.is_closed or session.open_vfs != self._vfs.vfs_name:
            raise SnapshotLost
        pages = self._page_reader(snapshot, session)
        if session not in self._connections:
            self._connections[session] = self._connect(session, pages)
        try:
            return self._run(session, pages, query)
        finally:
            if is_single_use and session in self._connections:
                self._disconnect(session)

    def run_in_write_transaction(
        self, snapshot: ReadSnapshot, session: apsw.Connection, query: Callable[[apsw.Connection], T], max_pages: int
    ) -> T:
        """Implement ``ReadSnapshot.run_in_write_transaction``."""
        if snapshot.is_closed:
            raise SnapshotLost
        pages = self._page_reader(snapshot, None)
        pages.pages_left = max_pages
        if None not in self._connections:  # all writer connections share it
            self._connections[None] = self._connect(session, pages)
        return self._run(None, pages, query)

    def _page_reader(self, snapshot: ReadSnapshot, key: apsw.Connection | None) -> _PageReader:
        pages = _PageReader(snapshot, self._wal, self._read_file_page, self._latest_pages.pop(key, None))
        if key is None or len(pages.frames) <= _MAX_KEPT_INDEX_PAGES:
            self._latest_pages[key] = pages
        return pages

    def _run(self, key: apsw.Connection | None, pages: _PageReader, query: Callable[[apsw.Connection], T]) -> T:
        connection, vfs = self._connections[key]
        vfs.file.pages = pages
        try:
            return run_in_read_transaction(connection, query)
        finally:
            vfs.file.pages = None
            if self._connections.get(key) != (connection, vfs):  # see ``detach``
                connection.close(True)
                vfs.unregister()

    def detach(self, session: apsw.Connection | None, stuck: apsw.Connection) -> None:
        """Give up the snapshot connection of a reader, or of the writer (None), whose thread was abandoned.

        If it is ``stuck``, the connection of the abandoned statement, then that thread closes it. The same
        holds in ``run_committed``, where the statement may reach it through a virtual table.
        """
        self._latest_pages.pop(session, None)
        if (running := self.of_running_reads.pop(session, None)) is not None:
            running.close()
        if session in self._connections:
            if running is not None or self._connections[session][0] is stuck:
                del self._connections[session]
            else:
                self._disconnect(session)

    def use_wal(self, wal: VirtualWal) -> None:
        """Read frames from ``wal``, the successor of the previous one. No read or checkpoint may be running."""
        self._wal = wal

    def _connect(self, session: apsw.Connection, pages: _PageReader) -> tuple[apsw.Connection, _SnapshotVFS]:
        name = f"{self._vfs.vfs_name}-snapshot-{next(self._serials)}"
        vfs = _SnapshotVFS(name, self._vfs, _SnapshotFile(self._wal.page_size, pages))
        try:
            connection = open_configured(
                vfs,
                self._path,
                cache_kib=self._cache_kib,
                query_only=True,
                foreign_keys=self.enforces_foreign_keys,
                journal_mode="delete",
                extensions=extensions_of(session),
            )
        except BaseException:
            vfs.unregister()
            raise
        connection.set_progress_handler(is_read_cancelled, PROGRESS_CHECK_STEPS)
        return connection, vfs

    def close_connections(self) -> None:
        """Close the snapshot connections; the snapshots stay valid. No read may be running."""
        self._latest_pages.clear()
        while self._connections:
            self._disconnect(next(iter(self._connections)))

    def _disconnect(self, session: apsw.Connection | None) -> None:
        connection, vfs = self._connections.pop(session)
        connection.close()
        vfs.unregister()

    @property
    def spilled_bytes(self) -> int:
        """The total size of the snapshots' temporary files. Thread-safe."""
        return sum(spilled.size_bytes for one in list(self._open) if (spilled := one.spilled) is not None)

    def close_snapshots(self, *, only_spilled: bool = False) -> None:
        """Close all snapshots, or only those that have a temporary file. Thread-safe."""
        for snapshot in list(self._open):
            if snapshot.spilled is not None or not only_spilled:
                snapshot.close()

    def save_pages_before_checkpoint(self, end: WalPosition) -> None:
        """(on the checkpoint thread) Save the pages that snapshots would lose by a checkpoint up to ``end``.

        If an owner has used up its memory, its oldest snapshots are closed. So is a snapshot that
        needs a damaged page. Neither delays the checkpoint.
        """
        wal = self._wal
        for snapshot in reversed(list(self._open)):
            position = snapshot.position
            if position >= end or snapshot.is_closed:
                continue
            first = max(_frames_up_to(wal, position), wal.checkpointed_frames)
            changed = wal.frame_by_page_between(first, _frames_up_to(wal, end))
            truncated = range(end.page_count + 1, position.page_count + 1)
            try:
                self._save(snapshot, itertools.chain(changed, truncated))
            except (SnapshotLost, DamagedPageError):
                snapshot.close()

    def _save(self, snapshot: ReadSnapshot, numbers: Iterable[int]) -> None:
        pages, saved = _PageReader(snapshot, self._wal, self._read_file_page), snapshot.saved_pages
        page_size, temporary = self._wal.page_size, self._temporary
        for number in numbers:
            if number > snapshot.position.page_count or number in saved or number in snapshot.excluded_pages:
                continue
            if temporary is not None and len(saved) >= SPILL_AFTER_PAGES:
                self._reserve(snapshot, page_size // _INDEX_ENTRIES_PER_PAGE)
                try:
                    spilled = snapshot.spilled = snapshot.spilled or SpilledPages(temporary, page_size)
                    saved[number] = spilled.append(pages.read(number))
                    continue
                except TemporaryFileFailed:
                    temporary = None  # the remaining pages of this checkpoint need memory
            self._reserve(snapshot, page_size)
            saved[number] = pages.read(number)

    def _reserve(self, snapshot: ReadSnapshot, size_bytes: int) -> None:
        while not snapshot.memory.try_reserve(size_bytes):
            if snapshot.is_closed:
                raise SnapshotLost
            next((other for other in list(self._open) if other.owner == snapshot.owner), snapshot).close()
