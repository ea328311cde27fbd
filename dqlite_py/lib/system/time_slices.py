"""Time slices that share the CPU fairly among the threads that run users' SQL.

Every running statement has its own thread, so the operating system would give most of the CPU to a user
with many statements, and all of these threads would compete with the event loop for the GIL.
Instead, such a thread calls ``wait_for_slice`` from SQLite's progress handler, and sleeps there
until its tenant (its user or database) is scheduled. Like the GIL, the scheduler is global to the
process.

While the event loop lags, ``loop/throttle`` slows SQL down. Each slice then adds a pause to the
total that its tenant owes (its debt), and a tenant that owes too much must wait. The pauses
therefore fall on the tenants that use the CPU.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic, thread_time
from typing import Final

from dqlite_py.lib.loop.throttle import TENANT_THROTTLE

SLICE_S: Final = 0.004
"""A job that has used one full slice is long, and competes for the few slots of long jobs."""
SLOT_LEASE_S: Final = 0.05
"""A job that reports no progress for this long is waiting for I/O, and loses its slot."""
MAX_SHORT_JOBS: Final = 4
_MAX_LONG_JOBS: Final = 4  # on any machine: each of them needs the GIL for every row
_MAX_POLL_S: Final = 0.5
TENANT_CREDIT_S: Final = 0.1
"""A tenant may owe pauses of this length and still run."""
_MAX_DEBT_S: Final = 3.0


@dataclass(eq=False, slots=True)
class TimeSlicedJob:
    """The time-slice scheduling state of the SQL job that one worker thread is running."""

    tenant: str
    is_cancelled: Callable[[], bool] = bool  # a cancelled job stops waiting for a slice
    slice_start_cpu_s: float | None = None  # the thread's CPU time, if the slice is throttled
    prepaid_pause_s: float = 0.0  # charged to the tenant in advance for this slice
    is_long: bool = False
    slice_started_s: float | None = None  # None while the job has no slice
    wakeup: threading.Lock | None = None  # locked while its thread sleeps


class TenantRoundRobin:
    """Chooses which SQL jobs may run, round-robin across users or databases and their jobs.

    At most ``slots`` jobs run at once. The class has no clock and no threads: its methods return
    the jobs that may now start, and the caller wakes them.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self.running: dict[TimeSlicedJob, float] = {}  # with the start of each slice, oldest first
        self.waiting = 0
        self._debts: dict[str, float] = {}  # when each tenant's pauses end; dropped once past
        self._queues: dict[str, deque[TimeSlicedJob]] = {}  # by tenant, in round-robin order

    def add(self, job: TimeSlicedJob, now_s: float) -> list[TimeSlicedJob]:
        """Queue a job for its next time slice, and return the jobs that may now start.

        If the job is running, its current slice ends.
        """
        self.running.pop(job, None)
        job.slice_started_s = None
        self._queues.setdefault(job.tenant, deque()).append(job)
        self.waiting += 1
        return self.assign_slots(now_s)

    def remove(self, job: TimeSlicedJob, now_s: float) -> list[TimeSlicedJob]:
        """Remove a job from the running jobs, and return the waiting jobs that may now start."""
        self.running.pop(job, None)
        return self.assign_slots(now_s) if self.waiting else []

    def withdraw(self, job: TimeSlicedJob) -> None:
        """Remove a waiting job from its queue."""
        queue = self._queues[job.tenant]
        queue.remove(job)
        self.waiting -= 1
        if not queue:
            del self._queues[job.tenant]

    def assign_slots(self, now_s: float) -> list[TimeSlicedJob]:
        """Start waiting jobs while the concurrency limit allows, and return the started jobs.

        A job that has held its slot for ``SLOT_LEASE_S`` is assumed to be blocked on I/O, and loses
        the slot to a waiting job.
        """
        running, queues, started = self.running, self._queues, []
        while queues:
            if len(running) >= self._slots:
                oldest, since_s = next(iter(running.items()))
                if now_s - since_s < SLOT_LEASE_S:
                    break
                del running[oldest]
            tenant = next(iter(queues)) if TENANT_THROTTLE.share == 1.0 else self._next_solvent(now_s)
            if tenant is None:
                break
            queue = queues.pop(tenant)
            job = queue.popleft()
            if queue:
                queues[tenant] = queue
            self.waiting -= 1
            running[job] = job.slice_started_s = now_s
            if TENANT_THROTTLE.share < 1.0:  # in advance, because a slice may not end for seconds
                self.charge(job, SLICE_S, now_s)
            started.append(job)
        return started

    def charge(self, job: TimeSlicedJob, cpu_s: float, now_s: float) -> None:
        """Convert the CPU time of an SQL job into a pause that its user or database must take.

        This is how SQL is slowed down while the event loop lags. ``cpu_s`` is the CPU time of one
        time slice. If a pause was already estimated for that slice, the new pause replaces it. A
        user or database that has accumulated too much pause time gets no new slice until that time
        has passed.
        """
        debts = self._debts = {name: end_s for name, end_s in self._debts.items() if end_s > now_s}
        end_s = debts.setdefault(job.tenant, now_s) - job.prepaid_pause_s
        # The tenants that owe pauses split one share of the time, so each pauses longer.
        job.prepaid_pause_s = TENANT_THROTTLE.pause_s(cpu_s) * len(debts)
        debts[job.tenant] = min(end_s + job.prepaid_pause_s, now_s + _MAX_DEBT_S)

    def _next_solvent(self, now_s: float) -> str | None:
        limit_s, debts = now_s + TENANT_CREDIT_S, self._debts
        return next((name for name in self._queues if debts.get(name, now_s) <= limit_s), None)


