"""The timing of a disk's operations, which tells a stalled or slow disk from a busy one.

An operation is overdue when it has taken longer than a modest disk needs for it and for the syncs
that share the device with it, or when neither it nor a sync ahead of it has completed for ``STALL_S``.
Writers flush about ``FLUSH_STEP_BYTES`` at a time, so a disk that works keeps completing operations,
however large a checkpoint or a transaction is.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

FLUSH_STEP_BYTES: Final = 2 << 20
SEEK_BYTES: Final = 32 << 10
"""The additional cost of a write that does not continue the previous one."""
STALL_S: Final = 1.5
"""An operation without progress is overdue after this long, and a disk that is overdue for this long is sick."""
COPY_STALL_S: Final = 10.0
"""A copy is given up after this long without progress. It must start again, and may itself cause shorter stalls."""
_SMALL_OPERATION_S: Final = 0.25
_MIN_BYTES_PER_S: Final = 2 << 20
_MAX_IDLE_S: Final = 4.0  # older syncs say nothing about the disk
_MAX_OVERDUE_SYNCS: Final = 64  # that are remembered; one thread completes at most 16 within ``_MAX_IDLE_S``


class DiskOperation:
    """One running operation. ``load_bytes`` counts its own data and that of all syncs that overlap with it."""

    __slots__ = ("advanced_s", "began_s", "load_bytes", "sync_bytes")

    def __init__(self, began_s: float, sync_bytes: int | None) -> None:
        self.began_s = began_s
        self.advanced_s = began_s  # when a sync ahead of it last completed
        self.sync_bytes = sync_bytes
        self.load_bytes = sync_bytes or 0

    def is_overdue(self, now_s: float) -> bool:
        """Return whether the operation should have completed by ``now_s``."""
        allowed_s = _SMALL_OPERATION_S + self.load_bytes / _MIN_BYTES_PER_S
        return now_s - self.began_s >= allowed_s or now_s - self.advanced_s >= STALL_S


class DiskActivity:
    """The running operations of one disk, and its latest syncs.

    Any thread may call any method. There is no lock, because a lost update only blurs one measurement.
    The running operations are copied with ``list``: ``tuple`` can start a garbage collection, and thus
    a thread switch, after it has begun to iterate.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._running: dict[DiskOperation, None] = {}
        # The time that consecutive overdue syncs have taken, and when the last of them ended.
        self._streak = 0.0, -math.inf
        # For how long each of the latest overdue syncs made no progress, and when it ended.
        self._delays: deque[tuple[float, float]] = deque(maxlen=_MAX_OVERDUE_SYNCS)

    def begin(self, sync_bytes: int | None = None) -> DiskOperation:
        """Record the start of an operation. For a sync, ``sync_bytes`` is the amount that it must flush."""
        operation = DiskOperation(self._now_s(), sync_bytes)
        if self._running:
            for other in list(self._running):
                other.load_bytes += sync_bytes or 0
                operation.load_bytes += other.sync_bytes or 0
        self._running[operation] = None
        return operation

    def end(self, operation: DiskOperation) -> float:
        """Record that an operation has succeeded or failed, and return its duration."""
        now_s = self._now_s()
        del self._running[operation]
        if operation.sync_bytes is not None:  # other operations succeed in the page cache, even on a stalled disk
            is_overdue = now_s - operation.began_s >= _SMALL_OPERATION_S and operation.is_overdue(now_s)
            self._streak = (self._streak_with(operation.began_s, now_s), now_s) if is_overdue else (0.0, -math.inf)
            if is_overdue:
                self._delays.append((now_s - operation.advanced_s, now_s))
            for other in list(self._running):
                if other.began_s >= operation.began_s:
                    other.advanced_s = now_s
        return now_s - operation.began_s

    def run(self, call: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Perform and time an operation that is not a sync."""
        operation = self.begin()
        try:
            return call(*arguments, **keywords)
        finally:
            del self._running[operation]

    @property
    def pending_s(self) -> float:
        """How long the oldest running operation has made no progress, or 0 if the disk is idle."""
        running = list(self._running)
        return self._now_s() - running[0].advanced_s if running else 0.0

    @property
    def overdue_s(self) -> float:
        """How long the disk has spent on overdue operations since a sync was last on time; 0 if it is not overdue."""
        now_s = self._now_s()
        began_s = next((one.began_s for one in list(self._running) if one.is_overdue(now_s)), now_s)
        return self._streak_with(began_s, now_s)

    @property
    def recent_delay_s(self) -> float:
        """The longest time without progress of an overdue sync that has recently ended, or 0."""
        oldest_s = self._now_s() - _MAX_IDLE_S
        return max((delay_s for delay_s, ended_s in list(self._delays) if ended_s >= oldest_s), default=0.0)

    @property
    def max_delay_s(self) -> float:
        """An upper bound on the disk's current delays.

        It is ``recent_delay_s``, or infinite while an overdue operation has waited longer than that.
        """
        now_s, known_s = self._now_s(), self.recent_delay_s
        is_unknown = any(one.is_overdue(now_s) and now_s - one.advanced_s > known_s for one in list(self._running))
        return math.inf if is_unknown else known_s

    def _streak_with(self, began_s: float, now_s: float) -> float:
        streak_s, ended_s = self._streak
        return now_s - began_s if began_s - ended_s > _MAX_IDLE_S else streak_s + now_s - max(began_s, ended_s)
