"""A simulated process, which can be suspended, and whose threads wait for its disk.

All members share one virtual loop. A context variable says to which process a callback belongs, and
the loop holds back the callbacks of a suspended process. A disk operation delays the thread that
performs it. If that thread is the event loop, the whole process is suspended.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine, Set
from contextvars import Context, ContextVar
from functools import partial
from itertools import dropwhile
from typing import Any, TypeVar

from dqlite_py.lib.disk_activity import DiskActivity, DiskOperation
from tests.kit.simulation.device import Device, Request
from tests.kit.simulation.loop import SimWorker, SimWorkers

T = TypeVar("T")

_CURRENT: ContextVar[SimProcess] = ContextVar("process")


class _ReadyQueue(deque[asyncio.Handle]):
    """Replaces the loop's queue of ready callbacks, to divert those of suspended processes."""

    def __init__(self, loop: Any) -> None:
        super().__init__(loop._ready)
        self._skipped = asyncio.Handle(int, (), loop)
        self._skipped.cancel()

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        process = handle._context.get(_CURRENT)  # type: ignore[attr-defined]
        return handle if process is None or process.admit(handle) else self._skipped


class SimProcess:
    """The scheduling of one member, across its restarts. Its disk must call ``wait_for_disk``."""

    def __init__(self) -> None:
        self._loop: Any = asyncio.get_running_loop()
        if not isinstance(self._loop._ready, _ReadyQueue):
            self._loop._ready = _ReadyQueue(self._loop)
        self.context = Context()
        self.context.run(_CURRENT.set, self)
        self.device = Device()
        self.loop_blocked_s = 0.0  # how long the event loop has waited for the disk in total
        self._held: list[asyncio.Handle] = []
        self._wakeup: asyncio.TimerHandle | None = None
        self._thread_s = 0.0  # the time as the running thread sees it
        self._job_requests: list[Request] | None = None  # while a worker runs a job

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run ``work``, and all that it starts, in this process."""
        return asyncio.create_task(work, context=self.context.copy())

    def suspend_until(self, end_s: float) -> None:
        """Run no callback, timer or job of this process before ``end_s``."""
        if self._wakeup is not None:
            end_s = max(end_s, self._wakeup.when())
            self._wakeup.cancel()
        self._wakeup = self._loop.call_at(end_s, self.resume, context=Context())

    def resume(self) -> None:
        """End a suspension. As in asyncio, the input that has arrived is handled before the timers."""
        if self._wakeup is not None:
            self._wakeup.cancel()
        held, self._held, self._wakeup = self._held, [], None
        held.sort(key=lambda handle: isinstance(handle, asyncio.TimerHandle))
        self._loop._ready.extendleft(reversed(held))

    def admit(self, handle: asyncio.Handle) -> bool:
        """Return whether a callback may run now. Otherwise keep it until the process resumes."""
        if self._wakeup is not None:
            self._held.append(handle)
            return False
        self._thread_s = self._loop.time()
        return True

    def time_s(self) -> float:
        """Return the loop's time, or within the process, that of its event loop after its waits for the disk."""
        return self._thread_s if _CURRENT.get(None) is self else self._loop.time()

    def wait_for_disk(self, operation: str, sectors: Set[int] = frozenset()) -> None:
        """Delay the running thread by the duration of a disk operation."""
        requests = self.device.requests_of(operation, sectors)
        if self._job_requests is not None:
            if requests[0].is_sync or not self._job_requests or self._job_requests[-1].is_sync:
                self._job_requests += requests  # consecutive buffered writes wait as one
            return
        began_s = end_s = self.time_s()
        for request in requests:
            end_s = self.device.enqueue(request, end_s)
        self._thread_s = end_s
        if end_s > began_s:
            self.loop_blocked_s += end_s - began_s
            self.suspend_until(end_s)

    def run_on_worker(self, job: Callable[[], None]) -> None:
        """Run ``job`` as a worker thread. Its disk operations are only recorded, for ``take_job_requests``."""
        self._job_requests = []
        try:
            job()
        finally:
            self._job_requests = None

    def take_job_requests(self) -> list[Request]:
        """Return the disk operations of the running job. A job that runs inline has waited for its own."""
        requests, self._job_requests = self._job_requests, None
        return requests or []


class ProcessWorkers(SimWorkers):
    """The worker threads of a ``SimProcess``. They report their waits for the disk to ``activity``."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, seed: object, process: SimProcess, activity: DiskActivity
    ) -> None:
        super().__init__(loop, seed)
        self.process = process
        self.activity = activity

    def create_worker(self, name: str, *, pool_share: float = 0.0) -> SimWorker:
        self._made += 1
        return _ProcessWorker(self, self._loop, name, random.Random(f"{self._seed}/{self._made}/{name}"))


class _ProcessWorker(SimWorker):
    """A thread whose jobs take as long as their disk operations.

    A job is atomic, so it takes effect either before or after its wait. A job of the log takes
    effect afterwards, so that a power cut loses its entries. Other jobs take effect first, because
    only running them shows whether they use the disk.
    """

    _owner: ProcessWorkers
    _has_synced = False  # the current job has waited for its first sync in advance

    def _schedule(self) -> None:
        latency_s = self._owner.latency_s(self._rng, self._name)
        self._loop.call_later(latency_s, self._begin_first, context=self._owner.process.context)

    def _begin_first(self) -> None:
        process = self._owner.process
        self._has_synced = self._name == "raft-log" and process.device.delays_syncs(self._loop.time())
        self._wait_for([Request(is_sync=True)] * self._has_synced, partial(process.run_on_worker, self._run_first))

    def _finish_first(self, result: object, error: Exception | None) -> None:
        process, finish = self._owner.process, partial(super()._finish_first, result, error)
        requests = process.take_job_requests()
        if self._has_synced:
            self._has_synced = False
            requests = list(dropwhile(lambda request: not request.is_sync, requests))[1:]
        if process.time_s() > self._loop.time():
            self._loop.call_at(process.time_s(), finish)
        else:
            self._wait_for(requests, finish)

    def _end_wait(self, operation: DiskOperation, requests: list[Request], then: Callable[[], None]) -> None:
        self._owner.activity.end(operation)
        self._wait_for(requests, then)

    def _wait_for(self, requests: list[Request], then: Callable[[], None]) -> None:
        """Submit one request after another, so that those of other threads get between them."""
        owner, now_s = self._owner, self._loop.time()
        while requests and not owner.stopped:
            request = requests.pop(0)
            operation = owner.activity.begin(request.sync_bytes)
            if (end_s := owner.process.device.enqueue(request, now_s)) > now_s:
                self._loop.call_at(end_s, self._end_wait, operation, requests, then)
                return
            owner.activity.end(operation)
        then()
