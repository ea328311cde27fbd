"""The timer that advances the Raft core's clock and runs the replica's periodic checks."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from dqlite_py.lib.seams import Clock, delay_to_next_multiple
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.owned_tasks import OwnedTasks

_MAX_IDLE_ENTRIES: Final = 2  # appended between two wake-ups
_MIN_IDLE_ELECTION_TICKS: Final = 10  # leaves five heartbeats for each election timeout, as etcd requires
_CAUTION_S: Final = 5.0  # after a late wake-up, in which no tick is postponed


class RaftTicker:
    """Generates Raft ticks. A missed tick is not made up for, so a pause causes no burst.

    An idle member spends most of its CPU time on waking up. To save a wake-up, a follower ticks
    when its leader's heartbeat arrives, and delays its own timer by half an interval to give the
    heartbeat time. If heartbeats stop, only the first tick is late, so election timing is
    unaffected. While few entries arrive, each member also postpones every other tick until the next
    one, and the leader sends one heartbeat for both.
    """

    def __init__(
        self,
        driver: RaftDriver,
        clock: Clock,
        interval_s: float,
        tasks: OwnedTasks,
        on_tick: Callable[[bool, float], None],
    ) -> None:
        """Create a ticker that calls ``on_tick(late, postponed_s)`` once for each wake-up with a tick.

        ``late`` is True if the wake-up is overdue by at least one tick interval. ``postponed_s`` is the
        part of the time since the last call that the ticker has slept in addition, on purpose.
        """
        self._driver = driver
        self._clock = clock
        self._interval_s = interval_s
        self._tasks = tasks
        self._on_tick = on_tick
        self.after_tick: Callable[[], None] | None = None  # for periodic work that shares the wake-ups
        self._due_s = 0.0
        self._grace_s = 0.0  # how long after ``_due_s`` the timer waits for a heartbeat
        self._postponed_s = 0.0  # one interval if the tick at ``_due_s`` waits for the next one
        self._last_index = 0  # of the log, at the last wake-up
        self._late_s = -math.inf  # when a wake-up was last more than half an interval late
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
            if now_s < self._due_s + self._interval_s / 2:
                self._postponed_s = 0.0
            elif now_s > self._timer_s:
                self._late_s = now_s
            self._due_s = now_s + self._interval_s
            self._grace_s = self._interval_s / 2
            self._tick(late=False)
            self._postponed_s = self._interval_s if self._is_idle(now_s) else 0.0
            self._set_timer()

    def _on_timer(self) -> None:
        now_s = self._clock.now_s()
        interval_s, overdue_s = self._interval_s, now_s - self._timer_s
        if overdue_s > interval_s / 2:
            self._late_s = now_s
        if self._driver.is_leader:  # aligned with the other periodic timers, to save wake-ups
            self._due_s = now_s + delay_to_next_multiple(now_s, interval_s)
        else:
            self._due_s = max(self._due_s + self._postponed_s + interval_s, now_s)
        self._grace_s = 0.0
        self._tick(late=overdue_s >= interval_s)
        self._driver.process_outputs()
        is_odd_next = round(self._due_s / interval_s) % 2  # so that the leader wakes at whole seconds
        self._postponed_s = interval_s if self._driver.is_leader and self._is_idle(now_s) and is_odd_next else 0.0
        self._set_timer()

    def _is_idle(self, now_s: float) -> bool:
        """Return whether the next tick may be postponed. Call this once for each wake-up."""
        raft = self._driver.raft
        appended, self._last_index = raft.log.last - self._last_index, raft.log.last
        return (
            appended <= _MAX_IDLE_ENTRIES
            and now_s - self._late_s > _CAUTION_S
            and raft.election_tick >= _MIN_IDLE_ELECTION_TICKS
            and raft.is_settled
        )

    def _tick(self, *, late: bool) -> None:
        try:
            if self._postponed_s:
                self._driver.raft.omit_next_heartbeat()
                self._driver.tick()
            self._driver.tick()
            self._on_tick(late, self._postponed_s)
            if self.after_tick is not None:
                self.after_tick()
        except Exception as error:  # pragma: no cover - unexpected error
            # In a callback, the event loop would only log the error.
            self._tasks.fail(error)

    @property
    def _timer_s(self) -> float:
        return self._due_s + self._postponed_s + self._grace_s

    def _set_timer(self) -> None:
        wait_s = max(0.0, self._timer_s - self._clock.now_s())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._on_timer)

    def _stop_timer(self) -> None:
        if self._timer is not None:  # pragma: no branch - defensive
            self._timer.cancel()
