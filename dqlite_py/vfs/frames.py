"""The changes of one SQLite commit: page images and the new size of the database.

The leader captures them from its WAL (``capture_commit``), and the Raft log carries them in encoded
form. Followers append them to their own WAL without running SQL (``inject_frames``). Frames that
Raft did not commit are removed (``roll_back_frames``).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

import lz4.block

from dqlite_py.errors import DiskFull, InvariantBroken
from dqlite_py.vfs.checksums import page_checksum
from dqlite_py.vfs.wal import LOST_PAGE, NO_LIMIT, VirtualWal
from dqlite_py.vfs.wal_index import CHECKPOINT_LOCK, FIRST_READ_LOCK, READ_LOCK_COUNT, WRITE_LOCK, WalIndex

# Encoding IDs: full page images compressed together, or each page as a delta to its previous image.
FULL_IMAGES_LZ4: Final = 1
DELTAS_LZ4: Final = 2

# encoding id, reserved, log2(page size), page count after the commit, pages, bytes before lz4
_HEADER = struct.Struct("<BxHIII")
# The same fields up to the page count. Each page then has its number, its checksum and its encoded
# length, with a flag if it is a delta to the previous image.
_DELTAS = struct.Struct("<BxHII")
_DELTA = struct.Struct("<III")
_IS_DELTA: Final = 1 << 31

_MAX_MOVED_FRAMES: Final = 1 << 14  # moving this many blocks readers for a few milliseconds

PreviousPageReader = Callable[[int], bytes]
"""A function that returns a page's image before a commit, or no bytes if it is unknown."""


class FrameBatch(NamedTuple):
    """The effect of one commit on a database file.

    ``page_count`` is the database size in pages after the commit. ``pages`` holds pairs of a page
    number (from 1) and an image of exactly ``page_size`` bytes; no page occurs twice. A batch is
    valid only on the database state from which it was captured.
    """

    page_size: int
    page_count: int
    pages: tuple[tuple[int, bytes], ...]


class LargeCommit(NamedTuple):
    """A commit that changed too many pages to copy at once; its pages are read from the WAL later.

    ``frames`` has the WAL position (from 0) of each changed page. These positions shift when
    checkpointed frames are dropped from the start of the WAL. ``dropped_frames`` is the number of
    frames dropped before the commit, and is used to correct for that shift.

    The commit must not be rolled back before its pages are read.
    """

    wal: VirtualWal
    page_count: int
    frames: list[int]
    dropped_frames: int

    def read_batch(self, start: int, end: int) -> FrameBatch:
        """Read a slice ``[start:end]`` of this commit's changed pages from the WAL.

        Writer thread only.
        """
        wal = self.wal
        while wal.successor is not None:
            wal = wal.successor
        moved = wal.dropped_frames - self.dropped_frames
        places = [at - moved for at in self.frames[start:end]]
        pages = tuple((wal.page_numbers[at], wal.read_page(at)) for at in places)
        return FrameBatch(wal.page_size, self.page_count, pages)


def capture_commit(
    wal: VirtualWal, first: int, max_frame: int, max_batch_frames: int = NO_LIMIT
) -> FrameBatch | LargeCommit:
    """Return the pages that one SQLite commit wrote to the WAL, so that they can be replicated.

    The commit consists of frames ``first`` to ``max_frame - 1``, counted from 0. Any later frames
    are left over from aborted transactions. A commit of more than ``max_batch_frames`` frames is
    returned as a LargeCommit, which reads its pages on demand. If a page was written twice, which
    happens when a transaction exceeds the page cache, its last image is used.

    Raises InvariantBroken unless the last frame, and no other, is a commit frame.
    """
    sizes = wal.commit_sizes[first:max_frame]
    page_count = sizes.pop()
    if not page_count or any(sizes) or max_frame > len(wal.page_images):
        raise InvariantBroken(detail=f"frames {first}..{max_frame} are not exactly one commit")
    if max_frame - first > max_batch_frames or wal.overflow_frames:
        places = wal.latest_frames_between(first, max_frame)
        commit = LargeCommit(wal, page_count, places, wal.dropped_frames)
        return commit if max_frame - first > max_batch_frames else commit.read_batch(0, max_frame)
    pages = dict(zip(wal.page_numbers[first:max_frame], wal.page_images[first:max_frame], strict=True))
    return FrameBatch(wal.page_size, page_count, tuple(pages.items()))  # type: ignore[arg-type]


