"""Races, timeouts and failures in the handling of reads, snapshots and callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import CorruptFile, DqliteError, RequestTimeout
from dqlite_py.raft import Message, MessageKind
from dqlite_py.replica.core.read_index import ReadBarrier
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.loop import SimClock, run_virtual
from tests.kit.simulation.scenarios import leader_of, others_than, put, put_many, run_scenario


def test_a_snapshot_and_the_next_append_may_arrive_in_one_loop_iteration(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await follower.crash()
        await put_many(leader, "while away", 300)
        await cluster.wait_for(lambda: leader.first_index > 100, "trimming")
        await follower.start()
        step = follower.driver.step
        pairs = []

        def step_both(message: Message) -> None:
            step(message)
            if message.kind is MessageKind.SNAP and follower.raw.has_unstable_snapshot:
                assert message.snapshot is not None
                index, term = message.snapshot.index, message.snapshot.term
                log = leader.log
                if log.last_index() == index:
                    return
                pairs.append(index)
                step(
                    replace(
                        message,
                        kind=MessageKind.APP,
                        snapshot=None,
                        log_term=term,
                        index=index,
                        entries=tuple(log.entries(index + 1, index + 2, 1 << 20)),
                        commit=index,
                    )
                )

        follower.driver.step = step_both  # type: ignore[method-assign]
        while not pairs:
            await put(leader, b"meanwhile")
        await cluster.wait_for(lambda: follower.replica.applied_index == leader.replica.applied_index, "catching up")
        assert follower.stopped_by is None

    run_scenario(tmp_path, scene)


def test_an_error_in_a_callback_stops_the_replica(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        propose = leader.raw.propose

        def propose_and_fail(datas: Sequence[bytes]) -> None:
            propose(datas)
            raise CorruptFile(path="segment", detail="an entry for a follower is damaged")

        leader.raw.propose = propose_and_fail  # type: ignore[method-assign]
        with pytest.raises((DqliteError, TimeoutError)):
            async with asyncio.timeout(20):
                await put(leader, b"a")
        assert isinstance(leader.stopped_by, CorruptFile)
        await leader.crash()

    run_scenario(tmp_path, scene)


def test_writes_resume_after_the_hard_limit(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        loop = asyncio.get_running_loop()
        slowest_s = 0.0
        for number in range(300):
            began_s = loop.time()
            await put(leader, b"%d" % number, bytes(3000))
            slowest_s = max(slowest_s, loop.time() - began_s)
        assert leader.checkpoints > 2
        assert slowest_s < 1.0

    limits = replace(SMALL_LIMITS, wal_soft_limit_bytes=64 << 10, wal_hard_limit_bytes=64 << 10)
    run_scenario(tmp_path, scene, limits=limits)


def _barrier(
    loop: asyncio.AbstractEventLoop, waiting: list[Callable[[], None]]
) -> tuple[ReadBarrier, asyncio.Task[None]]:
    def begin(context: bytes) -> None:
        loop.call_soon(barrier.on_read_confirmed, context, 10)

    barrier = ReadBarrier(
        SimClock(loop),
        prefix=b"reader",
        timeout_s=7.0,
        max_waiting=100,
        begin=begin,
        when_applied=lambda _index, callback: waiting.append(callback),
    )
    return barrier, asyncio.ensure_future(barrier.wait())  # type: ignore[return-value]


def test_a_confirmed_read_that_is_never_applied_times_out() -> None:
    async def scene() -> None:
        waiting: list[Callable[[], None]] = []
        barrier, reading = _barrier(asyncio.get_running_loop(), waiting)
        for _ in range(80):
            await asyncio.sleep(0.1)
            barrier.check_timeouts()
        assert waiting
        with pytest.raises(RequestTimeout):
            await reading
        waiting[0]()  # late, and harmless

    run_virtual(scene)


@pytest.mark.parametrize("lone", [False, True])
def test_a_single_reader_starts_a_round_immediately_and_concurrent_ones_share_one(lone: bool) -> None:
    """The only member of a cluster confirms a round before ``begin`` has returned."""

    def begin(context: bytes) -> None:
        begun.append(context)
        if lone:
            barrier.on_read_confirmed(context, 1)

    begun: list[bytes] = []

    async def scene() -> None:
        nonlocal barrier
        barrier = ReadBarrier(
            SimClock(asyncio.get_running_loop()),
            prefix=b"",
            timeout_s=1.0,
            max_waiting=100,
            begin=begin,
            when_applied=lambda _index, callback: callback(),
        )

        for readers, at_once, rounds in ((1, 0, 1), (1, 1, 1), (3, 1, 2), (3, 0, 1), (1, 0, 1)):
            before = len(begun)
            answers = [barrier.wait() for _ in range(readers)]
            assert len(begun) - before == at_once
            await asyncio.sleep(0)
            while not all(one.done() for one in answers):
                barrier.on_read_confirmed(begun[-1], 1)
            assert len(begun) - before == rounds

    barrier: ReadBarrier
    run_virtual(scene)


def test_a_confirmed_read_fails_when_the_replica_stops() -> None:
    async def scene() -> None:
        waiting: list[Callable[[], None]] = []
        barrier, reading = _barrier(asyncio.get_running_loop(), waiting)
        await asyncio.sleep(0.1)
        assert waiting
        barrier.fail_all(RequestTimeout())
        with pytest.raises(RequestTimeout):
            await reading

    run_virtual(scene)


def test_a_round_is_confirmed_by_a_response_that_arrives_after_a_retry() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        found: list[Exception | None] = []

        def answer_late(context: bytes) -> None:
            loop.call_later(1.3, lambda: barrier.on_read_confirmed(context, 1))

        barrier = ReadBarrier(
            SimClock(loop),
            prefix=b"n1",
            timeout_s=7.0,
            max_waiting=9,
            begin=answer_late,
            when_applied=lambda _index, then: then(),
        )
        for _ in range(2):  # the second reader joins while the first round is resent
            barrier.join(found.append)
            for _ in range(9):
                await asyncio.sleep(0.1)
                barrier.check_timeouts()
        for _ in range(20):
            await asyncio.sleep(0.1)
            barrier.check_timeouts()
        assert found == [None, None]

    run_virtual(main)
