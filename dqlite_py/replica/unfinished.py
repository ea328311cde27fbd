"""Parts of a transaction whose last part has not come, where the log does not have them (rule 24).

A snapshot may stand between the parts, and the log of who gets it begins there.
"""

from __future__ import annotations

import struct
from array import array
from contextlib import closing
from typing import Final

from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.replica.catalog import DatabaseRecord
from dqlite_py.seams import Disk
from dqlite_py.vfs.sums import DamagedPageError, PageSums

SUFFIX: Final = "+parts"  # no database's name has a plus in it
_HEAD: Final = struct.Struct(">QI")  # index in the log, length


def parts_record(record: DatabaseRecord) -> DatabaseRecord:
    """Return what the file is called that has parts for a database: it travels like one."""
    return DatabaseRecord(record.name + SUFFIX, record.creation_index, record.page_size)


class ReceivedParts:
    """Parts that came with a snapshot, because the log begins behind them."""

    def __init__(self, disk: Disk, path: str, page_size: int, sums: array[int] | None) -> None:
        """Find them in the file at ``path``. Raises CorruptFile or DiskFailed.

        ``sums`` has a checksum for every ``page_size`` bytes of the file, unless an earlier release
        received it.
        """
        self._page_size = page_size
        self._sums = PageSums(page_size, sums)
        self._disk = disk
        self._path = path
        self._places: dict[int, tuple[int, int]] = {}
        offset = 0
        while head := self._read(_HEAD.size, offset):
            index, length = _HEAD.unpack(head)
            self._places[index] = offset + _HEAD.size, length
            offset += _HEAD.size + length

    @property
    def indexes(self) -> list[int]:
        """Where they were in the log."""
        return list(self._places)

    def get(self, index: int) -> bytes | None:
        """Return the data of the entry at ``index`` if it is here."""
        place = self._places.get(index)
        return None if place is None else self._read(place[1], place[0])

    def _read(self, length: int, offset: int) -> bytes:
        skipped = offset % self._page_size
        whole_bytes = skipped + length + -(skipped + length) % self._page_size
        try:
            with closing(self._disk.open(self._path)) as file:
                pages = file.pread(whole_bytes, offset - skipped)
            self._sums.check(pages, offset - skipped, whole_bytes)
        except OSError as error:
            raise DiskFailed(path=self._path, detail=str(error)) from error
        except DamagedPageError as error:
            raise CorruptFile(path=self._path, detail=str(error)) from error
        data = pages[skipped : skipped + length]
        if data and len(data) != length:
            raise CorruptFile(path=self._path, detail=f"it ends within a part, at {offset}")
        return data


def part_at(index: int, received: ReceivedParts | None, storage: RaftStorage) -> bytes:
    """Return the data of a part that came before, from the log or with a snapshot."""
    found = None if received is None else received.get(index)
    return storage.entries(index, index + 1, 1)[0].data if found is None else found


def packed(index: int, data: bytes) -> bytes:
    """Return a part as ``ReceivedParts`` reads it."""
    return _HEAD.pack(index, len(data)) + data
