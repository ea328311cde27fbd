"""An event loop on virtual time, with simulated clocks and worker threads.

Time stands still while any callback is ready, and otherwise jumps to the next timer, so a simulated
hour takes only its computation time. Nothing depends on real time, threads, object addresses or
garbage collections, so a seed reproduces a run.
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import nullcontext
from typing import Any, TypeVar
from weakref import WeakSet

import apsw

from dqlite_py.errors import ServerStopped
from dqlite_py.lib.seams import JobCallback

T = TypeVar("T")

LatencyOf = Callable[[random.Random, str], float]


class Deadlock(RuntimeError):
    """Every task is waiting and no timer is scheduled, so virtual time cannot advance."""


class _Task(asyncio.Task[Any]):
    """A task whose hash is its number.

    asyncio keeps tasks in sets and cancels them in the sets' order, which would follow memory
    addresses otherwise.
    """

    def __init__(self, number: int, *args: Any, **kwargs: Any) -> None:
        self._number = number
        super().__init__(*args, **kwargs)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class _JumpingSelector:
    """Replaces the loop's selector: instead of waiting for sockets, it advances the clock."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def select(self, timeout: float | None) -> list[Any]:
        if timeout is None:
            raise Deadlock(f"nothing is scheduled at {self._loop.time():.6f} s")
        if timeout > 0:
            self._loop.jump()
        return []

    def close(self) -> None:
        return


class VirtualLoop(asyncio.BaseEventLoop):
    """An asyncio event loop without sockets whose ``time`` is virtual and starts at ``start_s``."""

    _scheduled: list[asyncio.TimerHandle]  # asyncio's heap of timers
    _asyncgens: WeakSet[AsyncGenerator[Any, Any]]  # asyncio closes these at the end

    def __init__(self, start_s: float = 0.0) -> None:
        super().__init__()
        self._now_s = start_s
        self.busy_s = 0.0  # the time that slow callbacks have taken
        self._clock_resolution = 1e-9
        self._selector = _JumpingSelector(self)
        self._tasks_made = 0
        self._is_collecting = False
        self._collected_generators: list[AsyncGenerator[Any, Any]] = []
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        return self._now_s

    def jump(self) -> None:
        """Move the clock to the next timer."""
        self._now_s = max(self._now_s, self._scheduled[0].when())

    def stall(self, seconds: float) -> None:
        """Advance the clock without running timers, to simulate a slow callback."""
        self._now_s += seconds
        self.busy_s += seconds

    def on_garbage_collection(self, phase: str, _info: object) -> None:
        """Note the start or the end of a collection, as one of ``gc.callbacks``."""
        self._is_collecting = phase == "start"

    def _asyncgen_finalizer_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an abandoned generator, but not at the unpredictable time of a garbage collection."""
        if self._is_collecting:
            self._collected_generators.append(generator)
            self._asyncgens.add(generator)
        else:
            super()._asyncgen_finalizer_hook(generator)  # type: ignore[misc]

    def _make_task(self, loop: asyncio.AbstractEventLoop, coro: Any, **kwargs: Any) -> Any:
        self._tasks_made += 1
        return _Task(self._tasks_made, coro, loop=loop, **kwargs)

    def _process_events(self, event_list: list[Any]) -> None:
        assert not event_list

    def _write_to_self(self) -> None:
        return  # nothing sleeps in a selector


def run_virtual(
    main: Callable[[], Coroutine[Any, Any, T]], *, limit_s: float | None = 3600.0, start_s: float = 0.0
) -> T:
    """Run ``main()`` on a new virtual loop; raise TimeoutError after ``limit_s`` of virtual time.

    Errors that asyncio would only log, such as a failed callback or an unretrieved exception, fail
    the run. SQLite's random numbers are the same in every run.
    """
    _seed_sqlite()
    # After an earlier test has hit a heap limit, SQLite keeps its page caches small until a soft limit is set.
    apsw.soft_heap_limit(0)
    loop = VirtualLoop(start_s)
    unhandled: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: unhandled.append(context))
    gc.callbacks.append(loop.on_garbage_collection)
    try:
        result = loop.run_until_complete(_limited(main, limit_s))
    finally:
        gc.callbacks.remove(loop.on_garbage_collection)
        apsw.randomness(0)  # SQLite takes its next seed from the operating system
        _cancel_all(loop)
        loop.close()
    for context in unhandled:
        raise AssertionError(context["message"]) from context.get("exception")
    return result


class _ConstantSeedVFS(apsw.VFS):
    def xRandomness(self, numbytes: int) -> bytes:  # noqa: N802
        return bytes(numbytes)


def _seed_sqlite() -> None:
    """Give SQLite's generator, which ``randomblob`` and the WAL's salts use, a constant seed."""
    default = apsw.vfs_names()[0]
    # The unix VFS discards the seed when it opens a file, unless it has supplied a seed in this process.
    apsw.randomness(0)
    apsw.randomness(1)
    vfs = _ConstantSeedVFS("constant-seed", "", makedefault=True)
    apsw.randomness(0)  # discards the seed; the next call reads one from the default VFS
    apsw.randomness(1)
    apsw.set_default_vfs(default)
    vfs.unregister()


async def _limited(main: Callable[[], Coroutine[Any, Any, T]], limit_s: float | None) -> T:
    async with asyncio.timeout(limit_s):
        return await main()


def _cancel_all(loop: asyncio.AbstractEventLoop) -> None:
    tasks = sorted(asyncio.all_tasks(loop), key=hash)
    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.wait(tasks))
    loop.run_until_complete(loop.shutdown_asyncgens())


class SimClock:
    """One node's ``seams.Clock`` on a virtual loop.

    ``drift`` is its rate relative to the loop's time. ``offset_s`` and ``wall_offset_s`` are its
    monotonic and wall-clock readings at the loop's time 0.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        drift: float = 1.0,
        offset_s: float = 1000.0,
        wall_offset_s: float = 1_700_000_000.0,
    ) -> None:
        self._loop = loop
        self.drift = drift
        self.offset_s = offset_s
        self.wall_offset_s = wall_offset_s

    def now_s(self) -> float:
        return self.offset_s + self._loop.time() * self.drift

    def wall_s(self) -> float:
        return self.wall_offset_s + self._loop.time() * self.drift

    def cpu_s(self) -> float:
        """Return the CPU time, which only ``VirtualLoop.stall`` uses up."""
        return self._loop.busy_s if isinstance(self._loop, VirtualLoop) else 0.0


