"""Checksums for the pages of a database file, which SQLite's format lacks.

Without them, a flipped bit would be read as valid data. The checksums are stored outside the
database file, so pages are byte-identical on all members, including versions without checksums.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable
from typing import Final

import apsw

from dqlite_py.lib.crc32 import crc32

UNKNOWN_CHECKSUM: Final = 0  # never the checksum of a page


def page_checksum(number: int, page: bytes | memoryview) -> int:
    """Return the nonzero CRC-32 of a page, seeded with its number to detect misplaced pages."""
    return crc32(page, number) or 1


class StreamingChecksums:
    """Computes the page checksums of a database file from a stream of its bytes."""

    def __init__(self, page_size: int) -> None:
        self.checksums: array[int] = array("I")
        self._page_size = page_size
        self._crc = self._length = 0  # of the current, incomplete page

    def finish(self) -> array[int]:
        """Return all checksums, including one for an incomplete last page."""
        return self.checksums + array("I", [self._crc or 1]) if self._length else self.checksums

    def update(self, data: bytes) -> None:
        """Process the next bytes of the file, which need not end at a page boundary."""
        view, at = memoryview(data), 0
        while at < len(view):
            chunk = view[at : at + self._page_size - self._length]
            self._crc = crc32(chunk, self._crc if self._length else len(self.checksums) + 1)
            self._length += len(chunk)
            at += len(chunk)
            if self._length == self._page_size:
                self.checksums.append(self._crc or 1)
                self._length = 0


class DamagedPageError(apsw.CorruptError):
    """A page of the database file does not match its checksum. Pages count from 1."""

    extendedresult = apsw.SQLITE_CORRUPT

    def __init__(self, number: int) -> None:
        super().__init__(f"page {number} does not match its checksum")
        self.page_number = number


class PageChecksums:
    """The checksum of each page of one database file, shared by all of its connections.

    No lock is needed. A checkpoint writes pages while other threads read, but SQLite's locking
    ensures that it never writes a page that is being read from the file, except the first. All
    other changes to the checksums also happen on the checkpoint thread.
    """

    def __init__(self, page_size: int, known: array[int] | None = None) -> None:
        """Start with the checksums ``known``, or with none.

        ``known`` has an item for each page from the first on: its checksum, or UNKNOWN_CHECKSUM.
        """
        self._page_size = page_size
        self.checksums: array[int] = array("I") if known is None else known
        self._page_being_written = 0  # the first page of the running write, or 0
        self._unreliable: set[int] = set()  # invalidated pages that have not been written since
        self._unsynced: list[int] = []  # pages written since the file was last synced
        # Pages whose checksums changed since they were last stored.
        self.unsaved_pages: set[int] = set()

    def attach_to_file(self, file: apsw.VFSFile) -> None:
        """Wrap the methods of ``file`` to verify the pages read and checksum the pages written.

        SQLite reads the end of a long value without its page cache, so a read may cover part of a
        page. A partial read of the first page, which SQLite does first to get the header, is not
        verified.
        """
        read, page_size = file.xRead, self._page_size

        def checked_read(amount: int, offset: int) -> bytes:
            if amount == page_size:  # nearly every read, so this path is kept short
                data = read(amount, offset)
                number = offset // page_size + 1
                try:
                    if self.checksums[number - 1] == crc32(data, number):
                        return data
                except IndexError:  # the page has no checksum
                    return data
                return self._reread(read, number) if self.has_checksum(number) else data
            if amount < page_size <= offset:
                at = offset % page_size
                return checked_read(page_size, offset - at)[at : at + amount]
            data = read(amount, offset)
            self.verify(data, offset, amount)
            return data

        for name, method in (("xRead", checked_read), *self._tracking_methods(file)):
            setattr(file, name, method)

    def _tracking_methods(self, file: apsw.VFSFile) -> list[tuple[str, Callable[..., None]]]:
        """Return wrapped write, sync and truncate methods for ``file`` that update the checksums.

        After a failed write or sync, the checksums of all unsynced pages are invalidated.
        """
        write, sync, truncate = file.xWrite, file.xSync, file.xTruncate
        page_size = self._page_size

        def summed_write(data: bytes, offset: int) -> None:
            if offset % page_size or len(data) % page_size:  # pragma: no cover - defensive
                raise apsw.IOError(f"a write of {len(data)} bytes at offset {offset} has a partial page")
            number = self._page_being_written = offset // page_size + 1
            for at in range(0, len(data), page_size):
                self.set_checksum(number, page_checksum(number, memoryview(data)[at : at + page_size]))
                self._unsynced.append(number)
                number += 1
            try:
                write(data, offset)
            except apsw.Error:
                self._forget_unsynced()
                raise
            finally:
                self._page_being_written = 0

        def noted_sync(flags: int) -> None:
            try:
                sync(flags)
            except apsw.Error:
                self._forget_unsynced()
                raise
            self._unsynced.clear()

        def noted_truncate(size: int) -> None:
            self.truncate(size // page_size)
            truncate(size)

        return [("xWrite", summed_write), ("xSync", noted_sync), ("xTruncate", noted_truncate)]

    def _forget_unsynced(self) -> None:
        self.invalidate(self._unsynced)
        self._unsynced.clear()

    def _reread(self, read: Callable[[int, int], bytes], number: int) -> bytes:
        """Read a page again after a checksum mismatch. Raises DamagedPageError if it still differs.

        If a checkpoint is writing the page at that moment, any content is accepted. That happens
        only when a new connection reads the first page before opening the WAL. It is harmless,
        because SQLite then reads the page again through the WAL.
        """
        # Sampled first: the write may end during the read.
        page_size, written = self._page_size, self._page_being_written
        data = read(page_size, (number - 1) * page_size)
        if number not in (written, self._page_being_written):
            self.verify(data, (number - 1) * page_size, page_size)
        return data

    def verify(self, data: bytes, offset: int, length: int) -> None:
        """Verify the page checksums of ``data``, which was read from the file at ``offset``.

        ``length`` is the number of bytes that were requested. Raises DamagedPageError for a page
        that differs from its checksum. That includes a page that a truncated file lacks, which
        SQLite would read as zeros.
        """
        view, page_size, first = memoryview(data), self._page_size, offset // self._page_size
        # A copy, because another thread may truncate them.
        known = self.checksums[first : first + length // page_size]
        for place, expected in enumerate(known):
            number, at = first + place + 1, place * page_size
            if expected not in (page_checksum(number, view[at : at + page_size]), UNKNOWN_CHECKSUM):
                raise DamagedPageError(number)

    def set_checksum(self, number: int, checksum: int) -> None:
        """Set the expected checksum of page ``number``."""
        checksums = self.checksums
        if number > len(checksums):
            checksums.frombytes(bytes((number - len(checksums)) * checksums.itemsize))
        checksums[number - 1] = checksum
        self._unreliable.discard(number)
        self.unsaved_pages.add(number)

    def has_checksum(self, number: int) -> bool:
        """Return whether the checksum of page ``number`` is known."""
        return number <= len(self.checksums) and self.checksums[number - 1] != UNKNOWN_CHECKSUM

    def covers_pages(self, page_count: int) -> bool:
        """Return whether the checksums cover at least ``page_count`` pages, with none unknown."""
        return len(self.checksums) >= page_count and UNKNOWN_CHECKSUM not in self.checksums

    def compute_missing(self, first: int, data: bytes) -> None:
        """Compute the missing checksums for ``data``, the file's pages from ``first`` on.

        Pages from an incomplete checkpoint are skipped. After a failed sync, their new bytes may
        exist only in the page cache. If the older bytes on disk reappeared later, they would be
        reported as damage.
        """
        view, page_size = memoryview(data), self._page_size
        for number, at in enumerate(range(0, len(data), page_size), first):
            if not self.has_checksum(number) and number not in self._unreliable:
                self.set_checksum(number, page_checksum(number, view[at : at + page_size]))

    def truncate(self, page_count: int) -> None:
        """Drop the checksums beyond ``page_count`` pages, because the file is being truncated."""
        self.unsaved_pages.update(range(page_count + 1, len(self.checksums) + 1))
        del self.checksums[page_count:]

    def invalidate(self, numbers: Iterable[int]) -> None:
        """Mark the checksums of these pages as unknown, after an incomplete checkpoint.

        The file may have any bytes for them. They are in the WAL, so they are not read from the
        file before the next checkpoint writes them again.
        """
        checksums = self.checksums
        for number in numbers:
            self._unreliable.add(number)
            if number <= len(checksums):
                checksums[number - 1] = UNKNOWN_CHECKSUM
                self.unsaved_pages.add(number)

    def reject_unknown(self, page_count: int) -> None:
        """Make the pages without a checksum fail verification, except the first, because the file is losing them.

        SQLite would read them as zeros. Do not store the checksums afterwards.
        """
        for number in range(2, page_count + 1):
            if not self.has_checksum(number):
                self.set_checksum(number, page_checksum(number, b"discarded"))
