"""Storage for the parts of a multi-part transaction that precede the start of the log.

A snapshot can be taken between two parts, and the recipient's log then starts there. The snapshot
therefore carries the earlier parts in a separate file (invariant "multi-part transactions").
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

SUFFIX: Final = "+parts"  # database names cannot contain a plus sign
_HEAD: Final = struct.Struct(">QI")  # the log index and length of a part


def parts_record(record: DatabaseRecord) -> DatabaseRecord:
    """Return the record under which a database's parts file is stored and sent like a database."""
    return DatabaseRecord(record.name + SUFFIX, record.creation_index, record.page_size)


class ReceivedParts:
    """A file with the transaction parts that arrived in a snapshot and are not in the local log."""

    def __init__(self, disk: Disk, path: str, page_size: int, sums: array[int] | None) -> None:
        """Index the parts in the file at ``path``. Raises CorruptFile or DiskFailed.

        ``checksums`` has one checksum per ``page_size`` bytes of the file. It is None if an older
        release received the file.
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
        """The log indexes of the parts in this file."""
        return list(self._places)

    def get(self, index: int) -> bytes | None:
        """Return the data of the entry at ``index``, or None if this file does not contain it."""
        place = self._places.get(index)
        return None if place is None else self._read(place[1], place[0])

    def _read(self, length: int, offset: int) -> bytes:
        skipped = offset % self._page_size
        whole_bytes = skipped + length + -(skipped + length) % self._page_size
        try:
            with closing(self._disk.open(self._path)) as file:
                pages = file.pread(whole_bytes, offset - skipped)
            self._sums.check(pages, offset - skipped, whole_bytes)
        except OSError as error:  # pragma: no cover - disk error
            raise DiskFailed(path=self._path, detail=str(error)) from error
        except DamagedPageError as error:
            raise CorruptFile(path=self._path, detail=str(error)) from error
        data = pages[skipped : skipped + length]
        if data and len(data) != length:  # pragma: no cover - defensive
            raise CorruptFile(path=self._path, detail=f"it ends within a part, at {offset}")
        return data


def part_at(index: int, received: ReceivedParts | None, storage: RaftStorage) -> bytes:
    """Return the entry data of an earlier part, from the snapshot's parts file or from the log."""
    found = None if received is None else received.get(index)
    return storage.entries(index, index + 1, 1)[0].data if found is None else found


def packed(index: int, data: bytes) -> bytes:
    """Serialize one part in the format that ``SnapshotPartsFile`` reads."""
    return _HEAD.pack(index, len(data)) + data
