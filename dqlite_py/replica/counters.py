"""Counters and histograms that the components of a replica update."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import field

from dqlite_py.metrics.durations import LONG_SECONDS, Histogram
from dqlite_py.records import dataclass


def _by_member() -> defaultdict[int, Histogram]:
    return defaultdict(lambda: Histogram(LONG_SECONDS))


@dataclass(slots=True)
class ReplicaCounters:
    """Totals since start. Event loop only."""

    ticks_late: int = 0  # of a leader: its heartbeats left late by an interval or more
    slow_applies: int = 0
    apply_s: Histogram = field(default_factory=Histogram)  # of runs of committed entries
    checkpoint_s: Histogram = field(default_factory=Histogram)  # of one database into its file
    promotions: int = 0
    snapshots_sending: Counter[int] = field(default_factory=Counter)  # by receiver, as the next
    snapshots_sent: Counter[int] = field(default_factory=Counter)
    snapshots_not_sent: Counter[int] = field(default_factory=Counter)
    snapshot_send_s: defaultdict[int, Histogram] = field(default_factory=_by_member)
    snapshots_received: Counter[int] = field(default_factory=Counter)  # by sender, as the next
    snapshot_receive_s: defaultdict[int, Histogram] = field(default_factory=_by_member)
    snapshot_fsync_s: Histogram = field(default_factory=Histogram)  # of a received file
    snapshot_save_s: Histogram = field(default_factory=Histogram)  # of receptions
    installing: bool = False  # a received snapshot
    pages_checked: int = 0  # of database files, in the background
    checked_wall_s: float = 0.0  # when all pages had been checked; 0: not yet
    damaged_pages: int = 0  # of database files, however they were found
    healed_databases: int = 0  # whose file another member's has replaced
