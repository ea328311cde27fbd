"""The timer that advances the Raft core's clock and runs the replica's periodic checks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from dqlite_py.seams import Clock, delay_to_next_multiple


class RaftTicker:
    """Generates Raft ticks. A missed tick is not made up for, so a pause causes no burst.

    An idle member spends most of its CPU time on waking up. To save a wake-up, a follower ticks
    when its leader's heartbeat arrives, and delays its own timer by half an interval to give the
    heartbeat time. If heartbeats stop, only the first tick is late, so election timing is
    unaffected.
    """

    def __init__(
        self, driver: RaftDriver, clock: Clock, interval_s: float, tasks: OwnedTasks, on_tick: Callable[[bool], None]
    ) -> None:
        """Create a ticker that calls ``on_tick(late)`` on each Raft tick.

        ``late`` is True if the tick is overdue by at least one tick interval.
        """
        self._driver = driver
        self._clock = clock
        self._interval_s = interval_s
        self._tasks = tasks
        self._on_tick = on_tick
        self._due_s = 0.0
        self._grace_s = 0.0  # how long after ``_due_s`` the timer waits for a heartbeat
        self._timer: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Tick until cancelled."""
        self._due_s = self._clock.now_s() + self._interval_s
        self._driver.on_heartbeat = self._on_heartbeat
        self._set_timer()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self._driver.on_heartbeat = None
            self._stop_timer()

    def _on_heartbeat(self) -> None:
        """Tick now if a tick is due soon, because the heartbeat has already woken the process."""
        now_s = self._clock.now_s()
        if now_s >= self._due_s - self._interval_s / 2:
            self._stop_timer()
            self._due_s = now_s + self._interval_s
            self._grace_s = self._interval_s / 2
            self._tick(late=False)
            self._set_timer()

    def _on_timer(self) -> None:
        now_s = self._clock.now_s()
        late = now_s - self._due_s - self._grace_s >= self._interval_s
        if self._driver.is_leader:  # aligned with the other periodic timers, to save wake-ups
            self._due_s = now_s + delay_to_next_multiple(now_s, self._interval_s)
        else:
            self._due_s = max(self._due_s + self._interval_s, now_s)
        self._grace_s = 0.0
        self._tick(late=late)
        self._driver.process_outputs()
        self._set_timer()

    def _tick(self, *, late: bool) -> None:
        try:
            self._driver.tick()
            self._on_tick(late)
        except Exception as error:  # pragma: no cover - unexpected error
            # In a callback, the event loop would only log the error.
            self._tasks.fail(error)

    def _set_timer(self) -> None:
        wait_s = max(0.0, self._due_s + self._grace_s - self._clock.now_s())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._on_timer)

    def _stop_timer(self) -> None:
        if self._timer is not None:  # pragma: no branch - defensive
            self._timer.cancel()
