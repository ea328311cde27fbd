"""Temporary files in the data directory, for one long job such as a restore."""

from __future__ import annotations

import asyncio
import errno
from array import array
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from dqlite_py.errors import ServerStopped, classify_disk_error
from dqlite_py.lib.crc32 import crc32
from dqlite_py.lib.seams import Disk, DiskFile, Worker
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS, require_temporary_space
from dqlite_py.replica.storage.file_copy import sync_periodically

T = TypeVar("T")
_BLOCK_BYTES = 4096
_CHECKED_BYTES = 1 << 20  # a file grows by this much between two checks of the free space


class ScratchDirectory:
    """A directory of temporary files, and a worker thread for the job that uses them.

    A write fails with ENOSPC rather than use the free space that is reserved for the log. Reads are
    checksummed, and fail with EIO if the data is damaged. A file must not be open twice at the same
    time. The owner calls ``close``. After a crash, the next start deletes the files.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        worker: Worker,
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        wait_for_job: Callable[[asyncio.Future[Any]], Awaitable[Any]],
    ) -> None:
        """Set up a scratch directory.

        ``spawn`` starts the background task that awaits the deletion after ``close``. ``wait_for_job``
        awaits each job, and may give up on it by raising an error.
        """
        self._disk = disk
        self._directory = directory
        self._worker = worker
        self._spawn = spawn
        self._wait_for_job = wait_for_job
        self._checksums: dict[str, array[int]] = {}  # by file name

    def run(self, job: Callable[[], T]) -> Awaitable[T]:
        """(on the event loop) Run ``job`` on the worker thread, after all earlier jobs."""
        return self._wait_for_job(self._worker.run(job))

    def close(self) -> None:
        """(on the event loop) Delete the files once the queued jobs have ended, and stop the worker."""
        try:
            removed = self._worker.run(self._remove_all)
        except ServerStopped:
            return  # the next start deletes them
        self._worker.close()

        async def wait() -> None:
            await removed

        self._spawn(wait())

    def _remove_all(self) -> None:
        try:
            self._disk.rmtree(self._directory)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:  # otherwise the next start deletes them
                raise classify_disk_error(self._directory, error) from error

    def create(self, name: str) -> DiskFile:
        """(on a worker thread) Create an empty file and open it. Raises OSError."""
        self._disk.mkdir(self._directory)
        self._disk.open(f"{self._directory}/{name}", create=True).close()
        self._checksums[name] = array("I")
        return self.open(name)

    def open(self, name: str) -> DiskFile:
        """(on a worker thread) Open an existing file. Raises OSError."""
        file = self._disk.open(f"{self._directory}/{name}")
        require_space = partial(require_temporary_space, self._disk, self._directory)
        return _ScratchFile(file, self._checksums[name], require_space)

    def exists(self, name: str) -> bool:
        """(on a worker thread) Return whether a file exists."""
        return self._disk.exists(f"{self._directory}/{name}")

    def remove(self, name: str) -> None:
        """(on a worker thread) Delete a file. Raises OSError."""
        self._disk.unlink(f"{self._directory}/{name}")
        del self._checksums[name]


class _ScratchFile:
    """A temporary file that verifies a checksum for each block read, and checks free space and syncs as it grows."""

    def __init__(self, file: DiskFile, checksums: array[int], require_space: Callable[[int], None]) -> None:
        self._file = file
        self._checksums = checksums
        self._require_space = require_space
        self._size_bytes = self._allowed_bytes = file.size()
        self._written_bytes = 0

    def pread(self, length: int, offset: int) -> bytes:
        start = offset - offset % _BLOCK_BYTES
        end = min(self._size_bytes, offset + length + -(offset + length) % _BLOCK_BYTES)
        if start >= end:
            return b""
        data = self._file.pread(end - start, start)
        if _checksums_of(data) != self._checksums[start // _BLOCK_BYTES : -(-end // _BLOCK_BYTES)]:
            raise OSError(errno.EIO, "a temporary file does not match its checksums")
        return data[offset - start : offset - start + length]

    def pwrite(self, data: bytes, offset: int) -> None:
        if offset > self._size_bytes:
            self.truncate(offset)
        end, head_bytes = offset + len(data), offset % _BLOCK_BYTES
        if end > self._allowed_bytes:
            self._require_space(end + _CHECKED_BYTES - self._allowed_bytes)
            self._allowed_bytes = end + _CHECKED_BYTES
        head = self.pread(head_bytes, offset - head_bytes)
        checksums = _checksums_of(head + data + self.pread(-end % _BLOCK_BYTES, end))
        self._file.pwrite(data, offset)
        first = offset // _BLOCK_BYTES
        self._checksums[first : first + len(checksums)] = checksums
        self._size_bytes = max(self._size_bytes, end)
        self._written_bytes += len(data)
        sync_periodically(self._file, self._written_bytes, len(data))

    def truncate(self, length: int) -> None:
        while self._size_bytes < length:
            self.pwrite(bytes(min(_CHECKED_BYTES, length - self._size_bytes)), self._size_bytes)
        tail_bytes = length % _BLOCK_BYTES
        tail = self.pread(tail_bytes, length - tail_bytes)
        self._file.truncate(length)
        self._checksums[length // _BLOCK_BYTES :] = _checksums_of(tail)
        self._size_bytes = length

    def fdatasync(self) -> None:
        self._file.fdatasync()

    def size(self) -> int:
        return self._size_bytes

    def close(self) -> None:
        self._file.close()


def _checksums_of(data: bytes) -> array[int]:
    view = memoryview(data)
    offsets = range(0, len(data), _BLOCK_BYTES)
    return array("I", [crc32(view[offset : offset + _BLOCK_BYTES]) for offset in offsets])
