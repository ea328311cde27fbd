"""Offloading of blocking work from the event loop to threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from dqlite_py.lib.loop.daemon_thread import start_daemon_thread
from dqlite_py.lib.loop.shield import shielded

T = TypeVar("T")


class BoundedExecutor:
    """Runs blocking functions in threads, at most ``max_concurrent`` at a time; the rest wait."""

    def __init__(
        self, max_concurrent: int, *, for_tenants: bool = False, within: BoundedExecutor | None = None
    ) -> None:
        """Create an executor that runs at most ``max_concurrent`` jobs at a time.

        Jobs normally run in asyncio's default thread pool. With ``for_tenants``, each job gets a
        new thread instead, so that SQL clients cannot fill the pool that logins and snapshots need.
        With ``within``, that executor runs the jobs, so its limit applies too.
        """
        self._for_tenants, self._within = for_tenants, within
        self._slots = asyncio.Semaphore(max_concurrent)

    async def run(self, work: Callable[..., T], *arguments: Any) -> T:
        """Run ``work`` in a thread, and return its result or raise its exception.

        A thread cannot be stopped, so started work counts against ``max_concurrent`` until it ends,
        even if the caller is cancelled. Clients that send requests and disconnect therefore get no
        extra threads.
        """
        await self._slots.acquire()
        executor = ThreadPoolExecutor(1, "sql-http") if self._for_tenants else None
        try:
            loop = asyncio.get_running_loop()
            running: asyncio.Future[T] = (
                loop.run_in_executor(executor, partial(work, *arguments))
                if self._within is None
                else loop.create_task(self._within.run(work, *arguments))
            )
        except BaseException:
            self._slots.release()
            raise
        finally:
            if executor is not None:
                executor.shutdown(wait=False)  # its thread ends with the work
        running.add_done_callback(lambda _: self._slots.release())
        try:
            return await shielded(running)
        finally:
            del running  # a cycle with its error's traceback would keep the work's memory


def run_in_daemon_thread(work: Callable[[], T], name: str) -> asyncio.Future[T]:
    """Start ``work`` in a new daemon thread, and return a future for its result or exception.

    Use this for work that may hang: unlike the threads of an executor, a daemon thread does not
    delay the exit of the process. Cancelling the future discards the result, but the work goes on.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def deliver(outcome: Future[T]) -> None:
        if future.cancelled():
            return
        if (error := outcome.exception()) is None:
            future.set_result(outcome.result())
        elif isinstance(error, StopIteration):  # a future rejects it, and would then never complete
            future.set_exception(RuntimeError(f"the offloaded function raised {error!r}"))
        else:
            future.set_exception(error)

    def wake(outcome: Future[T]) -> None:
        with suppress(RuntimeError):  # the loop has closed, so the result is not needed
            loop.call_soon_threadsafe(deliver, outcome)

    start_daemon_thread(work, name).add_done_callback(wake)
    return future
