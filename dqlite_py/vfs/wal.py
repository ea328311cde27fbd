"""The write-ahead log that SQLite believes to be a file: frames kept in memory.

The durable copy of every frame is a Raft log entry, so nothing here is ever synced. Only what a
large transaction has beyond its share of memory is in a file (`overflow`).
Frame ``i`` (from 0) sits at offset ``32 + i * (page size + 24)``: a 24-byte header, then the page.
Source: SQLite WAL format, sections 1.1 to 1.3.

``NodeVFS`` gives it to SQLite. Everything else is SQLite's own ``unix-excl``, which keeps the
wal-index in this process's heap and holds an fcntl lock on the database file, so no other process
can open it while the server runs.

The wal-index is SQLite's table of which frame holds which page, in 32 KiB regions that all
connections of a database share. ``WalIndex`` reads and writes those regions, and takes the locks in
them, through the very functions that SQLite uses (``sqlite3_io_methods`` version 2). Source: SQLite
WAL-mode file format, section 2.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import os
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final

import apsw

from dqlite_py.errors import CorruptFile, DiskFull, InvariantBroken
from dqlite_py.vfs.overflow import Overflow
from dqlite_py.vfs.sums import DamagedPageError, PageSums

BASE_VFS = "unix-excl"
MainFileOpener = Callable[[Any, list[int]], apsw.VFSFile]
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
NO_LIMIT = 1 << 62
CHECKED_FRAMES: Final = 64
LOST: Final = b""  # in place of a page that nobody here could make from the one before
_MAP_ATTEMPTS = 100  # another thread can set the heap limit again between two of them
TEMPORARY_BYTES_MAX = 4 << 30  # of a file in which a statement sorts
FREED_BYTES_MAX = 8 << 20  # of a temporary file, at once
_LOOKED_AT_ONCE: Final = 8192  # frames
_serial = itertools.count(1)
_TWO_WORDS = struct.Struct(">II")
_FRAME_HEADER = struct.Struct(">6I")
_MAGIC_LITTLE_ENDIAN_SUMS = 0x377F0682
_WAL_FORMAT_VERSION = 3_007_000
_SALTS = (0x64716C70, 0x79000001)  # any constant: the frames offered to a recovery all carry it

REGION_BYTES = 32768
FIRST_REGION_FRAMES = 4062
REGION_FRAMES = 4096
WRITE_LOCK = 0
CHECKPOINT_LOCK = 1
FILE_READ_LOCK = 3  # WAL_READ_LOCK(0): readers who began when the WAL was empty
FIRST_READ_LOCK = 4
READ_LOCKS = 4
MARK_UNUSED = 0xFFFFFFFF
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
# These give the GIL up, for they wait for a disk.
_WriteCall = ctypes.CFUNCTYPE(_I, _P, ctypes.c_char_p, _I, ctypes.c_int64)
_SyncCall = ctypes.CFUNCTYPE(_I, _P, _I)
_ZERO_HASH = memoryview(bytes(2 * _HASH_SLOTS)).cast("H")
_ZERO_NUMBERS = memoryview(bytes(4 * REGION_FRAMES)).cast("I")


class VirtualWal:
    """One database's WAL, shared as the file object of all its connections.

    Writes come from whoever holds WAL_WRITE_LOCK; reads from any thread, and only of frames that
    the wal-index shows. SQLite overwrites frames (a spilled page written again, a savepoint or a
    transaction rolled back), so the number of frames held says nothing about what is committed:
    only the wal-index does.
    """

    def __init__(self, page_size: int, overflow: Overflow | None = None) -> None:
        self.page_size = page_size
        self.frame_bytes = page_size + FRAME_HEADER_BYTES
        self.numbers: list[int] = []
        self.commit_sizes: list[int] = []  # database size in pages, 0 unless the frame commits
        self.images: list[bytes | None] = []  # None: it is in the overflow
        self.generation = 1
        self.saved = 0  # how many of the first frames the database file has, durably
        self.forgotten = 0  # how many of this generation were before those held
        self.frame_limit = NO_LIMIT
        self.memory_limit = NO_LIMIT  # frames from here on go into the overflow
        self.limit_hit = False
        # Called with a frame that commits, and with every CHECKED_FRAMES-th; may raise FullError.
        self.check_frame: Callable[[int], None] | None = None
        self.overflowing = 0  # how many frames are there
        self.recoveries = 0  # times SQLite rebuilt the wal-index from the frames: expected never
        self._recovery_headers: list[bytes] | None = None
        self._overflow = overflow
        self._overflow_start = 0  # where in it frame 0 would be, in pages
        self._newest: dict[int, int] = {}  # the last frame of each page among the first ones
        self._newest_end = 0
        self.superseded = 0  # frames whose pages were given up, for later ones have them
        self.thinned = 0  # up to which frame that was looked at
        self._kept: dict[int, int] = {}  # the last frame of each page up to there

    def drop_from(self, frames: int) -> None:
        """Forget all frames after the first ``frames``; the caller holds WAL_WRITE_LOCK."""
        if self._newest_end > frames:
            self._newest, self._newest_end = {}, 0
        if len(self.numbers) > frames:
            del self.numbers[frames:]
            del self.commit_sizes[frames:]
            del self.images[frames:]
            self._count_overflowing()
            if self.thinned > frames:
                self._count_superseded()
        self._recovery_headers = None

    def forget_saved(self) -> None:
        """Take off the frames that the database file has; the others move to the beginning.

        No reader may be on any frame, and the caller holds all locks of the wal-index.
        """
        saved = self.saved
        if saved == len(self.images):
            self.restart()
            return
        del self.numbers[:saved]
        del self.commit_sizes[:saved]
        del self.images[:saved]
        self.saved = 0
        self.forgotten += saved
        self._newest, self._newest_end = {}, 0
        self._recovery_headers = None
        self._overflow_start += saved
        self._count_overflowing()
        self._count_superseded()
        if self._overflow is not None and self.overflowing:
            self._overflow.clear(self._overflow_start * self.page_size)

    def forget_superseded(self, first: int, end: int) -> None:
        """Give up pages of frames ``first`` (from 0) up to ``end`` that one behind has again there.

        The caller sees to it that nobody reads at a frame in between, now or ever.
        """
        images, kept = self.images, self._kept
        for at in range(self.thinned, end):
            number = self.numbers[at]
            older = kept.get(number)
            kept[number] = at
            if older is not None and older >= first and images[older]:
                images[older] = LOST
                self.superseded += 1
        self.thinned = end

    def _count_superseded(self) -> None:
        self.superseded = self.images.count(LOST) if self.superseded else 0
        self._kept, self.thinned = {}, 0

    def _count_overflowing(self) -> None:
        if self.overflowing:
            self.overflowing = self.images.count(None)
            if self._overflow is not None and not self.overflowing:
                self._overflow.clear()
        if not self.overflowing:
            self._overflow_start = 0

    def newest(self, end: int) -> dict[int, int]:
        """Return where each page is that the first ``end`` frames have, which are committed.

        For whoever writes.
        """
        if self._newest_end != end:
            if self._newest_end > end:
                self._newest, self._newest_end = {}, 0
            self._find_newest(self._newest, self._newest_end, end)
            self._newest_end = end
        return self._newest

    def newest_between(self, start: int, end: int) -> list[int]:
        """Return where each page is last in frames ``start`` (from 0) up to ``end``."""
        found: dict[int, int] = {}
        self._find_newest(found, start, end)
        return list(found.values())

    def _find_newest(self, found: dict[int, int], start: int, end: int) -> None:
        """In steps, for nothing else of Python's runs during one."""
        for at in range(start, end, _LOOKED_AT_ONCE):
            places = range(at, min(at + _LOOKED_AT_ONCE, end))
            found.update(zip(self.numbers[places.start : places.stop], places, strict=True))

    def image(self, frame: int) -> bytes:
        """Return the page in frame ``frame`` (from 0). Raises DiskFailed, DamagedPageError."""
        return self.images[frame] or self._overflowed(frame)

    def _overflowed(self, frame: int) -> bytes:
        if self.images[frame] == LOST:
            raise DamagedPageError(self.numbers[frame])
        if self._overflow is None:
            raise InvariantBroken(detail=f"WAL frame {frame} has no page")
        return self._overflow.read(self.page_size, (self._overflow_start + frame) * self.page_size)

    def add(self, numbers: Sequence[int], images: Sequence[bytes], kept: int) -> None:
        """Append frames that commit nothing, of which memory takes the first ``kept``.

        Raises DiskFailed, or DiskFull with nothing added.
        """
        rest = images[kept:] if self._overflow is not None else ()
        if self._overflow is not None and rest:
            try:
                at = self._overflow_start + len(self.images) + kept
                blank = bytes(self.page_size)
                pages = b"".join([one or blank for one in rest])
                self._overflow.write(pages, at * self.page_size, self.page_size)
            except OSError as error:
                if not self.overflowing:
                    self._overflow.clear()
                raise self._overflow.failure(error) from error
        self.numbers += numbers
        self.commit_sizes += [0] * len(numbers)
        self.images += images[: len(images) - len(rest)]
        self.images += [None if one else LOST for one in rest]
        self.overflowing += len(rest) - rest.count(LOST)

    def restart(self) -> None:
        """Forget all frames and begin a new generation; no reader may be on any frame."""
        self.drop_from(0)
        self.generation += 1
        self.saved = self.forgotten = self._overflow_start = 0

    # --- the file interface that SQLite calls ---------------------------------------------------
    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        """Return ``amount`` bytes at ``offset``, fewer at the end of the WAL."""
        frame, rest = divmod(offset - WAL_HEADER_BYTES, self.frame_bytes)
        if rest == FRAME_HEADER_BYTES and amount == self.page_size:
            if frame >= len(self.images):
                return b""
            return self.images[frame] or self._overflowed(frame)
        return self._read_rarely(amount, offset, frame, rest)

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Take a WAL header, a frame header or a page image; FullError above ``frame_limit``."""
        frame, rest = divmod(offset - WAL_HEADER_BYTES, self.frame_bytes)
        length = len(data)
        if frame >= len(self.images):
            # SQLite writes a frame's header before its page up to 3.54, and after it from 3.55 on.
            if frame != len(self.images):
                raise InvariantBroken(detail=f"WAL frame {frame} after {len(self.images)}")
            if frame >= self.frame_limit:
                self.limit_hit = True
                raise apsw.FullError("transaction exceeds the entry limit")
            self.numbers.append(0)
            self.commit_sizes.append(0)
            self.images.append(b"")
        if rest == FRAME_HEADER_BYTES and length == self.page_size:
            if frame < self.memory_limit:
                self.images[frame] = data
            else:
                self._put_aside(frame, data)
        elif rest == 0 and length == FRAME_HEADER_BYTES:
            self.numbers[frame], self.commit_sizes[frame] = _TWO_WORDS.unpack_from(data)
            if self.check_frame and (self.commit_sizes[frame] or not frame % CHECKED_FRAMES):
                self.check_frame(frame)
        elif offset == 0 and length == WAL_HEADER_BYTES:
            self._header_written(data)
        else:
            raise InvariantBroken(detail=f"WAL write of {length} bytes at {offset}")
        self._recovery_headers = None

    def _put_aside(self, frame: int, data: bytes) -> None:
        """Write a page into the overflow; a disk without room ends the transaction, no more."""
        assert self._overflow is not None
        offset = (self._overflow_start + frame) * self.page_size
        try:
            self._overflow.write(data, offset, self.page_size)
        except OSError as error:
            if not isinstance(failure := self._overflow.failure(error), DiskFull):
                raise failure from error
            if not self.overflowing:
                self._overflow.clear()
            self.limit_hit = True
            raise apsw.FullError("no room on the disk for the transaction") from error
        if self.images[frame] is not None:
            self.images[frame] = None
            self.overflowing += 1

    def xTruncate(self, size: int) -> None:  # noqa: N802
        """Cut the WAL to ``size`` bytes, a whole number of frames."""
        frames, rest = divmod(max(0, size - WAL_HEADER_BYTES), self.frame_bytes)
        if rest:
            raise InvariantBroken(detail=f"WAL truncated to {size} bytes, inside a frame")
        self.drop_from(frames)

    def xFileSize(self) -> int:  # noqa: N802
        """Return the WAL's length in bytes."""
        return WAL_HEADER_BYTES + len(self.images) * self.frame_bytes if self.images else 0

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Do nothing: durability is the Raft log's."""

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
        """Return False: no file control is understood."""
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        """Return 512 bytes; never used for padding because frames need none."""
        return 512

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        """Return that a write never damages neighbouring bytes."""
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE

    def _header_written(self, data: bytes) -> None:
        stored = int.from_bytes(data[8:12], "big")
        if (65536 if stored == 1 else stored) != self.page_size:
            raise InvariantBroken(detail=f"WAL header of page size {stored}")
        self.drop_from(0)  # what a savepoint of this transaction has left, if anything

    def _read_rarely(self, amount: int, offset: int, frame: int, rest: int) -> bytes:
        """Serve walRewriteChecksums (any checksum will do) and a recovery (needs all of them)."""
        if offset == 0 and amount == WAL_HEADER_BYTES:
            return self._begin_recovery()
        if rest == 0 and amount == self.frame_bytes:
            if frame >= len(self.images):
                return b""
            if self._recovery_headers is not None:
                return self._recovery_headers[frame] + self._summed(frame)
            words = (self.numbers[frame], self.commit_sizes[frame], *_SALTS, 0, 0)
            return _FRAME_HEADER.pack(*words) + self._summed(frame)
        if amount == 8 and offset + amount <= self.xFileSize():  # a stored checksum
            return bytes(8)
        raise InvariantBroken(detail=f"WAL read of {amount} bytes at {offset}")

    def _summed(self, frame: int) -> bytes:
        """Return a frame's page for a recovery, which only sums it up; zeros if it is not here."""
        return bytes(self.page_size) if self.images[frame] == LOST else self.image(frame)

    def _begin_recovery(self) -> bytes:
        """Return a WAL header and prepare frame headers with a valid checksum chain."""
        if not self.images:
            return b""
        self.recoveries += 1
        words = (_MAGIC_LITTLE_ENDIAN_SUMS, _WAL_FORMAT_VERSION, self.page_size, 0, *_SALTS)
        start = _FRAME_HEADER.pack(*words)
        sums = _checksum(start, (0, 0))
        header = start + _TWO_WORDS.pack(*sums)
        headers = []
        for frame, (number, size) in enumerate(zip(self.numbers, self.commit_sizes, strict=True)):
            lead = _TWO_WORDS.pack(number, size)
            sums = _checksum(self._summed(frame), _checksum(lead, sums))
            headers.append(lead + _TWO_WORDS.pack(*_SALTS) + _TWO_WORDS.pack(*sums))
        self._recovery_headers = headers
        return header


