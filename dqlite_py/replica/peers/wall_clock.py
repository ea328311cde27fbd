"""An estimate of a peer's wall clock, built from the timestamps in its responses to pings."""

from __future__ import annotations

import math
from typing import Final

_DRIFT: Final = 1e-3  # the largest rate difference that is assumed between two clocks


class PeerClockEstimate:
    """An estimate of a peer's wall clock, kept as an offset from the local monotonic clock.

    ``min_offset_s`` and ``max_offset_s`` are the lower and upper bounds of the offset, in seconds.
    The local wall clock is not involved, so the estimate is unaffected if that clock jumps.
    """

    __slots__ = ("max_offset_s", "measured_at_s", "min_offset_s")

    def __init__(self) -> None:
        self.min_offset_s = -math.inf
        self.max_offset_s = math.inf
        self.measured_at_s = -math.inf  # monotonic time at which the ping of the last pong was sent

    def observe(self, wall_s: float, sent_s: float, received_s: float) -> None:
        """Update the estimate of the peer's clock with the timestamp from one ping response.

        The peer's wall clock showed ``wall_s`` at some moment between the local monotonic times
        ``sent_s`` and ``received_s``. That gives a range for the offset between the two clocks. The
        range is intersected with the previous one, so a slow ping loses no precision. If the two do
        not overlap, the peer's clock was set, and the new range replaces the old one.
        """
        lowest_s, highest_s = wall_s - received_s, wall_s - sent_s
        drift_s = (received_s - self.measured_at_s) * _DRIFT
        narrowed = (max(lowest_s, self.min_offset_s - drift_s), min(highest_s, self.max_offset_s + drift_s))
        is_consistent = narrowed[0] <= narrowed[1]
        self.min_offset_s, self.max_offset_s = narrowed if is_consistent else (lowest_s, highest_s)
        self.measured_at_s = sent_s
