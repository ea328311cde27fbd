"""A histogram with cheap observations; the cumulative buckets are computed only at a scrape."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

# Bucket upper bounds in seconds, as in etcd: powers of two, starting at one millisecond.
LATENCY_BUCKETS_S = tuple(0.001 * 2**power for power in range(14))
# For operations whose duration grows with the database: starting at 0.1 s, as in etcd.
LONG_DURATION_BUCKETS_S = tuple(0.1 * 2**power for power in range(13))


class Histogram:
    """Counts observations in buckets. One thread at a time may observe; any thread may read."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = LATENCY_BUCKETS_S) -> None:
        self.bounds = tuple(bounds)
        # The last bucket is for values above every bound.
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0  # sum of all observed values

    def observe(self, value: float) -> None:
        """Record one value in the first bucket whose upper bound is at least that value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """The number of values observed so far."""
        return sum(self.counts)