def inject_frames(
    wal: VirtualWal,
    index: WalIndex,
    batch: FrameBatch,
    staged_frames: int = 0,
    max_memory_frames: int = NO_LIMIT,
    *,
    is_last: bool = True,
    is_committed: bool = True,
) -> int:
    """Append the pages of ``batch`` to the WAL, and make them visible to readers as one commit.

    A large commit may arrive in several batches. Its frames stay invisible until the call with
    ``is_last``. ``staged_frames`` is the number of frames that earlier calls appended for this
    commit, and the new total is returned.

    The first ``max_memory_frames`` frames of a commit stay in memory, and the rest are spilled to
    temporary files. If the disk is full, a batch that Raft has committed stays in memory; for any
    other batch DiskFull is raised.

    Readers with an open snapshot keep it. WAL_WRITE_LOCK is held throughout, because otherwise a
    reader could see two different copies of the wal-index header and start a recovery. Raises
    InvariantBroken if a local transaction holds that lock, or if the batch is empty or has another
    page size.
    """
    if batch.page_size != wal.page_size or not batch.pages or not batch.page_count:
        raise InvariantBroken(detail=f"invalid frame batch: {len(batch.pages)} pages of {batch.page_size} bytes")
    if not index.try_lock(WRITE_LOCK):
        raise InvariantBroken(detail="replicated pages arrived while a local write transaction is open")
    try:
        first = index.max_frame + staged_frames
        wal.truncate_frames(first)
        if len(wal.page_images) != first:
            raise InvariantBroken(detail=f"the WAL has {len(wal.page_images)} frames, but the wal-index has {first}")
        numbers, images = zip(*batch.pages, strict=True)
        count = len(numbers)
        try:
            wal.append_frames(numbers, images, max(0, max_memory_frames - staged_frames))
        except DiskFull:
            if not is_committed:
                raise
            wal.append_frames(numbers, images, count)
        index.append(first + 1, numbers)
        if is_last:
            wal.commit_sizes[-1] = batch.page_count
            index.publish(first + count, batch.page_count)
        return staged_frames + count
    finally:
        index.unlock(WRITE_LOCK)


def drop_checkpointed_frames(wal: VirtualWal, index: WalIndex, *, limit_pause: bool = True) -> bool:
    """Remove the checkpointed frames from the WAL. Return False if that is not possible now.

    Readers must wait while the remaining frames move to the start of the WAL, which takes 0.1 s per
    gigabyte. A move of a few milliseconds is always allowed. A longer move is allowed only if
    ``limit_pause`` is false and at least half of the frames are removed.

    The WAL must not contain a partly received commit. Raises InvariantBroken if a local write
    transaction is open.
    """
    if len(wal.page_images) - wal.checkpointed_frames > max(
        _MAX_MOVED_FRAMES, 0 if limit_pause else wal.checkpointed_frames
    ):
        return False
    if not index.try_lock(WRITE_LOCK):  # pragma: no cover - defensive
        raise InvariantBroken(detail="WAL restart while a local write transaction is open")
    locked = [(WRITE_LOCK, 1)]
    try:
        for lock in (CHECKPOINT_LOCK, 1), (FIRST_READ_LOCK, READ_LOCK_COUNT):
            if not index.try_lock(*lock):
                return False
            locked.append(lock)
        max_frame, page_count = index.frame_and_page_count()
        wal.truncate_frames(max_frame)
        # Do both in this order and before readers resume, or a reader would get the wrong frame.
        wal.drop_checkpointed()
        index.restart(wal.page_numbers, page_count)
        return True
    finally:
        for lock in reversed(locked):
            index.unlock(*lock)


