"""A read scheduler whose workers run on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any

from dqlite_py.errors import ServerStopped
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.replica.storage.handles import DatabaseHandles
from dqlite_py.replica.storage.read_scheduler import ReadScheduler


class TimedWorker:
    """A fake thread whose jobs return the number of seconds that they take."""

    def __init__(self) -> None:
        self.jobs: list[ReadCancellation] = []
        self.closed = False

    def run(self, job: Callable[[], Any]) -> Awaitable[Any]:
        if self.closed:
            raise ServerStopped
        return asyncio.get_running_loop().create_task(self._run(job))

    async def _run(self, job: Callable[[], Any]) -> Any:
        result = job()
        if isinstance(result, float):
            await asyncio.sleep(result)
        return result

    def close(self) -> None:
        self.closed = True


class Client:
    """A stand-in for a client connection."""


class SchedulerHarness:
    def __init__(self, threads: int = 2) -> None:
        self.workers = [TimedWorker() for _ in range(threads)]
        self.handles = DatabaseHandles()
        self.turns = ReadScheduler(self.workers, self.handles)
        self.begun: list[tuple[object, str]] = []
        self.stops: list[ReadCancellation] = []
        self.ended_s: dict[str, list[float]] = {}

    def submit(self, client: object, name: str, cost_s: float) -> asyncio.Task[Any]:
        def job(stop: ReadCancellation) -> float:
            self.begun.append((client, name))
            self.stops.append(stop)
            return cost_s

        async def read() -> None:
            await self.turns.run(job)
            self.ended_s.setdefault(name, []).append(asyncio.get_running_loop().time())

        context = copy_context()
        context.run(CURRENT_CLIENT.set, client)
        return asyncio.get_running_loop().create_task(read(), context=context)

    def flood(self, client: object, count: int, cost_s: float) -> list[asyncio.Task[Any]]:
        return [self.submit(client, "flood", cost_s) for _ in range(count)]
