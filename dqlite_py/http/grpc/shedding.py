"""Admission of a connection's calls under overload.

A queue that is longer than its clients' timeouts always serves the calls that are about to expire, so none
succeeds in time. Only the client port sees the whole queue: it includes the calls whose messages still wait
for flow control in the client.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from dqlite_py.http.grpc.service import Code

MIN_SERVED_CALLS: Final = 16  # fewer successes within a timeout say little about the capacity
# The limit starts at this share of the calls that succeed within one timeout. Refusals take capacity too.
_INITIAL_SHARE: Final = 1 / 3
_GROWTH_PER_SUCCESS: Final = 1 / 20
_IDLE_STEPS: Final = 4
_MIN_EXPIRED_AGE: Final = 0.75  # of the timeout; a client's reset can arrive before the server's timer fires


class CallWindow:
    """Limits the open calls of one connection that have similar timeouts, after one of them has expired in a queue.

    There is no limit before that, so a connection whose calls all meet their deadlines gets no
    refusal, even if those of other connections expire. Each success raises the limit, and it ends when no
    call was refused for one timeout, or none was open for a quarter of it.
    """

    __slots__ = (
        "_idle_timer",
        "_refused_s",
        "_resumed_s",
        "_served_s",
        "limit",
        "limited_s",
        "open_calls",
        "served_calls",
    )

    def __init__(self) -> None:
        self.open_calls = 0  # the caller counts each admitted call
        self.served_calls = 0
        self.limit = math.inf
        self.limited_s = -math.inf  # when the limit was last lowered
        self._refused_s = self._served_s = -math.inf
        self._idle_timer: asyncio.TimerHandle | None = None
        self._resumed_s = -math.inf  # the first success after a pause

    def refuses(self, now_s: float, timeout_s: float) -> bool:
        """Decide on a new call. Without a ``limit``, the caller can skip this."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        if now_s - self._refused_s > timeout_s:
            self.limit = math.inf
        if self.open_calls < self.limit:
            return False
        self._refused_s = now_s
        return True

    def on_call_ended(self, code: Code, now_s: float, age_s: float, timeout_s: float, served_before: int) -> None:
        """Record the end of an admitted call. ``served_before`` is the value of ``served_calls`` at its start."""
        self.open_calls -= 1
        if code is Code.OK:
            if now_s - self._served_s > timeout_s / 2:
                self._resumed_s = now_s
            self._served_s = now_s
            self.served_calls += 1
            self.limit += _GROWTH_PER_SUCCESS
        elif code in (Code.DEADLINE_EXCEEDED, Code.CANCELLED) and age_s >= _MIN_EXPIRED_AGE * timeout_s:
            self._on_expired(now_s, now_s - age_s, timeout_s, self.served_calls - served_before)
        if not self.open_calls and self.limit < math.inf:
            self._end_limit_after(_IDLE_STEPS, timeout_s / 4 / _IDLE_STEPS)

    def _end_limit_after(self, steps: int, step_s: float) -> None:
        """End the limit unless a call arrives first.

        On a busy event loop, a connection that has not been read looks idle. The loop polls between two steps.
        """
        if steps:
            self._idle_timer = asyncio.get_running_loop().call_later(step_s, self._end_limit_after, steps - 1, step_s)
        else:
            self.limit = math.inf

    def _on_expired(self, now_s: float, started_s: float, timeout_s: float, served_meanwhile: int) -> None:
        """Lower the limit if a queue has made the call late, and not a stall or an election."""
        has_stalled = now_s - self._served_s > timeout_s / 2 or self._resumed_s - started_s > timeout_s / 2
        is_queue_long = MIN_SERVED_CALLS <= served_meanwhile < 2 * self.open_calls
        if started_s > self.limited_s and not has_stalled and (is_queue_long or self.limit < math.inf):
            self.limit = max(served_meanwhile, MIN_SERVED_CALLS) * _INITIAL_SHARE
            self.limited_s = self._refused_s = now_s


class CallWindows:
    """The windows of one connection. Timeouts share a window if they round to the same power of two."""

    __slots__ = ("_by_exponent",)

    def __init__(self) -> None:
        self._by_exponent: dict[int, CallWindow] = {}  # gRPC's timeouts have fewer than 70 exponents

    def for_timeout(self, timeout_s: float) -> CallWindow:
        """Return the window for calls with this positive timeout."""
        if (exponent := round(math.log2(timeout_s))) not in self._by_exponent:
            self._by_exponent[exponent] = CallWindow()
        return self._by_exponent[exponent]
