"""A temporary file for the old pages that a read snapshot retains."""

from __future__ import annotations

import weakref
from typing import Final

from dqlite_py.errors import SnapshotLost
from dqlite_py.lib.crc32 import crc32
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed, TemporaryFiles

_CHECKSUM_BYTES: Final = 4


class SpilledPages:
    """An append-only file of pages with checksums. One thread appends, and any thread may read.

    The file is closed with the last reference to this object, so it is never closed during a read.
    """

    def __init__(self, temporary: TemporaryFiles, page_size: int) -> None:
        """Create the file. Raises TemporaryFileFailed."""
        self._file = temporary.create_long_lived()
        self._record_bytes, self.size_bytes = _CHECKSUM_BYTES + page_size, 0
        weakref.finalize(self, self._file.xClose)

    def append(self, image: bytes) -> int:
        """Store a page, and return its offset. Raises TemporaryFileFailed."""
        offset = self.size_bytes
        self._file.xWrite(_checksum(image) + image, offset)
        self.size_bytes += self._record_bytes
        return offset

    def read(self, offset: int) -> bytes:
        """Return the page at ``offset``. Raises SnapshotLost if it is unreadable or damaged."""
        try:
            record = self._file.xRead(self._record_bytes, offset)
        except TemporaryFileFailed as error:
            raise SnapshotLost from error
        image = record[_CHECKSUM_BYTES:]
        if len(record) != self._record_bytes or not record.startswith(_checksum(image)):
            raise SnapshotLost
        return image


def _checksum(image: bytes) -> bytes:
    return crc32(image).to_bytes(_CHECKSUM_BYTES, "big")
