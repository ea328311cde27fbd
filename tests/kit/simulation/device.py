"""The timing of a simulated disk: a device with one queue, which can be slow or stalled."""

from __future__ import annotations

import math
from collections.abc import Set
from dataclasses import dataclass
from typing import NamedTuple

from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES, SEEK_BYTES
from tests.kit.simulation.disk import SECTOR_BYTES

_SYNCS = ("fdatasync", "sync_dir")


class Request(NamedTuple):
    """A sync, or a change that goes to the page cache and waits only for a stall."""

    is_sync: bool
    size_bytes: int = 0
    extents: int = 0  # runs of adjacent sectors; the device writes each in one operation

    @property
    def sync_bytes(self) -> int | None:
        """The size that the real disk would report to ``DiskActivity``."""
        return self.size_bytes + SEEK_BYTES * max(0, self.extents - 1) if self.is_sync else None


@dataclass(slots=True)
class Device:
    """Serves the syncs of all threads in the order of their arrival."""

    sync_s: float = 0.0  # is added to each sync, and does not occupy the queue
    stalled_until_s: float = 0.0  # no change that begins earlier completes before this time
    bytes_per_s: float = math.inf
    operations_per_s: float = math.inf
    busy_s: float = 0.0  # in total
    _idle_at_s: float = 0.0

    def requests_of(self, operation: str, sectors: Set[int]) -> list[Request]:
        """Return the requests for an operation of ``SimulatedDisk`` that writes these sectors to the device."""
        extents = sum(sector - 1 not in sectors for sector in sectors) if self.operations_per_s < math.inf else 0
        size_bytes = len(sectors) * SECTOR_BYTES
        steps = max(0, math.ceil(size_bytes / FLUSH_STEP_BYTES - 1.5))  # as in ``OsFile.fdatasync``
        last = Request(operation in _SYNCS, size_bytes - steps * FLUSH_STEP_BYTES, extents)
        return [*[Request(True, FLUSH_STEP_BYTES, 1)] * steps, last]

    def delays_syncs(self, now_s: float) -> bool:
        """Return whether a fault delays even an empty sync."""
        return self.sync_s > 0 or self.stalled_until_s > now_s

    def enqueue(self, request: Request, now_s: float) -> float:
        """Return when a request that arrives at ``now_s`` completes."""
        start_s = max(now_s, self.stalled_until_s)
        if not request.is_sync:
            return start_s
        # The flush of the device's cache is one more operation.
        if taken_s := max(request.size_bytes / self.bytes_per_s, (request.extents + 1) / self.operations_per_s):
            self.busy_s += taken_s
            start_s = self._idle_at_s = max(start_s, self._idle_at_s) + taken_s
        return start_s + self.sync_s
