"""The timing of Raft ticks on followers and leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py.replica.consensus.ticker import RaftTicker
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from dqlite_py.seams import delay_to_next_multiple
from tests.kit.simulation.loop import SimClock, run_virtual


class FakeDriver:
    """A fake driver that records ticks and calls to process its outputs."""

    on_heartbeat: Callable[[], None] | None = None
    is_leader = False

    def __init__(self) -> None:
        self.ticks_s: list[float] = []
        self.looks = 0

    def tick(self) -> None:
        self.ticks_s.append(round(asyncio.get_running_loop().time(), 3))

    def process_outputs(self) -> None:
        self.looks += 1


def test_a_follower_ticks_with_heartbeats_and_on_schedule_without_them() -> None:
    async def scene() -> None:
        driver, late = FakeDriver(), []
        clock: Any = SimClock(asyncio.get_running_loop())
        ticks = RaftTicker(driver, clock, 0.1, OwnedTasks(), late.append)  # type: ignore[arg-type]
        running = asyncio.ensure_future(ticks.run())
        await asyncio.sleep(0.08)
        began_s = round(asyncio.get_running_loop().time(), 3)
        for _ in range(5):
            assert driver.on_heartbeat is not None
            driver.on_heartbeat()
            driver.on_heartbeat()  # a second heartbeat, for a read, at the same time
            await asyncio.sleep(0.1)
        assert driver.ticks_s == pytest.approx([began_s + 0.1 * number for number in range(5)])
        assert driver.looks == 0  # no timer woke the process
        await asyncio.sleep(0.32)
        last_s = began_s + 0.4
        silent = [last_s + 0.15, last_s + 0.2, last_s + 0.3, last_s + 0.4]
        assert driver.ticks_s[5:] == pytest.approx(silent)
        assert driver.looks == 4
        assert late == [False] * 9
        running.cancel()

    run_virtual(scene)


def test_a_leader_ticks_aligned_with_other_timers() -> None:
    async def scene() -> None:
        driver = FakeDriver()
        clock: Any = SimClock(asyncio.get_running_loop())
        ticks = RaftTicker(driver, clock, 0.1, OwnedTasks(), lambda _: None)  # type: ignore[arg-type]
        await asyncio.sleep(1 - clock.now_s() % 1 + 0.04)
        began_s = asyncio.get_running_loop().time() // 1
        running = asyncio.ensure_future(ticks.run())
        await asyncio.sleep(0.15)
        driver.is_leader = True
        await asyncio.sleep(0.3)
        wanted = [began_s + at_s for at_s in (0.14, 0.24, 0.3, 0.4)]
        assert driver.ticks_s == pytest.approx(wanted)
        running.cancel()

    run_virtual(scene)


def test_periodic_timers_are_aligned() -> None:
    assert delay_to_next_multiple(10.25, 0.5) == 0.25
    assert delay_to_next_multiple(10.0, 0.5) == 0.5
    # The timer fired slightly early.
    assert delay_to_next_multiple(10.4999, 0.5) == pytest.approx(0.5001)
