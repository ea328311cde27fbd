"""The size and schedule of a soak test."""

from __future__ import annotations

from dataclasses import dataclass

WARM_UP_WINDOWS = 2
MIN_COMPARED_WINDOWS = 4  # from a baseline to the last window, including both
LEASE_RENEWAL_S = 10.0
REPLICAS = 50  # of each Deployment
BACKUP_RETENTION = 2
WRITES_PER_S = {"key": 2.0, "api": 1.0, "sql": 2.0}  # of each probe


@dataclass(frozen=True)
class Kill:
    """One SIGKILL. Times are seconds since the start of the measurement.

    ``victim`` is 0 or 1, because the third member is never killed. If ``as_leader`` is set, the
    victim receives the leadership at ``prepare_s``.
    """

    victim: int
    as_leader: bool
    prepare_s: float
    kill_s: float
    restart_s: float


@dataclass(frozen=True)
class Plan:
    """A run of equally long windows, each with one kill and two compactions."""

    nodes: int = 1000
    pods: int = 10_000
    replaced_pods_per_s: float = 2.0
    window_s: float = 600.0
    windows: int = 7

    def __post_init__(self) -> None:
        if self.windows < WARM_UP_WINDOWS + MIN_COMPARED_WINDOWS:
            raise ValueError(f"{self.windows} windows are too few to measure growth")

    @property
    def duration_s(self) -> float:
        return self.windows * self.window_s

    @property
    def compaction_s(self) -> float:
        """The interval between compactions, which is also the TTL of events."""
        return self.window_s / 2

    @property
    def backup_minutes(self) -> int:
        """The interval between backups. A cron schedule cannot be shorter than a minute."""
        return max(1, round(self.compaction_s / 60))

    @property
    def sample_s(self) -> float:
        return min(5.0, self.window_s / 20)

    def kills(self) -> list[Kill]:
        """Return one kill for the middle of each window. Two of every three kill a leader."""
        return [
            Kill(window % 2, window % 3 != 1, *((window + part) * self.window_s for part in (0.4, 0.5, 0.55)))
            for window in range(self.windows)
        ]
