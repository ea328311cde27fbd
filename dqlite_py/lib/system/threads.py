"""Worker threads that run blocking jobs and deliver the results to the event loop with few wakeups.

They implement the ``seams.Worker`` interface, which tests replace with a fake. A worker takes its thread
from one pool. A pooled worker returns it after its last job, so the number of threads follows the work
in progress, not the number of databases. A worker that cannot get a thread waits for one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import queue
import resource
import threading
from bisect import insort
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from functools import partial
from typing import Any, TypeVar, cast

from dqlite_py.errors import ServerStopped, TooManyRequests
from dqlite_py.lib.seams import JobCallback
from dqlite_py.lib.system import time_slices
from dqlite_py.lib.system.memory import cgroup_limits

T = TypeVar("T")
log = logging.getLogger(__name__)

_Job = tuple["ThreadWorker", JobCallback[Any], Callable[[], Any]]

MAX_QUEUED_JOBS = 10_000
"""The limit of a worker's queue. Callers stay far below it; it only catches bugs."""

STACK_BYTES = 16 << 20
"""Address space for a thread's stack; ``user_sql.nesting`` keeps SQLite's recursion within it."""

IDLE_THREAD_S = 5.0
"""A thread of the pool ends when no worker has needed it for one or two such periods."""

_START_RETRY_S = 0.1
_ENDED_POLL_S = 0.002
# Not the lowest priority, because the thread needs the GIL and SQLite's mutexes before it ends.
_DEMOTED_NICENESS = 15  # added to that of the process
_STACK_SIZE_LOCK = threading.Lock()  # the setting is global


class NoThread(Exception):
    """The operating system has refused to start a thread."""


def task_limit() -> float:
    """Return how many threads the cgroups and the resource limit of this process allow; infinite if any number."""
    soft_limit = resource.getrlimit(resource.RLIMIT_NPROC)[0]
    own_limit = math.inf if soft_limit == resource.RLIM_INFINITY else soft_limit
    return min([own_limit, *cgroup_limits("pids", ("pids.max",), ("pids.max",))])


def _start(thread: threading.Thread) -> None:
    """Start a thread with a stack of ``STACK_BYTES``, whatever the default of the process is. Raises NoThread."""
    with _STACK_SIZE_LOCK:
        before_bytes = threading.stack_size(STACK_BYTES)
        try:
            thread.start()
        except RuntimeError as error:
            raise NoThread(str(error)) from error
        finally:
            threading.stack_size(before_bytes)


class WorkerThread(threading.Thread):
    """A thread that runs the jobs of ``runner``."""

    runner: JobRunner
    is_demoted = False

    def lower_priority(self) -> None:
        """Give the thread a low CPU priority. Without privileges, that cannot be undone."""
        with suppress(OSError):  # a sandbox may forbid it
            niceness = os.getpriority(os.PRIO_PROCESS, 0) + _DEMOTED_NICENESS
            os.setpriority(os.PRIO_PROCESS, self.native_id or -1, niceness)


