"""A time limit per event loop iteration for the work of tenants (SQL users or databases)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from dqlite_py.lib.loop.throttle import TENANT_THROTTLE

_COST_FACTOR: Final = 2  # the counted work causes at least as much follow-up work


class LoopShare:
    """Limits tenants (SQL users or databases) to ``budget_s`` seconds per event loop iteration.

    Further work is deferred to later iterations, round-robin across tenants. Everything else on the
    loop therefore waits for at most the budget plus one work item, however much is queued. If the
    event loop lags, ``TENANT_THROTTLE`` also adds a pause each time the budget is used up. Use this
    class only on the event loop.
    """

    def __init__(self, budget_s: float) -> None:
        self.budget_s = budget_s
        self.is_exhausted = False  # if so, new work must be deferred
        self._spent_s = 0.0
        self._queues: dict[str, deque[Callable[[], float]]] = {}  # by tenant, in round-robin order

    def charge(self, cost_s: float) -> None:
        """Count ``cost_s`` seconds of work against this event loop iteration's time budget."""
        self._spent_s += cost_s
        if self._spent_s >= self.budget_s:
            self._start_deferring()

    def defer(self, tenant: str, work: Callable[[], float]) -> None:
        """Queue ``work`` for a later event loop iteration.

        ``work`` must return the seconds that it took.
        """
        self._queues.setdefault(tenant, deque()).append(work)
        self._start_deferring()

    async def admit(self, tenant: str, cost_s: float) -> None:
        """Wait until an event loop iteration has time for about ``cost_s`` seconds of work.

        Returns immediately if the current iteration's budget is not used up.
        """
        if self.is_exhausted:
            await self.wait_for_later_iteration(tenant, cost_s)
        else:
            self.charge(cost_s)

    async def wait_for_later_iteration(self, tenant: str, cost_s: float) -> None:
        """Wait for a later event loop iteration with time for about ``cost_s`` seconds of work.

        Unlike ``admit``, this always yields to the event loop, even if the current iteration has
        time left.
        """
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.defer(tenant, partial(_resolve, admitted, cost_s))
        await admitted

    def _start_deferring(self) -> None:
        if not self.is_exhausted:
            self.is_exhausted = True
            loop = asyncio.get_running_loop()
            if TENANT_THROTTLE.mark_active_and_check_throttled() and self._spent_s > 0:
                loop.call_later(TENANT_THROTTLE.pause_s(self._spent_s * _COST_FACTOR), self._run_deferred)
            else:
                loop.call_soon(self._run_deferred)

    def _run_deferred(self) -> None:
        queues, self._spent_s = self._queues, 0.0
        try:
            while queues and self._spent_s < self.budget_s:
                tenant = next(iter(queues))
                queue = queues.pop(tenant)
                work = queue.popleft()
                if queue:
                    queues[tenant] = queue
                cost_s = work()
                self._spent_s += cost_s
        finally:  # an error in one work item must not strand the rest
            self.is_exhausted = False
            if queues or self._spent_s >= self.budget_s:
                self._start_deferring()


def _resolve(admitted: asyncio.Future[None], cost_s: float) -> float:
    if admitted.done():
        return 0.0
    admitted.set_result(None)
    return cost_s
