"""Work that would hold the event loop up, in threads beside it, a few pieces at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")


class Aside:
    """Runs at most ``at_once`` pieces of work together; the others wait in line."""

    def __init__(self, at_once: int, *, for_tenants: bool = False) -> None:
        """Work ``for_tenants`` gets new threads: logins and snapshots need the default executor."""
        self._for_tenants = for_tenants
        self._turn = asyncio.Semaphore(at_once)

    async def run(self, work: Callable[..., T], *arguments: Any) -> T:
        """Return what ``work`` returns, or raise what it raises.

        A thread can not be stopped. So work that has begun keeps its place until it ends, also when
        its caller is cancelled: clients that ask and hang up get no more threads than others.
        """
        await self._turn.acquire()
        executor = ThreadPoolExecutor(1, "sql-http") if self._for_tenants else None
        try:
            loop = asyncio.get_running_loop()
            running = loop.run_in_executor(executor, partial(work, *arguments))
        except BaseException:
            self._turn.release()
            raise
        finally:
            if executor is not None:
                executor.shutdown(wait=False)  # its thread ends with the work
        running.add_done_callback(lambda _: self._turn.release())
        try:
            return await asyncio.shield(running)
        finally:
            del running  # a cycle with its error's traceback would keep the work's memory