def prune_superseded_pages(wal: VirtualWal, index: WalIndex, first: int, end: int) -> None:
    """Free the memory of WAL frames whose page is written again by a later frame.

    Only frames ``first`` to ``end - 1`` are considered. Nothing is freed while a read is running,
    because its snapshot may need the older images. The caller ensures that the frames are
    committed, and that no checkpoint ends inside the range.
    """
    locked: list[tuple[int, int]] = []
    try:
        for lock in (WRITE_LOCK, 1), (FIRST_READ_LOCK, READ_LOCK_COUNT):
            if not index.try_lock(*lock):
                return
            locked.append(lock)
        wal.prune_superseded(first, end)
    finally:
        for lock in reversed(locked):
            index.unlock(*lock)


def roll_back_frames(wal: VirtualWal, index: WalIndex, max_frame: int, page_count: int) -> None:
    """Truncate the WAL and the wal-index to the first ``max_frame`` frames.

    ``page_count`` is the database size in pages at that frame. Every connection that runs SQL must
    be closed before this call and reopened afterwards: the same schema cookie may recur with a
    different schema, which a prepared statement would not detect.

    Raises InvariantBroken if a reader or writer is active, or if ``max_frame`` is beyond the
    wal-index or before the checkpointed frames.
    """
    if not wal.checkpointed_frames <= max_frame <= index.max_frame:
        raise InvariantBroken(detail=f"cannot roll back from frame {index.max_frame} to the later frame {max_frame}")
    if not index.try_lock(WRITE_LOCK):
        raise InvariantBroken(detail="rollback while a local write transaction is open")
    try:
        index.rewind(max_frame, page_count)
        wal.truncate_frames(max_frame)
    finally:
        index.unlock(WRITE_LOCK)


def encode(batch: FrameBatch, acceleration: int = 1) -> bytes:
    """Encode ``batch`` as compressed full pages. The first byte is the encoding ID.

    A higher LZ4 ``acceleration`` is faster and gives a slightly larger result.
    """
    count = len(batch.pages)
    numbers, images = zip(*batch.pages, strict=True)
    body = struct.pack(f"<{count}I", *numbers) + b"".join(images)
    header = _HEADER.pack(FULL_IMAGES_LZ4, batch.page_size.bit_length() - 1, batch.page_count, count, len(body))
    packed: bytes = lz4.block.compress(body, store_size=False, mode="fast", acceleration=acceleration)
    return header + packed


def encode_deltas(batch: FrameBatch, read_previous: PreviousPageReader) -> bytes:
    """Encode ``batch`` as deltas, which only a member with the previous pages can decode."""
    compress = lz4.block.compress
    page_size, page_count, pages = batch
    parts = [_DELTAS.pack(DELTAS_LZ4, page_size.bit_length() - 1, page_count, len(pages))]
    for number, image in pages:
        old = read_previous(number)
        if old:
            delta = compress(image, store_size=False, dict=old)
            length = len(delta) | _IS_DELTA
        else:
            delta = compress(image, store_size=False)
            length = len(delta)
        parts += _DELTA.pack(number, page_checksum(number, image), length), delta
    return b"".join(parts)


def _decode_deltas(data: bytes, read_previous: PreviousPageReader) -> FrameBatch:
    _, size_bits, page_count, count = _DELTAS.unpack_from(data)
    page_size, at, view = 1 << size_bits, _DELTAS.size, memoryview(data)
    decompress, pages = lz4.block.decompress, []
    for _ in range(count):
        number, expected, length = _DELTA.unpack_from(data, at)
        at += _DELTA.size
        end = at + (length & ~_IS_DELTA)
        old = read_previous(number) if length & _IS_DELTA else b""
        try:
            if old:
                image = decompress(view[at:end], uncompressed_size=page_size, dict=old)
            elif length & _IS_DELTA:
                image = LOST_PAGE
            else:
                image = decompress(view[at:end], uncompressed_size=page_size)
        except lz4.block.LZ4BlockError:
            image = LOST_PAGE
        if len(image) != page_size or page_checksum(number, image) != expected:
            image = LOST_PAGE
        pages.append((number, image))
        at = end
    if at != len(data) or not pages:
        raise InvariantBroken(detail=f"frame batch of {len(data)} bytes ends at {at}")
    return FrameBatch(page_size, page_count, tuple(pages))


