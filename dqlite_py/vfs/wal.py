"""The virtual WAL: a write-ahead log in memory that SQLite uses like a file.

The durable copy of every frame is a Raft log entry, so the WAL is never synced. Only the frames of
a large transaction that exceed its share of memory go to disk (see ``overflow``). Frame ``i`` (from
0) is at offset ``32 + i * (page size + 24)``, and consists of a 24-byte header and the page.
Source: SQLite WAL format, sections 1.1 to 1.3.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from copy import copy
from typing import Final

import apsw

from dqlite_py.errors import DiskFull, InvariantBroken
from dqlite_py.vfs.checksums import DamagedPageError
from dqlite_py.vfs.overflow import WalOverflow

WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
NO_LIMIT = 1 << 62
BUDGET_CHECK_INTERVAL_FRAMES: Final = 64
LOST_PAGE: Final = b""  # stands for a page that was pruned or could not be rebuilt from its delta
_TWO_WORDS = struct.Struct(">II")
_FRAME_HEADER = struct.Struct(">6I")
_MAGIC_LITTLE_ENDIAN_SUMS = 0x377F0682
_WAL_FORMAT_VERSION = 3_007_000
# Any constant works, as long as all frames in a recovery carry it.
_SALTS = (0x64716C70, 0x79000001)

WORD_MASK = 0xFFFFFFFF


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
        """Record in ``latest`` the newest frame of each page among frames ``start`` to ``end - 1``."""
        numbers = self.page_numbers
        for frame in range(start, end):
            latest[numbers[frame]] = frame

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


def _checksum(data: bytes, start: tuple[int, int]) -> tuple[int, int]:
    """Continue the WAL checksum over ``data``, a multiple of 8 bytes, as little-endian words."""
    s0, s1 = start
    words = struct.unpack(f"<{len(data) // 4}I", data)
    for at in range(0, len(words), 2):
        s0 = (s0 + words[at] + s1) & WORD_MASK
        s1 = (s1 + words[at + 1] + s0) & WORD_MASK
    return s0, s1
