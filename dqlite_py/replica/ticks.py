"""When a member wakes up by itself: the core's ticks, and what is looked after with them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dqlite_py.replica.driver import Driver
from dqlite_py.replica.owned_tasks import OwnedTasks
from dqlite_py.seams import Clock, until_next


class Ticks:
    """Drives the core's clock; a late tick is not made up for, so a pause is not a burst.

    An idle member costs what it takes to wake it. So a follower's tick comes with its leader's
    heartbeat, and the timer waits half an interval longer for that. If none comes, the second tick
    and all others are where they would have been: nobody campaigns sooner or later for it.
    """

    def __init__(
        self,
        driver: Driver,
        clock: Clock,
        interval_s: float,
        tasks: OwnedTasks,
        beside: Callable[[bool], None],
    ) -> None:
        """``beside`` is called with each tick, and told whether it is late by an interval."""
        self._driver = driver
        self._clock = clock
        self._interval_s = interval_s
        self._tasks = tasks
        self._beside = beside
        self._due_s = 0.0
        self._patience_s = 0.0  # beyond ``_due_s``, for a heartbeat
        self._timer: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Tick until cancelled."""
        self._due_s = self._clock.now_s() + self._interval_s
        self._driver.heartbeat_comes = self._with_heartbeat
        self._set_timer()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self._driver.heartbeat_comes = None
            self._stop_timer()

    def _with_heartbeat(self) -> None:
        """Tick now if a tick is due soon: the heartbeat has woken the process already."""
        now_s = self._clock.now_s()
        if now_s >= self._due_s - self._interval_s / 2:
            self._stop_timer()
            self._due_s = now_s + self._interval_s
            self._patience_s = self._interval_s / 2
            self._tick(late=False)
            self._set_timer()

    def _at_time(self) -> None:
        now_s = self._clock.now_s()
        late = now_s - self._due_s - self._patience_s >= self._interval_s
        if self._driver.leads:  # with all else that is done now and then
            self._due_s = now_s + until_next(now_s, self._interval_s)
        else:
            self._due_s = max(self._due_s + self._interval_s, now_s)
        self._patience_s = 0.0
        self._tick(late=late)
        self._driver.take_outputs()
        self._set_timer()

    def _tick(self, *, late: bool) -> None:
        try:
            self._driver.tick()
            self._beside(late)
        except Exception as error:  # the event loop, which has called, would only log it
            self._tasks.fail(error)

    def _set_timer(self) -> None:
        wait_s = max(0.0, self._due_s + self._patience_s - self._clock.now_s())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._at_time)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
