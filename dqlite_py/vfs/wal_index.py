"""Direct access to SQLite's wal-index.

The wal-index is SQLite's map from pages to frames, in 32 KiB regions that all connections of a
database share. ``WalIndex`` accesses those regions and their locks through the same functions as
SQLite (``sqlite3_io_methods`` version 2). Source: SQLite WAL-mode file format, section 2.
"""

from __future__ import annotations

import ctypes
import struct
import sys
from collections.abc import Sequence

import apsw

from dqlite_py.errors import InvariantBroken
from dqlite_py.vfs.files import sqlite3_file_of
from dqlite_py.vfs.wal import WORD_MASK

_MAP_ATTEMPTS = 100  # another thread can set the heap limit again between two of them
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
# Positions in sqlite3_io_methods after iVersion.
_SHM_MAP, _SHM_LOCK, _SHM_BARRIER, _SHM_UNMAP = 12, 13, 14, 15
# PYFUNCTYPE keeps the GIL: these calls take well under a microsecond and call back into no Python.
_P = ctypes.c_void_p
_I = ctypes.c_int
_MapCall = ctypes.PYFUNCTYPE(_I, _P, _I, _I, _I, ctypes.POINTER(_P))
_LockCall = ctypes.PYFUNCTYPE(_I, _P, _I, _I, _I)
_BarrierCall = ctypes.PYFUNCTYPE(None, _P)
_UnmapCall = ctypes.PYFUNCTYPE(_I, _P, _I)
_PACK_HEADER = struct.Struct(f"={_HEADER_WORDS}I").pack
_ZERO_HASH = memoryview(bytes(2 * _HASH_SLOTS)).cast("H")
_ZERO_NUMBERS = memoryview(bytes(4 * INDEX_REGION_FRAMES)).cast("I")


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
        change = (words[_CHANGE] + 1) & WORD_MASK
        salt0, salt1 = words[_SALT], words[_SALT + 1]
        s0 = _INDEX_VERSION
        s1 = s0
        s0 = (s0 + change + s1) & WORD_MASK
        s1 = (s1 + self._format + s0) & WORD_MASK
        s0 = (s0 + max_frame + s1) & WORD_MASK
        s1 = (s1 + page_count + s0) & WORD_MASK
        s0 = (s0 + s1) & WORD_MASK  # the frame checksums, words 6 and 7, are 0
        s1 = (s1 + s0) & WORD_MASK
        s0 = (s0 + salt0 + s1) & WORD_MASK
        s1 = (s1 + salt1 + s0) & WORD_MASK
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
        words[_SALT] = (words[_SALT] + 1) & WORD_MASK
        words[_SALT + 1] = (words[_SALT + 1] * 0x9E3779B1 + 1) & WORD_MASK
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
