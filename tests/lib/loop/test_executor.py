"""``BoundedExecutor`` keeps its limit on threads even when callers are cancelled."""

from __future__ import annotations

import asyncio
import threading

import pytest

from dqlite_py.lib.loop.executor import BoundedExecutor, run_in_daemon_thread


class Slow:
    """Blocking work that the test releases, and that counts its concurrent runs."""

    def __init__(self) -> None:
        self.begun = 0
        self.end = threading.Event()

    def __call__(self) -> None:
        self.begun += 1
        assert self.end.wait(60)


def test_a_cancelled_caller_keeps_its_slot_until_the_thread_ends() -> None:
    async def scene() -> None:
        slow, aside = Slow(), BoundedExecutor(2)
        try:
            for _ in range(4):
                task = asyncio.create_task(aside.run(slow))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
            last = asyncio.create_task(aside.run(slow))
            await asyncio.sleep(0)
            assert not last.done()
        finally:
            slow.end.set()
        await last
        assert slow.begun == 3  # two that were cancelled, and the last

    asyncio.run(scene())


def test_an_exception_propagates_and_frees_the_slot() -> None:
    def fail() -> None:
        raise ValueError

    async def scene() -> None:
        aside = BoundedExecutor(1)
        for _ in range(2):
            with pytest.raises(ValueError):
                await aside.run(fail)

    asyncio.run(scene())


def test_stop_iteration_in_a_daemon_thread_completes_its_future() -> None:
    async def scene() -> None:
        with pytest.raises(RuntimeError, match="StopIteration"):
            await asyncio.wait_for(run_in_daemon_thread(iter(()).__next__, "empty"), 10)

    asyncio.run(scene())
