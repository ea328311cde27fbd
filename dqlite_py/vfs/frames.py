"""What one SQLite commit changes: page images and the database's new size.

A leader takes them from its WAL (``capture``), the log carries them as bytes, followers put them
into theirs without running SQL (``inject``). What Raft did not commit is taken back (``rollback``).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

import lz4.block

from dqlite_py.errors import DiskFull, InvariantBroken
from dqlite_py.vfs.sums import page_sum
from dqlite_py.vfs.wal import (
    CHECKPOINT_LOCK,
    FIRST_READ_LOCK,
    LOST,
    NO_LIMIT,
    READ_LOCKS,
    WRITE_LOCK,
    VirtualWal,
    WalIndex,
)

# Encoding ids: whole page images, compressed together; each page as what is new in it.
FULL_IMAGES_LZ4: Final = 1
DELTAS_LZ4: Final = 2

# encoding id, reserved, log2(page size), page count after the commit, pages, bytes before lz4
_HEADER = struct.Struct("<BxHIII")
# The same up to the pages. Then for each page its number, what it sums up to, and how many bytes
# follow, with a flag if they rest on the page's image before.
_DELTAS = struct.Struct("<BxHII")
_DELTA = struct.Struct("<III")
_ON_IMAGE_BEFORE: Final = 1 << 31

THINNED_FRAMES: Final = 256  # new ones, from which on it pays to look for pages to give up
_MOVED_FRAMES_MAX: Final = 1 << 14  # readers wait for some milliseconds

Before = Callable[[int], bytes]
"""Returns a page's image as it was before a commit; empty if there was none, or nobody can tell."""


class FrameBatch(NamedTuple):
    """The effect of one commit on a database file.

    ``page_count`` is the database's size in pages after the commit. ``pages`` holds
    (page number from 1, image of exactly ``page_size`` bytes); no page occurs twice. A batch is
    valid only on the database state that it was captured from.
    """

    page_size: int
    page_count: int
    pages: tuple[tuple[int, bytes], ...]


class LargeCommit(NamedTuple):
    """The effect of a commit that is too large to be held at once: its pages are still in the WAL.

    ``frames`` says where (from 0), as long as the WAL has ``forgotten`` as many before them.
    Nothing may be taken back before they are read.
    """

    wal: VirtualWal
    page_count: int
    frames: list[int]
    forgotten: int

    def batch(self, start: int, end: int) -> FrameBatch:
        """Return the pages from ``start`` up to ``end`` of those that changed. For the writer."""
        wal = self.wal
        moved = wal.forgotten - self.forgotten
        places = [at - moved for at in self.frames[start:end]]
        pages = tuple((wal.numbers[at], wal.image(at)) for at in places)
        return FrameBatch(wal.page_size, self.page_count, pages)


def capture(
    wal: VirtualWal, first: int, max_frame: int, large: int = NO_LIMIT
) -> FrameBatch | LargeCommit:
    """Return what the one commit in frames ``first`` (from 0) up to ``max_frame`` changed.

    One of more than ``large`` frames is a LargeCommit.

    ``max_frame`` comes from the wal-index: frames behind it are leftovers of aborted transactions.
    A page written twice (a transaction larger than the cache) keeps its last image. Raises
    InvariantBroken unless the last frame, and no other, ends a commit.
    """
    sizes = wal.commit_sizes[first:max_frame]
    page_count = sizes.pop()
    if not page_count or any(sizes) or max_frame > len(wal.images):
        raise InvariantBroken(detail=f"frames {first}..{max_frame} are not exactly one commit")
    if max_frame - first > large or wal.overflowing:
        places = wal.newest_between(first, max_frame)
        commit = LargeCommit(wal, page_count, places, wal.forgotten)
        return commit if max_frame - first > large else commit.batch(0, max_frame)
    pages = dict(zip(wal.numbers[first:max_frame], wal.images[first:max_frame], strict=True))
    return FrameBatch(wal.page_size, page_count, tuple(pages.items()))  # type: ignore[arg-type]


