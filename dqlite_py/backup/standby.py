"""The choice of which member archives changes to a shared destination. No I/O.

There is no election and no lock. A member stands by while it sees another member's segments arrive,
and takes over when they stop. If two members write, the one with the higher name yields. A wrong
decision costs a redundant segment or a late one, never a wrong one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_GRACE_S: Final = 2.0


class ArchiverStandby:
    """Decides whether this member archives to a destination or stands by. Times are monotonic."""

    def __init__(self, node: str, every_s: float) -> None:
        self._node = node
        self._takeover_delay_s = 1.25 * every_s + _GRACE_S
        self._progress: Mapping[str, object] = {}
        self._expected_index = 0  # the other member's next segment must reach it
        self._last_progress_s = 0.0
        self.is_active = True

    def update_role(self, progress: Mapping[str, object], position: int | None, applied: int, now_s: float) -> bool:
        """Decide whether this member archives or stands by, and set ``is_active`` accordingly.

        Returns whether this member can stand by because another one has archived more since the
        last call. ``progress`` identifies the newest segment file of each member in the
        destination. ``position`` is the log index after which this member would continue the
        archive; None if its log does not reach back that far.
        """
        writers = [
            node for node, newest in progress.items() if node != self._node and newest != self._progress.get(node)
        ]
        self._progress = progress
        if self.is_active and position is not None:
            writers = [node for node in writers if node < self._node]
        is_satisfied = bool(writers) and (position is None or position >= self._expected_index)
        if is_satisfied:
            self.is_active, self._expected_index, self._last_progress_s = False, applied, now_s
        elif not self.is_active and now_s - self._last_progress_s >= self._takeover_delay_s:
            self.is_active = True
        return is_satisfied
