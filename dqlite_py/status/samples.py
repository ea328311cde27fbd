"""What one member remembers of its last hour: a few numbers every 15 seconds.

Members take them at the same time of day, so that they can be laid side by side.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections.abc import Callable, Mapping
from math import isnan, nan
from typing import Final

from dqlite_py.metrics.registry import Metrics

INTERVAL_S: Final = 15
KEPT: Final = 240  # an hour; 8 bytes each

# What is remembered, and the series that it is.
SERIES: Final[Mapping[str, str]] = {
    "applied": "etcd_server_proposals_applied_total",
    "leads": "etcd_server_is_leader",
    "size_bytes": "etcd_mvcc_db_total_size_in_bytes",
    "sql_bytes": "dqlite_databases_size_in_bytes",
    "available_bytes": "dqlite_disk_available_bytes",
    "watchers": "etcd_debugging_mvcc_watcher_total",
    "leases": "dqlite_leases",
    "clients": "dqlite_client_connections",
    "slow_calls": "dqlite_slow_calls_total",
    "alarms": "etcd_debugging_server_alarms",
    "syncing_s": "etcd_disk_wal_fsync_duration_seconds_sum",
    "syncs": "etcd_disk_wal_fsync_duration_seconds_count",
    "snapshot_s": "dqlite_snapshot_last_success_timestamp_seconds",
}


class Samples:
    """A ring of samples. Event loop only; ``wall_s`` gives Unix seconds."""

    def __init__(self, metrics: Metrics, wall_s: Callable[[], float] = time.time) -> None:
        self._metrics = metrics
        self._wall_s = wall_s
        self._rings = {name: array("d", [nan]) * KEPT for name in SERIES}
        self.newest = 0  # the number of the latest sample: intervals since 1970

    async def run(self) -> None:
        """Take a sample at each full interval, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S - self._wall_s() % INTERVAL_S)
            self.take()

    def take(self) -> None:
        """Remember how things are; what was not sampled in between stays unknown."""
        number = round(self._wall_s() / INTERVAL_S)
        # Where the clock was put back, the hour begins anew.
        skipped = number - self.newest if 0 <= number - self.newest < KEPT else KEPT
        for name, ring in self._rings.items():
            for one in range(number - skipped + 1, number):
                ring[one % KEPT] = nan
            value = self._metrics.number(SERIES[name])
            ring[number % KEPT] = nan if value is None else value
        self.newest = number

    def hour(self) -> dict[str, list[float | None]]:
        """Return what is remembered, the oldest first, the last of the sample ``newest``."""
        at = (self.newest + 1) % KEPT
        return {name: [*map(_told, ring[at:] + ring[:at])] for name, ring in self._rings.items()}


def _told(value: float) -> float | None:
    """Return a number as it is sent: most are whole, and shorter so."""
    if isnan(value):
        return None
    return int(value) if value.is_integer() else value
