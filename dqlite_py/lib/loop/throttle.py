"""Slows down tenants (SQL clients) while event loop lag delays higher-priority requests.

Fair scheduling limits what tenants do in one event loop iteration, but not how much CPU time their
threads take from the loop. On a machine without an idle CPU, each runnable thread delays the loop.
So tenants' work pauses after it has run, in proportion to the CPU time it used. The measured lag of
the loop sets the proportion.

Thread priorities cannot do this: a low-priority thread that is preempted while it holds the GIL
stops the loop too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

SAMPLE_INTERVAL_S: Final = 0.01
SAMPLES_PER_WINDOW: Final = 10
LATE_THRESHOLD_S: Final = 0.004  # a timer that fires this much after its deadline is late
# Per window; a single one is often the server's own work, such as a large range read.
LATE_SAMPLES_THRESHOLD: Final = 2
RECOVERY_FACTOR: Final = 1.15
MAX_PAUSE_S: Final = 0.5
ACTIVE_FOR_S: Final = 2.0  # after the last work of a tenant, or the last priority request


class TenantThrottle:
    """Slows down the work of tenants (SQL clients) with pauses while the event loop lags.

    ``share`` is the fraction of time in which that work may run; 1 means no pauses.
    """

    def __init__(self) -> None:
        self.share = 1.0
        self._was_used = False
        self._wake: Callable[[], object] | None = None  # set while ``regulate`` is idle

    def mark_active_and_check_throttled(self) -> bool:
        """Record that an SQL client is doing work; return whether such work is being throttled.

        Thread-safe.
        """
        self._was_used = True
        if (wake := self._wake) is not None:
            self._wake = None
            wake()
        return self.share < 1.0

    def pause_s(self, cost_s: float) -> float:
        """Return the seconds that SQL work must pause after it used ``cost_s`` seconds of CPU time.

        Thread-safe.
        """
        return min(cost_s * (1.0 / self.share - 1.0), MAX_PAUSE_S)

    def adjust_share_to_loop_lag(self, late_samples: int, min_share: float) -> None:
        """Update the fraction of time in which SQL may run, after measuring event loop lag.

        ``late_samples`` is the number of test timers that fired late. If several did, the fraction
        is halved, down to ``min_share``. If none did, it grows slowly.
        """
        if late_samples >= LATE_SAMPLES_THRESHOLD:
            self.share = max(self.share / 2, min_share)
        elif not late_samples:
            self.share = min(self.share * RECOVERY_FACTOR, 1.0)

    async def monitor_loop_lag(self, min_share: float, priority_work: Callable[[], object]) -> None:
        """Measure event loop lag until cancelled, and slow SQL work down while the loop lags.

        Sleeps while there is no SQL work. ``priority_work`` returns a value, such as a counter,
        that changes with each higher-priority request. Without such requests, SQL work is never
        slowed down.
        """
        loop, active = asyncio.get_running_loop(), asyncio.Event()
        try:
            while True:
                active.clear()
                self._wake = partial(loop.call_soon_threadsafe, active.set)
                await active.wait()
                await self._regulate_while_active(min_share, priority_work)
                self.share = 1.0
        finally:
            self._wake, self.share = None, 1.0

    async def _regulate_while_active(self, min_share: float, priority_work: Callable[[], object]) -> None:
        seen, priority_s, tenant_s = priority_work(), -math.inf, monotonic()
        while (now_s := monotonic()) - tenant_s < ACTIVE_FOR_S:
            if self._was_used:
                self._was_used, tenant_s = False, now_s
            if (current := priority_work()) != seen:
                seen, priority_s = current, now_s
            if now_s - priority_s < ACTIVE_FOR_S:
                self.adjust_share_to_loop_lag(await _late_samples(), min_share)
            else:
                self.share = 1.0
                await asyncio.sleep(SAMPLE_INTERVAL_S * SAMPLES_PER_WINDOW)


async def _late_samples() -> int:
    """Measure event loop lag: sleep briefly several times, and return how many sleeps overran.

    Stops early once ``LATE_SAMPLES_THRESHOLD`` sleeps were late.
    """
    late = 0
    for _ in range(SAMPLES_PER_WINDOW):
        began_s = monotonic()
        await asyncio.sleep(SAMPLE_INTERVAL_S)
        late += monotonic() - began_s > SAMPLE_INTERVAL_S + LATE_THRESHOLD_S
        if late >= LATE_SAMPLES_THRESHOLD:
            break
    return late


TENANT_THROTTLE: Final = TenantThrottle()
"""Global to the process, like the GIL. Only a standalone server regulates it."""
