from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from dqlite_py.errors import ServerStopped, TooManyRequests
from dqlite_py.lib.system import threads
from dqlite_py.lib.system.threads import ThreadWorkerFactory


def with_workers(test: Callable[[ThreadWorkerFactory], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        workers = ThreadWorkerFactory(asyncio.get_running_loop())
        try:
            async with asyncio.timeout(20):
                await test(workers)
        finally:
            workers.close()
            assert workers.join(5)

    asyncio.run(main())


def test_jobs_run_in_order_on_one_named_thread_and_results_come_back() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        seen: list[tuple[int, str]] = []

        def job(number: int) -> int:
            seen.append((number, threading.current_thread().name))
            return number * 2

        futures = [worker.run(lambda n=n: job(n)) for n in range(100)]  # type: ignore[misc]
        assert await asyncio.gather(*futures) == [number * 2 for number in range(100)]
        assert seen == [(number, "writer") for number in range(100)]

    with_workers(test)


def test_an_error_reaches_the_waiter_and_the_thread_continues() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")

        def stop() -> None:
            raise StopIteration

        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 // 0)
        with pytest.raises(RuntimeError, match="StopIteration"):
            await worker.run(stop)
        assert await worker.run(lambda: "alive") == "alive"

    with_workers(test)


def test_a_cancelled_future_neither_stops_its_job_nor_harms_the_next() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        go, ran = threading.Event(), threading.Event()
        first = worker.run(go.wait)
        second = worker.run(ran.set)
        first.cancel()
        second.cancel()
        go.set()
        assert await worker.run(lambda: ran.is_set())

    with_workers(test)


def test_a_callback_arrives_before_the_result_of_the_job_that_scheduled_it() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        events: list[str] = []

        def job() -> None:
            workers.call_on_loop(lambda: events.append("callback"))

        await worker.run(job)
        assert events == ["callback"]

    with_workers(test)


def test_a_burst_of_results_wakes_the_loop_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        loop = asyncio.get_running_loop()
        woken: list[object] = []
        wake = loop.call_soon_threadsafe

        def counting(*args: Any) -> Any:
            woken.append(args)
            return wake(*args)

        monkeypatch.setattr(loop, "call_soon_threadsafe", counting)
        worker = workers.create_worker("writer")
        done = threading.Event()
        futures = [worker.run(int) for _ in range(500)] + [worker.run(done.set)]
        done.wait(10)  # the loop is held up here while all jobs finish
        await asyncio.gather(*futures)
        assert len(woken) <= 2

    with_workers(test)


def test_a_closed_worker_refuses_jobs_but_finishes_those_queued() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        queued = [worker.run(int) for _ in range(10)]
        worker.close()
        worker.close()
        with pytest.raises(ServerStopped):
            worker.run(int)
        assert await asyncio.gather(*queued) == [0] * 10

    with_workers(test)


def test_the_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "MAX_QUEUED_JOBS", 3)

    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        go, running = threading.Event(), threading.Event()
        worker.run(lambda: (running.set(), go.wait()))
        running.wait(5)
        waiting = [worker.run(int) for _ in range(3)]
        with pytest.raises(TooManyRequests):
            worker.run(int)
        go.set()
        await asyncio.gather(*waiting)

    with_workers(test)


def test_a_job_that_ends_after_its_loop_was_closed_is_dropped_silently() -> None:
    go = threading.Event()

    async def main() -> ThreadWorkerFactory:
        workers = ThreadWorkerFactory(asyncio.get_running_loop())
        workers.create_worker("writer").run(go.wait)
        return workers

    workers = asyncio.run(main())
    go.set()
    workers.close()
    assert workers.join(5)


def test_a_short_job_of_an_idle_worker_runs_inline() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        where = lambda: threading.current_thread().name  # noqa: E731
        here = where()
        assert worker.may_run_inline
        assert worker.run_inline(where) == here
        assert await worker.run(where) == "writer"
        assert worker.may_run_inline

    with_workers(test)


def test_a_short_job_neither_overtakes_nor_overlaps_a_queued_one() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        go = threading.Event()
        slow = worker.run(lambda: go.wait(20))
        assert not worker.may_run_inline
        go.set()
        await slow
        # Its result has not reached the loop yet, so the job still counts as pending.
        ended = threading.Event()
        late = worker.run(ended.set)
        assert ended.wait(20)
        assert not worker.may_run_inline
        assert await late is None
        assert worker.may_run_inline

    with_workers(test)


def test_a_closed_worker_refuses_short_jobs() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker = workers.create_worker("writer")
        worker.close()
        assert not worker.may_run_inline

    with_workers(test)


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


def test_pooled_workers_share_a_thread_that_ends_when_they_are_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "IDLE_THREAD_S", 0.01)

    async def test(workers: ThreadWorkerFactory) -> None:
        own = await workers.create_worker("log").run(threading.current_thread)
        pooled = [workers.create_worker(f"writer-{number}", pool_share=0.5) for number in range(50)]
        (shared,) = {await worker.run(threading.current_thread) for worker in pooled}
        await until(lambda: not shared.is_alive())
        assert own.is_alive()
        assert await pooled[0].run(lambda: threading.current_thread().name) == "writer-0"

    with_workers(test)


