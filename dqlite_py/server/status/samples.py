"""A member's metric history: a few values sampled every 15 seconds for the last hour.

All members sample at the same wall-clock times, so that their histories can be compared.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections.abc import Callable, Mapping
from math import isnan, nan
from typing import Final

from dqlite_py.lib.metrics.registry import MetricsRegistry

SAMPLE_INTERVAL_S: Final = 15
RETAINED_SAMPLES: Final = 240  # one hour, at 8 bytes per sample

# The sampled values, and the metric that each is read from.
SAMPLED_SERIES: Final[Mapping[str, str]] = {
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


class MetricHistory:
    """Ring buffers with the last hour of selected metrics. Use only on the event loop.

    ``wall_s`` returns the Unix time in seconds.
    """

    def __init__(self, metrics: MetricsRegistry, wall_s: Callable[[], float] = time.time) -> None:
        self._metrics = metrics
        self._wall_s = wall_s
        self._rings = {name: array("d", [nan]) * RETAINED_SAMPLES for name in SAMPLED_SERIES}
        self.newest_sample = 0  # counted in intervals since 1970

    async def run(self) -> None:
        """Sample the metrics every 15 seconds, aligned to the wall clock, until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S - self._wall_s() % SAMPLE_INTERVAL_S)
            self.take_sample()

    def take_sample(self) -> None:
        """Record the current value of each metric, and mark skipped intervals as unknown."""
        number = round(self._wall_s() / SAMPLE_INTERVAL_S)
        # If the clock was set back, the history restarts.
        skipped = (
            number - self.newest_sample if 0 <= number - self.newest_sample < RETAINED_SAMPLES else RETAINED_SAMPLES
        )
        for name, ring in self._rings.items():
            for skipped_number in range(number - skipped + 1, number):
                ring[skipped_number % RETAINED_SAMPLES] = nan
            value = self._metrics.current_value(SAMPLED_SERIES[name])
            ring[number % RETAINED_SAMPLES] = nan if value is None else value
        self.newest_sample = number

    def last_hour(self) -> dict[str, list[float | None]]:
        """Return the last hour of samples for each metric, oldest first. A missing sample is None."""
        at = (self.newest_sample + 1) % RETAINED_SAMPLES
        return {name: [*map(_to_wire, ring[at:] + ring[:at])] for name, ring in self._rings.items()}


def _to_wire(value: float) -> float | None:
    """Convert a sample for msgpack encoding: NaN becomes None, and a whole number becomes an int,
    which takes fewer bytes.
    """
    if isnan(value):
        return None
    return int(value) if value.is_integer() else value
