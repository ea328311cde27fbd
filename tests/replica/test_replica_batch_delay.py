"""The batch delay: when queued commands wait for others to share a log entry."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.write.write_queue import GroupCommitDelay
from tests.kit.simulation.loop import run_virtual

LIMITS = ReplicaLimits(min_pipelined_batch_commands=40, batch_delay_s=0.003)


def test_a_few_clients_wait_only_for_an_uncommitted_batch() -> None:
    gathering = GroupCommitDelay(LIMITS, lambda: None)
    gathering.record_commit(resolved=4, queued=1)
    assert not gathering.should_wait(1, on_top=False)
    assert gathering.should_wait(39, on_top=True)
    assert not gathering.should_wait(40, on_top=True)


def test_large_commands_are_pipelined_unless_they_would_fill_memory() -> None:
    gathering = GroupCommitDelay(LIMITS, lambda: None)
    least, most = LIMITS.pipelined_batch_bytes_range
    assert gathering.should_wait(3, least - 1, on_top=True)
    assert not gathering.should_wait(3, least, on_top=True)
    assert gathering.should_wait(3, most + 1, on_top=True)


def test_a_batch_waits_for_most_expected_commands_or_until_the_delay_ends() -> None:
    async def scene() -> None:
        pumped = []
        gathering = GroupCommitDelay(LIMITS, lambda: pumped.append(asyncio.get_running_loop().time()))
        gathering.record_commit(resolved=20, queued=10)
        assert not gathering.should_wait(27, on_top=False)
        assert gathering.should_wait(5, on_top=False)
        assert gathering.should_wait(26, on_top=False)
        await asyncio.sleep(0.01)
        assert pumped == [LIMITS.batch_delay_s]
        assert not gathering.should_wait(6, on_top=False)
        assert gathering.should_wait(6, on_top=False), "each batch has its own moment"

    run_virtual(scene)


@pytest.mark.parametrize(("taken_s", "delay_s"), [(0.001, 0.003), (0.005, 0.010), (3.0, 0.015)])
def test_the_delay_grows_with_the_duration_of_the_previous_batch_up_to_a_limit(taken_s: float, delay_s: float) -> None:
    async def scene() -> None:
        pumped = []
        gathering = GroupCommitDelay(LIMITS, lambda: pumped.append(asyncio.get_running_loop().time()))
        gathering.record_commit(resolved=20, queued=0, taken_s=taken_s)
        assert gathering.should_wait(5, on_top=False)
        await asyncio.sleep(1.0)
        assert pumped == [pytest.approx(delay_s)]

    run_virtual(scene)


def test_a_batch_that_starts_early_cancels_its_delay() -> None:
    async def scene() -> None:
        pumped: list[None] = []
        gathering = GroupCommitDelay(LIMITS, lambda: pumped.append(None))
        gathering.record_commit(resolved=64, queued=0)
        assert gathering.should_wait(1, on_top=False)
        assert not gathering.should_wait(64, on_top=False), "the crowd is there before the moment ends"
        await asyncio.sleep(0.01)
        assert pumped == []
        assert gathering.should_wait(1, on_top=False)

    run_virtual(scene)


def moments_waited(batches: list[int]) -> int:
    """Run batches of these sizes after one of 64 commands; return how many waited in vain."""

    async def scene() -> int:
        gathering = GroupCommitDelay(LIMITS, lambda: None)
        gathering.record_commit(resolved=64, queued=0)
        waited = 0
        for size in batches:
            if gathering.should_wait(size, on_top=False):
                waited += 1
                await asyncio.sleep(0.01)
                assert not gathering.should_wait(size, on_top=False)
            gathering.record_commit(resolved=size, queued=0)
        return waited

    return run_virtual(scene)


def test_a_drop_in_load_costs_one_delay() -> None:
    assert moments_waited([1] * 20) == 1
    assert moments_waited([16] * 20) == 1


def test_commands_queued_during_a_batch_count_as_expected() -> None:
    async def scene() -> None:
        gathering = GroupCommitDelay(LIMITS, lambda: None)
        for _ in range(20):
            gathering.record_commit(resolved=20, queued=44)  # 44 commands queued while 20 ran
            assert gathering.should_wait(30, on_top=False)

    run_virtual(scene)