class _Outbox:
    """A queue of callbacks from worker threads to the event loop, with one wakeup per burst.

    Waking the loop costs a system call, so it is skipped while the flag ``_waking`` shows that an
    earlier wakeup is pending. No callback is lost, because ``_drain`` clears the flag before it
    reads the queue: if a thread appends an item and still sees the flag set, the pending drain will
    find that item.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._items: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._waking = False

    def post(self, callback: Callable[..., None], *args: Any) -> None:
        """Schedule ``callback(*args)`` on the event loop, in the order of posting. Thread-safe.

        Does nothing once the loop is closed.
        """
        self._items.append((callback, args))
        if self._waking:
            return
        self._waking = True
        try:
            self._loop.call_soon_threadsafe(self._drain)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def _drain(self) -> None:
        self._waking = False
        items = self._items
        # Run only the items queued so far, so that a thread that posts constantly cannot starve the
        # loop.
        for _ in range(len(items)):
            callback, args = items.popleft()
            try:
                callback(*args)
            except Exception as error:  # one failing callback must not lose the results behind it
                self._loop.call_exception_handler({"message": "a worker's callback failed", "exception": error})
        if items and not self._waking:
            self._waking = True
            self._loop.call_soon(self._drain)


class JobRunner:
    """A queue of jobs and the thread that runs them. The watchdog may replace that thread."""

    def __init__(self, outbox: _Outbox) -> None:
        """Start the thread. Raises NoThread."""
        self._outbox = outbox
        self.jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()  # None ends the thread
        self.is_blocked = False  # further jobs would wait for an abandoned one
        self._running: _Job | None = None
        self._other_threads: list[WorkerThread] = []  # see ``abandon_job`` and ``demote_job``
        self.thread = self._new_thread(self._serve, [], None)
        _start(self.thread)

    def _new_thread(self, target: Callable[..., None], *args: object) -> WorkerThread:
        thread = WorkerThread(target=target, args=args, daemon=False)
        thread.runner = self
        return thread

    def abandon_job(self, substitute: Callable[[], object], *, may_overlap: bool) -> None:
        """Give up on the running job, and complete it with the outcome of ``substitute`` instead.

        ``substitute`` and all later jobs run on a new thread. Without ``may_overlap``, the later jobs
        still wait for the abandoned one. The old thread gets a low priority, and ends with its job.
        Any thread may call this, but must ensure that the job does not end during the call. Raises
        NoThread, after which the job keeps its thread.
        """
        assert self._running is not None
        old, (worker, done, _) = self.thread, self._running
        self._other_threads = [*filter(threading.Thread.is_alive, self._other_threads), old]
        context, worker.context = worker.context, Context()  # the old thread remains inside its context
        self.thread = self._new_thread(self._serve, [(worker, done, substitute)], None if may_overlap else old)
        self.thread.name, self.is_blocked = old.name, not may_overlap
        try:
            _start(self.thread)
        except NoThread:
            self.thread, worker.context, self.is_blocked = old, context, False
            raise
        old.lower_priority()

    def demote_job(self) -> None:
        """Let the running job finish at a low CPU priority. Later jobs run on a new thread. Raises NoThread.

        The caller must ensure that the job does not end during the call. The new thread inherits its priority.
        """
        old = self.thread
        spare = self._new_thread(self._succeed, old)
        spare.name = old.name
        _start(spare)
        self._other_threads = [*filter(threading.Thread.is_alive, self._other_threads), spare]
        old.is_demoted = True
        old.lower_priority()

    def _succeed(self, demoted: WorkerThread) -> None:
        demoted.join()
        if self.thread is demoted:  # otherwise its job was abandoned, and another thread has taken over
            self.thread = cast(WorkerThread, threading.current_thread())
            self._serve([], None)

    def join(self, timeout_s: float) -> bool:
        """Block until its threads have ended, up to ``timeout_s`` each; return whether they have."""
        threads = [self.thread, *self._other_threads]
        for thread in threads:
            if thread.is_alive():
                thread.join(timeout_s)
        return not any(thread.is_alive() for thread in threads)

    def _serve(self, first_jobs: list[_Job], predecessor: threading.Thread | None) -> None:
        time_slices.enable_slicing_for_thread()
        thread = cast(WorkerThread, threading.current_thread())
        while (item := first_jobs.pop() if first_jobs else self.jobs.get()) is not None:
            worker, done, job = self._running = item
            try:
                try:
                    result = worker.context.run(job)
                finally:
                    time_slices.release_slice()
            except BaseException as error:  # the waiting coroutine must receive it
                if thread is not self.thread:
                    return
                self._outbox.post(worker.end_job, done, None, error)
            else:
                if thread is not self.thread:
                    return
                self._outbox.post(worker.end_job, done, result, None)
                del result
            # Until the next job arrives this frame must not keep the last one's objects alive.
            self._running = None
            del item, worker, done, job
            if predecessor is not None:
                predecessor.join()
                predecessor, self.is_blocked = None, False
            if thread.is_demoted:
                return


class _RunnerPool:
    """Lends runners to workers, and ends those that stay idle. Event loop only."""

    def __init__(self, loop: asyncio.AbstractEventLoop, outbox: _Outbox) -> None:
        self._loop, self._outbox = loop, outbox
        self.runners: list[JobRunner] = []  # all whose threads may be alive
        self.is_closed = False
        self._idle: list[JobRunner] = []  # the most recently used one is last
        self._unused_count = 0  # of the idle runners, those that no worker has taken in this period
        self._task_limit = task_limit()
        self._lent_count = 0  # to pooled workers
        self._waiting: list[tuple[float, ThreadWorker]] = []  # each worker at most once, the largest share first
        self._idle_timer: asyncio.TimerHandle | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._has_warned = False

    def lend(self, worker: ThreadWorker, share: float) -> None:
        """Give ``worker`` a runner once pooled workers have less than ``share`` of the task limit."""
        if self._waiting or not self._try_lend(share, worker):
            insort(self._waiting, (share, worker), key=lambda waiting: -waiting[0])
            self._serve_waiting()

    def expedite(self, worker: ThreadWorker) -> None:
        """Serve a waiting worker like one of the server's own."""
        self._waiting = [waiting for waiting in self._waiting if waiting[1] is not worker]
        self.lend(worker, math.inf)

    def _try_lend(self, share: float, worker: ThreadWorker) -> bool:
        if self._lent_count >= share * self._task_limit:
            return False
        runner = self._idle.pop() if self._idle else self._try_start()
        if runner is None:
            return False
        self._unused_count = min(self._unused_count, len(self._idle))
        self._lent_count += worker.is_pooled
        worker.use(runner)
        return True

    def _try_start(self) -> JobRunner | None:
        if self._retry_timer is not None:
            return None
        try:
            runner = JobRunner(self._outbox)
        except NoThread as error:
            if not self._has_warned:
                log.warning(
                    "cannot start a thread, so requests wait for one; raise TasksMax", extra={"error": str(error)}
                )
            self._has_warned, self._retry_timer = True, self._loop.call_later(_START_RETRY_S, self._retry)
            return None
        self.runners.append(runner)
        return runner

    def _retry(self) -> None:
        self._retry_timer = None
        self._serve_waiting()

    def _serve_waiting(self) -> None:
        while self._waiting and self._try_lend(*self._waiting[0]):
            del self._waiting[0]

    def take_back(self, worker: ThreadWorker, runner: JobRunner) -> None:
        """Take back the runner of a worker that has no job left."""
        self._lent_count -= worker.is_pooled
        if self.is_closed:
            return
        if runner.is_blocked:
            runner.jobs.put(None)
        else:
            self._idle.append(runner)
        if self._waiting:
            self._serve_waiting()
        if self._idle_timer is None:
            self._idle_timer = self._loop.call_later(IDLE_THREAD_S, self._end_unused, context=Context())

    def _end_unused(self) -> None:
        for runner in self._idle[: self._unused_count]:
            runner.jobs.put(None)
        del self._idle[: self._unused_count]
        self._unused_count = len(self._idle)
        self.runners = [runner for runner in self.runners if not runner.join(0.0)]
        self._idle_timer = self._loop.call_later(IDLE_THREAD_S, self._end_unused) if self._idle else None

    def close(self) -> None:
        """End every thread after the jobs that it has. Jobs without a thread fail with ServerStopped."""
        self.is_closed = True
        for timer in (self._idle_timer, self._retry_timer):
            if timer is not None:
                timer.cancel()
        for runner in self.runners:
            runner.jobs.put(None)
        while self._waiting:
            self._waiting.pop()[1].fail_unstarted_jobs()


