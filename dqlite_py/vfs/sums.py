"""A checksum for every page of a database file: SQLite's format has none.

Without them a changed bit is data. They are kept beside the file, not in it, so pages are the same
bytes on all members, whichever of them knows of checksums.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable
from typing import Final

import apsw

from dqlite_py.crc32 import crc32

UNKNOWN: Final = 0  # what no page sums up to


def page_sum(number: int, page: bytes | memoryview) -> int:
    """Return the CRC-32 of a page, from 1; a page in another's place has another one."""
    return crc32(page, number) or 1


class ImageSums:
    """Sums up a database file as it passes, from its first byte on."""

    def __init__(self, page_size: int) -> None:
        self.sums: array[int] = array("I")
        self._page_size = page_size
        self._crc = self._length = 0  # of the page that has begun

    def finish(self) -> array[int]:
        """Return all checksums, including one for an incomplete last page."""
        return self.sums + array("I", [self._crc or 1]) if self._length else self.sums

    def add(self, data: bytes) -> None:
        """Take the next bytes, however many."""
        view, at = memoryview(data), 0
        while at < len(view):
            piece = view[at : at + self._page_size - self._length]
            self._crc = crc32(piece, self._crc if self._length else len(self.sums) + 1)
            self._length += len(piece)
            at += len(piece)
            if self._length == self._page_size:
                self.sums.append(self._crc or 1)
                self._length = 0


class DamagedPageError(apsw.CorruptError):
    """A page of the file is not what was written there; ``number`` counts from 1."""

    extendedresult = apsw.SQLITE_CORRUPT

    def __init__(self, number: int) -> None:
        super().__init__(f"page {number} is not what was written there")
        self.number = number


class PageSums:
    """What each page of one database file sums up to, for all of its connections.

    A checkpoint writes pages while others read, but never one that anybody reads from the file just
    then, the first aside: SQLite sees to that. So this needs no lock. Whatever else changes sums
    runs on the thread that checkpoints.
    """

    def __init__(self, page_size: int, known: array[int] | None = None) -> None:
        """``known`` has the sum of each page from the first on, or ``UNKNOWN``."""
        self._page_size = page_size
        self.sums: array[int] = array("I") if known is None else known
        self._written = 0  # the page that is being written
        self._unreliable: set[int] = set()  # forgotten pages that have not been written since
        self._unsynced: list[int] = []  # pages written since the file was last synced
        self.unsaved: set[int] = set()  # pages whose sums have changed since somebody stored them

    def guard(self, file: apsw.VFSFile) -> None:
        """Check what is read through ``file``, and sum up what is written.

        SQLite reads the end of a long value past its cache, as much of a page as it needs. The
        beginning of the first page, which it looks at before anything else, is not checked.
        """
        read, page_size = file.xRead, self._page_size

        def checked_read(amount: int, offset: int) -> bytes:
            if amount == page_size:  # nearly every read, so this path is kept short
                data = read(amount, offset)
                number = offset // page_size + 1
                try:
                    if self.sums[number - 1] == crc32(data, number):
                        return data
                except IndexError:  # the page has no checksum
                    return data
                return self._once_more(read, number) if self.has(number) else data
            if amount < page_size <= offset:
                at = offset % page_size
                return checked_read(page_size, offset - at)[at : at + amount]
            data = read(amount, offset)
            self.check(data, offset, amount)
            return data

        for name, method in (("xRead", checked_read), *self._noting_changes(file)):
            setattr(file, name, method)

    def _noting_changes(self, file: apsw.VFSFile) -> list[tuple[str, Callable[..., None]]]:
        """Return the methods that change ``file``, by name; a failure forgets what is in doubt."""
        write, sync, truncate = file.xWrite, file.xSync, file.xTruncate
        page_size = self._page_size

        def summed_write(data: bytes, offset: int) -> None:
            number, rest = divmod(offset, page_size)
            if rest or len(data) != page_size:
                raise apsw.IOError(f"{len(data)} bytes written at {offset}: not a page")
            self._written = number + 1
            self.note(number + 1, page_sum(number + 1, data))
            self._unsynced.append(number + 1)
            try:
                write(data, offset)
            except apsw.Error:
                self._forget_unsynced()
                raise
            finally:
                self._written = 0

        def noted_sync(flags: int) -> None:
            try:
                sync(flags)
            except apsw.Error:
                self._forget_unsynced()
                raise
            self._unsynced.clear()

        def noted_truncate(size: int) -> None:
            self.cut(size // page_size)
            truncate(size)

        return [("xWrite", summed_write), ("xSync", noted_sync), ("xTruncate", noted_truncate)]

    def _forget_unsynced(self) -> None:
        self.forget(self._unsynced)
        self._unsynced.clear()

    def _once_more(self, read: Callable[[int, int], bytes], number: int) -> bytes:
        """Read a page that differed; raise DamagedPageError if it does again.

        Whoever opens a connection reads the first page before SQLite knows of a WAL, and then again
        as that has it. So a checkpoint may be writing it: then any bytes will do.
        """
        page_size, written = self._page_size, self._written  # before, for it may end meanwhile
        data = read(page_size, (number - 1) * page_size)
        if number not in (written, self._written):
            self.check(data, (number - 1) * page_size, page_size)
        return data

    def check(self, data: bytes, offset: int, length: int) -> None:
        """Verify ``data``, the result of reading ``length`` bytes from the page at ``offset`` on.

        Raises DamagedPageError for a page that differs from its checksum. That includes a page that
        a truncated file lacks, which SQLite would read as zeros.
        """
        view, page_size, first = memoryview(data), self._page_size, offset // self._page_size
        known = self.sums[first : first + length // page_size]  # others may cut them meanwhile
        for place, expected in enumerate(known):
            number, at = first + place + 1, place * page_size
            if expected not in (page_sum(number, view[at : at + page_size]), UNKNOWN):
                raise DamagedPageError(number)

    def note(self, number: int, found: int) -> None:
        """From now on page ``number`` has to sum up to ``found``."""
        sums = self.sums
        if number > len(sums):
            sums.frombytes(bytes((number - len(sums)) * sums.itemsize))
        sums[number - 1] = found
        self._unreliable.discard(number)
        self.unsaved.add(number)

    def has(self, number: int) -> bool:
        """Whether it is known what page ``number`` sums up to."""
        return number <= len(self.sums) and self.sums[number - 1] != UNKNOWN

    def know(self, page_count: int) -> bool:
        """Whether the sums of so many pages are known."""
        return len(self.sums) >= page_count and UNKNOWN not in self.sums

    def learn(self, first: int, data: bytes) -> None:
        """Compute the missing checksums of the file's pages from ``first`` on.

        Forgotten pages are skipped: after a failed sync their bytes may exist only in the page
        cache, and the older bytes that return later would be reported as damage.
        """
        view, page_size = memoryview(data), self._page_size
        for number, at in enumerate(range(0, len(data), page_size), first):
            if not self.has(number) and number not in self._unreliable:
                self.note(number, page_sum(number, view[at : at + page_size]))

    def cut(self, page_count: int) -> None:
        """The file ends behind so many pages, for now."""
        self.unsaved.update(range(page_count + 1, len(self.sums) + 1))
        del self.sums[page_count:]

    def forget(self, numbers: Iterable[int]) -> None:
        """The file may hold any bytes for these pages, after a checkpoint that did not end.

        They are in the WAL, so nobody reads them before the next one writes them again.
        """
        sums = self.sums
        for number in numbers:
            self._unreliable.add(number)
            if number <= len(sums):
                sums[number - 1] = UNKNOWN
                self.unsaved.add(number)
