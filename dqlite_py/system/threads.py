"""Worker threads that run blocking jobs and deliver the results to the event loop with few wakeups.

They implement the ``seams.Worker`` interface, which tests replace with a fake.
"""

from __future__ import annotations

import asyncio
import os
import queue
import threading
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import Context, copy_context
from typing import Any, TypeVar, cast

from dqlite_py.errors import ServerStopped, TooManyRequests
from dqlite_py.system import time_slices

T = TypeVar("T")

_Job = tuple["asyncio.Future[Any]", Callable[[], Any]]

MAX_QUEUED_JOBS = 10_000
"""The limit of a worker's queue. Callers stay far below it; it only catches bugs."""

STACK_BYTES = 16 << 20
"""Address space for a thread's stack; ``user_sql.nesting`` keeps SQLite's recursion within it."""

_ENDED_POLL_S = 0.002
# Not the lowest priority, because the thread needs the GIL and SQLite's mutexes before it ends.
_DEMOTED_NICENESS = 15  # added to that of the process
_STACK_SIZE_LOCK = threading.Lock()  # the setting is global


def _start(thread: threading.Thread) -> None:
    """Start a thread with a stack of ``STACK_BYTES``, whatever the default of the process is."""
    with _STACK_SIZE_LOCK:
        before_bytes = threading.stack_size(STACK_BYTES)
        try:
            thread.start()
        finally:
            threading.stack_size(before_bytes)


class WorkerThread(threading.Thread):
    """A thread that runs the jobs of ``worker``."""

    worker: ThreadWorker
    is_demoted = False
    final_context: Context | None = None  # set by a demoted thread that has completed its job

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