class MainFile(apsw.VFSFile):
    """The main database file on the real file system, with room for ``PageSums.guard``.

    apsw keeps the GIL while the system works, so all threads of the server would wait for a sync,
    and for a write while the system holds those up that make too much to be written back. Therefore
    both go past it, through a connection of SQLite's own that does nothing else.
    """

    def __init__(self, path: str, name: Any, flags: list[int]) -> None:
        super().__init__(BASE_VFS, name, flags)
        self._path = path
        self._direct: apsw.Connection | None = None
        self._of_direct: tuple[int, Any, Any] = (0, None, None)  # file, write, sync

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write ``data`` at ``offset``. Raises apsw.IOError, or FullError if there is no room."""
        file, write, _ = self._past_apsw()
        result = write(file, data, len(data), offset)
        if result != apsw.SQLITE_OK:
            raise self._failure("written", result)

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Make the file durable. Raises like ``xWrite``."""
        file, _, sync = self._past_apsw()
        result = sync(file, flags)
        if result != apsw.SQLITE_OK:
            raise self._failure("synced", result)

    def _failure(self, action: str, result: int) -> apsw.Error:
        """SQLite reports a used-up quota, and a sync that lacks space, as I/O errors."""
        assert self._direct is not None
        code = ctypes.c_int()
        self._direct.file_control("main", apsw.SQLITE_FCNTL_LAST_ERRNO, ctypes.addressof(code))
        if result == apsw.SQLITE_FULL or code.value in (errno.ENOSPC, errno.EDQUOT):
            return apsw.FullError("no room on the disk for the database file")
        return apsw.IOError(f"the file can not be {action}: SQLite error {result}")

    def _past_apsw(self) -> tuple[int, Any, Any]:
        if self._direct is None:
            self._direct = apsw.Connection(
                self._path, flags=apsw.SQLITE_OPEN_READWRITE, vfs=BASE_VFS
            )
            file, methods = file_of(self._direct)
            self._of_direct = file, _WriteCall(methods[_WRITE]), _SyncCall(methods[_SYNC])
        return self._of_direct

    def xClose(self) -> None:  # noqa: N802
        """Close it, and the connection."""
        direct, self._direct = self._direct, None
        if direct is not None:
            direct.close()
        super().xClose()


