"""Temporary files in the data directory, for one long job such as a restore."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from dqlite_py.errors import ServerStopped
from dqlite_py.replica.export import failure, keep_pace, require_room
from dqlite_py.seams import Disk, DiskFile, Worker

T = TypeVar("T")
_CHECKED_BYTES = 1 << 20  # a file grows by this much between two checks of the free space


class Scratch:
    """A directory of temporary files, and a worker thread for the job that uses them.

    The files never take the free space that is reserved for the log: a write fails with ENOSPC
    first. The owner calls ``close``. The next start deletes what a crash leaves behind.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        worker: Worker,
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        """``spawn`` runs the cleanup, which outlives the owner's call."""
        self._disk = disk
        self._directory = directory
        self._worker = worker
        self._spawn = spawn

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """(loop) Run ``job`` on the worker thread, after all earlier jobs."""
        return self._worker.run(job)

    def close(self) -> None:
        """(loop) Delete the files once the queued jobs have ended, and stop the worker."""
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
            raise failure(self._directory, error) from error

    def create(self, name: str) -> DiskFile:
        """(worker) Create an empty file and open it. Raises OSError."""
        self._disk.mkdir(self._directory)
        self._disk.open(f"{self._directory}/{name}", create=True).close()
        return self.open(name)

    def open(self, name: str) -> DiskFile:
        """(worker) Open an existing file. Raises OSError."""
        file = self._disk.open(f"{self._directory}/{name}")
        return _ScratchFile(file, lambda size: require_room(self._disk, self._directory, size))

    def exists(self, name: str) -> bool:
        """(worker) Return whether a file exists."""
        return self._disk.exists(f"{self._directory}/{name}")

    def remove(self, name: str) -> None:
        """(worker) Delete a file. Raises OSError."""
        self._disk.unlink(f"{self._directory}/{name}")


class _ScratchFile:
    """A file that checks the free space and syncs as it grows; see ``export.keep_pace``."""

    def __init__(self, file: DiskFile, require_space: Callable[[int], None]) -> None:
        self._file = file
        self._require_space = require_space
        self._allowed_bytes = file.size()
        self._written_bytes = 0

    def pwrite(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if end > self._allowed_bytes:
            self._require_space(end + _CHECKED_BYTES - self._allowed_bytes)
            self._allowed_bytes = end + _CHECKED_BYTES
        self._file.pwrite(data, offset)
        self._written_bytes += len(data)
        keep_pace(self._file, self._written_bytes, len(data))

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, offset)

    def fdatasync(self) -> None:
        self._file.fdatasync()

    def truncate(self, length: int) -> None:
        self._file.truncate(length)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()