def inject(
    wal: VirtualWal,
    index: WalIndex,
    batch: FrameBatch,
    ahead: int = 0,
    kept: int = NO_LIMIT,
    *,
    is_last: bool = True,
    is_committed: bool = True,
) -> int:
    """Append ``batch`` to the WAL and show it to readers, as one commit.

    A commit may come in several batches: ``ahead`` frames of it are behind the end of the WAL
    already, and all are shown with the last. Returns how many are there now. Memory takes the first
    ``kept`` of a commit. If the disk has no space for the others, memory takes them too when Raft
    has committed the batch; otherwise DiskFull is raised.

    Readers with an open snapshot keep theirs. Holds WAL_WRITE_LOCK throughout: without it a reader
    could find two unequal header copies and start a recovery. Raises InvariantBroken if a local
    transaction holds that lock, and if the batch has another page size or no pages.
    """
    if batch.page_size != wal.page_size or not batch.pages or not batch.page_count:
        raise InvariantBroken(detail=f"batch of {len(batch.pages)} pages of {batch.page_size}")
    if not index.try_lock(WRITE_LOCK):
        raise InvariantBroken(detail="pages arrive while a local write transaction is open")
    try:
        first = index.max_frame + ahead
        wal.drop_from(first)
        if len(wal.images) != first:
            raise InvariantBroken(detail=f"WAL of {len(wal.images)} frames, index of {first}")
        numbers, images = zip(*batch.pages, strict=True)
        count = len(numbers)
        try:
            wal.add(numbers, images, max(0, kept - ahead))
        except DiskFull:
            if not is_committed:
                raise
            wal.add(numbers, images, count)
        index.append(first + 1, numbers)
        if is_last:
            wal.commit_sizes[-1] = batch.page_count
            index.publish(first + count, batch.page_count)
        return ahead + count
    finally:
        index.unlock(WRITE_LOCK)


def forget_saved(wal: VirtualWal, index: WalIndex, *, briefly: bool = True) -> bool:
    """Take off the WAL what the database file has; return False if anybody needs it.

    Those that came since move to the beginning. Readers wait for that, ``briefly``, or else for as
    many frames as are given up: 0.1 s for a gigabyte. Nothing may be ahead of what the index shows.
    Raises InvariantBroken if a local write transaction is open.
    """
    if len(wal.images) - wal.saved > max(_MOVED_FRAMES_MAX, 0 if briefly else wal.saved):
        return False
    if not index.try_lock(WRITE_LOCK):
        raise InvariantBroken(detail="WAL restart while a local write transaction is open")
    locked = [(WRITE_LOCK, 1)]
    try:
        for lock in (CHECKPOINT_LOCK, 1), (FIRST_READ_LOCK, READ_LOCKS):
            if not index.try_lock(*lock):
                return False
            locked.append(lock)
        max_frame, page_count = index.end()
        wal.drop_from(max_frame)
        # In this order, and before any reader is let in again: else it took one frame for another.
        wal.forget_saved()
        index.begin_anew(wal.numbers, page_count)
        return True
    finally:
        for lock in reversed(locked):
            index.unlock(*lock)


def forget_superseded(wal: VirtualWal, index: WalIndex, first: int, end: int) -> None:
    """Free pages that frames ``first`` (from 0) up to ``end`` have again later, unless one reads.

    Whoever begins to read later sees all of these frames. The caller knows that they are committed,
    and that no checkpoint copies up to a frame in between.
    """
    locked: list[tuple[int, int]] = []
    if end - wal.thinned < THINNED_FRAMES:
        return
    try:
        for lock in (WRITE_LOCK, 1), (FIRST_READ_LOCK, READ_LOCKS):
            if not index.try_lock(*lock):
                return
            locked.append(lock)
        wal.forget_superseded(first, end)
    finally:
        for lock in reversed(locked):
            index.unlock(*lock)


def rollback(wal: VirtualWal, index: WalIndex, max_frame: int, page_count: int) -> None:
    """Make the first ``max_frame`` frames, and no more, the whole WAL.

    ``page_count`` is the database's size in pages there. Every connection that runs SQL must have
    been closed before and be opened anew afterwards: a schema cookie may come again with another
    schema, which a prepared statement would not notice. Raises InvariantBroken if a reader or a
    writer is still there, or if ``max_frame`` is ahead of what is committed in the index, or behind
    what the database file has.
    """
    if not wal.saved <= max_frame <= index.max_frame:
        raise InvariantBroken(detail=f"rollback from {index.max_frame} up to {max_frame}")
    if not index.try_lock(WRITE_LOCK):
        raise InvariantBroken(detail="rollback while a local write transaction is open")
    try:
        index.rewind(max_frame, page_count)
        wal.drop_from(max_frame)
    finally:
        index.unlock(WRITE_LOCK)


def encode(batch: FrameBatch, acceleration: int = 1) -> bytes:
    """Return the byte form of ``batch``; the first byte is the encoding id.

    With more ``acceleration`` that is sooner done, and a little longer: see LZ4.
    """
    count = len(batch.pages)
    numbers, images = zip(*batch.pages, strict=True)
    body = struct.pack(f"<{count}I", *numbers) + b"".join(images)
    header = _HEADER.pack(
        FULL_IMAGES_LZ4, batch.page_size.bit_length() - 1, batch.page_count, count, len(body)
    )
    packed: bytes = lz4.block.compress(
        body, store_size=False, mode="fast", acceleration=acceleration
    )
    return header + packed


