"""The virtual WAL: a write-ahead log in memory that SQLite uses like a file, and its wal-index.

The durable copy of every frame is a Raft log entry, so the WAL is never synced. Only the frames of
a large transaction that exceed its share of memory go to disk (see ``overflow``). Frame ``i`` (from
0) is at offset ``32 + i * (page size + 24)``, and consists of a 24-byte header and the page.
Source: SQLite WAL format, sections 1.1 to 1.3.

``VirtualWalVFS`` gives this WAL to SQLite, and delegates everything else to SQLite's ``unix-excl``
VFS. That VFS keeps the wal-index in this process's heap and holds an fcntl lock on the database
file, so no other process can open it while the server runs.

The wal-index is SQLite's map from pages to frames, in 32 KiB regions that all connections of a
database share. ``WalIndex`` accesses those regions and their locks through the same functions as
SQLite (``sqlite3_io_methods`` version 2). Source: SQLite WAL-mode file format, section 2.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import os
import struct
import sys
from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, Final

import apsw

from dqlite_py.errors import CorruptFile, DiskFull, InvariantBroken
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums
from dqlite_py.vfs.overflow import WalOverflow

BASE_VFS = "unix-excl"
MainFileOpener = Callable[[Any, list[int]], apsw.VFSFile]
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
NO_LIMIT = 1 << 62
BUDGET_CHECK_INTERVAL_FRAMES: Final = 64
LOST_PAGE: Final = b""  # stands for a page that was pruned or could not be rebuilt from its delta
_MAP_ATTEMPTS = 100  # another thread can set the heap limit again between two of them
MAX_TEMPORARY_FILE_BYTES = 4 << 30  # of one sort file
TRUNCATE_STEP_BYTES = 8 << 20  # for freeing a temporary file
_SCAN_CHUNK_FRAMES: Final = 8192
_serial = itertools.count(1)
_TWO_WORDS = struct.Struct(">II")
_FRAME_HEADER = struct.Struct(">6I")
_MAGIC_LITTLE_ENDIAN_SUMS = 0x377F0682
_WAL_FORMAT_VERSION = 3_007_000
# Any constant works, as long as all frames in a recovery carry it.
_SALTS = (0x64716C70, 0x79000001)

INDEX_REGION_BYTES = 32768
FIRST_REGION_FRAMES = 4062
INDEX_REGION_FRAMES = 4096
WRITE_LOCK = 0
CHECKPOINT_LOCK = 1
FILE_READ_LOCK = 3  # WAL_READ_LOCK(0): held by readers that began when the WAL was empty
FIRST_READ_LOCK = 4
READ_LOCK_COUNT = 4
READ_MARK_UNUSED = 0xFFFFFFFF
_INDEX_VERSION = 3_007_000
_IS_INITIALISED = 1  # byte 12; byte 13 is 0 (little-endian sums); bytes 14, 15 the page size
_HASH_SLOTS = 8192
_HASH_MASK = _HASH_SLOTS - 1
_HASH_FACTOR = 383
_UNLOCK, _LOCK, _EXCLUSIVE = 1, 2, 8
_HEADER_WORDS = 12
_CHANGE, _FORMAT, _MAX_FRAME, _PAGE_COUNT, _SALT = 2, 3, 4, 5, 8
_BACKFILL, _MARKS = 24, 25
_MASK = 0xFFFFFFFF

# Positions in sqlite3_io_methods after iVersion.
_WRITE, _SYNC, _SHM_MAP, _SHM_LOCK, _SHM_BARRIER, _SHM_UNMAP = 2, 4, 12, 13, 14, 15

# PYFUNCTYPE keeps the GIL: these calls take well under a microsecond and call back into no Python.
_P = ctypes.c_void_p
_I = ctypes.c_int
_MapCall = ctypes.PYFUNCTYPE(_I, _P, _I, _I, _I, ctypes.POINTER(_P))
_LockCall = ctypes.PYFUNCTYPE(_I, _P, _I, _I, _I)
_BarrierCall = ctypes.PYFUNCTYPE(None, _P)
_UnmapCall = ctypes.PYFUNCTYPE(_I, _P, _I)
_PACK_HEADER = struct.Struct(f"={_HEADER_WORDS}I").pack
# These release the GIL, because they wait for the disk.
_WriteCall = ctypes.CFUNCTYPE(_I, _P, ctypes.c_char_p, _I, ctypes.c_int64)
_SyncCall = ctypes.CFUNCTYPE(_I, _P, _I)
_ZERO_HASH = memoryview(bytes(2 * _HASH_SLOTS)).cast("H")
_ZERO_NUMBERS = memoryview(bytes(4 * INDEX_REGION_FRAMES)).cast("I")


class VirtualWal:
    """The in-memory WAL of one database, which all of its connections share as a file object.

    Only the holder of WAL_WRITE_LOCK writes. Any thread may read, but only frames that are visible
    in the wal-index. SQLite overwrites frames when it spills a page again or rolls back a savepoint
    or transaction. So only the wal-index, not the number of frames, shows what is committed.
    """

    def __init__(self, page_size: int, overflow: WalOverflow | None = None) -> None:
        self.page_size = page_size
        self.frame_bytes = page_size + FRAME_HEADER_BYTES
        self.page_numbers: list[int] = []
        self.commit_sizes: list[int] = []  # database size in pages for a commit frame, otherwise 0
        self.page_images: list[bytes | None] = []  # None if the page is in the overflow files
        self.generation = 1
        self.checkpointed_frames = 0  # leading frames that are durably in the database file
        self.dropped_frames = 0  # earlier frames of this generation that were removed
        self.frame_limit = NO_LIMIT
        self.memory_frame_limit = NO_LIMIT  # frames from this index on go to the overflow files
        self.is_over_limit = False
        # Called for each commit frame and every BUDGET_CHECK_INTERVAL_FRAMES frames; may raise
        # FullError.
        self.budget_check: Callable[[int], None] | None = None
        self.overflow_frames = 0  # frames whose pages are in the overflow files
        # How often SQLite rebuilt the wal-index from the frames; should stay 0.
        self.recovery_count = 0
        self._recovery_headers: list[bytes] | None = None
        self._overflow = overflow
        self._overflow_start = 0  # the offset of frame 0 in the overflow, in pages
        # The last frame of each page among the first ``_newest_end``.
        self._newest: dict[int, int] = {}
        self._newest_end = 0
        # Frames whose pages were freed because later frames replace them.
        self.superseded_frames = 0
        self.pruned_up_to = 0  # frames before this index were scanned for superseded pages
        # The last frame of each page before ``pruned_up_to``.
        self._latest_at_prune: dict[int, int] = {}
        self._is_retired = self._is_writing = False  # see ``retire``
        self.successor: VirtualWal | None = None  # has the frames of a retired WAL, at the same positions

    def retire(self, frames: int) -> VirtualWal:
        """Move the first ``frames`` frames to a new WAL, and return it.

        A connection that cannot be closed keeps this WAL, which is empty and refuses writes from now on.
        """
        # ``xWrite`` sets its flag before it reads this one, so one of the two threads sees the other.
        self._is_retired = True
        while self._is_writing:
            apsw.sleep(1)
        successor = self.successor = copy(self)
        self.page_numbers, self.commit_sizes, self.page_images, self._overflow = [], [], [], None
        self._newest, self._latest_at_prune = {}, {}
        successor._is_retired = successor._is_writing = successor.is_over_limit = False  # noqa: SLF001
        successor.frame_limit, successor.budget_check = NO_LIMIT, None
        successor.truncate_frames(frames)
        return successor

    def truncate_frames(self, frames: int) -> None:
        """Remove all frames after the first ``frames``. The caller holds WAL_WRITE_LOCK."""
        if self._newest_end > frames:
            self._newest, self._newest_end = {}, 0
        if len(self.page_numbers) > frames:
            del self.page_numbers[frames:]
            del self.commit_sizes[frames:]
            del self.page_images[frames:]
            self._count_overflow_frames()
            if self.pruned_up_to > frames:
                self._count_superseded()
        self._recovery_headers = None

    def drop_checkpointed(self) -> None:
        """Remove the checkpointed frames, and move the remaining ones to the start of the WAL.

        No reader may be using any frame, and the caller holds all locks of the wal-index.
        """
        saved = self.checkpointed_frames
        if saved == len(self.page_images):
            self.restart()
            return
        del self.page_numbers[:saved]
        del self.commit_sizes[:saved]
        del self.page_images[:saved]
        self.checkpointed_frames = 0
        self.dropped_frames += saved
        self._newest, self._newest_end = {}, 0
        self._recovery_headers = None
        self._overflow_start += saved
        self._count_overflow_frames()
        self._count_superseded()
        if self._overflow is not None and self.overflow_frames:
            self._overflow.clear(self._overflow_start * self.page_size)

    def prune_superseded(self, first: int, end: int) -> None:
        """Free the memory of WAL page images for which a later frame has a newer image.

        Only frames ``first`` to ``end - 1`` are considered. The caller ensures that no current or
        future read has a snapshot inside that range.
        """
        images, latest = self.page_images, self._latest_at_prune
        for at in range(self.pruned_up_to, end):
            number = self.page_numbers[at]
            older = latest.get(number)
            latest[number] = at
            if older is not None and older >= first and images[older]:
                images[older] = LOST_PAGE
                self.superseded_frames += 1
        self.pruned_up_to = end

    def _count_superseded(self) -> None:
        self.superseded_frames = self.page_images.count(LOST_PAGE) if self.superseded_frames else 0
        self._latest_at_prune, self.pruned_up_to = {}, 0

    def _count_overflow_frames(self) -> None:
        if self.overflow_frames:
            self.overflow_frames = self.page_images.count(None)
            if self._overflow is not None and not self.overflow_frames:
                self._overflow.clear()
        if not self.overflow_frames:
            self._overflow_start = 0

    def latest_frame_by_page(self, end: int) -> dict[int, int]:
        """Return a map from page number to its newest frame among the first ``end`` WAL frames.

        Those frames must be committed. Only the writer thread may call this.
        """
        if self._newest_end != end:
            if self._newest_end > end:  # pragma: no cover - concurrent rollback
                self._newest, self._newest_end = {}, 0
            self._find_latest(self._newest, self._newest_end, end)
            self._newest_end = end
        return self._newest

    def latest_frames_between(self, start: int, end: int) -> list[int]:
        """Return the WAL position of each page's newest frame within a range of frames.

        The range is ``start`` to ``end - 1``. Positions count from 0.
        """
        return list(self.frame_by_page_between(start, end).values())

    def frame_by_page_between(self, start: int, end: int) -> dict[int, int]:
        """Return a new map from page number to its newest frame among frames ``start`` to ``end - 1``."""
        latest: dict[int, int] = {}
        self._find_latest(latest, start, end)
        return latest

    def _find_latest(self, latest: dict[int, int], start: int, end: int) -> None:
        """Record in ``latest`` the newest frame of each page among frames ``start`` to ``end - 1``.

        The work is done in chunks, because each update of the dictionary holds the GIL.
        """
        for at in range(start, end, _SCAN_CHUNK_FRAMES):
            frames = range(at, min(at + _SCAN_CHUNK_FRAMES, end))
            latest.update(zip(self.page_numbers[frames.start : frames.stop], frames, strict=True))

    def read_page(self, frame: int) -> bytes:
        """Return the page image in ``frame`` (from 0). Raises DiskFailed or DamagedPageError."""
        return self.page_images[frame] or self._read_overflow(frame)

    def _read_overflow(self, frame: int) -> bytes:
        if self.page_images[frame] == LOST_PAGE:
            raise DamagedPageError(self.page_numbers[frame])
        if self._overflow is None:  # pragma: no cover - defensive
            raise InvariantBroken(detail=f"WAL frame {frame} has no page")
        return self._overflow.read(self.page_size, (self._overflow_start + frame) * self.page_size)

    def append_frames(self, numbers: Sequence[int], images: Sequence[bytes], max_memory_frames: int) -> None:
        """Append pages to the WAL as frames, none of which is marked as a commit frame.

        The first ``max_memory_frames`` stay in memory, and the rest are spilled to temporary files.
        Raises DiskFailed, or DiskFull without appending anything.
        """
        rest = images[max_memory_frames:] if self._overflow is not None else ()
        if self._overflow is not None and rest:
            try:
                at = self._overflow_start + len(self.page_images) + max_memory_frames
                blank = bytes(self.page_size)
                pages = b"".join([one or blank for one in rest])
                self._overflow.write(pages, at * self.page_size, self.page_size)
            except OSError as error:
                if not self.overflow_frames:
                    self._overflow.clear()
                raise self._overflow.translate_error(error) from error
        self.page_numbers += numbers
        self.commit_sizes += [0] * len(numbers)
        self.page_images += images[: len(images) - len(rest)]
        self.page_images += [None if one else LOST_PAGE for one in rest]
        self.overflow_frames += len(rest) - rest.count(LOST_PAGE)

    def restart(self) -> None:
        """Remove all frames, and increment ``generation``, the counter of WAL restarts.

        No reader may be using any frame.
        """
        self.truncate_frames(0)
        self.generation += 1
        self.checkpointed_frames = self.dropped_frames = self._overflow_start = 0

    # --- the file interface that SQLite calls ---------------------------------------------------
    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        """Return ``amount`` bytes at ``offset``, fewer at the end of the WAL."""
        frame, rest = divmod(offset - WAL_HEADER_BYTES, self.frame_bytes)
        if rest == FRAME_HEADER_BYTES and amount == self.page_size:
            if frame >= len(self.page_images):
                return b""
            return self.page_images[frame] or self._read_overflow(frame)
        return self._read_with_headers(amount, offset, frame, rest)

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Store a WAL header, frame header or page that SQLite writes.

        Raises FullError if the WAL would have more than ``frame_limit`` frames.
        """
        self._is_writing = True
        try:
            if self._is_retired:
                raise apsw.AbortError("the connection was detached from its database")
            frame, rest = divmod(offset - WAL_HEADER_BYTES, self.frame_bytes)
            length = len(data)
            if frame >= len(self.page_images):
                # SQLite writes a frame's header before its page up to 3.54, and after it from 3.55 on.
                if frame != len(self.page_images):
                    raise InvariantBroken(
                        detail=f"WAL frame {frame} was written out of order, after {len(self.page_images)}"
                    )
                if frame >= self.frame_limit:
                    self.is_over_limit = True
                    raise apsw.FullError("transaction exceeds the entry limit")
                self.page_numbers.append(0)
                self.commit_sizes.append(0)
                self.page_images.append(b"")
            if rest == FRAME_HEADER_BYTES and length == self.page_size:
                if frame < self.memory_frame_limit:
                    self.page_images[frame] = data
                else:
                    self._write_overflow(frame, data)
            elif rest == 0 and length == FRAME_HEADER_BYTES:
                self.page_numbers[frame], self.commit_sizes[frame] = _TWO_WORDS.unpack_from(data)
                if self.budget_check and (self.commit_sizes[frame] or not frame % BUDGET_CHECK_INTERVAL_FRAMES):
                    self.budget_check(frame)
            elif offset == 0 and length == WAL_HEADER_BYTES:
                self._header_written(data)
            else:
                raise InvariantBroken(detail=f"unexpected WAL write of {length} bytes at offset {offset}")
            self._recovery_headers = None
        finally:
            self._is_writing = False

    def _write_overflow(self, frame: int, data: bytes) -> None:
        """Spill the page of a WAL frame to a temporary file.

        A full disk fails only the transaction.
        """
        assert self._overflow is not None
        offset = (self._overflow_start + frame) * self.page_size
        try:
            self._overflow.write(data, offset, self.page_size)
        except OSError as error:
            if not isinstance(failure := self._overflow.translate_error(error), DiskFull):
                raise failure from error
            if not self.overflow_frames:
                self._overflow.clear()
            self.is_over_limit = True
            raise apsw.FullError("not enough disk space for the transaction") from error
        if self.page_images[frame] is not None:
            self.page_images[frame] = None
            self.overflow_frames += 1

    def xTruncate(self, size: int) -> None:  # noqa: N802
        """Truncate the WAL to ``size`` bytes, which must be at a frame boundary."""
        frames, rest = divmod(max(0, size - WAL_HEADER_BYTES), self.frame_bytes)
        if rest:
            raise InvariantBroken(detail=f"WAL truncated to {size} bytes, inside a frame")
        self.truncate_frames(frames)

    def xFileSize(self) -> int:  # noqa: N802
        """Return the WAL's length in bytes."""
        return WAL_HEADER_BYTES + len(self.page_images) * self.frame_bytes if self.page_images else 0

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Do nothing: the Raft log provides durability."""

    def xClose(self) -> None:  # noqa: N802
        """Keep the frames: they belong to the database, not to one connection."""

    def xLock(self, level: int) -> None:  # noqa: N802
        """Do nothing: SQLite takes no file lock on a WAL."""

    def xUnlock(self, level: int) -> None:  # noqa: N802
        """Do nothing: SQLite takes no file lock on a WAL."""

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        """Return False: SQLite takes no file lock on a WAL."""
        return False

    def xFileControl(self, op: int, ptr: int) -> bool:  # noqa: ARG002, N802
        """Return False: no file control is supported."""
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        """Return 512 as the sector size. SQLite does not pad this WAL to sector boundaries."""
        return 512

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        """Return the flag that guarantees that a write never damages neighboring bytes."""
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE

    def _header_written(self, data: bytes) -> None:
        stored = int.from_bytes(data[8:12], "big")
        if (65536 if stored == 1 else stored) != self.page_size:
            raise InvariantBroken(detail=f"the WAL header has the unexpected page size {stored}")
        self.truncate_frames(0)  # remove any frames that a savepoint of this transaction left

    def _read_with_headers(self, amount: int, offset: int, frame: int, rest: int) -> bytes:
        """Serve one of SQLite's rare WAL reads that include a header or checksum, not only a page.

        Headers are not stored, so they are built on demand. SQLite reads them in
        walRewriteChecksums, which accepts any checksum, and in WAL recovery, which needs valid
        checksums.
        """
        if offset == 0 and amount == WAL_HEADER_BYTES:
            return self._begin_recovery()
        if rest == 0 and amount == self.frame_bytes:
            if frame >= len(self.page_images):
                return b""
            if self._recovery_headers is not None:
                return self._recovery_headers[frame] + self._page_for_checksum(frame)
            words = (self.page_numbers[frame], self.commit_sizes[frame], *_SALTS, 0, 0)
            return _FRAME_HEADER.pack(*words) + self._page_for_checksum(frame)
        if amount == 8 and offset + amount <= self.xFileSize():  # a stored checksum
            return bytes(8)
        raise InvariantBroken(detail=f"unexpected WAL read of {amount} bytes at offset {offset}")

    def _page_for_checksum(self, frame: int) -> bytes:
        """Return the page image in ``frame``, or zeros if that image was freed or lost.

        Zeros suffice because SQLite's WAL recovery uses the page only to compute a checksum.
        """
        return bytes(self.page_size) if self.page_images[frame] == LOST_PAGE else self.read_page(frame)

    def _begin_recovery(self) -> bytes:
        """Return a WAL header for SQLite's WAL recovery, which rebuilds the wal-index.

        Also prepares the frame headers that the recovery reads next, with valid checksums.
        """
        if not self.page_images:
            return b""
        self.recovery_count += 1
        words = (_MAGIC_LITTLE_ENDIAN_SUMS, _WAL_FORMAT_VERSION, self.page_size, 0, *_SALTS)
        start = _FRAME_HEADER.pack(*words)
        checksums = _checksum(start, (0, 0))
        header = start + _TWO_WORDS.pack(*checksums)
        headers = []
        for frame, (number, size) in enumerate(zip(self.page_numbers, self.commit_sizes, strict=True)):
            lead = _TWO_WORDS.pack(number, size)
            checksums = _checksum(self._page_for_checksum(frame), _checksum(lead, checksums))
            headers.append(lead + _TWO_WORDS.pack(*_SALTS) + _TWO_WORDS.pack(*checksums))
        self._recovery_headers = headers
        return header


class MainDatabaseFile(apsw.VFSFile):
    """The main database file on the real file system, with writes and syncs that release the GIL.

    apsw holds the GIL during file operations, so a sync or a write that the kernel throttles would
    block all threads of the server. This class therefore bypasses apsw for writes and syncs. It
    calls SQLite's own file methods, through a connection that does nothing else.
    ``PageChecksums.attach_to_file`` can replace the methods of an instance.
    """

    def __init__(self, path: str, name: Any, flags: list[int]) -> None:
        super().__init__(BASE_VFS, name, flags)
        self._path = path
        self._direct: apsw.Connection | None = None
        self._methods: tuple[int, Any, Any] = (0, None, None)  # file, write, sync

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write ``data`` at ``offset``. Raises apsw.IOError, or FullError if the disk is full."""
        file, write, _ = self._direct_methods()
        result = write(file, data, len(data), offset)
        if result != apsw.SQLITE_OK:
            raise self._failure("written", result)

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Make the file durable. Raises like ``xWrite``."""
        file, _, sync = self._direct_methods()
        result = sync(file, flags)
        if result != apsw.SQLITE_OK:
            raise self._failure("synced", result)

    def _failure(self, action: str, result: int) -> apsw.Error:
        """Return the error for a failed call, using errno to recognize a full disk.

        SQLite reports an exceeded quota, and a sync that lacks space, as plain I/O errors.
        """
        assert self._direct is not None
        code = ctypes.c_int()
        self._direct.file_control("main", apsw.SQLITE_FCNTL_LAST_ERRNO, ctypes.addressof(code))
        if result == apsw.SQLITE_FULL or code.value in (errno.ENOSPC, errno.EDQUOT):
            return apsw.FullError("not enough disk space for the database file")
        return apsw.IOError(f"the file cannot be {action}: SQLite error {result}")

    def _direct_methods(self) -> tuple[int, Any, Any]:
        if self._direct is None:
            self._direct = apsw.Connection(self._path, flags=apsw.SQLITE_OPEN_READWRITE, vfs=BASE_VFS)
            file, methods = sqlite3_file_of(self._direct)
            self._methods = file, _WriteCall(methods[_WRITE]), _SyncCall(methods[_SYNC])
        return self._methods

    def xClose(self) -> None:  # noqa: N802
        """Close the file and the connection that writes to it."""
        direct, self._direct = self._direct, None
        if direct is not None:
            direct.close()
        super().xClose()


class _FileWithOtherIndex(apsw.VFSFile):
    """A database file whose locks and wal-index are those of another file.

    unix-excl has one wal-index for each inode, so only another file can provide a new one.
    """

    def __init__(self, file: apsw.VFSFile, index_path: str) -> None:
        flags = apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE
        super().__init__(BASE_VFS, index_path, [flags, 0])
        self._file = file
        for name in ("xRead", "xWrite", "xSync", "xTruncate", "xFileSize"):
            setattr(self, name, getattr(file, name))

    def xClose(self) -> None:  # noqa: N802
        """Close both files."""
        self._file.xClose()
        super().xClose()


def open_real_file(name: Any, flags: list[int]) -> apsw.VFSFile:
    """Open the main database file on the real file system."""
    return MainDatabaseFile(name if isinstance(name, str) else name.filename(), name, flags)


def sqlite3_file_of(connection: apsw.Connection) -> tuple[int, Any]:
    """Return the address of the ``sqlite3_file`` of a connection's database, and its methods.

    The methods are the function pointers of ``sqlite3_io_methods``, which follow its iVersion
    field.
    """
    pointer = ctypes.c_void_p()
    connection.file_control("main", apsw.SQLITE_FCNTL_FILE_POINTER, ctypes.addressof(pointer))
    if not pointer.value:  # pragma: no cover - defensive
        raise InvariantBroken(detail="SQLite returned no file pointer")
    methods = ctypes.cast(pointer, ctypes.POINTER(_P))[0]
    if not methods or ctypes.c_int.from_address(methods).value < 2:  # pragma: no cover - defensive
        raise InvariantBroken(detail="the file has no shared memory methods")
    return pointer.value, (_P * 17).from_address(methods + ctypes.sizeof(_P))


class VirtualWalVFS(apsw.VFS):
    """The SQLite VFS through which a database's connections share its in-memory WAL.

    It also verifies the page checksums of the main database file. ``open_main_file`` opens that
    file, and tests with a simulated disk substitute their own function. The function must return a
    subclass of ``apsw.VFSFile`` over ``unix-excl``, whose locks and shared memory are needed.
    """

    def __init__(self, wal: VirtualWal, open_main_file: MainFileOpener, checksums: PageChecksums) -> None:
        self.vfs_name = f"dqlite-{next(_serial)}"
        super().__init__(self.vfs_name, BASE_VFS)
        self._wal = wal
        self.latest_main_file: apsw.VFSFile | None = None
        self._open_main_file = open_main_file
        self._checksums = checksums
        self._index_path = ""

    def use_wal(self, wal: VirtualWal) -> None:
        """Give ``wal`` to the connections that are opened from now on."""
        self._wal = wal

    def use_index_of(self, path: str) -> None:
        """Give the connections that are opened from now on the wal-index of the file at ``path``."""
        self._index_path = path

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open the virtual WAL, the main database file or a temporary file."""
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            flags[1] = flags[0]
            return self._wal
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            self.latest_main_file = self._open_main_file(name, flags)
            self._checksums.attach_to_file(self.latest_main_file)
            if self._index_path:
                self.latest_main_file = _FileWithOtherIndex(self.latest_main_file, self._index_path)
            return self.latest_main_file
        return BoundedTemporaryFile(BASE_VFS, name, flags)

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        """Return the absolute path of ``name``, with symbolic links resolved.

        SQLite's own method returns a special code for a symbolic link, which apsw treats as an
        error.
        """
        return os.path.realpath(name)

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: N802
        """Return whether a file exists. The WAL is in memory, so a ``-wal`` file never does."""
        return not pathname.endswith("-wal") and super().xAccess(pathname, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:  # noqa: N802
        """Delete a file. Deleting the WAL does nothing, because it exists only in memory."""
        if not filename.endswith("-wal"):
            super().xDelete(filename, syncdir)


def require_no_leftover_journals(path: str) -> None:
    """Raise CorruptFile if another program left a WAL, wal-index or journal next to ``path``.

    A WAL may have commits that are not in the Raft log, so it is never removed silently. This
    function bypasses the disk seam, because other programs and SQLite's own VFS do so too.
    """
    for suffix in ("-wal", "-shm", "-journal"):
        if os.path.exists(path + suffix) and os.path.getsize(path + suffix):  # SQLite ignores empty ones
            raise CorruptFile(path=path + suffix, detail="another program has opened the database file")


class TemporaryFileFull(apsw.FullError):
    """SQLITE_FULL for a temporary file that exceeds its size limit."""

    extendedresult = apsw.SQLITE_FULL


class BoundedTemporaryFile(apsw.VFSFile):
    """A temporary file for large sorts, with a size limit so that it cannot fill the disk."""

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write ``data``, or fail the statement with SQLITE_FULL at the size limit."""
        if offset + len(data) > MAX_TEMPORARY_FILE_BYTES:
            raise TemporaryFileFull(
                "the statement exceeds the size limit for temporary files: add an index, or sort fewer rows"
            )
        super().xWrite(data, offset)

    def xClose(self) -> None:  # noqa: N802
        """Close the file after truncating it in small steps.

        apsw holds the GIL during file operations, so freeing a large file at once would block all
        threads.
        """
        size = self.xFileSize()
        while size > TRUNCATE_STEP_BYTES:
            size -= TRUNCATE_STEP_BYTES
            self.xTruncate(size)
        super().xClose()


def _checksum(data: bytes, start: tuple[int, int]) -> tuple[int, int]:
    """Continue the WAL checksum over ``data``, a multiple of 8 bytes, as little-endian words."""
    s0, s1 = start
    words = struct.unpack(f"<{len(data) // 4}I", data)
    for at in range(0, len(words), 2):
        s0 = (s0 + words[at] + s1) & _MASK
        s1 = (s1 + words[at + 1] + s0) & _MASK
    return s0, s1


class WalIndex:
    """Direct access to one database's wal-index, through a connection that stays open throughout.

    The connection must already hold SQLITE_LOCK_SHARED on the database file. Only then does
    unix-excl put the index in the heap, which it decides when the index is first mapped.

    SQLite's count of checkpointed frames (nBackfill) always stays 0. Its readers therefore look for
    every page in the WAL first, and its writer never restarts the WAL itself.
    ``VirtualWal.checkpointed_frames`` has the real count.

    Only the writer thread may call the methods, except for ``max_frame``, ``frame_and_page_count``
    and the lock methods.
    """

    def __init__(self, connection: apsw.Connection, page_size: int) -> None:
        if sys.byteorder != "little":  # pragma: no cover - big-endian only
            raise InvariantBroken(detail="the wal-index code supports only little-endian machines")
        self._file, table = sqlite3_file_of(connection)
        self._shm_map = _MapCall(table[_SHM_MAP] or 0)
        self._shm_lock = _LockCall(table[_SHM_LOCK] or 0)
        self._barrier = _BarrierCall(table[_SHM_BARRIER] or 0)
        self._shm_unmap = _UnmapCall(table[_SHM_UNMAP] or 0)
        self._format = _IS_INITIALISED | ((page_size & 0xFF00) | (page_size >> 16)) << 16
        self._numbers: list[memoryview] = []
        self._hashes: list[memoryview] = []
        # Where the last insertion ended, by its first hash slot. ``append`` verifies each before use.
        self._probe_ends: dict[int, int] = {}
        self._words = self._map_region()

    def unmap(self) -> None:
        """Unmap the regions. Afterwards every lock attempt fails, and no other call is allowed."""
        self._shm_lock = _LockCall(_always_busy)
        self._numbers.clear()
        self._hashes.clear()
        self._words = memoryview(bytearray(INDEX_REGION_BYTES)).cast("I")
        self._shm_unmap(self._file, 0)

    # --- reading --------------------------------------------------------------------------------
    @property
    def max_frame(self) -> int:
        """The number of frames that are visible to readers. Thread-safe."""
        return self._words[_MAX_FRAME]

    @property
    def is_initialised(self) -> bool:
        """Whether the index has a header."""
        return bool(self._words[_FORMAT] & 0xFF)

    @property
    def page_count(self) -> int:
        """The database size in pages, or 0 if the file size determines it."""
        return self._words[_PAGE_COUNT]

    def frame_and_page_count(self) -> tuple[int, int]:
        """Return the number of WAL frames that readers can see, and the database size in pages."""
        words = self._words
        return words[_MAX_FRAME], words[_PAGE_COUNT]

    # --- locks ----------------------------------------------------------------------------------
    def try_lock(self, slot: int, count: int = 1) -> bool:
        """Take ``count`` exclusive wal-index locks from ``slot`` on; return False if one is held."""
        result = self._shm_lock(self._file, slot, count, _LOCK | _EXCLUSIVE)
        if result == apsw.SQLITE_OK:
            return True
        if result == apsw.SQLITE_BUSY:  # pragma: no branch - defensive
            return False
        raise InvariantBroken(  # pragma: no cover
            detail=f"wal-index lock {slot}: SQLite error {result}"
        )

    def unlock(self, slot: int, count: int = 1) -> None:
        """Release locks taken by ``try_lock``."""
        result = self._shm_lock(self._file, slot, count, _UNLOCK | _EXCLUSIVE)
        if result != apsw.SQLITE_OK:  # pragma: no cover - defensive
            raise InvariantBroken(detail=f"wal-index unlock {slot}: SQLite error {result}")

    def lock_for_checkpoint(self, max_frame: int) -> bool:
        """Take the locks for checkpointing the first ``max_frame`` frames; return True on success.

        This fails while any read with an older snapshot is running, as in SQLite's own checkpoint.
        Such a read would otherwise see pages in the database file that are too new for it.

        The caller must already hold CHECKPOINT_LOCK. On success it also holds FILE_READ_LOCK.
        """
        words = self._words
        for number in range(READ_LOCK_COUNT):
            if words[_MARKS + 1 + number] < max_frame:
                if not self.try_lock(FIRST_READ_LOCK + number):
                    return False
                words[_MARKS + 1 + number] = READ_MARK_UNUSED if number else max_frame
                self.unlock(FIRST_READ_LOCK + number)
        return self.try_lock(FILE_READ_LOCK)

    # --- writing; the caller holds WRITE_LOCK -----------------------------------------------------
    def initialise(self, page_count: int) -> None:
        """Initialize a new wal-index for an empty WAL, before any SQL has run.

        If ``page_count`` is 0, SQLite derives the database size from the file size.
        """
        if self.is_initialised:
            raise InvariantBroken(detail="the wal-index was initialised before replay")
        self._words[_BACKFILL] = 0
        self._words[_MARKS] = 0
        for mark in range(1, READ_LOCK_COUNT + 1):
            self._words[_MARKS + mark] = READ_MARK_UNUSED
        self.publish(0, page_count)

    def append(self, first_frame: int, numbers: Sequence[int]) -> None:
        """Add new WAL frames to the wal-index, without making them visible to readers yet.

        ``numbers`` has the page number of each frame. ``first_frame`` is the number of the first
        new frame, counted from 1. ``publish`` makes the frames visible.
        """
        done, total, frame, probe_ends = 0, len(numbers), first_frame, self._probe_ends
        while done < total:
            region, position, capacity = _locate(frame)
            pages, slots = self._region(region)
            if position == 0:
                probe_ends.clear()
                pages[:] = _ZERO_NUMBERS[:capacity]
                slots[:] = _ZERO_HASH
            elif pages[position]:
                self._cleanup(region, position)
            take = min(total - done, capacity - position)
            for number in numbers[done : done + take]:
                slot = home = number * _HASH_FACTOR & _HASH_MASK
                if slots[home]:
                    # Nearly every commit has page 1, so its chain grows to hundreds of slots. All
                    # slots up to an earlier frame of the same page are occupied, and can be skipped.
                    end = probe_ends.get(home, home)
                    if slots[end] and pages[slots[end] - 1] == number:
                        slot = end
                    while slots[slot]:
                        slot = (slot + 1) & _HASH_MASK
                    probe_ends[home] = slot
                pages[position] = number
                position += 1
                slots[slot] = position
            done += take
            frame += take

    def publish(self, max_frame: int, page_count: int) -> None:
        """Make ``max_frame`` frames and a database of ``page_count`` pages visible to readers.

        The change counter is incremented each time and never reset. No two headers of this database
        are therefore equal, and a stale page cache is always detected.
        """
        words = self._words
        change = (words[_CHANGE] + 1) & _MASK
        salt0, salt1 = words[_SALT], words[_SALT + 1]
        s0 = _INDEX_VERSION
        s1 = s0
        s0 = (s0 + change + s1) & _MASK
        s1 = (s1 + self._format + s0) & _MASK
        s0 = (s0 + max_frame + s1) & _MASK
        s1 = (s1 + page_count + s0) & _MASK
        s0 = (s0 + s1) & _MASK  # the frame checksums, words 6 and 7, are 0
        s1 = (s1 + s0) & _MASK
        s0 = (s0 + salt0 + s1) & _MASK
        s1 = (s1 + salt1 + s0) & _MASK
        header = memoryview(
            _PACK_HEADER(
                _INDEX_VERSION, 0, change, self._format, max_frame, page_count,
                0, 0, salt0, salt1, s0, s1,
            )
        ).cast("I")  # fmt: skip
        self._barrier(self._file)
        words[_HEADER_WORDS : 2 * _HEADER_WORDS] = header
        self._barrier(self._file)
        words[0:_HEADER_WORDS] = header

    def restart(self, numbers: Sequence[int], page_count: int) -> None:
        """Rebuild the wal-index after the checkpointed frames were removed from the WAL.

        ``numbers`` has the page number of each remaining frame. As when SQLite restarts a WAL, the
        salts change and the read marks are cleared. The caller holds all read locks.
        """
        words = self._words
        words[_SALT] = (words[_SALT] + 1) & _MASK
        words[_SALT + 1] = (words[_SALT + 1] * 0x9E3779B1 + 1) & _MASK
        words[_MARKS + 1] = 0
        for mark in range(2, READ_LOCK_COUNT + 1):
            words[_MARKS + mark] = READ_MARK_UNUSED
        self.append(1, numbers)
        self.publish(len(numbers), page_count)

    def rewind(self, max_frame: int, page_count: int) -> None:
        """Remove all frames after ``max_frame`` from the index. No read may be running."""
        words = self._words
        if not self.try_lock(FIRST_READ_LOCK, READ_LOCK_COUNT):
            raise InvariantBroken(detail="rollback of the WAL under an open reader")
        try:
            for mark in range(1, READ_LOCK_COUNT + 1):
                words[_MARKS + mark] = READ_MARK_UNUSED
            if max_frame:
                region, position, _ = _locate(max_frame)
                self._cleanup(region, position + 1)
            self.publish(max_frame, page_count)
        finally:
            self.unlock(FIRST_READ_LOCK, READ_LOCK_COUNT)

    def _cleanup(self, region: int, keep: int) -> None:
        """Clear all but the first ``keep`` entries of one 32 KiB region of the wal-index.

        The cleared entries are left over from transactions that were rolled back.
        """
        pages, slots = self._region(region)
        for slot in range(_HASH_SLOTS):
            if slots[slot] > keep:
                slots[slot] = 0
        pages[keep:] = _ZERO_NUMBERS[: len(pages) - keep]

    def _region(self, region: int) -> tuple[memoryview, memoryview]:
        """Return the page number array and the hash table of one 32 KiB region of the wal-index.

        The region is mapped into memory first if necessary.
        """
        while region >= len(self._numbers):
            self._map_region()
        return self._numbers[region], self._hashes[region]

    def _map_region(self) -> memoryview:
        region = len(self._numbers)
        pointer = ctypes.c_void_p()
        for _ in range(_MAP_ATTEMPTS):
            result = self._shm_map(self._file, region, INDEX_REGION_BYTES, 1, ctypes.byref(pointer))
            if result not in (apsw.SQLITE_NOMEM, apsw.SQLITE_IOERR_NOMEM):
                break
            apsw.hard_heap_limit(0)  # user statements filled the heap; the watchdog resets it
        if result != apsw.SQLITE_OK or not pointer.value:  # pragma: no cover - out of memory
            raise InvariantBroken(detail=f"wal-index region {region}: SQLite error {result}")
        raw = memoryview((ctypes.c_char * INDEX_REGION_BYTES).from_address(pointer.value)).cast("B")
        words = raw.cast("I")
        first = INDEX_REGION_FRAMES - FIRST_REGION_FRAMES if region == 0 else 0
        self._numbers.append(words[first:INDEX_REGION_FRAMES])
        self._hashes.append(raw.cast("H")[_HASH_SLOTS:])
        return words


def _always_busy(_file: int, _slot: int, _count: int, _flags: int) -> int:
    return apsw.SQLITE_BUSY


def _locate(frame: int) -> tuple[int, int, int]:
    """Return where the wal-index stores the entry for ``frame``, which counts from 1.

    The result is the number of the 32 KiB region, the position in it (from 0), and the number of
    frames that the region can hold.
    """
    if frame <= FIRST_REGION_FRAMES:
        return 0, frame - 1, FIRST_REGION_FRAMES
    region, position = divmod(frame - FIRST_REGION_FRAMES - 1, INDEX_REGION_FRAMES)
    return region + 1, position, INDEX_REGION_FRAMES
