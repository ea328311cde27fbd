"""Fair scheduling of connections' work that does not fit into one event loop iteration."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from dqlite_py.lib.loop.client_context import CURRENT_CLIENT

ITERATION_BUDGET_S = 0.002  # for all connections together, before other callbacks run
THROTTLED_TIME_SHARE = 0.2  # of the loop's time, for all throttled connections together
MAX_HANDLERS_PER_ITERATION = 8  # they cause about a millisecond of work


class Schedulable(Protocol):
    """A connection with unprocessed input that ``FairScheduler`` can run in time slices."""

    @property
    def is_throttled(self) -> bool:
        """Whether the peer gets less processing time because it is near a rate limit on frames."""

    def process_input(self) -> bool:
        """Process one time slice of the received input; return whether more input remains."""


class FairScheduler:
    """Gives time slices to the connections that have unprocessed input, in round-robin order.

    Throttled connections, whose peers flood the server with frames, wait in a separate queue.
    Together they get a fixed share of the event loop's time, so an attacker gains nothing by
    opening more connections or by reconnecting.
    """

    def __init__(self) -> None:
        self._waiting: deque[Schedulable] = deque()
        self._throttled: deque[Schedulable] = deque()
        self._scheduled = False
        self._throttled_scheduled = False

    def enqueue(self, connection: Schedulable) -> None:
        """Schedule a time slice for ``connection``, which must not be queued already."""
        if connection.is_throttled:
            self._throttled.append(connection)
            self._schedule_throttled(0.0)
        else:
            self._waiting.append(connection)
            self._schedule()

    def _schedule(self) -> None:
        if self._waiting and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _schedule_throttled(self, pause_s: float) -> None:
        if self._throttled and not self._throttled_scheduled:
            self._throttled_scheduled = True
            asyncio.get_running_loop().call_later(pause_s, self._run_throttled)

    def _run(self) -> None:
        self._scheduled = False
        loop = asyncio.get_running_loop()
        end_s = loop.time() + ITERATION_BUDGET_S
        try:
            for _ in range(len(self._waiting)):
                self._run_slice(self._waiting.popleft())
                if loop.time() >= end_s:
                    break
        finally:  # a bug in one connection must not stall the others
            self._schedule()

    def _run_throttled(self) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            self._run_slice(self._throttled.popleft())
        finally:
            self._throttled_scheduled = False
            self._schedule_throttled((loop.time() - began_s) * (1.0 / THROTTLED_TIME_SHARE - 1.0))

    def _run_slice(self, connection: Schedulable) -> None:
        if connection.process_input():
            self.enqueue(connection)


class HandlerPacer:
    """Limits how many request handlers are started or cancelled in one event loop iteration.

    A connection may open thousands of HTTP/2 streams, or lose them all at once, and handling them
    all together would delay other clients. Starts and cancellations run immediately up to a limit
    per iteration. The rest are queued, in order for each connection and round-robin across
    connections.
    """

    def __init__(self) -> None:
        # In round-robin order.
        self.pending_by_client: dict[object, deque[Callable[[], object]]] = {}
        # In this iteration; 0 while any work is pending.
        self._remaining = MAX_HANDLERS_PER_ITERATION
        self._scheduled = False

    def submit(self, client: object, work: Callable[[], object]) -> None:
        """Call ``work`` now, or queue it if this event loop iteration has reached its limit.

        ``work`` starts or cancels a request handler, and must not raise.
        """
        if self._remaining:
            self._remaining -= 1
            self._schedule()
            work()
        else:
            self.pending_by_client.setdefault(client, deque()).append(work)

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run_pending)

    def _run_pending(self) -> None:
        self._scheduled = False
        self._remaining = MAX_HANDLERS_PER_ITERATION
        waiting = self.pending_by_client
        while waiting and self._remaining:
            self._remaining -= 1
            self._schedule()
            client = next(iter(waiting))
            queue = waiting.pop(client)
            work = queue.popleft()
            if queue:
                waiting[client] = queue
            CURRENT_CLIENT.set(client)
            work()
