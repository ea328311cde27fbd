"""The timing of Raft ticks on followers and leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.lib.seams import delay_to_next_multiple
from dqlite_py.replica.consensus.ticker import RaftTicker
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.loop import SimClock, run_virtual
from tests.kit.simulation.scenarios import leader_of, others_than, put, run_scenario


class FakeDriver:
    """A fake driver that records ticks and calls to process its outputs."""

    on_heartbeat: Callable[[], None] | None = None
    is_leader = False

    def __init__(self) -> None:
        self.ticks_s: list[float] = []
        self.looks = 0
        self.omitted = 0
        self.raft = SimpleNamespace(
            log=SimpleNamespace(last=0), election_tick=10, is_settled=False, omit_next_heartbeat=self._omit
        )

    def _omit(self) -> None:
        self.omitted += 1

    def tick(self) -> None:
        self.ticks_s.append(round(asyncio.get_running_loop().time(), 3))

    def process_outputs(self) -> None:
        self.looks += 1


def test_a_follower_ticks_with_heartbeats_and_on_schedule_without_them() -> None:
    async def scene() -> None:
        driver, late = FakeDriver(), []
        clock: Any = SimClock(asyncio.get_running_loop())
        ticks = RaftTicker(driver, clock, 0.1, OwnedTasks(), lambda is_late, _: late.append(is_late))  # type: ignore[arg-type]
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
        ticks = RaftTicker(driver, clock, 0.1, OwnedTasks(), lambda *_: None)  # type: ignore[arg-type]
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


def test_an_idle_follower_wakes_only_for_heartbeats_and_loses_no_tick() -> None:
    async def scene() -> None:
        driver, calls = FakeDriver(), []
        driver.raft.is_settled = True
        clock: Any = SimClock(asyncio.get_running_loop())
        ticks = RaftTicker(driver, clock, 0.1, OwnedTasks(), lambda *call: calls.append(call))  # type: ignore[arg-type]
        running = asyncio.ensure_future(ticks.run())
        await asyncio.sleep(0.08)
        began_s = asyncio.get_running_loop().time()
        for _ in range(3):
            assert driver.on_heartbeat is not None
            driver.on_heartbeat()
            await asyncio.sleep(0.2)
        assert driver.looks == 0
        await asyncio.sleep(0.22)
        wanted = [0, 0.2, 0.2, 0.4, 0.4, 0.65, 0.65, 0.7, 0.8]
        assert [at_s - began_s for at_s in driver.ticks_s] == pytest.approx(wanted, abs=0.001)
        assert calls == [(False, 0.0)] + [(False, 0.1)] * 3 + [(False, 0.0)] * 2
        running.cancel()

    run_virtual(scene)


@pytest.mark.parametrize(
    ("condition", "gap_s"), [("idle", 0.2), ("busy", 0.1), ("lagging follower", 0.1), ("short timeout", 0.1)]
)
def test_only_an_idle_leader_omits_heartbeats(tmp_path: Path, condition: str, gap_s: float) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, loop, arrivals_s = leader_of(cluster), asyncio.get_running_loop(), []
        follower, other = others_than(cluster, leader)
        await asyncio.sleep(11)  # until the members have measured their latency
        if condition == "lagging follower":
            await other.crash()
            await put(leader, b"key")
        await asyncio.sleep(1)
        driver, term = follower.driver, leader.replica.term
        tick = driver.on_heartbeat
        driver.on_heartbeat = lambda: (arrivals_s.append(loop.time()), tick())
        for _ in range(300):
            if condition == "busy":
                await put(leader, b"key")
            await asyncio.sleep(0.01)
        gaps_s = [later - earlier for earlier, later in pairwise(arrivals_s)]
        assert gaps_s[2:] == pytest.approx([gap_s] * len(gaps_s[2:]), abs=0.02)
        assert len(gaps_s) > 10
        assert leader.replica.term == term
        assert not any(member.replica.why_cannot_serve() for member in (leader, follower))

    run_scenario(tmp_path, scene, limits=ReplicaLimits(election_ticks=9 if condition == "short timeout" else 10))


def test_periodic_timers_are_aligned() -> None:
    assert delay_to_next_multiple(10.25, 0.5) == 0.25
    assert delay_to_next_multiple(10.0, 0.5) == 0.5
    # The timer fired slightly early.
    assert delay_to_next_multiple(10.4999, 0.5) == pytest.approx(0.5001)