def resulting_checksums(data: bytes) -> dict[int, int]:
    """Return the checksum of each page after an encoded batch, by page number. No previous page is needed."""
    if not has_deltas(data):
        return {number: page_checksum(number, image) for number, image in decode(data).pages}
    checksums, at = {}, _DELTAS.size
    while at < len(data):
        number, checksum, length = _DELTA.unpack_from(data, at)
        checksums[number] = checksum
        at += _DELTA.size + (length & ~_IS_DELTA)
    return checksums


def has_deltas(data: bytes) -> bool:
    """Return whether an encoded batch uses deltas, so decoding it needs the previous pages."""
    return data[0] == DELTAS_LZ4


def decode_cost_bytes(data: bytes) -> int:
    """Estimate the CPU work of decoding an encoded batch of pages, measured in bytes.

    For full page images this is the encoded size. Deltas are much smaller than the pages that they
    produce, so each counts as at least half a page.
    """
    if data[0] != DELTAS_LZ4:
        return len(data)
    _, size_bits, _, count = _DELTAS.unpack_from(data)
    return max(len(data), count << size_bits >> 1)


def encoded_page_size(data: bytes) -> int:
    """Return the page size of an encoded batch, in bytes."""
    size_bits: int = _DELTAS.unpack_from(data)[1]
    return 1 << size_bits


def encoded_database_bytes(data: bytes) -> int:
    """Return the size of the database after an encoded batch."""
    page_count: int = _DELTAS.unpack_from(data)[2]
    return page_count * encoded_page_size(data)


def _no_previous_page(_number: int) -> bytes:
    return b""


def decode(data: bytes, read_previous: PreviousPageReader = _no_previous_page) -> FrameBatch:
    """Decode the changed pages of a commit, as encoded by ``encode`` or ``encode_deltas``.

    A delta needs the page's previous image, which ``read_previous`` returns. If that image is
    missing or wrong, the page is returned as the placeholder LOST_PAGE.

    Raises InvariantBroken if the bytes are not a complete batch of a known encoding. They have
    passed the log's CRC, so the program that wrote them must be incompatible with this one.
    """
    if len(data) >= _DELTAS.size and data[0] == DELTAS_LZ4:
        try:
            return _decode_deltas(data, read_previous)
        except struct.error as error:
            raise InvariantBroken(detail=f"frame batch is truncated: {error}") from error
    if len(data) < _HEADER.size or data[0] != FULL_IMAGES_LZ4:
        raise InvariantBroken(detail=f"frame batch has the unknown encoding 0x{data[:1].hex()}")
    _, size_bits, page_count, count, body_bytes = _HEADER.unpack_from(data)
    page_size = 1 << size_bits
    if body_bytes != count * (4 + page_size):
        raise InvariantBroken(detail=f"frame batch of {count} pages claims {body_bytes} bytes")
    try:
        body: bytes = lz4.block.decompress(memoryview(data)[_HEADER.size :], uncompressed_size=body_bytes)
    except lz4.block.LZ4BlockError as error:
        raise InvariantBroken(detail=f"frame batch does not decompress: {error}") from error
    if len(body) != body_bytes:
        raise InvariantBroken(detail=f"frame batch holds {len(body)} of {body_bytes} bytes")
    numbers = struct.unpack_from(f"<{count}I", body)
    start = 4 * count
    images = [body[at : at + page_size] for at in range(start, body_bytes, page_size)]
    return FrameBatch(page_size, page_count, tuple(zip(numbers, images, strict=True)))