def test_the_jobs_of_a_pooled_worker_keep_their_context_to_themselves() -> None:
    variable: ContextVar[str] = ContextVar("variable", default="unset")

    async def test(workers: ThreadWorkerFactory) -> None:
        one, other = (workers.create_worker(name, pool_share=0.5) for name in "ab")
        await one.run(lambda: variable.set("one"))
        assert await other.run(variable.get) == "unset"
        go = threading.Event()
        other.run(go.wait)  # it takes the thread that ``one`` has used
        assert await one.run(variable.get) == "one"
        go.set()

    with_workers(test)


def test_pooled_workers_leave_half_of_the_task_limit_to_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "task_limit", lambda: 4)

    async def test(workers: ThreadWorkerFactory) -> None:
        go = threading.Event()

        def job() -> threading.Thread:
            go.wait(20)
            return threading.current_thread()

        jobs = [workers.create_worker("reader", pool_share=0.5).run(job) for _ in range(10)]
        assert await workers.create_worker("log").run(lambda: "served") == "served"
        go.set()
        assert len(set(await asyncio.gather(*jobs))) == 2

    with_workers(test)


def test_blocked_workers_delay_neither_a_larger_share_nor_an_expedited_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "task_limit", lambda: 8)

    async def test(workers: ThreadWorkerFactory) -> None:
        go = threading.Event()
        reads = [workers.create_worker("reader", pool_share=0.25).run(go.wait) for _ in range(10)]
        try:
            assert await workers.create_worker("writer", pool_share=0.5).run(lambda: "written") == "written"
            last = workers.create_worker("reader", pool_share=0.25)
            served = last.run(lambda: "read")
            last.expedite()
            assert await served == "read"
            assert not any(read.done() for read in reads)
        finally:
            go.set()
        assert all(await asyncio.gather(*reads))

    with_workers(test)


def refuse_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threads.WorkerThread, "start", refuse)


def test_jobs_wait_in_order_while_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        go, order = threading.Event(), []
        workers.create_worker("busy", pool_share=0.5).run(go.wait)
        refuse_threads(monkeypatch)
        pooled, own = workers.create_worker("writer", pool_share=0.5), workers.create_worker("log")
        waiting = [pooled.run(lambda: order.append("first")), pooled.run(lambda: order.append("second"))]
        go.set()
        await own.run(lambda: order.append("own"))  # it takes the only thread, and keeps it
        monkeypatch.undo()
        await asyncio.gather(*waiting)
        assert order == ["own", "first", "second"]

    with_workers(test)


def test_a_job_without_a_thread_fails_when_the_server_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        refuse_threads(monkeypatch)
        waiting = workers.create_worker("writer").run(int)
        workers.close()
        with pytest.raises(ServerStopped):
            await waiting

    with_workers(test)


def test_a_job_keeps_its_thread_if_none_can_replace_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker, go, seen = workers.create_worker("writer", pool_share=0.5), threading.Event(), []
        job = worker.run(lambda: (seen.append(threading.current_thread()), go.wait(20))[1])
        await until(lambda: seen)
        refuse_threads(monkeypatch)
        with pytest.raises(threads.NoThread):
            seen[0].runner.demote_job()
        with pytest.raises(threads.NoThread):
            seen[0].runner.abandon_job(str, may_overlap=False)
        go.set()
        assert await job is True
        assert await worker.run(threading.current_thread) is seen[0]

    with_workers(test)


def test_a_thread_that_waits_for_an_abandoned_job_serves_no_other_worker() -> None:
    async def test(workers: ThreadWorkerFactory) -> None:
        worker, go, seen = workers.create_worker("writer", pool_share=0.5), threading.Event(), []
        job = worker.run(lambda: (seen.append(threading.current_thread()), go.wait(20)))
        await until(lambda: seen)
        seen[0].runner.abandon_job(lambda: "substitute", may_overlap=False)
        assert await job == "substitute"
        await workers.create_worker("other", pool_share=0.5).run(int)
        later = worker.run(go.is_set)
        await asyncio.sleep(0.01)
        go.set()
        assert await later

    with_workers(test)
