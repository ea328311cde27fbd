"""Detection of overload in the leader's write queue, and each member's reaction to it.

A queue that is longer than its clients' timeouts always executes the writes that are about to expire,
so none of them succeeds in time. The detector recognizes that state from the writes that were in fact
committed too late. It estimates no rate or latency, which a stall or an election could distort.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any, Final, NamedTuple

from dqlite_py.errors import WriteShed
from dqlite_py.loop.deadlines import current_timeout_s, time_left_s
from dqlite_py.loop.promise import Promise
from dqlite_py.replica.storage.hosted_database import WriteRequest
from dqlite_py.seams import Clock

_INITIAL_WINDOW_WRITES: Final = 128.0
_MIN_WINDOW_WRITES: Final = 4.0
_WINDOW_STEP: Final = 0.25  # for each write that has ended
_SHED_WINDOW_STEP: Final = 2.0
_SIMILAR_TIMEOUT_FACTOR: Final = 1.1
_MAX_WINDOW_TIMEOUTS: Final = 60  # then the leader must shed again, so that refusals cannot sustain themselves


class OverloadDetector:
    """Decides how much time a queued write must have left to be worth executing.

    ``margin_s`` is that time, or 0 without overload. It is half of the late writes' timeout, because
    it must also cover what the leader cannot measure: the time in socket buffers and on a follower.
    """

    def __init__(self, max_batches_in_flight: int) -> None:
        self._max_stalled_batches = max_batches_in_flight  # one stall can make all of them late
        self.late_batches = 0  # consecutive ones, since the queue was last empty
        self.margin_s = 0.0
        self._ends_at_s = 0.0

    def record_commit(self, batch: Sequence[WriteRequest], now_s: float) -> None:
        """Record that a batch has been committed while further writes were queued."""
        missed_timeouts_s = [
            write.client_timeout_s
            for write in batch
            if write.caller_deadline_s < now_s and write.client_timeout_s < math.inf
        ]
        if 2 * len(missed_timeouts_s) > len(batch):
            self.late_batches += 1
            if self.late_batches > self._max_stalled_batches:
                self.margin_s = max(self.margin_s, median(missed_timeouts_s) / 2)
                self.record_shedding(now_s)
        elif now_s > self._ends_at_s:
            self.reset()

    def record_shedding(self, now_s: float) -> None:
        """Record that the overload continues. Without this, it ends after ``margin_s``."""
        self._ends_at_s = now_s + self.margin_s

    def reset(self) -> None:
        """Forget the late batches, and end the overload."""
        self.late_batches = 0
        self.margin_s = self._ends_at_s = 0.0


class _AdmittedWrite(NamedTuple):
    result: Promise[Any]
    admitted_s: float


class OverloadWindow:
    """Narrows a member's window of writes after the leader has shed one. Event loop only.

    A write that the leader sheds has already been received and forwarded, which is costly. The member
    therefore refuses writes with a similar or shorter timeout on arrival, unless they fit in the window
    and have half of their time left.

    The window grows while writes queue for less than a third of that timeout, and shrinks otherwise.
    It ends with the leadership, or when no write was refused for half of the timeout.
    """

    def __init__(self, clock: Clock, leadership: Callable[[], object]) -> None:
        """Create an inactive window. The result of ``leadership`` changes when the leader is lost."""
        self._clock = clock
        self._leadership = leadership
        self._overloaded_leadership: object = None
        self.timeout_s = 0.0  # the longest one of a shed write; 0 while inactive
        self._shed_s = self._refused_s = self._closed_until_s = 0.0
        self._size = _INITIAL_WINDOW_WRITES
        self._min_latency_s = math.inf
        self._admitted: deque[_AdmittedWrite] = deque()

    def on_shed(self, timeout_s: float) -> None:
        """Record that the leader has shed a write whose client had ``timeout_s`` to wait."""
        self._end_if_over(now_s := self._clock.now_s())
        self.timeout_s = max(self.timeout_s, timeout_s)
        self._shed_s = self._refused_s = now_s
        self._overloaded_leadership = self._leadership()

    def refusal(self, timeout_s: float) -> WriteShed | None:
        """Return the error for a write whose message has not arrived yet, or None if ``admit`` should decide."""
        self._end_if_over(now_s := self._clock.now_s())
        if timeout_s >= _SIMILAR_TIMEOUT_FACTOR * self.timeout_s:
            return None
        self._resize(now_s)
        if len(self._admitted) < self._size and now_s >= self._closed_until_s:
            return None
        self._refused_s = now_s
        return WriteShed()

    def admit(self, start: Callable[[], Promise[Any]]) -> Promise[Any]:
        """Return the promise of ``start``, which begins the current request's write, or raise WriteShed."""
        self._end_if_over(now_s := self._clock.now_s())
        left_s = time_left_s()
        if not self.timeout_s or left_s > _SIMILAR_TIMEOUT_FACTOR * self.timeout_s:
            return start()
        timeout_s = current_timeout_s()
        is_stale = left_s < timeout_s / 2  # its message has waited in the client, as the shed one may have
        if is_stale:
            self.timeout_s = max(self.timeout_s, timeout_s)
            self._closed_until_s = now_s + timeout_s / 16  # new messages would queue behind more of these
        self._resize(now_s)
        if is_stale or len(self._admitted) >= self._size:
            self._refused_s = now_s
            raise WriteShed
        self._admitted.append(_AdmittedWrite(write := start(), now_s))
        return write

    def _resize(self, now_s: float) -> None:
        """Remove the oldest writes if they have ended, and adapt the window to their latency."""
        admitted = self._admitted
        while admitted and (admitted[0].result.done() or admitted[0].admitted_s + self.timeout_s < now_s):
            write = admitted.popleft()
            latency_s = now_s - write.admitted_s
            if write.result.error is None:
                self._min_latency_s = min(self._min_latency_s, latency_s)
            target_s = min(self._min_latency_s, self.timeout_s / 3) + self.timeout_s / 3
            if isinstance(write.result.error, WriteShed):
                step = -_SHED_WINDOW_STEP
            else:
                step = -_WINDOW_STEP if latency_s > target_s else _WINDOW_STEP
            self._size = max(_MIN_WINDOW_WRITES, self._size + step)

    def _end_if_over(self, now_s: float) -> None:
        ends_at_s = min(self._refused_s + self.timeout_s / 2, self._shed_s + _MAX_WINDOW_TIMEOUTS * self.timeout_s)
        if now_s > ends_at_s or self._leadership() != self._overloaded_leadership:
            self.timeout_s, self._size, self._min_latency_s = 0.0, _INITIAL_WINDOW_WRITES, math.inf
            self._admitted.clear()
