"""Temporary files that hold the WAL pages of large transactions until a checkpoint."""

from __future__ import annotations

from array import array

from dqlite_py.errors import DiskFailed, classify_disk_error
from dqlite_py.lib.crc32 import crc32
from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES, SEEK_BYTES
from dqlite_py.lib.seams import Disk, DiskFile

CHUNK_FILE_BYTES = 64 << 20  # a multiple of every page size


class WalOverflow:
    """On-disk storage for WAL page images that should not stay in memory. It is not durable.

    The pages are spread over several files, so that the space of the oldest can be freed while
    newer pages are still needed, as they always are under constant load. The files are unlinked
    while in use, so the operating system removes them after a crash.

    They are nevertheless synced periodically, because the Raft log's fsync may have to wait for all
    unwritten data, about a second per gigabyte.

    Each page has a checksum in memory. Without it, a checkpoint could copy a page that was damaged
    here, or lost by a failed sync, into the database file and give it a valid checksum.
    """

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._files: dict[int, DiskFile] = {}
        self._checksums: dict[int, array[int]] = {}  # of the pages in each file
        self._unsynced_bytes = self._next_offset = 0

    def write(self, data: bytes, offset: int, page_size: int) -> None:
        """Write whole pages at ``offset``. Raises OSError."""
        self._unsynced_bytes += SEEK_BYTES * (offset != self._next_offset)
        self._next_offset = offset + len(data)
        while data:
            number, at = divmod(offset, CHUNK_FILE_BYTES)
            chunk, data = data[: CHUNK_FILE_BYTES - at], data[CHUNK_FILE_BYTES - at :]
            file = self._files.get(number) or self._create_file(number, page_size)
            file.pwrite(chunk, at)
            checksums, view = self._checksums[number], memoryview(chunk)
            for start in range(0, len(chunk), page_size):
                checksums[(at + start) // page_size] = crc32(view[start : start + page_size])
            offset += len(chunk)
            self._unsynced_bytes += len(chunk)
            if self._unsynced_bytes >= FLUSH_STEP_BYTES or data:
                self._unsynced_bytes = 0
                file.fdatasync()

    def _create_file(self, number: int, page_size: int) -> DiskFile:
        if self._disk.exists(self._path):  # left by a crash between the open and the unlink below
            self._disk.unlink(self._path)
        self._checksums[number] = array("I", [0]) * (CHUNK_FILE_BYTES // page_size)
        file = self._disk.open(self._path, create=True)
        try:
            self._disk.unlink(self._path)
        except OSError:
            file.close()
            raise
        self._files[number] = file
        return file

    def read(self, length: int, offset: int) -> bytes:
        """Return one page that was written earlier. Raises DiskFailed, also if it is damaged."""
        number, at = divmod(offset, CHUNK_FILE_BYTES)
        file, checksums = self._files.get(number), self._checksums.get(number)
        try:
            data = b"" if file is None else file.pread(length, at)
        except OSError as error:
            raise self.translate_error(error) from error
        if len(data) != length or checksums is None:
            raise DiskFailed(path=self._path, detail=f"read only {len(data)} of {length} bytes at offset {offset}")
        if crc32(data) != checksums[at // length]:
            raise DiskFailed(path=self._path, detail=f"the page at {offset} has a wrong checksum")
        return data

    def translate_error(self, error: OSError) -> DiskFailed:
        """Return the DiskFailed or DiskFull error for an OSError on the overflow files."""
        return classify_disk_error(self._path, error)

    def clear(self, offset: int | None = None) -> None:
        """Free all overflow files, or only those that end before ``offset``."""
        for number in list(self._files):
            if offset is None or number < offset // CHUNK_FILE_BYTES:
                self._files.pop(number).close()
                del self._checksums[number]
