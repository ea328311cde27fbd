"""Detection of overload in a write queue.

A queue that is longer than its clients' timeouts always executes the writes that are about to expire,
so none of them succeeds in time. The detector recognizes that state from the writes that were in fact
committed too late. It estimates no rate or latency, which a stall or an election could distort.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from dqlite_py.replica.storage.hosted_database import WriteRequest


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
