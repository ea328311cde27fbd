"""The real clock behind the ``Clock`` seam."""

from __future__ import annotations

import time


class SystemClock:
    """The operating system's clocks as a ``seams.Clock``, without wrappers because they are hot."""

    now_s = staticmethod(time.monotonic)
    wall_s = staticmethod(time.time)
