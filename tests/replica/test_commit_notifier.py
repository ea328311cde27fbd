"""Commit notifications wait for an append to carry them, unless the leader is idle."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from dqlite_py.replica.consensus.commit_pacing import CommitNotifier
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import get, leader_of, others_than, put, run_scenario

DELAY_S = 0.005
LONG_S = 1.0


def notification_times(scene: Callable[[CommitNotifier], Awaitable[None]], start_s: float | None = None) -> list[float]:
    """Run a scenario, and return the times since its start at which followers were notified."""

    async def main() -> list[float]:
        loop = asyncio.get_running_loop()
        began_s, times_s = loop.time(), list[float]()
        await scene(CommitNotifier(lambda: times_s.append(loop.time() - began_s), DELAY_S))
        await asyncio.sleep(LONG_S)
        return times_s

    return run_virtual(main) if start_s is None else run_virtual(main, start_s=start_s)


def test_an_isolated_commit_is_sent_immediately() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 2)
        news.schedule_notification()

    first_s, second_s = notification_times(scene)
    assert first_s == 0.0
    assert DELAY_S * 2 <= second_s < DELAY_S * 2.1


def test_a_commit_soon_after_another_is_delayed_briefly() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S / 2)
        news.schedule_notification()
        await asyncio.sleep(DELAY_S / 2)
        news.schedule_notification()  # a newer commit does not extend the delay

    first_s, second_s = notification_times(scene)
    assert first_s == 0.0
    assert DELAY_S * 1.5 <= second_s < DELAY_S * 1.6


def test_an_append_replaces_the_notification() -> None:
    async def scene(news: CommitNotifier) -> None:
        for _ in range(10):
            news.schedule_notification()
            await asyncio.sleep(DELAY_S / 3)
            news.cancel_notification()

    assert notification_times(scene) == [0.0]


def test_a_commit_after_an_append_gets_the_full_delay() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 0.5)
        news.schedule_notification()
        await asyncio.sleep(DELAY_S * 0.8)
        news.cancel_notification()
        news.schedule_notification()

    _, second_s = notification_times(scene)
    assert DELAY_S * 2.3 <= second_s < DELAY_S * 2.4


def test_no_notification_is_sent_after_stop() -> None:
    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        news.schedule_notification()
        news.stop()

    assert notification_times(scene) == [0.0]


def test_float_rounding_does_not_make_the_timer_fire_forever() -> None:
    # At such a time, adding the delay and subtracting it again gives an earlier time.
    moments = (random.Random(number).uniform(0.0, 100.0) for number in range(100_000))
    start_s = next(at_s for at_s in moments if (at_s + DELAY_S) - DELAY_S < at_s)

    async def scene(news: CommitNotifier) -> None:
        news.schedule_notification()
        news.schedule_notification()

    assert len(notification_times(scene, start_s)) == 2


def test_requests_through_a_follower_do_not_wait_for_the_delay(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        follower = others_than(cluster, leader_of(cluster))[0]
        async with asyncio.timeout(20 * SMALL_LIMITS.tick_interval_s / 2):  # faster than heartbeats
            for _ in range(20):
                await put(follower, b"k")
                assert await get(follower, b"k", serializable=True) == b"x"
                await put(leader_of(cluster), b"other")
                assert await get(follower, b"other") == b"x"

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0))


def test_a_follower_read_does_not_wait_for_a_commit_that_it_has_not_acknowledged(tmp_path: Path) -> None:
    """The follower's acknowledgement is still in flight, so heartbeats cannot carry the commit."""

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

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0))


async def count_commits_applied_soon(leader, follower, writes):
    """Write sequentially, and count the entries that the follower applies within a quarter of a tick."""
    count = 0
    for _ in range(writes):
        await put(leader, b"k")
        await asyncio.sleep(SMALL_LIMITS.tick_interval_s / 4)
        count += follower.replica.applied_index == leader.replica.applied_index
    return count


def test_only_a_follower_with_watchers_learns_each_commit_at_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        watching, other = others_than(cluster, leader)
        watching.replica.set_has_watchers(True)
        await put(leader, b"k")
        assert await count_commits_applied_soon(leader, watching, 20) == 20
        assert await count_commits_applied_soon(leader, other, 20) < 10
        watching.replica.set_has_watchers(False)
        assert await count_commits_applied_soon(leader, watching, 20) < 10

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0))


def test_a_follower_with_watchers_does_not_hold_entries_while_more_arrive(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        watching, other = others_than(cluster, leader)
        watching.replica.set_has_watchers(True)
        for _ in range(50):
            await put(leader, b"k")
        assert leader.replica.applied_index - watching.replica.applied_index <= 3
        assert leader.replica.applied_index - other.replica.applied_index > 10

    run_scenario(tmp_path, scene, limits=replace(SMALL_LIMITS, commit_notify_delay_s=30.0, apply_delay_s=30.0))