class ThreadWorker:
    """Runs jobs in order, off the event loop, implementing the ``seams.Worker`` interface.

    It takes a thread for its first job. Its jobs share one context, whichever thread runs them.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, pool: _RunnerPool, pool_share: float) -> None:
        self._name, self._loop, self._pool = name, loop, pool
        self.is_pooled, self._share = bool(pool_share), pool_share or math.inf
        self.context = Context()
        self._closed = False
        self._pending_jobs = 0  # jobs whose end is not reported yet; only the event loop changes it
        self._runner: JobRunner | None = None
        self._unstarted: list[_Job] = []  # while it waits for a runner

    @property
    def is_idle(self) -> bool:
        """Whether all jobs have finished."""
        return not self._pending_jobs

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job`` from the event loop, and return a future for its result or exception.

        Raises ServerStopped after ``close``, and TooManyRequests if ``MAX_QUEUED_JOBS`` are queued.
        Abandoning or cancelling the future does not stop the job.
        """
        future: asyncio.Future[T] = self._loop.create_future()
        self.start(job, partial(_settle, future))
        return future

    def start(self, job: Callable[[], T], done: JobCallback[T]) -> None:
        """Queue ``job`` like ``run``, and call ``done`` on the event loop when it has ended."""
        if self._closed or self._pool.is_closed:
            raise ServerStopped
        if self._pending_jobs > MAX_QUEUED_JOBS:  # one of them is running
            raise TooManyRequests
        self._pending_jobs += 1
        if self._runner is not None:
            self._runner.jobs.put((self, done, job))
        else:
            self._unstarted.append((self, done, job))
            if self._pending_jobs == 1:
                self._pool.lend(self, self._share)

    @property
    def may_run_inline(self) -> bool:
        """Whether the worker is open, and all jobs have finished."""
        return not (self._pending_jobs or self._closed or self._pool.is_closed)

    def run_inline(self, job: Callable[[], T]) -> T:
        """Run ``job`` on the event loop; see ``Worker.run_inline``."""
        return job()

    def expedite(self) -> None:
        """If jobs wait for a runner, give them one regardless of this worker's share."""
        if self._unstarted:
            self._pool.expedite(self)

    def use(self, runner: JobRunner) -> None:
        """Pass the waiting jobs, and all later ones, to the runner that the pool has lent."""
        self._runner, runner.thread.name = runner, self._name
        jobs, self._unstarted = self._unstarted, []
        for job in jobs:
            runner.jobs.put(job)

    def fail_unstarted_jobs(self) -> None:
        """Fail the jobs that wait for a runner with ServerStopped."""
        while self._unstarted:
            self.end_job(self._unstarted.pop()[1], None, ServerStopped())

    def end_job(self, done: JobCallback[Any], result: object, error: BaseException | None) -> None:
        """Report the outcome of a job that has ended."""
        self._pending_jobs -= 1
        if self.is_pooled or self._closed:
            self._return_runner_if_idle()
        done(result, error)

    def _return_runner_if_idle(self) -> None:
        runner = self._runner
        if runner is not None and not self._pending_jobs and (self._closed or not runner.is_blocked):
            self._runner = None
            self._pool.take_back(self, runner)

    def close(self) -> None:
        """Refuse further jobs; those already queued still run."""
        self._closed = True
        self._return_runner_if_idle()


