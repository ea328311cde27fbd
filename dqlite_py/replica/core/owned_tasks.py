"""The replica's background tasks and workers, and how their failures stop the replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from dqlite_py.errors import CorruptFile, DiskFailed, DiskFull, Fatal, classify_disk_error
from dqlite_py.lib.seams import GuardedWorker, Worker


class OwnedTasks:
    """Spawns background tasks in the replica's TaskGroup, and records the first error that stops the replica."""

    def __init__(self) -> None:
        self._group: asyncio.TaskGroup | None = None
        self._failed: asyncio.Future[None] | None = None
        self._error: BaseException | None = None
        # See ``FileRepairer.try_repair``.
        self.try_repair: Callable[[CorruptFile], bool] = lambda _: False

    def bind_task_group(self, group: asyncio.TaskGroup) -> None:
        """Spawn all future tasks in ``group``."""
        self._group = group
        self._failed = asyncio.get_running_loop().create_future()
        if self._error is not None:
            self._failed.set_exception(self._error)

    def unbind_task_group(self) -> None:
        """Detach from the TaskGroup, which has ended. Coroutines spawned later do not run."""
        self._group = None

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` as a task, unless the replica is stopping. Its failure stops the replica."""
        if self._group is None:
            work.close()
            return
        try:
            self._group.create_task(work)
        except RuntimeError:  # the group is shutting down
            work.close()

    def fail(self, error: BaseException) -> None:
        """Stop the replica because of ``error``. Only the first error is recorded.

        A damaged database file starts a repair instead, if one is possible.
        """
        if self._error is None and not (isinstance(error, CorruptFile) and self.try_repair(error)):
            self.abort(error)

    def abort(self, error: BaseException) -> None:
        """Stop the replica because of ``error``, without attempting a repair."""
        if self._error is not None:
            return
        self._error = error
        if self._failed is not None and not self._failed.done():
            self._failed.set_exception(error)

    @contextmanager
    def stop_on_fatal(self) -> Iterator[None]:
        """Stop the replica if a Fatal error propagates out of the block, and re-raise the error."""
        try:
            yield
        except Fatal as error:
            self.fail(error)
            raise

    async def wait_for_failure(self) -> None:
        """Wait until the replica fails, and raise the error that stopped it."""
        assert self._failed is not None
        await self._failed


T = TypeVar("T")


class FileWorker(GuardedWorker):
    """A ``Worker`` whose jobs raise DiskFailed instead of ``OSError``.

    After a disk error the state of written data is uncertain, so the caller must not continue.
    DiskFailed is a Fatal error and stops the replica. Only its subclass DiskFull may be caught.
    """

    def __init__(self, worker: Worker, directory: str) -> None:
        """Wrap ``worker``.

        Errors name ``directory`` as their path if the operating system reports no file name.
        """
        super().__init__(worker)
        self._directory = directory

    def run_inline(self, job: Callable[[], T]) -> T:
        """Call ``job``, and handle its error."""
        try:
            return job()
        except OSError as error:
            raise classify_disk_error(str(error.filename or self._directory), error) from error


class FailStopWorker(GuardedWorker):
    """A worker thread that runs no further disk job once one has raised DiskFailed.

    If the caller of a job is cancelled, the job still runs, and its error may go unnoticed. A later
    job must not build on what the failed one wrote: after a failed fsync, the next fsync succeeds
    without writing the lost pages. Later jobs therefore raise the first error, which stops the
    replica.

    DiskFull is exempt, because after that error the next job writes the same data again.
    """

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._failure: DiskFailed | None = None

    def run_inline(self, job: Callable[[], T]) -> T:
        """Call ``job``, and handle its error."""
        if self._failure is not None:
            raise self._failure
        try:
            return job()
        except DiskFailed as error:
            if not isinstance(error, DiskFull):
                self._failure = error
            raise
