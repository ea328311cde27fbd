"""The writer thread of a database, which translates the storage errors of all its jobs."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import apsw

from dqlite_py.lib.seams import GuardedWorker, Worker
from dqlite_py.replica.sqlite.connections import concerns_member, translate_error

T = TypeVar("T")


class WriterThread(GuardedWorker):
    """A ``Worker`` whose jobs raise DamagedPage or DiskFailed instead of SQLite's errors for the file at ``path``.

    Any call of SQLite may read the file, even a rollback. Only the translated error starts a repair.
    """

    def __init__(self, worker: Worker, path: str) -> None:
        super().__init__(worker)
        self._path = path

    def run_inline(self, job: Callable[[], T]) -> T:
        """Call ``job``, and handle its error."""
        try:
            return job()
        except apsw.Error as error:
            if concerns_member(error):
                raise translate_error(error, self._path) from error
            raise