class ThreadWorkerFactory:
    """Creates and tracks worker threads, implementing the ``seams.WorkerFactory`` interface.

    Use it only on the event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._outbox = _Outbox(loop)
        self._pool = _RunnerPool(loop, self._outbox)

    def create_worker(self, name: str, *, pool_share: float = 0.0) -> ThreadWorker:
        """Return a new worker, whose thread is called ``name``; see ``WorkerFactory.create_worker``."""
        return ThreadWorker(name, self._loop, self._pool, pool_share)

    def create_lock(self) -> AbstractContextManager[object]:
        """Return a mutex for the jobs of different workers."""
        return threading.Lock()

    def call_on_loop(self, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` on the event loop. Call this from inside a running job.

        The callback runs before the futures of jobs that finish later are completed.
        """
        self._outbox.post(callback)

    def close(self) -> None:
        """Close every worker that this factory has created."""
        self._pool.close()

    def join(self, timeout_s: float) -> bool:
        """Block until all threads have exited, up to ``timeout_s`` each; return whether they did.

        Call ``close`` first. The futures of jobs that finish meanwhile complete only if the event
        loop runs again.
        """
        return all(runner.join(timeout_s) for runner in self._pool.runners)

    async def wait_for_threads(self, timeout_s: float) -> bool:
        """Wait until all threads have exited; return False on timeout. Call ``close`` first.

        This polls instead of joining in another thread, because Python cannot start threads while
        it exits.
        """
        until_s = self._loop.time() + timeout_s
        while not self.join(0.0):
            if self._loop.time() > until_s:
                return False
            await asyncio.sleep(_ENDED_POLL_S)
        return True


def _settle(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
        return
    if isinstance(error, StopIteration):
        # A future cannot carry StopIteration: awaiting it would look like the end of the coroutine.
        stopped = RuntimeError("a job raised StopIteration")
        stopped.__cause__ = error
        error = stopped
    future.set_exception(error)
