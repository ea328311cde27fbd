"""A commit index waits for an entry that tells it too, unless it came alone."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from dqlite_py.replica.consensus.commit_pacing import CommitNotifier
from tests.kit.loop import run_virtual
from tests.kit.sim_cluster import SMALL_LIMITS, SimCluster
from tests.kit.sim_scenes import get, leader_of, others_than, play, put

DELAY_S = 0.005
LONG_S = 1.0


def told_at(
    scene: Callable[[CommitNotifier], Awaitable[None]], start_s: float | None = None
) -> list[float]:
    """Play a scene; return when, since its begin, followers were told."""

    async def main() -> list[float]:
        loop = asyncio.get_running_loop()
        began_s, told = loop.time(), list[float]()
        await scene(CommitNotifier(lambda: told.append(loop.time() - began_s), DELAY_S))
        await asyncio.sleep(LONG_S)
        return told

    return run_virtual(main) if start_s is None else run_virtual(main, start_s=start_s)


def test_what_came_alone_is_told_at_once() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 2)
        news.schedule_notification()

    first_s, second_s = told_at(scene)
    assert first_s == 0.0
    assert DELAY_S * 2 <= second_s < DELAY_S * 2.1


def test_what_follows_another_waits_for_an_entry_but_not_long() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S / 2)
        news.schedule_notification()
        await asyncio.sleep(DELAY_S / 2)
        news.schedule_notification()  # newer news does not make it wait longer

    first_s, second_s = told_at(scene)
    assert first_s == 0.0
    assert DELAY_S * 1.5 <= second_s < DELAY_S * 1.6


def test_an_entry_brings_the_news_instead() -> None:
    async def scene(news: CommitNotifier) -> None:
        for _ in range(10):
            news.schedule_notification()
            await asyncio.sleep(DELAY_S / 3)
            news.cancel_notification()

    assert told_at(scene) == [0.0]


def test_news_after_an_entry_has_its_whole_delay() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 0.5)
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 0.8)
        news.cancel_notification()
        news.schedule_notification()

    _, second_s = told_at(scene)
    assert DELAY_S * 2.3 <= second_s < DELAY_S * 2.4


def test_nothing_is_told_after_the_end() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        news.schedule_notification()
        news.stop()

    assert told_at(scene) == [0.0]


def test_no_moment_of_the_clock_keeps_the_timer_firing() -> None:
    # At such a moment adding the delay and taking it away again gives an earlier one.
    moments = (random.Random(number).uniform(0.0, 100.0) for number in range(100_000))
    start_s = next(at_s for at_s in moments if (at_s + DELAY_S) - DELAY_S < at_s)

    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        news.schedule_notification()

    assert len(told_at(scene, start_s)) == 2


def test_nobody_who_writes_or_reads_through_a_follower_waits_for_it(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower = others_than(cluster, leader_of(cluster))[0]
        async with asyncio.timeout(20 * SMALL_LIMITS.tick_interval_s / 2):  # heartbeats tell too
            for _ in range(20):
                await put(follower, b"k")
                assert await get(follower, b"k", serializable=True) == b"x"
                await put(leader_of(cluster), b"other")
                assert await get(follower, b"other") == b"x"

    play(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0))


def test_who_reads_through_a_follower_does_not_wait_for_what_it_has_not_acknowledged(
    tmp_path: Path,
) -> None:
    """Its ack was under way when the others committed; the heartbeat could not tell it then."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        loop = asyncio.get_running_loop()
        slowest_s = 0.0
        for _ in range(200):
            async with asyncio.TaskGroup() as group:
                group.create_task(put(leader, b"k"))
                began_s = loop.time()
                await asyncio.sleep(0.0005)
                await get(follower, b"k")
                slowest_s = max(slowest_s, loop.time() - began_s)
        assert slowest_s < SMALL_LIMITS.tick_interval_s / 2

    play(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0))
