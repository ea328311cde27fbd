"""Storage for the first entries (parts) of a large transaction, when they precede the start of the local log.

A large transaction spans several log entries. A snapshot can be taken between two of them, and the
recipient's log then starts there. The snapshot therefore carries the earlier entries in a separate
file (invariant "multi-part transactions").
"""

from __future__ import annotations

import struct
from array import array
from contextlib import closing
from typing import Final

from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.lib.seams import Disk
from dqlite_py.replica.core.catalog import DatabaseRecord
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums

PARTS_FILE_SUFFIX: Final = "+parts"  # database names cannot contain a plus sign
_HEAD: Final = struct.Struct(">QI")  # the log index and length of a part


def partial_transaction_file_record(record: DatabaseRecord) -> DatabaseRecord:
    """Return a ``DatabaseRecord`` for the snapshot file that holds an incomplete transaction.

    A large transaction spans several log entries (parts). If a snapshot is taken between two of
    them, it carries the earlier ones in a separate file. This record lets the snapshot store and
    send that file as if it were another database.
    """
    return DatabaseRecord(record.name + PARTS_FILE_SUFFIX, record.creation_index, record.page_size)


class PartialTransactionFile:
    """A file with the first log entries (parts) of a large transaction that was incomplete in a received snapshot.

    These entries precede the snapshot's index, so they are not in the local log.
    """

    def __init__(self, disk: Disk, path: str, page_size: int, checksums: array[int] | None) -> None:
        """Scan the file at ``path`` for the positions of the log entries in it.

        Raises CorruptFile or DiskFailed.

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
        """The log indexes of the entries that this file contains."""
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
            raise CorruptFile(
                path=self._path, detail=f"the file is truncated at byte {offset}, inside a part of a transaction"
            )
        return data


def read_transaction_part(index: int, received: PartialTransactionFile | None, storage: RaftStorage) -> bytes:
    """Return the data of the log entry at ``index``, which is one part of a large transaction.

    ``received`` is the file with the parts that arrived in a snapshot, or None. Parts that are not
    in that file are read from the log.
    """
    data = None if received is None else received.get(index)
    return storage.entries(index, index + 1, 1)[0].data if data is None else data


def pack_transaction_part(index: int, data: bytes) -> bytes:
    """Serialize one log entry of an incomplete transaction, with its index, for ``PartialTransactionFile`` to read."""
    return _HEAD.pack(index, len(data)) + data
