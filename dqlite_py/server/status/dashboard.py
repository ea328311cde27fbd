"""The dashboard that the web status page and `dqlite-py top` show.

Each of its tiles displays one metric, computed from the members' reports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any, Final

from dqlite_py.lib.config import Endpoint
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.disks import is_low_on_space
from dqlite_py.server.status.faults import SLOW_DISK_CAUSE
from dqlite_py.server.status.findings import (
    ALARM_PATTERN,
    SECONDS_PER_DAY,
    ClusterView,
    client_addresses,
    max_commit_index,
    member_name,
    needs_renewal,
)
from dqlite_py.server.status.formatting import (
    PEER_UNREACHABLE_REASON,
    format_count,
    format_duration,
    format_measurement,
    format_quantity,
    format_size,
)
from dqlite_py.server.status.problem import Finding
from dqlite_py.server.status.quotas import KEYSPACE_REMEDY, USAGE_WARNING_RATIO, is_at_quota
from dqlite_py.server.status.report import MemberReport
from dqlite_py.server.status.samples import RETAINED_SAMPLES, SAMPLE_INTERVAL_S

MAX_CLOCK_SKEW_S: Final = 5.0
# The span of a full history, less one sample.
FULL_HISTORY_S: Final = (RETAINED_SAMPLES - 2) * SAMPLE_INTERVAL_S
SLOW_FSYNC_MS: Final = 100
RECENT_SAMPLE_COUNT: Final = 20  # five minutes
BYTES_UNIT: Final = "bytes"  # the only unit with its own number format

TimeSeries = Sequence[float | None]


@dataclass(frozen=True, slots=True)
class DashboardTile:
    """One tile of the dashboard: a name, a formatted value, a remark and the last hour of samples.

    The field names are JSON keys that the status page and `top` read.
    """

    name: str
    value: str
    note: str = ""
    hour: TimeSeries = ()
    unit: str = ""  # of the samples in ``hour``
    least: float = 1  # the minimum range of the plot's y axis
    full: float | None = None  # the used fraction of a capacity, from 0 to 1
    troubled: bool = False


class ClusterDashboard:
    """Computes the dashboard's tiles (one displayed metric each) and warnings from the status
    reports of all members.
    """

    def __init__(self, view: ClusterView, reports: Mapping[int, MemberReport], own: MemberReport, now_s: float) -> None:
        self._view = view
        self._reports = reports
        self._own = own
        self._now_s = now_s
        # Samples from members with clock skew cannot be aligned.
        self._newest = max(report.newest_sample for report in reports.values() if not self._has_clock_skew(report))
        self._applied = {member_id: self._series(report, "applied") for member_id, report in reports.items()}
        self._max_applied = _merge_series(self._applied.values(), max)
        self._writes = [None, *(_rate(*pair) for pair in pairwise(self._max_applied))]
        self._leader = reports.get(own.server.status.leader)

    def _has_clock_skew(self, report: MemberReport) -> bool:
        return abs(report.wall_s - self._own.wall_s) > MAX_CLOCK_SKEW_S

    def _series(self, report: MemberReport, name: str) -> TimeSeries:
        """Return one member's samples of the metric ``name`` for the last hour, shifted so that all
        members' samples line up in time.
        """
        series = report.history.get(name) or [None] * RETAINED_SAMPLES
        late = 0 if self._has_clock_skew(report) else min(self._newest - report.newest_sample, RETAINED_SAMPLES)
        return [*series[late:], *[None] * late]

    def _all_series(self, name: str) -> list[TimeSeries]:
        return [self._series(report, name) for report in self._reports.values()]

    def _current_values(self, name: str) -> list[float]:
        values = (report.current.get(name) for report in self._reports.values())
        return [value for value in values if value is not None]

    # --- members ------------------------------------------------------------------------------
    def member_summary(self, member: rpc_pb2.Member) -> dict[str, Any]:
        """Return a member's name, role, address, version and dashboard tiles, as a
        JSON-serializable dictionary.
        """
        server, report = self._view.report_of(member.ID), self._reports.get(member.ID)
        unreachable = self._view.why_unreachable(member)
        seen = next(iter(self._view.peer_observations(member.ID)), None)
        is_disconnected = server is None and seen is not None and not seen.connected
        version = server.version if server else seen.version if seen else ""
        silent = unreachable.reason if unreachable else PEER_UNREACHABLE_REASON if is_disconnected else ""
        return {
            "id": f"{member.ID:x}",
            "name": member.name or f"{member.ID:x}",
            "role": _role(member, is_leader=self._own.server.status.leader == member.ID and not silent),
            "silent": silent,
            "address": _display_address(member),
            "version": version,
            "note": "" if report or silent else _why_no_metrics(member),
            "figures": [asdict(figure) for figure in self._member_tiles(member.ID, report)] if report else [],
        }

    def _member_tiles(self, member_id: int, report: MemberReport) -> Iterable[DashboardTile]:
        missing = max_commit_index(self._view) - report.server.status.raftAppliedIndex
        # Entries written within the last second are still in flight and do not count as lag.
        write_rate = next((rate for rate in reversed(self._writes) if rate is not None), 0)
        behind = missing if missing > write_rate else 0
        lag: TimeSeries = [
            None if here is None or ahead is None else max(ahead - here, 0) * (ahead - here > (rate or 0))
            for here, ahead, rate in zip(self._applied[member_id], self._max_applied, self._writes, strict=True)
        ]
        lag = [] if self._has_clock_skew(report) else _with_current_value(lag, behind)
        text = format_quantity(behind, "entry", "entries")
        yield DashboardTile("Lag", text, hour=lag, unit="entries", least=100, troubled=behind > 0)
        syncs = _fsync_latency_ms(self._series(report, "syncing_s"), self._series(report, "syncs"))
        recent = self._sync_ms(report)
        shown = "-" if recent is None else f"{format_measurement(recent)} ms"
        yield DashboardTile("Fsync latency", shown, hour=syncs, unit="ms", least=10)
        clients = report.current.get("clients")
        yield DashboardTile(
            "Connections",
            "-" if clients is None else format_count(clients),
            hour=_with_current_value(self._series(report, "clients"), clients),
            least=5,
        )

    # --- cluster tiles ----------------------------------------------------------------------------
    def cluster_tiles(self) -> Iterable[DashboardTile]:
        """Yield the dashboard tiles for the cluster as a whole, such as write rate, data size and
        alarms.
        """
        write_rate = next((rate for rate in reversed(self._writes) if rate is not None), None)
        yield DashboardTile(
            "Commits",
            "-" if write_rate is None else f"{format_measurement(write_rate)}/s",
            f"etcd revision {format_count(self._own.server.status.header.revision)}",
            self._writes,
            "entries/s",
        )
        yield self._size()
        yield self._sql_databases()
        yield from self._disk_space()
        yield self._slow_calls()
        watchers, behind = (sum(self._current_values("watchers")), sum(self._current_values("watchers_behind")))
        yield DashboardTile(
            "Watchers",
            format_count(watchers),
            f"{format_count(behind)} catching up" if behind else "none lagging",
            _with_current_value(_merge_series(self._all_series("watchers"), sum), watchers),
            least=10,
        )
        leases = self._leader.current.get("leases") if self._leader else None
        yield DashboardTile(
            "Leases",
            "-" if leases is None else format_count(leases),
            "unknown without the leader's report" if leases is None else "active",
            _with_current_value(_merge_series(self._all_series("leases"), max), leases),
            least=10,
        )
        yield self._snapshot()
        yield from self._archive_lag()
        yield self._alarms()
        yield from self._authentication()
        yield self._certificates()

    def _sql_databases(self) -> DashboardTile:
        """Return the dashboard tile with the total size of the SQL databases, and their quota state."""
        report = self._leader or self._own
        sql_bytes = report.current.get("sql_bytes") or 0
        note = format_quantity(report.current.get("databases") or 0, "database", "databases")
        near_quota = self._view.newest_description.databases_near_quota
        if full_count := sum(map(is_at_quota, near_quota)):
            note += f", {full_count} at or over quota"
        elif near_quota:
            note += f", {len(near_quota)} near quota"
        hour = _with_current_value(self._series(report, "sql_bytes"), sql_bytes)
        return DashboardTile(
            "SQL databases", format_size(sql_bytes), note, hour, BYTES_UNIT, 1 << 20, troubled=full_count > 0
        )

    def _authentication(self) -> Iterator[DashboardTile]:
        """Yield the dashboard tile that shows whether authentication is enabled, if that is known."""
        if self._view.auth_enabled:
            yield DashboardTile("Authentication", "Enabled", "clients must log in")
        elif self._view.auth_enabled is not None:
            yield DashboardTile("Authentication", "Disabled", "clients have full access")

    def _slow_calls(self) -> DashboardTile:
        """Return the dashboard tile that counts the slow requests of the last hour.

        If a member started later than the others, the tile's caption says that its count covers
        less time.
        """
        lines = {member_id: self._series(report, "slow_calls") for member_id, report in self._reports.items()}
        spans_s = {member_id: _span_s(line) for member_id, line in lines.items()}
        longest_s = max(spans_s.values())
        late = [
            member_name(self._view, member_id)
            for member_id, span_s in spans_s.items()
            if span_s < longest_s - SAMPLE_INTERVAL_S
        ]
        since = "hour" if longest_s >= FULL_HISTORY_S else format_duration(longest_s)
        note = f"in the last {since}"
        if late:
            note += f", or since the start of {', '.join(late)}"
        return DashboardTile(
            "Slow requests",
            format_count(sum(map(_counter_increase, lines.values()))) if longest_s else "-",
            note if longest_s else "collecting samples",
            _merge_series(map(_counter_deltas, lines.values()), sum),
            "per 15 s",
            least=2,
        )

    def _size(self) -> DashboardTile:
        report = self._leader or self._own
        status = report.server.status
        quota = status.dbSizeQuota
        part = f"{status.dbSize / quota:.0%}" if status.dbSize > quota / 100 else "under 1%"
        note = f"{part} of the {format_size(quota)} quota" if quota > 0 else "no quota"
        return DashboardTile(
            "etcd keyspace",
            format_size(status.dbSize),
            note,
            _with_current_value(self._series(report, "size_bytes"), status.dbSize),
            BYTES_UNIT,
            1 << 20,
            full=min(status.dbSize / quota, 1) if quota > 0 else None,
            troubled=quota > 0 and status.dbSize > USAGE_WARNING_RATIO * quota,
        )

    def _disk_space(self) -> Iterator[DashboardTile]:
        """Yield the dashboard tile for free disk space, which shows the member that is closest to
        refusing writes. Yields nothing if no member reports its disk.
        """
        disks = self._view.disks.values()
        if disks:
            disk = min(disks, key=lambda each: each.available_bytes - each.sql_floor_bytes)
            available_bytes, name = (max(0, disk.available_bytes), member_name(self._view, disk.member_id))
            used = max(0, 1 - available_bytes / max(1, disk.capacity_bytes))
            report = self._reports.get(disk.member_id)
            hour = [None] * RETAINED_SAMPLES if report is None else self._series(report, "available_bytes")
            yield DashboardTile(
                "Available disk space",
                format_size(available_bytes),
                f"{name}: {used:.0%} of {format_size(disk.capacity_bytes)} used",
                _with_current_value(hour, available_bytes),
                BYTES_UNIT,
                1 << 20,
                full=used,
                troubled=is_low_on_space(disk),
            )

    def _alarms(self) -> DashboardTile:
        lines = (ALARM_PATTERN.match(line) for line in self._own.server.status.errors)
        raised = sorted({match[2] for match in lines if match})
        if raised:
            return DashboardTile("Alarms", ", ".join(raised), "writes are refused", troubled=True)
        newest_first = reversed(_merge_series(self._all_series("alarms"), max))
        age = next((age for age, count in enumerate(newest_first, 1) if count), 0)
        note = f"last active {format_duration(age * SAMPLE_INTERVAL_S)} ago" if age else ""
        return DashboardTile("Alarms", "None", note)

    def _certificates(self) -> DashboardTile:
        """Return the dashboard tile that shows the days until the first TLS certificate in the
        cluster expires.
        """
        files = [
            (file.ends_s, file, member_name(self._view, report.server.member_id))
            for report in self._reports.values()
            for file in report.server.description.files
            if file.kind != "revocations"
        ]
        if not files:
            return DashboardTile("TLS", "Disabled", "traffic is not encrypted")
        ends_s, file, member = min(files, key=lambda report: report[0])
        days = int((ends_s - self._now_s) // SECONDS_PER_DAY)
        life_s = max(ends_s - file.begins_s, 1)
        return DashboardTile(
            "Certificate expiry",
            format_quantity(days, "day", "days") if days >= 0 else "Expired",
            f"earliest of {len(files)}, on {member}",
            full=min(max((self._now_s - file.begins_s) / life_s, 0), 1),
            troubled=needs_renewal(file, self._now_s),
        )

    def _snapshot(self) -> DashboardTile:
        """Return the dashboard tile that shows the age of the newest scheduled backup snapshot in
        the cluster.
        """
        newest = max(self._reports.values(), key=lambda destination: destination.current.get("snapshot_s") or 0)
        saved_s = newest.current.get("snapshot_s") or 0
        destinations = self._destinations()
        has_problem = any(destination.snapshot_error or destination.snapshot_overdue for destination in destinations)
        if not saved_s:
            note = "not saved yet" if destinations else "not scheduled"
            return DashboardTile("Last snapshot", "None", note, troubled=has_problem)
        times = _merge_series(self._all_series("snapshot_s"), max)
        first = (self._newest - RETAINED_SAMPLES + 1) * SAMPLE_INTERVAL_S
        ages = [
            None if not saved else max(first + at * SAMPLE_INTERVAL_S - saved, 0) / 3600
            for at, saved in enumerate(times)
        ]
        return DashboardTile(
            "Last snapshot",
            f"{format_duration(max(newest.wall_s - saved_s, 0))} ago",
            f"{format_size(newest.current.get('snapshot_bytes') or 0)} on "
            f"{member_name(self._view, newest.server.member_id)}",
            ages,
            "h",
            troubled=has_problem,
        )

    def _archive_lag(self) -> Iterator[DashboardTile]:
        """Yield the dashboard tile that shows how far the backup archive of changes lags behind, at
        the worst destination.

        Yields nothing if changes are not archived.
        """
        archives = [destination for destination in self._destinations() if destination.archive_interval_s]
        if archives:
            worst = max(archives, key=lambda destination: destination.archive_lag_s)
            yield DashboardTile(
                "Archive lag",
                format_duration(worst.archive_lag_s),
                f"changes are archived every {format_duration(max(worst.archive_interval_s, 1))}",
                troubled=any(destination.archive_error or destination.archive_overdue for destination in archives),
            )

    def _destinations(self) -> list[admin_pb2.BackupDestination]:
        return [
            destination
            for report in self._reports.values()
            for destination in report.server.description.backup_destinations
        ]

    # --- warnings -----------------------------------------------------------------------------
    def warnings(self) -> Iterator[Finding]:
        """Yield warnings about the keyspace quota, open files, slow disks and clock skew."""
        yield from _keyspace_warning((self._leader or self._own).server.status)
        for member_id, report in self._reports.items():
            yield from self._member_warnings(member_name(self._view, member_id), report)

    def _member_warnings(self, name: str, report: MemberReport) -> Iterator[Finding]:
        files, max_files = report.current.get("files") or 0, report.current.get("files_most") or 0
        if 0 < USAGE_WARNING_RATIO * max_files < files:
            yield Finding(
                f"member {name} uses {format_count(files)} of {format_count(max_files)} file descriptors",
                "raise `LimitNOFILE`, or find the client that opens too many connections",
            )
        recent = self._sync_ms(report)
        is_diagnosed = SLOW_DISK_CAUSE in self._view.fault_causes(report.server.member_id)
        if recent is not None and recent > SLOW_FSYNC_MS and not is_diagnosed:
            yield Finding(
                f"the disk of {name} is slow: an fsync takes {format_measurement(recent)} ms on average",
                "check whether another process is using the disk, or move the data directory to a faster one",
            )
        if self._has_clock_skew(report):
            apart_s = report.wall_s - self._own.wall_s
            yield Finding(
                f"the clock of {name} is {format_duration(abs(apart_s))} {'ahead of' if apart_s > 0 else 'behind'} "
                f"that of {member_name(self._view, self._own.server.member_id)}",
                "synchronize the clocks with NTP, because certificates and backup schedules depend on them",
            )

    def _sync_ms(self, report: MemberReport) -> float | None:
        """Return a member's mean fsync latency over five minutes, or None without samples."""
        syncs = _fsync_latency_ms(self._series(report, "syncing_s"), self._series(report, "syncs"))
        recent = [value for value in syncs[-RECENT_SAMPLE_COUNT:] if value is not None]
        return sum(recent) / len(recent) if recent else None


