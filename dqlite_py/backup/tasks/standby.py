"""The choice of which member archives log entries to a shared backup destination. No I/O.

There is no election and no lock. A member stands by while new files of another member keep
appearing, and takes over when they stop. If two members both write, the one whose name sorts later
stops. A wrong decision causes a redundant or late file, but never wrong content.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_GRACE_S: Final = 2.0
_URGENT_TAKEOVER_DELAY_S: Final = 30.0


class ArchiverStandby:
    """Decides whether this member archives to a destination or stands by. Times are monotonic."""

    def __init__(self, node: str, every_s: float) -> None:
        self._node = node
        self._takeover_delay_s = 1.25 * every_s + _GRACE_S
        self._progress: Mapping[str, object] = {}
        self._expected_index = 0  # the other member's next segment must reach it
        self._takeover_at_s = 0.0
        self.is_active = True
        self.writers: list[str] = []  # the other members that seem to be archiving

    def postpone_takeover(self, now_s: float) -> None:
        """Record that there is nothing to archive, so the lack of new files is no sign of a failure."""
        self._takeover_at_s = now_s + self._takeover_delay_s

    def hasten_takeover(self, now_s: float) -> None:
        """Record that the writer should upload at once, without waiting for its interval."""
        self._takeover_at_s = min(self._takeover_at_s, now_s + _URGENT_TAKEOVER_DELAY_S)

    def is_takeover_due(self, now_s: float) -> bool:
        """Return whether this member stands by, and has waited in vain for the writer's next file."""
        return not self.is_active and now_s >= self._takeover_at_s

    def update_role(
        self, progress: Mapping[str, object], position: int | None, applied: int, now_s: float, *, is_complete: bool
    ) -> bool:
        """Decide whether this member archives log entries or leaves that to another member.

        Sets ``is_active`` accordingly. Returns True if this member stands by because another member
        has uploaded more since the last call. It takes over only if the listing ``is_complete``.

        ``progress`` identifies each member's newest file in the backup destination. ``position`` is
        the log index at which the archive ends, or None if this member's log cannot continue from
        there. Another member is relied on only if ``position`` keeps up with ``applied``, this
        member's applied index.
        """
        writers = [
            node for node, newest in progress.items() if node != self._node and newest != self._progress.get(node)
        ]
        self._progress = progress
        if writers or self.is_active:
            self.writers = writers
        if self.is_active and position is not None:
            writers = [node for node in writers if node < self._node]
        is_satisfied = bool(writers) and (position is None or position >= self._expected_index)
        if is_satisfied:
            self.is_active, self._expected_index = False, applied
            self.postpone_takeover(now_s)
        elif is_complete and self.is_takeover_due(now_s):
            self.is_active = True
        return is_satisfied
