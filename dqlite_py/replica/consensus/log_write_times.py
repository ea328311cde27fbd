"""The durations of the latest log writes, which show whether the disk is slow or has stalled."""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from dqlite_py.seams import Clock

_SAMPLES: Final = 3
_MAX_AGE_S: Final = 5.0


class LogWriteTimes:
    """Measures log writes, of which one runs at a time. Event loop only."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.began_s = math.inf  # the writer sets this when it starts a write
        self._ended_s = -math.inf
        self._durations_s = deque([0.0] * _SAMPLES, maxlen=_SAMPLES)

    def end_write(self) -> None:
        """Record that the current write has succeeded or failed."""
        self._ended_s = self._clock.now_s()
        self._durations_s.append(self._ended_s - self.began_s)
        self.began_s = math.inf

    @property
    def pending_s(self) -> float:
        """How long the current write has taken so far; 0 if there is none."""
        return max(0.0, self._clock.now_s() - self.began_s)

    @property
    def usual_s(self) -> float:
        """The shortest of the last few writes; 0 if none is recent."""
        return min(self._durations_s) if self._clock.now_s() - self._ended_s < _MAX_AGE_S else 0.0
