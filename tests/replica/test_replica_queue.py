"""The write pipeline's queues in isolation: limits, deadlines, cancellation and fatal errors."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.errors import BatchTooLarge, InvariantBroken, RequestTimeout, RequestTooLarge, TooManyRequests
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.sqlite.database import BatchOutcome
from dqlite_py.replica.storage.hosted_database import FileDamage
from dqlite_py.replica.write.pipeline import WritePipeline
from dqlite_py.replica.write.space_ledger import SpaceLedger
from tests.kit.simulation.loop import call_when_done, run_virtual
from tests.replica.replica_env import partial_env

LIMITS = replace(ReplicaLimits(), max_queue_commands=2, max_queue_bytes=100, max_batch_bytes=10)


class FakeWriter:
    """A fake writer thread: each batch changes nothing, or fails with ``error``."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.sizes: list[int] = []
        self.held: asyncio.Event | None = None

    def run(self, job: Callable[[], Any]) -> asyncio.Future[Any]:
        return asyncio.ensure_future(self._run(job))

    async def _run(self, job: Callable[[], Any]) -> Any:
        if self.held is not None:
            await self.held.wait()
        if self.error is not None:
            raise self.error
        return job()

    def start(self, job: Callable[[], Any], done: Callable[..., None]) -> None:
        call_when_done(self.run(job), done)

    may_run_inline = False


class PipelineHarness:
    """A leader's pipeline with a fake database and a fake replica that record calls."""

    def __init__(self) -> None:
        self.writer = FakeWriter()
        self.failures: list[BaseException] = []
        self.now_s = 0.0
        self.room: bool | Exception = True
        self.database = SimpleNamespace(execute_batch=self.execute, wal_bytes=0, checkpointed_wal_bytes=0)
        hosted: Any = SimpleNamespace(
            speculation=deque(), is_rolling_back=False, visible_write_index=0, batch_number=0,
            db=self.database, partial_indexes=None, damage=FileDamage(), last_metadata=b"",
            writer=self.writer, record=SimpleNamespace(creation_index=1),
            mark_batches_finished_up_to=lambda _: None, long_batch_number=0, has_long_batch=False, is_connected=True,
        )  # fmt: skip
        hosted.machine = SimpleNamespace(
            capture_savepoint_state=None, restore_savepoint_state=None, open=lambda _, **_more: None,
            validates_before_writing=True, has_derived_state=True, on_results=None,
            write_intent=None, before_commit=None, can_run_inline=lambda command: True,
            execute=lambda session, command: command,
        )  # fmt: skip
        around: Any = SimpleNamespace(
            now_s=lambda: self.now_s, process_outputs=lambda: None, join=lambda done: done(None),
            is_set=self.has_room, fail=self.failures.append,
        )  # fmt: skip
        self.pipeline = WritePipeline(
            partial_env(limits=LIMITS, clock=around, tasks=around, applied=around),
            hosted,
            around,
            around,
            around,
            owner=SimpleNamespace(
                roll_back_speculation=lambda _: None,
            ),
            ledger=SpaceLedger(lambda _: None, around.now_s),
        )

    def has_room(self) -> bool:
        if isinstance(self.room, Exception):
            raise self.room
        return self.room

    def execute(self, jobs: list[Callable[[Any], Any]], **_: Any) -> BatchOutcome:
        self.writer.sizes.append(len(jobs))
        return SimpleNamespace(batch=None, results=[job(None) for job in jobs])  # type: ignore[return-value]

    async def lead(self) -> None:
        opened = asyncio.Event()
        self.pipeline.start(1, opened.set)
        await opened.wait()
        self.writer.sizes.clear()
        self.pipeline.pause_batches()


def run(course: Callable[[PipelineHarness], Any]) -> None:
    async def main() -> None:
        world = PipelineHarness()
        await world.lead()
        await course(world)

    run_virtual(main, limit_s=60)


def test_full_queue_refuses_by_count_and_by_bytes() -> None:
    async def course(world: PipelineHarness) -> None:
        with pytest.raises(TooManyRequests):
            world.pipeline.submit("a", 101)
        answers = [world.pipeline.submit("a", 1), world.pipeline.submit("b", 1)]
        with pytest.raises(TooManyRequests):
            world.pipeline.submit("c", 1)
        world.pipeline.resume_batches()
        assert [await answer for answer in answers] == ["a", "b"]

    run(course)


def test_a_command_past_its_deadline_fails_without_running() -> None:
    async def course(world: PipelineHarness) -> None:
        old = world.pipeline.submit("old", 60)
        world.now_s = LIMITS.request_timeout_s / 2
        young = world.pipeline.submit("young", 40)
        world.now_s = LIMITS.request_timeout_s + 1
        world.pipeline.expire_requests()
        with pytest.raises(RequestTimeout):
            await old
        other = world.pipeline.submit("other", 60)  # the expired command freed its bytes
        world.pipeline.resume_batches()
        assert [await young, await other] == ["young", "other"]

    run(course)


def test_batch_ends_before_the_command_that_would_make_it_too_large() -> None:
    async def course(world: PipelineHarness) -> None:
        answers = [world.pipeline.submit("a", 6), world.pipeline.submit("b", 6)]
        world.pipeline.resume_batches()
        assert [await answer for answer in answers] == ["a", "b"]
        assert world.writer.sizes == [1, 1]

    run(course)


