"""The operating system's clock, as an implementation of the ``seams.Clock`` interface."""

from __future__ import annotations

import time


class SystemClock:
    """The operating system's monotonic and wall clocks, implementing the ``seams.Clock`` interface.

    The functions of ``time`` are exposed without wrappers, because they are called very often.
    """

    now_s = staticmethod(time.monotonic)
    wall_s = staticmethod(time.time)
    cpu_s = staticmethod(time.process_time)