class TimeSliceScheduler:
    """Limits how many threads run SQL at once, by blocking each until it gets a time slice.

    Jobs in their first slice have a separate concurrency limit from longer jobs, so a short
    statement never waits for a long one. Thread-safe.
    """

    def __init__(self, long_slots: int, short_slots: int = MAX_SHORT_JOBS) -> None:
        self._lock = threading.Lock()
        self._short = TenantRoundRobin(short_slots)
        self._long = TenantRoundRobin(long_slots)

    def wait_for_slot(self, job: TimeSlicedJob) -> None:
        """Block the calling thread until its job gets a new time slice, or is cancelled.

        A job that needs a second slice counts as long-running from then on, and queues with the
        other long-running jobs.
        """
        with self._lock:
            now_s = monotonic()
            self._charge(job, now_s)
            if job.slice_started_s is not None and not job.is_long:
                job.is_long = True
                _wake(self._short.remove(job, now_s))
            slots = self._long if job.is_long else self._short
            _wake(slots.add(job, now_s))
            if job.slice_started_s is None:
                job.wakeup = threading.Lock()
                job.wakeup.acquire()
            wakeup = job.wakeup
        if wakeup is not None:
            self._sleep_in_queue(job, slots, wakeup)
        if TENANT_THROTTLE.mark_active_and_check_throttled() and job.slice_started_s is not None:
            job.slice_start_cpu_s = thread_time()

    def _sleep_in_queue(self, job: TimeSlicedJob, slots: TenantRoundRobin, wakeup: threading.Lock) -> None:
        # The sleeping threads check for expired leases and paid debts, together about once per
        # lease.
        while not wakeup.acquire(timeout=min(SLOT_LEASE_S * max(1, slots.waiting), _MAX_POLL_S)):
            is_cancelled = job.is_cancelled()
            with self._lock:
                _wake(slots.assign_slots(monotonic()))
                if is_cancelled and job.slice_started_s is None:
                    slots.withdraw(job)
                    job.wakeup = None
                    return

    def _charge(self, job: TimeSlicedJob, now_s: float) -> None:
        """Account for the CPU time that an SQL job used in the time slice that just ended.

        While the event loop lags, the job's user or database must pause in proportion to its CPU
        time. The pause was estimated when the slice began. This method corrects it with the
        measured CPU time.
        """
        if job.slice_start_cpu_s is not None:
            slots = self._long if job.is_long else self._short
            slots.charge(job, thread_time() - job.slice_start_cpu_s, now_s)
        job.slice_start_cpu_s, job.prepaid_pause_s = None, 0.0

    def release(self, job: TimeSlicedJob) -> None:
        """End the job's time slice, and wake the next waiting job."""
        with self._lock:
            now_s = monotonic()
            self._charge(job, now_s)
            _wake((self._long if job.is_long else self._short).remove(job, now_s))
            job.slice_started_s = None


def _wake(jobs: list[TimeSlicedJob]) -> None:
    for job in jobs:
        wakeup, job.wakeup = job.wakeup, None
        if wakeup is not None:
            wakeup.release()


def _cpu_count() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


class _ThreadState(threading.local):
    may_sleep = False
    job: TimeSlicedJob | None = None


_SCHEDULER: Final = TimeSliceScheduler(min(max(1, _cpu_count() - 1), _MAX_LONG_JOBS))
_THREAD: Final = _ThreadState()


def enable_slicing_for_thread() -> None:
    """Subject the calling thread to time slicing, so that ``wait_for_slice`` may put it to sleep.

    The thread must then call ``release_slice`` at the end of each job.
    """
    _THREAD.may_sleep = True


def wait_for_slice(tenant: str, is_cancelled: Callable[[], bool] | None = None) -> TimeSlicedJob | None:
    """Return at once while this thread's time slice lasts; otherwise sleep until its next slice.

    The sleep ends early when ``is_cancelled`` returns True. If that argument is omitted, the
    function last passed for the same job is used. Does nothing on a thread that has not called
    ``enable_slicing_for_thread``, such as the event loop's. Otherwise it returns the thread's job.
    """
    job = _THREAD.job
    if job is None:
        if not _THREAD.may_sleep:
            return None
        job = _THREAD.job = TimeSlicedJob(tenant)
    elif job.slice_started_s is not None and monotonic() - job.slice_started_s < SLICE_S:
        return job
    job.tenant = tenant  # a batch of writes has requests of several tenants
    job.is_cancelled = is_cancelled or job.is_cancelled
    _SCHEDULER.wait_for_slot(job)
    return job


def wait_if_slice_expired() -> None:
    """If this thread's time slice has run out, sleep until it gets the next one.

    The slice is charged to the same tenant (user or database) as before. Does nothing if the
    thread's current job has not called ``wait_for_slice`` yet.
    """
    if _THREAD.job is not None:
        wait_for_slice(_THREAD.job.tenant)


def release_slice() -> None:
    """Give up this thread's time slice, because its job has ended or is about to sleep."""
    job = _THREAD.job
    if job is not None:
        _THREAD.job = None
        _SCHEDULER.release(job)