def quick_jobs(rng: random.Random, name: str) -> float:
    """Return a job's latency in seconds: mostly tens of microseconds, sometimes milliseconds."""
    return rng.uniform(10e-6, 100e-6) if rng.random() < 0.95 else rng.uniform(1e-3, 5e-3)


def call_when_done(future: asyncio.Future[T], done: JobCallback[T]) -> None:
    """Pass the outcome of a job's future to ``done``, for a fake of ``Worker.start``."""

    def report(_: object) -> None:
        if not future.cancelled():
            error = future.exception()
            done(future.result() if error is None else None, error)

    future.add_done_callback(report)


class SimWorkers:
    """One node's simulated worker threads, as a ``seams.WorkerFactory``.

    Each job runs atomically on the event loop, at a virtual time derived from the seed. The jobs of
    one worker run in order, and those of different workers interleave. ``stop`` simulates the
    node's crash: afterwards no queued job runs and no future completes.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        seed: object,
        *,
        latency_s: LatencyOf = quick_jobs,
        trace: Callable[[str], None] | None = None,
    ) -> None:
        self._loop = loop
        self._seed = seed
        self._made = 0
        self.latency_s = latency_s
        self.trace = trace
        self.stopped = False

    def create_worker(self, name: str, *, pool_share: float = 0.0) -> SimWorker:
        self._made += 1
        return SimWorker(self, self._loop, name, random.Random(f"{self._seed}/{self._made}/{name}"))

    def create_lock(self) -> Any:
        return nullcontext()  # simulated jobs never overlap

    def call_on_loop(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(self._call_unless_stopped, callback)

    def stop(self) -> None:
        self.stopped = True

    def _call_unless_stopped(self, callback: Callable[[], None]) -> None:
        if not self.stopped:
            callback()


class SimWorker:
    """One simulated thread; see SimWorkers."""

    def __init__(self, owner: SimWorkers, loop: asyncio.AbstractEventLoop, name: str, rng: random.Random) -> None:
        self._owner = owner
        self._loop = loop
        self._name = name
        self._rng = rng
        self._jobs: deque[tuple[asyncio.Future[Any], Callable[[], Any]]] = deque()
        self._callbacks: dict[asyncio.Future[Any], JobCallback[Any]] = {}
        self._closed = False

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        future = self._queue(job)
        if len(self._jobs) == 1:
            self._schedule()
        return future

    @property
    def is_idle(self) -> bool:
        return not self._jobs

    def start(self, job: Callable[[], T], done: JobCallback[T]) -> None:
        self._callbacks[self.run(job)] = done

    def _complete(self, future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
        """Report the end of a job. As on a real worker, a callback of ``start`` overtakes those of futures."""
        if (done := self._callbacks.pop(future, None)) is not None:
            done(result, error)
        elif future.done():
            return
        elif error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    @property
    def may_run_inline(self) -> bool:
        """True in half of the cases in which it is for a real worker."""
        return not (self._jobs or self._closed or self._owner.stopped) and self._rng.random() < 0.5

    def run_inline(self, job: Callable[[], T]) -> T:
        assert self.is_idle, "an inline job overtakes a queued one"
        return job()

    def run_inline_if_idle(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """The previous release's way to run a short job."""
        if not self.may_run_inline:
            return self.run(job)
        future = self._queue(job)
        self._run_first()
        return future

    def _queue(self, job: Callable[[], T]) -> asyncio.Future[T]:
        if self._closed or self._owner.stopped:
            raise ServerStopped
        future: asyncio.Future[T] = self._loop.create_future()
        self._jobs.append((future, job))
        return future

    def expedite(self) -> None:
        """Do nothing: every simulated worker has a thread."""

    def close(self) -> None:
        self._closed = True

    def _schedule(self) -> None:
        self._loop.call_later(self._owner.latency_s(self._rng, self._name), self._run_first)

    def _run_first(self) -> None:
        if self._owner.stopped:
            self._jobs.clear()
            return
        _, job = self._jobs[0]
        if self._owner.trace is not None:
            self._owner.trace(f"{self._loop.time():.9f} job {self._name}")
        result, error = None, None
        try:
            result = job()
        except Exception as raised:  # passed to the waiter, as a real worker does
            error = raised
        self._finish_first(result, error)

    def _finish_first(self, result: object, error: Exception | None) -> None:
        future, _ = self._jobs.popleft()
        if self._jobs:
            self._schedule()
        if not self._owner.stopped:  # the job itself may have crashed the node
            self._complete(future, result, error)
