"""The counted handles of one database, which keep it open while a thread uses it (invariant "one owner")."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any, Final, TypeVar

from dqlite_py.errors import ReadInterrupted, ServerStopped
from dqlite_py.lib.seams import Worker

T = TypeVar("T")
_INTERRUPT_INTERVAL_S: Final = 0.002  # SQLite ignores an interrupt before a statement's first step


class Phase(Enum):
    """The stage of a database's life. Only the event loop changes it."""

    REPLAYING = auto()  # jobs may use the file, but no SQL runs
    OPEN = auto()
    CLOSING_IDLE = auto()  # only foreign threads see it: the event loop is closing the idle connections
    CLOSED = auto()  # handles are refused for good; the holders may still be running


OPEN: Final = Phase.OPEN  # for the fast paths, because looking up a member is slow


class DatabaseHandles:
    """Counts the jobs and the foreign threads that use one database."""

    def __init__(self) -> None:
        self.phase = Phase.REPLAYING
        self._job_count = 0
        # A foreign thread adds a token and then reads ``phase``. The event loop sets ``phase`` and
        # then reads this set, so one of the two sees the other.
        self.callers: set[object] = set()

    @property
    def is_held(self) -> bool:
        """Whether a job or a foreign thread has a handle."""
        return bool(self._job_count or self.callers)

    def run(self, worker: Worker, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job`` on ``worker``, with a handle that lasts until the job has ended or is abandoned.

        Raises ReadInterrupted once the closing of the database has begun.
        """
        if self.phase is Phase.CLOSED:
            raise ReadInterrupted
        future = worker.run(job)
        self._job_count += 1
        future.add_done_callback(partial(self._release, worker))
        return future

    def _release(self, worker: Worker, future: asyncio.Future[Any]) -> None:
        if future.cancelled():  # the job still runs, so the handle passes to an empty job behind it
            with suppress(ServerStopped):
                worker.run(bool).add_done_callback(partial(self._release, worker))
                return
        else:
            future.exception()  # this retrieves the error, because its waiter may have been cancelled
        self._job_count -= 1

    async def drain(self, phase: Phase, interrupt: Callable[[], object]) -> None:
        """Enter a ``phase`` that refuses handles, and call ``interrupt`` until the last one is released."""
        self.phase = phase
        while self.is_held:
            interrupt()
            await asyncio.sleep(_INTERRUPT_INTERVAL_S)
