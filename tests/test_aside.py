"""Work beside the event loop keeps its bound, whatever becomes of who asked for it."""

from __future__ import annotations

import asyncio
import threading

import pytest

from dqlite_py.loop.executor import BoundedExecutor


class Slow:
    """Work that ends when it is told to, and counts how much of it runs."""

    def __init__(self) -> None:
        self.begun = 0
        self.end = threading.Event()

    def __call__(self) -> None:
        self.begun += 1
        assert self.end.wait(60)


def test_who_gives_up_leaves_no_room_for_another_thread() -> None:
    async def scene() -> None:
        slow, aside = Slow(), BoundedExecutor(2)
        try:
            for _ in range(4):
                asked = asyncio.create_task(aside.run(slow))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                asked.cancel()
                await asyncio.wait([asked])
            last = asyncio.create_task(aside.run(slow))
            await asyncio.sleep(0)
            assert not last.done()
        finally:
            slow.end.set()
        await last
        assert slow.begun == 3  # two that were given up, and the last

    asyncio.run(scene())


def test_what_work_raises_is_raised_and_frees_its_place() -> None:
    def fail() -> None:
        raise ValueError

    async def scene() -> None:
        aside = BoundedExecutor(1)
        for _ in range(2):
            with pytest.raises(ValueError):
                await aside.run(fail)

    asyncio.run(scene())