def _keyspace_warning(status: rpc_pb2.StatusResponse) -> Iterator[Finding]:
    if 0 < status.dbSizeQuota * USAGE_WARNING_RATIO < status.dbSize and "NOSPACE" not in "".join(status.errors):
        yield Finding(
            f"the etcd keyspace uses {status.dbSize / status.dbSizeQuota:.0%} of its quota; puts are refused at 100%",
            f"{KEYSPACE_REMEDY}. Alternatively, raise `--quota-backend-bytes`",
            is_about_keyspace_quota=True,
            needs_quorum=True,
        )


def _display_address(member: rpc_pb2.Member) -> str:
    """Return a member's client address or, for a witness, its peer address."""
    if member.isWitness and member.peerURLs:
        return Endpoint.parse("peer-urls", member.peerURLs[0]).address
    return next(iter(client_addresses(member)), "")


def _why_no_metrics(member: rpc_pb2.Member) -> str:
    """Return why a member that is not known to be down has sent no report."""
    if member.isWitness:
        return "A witness votes, but has no databases and serves no clients."
    return "This member has not started yet."


def _role(member: rpc_pb2.Member, *, is_leader: bool) -> str:
    if is_leader:
        return "leader"
    return "learner" if member.isLearner else "witness" if member.isWitness else "follower"


