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
from dqlite_py.replica.core.catalog import DatabaseRecord
from dqlite_py.seams import Disk
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums

PARTS_FILE_SUFFIX: Final = "+parts"  # database names cannot contain a plus sign
_HEAD: Final = struct.Struct(">QI")  # the log index and length of a part


def parts_file_record(record: DatabaseRecord) -> DatabaseRecord:
    """Return the record under which a database's parts file is stored and sent like a database."""
    return DatabaseRecord(record.name + PARTS_FILE_SUFFIX, record.creation_index, record.page_size)


class SnapshotPartsFile:
    """A file with the transaction parts that arrived in a snapshot and are not in the local log."""

    def __init__(self, disk: Disk, path: str, page_size: int, checksums: array[int] | None) -> None:
        """Index the parts in the file at ``path``. Raises CorruptFile or DiskFailed.

        ``checksums`` has one checksum per ``page_size`` bytes of the file. It is None if an older
        release received the file.
        """
        self._page_size = page_size
        self._checksums = PageChecksums(page_size, checksums)
        self._disk = disk
        self._path = path
        self._extents: dict[int, tuple[int, int]] = {}
        offset = 0
        while head := self._read(_HEAD.size, offset):
            index, length = _HEAD.unpack(head)
            self._extents[index] = offset + _HEAD.size, length
            offset += _HEAD.size + length

    @property
    def log_indexes(self) -> list[int]:
        """The log indexes of the parts in this file."""
        return list(self._extents)

    def get(self, index: int) -> bytes | None:
        """Return the data of the entry at ``index``, or None if this file does not contain it."""
        extent = self._extents.get(index)
        return None if extent is None else self._read(extent[1], extent[0])

    def _read(self, length: int, offset: int) -> bytes:
        skipped = offset % self._page_size
        aligned_bytes = skipped + length + -(skipped + length) % self._page_size
        try:
            with closing(self._disk.open(self._path)) as file:
                pages = file.pread(aligned_bytes, offset - skipped)
            self._checksums.verify(pages, offset - skipped, aligned_bytes)
        except OSError as error:  # pragma: no cover - disk error
            raise DiskFailed(path=self._path, detail=str(error)) from error
        except DamagedPageError as error:
            raise CorruptFile(path=self._path, detail=str(error)) from error
        data = pages[skipped : skipped + length]
        if data and len(data) != length:  # pragma: no cover - defensive
            raise CorruptFile(path=self._path, detail=f"it ends within a part, at {offset}")
        return data


def read_part(index: int, received: SnapshotPartsFile | None, storage: RaftStorage) -> bytes:
    """Return the entry data of an earlier part, from the snapshot's parts file or from the log."""
    data = None if received is None else received.get(index)
    return storage.entries(index, index + 1, 1)[0].data if data is None else data


def pack_part(index: int, data: bytes) -> bytes:
    """Serialize one part in the format that ``SnapshotPartsFile`` reads."""
    return _HEAD.pack(index, len(data)) + data