def open_real_file(name: Any, flags: list[int]) -> apsw.VFSFile:
    """Open the main database file on the real file system."""
    return MainFile(name if isinstance(name, str) else name.filename(), name, flags)


def file_of(connection: apsw.Connection) -> tuple[int, Any]:
    """Return the ``sqlite3_file`` of a connection's database, and its methods after iVersion."""
    pointer = ctypes.c_void_p()
    connection.file_control("main", apsw.SQLITE_FCNTL_FILE_POINTER, ctypes.addressof(pointer))
    if not pointer.value:
        raise InvariantBroken(detail="SQLite gave no file pointer")
    methods = ctypes.cast(pointer, ctypes.POINTER(_P))[0]
    if not methods or ctypes.c_int.from_address(methods).value < 2:
        raise InvariantBroken(detail="the file has no shared memory methods")
    return pointer.value, (_P * 17).from_address(methods + ctypes.sizeof(_P))


class NodeVFS(apsw.VFS):
    """Gives every connection of one database the same virtual WAL and the same checksums.

    ``open_main_file`` opens the main database file; a simulator substitutes its own. Its result
    must be of a class derived from ``apsw.VFSFile`` over ``unix-excl``, whose locks and shared
    memory are needed.
    """

    def __init__(self, wal: VirtualWal, open_main_file: MainFileOpener, sums: PageSums) -> None:
        self.vfs_name = f"dqlite-{next(_serial)}"
        super().__init__(self.vfs_name, BASE_VFS)
        self._wal = wal
        self.latest_main_file: apsw.VFSFile | None = None
        self._open_main_file = open_main_file
        self._sums = sums

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open a file: the virtual WAL, the main file, or what SQLite needs besides."""
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            flags[1] = flags[0]
            return self._wal
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            self.latest_main_file = self._open_main_file(name, flags)
            self._sums.guard(self.latest_main_file)
            return self.latest_main_file
        return TemporaryFile(BASE_VFS, name, flags)

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        """Return where ``name`` leads; SQLite's own answer behind a symlink is an error to apsw."""
        return os.path.realpath(name)

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: N802
        """Tell whether a file exists; a WAL file never does."""
        return not pathname.endswith("-wal") and super().xAccess(pathname, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:  # noqa: N802
        """Delete a file; a WAL file never exists."""
        if not filename.endswith("-wal"):
            super().xDelete(filename, syncdir)

    def refuse_foreign_files(self, path: str) -> None:
        """Raise CorruptFile if another program left a WAL, its index or a journal beside ``path``.

        A WAL may hold commits that are not in the Raft log, so it is never removed silently.
        """
        for suffix in ("-wal", "-shm", "-journal"):
            if super().xAccess(path + suffix, apsw.SQLITE_ACCESS_EXISTS):
                raise CorruptFile(
                    path=path + suffix, detail="another program has opened the database file"
                )


class NoRoom(apsw.FullError):
    """SQLite's error, with the code that it has when SQLite raises it."""

    extendedresult = apsw.SQLITE_FULL


class TemporaryFile(apsw.VFSFile):
    """What a statement sorts that memory does not hold; it must not fill the member's disk."""

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write, or let the statement fail with SQLITE_FULL."""
        if offset + len(data) > TEMPORARY_BYTES_MAX:
            raise NoRoom("the statement needs too much room on the disk for sorting")
        super().xWrite(data, offset)

    def xClose(self) -> None:  # noqa: N802
        """Give the room back in steps: apsw keeps the GIL, and others want it in between."""
        size = self.xFileSize()
        while size > FREED_BYTES_MAX:
            size -= FREED_BYTES_MAX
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
    """One database's wal-index, reached through a connection that stays open all its life.

    The connection must already hold SQLITE_LOCK_SHARED on the database file: unix-excl decides at
    the first mapping whether the index lives in the heap, and does so only then.

    SQLite's count of frames that are in the database file (nBackfill) stays 0 all the time. So its
    readers look for every page in the WAL before the file, and its writer never begins the WAL anew
    by itself. ``VirtualWal.saved`` says what is in the file.

    All methods but ``max_frame``, ``end``, ``lock_file`` and those for locks are for the thread
    that writes to this database.
    """

    def __init__(self, connection: apsw.Connection, page_size: int) -> None:
        if sys.byteorder != "little":
            raise InvariantBroken(detail="the wal-index is written for little-endian machines")
        self._file, table = file_of(connection)
        self._shm_map = _MapCall(table[_SHM_MAP] or 0)
        self._shm_lock = _LockCall(table[_SHM_LOCK] or 0)
        self._barrier = _BarrierCall(table[_SHM_BARRIER] or 0)
        self._shm_unmap = _UnmapCall(table[_SHM_UNMAP] or 0)
        self._format = _IS_INITIALISED | ((page_size & 0xFF00) | (page_size >> 16)) << 16
        self._numbers: list[memoryview] = []
        self._hashes: list[memoryview] = []
        self._words = self._map_region()

    def unmap(self) -> None:
        """Give the regions back; from now on no lock can be had, and nothing else may be called."""
        self._shm_lock = _LockCall(_locked_for_good)
        self._numbers.clear()
        self._hashes.clear()
        self._words = memoryview(bytearray(REGION_BYTES)).cast("I")
        self._shm_unmap(self._file, 0)

    # --- reading --------------------------------------------------------------------------------
    @property
    def max_frame(self) -> int:
        """The number of committed frames that readers see; callable from any thread."""
        return self._words[_MAX_FRAME]

    @property
    def page_count(self) -> int:
        """The database's size in pages, 0 when only the file's size tells."""
        return self._words[_PAGE_COUNT]

    def end(self) -> tuple[int, int]:
        """Return ``max_frame`` and ``page_count``."""
        words = self._words
        return words[_MAX_FRAME], words[_PAGE_COUNT]

    # --- locks ----------------------------------------------------------------------------------
    def try_lock(self, slot: int, count: int = 1) -> bool:
        """Take ``count`` locks from ``slot`` exclusively; return False if one is held."""
        result = self._shm_lock(self._file, slot, count, _LOCK | _EXCLUSIVE)
        if result == apsw.SQLITE_OK:
            return True
        if result == apsw.SQLITE_BUSY:
            return False
        raise InvariantBroken(detail=f"wal-index lock {slot}: SQLite error {result}")

    def unlock(self, slot: int, count: int = 1) -> None:
        """Release locks taken by ``try_lock``."""
        result = self._shm_lock(self._file, slot, count, _UNLOCK | _EXCLUSIVE)
        if result != apsw.SQLITE_OK:
            raise InvariantBroken(detail=f"wal-index unlock {slot}: SQLite error {result}")

    def lock_file(self, max_frame: int) -> bool:
        """Keep all readers out of the database file, but for pages without a frame up to there.

        Like SQLite's checkpoint: whoever began before those ``max_frame`` frames were committed
        would find newer pages in the file. Returns False if somebody did, and still reads. Else
        FILE_READ_LOCK is held. The caller holds CHECKPOINT_LOCK.
        """
        words = self._words
        for number in range(READ_LOCKS):
            if words[_MARKS + 1 + number] < max_frame:
                if not self.try_lock(FIRST_READ_LOCK + number):
                    return False
                words[_MARKS + 1 + number] = MARK_UNUSED if number else max_frame
                self.unlock(FIRST_READ_LOCK + number)
        return self.try_lock(FILE_READ_LOCK)

    # --- writing; the caller holds WRITE_LOCK -----------------------------------------------------
    def initialise(self, page_count: int) -> None:
        """Describe an empty WAL in regions that are still zero, before any SQL has run.

        With a ``page_count`` of 0 SQLite takes the file's length for the database's.
        """
        if self._words[_FORMAT] & 0xFF:
            raise InvariantBroken(detail="the wal-index was initialised before replay")
        self._words[_BACKFILL] = 0
        self._words[_MARKS] = 0
        for mark in range(1, READ_LOCKS + 1):
            self._words[_MARKS + mark] = MARK_UNUSED
        self.publish(0, page_count)

    def append(self, first_frame: int, numbers: Sequence[int]) -> None:
        """Enter frames ``first_frame`` (from 1) on, which hold pages ``numbers``.

        Readers do not see them until ``publish``.
        """
        done, total, frame = 0, len(numbers), first_frame
        while done < total:
            region, position, capacity = _locate(frame)
            pages, slots = self._region(region)
            if position == 0:
                pages[:] = _ZERO_NUMBERS[:capacity]
                slots[:] = _ZERO_HASH
            elif pages[position]:
                self._cleanup(region, position)
            take = min(total - done, capacity - position)
            for number in numbers[done : done + take]:
                slot = number * _HASH_FACTOR & _HASH_MASK
                while slots[slot]:
                    slot = (slot + 1) & _HASH_MASK
                pages[position] = number
                position += 1
                slots[slot] = position
            done += take
            frame += take

    def publish(self, max_frame: int, page_count: int) -> None:
        """Show readers ``max_frame`` frames and a database of ``page_count`` pages.

        The change counter grows by one each time and is never reset, so that no two headers of
        this database are ever equal and a page cache can not survive by accident.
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

    def begin_anew(self, numbers: Sequence[int], page_count: int) -> None:
        """Describe a WAL that has only these frames; the caller holds all READ_LOCKS.

        Like SQLite's writer when it restarts a WAL: new salts and no read marks.
        """
        words = self._words
        words[_SALT] = (words[_SALT] + 1) & _MASK
        words[_SALT + 1] = (words[_SALT + 1] * 0x9E3779B1 + 1) & _MASK
        words[_MARKS + 1] = 0
        for mark in range(2, READ_LOCKS + 1):
            words[_MARKS + mark] = MARK_UNUSED
        self.append(1, numbers)
        self.publish(len(numbers), page_count)

    def rewind(self, max_frame: int, page_count: int) -> None:
        """Take back all frames after ``max_frame``; no reader may be open."""
        words = self._words
        if not self.try_lock(FIRST_READ_LOCK, READ_LOCKS):
            raise InvariantBroken(detail="rollback of the WAL under an open reader")
        try:
            for mark in range(1, READ_LOCKS + 1):
                words[_MARKS + mark] = MARK_UNUSED
            if max_frame:
                region, position, _ = _locate(max_frame)
                self._cleanup(region, position + 1)
            self.publish(max_frame, page_count)
        finally:
            self.unlock(FIRST_READ_LOCK, READ_LOCKS)

    def _cleanup(self, region: int, keep: int) -> None:
        """Remove entries behind the first ``keep`` of a region: leftovers of aborted commits."""
        pages, slots = self._region(region)
        for slot in range(_HASH_SLOTS):
            if slots[slot] > keep:
                slots[slot] = 0
        pages[keep:] = _ZERO_NUMBERS[: len(pages) - keep]

    def _region(self, region: int) -> tuple[memoryview, memoryview]:
        """Return page numbers and hash slots of a region, which SQLite may have made by itself."""
        while region >= len(self._numbers):
            self._map_region()
        return self._numbers[region], self._hashes[region]

    def _map_region(self) -> memoryview:
        region = len(self._numbers)
        pointer = ctypes.c_void_p()
        for _ in range(_MAP_ATTEMPTS):
            result = self._shm_map(self._file, region, REGION_BYTES, 1, ctypes.byref(pointer))
            if result not in (apsw.SQLITE_NOMEM, apsw.SQLITE_IOERR_NOMEM):
                break
            apsw.hard_heap_limit(0)  # user statements filled the heap; the watchdog resets it
        if result != apsw.SQLITE_OK or not pointer.value:
            raise InvariantBroken(detail=f"wal-index region {region}: SQLite error {result}")
        raw = memoryview((ctypes.c_char * REGION_BYTES).from_address(pointer.value)).cast("B")
        words = raw.cast("I")
        first = REGION_FRAMES - FIRST_REGION_FRAMES if region == 0 else 0
        self._numbers.append(words[first:REGION_FRAMES])
        self._hashes.append(raw.cast("H")[_HASH_SLOTS:])
        return words


def _locked_for_good(_file: int, _slot: int, _count: int, _flags: int) -> int:
    return apsw.SQLITE_BUSY


def _locate(frame: int) -> tuple[int, int, int]:
    """Return (region, position from 0 in it, frames it can hold) of ``frame`` (from 1)."""
    if frame <= FIRST_REGION_FRAMES:
        return 0, frame - 1, FIRST_REGION_FRAMES
    region, position = divmod(frame - FIRST_REGION_FRAMES - 1, REGION_FRAMES)
    return region + 1, position, REGION_FRAMES
