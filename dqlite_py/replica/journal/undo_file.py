"""The undo file: old images of database pages, saved before a checkpoint overwrites them.

A log entry that stores a page as a delta can be applied only to the previous image of that page. A
crash during a checkpoint may leave the page half written or newer. The next start therefore
restores the pages in this file before it replays the log. The pages are saved as of the base index,
the Raft log index that the database file reflected before the checkpoint.

Format (little-endian): consecutive batches, each ``magic u32, body length u32, base index u64,
crc32 u32`` and a body, which is an encoded ``FrameBatch``. The CRC covers the rest of the batch and
is seeded with the batch's offset. Data after the last batch with the current base index is left
over from an earlier checkpoint and is ignored.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final

from dqlite_py.errors import DiskFull, classify_disk_error
from dqlite_py.lib.crc32 import crc32
from dqlite_py.lib.seams import Disk, DiskFile
from dqlite_py.vfs.frames import FrameBatch, decode, encode

_MAGIC: Final = 0x55505144  # "DQPU"
_BATCH_HEADER: Final = struct.Struct("<IIQ")
_CRC: Final = struct.Struct("<I")
_HEAD_BYTES: Final = _BATCH_HEADER.size + _CRC.size
_BATCH_BYTES: Final = 256 << 10  # of pages that are read and compressed at a time
_LZ4_ACCELERATION: Final = 8  # 10 % larger in two thirds of the time; the file is short-lived


class UndoFile:
    """Saves database pages before a checkpoint overwrites them, so a crash can be undone.

    It is used first by the thread that opens the database, and then only by the checkpoint thread.
    """

    def __init__(self, disk: Disk, path: str, page_size: int) -> None:
        self._disk = disk
        self.path = path
        self._page_size = page_size
        self._base = 0
        self._saved: set[int] = set()  # pages already saved for ``_base``
        self._end = 0
        # The process that created the file may have been killed before syncing the directory.
        self._is_name_durable = False
        self.had_pages = False  # whether ``saved_pages`` has found any

    def save(self, base: int, numbers: Iterable[int], read_page: Callable[[int], bytes]) -> None:
        """Durably save the current images of the pages ``numbers`` before a checkpoint writes any.

        ``base`` is the Raft log index that the database file reflects. Pages that are already saved
        for that index are skipped, and so are pages for which ``read_page`` returns no bytes.
        Raises DiskFailed; the call may be retried after DiskFull.
        """
        if base != self._base:
            self._base, self._end = base, 0
            self._saved.clear()
        unsaved = sorted(set(numbers) - self._saved)
        if not unsaved:
            return
        synced_end = self._end
        try:
            file = self._open()
            try:
                step = max(1, _BATCH_BYTES // self._page_size)
                for at in range(0, len(unsaved), step):
                    pages = [(number, read_page(number)) for number in unsaved[at : at + step]]
                    self._append(file, tuple(one for one in pages if one[1]))
                file.fdatasync()
            finally:
                file.close()
        except OSError as error:
            self._end = synced_end  # a failed sync may have lost everything after this offset
            raise classify_disk_error(self.path, error) from error
        self._saved.update(unsaved)

    def _open(self) -> DiskFile:
        file = self._disk.open(self.path, create=not self._disk.exists(self.path))
        try:
            if not self._is_name_durable:
                self._disk.sync_dir(self.path.rpartition("/")[0])
                self._is_name_durable = True
        except OSError:
            file.close()
            raise
        return file

    def _append(self, file: DiskFile, pages: tuple[tuple[int, bytes], ...]) -> None:
        if pages:
            body = encode(FrameBatch(self._page_size, 1, pages), _LZ4_ACCELERATION)
            lead = _BATCH_HEADER.pack(_MAGIC, len(body), self._base)
            crc = _CRC.pack(crc32(body, crc32(lead, self._end)))
            file.pwrite(b"".join((lead, crc, body)), self._end)
            self._end += _HEAD_BYTES + len(body)

    def saved_pages(self, base: int) -> Iterator[tuple[int, bytes]]:
        """Yield the number and image of each page that was saved as of the Raft log index ``base``.

        Raises DiskFailed.
        """
        try:
            if not self._disk.exists(self.path):
                return
            file = self._disk.open(self.path)
            try:
                at = 0
                while body := _body_at(file, at, base):
                    self.had_pages = True
                    yield from decode(body).pages
                    at += _HEAD_BYTES + len(body)
            finally:
                file.close()
        except OSError as error:
            raise classify_disk_error(self.path, error) from error

    def invalidate(self) -> None:
        """Keep later starts from restoring the pages again, once they and their checksums are durable.

        The file keeps its blocks for the next checkpoint. No sync is needed, because a repeated
        restore is harmless. Raises DiskFailed.
        """
        try:
            if self.had_pages:
                with closing(self._disk.open(self.path)) as file:
                    file.pwrite(bytes(_HEAD_BYTES), 0)
        except OSError as error:
            failure = classify_disk_error(self.path, error)
            if not isinstance(failure, DiskFull):  # a full disk must not prevent a start
                raise failure from error

    def remove(self) -> None:
        """Delete the undo file, because its database file is being replaced."""
        if self._disk.exists(self.path):
            self._disk.unlink(self.path)

    def clear(self) -> None:
        """Empty the undo file, because a checkpoint has completed and need not be undone.

        Raises DiskFailed.
        """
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
                raise classify_disk_error(self.path, error) from error


def _body_at(file: DiskFile, offset: int, base: int) -> bytes:
    """Return the encoded pages of the undo file's batch at ``offset``.

    Returns no bytes if the batch is invalid, or was saved for a log index other than ``base``.
    """
    head = file.pread(_HEAD_BYTES, offset)
    if len(head) < _HEAD_BYTES:
        return b""
    magic, length, batch_base = _BATCH_HEADER.unpack_from(head)
    if magic != _MAGIC or batch_base != base:
        return b""
    body = file.pread(length, offset + _HEAD_BYTES)
    (crc,) = _CRC.unpack_from(head, _BATCH_HEADER.size)
    is_intact = len(body) == length and crc == crc32(body, crc32(head[: _BATCH_HEADER.size], offset))
    return body if is_intact else b""
