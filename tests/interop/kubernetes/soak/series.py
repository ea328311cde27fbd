"""The figures that a soak test reports for each window, and the growth that each may show."""

from __future__ import annotations

import itertools
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tests.interop.kubernetes.soak.plan import WARM_UP_WINDOWS
from tests.interop.kubernetes.soak.records import Record


@dataclass(frozen=True)
class Window:
    """The records of one period of the run. ``survivor`` names the member that is never killed."""

    samples: list[Record]
    scrapes: list[Record]
    survivor: str

    def of_survivor(self, field: str) -> list[float]:
        return [
            sample["members"][self.survivor][field] for sample in self.samples if self.survivor in sample["members"]
        ]

    def largest(self, field: str) -> list[float]:
        """Return the largest value of any member in each sample."""
        return _largest(self.samples, field)

    def database_mb(self, field: str) -> list[float]:
        return [size / 1e6 for size in _largest(self.scrapes, field)]

    def backups_mb(self) -> list[float]:
        return [sample["backups_mb"] for sample in self.samples]

    def latencies_ms(self, name: str) -> list[float]:
        return [value for sample in self.samples for value in sample["latencies_ms"].get(name, ())]

    def call_means_ms(self, operation: str) -> list[float]:
        """Return the mean latency of the API server's datastore calls between consecutive scrapes."""
        totals = [scrape["calls"][operation] for scrape in self.scrapes if operation in scrape["calls"]]
        return [
            1000 * (after["sum"] - before["sum"]) / (after["count"] - before["count"])
            for before, after in itertools.pairwise(totals)
            if after["count"] > before["count"]
        ]

    def rate(self, total: Callable[[Record], float]) -> list[float]:
        """Return the increase per second of a total in the scrapes, or nothing without two scrapes."""
        if len(self.scrapes) < 2:
            return []
        first, last = self.scrapes[0], self.scrapes[-1]
        return [(total(last) - total(first)) / (last["t"] - first["t"])]

    def cpu_percent(self, group: str) -> list[float]:
        """Return the CPU use of the ``members`` or ``others`` together, in percent of a core."""
        if len(self.samples) < 2:
            return []
        used_s = Counter({use["pid"]: -use["cpu_s"] for use in self.samples[0][group].values()})
        used_s.update({use["pid"]: use["cpu_s"] for sample in self.samples for use in sample[group].values()})
        return [100 * used_s.total() / (self.samples[-1]["t"] - self.samples[0]["t"])]

    def failures(self) -> list[float]:
        return [sum(sample["failures"].values()) for sample in self.samples]


def _largest(records: list[Record], field: str) -> list[float]:
    return [max(use[field] for use in record["members"].values()) for record in records if record["members"]]


def p99(values: Sequence[float]) -> float:
    return sorted(values)[int(0.99 * len(values))]


def _writes(scrape: Record) -> float:
    return sum(scrape["calls"].get(operation, {}).get("count", 0) for operation in ("create", "update", "delete"))


@dataclass(frozen=True)
class Tolerance:
    """A figure may grow by ``fraction`` of its baseline or by ``amount``, whichever is more."""

    fraction: float
    amount: float

    def limit(self, baseline: float) -> float:
        return baseline + max(self.fraction * baseline, self.amount)


@dataclass(frozen=True)
class Series:
    """One figure per window, which is compared with its value in ``baseline_window``.

    Without a tolerance, the figure is reported but not judged.
    """

    title: str
    values: Callable[[Window], Sequence[float]]
    tolerance: Tolerance | None = None
    statistic: Callable[[Sequence[float]], float] = statistics.median
    needs_sql: bool = False
    in_summary: bool = True
    baseline_window: int = WARM_UP_WINDOWS

    def of(self, window: Window) -> float | None:
        """Return the figure, or None if the window has no measurement of it."""
        values = self.values(window)
        return self.statistic(values) if values else None


MEMORY = Tolerance(0.10, 5)
PEAK_MEMORY = Tolerance(0.25, 20)
DISK = Tolerance(0.10, 34)  # two segments of the Raft log
DATA = Tolerance(0.10, 2)
DESCRIPTORS = Tolerance(0.10, 5)
THREADS = Tolerance(0.10, 2)
LATENCY = Tolerance(0.50, 2)
TAIL_LATENCY = Tolerance(1.00, 50)


def _probe_series(name: str, title: str) -> list[Series]:
    def values(window: Window) -> list[float]:
        return window.latencies_ms(name)

    sql = name.startswith("sql")
    return [
        Series(f"{title}, median ms", values, LATENCY, needs_sql=sql),
        Series(f"{title}, p99 ms", values, TAIL_LATENCY, p99, needs_sql=sql, in_summary=name.endswith("write")),
        Series(f"{title}, slowest ms", values, None, max, needs_sql=sql, in_summary=False),
    ]


def _call_series(operation: str) -> Series:
    return Series(f"API server's {operation} calls, mean ms", lambda w: w.call_means_ms(operation), LATENCY)


SERIES = (
    Series("Memory of the member that is never killed, MB", lambda w: w.of_survivor("rss_mb"), MEMORY),
    Series("Memory of the largest member, MB", lambda w: w.largest("rss_mb"), MEMORY, in_summary=False),
    Series("Peak memory of any member, MB", lambda w: w.largest("rss_mb"), PEAK_MEMORY, max),
    Series("Data directory, MB", lambda w: w.largest("disk_mb"), DISK),
    Series("Peak of the data directory, MB", lambda w: w.largest("disk_mb"), None, max, in_summary=False),
    Series("Database, MB", lambda w: w.database_mb("database_bytes"), DATA),
    Series("Database without free pages, MB", lambda w: w.database_mb("database_used_bytes"), in_summary=False),
    # The retained backups are up to one window old, so they reflect the warm-up for one window longer.
    Series("Retained backups, MB", Window.backups_mb, DATA, baseline_window=WARM_UP_WINDOWS + 1),
    Series("File descriptors", lambda w: w.largest("fds"), DESCRIPTORS),
    Series("Threads", lambda w: w.largest("threads"), THREADS),
    *map(_call_series, ("create", "update", "delete", "get")),
    *_probe_series("key write", "Direct put"),
    *_probe_series("key read", "Direct linearizable read"),
    *_probe_series("api write", "Write through the API server"),
    *_probe_series("sql write", "SQL write"),
    Series("Failed requests of the probes", Window.failures, None, sum, in_summary=False),
    Series("API server's writes per second", lambda w: w.rate(_writes)),
    Series("CPU of all members, % of a core", lambda w: w.cpu_percent("members")),
    Series("CPU of Kubernetes and the harness, % of a core", lambda w: w.cpu_percent("others"), in_summary=False),
    Series("Load average of the machine", lambda w: [sample["load"] for sample in w.samples], in_summary=False),
)
