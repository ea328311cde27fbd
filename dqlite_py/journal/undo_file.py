"""Pages of a database file as they were at its base, saved before a checkpoint writes over them.

Where the log has a page as a delta, only the image before makes it whole again. A crash in a
checkpoint may leave that page half written, or newer. So the next start puts back what is here, and
finds each page that it needs as it was at the base.

Batches without gaps, each ``magic u32, body length u32, base index u64, crc32 u32 of all that,
seeded with the batch's offset``; the body is an encoded frame batch. What follows the last batch of
a base is of an older one, and counts no more. Integers are little-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dqlite_py.crc32 import crc32
from dqlite_py.errors import disk_failure
from dqlite_py.seams import Disk, DiskFile
from dqlite_py.vfs.frames import FrameBatch, decode, encode

_MAGIC: Final = 0x55505144  # "DQPU"
_LEAD: Final = struct.Struct("<IIQ")
_CRC: Final = struct.Struct("<I")
_HEAD_BYTES: Final = _LEAD.size + _CRC.size
_BATCH_BYTES: Final = 256 << 10  # of pages that are read and compressed at once
_ACCELERATION: Final = 8  # a tenth more bytes in two thirds of the time, and nobody keeps them


class UndoFile:
    """Belongs to the thread that checkpoints the database; to whoever opens it before that."""

    def __init__(self, disk: Disk, path: str, page_size: int) -> None:
        self._disk = disk
        self.path = path
        self._page_size = page_size
        self._base = 0
        self._saved: set[int] = set()  # pages whose images at that base are here
        self._end = 0
        self._is_named = False  # durably; whoever created the file may have been killed

    def save(self, base: int, numbers: Iterable[int], in_file: Callable[[int], bytes]) -> None:
        """Make these pages durable as the database file has them, but those saved since ``base``.

        A page that ``in_file`` does not find is none that could be put back. Ordering: before a
        checkpoint writes its first page. Raises DiskFailed; may be repeated after DiskFull.
        """
        if base != self._base:
            self._base, self._end = base, 0
            self._saved.clear()
        wanted = sorted(set(numbers) - self._saved)
        if not wanted:
            return
        synced_end = self._end
        try:
            file = self._opened()
            try:
                step = max(1, _BATCH_BYTES // self._page_size)
                for at in range(0, len(wanted), step):
                    found = [(number, in_file(number)) for number in wanted[at : at + step]]
                    self._append(file, tuple(one for one in found if one[1]))
                file.fdatasync()
            finally:
                file.close()
        except OSError as error:
            self._end = synced_end  # a failed sync may have lost all behind it: write that again
            raise disk_failure(self.path, error) from error
        self._saved.update(wanted)

    def _opened(self) -> DiskFile:
        file = self._disk.open(self.path, create=not self._disk.exists(self.path))
        try:
            if not self._is_named:
                self._disk.sync_dir(self.path.rpartition("/")[0])
                self._is_named = True
        except OSError:
            file.close()
            raise
        return file

    def _append(self, file: DiskFile, pages: tuple[tuple[int, bytes], ...]) -> None:
        if pages:
            body = encode(FrameBatch(self._page_size, 1, pages), _ACCELERATION)
            lead = _LEAD.pack(_MAGIC, len(body), self._base)
            crc = _CRC.pack(crc32(body, crc32(lead, self._end)))
            file.pwrite(b"".join((lead, crc, body)), self._end)
            self._end += _HEAD_BYTES + len(body)

    def images(self, base: int) -> Iterator[tuple[int, bytes]]:
        """Yield the pages that were saved since ``base``. Raises DiskFailed."""
        try:
            if not self._disk.exists(self.path):
                return
            file = self._disk.open(self.path)
            try:
                at = 0
                while body := _body_at(file, at, base):
                    yield from decode(body).pages
                    at += _HEAD_BYTES + len(body)
            finally:
                file.close()
        except OSError as error:
            raise disk_failure(self.path, error) from error

    def remove(self) -> None:
        """Another database file takes the place of the one that these pages are of."""
        if self._disk.exists(self.path):
            self._disk.unlink(self.path)

    def clear(self) -> None:
        """Give the room back: the database file is whole at a newer base. Raises DiskFailed."""
        if self._end:
            self._base = self._end = 0
            self._saved.clear()
            try:
                file = self._disk.open(self.path)
                try:
                    file.truncate(0)
                finally:
                    file.close()
            except OSError as error:
                raise disk_failure(self.path, error) from error


def _body_at(file: DiskFile, offset: int, base: int) -> bytes:
    """Return the body of the batch at ``offset``; empty if there is none of that base."""
    head = file.pread(_HEAD_BYTES, offset)
    if len(head) < _HEAD_BYTES:
        return b""
    magic, length, of_base = _LEAD.unpack_from(head)
    if magic != _MAGIC or of_base != base:
        return b""
    body = file.pread(length, offset + _HEAD_BYTES)
    (found,) = _CRC.unpack_from(head, _LEAD.size)
    whole = len(body) == length and found == crc32(body, crc32(head[: _LEAD.size], offset))
    return body if whole else b""
