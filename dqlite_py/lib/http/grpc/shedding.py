"""Admission of a connection's calls under overload.

A queue that is longer than its clients' timeouts always serves the calls that are about to expire, so none
succeeds in time. Only the client port sees the whole queue: it includes the calls whose messages still wait
for flow control in the client.

Refusals shorten a queue, but not a disk's sync. A call that waited for a few slow batches therefore starts no
limit, and a limit ends unless it lowers the latency.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from dqlite_py.lib.http.grpc.service import Backlog, Code

MIN_SERVED_CALLS: Final = 16  # fewer successes within a timeout say little about the capacity
# The limit starts at this share of the calls that succeed within one timeout. Refusals take capacity too.
_INITIAL_SHARE: Final = 1 / 3
_GROWTH_PER_SUCCESS: Final = 1 / 20
# A small limit must end soon after a false alarm. A larger one would overshoot the capacity at this rate.
_GROWTH_PER_QUICK_SUCCESS: Final = 1 / 5
_SMALL_LIMIT_CALLS: Final = 32
_QUICK_AGE: Final = 0.5  # of the timeout; a new limit should lead to ``_INITIAL_SHARE``
_TRIAL_TIMEOUTS: Final = 2  # a new limit ends after this many timeouts without a quick success
_LONG_TRIAL_TIMEOUTS: Final = 8  # a long backlog drains only when the other connections have limits too
_MAX_BACKOFF_TIMEOUTS: Final = 32
_MAX_BATCH_CPU_S: Final = 0.5  # a small batch that takes longer waits for a disk or for the network
# With those of other members, this many calls fill a batch, and take seconds of a slow CPU's time.
_LONG_BACKLOG_CALLS: Final = 256
_IDLE_STEPS: Final = 4
_MIN_EXPIRED_AGE: Final = 0.75  # of the timeout; a client's reset can arrive before the server's timer fires


class CallWindow:
    """Limits the open calls of one connection that have similar timeouts, after one of them has expired in a queue.

    There is no limit before that, so a connection whose calls all meet their deadlines gets no
    refusal, even if those of other connections expire. Each success raises the limit, and it ends when no
    call was refused for one timeout, or none was open for a quarter of it. It also ends if it makes no call
    quick. The next limit must then wait, and longer after each such failure.
    """

    __slots__ = (
        "_backlog",
        "_backoff_ends_s",
        "_backoff_timeouts",
        "_idle_timer",
        "_refused_s",
        "_resumed_s",
        "_served_s",
        "_trial_ends_s",
        "limit",
        "limited_s",
        "open_calls",
        "served_calls",
    )

    def __init__(self, backlog: Backlog) -> None:
        self._backlog = backlog
        self.open_calls = 0  # the caller counts each admitted call, here and in the backlog
        self.served_calls = 0
        self.limit = math.inf
        self.limited_s = -math.inf  # when the limit was last lowered
        self._refused_s = self._served_s = -math.inf
        self._idle_timer: asyncio.TimerHandle | None = None
        self._resumed_s = -math.inf  # the first success after a pause
        self._trial_ends_s = math.inf  # finite from the lowering of the limit until a quick success
        self._backoff_ends_s = -math.inf
        self._backoff_timeouts = 0

    def refuses(self, now_s: float, timeout_s: float) -> bool:
        """Decide on a new call. Without a ``limit``, the caller can skip this."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        if now_s - self._refused_s > timeout_s:
            self.limit = self._trial_ends_s = math.inf
        elif now_s > self._trial_ends_s:
            self.limit = self._trial_ends_s = math.inf
            self._backoff_ends_s = now_s + self._backoff_timeouts * timeout_s
            self._backoff_timeouts = min(4 * self._backoff_timeouts + 4, _MAX_BACKOFF_TIMEOUTS)
        if self.open_calls < self.limit:
            return False
        self._refused_s = now_s
        return True

    def on_call_ended(self, code: Code, now_s: float, age_s: float, timeout_s: float, served_before: int) -> None:
        """Record the end of an admitted call. ``served_before`` is the value of ``served_calls`` at its start."""
        self.open_calls -= 1
        self._backlog.open_calls -= 1
        if code is Code.OK:
            if now_s - self._served_s > timeout_s / 4 and self._is_paused(now_s, timeout_s):
                self._resumed_s = now_s
            self._served_s = now_s
            self.served_calls += 1
            if self.limit < math.inf or self._backoff_timeouts:
                self._raise_limit(is_quick=age_s < _QUICK_AGE * timeout_s)
        elif code in (Code.DEADLINE_EXCEEDED, Code.CANCELLED) and age_s >= _MIN_EXPIRED_AGE * timeout_s:
            self._on_expired(now_s, now_s - age_s, timeout_s, self.served_calls - served_before)
        if not self.open_calls and self.limit < math.inf:
            self._end_limit_after(_IDLE_STEPS, timeout_s / 4 / _IDLE_STEPS)

    def _raise_limit(self, *, is_quick: bool) -> None:
        if is_quick:
            self.limit += _GROWTH_PER_QUICK_SUCCESS if self.limit < _SMALL_LIMIT_CALLS else _GROWTH_PER_SUCCESS
            self._trial_ends_s, self._backoff_ends_s, self._backoff_timeouts = math.inf, -math.inf, 0
        else:
            self.limit += _GROWTH_PER_SUCCESS

    def _end_limit_after(self, steps: int, step_s: float) -> None:
        """End the limit unless a call arrives first.

        On a busy event loop, a connection that has not been read looks idle. The loop polls between two steps.
        """
        if steps:
            self._idle_timer = asyncio.get_running_loop().call_later(step_s, self._end_limit_after, steps - 1, step_s)
        else:
            self.limit = self._trial_ends_s = math.inf

    def _is_backlog_long(self) -> bool:
        return self._backlog.open_calls >= _LONG_BACKLOG_CALLS

    def _is_paused(self, now_s: float, timeout_s: float) -> bool:
        """Return whether the last success is too long ago for a queue that refusals could shorten."""
        pause_s = now_s - self._served_s
        is_batch_slow = pause_s > max(timeout_s / 4, _MAX_BATCH_CPU_S) and not self._is_backlog_long()
        return is_batch_slow or pause_s > timeout_s / 2

    def _on_expired(self, now_s: float, started_s: float, timeout_s: float, served_meanwhile: int) -> None:
        """Lower the limit if a queue has made the call late, and not a slow disk, a stall or an election."""
        has_stalled = self._is_paused(now_s, timeout_s) or self._resumed_s - started_s > timeout_s / 2
        if has_stalled and self._is_backlog_long():  # one batch can take a slow CPU as long as a stall
            has_stalled = self._backlog.has_stalled_within(now_s - started_s)
        is_queue_long = MIN_SERVED_CALLS <= served_meanwhile < 2 * self.open_calls
        is_due = started_s > self.limited_s and now_s > self._backoff_ends_s
        if is_due and not has_stalled and (is_queue_long or self.limit < math.inf):
            self.limit = max(served_meanwhile, MIN_SERVED_CALLS) * _INITIAL_SHARE
            self.limited_s = self._refused_s = now_s
            if self._trial_ends_s == math.inf:
                timeouts = _LONG_TRIAL_TIMEOUTS if self._is_backlog_long() else _TRIAL_TIMEOUTS
                self._trial_ends_s = now_s + timeouts * timeout_s


class CallWindows:
    """The windows of one connection. Timeouts share a window if they round to the same power of two."""

    __slots__ = ("_backlog", "_by_exponent")

    def __init__(self, backlog: Backlog) -> None:
        self._backlog = backlog
        self._by_exponent: dict[int, CallWindow] = {}  # gRPC's timeouts have fewer than 70 exponents

    def for_timeout(self, timeout_s: float) -> CallWindow:
        """Return the window for calls with this positive timeout."""
        if (exponent := round(math.log2(timeout_s))) not in self._by_exponent:
            self._by_exponent[exponent] = CallWindow(self._backlog)
        return self._by_exponent[exponent]
