"""Temporary files of uploads and backups, in the data directory."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import IO, Any, Final, TypeVar

from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS, available_temporary_bytes

T = TypeVar("T")

CHUNK_BYTES: Final = 256 << 10
MAX_THREADS: Final = 16  # of all requests together, so that a slow disk cannot exhaust the task limit
NO_SPACE_MESSAGE: Final = (
    "the server's data directory has too little free space for a temporary copy, and nothing was "
    "changed: free some space and retry"
)


class RequestTempFiles:
    """The temporary files of one HTTP request.

    The synchronous methods block on disk I/O. Pass them to ``run``, which calls them in a worker
    thread.
    """

    def __init__(self, directory: str, long_jobs: asyncio.Semaphore, threads: BoundedExecutor) -> None:
        self._directory = Path(directory)
        self._long_jobs = long_jobs
        self._cleanup = ExitStack()
        # Runs this request's jobs in order, and the cleanup after them.
        self.executor = BoundedExecutor(1, within=threads)
        self.is_closed = False  # tells a long job to stop

    async def run(self, job: Callable[..., T], *arguments: Any) -> T:
        """Run a job in a worker thread. Raises GrpcError if the disk is full."""
        try:
            return await self.executor.run(job, *arguments)
        except OSError as error:
            if error.errno in NO_SPACE_ERRNOS:
                raise GrpcError(Code.RESOURCE_EXHAUSTED, NO_SPACE_MESSAGE) from error
            raise

    async def run_slow_job_in_thread(self, job: Callable[..., T], *arguments: Any) -> T:
        """Run a slow job, such as vacuuming a copy of a database, in a worker thread.

        Only a few such jobs run at once on a server.
        """
        async with self._long_jobs:
            return await self.run(job, *arguments)

    def new_file(self) -> IO[bytes]:
        """Return an anonymous temporary file, which stays in memory while it is small."""
        self._directory.mkdir(exist_ok=True)
        file = tempfile.SpooledTemporaryFile(CHUNK_BYTES, buffering=0, dir=str(self._directory))  # noqa: SIM115
        return self._cleanup.enter_context(file)

    def new_path(self) -> str:
        """Return the path of a file that does not exist yet, in a directory of its own."""
        self._directory.mkdir(exist_ok=True)
        directory = tempfile.mkdtemp(prefix="http-", dir=self._directory)
        self._cleanup.callback(shutil.rmtree, directory)
        return f"{directory}/database"

    def open(self, path: str, mode: str) -> IO[Any]:
        """Open a file, which is closed automatically when the request ends."""
        return self._cleanup.enter_context(Path(path).open(mode))

    def on_close(self, close: Callable[[], object]) -> None:
        """Call ``close`` when the request ends, before the files created so far are removed."""
        self._cleanup.callback(close)

    def append(self, file: IO[bytes], data: bytes) -> None:
        """Append data to a temporary file.

        Raises GrpcError if that would use disk space that is reserved for the Raft log.
        """
        if file.tell() + len(data) > CHUNK_BYTES:
            self.require_space(len(data))
        rest = memoryview(data)
        while rest:
            rest = rest[file.write(rest) :]
        file.flush()

    def require_space(self, size_bytes: int) -> int:
        """Return the number of bytes that are free for temporary files; raise GrpcError if that is
        less than ``size_bytes``.
        """
        usable_bytes = available_temporary_bytes(OsDisk(), str(self._directory))
        if usable_bytes < size_bytes:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, NO_SPACE_MESSAGE)
        return usable_bytes

    async def close(self) -> None:
        """Wait for any job that is still running in the worker thread, then remove the request's
        temporary files.
        """
        self.is_closed = True
        await self.executor.run(self._cleanup.close)


class TempFileDirectory:
    """Hands out temporary files in a directory that the server empties when it starts."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._long_jobs = asyncio.Semaphore(2)
        self._threads = BoundedExecutor(MAX_THREADS, for_tenants=True)

    @asynccontextmanager
    async def for_request(self) -> AsyncIterator[RequestTempFiles]:
        """Provide the temporary files of one request as a context manager, which removes them on
        exit.
        """
        scratch = RequestTempFiles(self._directory, self._long_jobs, self._threads)
        try:
            yield scratch
        finally:
            await scratch.close()
