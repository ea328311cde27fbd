"""A temporary file for a query result that is too large to hold in memory."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from typing import Any

from dqlite_py.errors import CorruptFile, DiskFull, ReadInterrupted
from dqlite_py.lib.crc32 import crc32
from dqlite_py.lib.seams import Disk, Worker
from dqlite_py.replica.core.free_space import require_temporary_space
from dqlite_py.replica.storage.file_copy import copy_error_from


class ResultSpool:
    """A temporary file for a query result that is too large for memory. The owner closes it.

    Writing the rows to a file lets the read transaction end as soon as SQLite has produced them,
    however slow the client is, so the read does not pin pages in the WAL. The file is created by
    the first write. It is reopened for each chunk, because a query may outlive its client and must
    not write to a descriptor that has been reused.
    """

    def __init__(
        self, disk: Disk, path: str, files: Worker, spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        """Set up a temporary result file at ``path``, without creating it yet.

        ``files`` is the worker thread that reads and deletes the file. ``spawn`` starts the task
        that deletes it.
        """
        self._disk = disk
        self._path = path
        self._files = files
        self._spawn = spawn
        self._size_bytes = 0
        self._checksums: dict[int, int] = {}  # of the chunks, by offset
        self._exists = self._closed = False

    # --- writing, on the reader thread ------------------------------------------------------------
    def discard_chunks(self) -> None:
        """(on a reader thread) Discard the chunks written so far, because the query is being retried."""
        self._size_bytes = 0
        self._checksums.clear()

    def append(self, data: bytes) -> None:
        """(on a reader thread) Append a chunk.

        Raises CopyRefused if the disk lacks space, and ReadInterrupted if the spool is closed.
        """
        try:
            directory = self._path.rpartition("/")[0]
            if not self._exists:
                self._disk.mkdir(directory)
            require_temporary_space(self._disk, directory, len(data))
            with closing(self._disk.open(self._path, create=not self._exists)) as file:
                self._exists = True
                if self._closed:  # ``close`` may have run before there was a file to delete
                    self._unlink()
                    raise ReadInterrupted
                file.pwrite(data, self._size_bytes)
        except OSError as error:  # pragma: no cover - disk error
            if self._closed:
                raise ReadInterrupted from error
            raise copy_error_from(self._path, error) from error
        self._checksums[self._size_bytes] = crc32(data)
        self._size_bytes += len(data)

    # --- reading, on the event loop ---------------------------------------------------------------
    async def read(self, offset: int, length: int) -> bytes:
        """(on the event loop) Return a chunk that was appended. Raises CorruptFile if it is damaged."""
        expected = self._checksums[offset]

        def job() -> tuple[bytes, int]:
            with closing(self._disk.open(self._path)) as file:
                data = file.pread(length, offset)
            return data, crc32(data)

        data, checksum = await self._files.run(job)
        if len(data) != length:  # pragma: no cover - defensive
            raise CorruptFile(path=self._path, detail=f"the spooled result is truncated before byte {offset + length}")
        if checksum != expected:
            raise CorruptFile(path=self._path, detail=f"the rows at byte {offset} do not match their checksum")
        return data

    def close(self) -> None:
        """(on the event loop) Delete the file in the background."""
        self._closed = True
        if self._exists:
            self._spawn(self._remove())

    async def _remove(self) -> None:
        with suppress(DiskFull):  # the next start deletes it
            await self._files.run(self._unlink)

    def _unlink(self) -> None:
        with suppress(FileNotFoundError):  # ``append`` and ``close`` can both delete the file
            self._disk.unlink(self._path)