# --- time series ----------------------------------------------------------------------------------
def _merge_series(lines: Iterable[TimeSeries], pick: Callable[[list[float]], float]) -> list[float | None]:
    """Combine several time series into one.

    At each point in time, ``pick`` (such as ``max`` or ``sum``) is applied to the values that are
    not None.
    """
    return [
        pick(known) if (known := [item for item in values if item is not None]) else None
        for values in zip(*lines, strict=True)
    ]


def _with_current_value(line: TimeSeries, value: float | None) -> TimeSeries:
    """Return a time series with its last sample, which may be 15 s old, replaced by the current
    ``value``.
    """
    return line if value is None else [*line[:-1], value]


def _span_s(line: TimeSeries) -> int:
    """Return the number of seconds that a time series covers, from its first sample that is not
    None to its end.
    """
    first = next((at for at, value in enumerate(line) if value is not None), RETAINED_SAMPLES - 1)
    return (RETAINED_SAMPLES - 1 - first) * SAMPLE_INTERVAL_S


def _rate(before: float | None, now: float | None) -> float | None:
    return None if before is None or now is None else round(max(now - before, 0) / SAMPLE_INTERVAL_S, 3)


def _counter_deltas(line: TimeSeries) -> list[float | None]:
    """Return a counter's increase between each pair of consecutive samples.

    If the counter fell, it is taken to have restarted from 0.
    """
    return [
        None,
        *(
            None if before is None or now is None else now - before if now >= before else now
            for before, now in pairwise(line)
        ),
    ]


def _counter_increase(line: TimeSeries) -> float:
    return sum(delta for delta in _counter_deltas(line) if delta is not None)


def _fsync_latency_ms(seconds: TimeSeries, counts: TimeSeries) -> list[float | None]:
    """Return the mean fsync latency in each sampling interval, in milliseconds.

    The arguments are the samples of two cumulative counters: the seconds spent in fsync, and the
    number of fsyncs.
    """
    return [
        round(1000 * taken / count, 2) if taken is not None and count else None
        for taken, count in zip(_counter_deltas(seconds), _counter_deltas(counts), strict=True)
    ]
