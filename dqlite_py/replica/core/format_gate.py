"""The decision of when a leader may start to use a log entry format that older releases cannot read."""

from __future__ import annotations

import math


class LogFormatGate:
    """Allows a new log entry format once all members have supported it for a waiting period.

    The period (the downgrade window) lets an operator go back to the older release after an
    upgrade.

    Attributes:
        is_open: whether the format may be logged now.
        is_format_in_use: whether the wait is skipped, because the cluster is new or its log already contains the
            format. The gate's owner sets this, and ``update`` clears it if a member runs an older release.
    """

    def __init__(self, window_s: float) -> None:
        self.is_open = False
        self.is_format_in_use = False
        self._window_s = window_s
        self._opens_s = math.inf

    def update(self, now_s: float, *, all_support: bool, has_older: bool) -> None:
        """Recompute ``is_open``, which says whether the leader may write log entries in the new format.

        Args:
            now_s: the monotonic time.
            all_support: whether every member is known to read the format.
            has_older: whether a member is known not to read it.
        """
        if has_older:
            self.is_format_in_use = False  # that member's upgrade starts a new window
        if has_older or not all_support:
            self.is_open, self._opens_s = False, math.inf
        elif not self.is_open:
            self._opens_s = min(self._opens_s, now_s + self._window_s)
            self.is_open = self.is_format_in_use or now_s >= self._opens_s