def test_commands_of_one_loop_iteration_share_a_batch_unless_the_load_was_serial() -> None:
    async def course(world: PipelineHarness) -> None:
        world.pipeline.resume_batches()
        for came in (1, 2):
            world.pipeline._batch_delay.record_commit(resolved=came, queued=0)
            answers = [world.pipeline.submit("a", 1), world.pipeline.submit("b", 1)]
            assert [await answer for answer in answers] == ["a", "b"]
        assert world.writer.sizes == [1, 1, 2]

    run(course)


def test_maintenance_steps_run_alone_and_alternate_with_other_commands() -> None:
    async def course(world: PipelineHarness) -> None:
        submit, order = world.pipeline.submit, list[str]()
        answers = [submit(name, 1, is_maintenance_step=True) for name in ("first step", "second step")]
        answers += [submit(name, 1) for name in ("a", "b")]
        for answer in answers:
            answer.add_done_callback(lambda done: order.append(done.result()))
        world.pipeline.resume_batches()
        async with asyncio.timeout(1):
            while len(order) < len(answers):
                await asyncio.sleep(0.01)
        assert order == ["first step", "a", "b", "second step"]
        assert world.writer.sizes == [1, 2, 1]

    run(course)


def test_a_cancelled_step_blocks_no_command() -> None:
    async def course(world: PipelineHarness) -> None:
        step, answer = (world.pipeline.submit("step", 1, is_maintenance_step=True), world.pipeline.submit("a", 1))
        step.cancel()
        world.pipeline.resume_batches()
        assert await answer == "a"
        assert world.writer.sizes == [1]

    run(course)


def test_only_steps_wait_for_a_large_pending_checkpoint() -> None:
    async def course(world: PipelineHarness) -> None:
        world.pipeline.resume_batches()
        world.database.wal_bytes = LIMITS.max_maintenance_wal_bytes
        step = world.pipeline.submit("step", 1, is_maintenance_step=True)
        assert await world.pipeline.submit("a", 1) == "a"
        await asyncio.sleep(1)
        assert not step.done()
        world.database.checkpointed_wal_bytes = 1  # readers may pin the checkpointed pages
        world.pipeline.run_next_batch()
        async with asyncio.timeout(1):
            assert await step == "step"

    run(course)


def test_a_step_does_not_wait_for_cancelled_commands() -> None:
    async def course(world: PipelineHarness) -> None:
        submit = world.pipeline.submit
        first = submit("first step", 1, is_maintenance_step=True)
        world.pipeline.resume_batches()
        assert await first == "first step"
        world.pipeline.pause_batches()
        gone, second = submit("gone", 1), submit("second step", 1, is_maintenance_step=True)
        gone.cancel()
        await asyncio.sleep(0.1)  # until nothing else would start a batch
        world.pipeline.resume_batches()
        async with asyncio.timeout(1):
            assert await second == "second step"

    run(course)


def test_a_cancelled_command_does_not_run() -> None:
    async def course(world: PipelineHarness) -> None:
        gone = world.pipeline.submit("gone", 1)
        gone.cancel()
        world.pipeline.resume_batches()
        await asyncio.sleep(1)
        assert world.writer.sizes == []
        assert await world.pipeline.submit("next", 1) == "next"

    run(course)


def test_command_too_large_for_an_entry_is_refused_alone() -> None:
    async def course(world: PipelineHarness) -> None:
        world.writer.error = BatchTooLarge()
        large = world.pipeline.submit("large", 1)
        world.pipeline.resume_batches()
        with pytest.raises(RequestTooLarge):
            await large
        world.writer.error = None
        assert await world.pipeline.submit("small", 1) == "small"
        assert world.failures == []

    run(course)


@pytest.mark.parametrize("stopped", [False, True])
def test_an_error_in_a_batch_stops_the_replica_even_after_leadership_is_lost(stopped: bool) -> None:
    async def course(world: PipelineHarness) -> None:
        error = InvariantBroken(detail="the file contradicts itself")
        world.writer.error, world.writer.held = error, asyncio.Event()
        world.pipeline.submit("a", 1).add_done_callback(lambda done: done.exception())
        world.pipeline.resume_batches()
        await asyncio.sleep(0.1)
        if stopped:
            world.pipeline.stop()
        world.writer.held.set()
        await asyncio.sleep(0.1)
        assert world.failures == [error]

    run(course)


def test_an_error_while_starting_a_batch_stops_the_replica() -> None:
    async def course(world: PipelineHarness) -> None:
        error = InvariantBroken(detail="no room to ask for")
        world.room = error
        world.pipeline.submit("a", 1)
        world.pipeline.resume_batches()
        assert world.failures == [error]

    run(course)


def test_a_cancelled_drain_does_not_affect_other_waiters() -> None:
    async def course(world: PipelineHarness) -> None:
        world.writer.held = asyncio.Event()
        answer = world.pipeline.submit("a", 1)
        world.pipeline.resume_batches()
        given_up, kept = world.pipeline.wait_drained(), world.pipeline.wait_drained()
        given_up.cancel()
        world.writer.held.set()
        await kept
        assert await answer == "a"

    run(course)
