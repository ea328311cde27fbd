"""When commands wait for others to share an entry."""

from __future__ import annotations

import asyncio

from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.write.write_queue import BatchDelay
from tests.kit.loop import run_virtual

LIMITS = ReplicaLimits(min_pipelined_batch_commands=40, batch_delay_s=0.003)


def test_a_few_clients_never_wait_but_on_top_of_a_batch() -> None:
    gathering = BatchDelay(LIMITS, lambda: None)
    gathering.record_commit(resolved=4, queued=1)
    assert not gathering.should_wait(1, on_top=False)
    assert gathering.should_wait(39, on_top=True)
    assert not gathering.should_wait(40, on_top=True)


def test_large_transactions_do_not_wait_for_the_batch_below_unless_they_would_fill_memory() -> None:
    gathering = BatchDelay(LIMITS, lambda: None)
    least, most = LIMITS.pipelined_batch_bytes_range
    assert gathering.should_wait(3, least - 1, on_top=True)
    assert not gathering.should_wait(3, least, on_top=True)
    assert gathering.should_wait(3, most + 1, on_top=True)


def test_many_clients_are_waited_for_until_most_are_there_or_the_moment_is_over() -> None:
    async def scene() -> None:
        pumped = []
        gathering = BatchDelay(LIMITS, lambda: pumped.append(asyncio.get_running_loop().time()))
        gathering.record_commit(resolved=20, queued=10)
        assert not gathering.should_wait(27, on_top=False)
        assert gathering.should_wait(5, on_top=False)
        assert gathering.should_wait(26, on_top=False)
        await asyncio.sleep(0.01)
        assert pumped == [LIMITS.batch_delay_s]
        assert not gathering.should_wait(6, on_top=False)
        assert gathering.should_wait(6, on_top=False), "each batch has its own moment"

    run_virtual(scene)


def test_the_moment_of_a_batch_that_went_earlier_is_not_the_next_ones() -> None:
    async def scene() -> None:
        pumped: list[None] = []
        gathering = BatchDelay(LIMITS, lambda: pumped.append(None))
        gathering.record_commit(resolved=64, queued=0)
        assert gathering.should_wait(1, on_top=False)
        assert not gathering.should_wait(64, on_top=False), (
            "the crowd is there before the moment ends"
        )
        await asyncio.sleep(0.01)
        assert pumped == []
        assert gathering.should_wait(1, on_top=False)

    run_virtual(scene)


def moments_waited(batches: list[int]) -> int:
    """Let batches of these sizes follow one of 64 commands; count those that waited in vain."""

    async def scene() -> int:
        gathering = BatchDelay(LIMITS, lambda: None)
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


def test_who_is_left_of_a_crowd_waits_once() -> None:
    assert moments_waited([1] * 20) == 1
    assert moments_waited([16] * 20) == 1


def test_a_crowd_of_which_some_come_late_is_waited_for_all_the_same() -> None:
    async def scene() -> None:
        gathering = BatchDelay(LIMITS, lambda: None)
        for _ in range(20):
            gathering.record_commit(
                resolved=20, queued=44
            )  # while the 20 ran, the others queued up
            assert gathering.should_wait(30, on_top=False)

    run_virtual(scene)
