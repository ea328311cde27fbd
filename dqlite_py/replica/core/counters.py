"""Counters and histograms that the components of a replica update."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from dqlite_py.lib.metrics.histogram import LONG_DURATION_BUCKETS_S, Histogram


def _by_member() -> defaultdict[int, Histogram]:
    return defaultdict(lambda: Histogram(LONG_DURATION_BUCKETS_S))


@dataclass(slots=True)
class ReplicaCounters:
    """The replica's totals since the process started. Event loop only."""

    ticks_late: int = 0  # ticks on which a leader's heartbeats were an interval or more late
    slow_applies: int = 0
    apply_s: Histogram = field(default_factory=Histogram)  # per run of committed entries
    checkpoint_s: Histogram = field(default_factory=Histogram)  # per database
    promotions: int = 0
    # This and the next three fields are keyed by the receiving member.
    snapshots_sending: Counter[int] = field(default_factory=Counter)
    snapshots_sent: Counter[int] = field(default_factory=Counter)
    snapshots_failed: Counter[int] = field(default_factory=Counter)
    snapshot_send_s: defaultdict[int, Histogram] = field(default_factory=_by_member)
    # This and the next field are keyed by the sending member.
    snapshots_received: Counter[int] = field(default_factory=Counter)
    snapshot_receive_s: defaultdict[int, Histogram] = field(default_factory=_by_member)
    snapshot_fsync_s: Histogram = field(default_factory=Histogram)  # per received file
    snapshot_save_s: Histogram = field(default_factory=Histogram)  # per received snapshot
    is_installing_snapshot: bool = False
    pages_checked: int = 0  # by the background scrubber
    last_scrub_unix_s: float = 0.0  # when the last full scrub ended; 0 if none has
    damaged_pages: int = 0  # found by any read or by the scrubber
    repaired_databases: int = 0  # files replaced by another member's copy
