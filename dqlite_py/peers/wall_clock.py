"""An estimate of a peer's wall clock, built from the readings in its pongs."""

from __future__ import annotations

import math
from typing import Final

_DRIFT: Final = 1e-3  # the largest rate difference that is assumed between two clocks


class PeerClockEstimate:
    """Lower and upper bounds on a peer's wall clock minus the local monotonic clock, in seconds.

    The local wall clock is not involved, so a jump of it does not change the estimate.
    """

    __slots__ = ("max_offset_s", "measured_at_s", "min_offset_s")

    def __init__(self) -> None:
        self.min_offset_s = -math.inf
        self.max_offset_s = math.inf
        self.measured_at_s = -math.inf  # monotonic time at which the ping of the last pong was sent

    def observe(self, wall_s: float, sent_s: float, received_s: float) -> None:
        """Record that the peer read ``wall_s`` between two local monotonic times.

        A reading that is consistent with the bounds narrows them, so a ping that waited behind a
        backlog loses no precision. A reading that contradicts them replaces them: the peer's clock
        was set.
        """
        lowest_s, highest_s = wall_s - received_s, wall_s - sent_s
        drift_s = (received_s - self.measured_at_s) * _DRIFT
        narrowed = (max(lowest_s, self.min_offset_s - drift_s), min(highest_s, self.max_offset_s + drift_s))
        is_consistent = narrowed[0] <= narrowed[1]
        self.min_offset_s, self.max_offset_s = narrowed if is_consistent else (lowest_s, highest_s)
        self.measured_at_s = sent_s
