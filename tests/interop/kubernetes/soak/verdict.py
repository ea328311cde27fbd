"""The verdict on one side of a soak test, computed only from its records.

A check that has no evidence in the records fails.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

from tests.interop.kubernetes.soak.plan import LEASE_RENEWAL_S, MIN_COMPARED_WINDOWS, WRITES_PER_S, Plan
from tests.interop.kubernetes.soak.records import OURS, Record, of_kind
from tests.interop.kubernetes.soak.series import SERIES, Series, Window

MIN_LOAD = 0.9  # of the planned lease renewals and pod replacements
MIN_PROBES = 0.75  # of the planned writes and samples; a direct write fails while its member is down
MAX_MISSED_COMPACTIONS = 3  # the API server's first one removes nothing, and a kill can interrupt one
MAX_MISSED_LEADER_KILLS = 1  # an election can come between the transfer and the kill
TOO_FEW = "; too few were made by the probe for "


@dataclass(frozen=True)
class Check:
    title: str
    passed: bool
    evidence: str


@dataclass(frozen=True)
class Growth:
    """A figure in its baseline window, and in the last window."""

    series: Series
    baseline_window: int
    first: float | None
    last: float | None

    @property
    def flat(self) -> bool:
        if self.series.tolerance is None:
            return True
        return None not in (self.first, self.last) and self.last <= self.series.tolerance.limit(self.first)


class SideResults:
    """The records of one side, which may be incomplete."""

    def __init__(self, records: list[Record]) -> None:
        self.records = records
        self.header = of_kind(records, "plan")[0]
        # A setting that the samples lack must be an error, and must not get its current default.
        self.plan = Plan(**{field.name: self.header["plan"][field.name] for field in fields(Plan)})
        self.has_sql = self.header["side"] == OURS
        self.series = [series for series in SERIES if self.has_sql or not series.needs_sql]
        length_s, count = self.plan.window_s, self.plan.windows
        self.windows = [self._window(number * length_s, (number + 1) * length_s) for number in range(count)]
        self._whole = self._window(0, self.plan.duration_s)

    def last(self, kind: str) -> Record:
        """Return the last record of a kind, or an empty one."""
        return next(reversed(of_kind(self.records, kind)), {})

    def _window(self, begin_s: float, end_s: float) -> Window:
        inside = [record for record in self.records if record["t"] is not None and begin_s <= record["t"] < end_s]
        return Window(of_kind(inside, "sample"), of_kind(inside, "scrape"), self.last("ready").get("survivor", ""))

    def growth(self) -> list[Growth]:
        return [self._growth(series) for series in self.series]

    def _growth(self, series: Series) -> Growth:
        baseline = min(series.baseline_window, self.plan.windows - MIN_COMPARED_WINDOWS)
        return Growth(series, baseline, series.of(self.windows[baseline]), series.of(self.windows[-1]))

    def checks(self) -> list[Check]:
        """Return all checks except those of growth."""
        return [self._complete(), *self._consistency(), *self._operations(), *self._load()]

    def passed(self) -> bool:
        return all(check.passed for check in self.checks()) and all(growth.flat for growth in self.growth())

    def _check(self, title: str, holds: object, evidence: str, *violations: str) -> Check:
        count = sum(record["check"] in violations for record in of_kind(self.records, "violation"))
        return Check(title, bool(holds) and not count, evidence + (f"; violations: {count}" if count else ""))

    def _complete(self) -> Check:
        samples = min(len(window.samples) for window in self.windows)
        holds = self.last("end") and samples >= MIN_PROBES * self.plan.window_s / self.plan.sample_s
        evidence = f"{max(record['t'] or 0 for record in self._whole.samples or [{'t': 0}]) / 60:.0f} minutes"
        return self._check("The run is complete", holds, evidence, "harness", "component exit")

    def _consistency(self) -> list[Check]:
        rates = {name: rate for name, rate in WRITES_PER_S.items() if self.has_sql or name != "sql"}
        writes = {name: len(self._whole.latencies_ms(f"{name} write")) for name in rates}
        few_writes = [name for name, rate in rates.items() if writes[name] < MIN_PROBES * rate * self.plan.duration_s]
        reads = {name: len(self._whole.latencies_ms(f"{name} read")) for name in rates}
        # One read precedes each write. Only the further reads follow a write at once, and can find it stale.
        few_reads = [name for name in rates if not reads[name] - writes[name] >= MIN_PROBES * writes[name] > 0]
        watch, hashes = self.last("watch"), self.last("hashes").get("hashes", [])
        watched = f"{watch.get('events', 0):,} events on {watch.get('streams', 0)} streams"
        written = f"{sum(writes.values()):,} writes" + "".join(TOO_FEW + name for name in few_writes)
        read = f"{sum(reads.values()):,} reads" + "".join(TOO_FEW + name for name in few_reads)
        return [
            self._check("No acknowledged write is lost", not few_writes, written, "lost write"),
            self._check("No read is stale", not few_reads, read, "stale read"),
            self._check("The watch skips and repeats nothing", watch.get("events"), watched, "watch"),
            self._check("HashKV is equal on all members", len(set(hashes)) == 1, f"{len(hashes)} members", "hash"),
        ]

    def _operations(self) -> list[Check]:
        kills, restarts = of_kind(self.records, "kill"), of_kind(self.records, "restart")
        leaders = sum(kill["leader"] for kill in kills)
        min_leaders = sum(kill.as_leader for kill in self.plan.kills()) - MAX_MISSED_LEADER_KILLS
        recovered = len(kills) == len(restarts) == self.plan.windows and leaders >= min_leaders
        slowest_s = max((restart["seconds"] for restart in restarts), default=0)
        killed = f"{len(kills)} kills, {leaders} of leaders; caught up within {slowest_s} s"
        samples, survivor = self._whole.samples, self._whole.survivor
        lists = [set(sample["backups"]) for sample in samples] or [set()]
        backups = len(set().union(*lists) - lists[0])
        planned = self.plan.duration_s // (60 * self.plan.backup_minutes)
        saved = backups >= planned - 1 and self.last("backups verified")
        scraped = [scrape["members"][survivor] for scrape in self._whole.scrapes if survivor in scrape["members"]]
        compactions = max(0, len({metrics["compact_revision"] for metrics in scraped}) - 1)
        compacted = compactions >= round(self.plan.duration_s / self.plan.compaction_s) - MAX_MISSED_COMPACTIONS
        return [
            self._check("Killed members recover", recovered, killed, "kills"),
            self._check("No other member exits", samples, f"{len(samples):,} samples", "member exit"),
            self._check("Backups are saved and can be restored", saved, f"{backups} backups", "backups"),
            self._check("The history is compacted", compacted, f"{compactions} compactions"),
        ]

    def _load(self) -> list[Check]:
        plan, ready = self.plan, self.last("population")
        renewals = sum(self._whole.rate(lambda scrape: scrape["lease_renewals"]))
        pods = sum(self._whole.rate(lambda scrape: scrape["pods_created"]))
        sustained = renewals >= MIN_LOAD * plan.nodes / LEASE_RENEWAL_S and pods >= MIN_LOAD * plan.replaced_pods_per_s
        all_ready = (ready.get("nodes"), ready.get("pods")) == (plan.nodes, plan.pods)
        counts = (
            f"{ready.get('nodes', 0):,} nodes, {ready.get('pods', 0):,} pods of {ready.get('pod_bytes', 0):,} bytes"
        )
        return [
            self._check("The load is sustained", sustained, f"{renewals:.0f} lease renewals/s, {pods:.1f} new pods/s"),
            self._check("All nodes and pods are ready at the end", all_ready, counts, "population"),
        ]
