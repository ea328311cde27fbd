"""Worker threads that a seed interleaves with each other and with the event loop.

Each job runs on a real thread, but only the thread that holds the baton runs. At every switch point
(see ``switch_points``), the seed decides whether a thread is preempted, and for how much virtual time.
The event loop is preempted too: other threads then run in the middle of its callback.

A preempted thread keeps its locks, including the mutex of its SQLite connection.
"""

from __future__ import annotations

import asyncio
import math
import random
import sys
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable, Hashable
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from tests.kit.simulation.loop import Deadlock, SimWorker, SimWorkers

T = TypeVar("T")
Site = tuple[Hashable, ...]  # an operation's name, followed by its place in the code

_EPOCH_S = 2.0  # other sites become slow after this time
_RARE_VISITS = 2  # in an epoch; a site that is visited more often preempts with a lower probability
_PATH_CALLS = ("open", "exists", "is_directory", "free_bytes", "listdir", "rename", "unlink", "_mkdir", "_rmdir")
_SLOW_KIND_SHARE = 0.25
_SLOW_PATH_SHARE = 0.2
_SOON_S = 0.01  # only a thread that is due within this time preempts the event loop
_GIL_INTERVAL_S = 0.005  # Python's default
_MAX_ROUNDS = 10_000  # of all other threads, while the event loop waits for them
_HANG_S = 120.0  # of real time, without reaching a switch point


class _Preemptions:
    """Decides where and for how long threads are preempted.

    Most preemptions last microseconds. A race with a timer or with another member needs a long one at
    the right place, while the other threads continue. In each epoch, a few kinds of thread are therefore
    slow at a few sites. Rarely visited sites are favoured, and so are calls that take a path, because
    another thread can invalidate a path at any time.
    """

    def __init__(self, seed: int, max_pause_s: float) -> None:
        self.rng = random.Random(f"{seed}/interleaving")
        self._max_pause_s = max_pause_s
        self._min_probability = self.rng.choice((0.005, 0.02, 0.1))
        self._slow_site_share = self.rng.choice((0.01, 0.03, 0.1))
        self._visits: Counter[Site] = Counter()
        self._is_slow: dict[Site | str, bool] = {}  # of sites and of kinds of thread
        self._epoch_end_s = -math.inf

    def draw_pause_s(self, kind: str, site: Site, now_s: float) -> float:
        """Return for how long a thread of this ``kind`` pauses at ``site``, or 0 if it continues."""
        if now_s >= self._epoch_end_s:
            self._visits.clear()
            self._is_slow.clear()
            self._epoch_end_s = now_s + _EPOCH_S
        visits = self._visits[site] = self._visits[site] + 1
        draw, rarity = self.rng.random(), min(1.0, _RARE_VISITS / visits)
        site_share = _SLOW_PATH_SHARE if site[0] in _PATH_CALLS else self._slow_site_share
        if draw < rarity and self._draw_once(kind, _SLOW_KIND_SHARE) and self._draw_once(site, site_share):
            return self._max_pause_s * 30 ** -self.rng.random()
        return 0.001 * 100 ** -self.rng.random() if draw < max(self._min_probability, rarity / 4) else 0.0

    def _draw_once(self, subject: Site | str, slow_share: float) -> bool:
        if subject not in self._is_slow:
            self._is_slow[subject] = self.rng.random() < slow_share
        return self._is_slow[subject]


