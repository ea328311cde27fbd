"""The checksums of one database file's pages, in a file beside it, and in a copy of that.

It tells which state of the database it is about, so that one which another version of this program
has left behind is known for what it is. It is never needed: what is absent or out of date is built
anew from the database. But a page that changes before that would be taken for sound, so damage of
one of the two files costs nothing: the other one has the same bytes.

``magic 4s, version u32``, then batches, each appended by one checkpoint: ``magic u32, body length
u32, base index u64, last entry with frames u64, pages in the file u32, crc32 u32 of all the rest,
seeded with the batch's offset``; the body has runs of pages: ``first page u32, count u32``, and so
many sums of 4 bytes. A run from page 0 on is so many bytes instead: the note of that last entry,
which the log may not have any more. Integers are little-endian.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple
from zlib import crc32

from dqlite_py.errors import disk_failure
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.seams import Disk, replace_file

FORMAT: Final = 2  # of a data directory that has these files; the rest is as in format 1
_HEAD: Final = struct.Struct("<4sI")
_MAGIC: Final = b"DQPS"
_BATCH: Final = struct.Struct("<IIQQI")
_BATCH_MAGIC: Final = 0x53425144
_CRC: Final = struct.Struct("<I")
_RUN: Final = struct.Struct("<II")
_SLACK_BYTES: Final = 64 << 10  # of outdated sums, before the file is written anew


class SumsFile:
    """Belongs to the thread that checkpoints the database."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._paths = path, f"{path}-copy"
        self.note = b""  # of the base's last entry, as ``load`` has found it
        self.damage = ""  # what ``load`` has done about it; a crash is none
        self._end = 0  # where the next batch goes; 0: the files have to be written anew

    def load(self, base: BaseIndex) -> array[int] | None:
        """Return the sums of a database whose file is of ``base`` or newer; None if there are none.

        A checkpoint stores them before the base, so they may be ahead of it. What has changed since
        the base is in the log, and is not read from the file before it is written again. Raises
        DiskFailed.
        """
        files = [self._read(path) for path in self._paths]
        if files == [None, None]:
            return None
        own, copy = (data or b"" for data in files)
        content = _content(own, base)
        whole = own[: content.end]
        if content.sums is None or content.end < len(own):  # damaged, or torn by a crash
            other = _content(copy, base)
            if other.sums is not None and (content.sums is None or other.end > content.end):
                content, whole = other, copy[: other.end]
                self.damage = "taken from their copy"  # a crash leaves that behind, never ahead
            elif content.sums is None and other.end < len(copy):  # a crash tears one of the two
                self.damage = "made anew from the pages as they are"
        self.note = content.note
        if content.sums is not None:
            self._mend(whole, content.synced_end, own, copy)
        return content.sums

    @property
    def is_durable(self) -> bool:
        """Whether both files durably hold what was last loaded or stored."""
        return self._end > 0

    def _read(self, path: str) -> bytes | None:
        try:
            return self._disk.read(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise disk_failure(path, error) from error

    def _mend(self, whole: bytes, synced_end: int, *found: bytes) -> None:
        """Make ``whole`` the durable content of both files, so that either can replace the other.

        Batches behind ``synced_end`` are written again in place: after a failed sync they exist
        only in the page cache, and every batch appended behind them would be lost with them.
        """
        try:
            for path, data in zip(self._paths, found, strict=True):
                if data != whole:
                    replace_file(self._disk, path, whole)
                elif synced_end < len(whole):
                    self._append(path, whole[synced_end:], synced_end)
        except OSError:
            return  # a full disk keeps no server from starting; the next checkpoint writes them
        self._end = len(whole)

    def store(self, base: BaseIndex, sums: array[int], changed: Iterable[int]) -> None:
        """Make durable what the pages of a file at ``base`` sum up to, ``changed`` ones since last.

        Ordering: after the database file's own fsync, before the base is recorded. Raises
        DiskFailed.
        """
        whole_bytes = len(sums) * sums.itemsize
        note = _RUN.pack(0, len(base.note)) + base.note if base.note else b""
        end, self._end = self._end, 0  # whatever fails leaves files that are to be written anew
        if end and end <= 2 * whole_bytes + _SLACK_BYTES:
            runs = b"".join(_runs(sums, sorted(changed)))
            batch = _batch(end, base, len(sums), note + runs)
        else:
            end = 0
            runs = _RUN.pack(1, len(sums)) + sums.tobytes()
            batch = _HEAD.pack(_MAGIC, FORMAT) + _batch(_HEAD.size, base, len(sums), note + runs)
        for path in self._paths:
            try:
                if end:
                    self._append(path, batch, end)
                else:
                    replace_file(self._disk, path, batch)
            except OSError as error:
                raise disk_failure(path, error) from error
        self._end = end + len(batch)

    def _append(self, path: str, batch: bytes, end: int) -> None:
        file = self._disk.open(path)
        try:
            file.pwrite(batch, end)
            file.fdatasync()
        finally:
            file.close()

    def remove(self) -> None:
        """Delete what there is; durable once the directory is."""
        for path in self._paths:
            if self._disk.exists(path):
                self._disk.unlink(path)


class _Content(NamedTuple):
    """The valid batches of one file."""

    sums: array[int] | None  # None unless they are of the base or newer
    note: bytes  # of the base's last entry
    end: int  # of the last valid batch
    synced_end: int  # up to here the file is known to be durable


def _content(data: bytes, base: BaseIndex) -> _Content:
    """Read the batches of a file whose database is at ``base``.

    Two batches are known to be durable, with all before them: the first, which is synced before the
    file gets its name, and the first one of ``base``, which is synced before that is recorded.
    """
    if data[: _HEAD.size] != _HEAD.pack(_MAGIC, FORMAT):
        return _Content(None, b"", 0, 0)
    sums, last_frames, base_note, end = array("I"), -1, b"", _HEAD.size
    first_end = base_end = 0
    while batch := _batch_at(data, end):
        index, of_batch, page_count, body, end = batch
        last_frames = max(last_frames, of_batch)  # who learned a page may know an older one
        note = _take(sums, page_count, body)
        if of_batch == base.last_frames:
            base_note = note
        first_end = first_end or end
        if index == base.index:
            base_end = base_end or end
    is_current = last_frames >= base.last_frames
    return _Content(sums if is_current else None, base_note, end, base_end or first_end)


def _batch(offset: int, base: BaseIndex, page_count: int, body: bytes) -> bytes:
    lead = _BATCH.pack(_BATCH_MAGIC, len(body), base.index, base.last_frames, page_count)
    return lead + _CRC.pack(crc32(body, crc32(lead, offset))) + body


def _batch_at(data: bytes, offset: int) -> tuple[int, int, int, memoryview, int] | None:
    """Return base index, last entry, page count, body and end of the batch there, if valid."""
    start = offset + _BATCH.size + _CRC.size
    if len(data) < start:
        return None
    magic, length, index, last_frames, page_count = _BATCH.unpack_from(data, offset)
    view = memoryview(data)
    body = view[start : start + length]
    if magic != _BATCH_MAGIC or len(body) != length:
        return None
    (found,) = _CRC.unpack_from(data, offset + _BATCH.size)
    if found != crc32(body, crc32(view[offset : offset + _BATCH.size], offset)):
        return None
    return index, last_frames, page_count, body, start + length


def _runs(sums: array[int], numbers: list[int]) -> Iterator[bytes]:
    """Yield the sums of these pages, in order, where there still are such pages."""
    at, end = 0, len(numbers)
    while at < end and numbers[at] <= len(sums):
        first = number = numbers[at]
        while at < end and numbers[at] == number <= len(sums):
            at, number = at + 1, number + 1
        yield _RUN.pack(first, number - first)
        yield sums[first - 1 : number - 1].tobytes()


def _take(sums: array[int], page_count: int, body: memoryview) -> bytes:
    """Put the sums of a batch in their places; return its note."""
    del sums[page_count:]
    sums.frombytes(bytes((page_count - len(sums)) * sums.itemsize))
    at, note = 0, b""
    while at < len(body):
        first, count = _RUN.unpack_from(body, at)
        at += _RUN.size
        if not first:
            note = body[at : at + count].tobytes()
            at += count
            continue
        sums[first - 1 : first - 1 + count] = array(
            "I", body[at : at + count * sums.itemsize].tobytes()
        )
        at += count * sums.itemsize
    return note