def encode_deltas(batch: FrameBatch, before: Before) -> bytes:
    """Return the byte form of ``batch`` for those who have the state that it was made from."""
    compress = lz4.block.compress
    page_size, page_count, pages = batch
    parts = [_DELTAS.pack(DELTAS_LZ4, page_size.bit_length() - 1, page_count, len(pages))]
    for number, image in pages:
        old = before(number)
        if old:
            delta = compress(image, store_size=False, dict=old)
            length = len(delta) | _ON_IMAGE_BEFORE
        else:
            delta = compress(image, store_size=False)
            length = len(delta)
        parts += _DELTA.pack(number, page_sum(number, image), length), delta
    return b"".join(parts)


def _decode_deltas(data: bytes, before: Before) -> FrameBatch:
    _, size_bits, page_count, count = _DELTAS.unpack_from(data)
    page_size, at, view = 1 << size_bits, _DELTAS.size, memoryview(data)
    decompress, pages = lz4.block.decompress, []
    for _ in range(count):
        number, expected, length = _DELTA.unpack_from(data, at)
        at += _DELTA.size
        end = at + (length & ~_ON_IMAGE_BEFORE)
        old = before(number) if length & _ON_IMAGE_BEFORE else b""
        try:
            if old:
                image = decompress(view[at:end], uncompressed_size=page_size, dict=old)
            elif length & _ON_IMAGE_BEFORE:
                image = LOST
            else:
                image = decompress(view[at:end], uncompressed_size=page_size)
        except lz4.block.LZ4BlockError:
            image = LOST
        if len(image) != page_size or page_sum(number, image) != expected:
            image = LOST
        pages.append((number, image))
        at = end
    if at != len(data) or not pages:
        raise InvariantBroken(detail=f"frame batch of {len(data)} bytes ends at {at}")
    return FrameBatch(page_size, page_count, tuple(pages))


def has_deltas(data: bytes) -> bool:
    """Whether an encoded batch rests on the state before it."""
    return data[0] == DELTAS_LZ4


def work_bytes(data: bytes) -> int:
    """Return how many bytes of whole images, compressed, are as much work as this byte form."""
    if data[0] != DELTAS_LZ4:
        return len(data)
    _, size_bits, _, count = _DELTAS.unpack_from(data)
    return max(len(data), count << size_bits >> 1)


def page_size_of(data: bytes) -> int:
    """Return the page size of an encoded batch, in bytes."""
    size_bits: int = _DELTAS.unpack_from(data)[1]
    return 1 << size_bits


def _nothing_before(_number: int) -> bytes:
    return b""


def decode(data: bytes, before: Before = _nothing_before) -> FrameBatch:
    """Inverse of ``encode`` and ``encode_deltas``; the latter's needs the state ``before``.

    A page is LOST where that is not the state which it was made from.

    Raises InvariantBroken when the bytes are not a whole batch of a known encoding: they have
    passed the log's CRC, so the program that wrote them disagrees with this one.
    """
    if len(data) >= _DELTAS.size and data[0] == DELTAS_LZ4:
        try:
            return _decode_deltas(data, before)
        except struct.error as error:
            raise InvariantBroken(detail=f"frame batch that is not whole: {error}") from error
    if len(data) < _HEADER.size or data[0] != FULL_IMAGES_LZ4:
        raise InvariantBroken(detail=f"frame batch of unknown encoding {data[:1]!r}")
    _, size_bits, page_count, count, body_bytes = _HEADER.unpack_from(data)
    page_size = 1 << size_bits
    if body_bytes != count * (4 + page_size):
        raise InvariantBroken(detail=f"frame batch of {count} pages claims {body_bytes} bytes")
    try:
        body: bytes = lz4.block.decompress(
            memoryview(data)[_HEADER.size :], uncompressed_size=body_bytes
        )
    except lz4.block.LZ4BlockError as error:
        raise InvariantBroken(detail=f"frame batch does not decompress: {error}") from error
    if len(body) != body_bytes:
        raise InvariantBroken(detail=f"frame batch holds {len(body)} of {body_bytes} bytes")
    numbers = struct.unpack_from(f"<{count}I", body)
    start = 4 * count
    images = [body[at : at + page_size] for at in range(start, body_bytes, page_size)]
    return FrameBatch(page_size, page_count, tuple(zip(numbers, images, strict=True)))