class ThreadWorker:
    """A worker thread that runs jobs in order, implementing the ``seams.Worker`` interface.

    The thread starts with the first job.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, outbox: _Outbox) -> None:
        self._loop = loop
        self._outbox = outbox
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._closed = False
        self._pending_jobs = 0  # jobs whose future is not done; only the event loop changes it
        self._name = name
        self._thread: WorkerThread | None = None
        self._other_threads: list[WorkerThread] = []  # see ``abandon_job`` and ``demote_job``
        self._running: asyncio.Future[Any] | None = None  # the future of the thread's current job

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job`` from the event loop, and return a future for its result or exception.

        Raises ServerStopped after ``close``, and TooManyRequests if ``MAX_QUEUED_JOBS`` are queued.
        Abandoning or cancelling the future does not stop the job.
        """
        if self._closed:
            raise ServerStopped
        if self._jobs.qsize() >= MAX_QUEUED_JOBS:
            raise TooManyRequests
        if self._thread is None:
            self._start_thread([])
        future: asyncio.Future[T] = self._loop.create_future()
        self._pending_jobs += 1
        self._jobs.put((future, job))
        return future

    def run_inline_if_idle(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Run ``job`` on the event loop if the worker is idle, or else queue it for the thread.

        Returns a future for the job's result or exception.
        """
        if self._pending_jobs or self._closed:
            return self.run(job)
        future: asyncio.Future[T] = self._loop.create_future()
        try:
            result = job()
        except BaseException as error:  # as on the thread
            _settle_error(future, error)
        else:
            future.set_result(result)
        return future

    def _start_thread(self, first_jobs: list[_Job], predecessor: threading.Thread | None = None) -> None:
        thread = WorkerThread(target=self._serve, args=(first_jobs, predecessor), name=self._name, daemon=False)
        thread.worker, self._thread = self, thread
        _start(thread)

    def abandon_job(self, substitute: Callable[[], object], *, may_overlap: bool) -> None:
        """Give up on the running job, and complete its future with the outcome of ``substitute`` instead.

        ``substitute`` and all later jobs run on a new thread. Without ``may_overlap``, the later jobs
        still wait for the abandoned one. The old thread gets a low priority, and ends with its job.
        Any thread may call this, but must ensure that the job does not end during the call.
        """
        old, future = self._thread, self._running
        assert old is not None
        assert future is not None
        self._other_threads = [*filter(threading.Thread.is_alive, self._other_threads), old]
        old.lower_priority()
        self._start_thread([(future, substitute)], None if may_overlap else old)

    def demote_job(self) -> None:
        """Let the running job finish at a low CPU priority. Later jobs run on a new thread, in the same context.

        The caller must ensure that the job does not end during the call. The new thread inherits its priority.
        """
        old = self._thread
        assert old is not None
        spare = WorkerThread(target=self._succeed, args=(old,), name=self._name, daemon=False)
        spare.worker = self
        _start(spare)
        self._other_threads = [*filter(threading.Thread.is_alive, self._other_threads), spare]
        old.is_demoted = True
        old.lower_priority()

    def _succeed(self, demoted: WorkerThread) -> None:
        demoted.join()
        if demoted.final_context is not None:  # otherwise its job was abandoned, and another thread has taken over
            self._thread = cast(WorkerThread, threading.current_thread())
            demoted.final_context.run(self._serve, [], None)

    def close(self) -> None:
        """Refuse further jobs; those already queued still run, then the thread ends."""
        if not self._closed:
            self._closed = True
            self._jobs.put(None)

    @property
    def has_ended(self) -> bool:
        """Whether the worker is closed and its thread, if it was started, has exited."""
        return self._closed and self.join(0.0)

    def join(self, timeout_s: float | None = None) -> bool:
        """Block until its threads have ended, up to ``timeout_s`` each; return whether they have.

        Call ``close`` first.
        """
        threads = [] if self._thread is None else [self._thread, *self._other_threads]
        for thread in threads:
            if thread.is_alive():
                thread.join(timeout_s)
        return not any(thread.is_alive() for thread in threads)

    def _serve(self, first_jobs: list[_Job], predecessor: threading.Thread | None) -> None:
        time_slices.enable_slicing_for_thread()
        thread = cast(WorkerThread, threading.current_thread())
        while (item := first_jobs.pop() if first_jobs else self._jobs.get()) is not None:
            future, job = item
            self._running = future
            try:
                try:
                    result = job()
                finally:
                    time_slices.release_slice()
            except BaseException as error:  # the waiting coroutine must receive it
                if thread is not self._thread:
                    return
                self._outbox.post(self._failed, future, error)
            else:
                if thread is not self._thread:
                    return
                self._outbox.post(self._ended, future, result)
                del result
            # Until the next job arrives this frame must not keep the last one's objects alive.
            self._running = None
            del item, future, job
            if predecessor is not None:
                predecessor.join()
            if thread.is_demoted:
                thread.final_context = copy_context()
                return

    def _ended(self, future: asyncio.Future[Any], result: object) -> None:
        self._pending_jobs -= 1
        if not future.done():
            future.set_result(result)

    def _failed(self, future: asyncio.Future[Any], error: BaseException) -> None:
        self._pending_jobs -= 1
        _settle_error(future, error)


class ThreadWorkerFactory:
    """Creates and tracks worker threads, implementing the ``seams.WorkerFactory`` interface.

    Use it only on the event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._outbox = _Outbox(loop)
        self._workers: list[ThreadWorker] = []

    def create_worker(self, name: str) -> ThreadWorker:
        """Return a new worker. Its thread is called ``name``, and starts with the first job."""
        worker = ThreadWorker(name, self._loop, self._outbox)
        self._workers = [made for made in self._workers if not made.has_ended]
        self._workers.append(worker)
        return worker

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
        for worker in self._workers:
            worker.close()

    def join(self, timeout_s: float) -> bool:
        """Block until all threads have exited, up to ``timeout_s`` each; return whether they did.

        Call ``close`` first. The futures of jobs that finish meanwhile complete only if the event
        loop runs again.
        """
        return all(worker.join(timeout_s) for worker in self._workers)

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


def _settle_error(future: asyncio.Future[Any], error: BaseException) -> None:
    if future.done():
        return
    if isinstance(error, StopIteration):
        # A future cannot carry StopIteration: awaiting it would look like the end of the coroutine.
        stopped = RuntimeError("a job raised StopIteration")
        stopped.__cause__ = error
        error = stopped
    future.set_exception(error)