class _RealThread:
    """A thread that runs only between a call of ``resume`` and its next call of ``park``."""

    def __init__(self) -> None:
        self._may_run, self._has_parked = threading.Lock(), threading.Lock()
        self._may_run.acquire()
        self._has_parked.acquire()
        self.work: Callable[[], None] | None = None  # None once it is done
        self._thread = threading.Thread(target=self._serve, name="simulated", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        self._may_run.acquire()
        while self.work is not None:
            self.work()
            self.work = None
            self.park()

    def resume(self) -> None:
        """Pass the baton to this thread, and wait until it is returned."""
        self._may_run.release()
        if not self._has_parked.acquire(timeout=_HANG_S):
            raise Deadlock(f"a thread waits for a lock that is not simulated:\n{self.format_stack()}")

    def park(self) -> None:
        """Return the baton, and wait for it. Only this thread calls this."""
        self._has_parked.release()
        self._may_run.acquire()

    def format_stack(self) -> str:
        return "".join(traceback.format_stack(sys._current_frames()[self._thread.ident or 0]))

    def end(self) -> None:
        """End the thread, which has no work."""
        self._may_run.release()
        self._thread.join()


class Interleaver:
    """The scheduler of all simulated threads of one run. It has its own random numbers.

    ``max_pause_s`` is the longest preemption. Threads are preempted only while ``is_enabled`` returns True.
    """

    def __init__(self, seed: int, max_pause_s: float, is_enabled: Callable[[], bool] = lambda: True) -> None:
        self.loop = asyncio.get_running_loop()
        self.counts: Counter[str] = Counter()
        self.running: InterleavedWorker | None = None  # holds the baton; None stands for the event loop
        self.busy: dict[InterleavedWorker, None] = {}  # the workers that have a job, as an ordered set
        self.spare_threads: list[_RealThread] = []
        self._preemptions = _Preemptions(seed, max_pause_s)
        self._is_enabled = is_enabled

    def switch(self, site: Site) -> None:
        """Possibly let other threads run before the caller continues."""
        worker = self.running
        if worker is None:
            if self.busy and self.draw_pause_s(site):
                self._preempt_loop()
        elif not worker.owner.stopped and (pause_s := self.draw_pause_s(site)):
            self.counts["threads preempted"] += 1
            worker.park(pause_s)

    def draw_pause_s(self, site: Site) -> float:
        """Return for how long a thread pauses at ``site``, or 0 if it continues."""
        kind = "loop" if self.running is None else self.running.kind
        return self._preemptions.draw_pause_s(kind, site, self.loop.time()) if self._is_enabled() else 0.0

    def draw_wakeup_delay_s(self) -> float:
        """Return how long the event loop takes to notice a result. A thread with further jobs may keep the GIL."""
        sender, rng = self.running, self._preemptions.rng
        if sender is not None and sender.has_further_jobs and self._is_enabled() and rng.random() < 0.5:
            return rng.uniform(0, _GIL_INTERVAL_S)
        return self.draw_pause_s(("wakeup",))

    def _preempt_loop(self) -> None:
        rng, soon_s = self._preemptions.rng, self.loop.time() + _SOON_S
        for _ in range(rng.choice((1, 3, 20))):
            if not (ready := [worker for worker in self.busy if worker.due_s <= soon_s]):
                return
            self.counts["event loop preempted"] += 1
            rng.choice(ready).step()

    def sleep(self, seconds: float) -> None:
        """Let the calling thread sleep. On the event loop, every preempted thread continues instead."""
        if self.running is not None:
            self.running.park(seconds)
            return
        for worker in [one for one in self.busy if one.is_in_job and one.awaited is None]:
            worker.step()

    def run_until(self, is_done: Callable[[], bool], workers: Callable[[], list[InterleavedWorker]]) -> None:
        """Block the event loop, and run ``workers()`` in turn until ``is_done()``. Raises Deadlock."""
        for _ in range(_MAX_ROUNDS):
            if is_done():
                return
            for worker in workers():
                worker.step()
        raise Deadlock("".join(f"{worker.name} never continues:\n{worker.format_stack()}" for worker in workers()))

    def close(self) -> None:
        """Stop all workers, and end their threads."""
        while self.busy:
            next(iter(self.busy)).owner.stop()
        while self.spare_threads:
            self.spare_threads.pop().end()


class SimLock:
    """A mutex of simulated threads. Raises Deadlock in a thread that would wait for it forever."""

    def __init__(self, interleaver: Interleaver) -> None:
        self._interleaver = interleaver
        self._is_held = False
        self._holder: InterleavedWorker | None = None  # None also stands for the event loop

    def __enter__(self) -> None:
        interleaver = self._interleaver
        interleaver.switch(_site_of_caller("acquire"))
        worker = interleaver.running
        while self._is_held:
            interleaver.counts["lock waits"] += 1
            self._require_no_cycle(worker)
            if worker is None:
                interleaver.run_until(lambda: not self._is_held, self._running_holder)
            else:
                worker.awaited = self
                worker.park(math.inf)
        self._is_held, self._holder = True, worker

    def __exit__(self, *_error: object) -> None:
        self._is_held, self._holder = False, None
        for worker in self._interleaver.busy:
            if worker.awaited is self:
                worker.awaited = None
                worker.schedule_step(0.0)
        self._interleaver.switch(_site_of_caller("release"))

    def _holders(self) -> list[InterleavedWorker | None]:
        """Return the holder, the holder of the lock that it waits for, and so on."""
        holder = self._holder
        return [holder] if holder is None or holder.awaited is None else [holder, *holder.awaited._holders()]

    def _require_no_cycle(self, waiter: InterleavedWorker | None) -> None:
        if waiter in (holders := self._holders()):
            names = ", ".join("the event loop" if one is None else one.name for one in holders)
            raise Deadlock(f"these threads wait for each other's locks: {names}")

    def _running_holder(self) -> list[InterleavedWorker]:
        self._require_no_cycle(None)
        return [one for one in self._holders()[-1:] if one is not None]


def _site_of_caller(operation: str) -> Site:
    frame = sys._getframe(2)
    return operation, frame.f_code.co_qualname, frame.f_lineno


class InterleavedWorkers(SimWorkers):
    """One node's interleaved worker threads, as a ``seams.WorkerFactory``.

    As in a real process, results reach the event loop through one queue, and several may arrive at once.
    """

    def __init__(self, interleaver: Interleaver, seed: object, trace: Callable[[str], None] | None = None) -> None:
        super().__init__(interleaver.loop, seed, trace=trace)
        self.interleaver = interleaver
        self._outbox: deque[Callable[[], None]] = deque()

    def create_worker(self, name: str, *, pool_share: float = 0.0) -> InterleavedWorker:
        self._made += 1
        return InterleavedWorker(self, name, random.Random(f"{self._seed}/{self._made}/{name}"))

    def create_lock(self) -> SimLock:
        return SimLock(self.interleaver)

    def call_on_loop(self, callback: Callable[[], None]) -> None:
        self._outbox.append(callback)
        if len(self._outbox) == 1:
            self._loop.call_later(self.interleaver.draw_wakeup_delay_s(), self._deliver)

    def _deliver(self) -> None:
        callbacks, self._outbox = self._outbox, deque()
        for callback in callbacks:
            self._call_unless_stopped(callback)

    def stop(self) -> None:
        """Simulate the node's crash. Jobs that have begun run to their end, but the disk refuses them."""
        assert self.interleaver.running is None, "only the event loop can stop a node"
        super().stop()

        def unfinished() -> list[InterleavedWorker]:
            return [worker for worker in self.interleaver.busy if worker.owner is self and worker.awaited is None]

        self.interleaver.counts["jobs cut short"] += sum(worker.is_in_job for worker in unfinished())
        self.interleaver.run_until(lambda: not unfinished(), unfinished)


class InterleavedWorker(SimWorker):
    """One simulated thread, whose jobs can be preempted."""

    def __init__(self, owner: InterleavedWorkers, name: str, rng: random.Random) -> None:
        super().__init__(owner, owner.interleaver.loop, name, rng)
        self.owner, self.name = owner, name
        self.kind = name.rstrip("-0123456789").rpartition("-")[2]  # "reader" for "app-reader-1"
        self.awaited: SimLock | None = None
        self.due_s = math.inf  # when it continues, or begins its next job
        self._interleaver = owner.interleaver
        self._context = Context()  # a real thread keeps its context variables between jobs
        self._thread: _RealThread | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._pending_jobs = 0  # whose results the event loop has not seen

    @property
    def is_in_job(self) -> bool:
        """Whether a job has begun and not ended."""
        return self._thread is not None

    @property
    def has_further_jobs(self) -> bool:
        """Whether jobs are queued behind the first."""
        return len(self._jobs) > 1

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        future = super().run(job)
        self._pending_jobs += 1
        return future

    @property
    def is_idle(self) -> bool:
        return not self._pending_jobs

    @property
    def may_run_inline(self) -> bool:
        """True in most of the cases in which it is for a real worker."""
        return not (self._pending_jobs or self._closed or self.owner.stopped) and self._rng.random() >= 0.2

    def _schedule(self) -> None:
        self._interleaver.busy[self] = None
        self.schedule_step(self.owner.latency_s(self._rng, self.name))

    def schedule_step(self, delay_s: float) -> None:
        """Continue after ``delay_s``, which is infinite while the thread waits for a lock."""
        self.due_s = self._loop.time() + delay_s
        if delay_s < math.inf:
            self._timer = self._loop.call_at(self.due_s, self.step, context=Context())

    def park(self, pause_s: float) -> None:
        """Pass the baton to the event loop for ``pause_s``. Only this worker's job calls this."""
        assert self._thread is not None
        self.schedule_step(pause_s)
        self._thread.park()

    def step(self) -> None:
        """Run the first job until it is preempted or ends. Only the event loop calls this."""
        if self._timer is not None:
            self._timer.cancel()
        interleaver = self._interleaver
        if self._thread is None:
            if self.owner.stopped:
                self._jobs.clear()
                del interleaver.busy[self]
                return
            if self.owner.trace is not None:
                self.owner.trace(f"{self._loop.time():.9f} job {self.name}")
            self._thread = interleaver.spare_threads.pop() if interleaver.spare_threads else _RealThread()
            self._thread.work = partial(self._context.run, self._run_first)
        interleaver.running = self
        try:
            self._thread.resume()
        finally:
            interleaver.running = None
        if self._thread.work is None:
            interleaver.spare_threads.append(self._thread)
            self._thread = None
            del interleaver.busy[self]
            if self._jobs:
                self._schedule()

    def _run_first(self) -> None:
        future, job = self._jobs[0]
        self.owner.call_on_loop(partial(self._report, future, *_outcome_of(job)))
        self._jobs.popleft()

    def _report(self, future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
        self._pending_jobs -= 1
        self._complete(future, result, error)

    def format_stack(self) -> str:
        """Return the stack of the job that has begun."""
        return "" if self._thread is None else self._thread.format_stack()


def _outcome_of(job: Callable[[], object]) -> tuple[object, BaseException | None]:
    try:
        return job(), None
    except BaseException as error:  # passed to the waiter, as a real worker does
        return None, error
