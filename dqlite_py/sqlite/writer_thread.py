"""The writer thread of a database, which translates the storage errors of all its jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import apsw

from dqlite_py.seams import Worker
from dqlite_py.sqlite.connections import concerns_member, translate_error

T = TypeVar("T")


class WriterThread:
    """A ``Worker`` whose jobs raise DamagedPage or DiskFailed instead of SQLite's errors for the file at ``path``.

    Any call of SQLite may read the file, even a rollback. Only the translated error starts a repair.
    """

    def __init__(self, worker: Worker, path: str) -> None:
        self._worker = worker
        self._path = path

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job``, and return a future for its result."""
        return self._worker.run(partial(self._run, job))

    def run_inline_if_idle(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Run ``job`` on the calling thread if the worker is idle, or else queue it."""
        return self._worker.run_inline_if_idle(partial(self._run, job))

    def _run(self, job: Callable[[], T]) -> T:
        try:
            return job()
        except apsw.Error as error:
            if concerns_member(error):
                raise translate_error(error, self._path) from error
            raise

    def close(self) -> None:
        """Refuse further jobs; see ``Worker.close``."""
        self._worker.close()
