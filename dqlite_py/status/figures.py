"""The dashboard of the status page and of `top`: tiles built from the members' reports."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Any, Final

from dqlite_py.config import Endpoint
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.records import dataclass
from dqlite_py.status.disks import is_low
from dqlite_py.status.findings import (
    ALARM,
    DAY_S,
    Answer,
    Sight,
    addresses,
    committed,
    name_of,
)
from dqlite_py.status.report import Report
from dqlite_py.status.samples import INTERVAL_S, KEPT
from dqlite_py.status.wording import UNREACHED, duration_of, measure_of, number_of, size_of

CLOCKS_APART_S: Final = 5.0
HOUR_S: Final = (KEPT - 2) * INTERVAL_S  # the span of a full history, less one sample
FULL: Final = 0.8  # of a quota, or of the limit on open files
SLOW_SYNC_MS: Final = 100
RECENT: Final = 20  # five minutes
BYTES: Final = "bytes"  # the only unit with its own number format

Line = Sequence[float | None]


@dataclass(frozen=True, slots=True)
class Figure:
    """One tile of the dashboard: a name, a formatted value, a remark and the last hour of samples.

    The field names are JSON keys that the status page and `top` read.
    """

    name: str
    value: str
    note: str = ""
    hour: Line = ()
    unit: str = ""  # of the samples in ``hour``
    least: float = 1  # the minimum range of the plot's y axis
    full: float | None = None  # the used fraction of a capacity, from 0 to 1
    troubled: bool = False


class Cluster:
    """Combines the reports of all members into tiles and warnings."""

    def __init__(
        self, sight: Sight, reports: Mapping[int, Report], own: Report, now_s: float
    ) -> None:
        self._sight = sight
        self._reports = reports
        self._own = own
        self._now_s = now_s
        # Samples from members with clock skew cannot be aligned.
        self._newest = max(one.newest for one in reports.values() if not self._is_apart(one))
        applied = {member_id: self._line(one, "applied") for member_id, one in reports.items()}
        self._applied = applied
        self._ahead = _merged(applied.values(), max)
        self._writes = [None, *(_rate(*pair) for pair in pairwise(self._ahead))]
        self._leader = reports.get(own.answer.status.leader)

    def _is_apart(self, one: Report) -> bool:
        return abs(one.wall_s - self._own.wall_s) > CLOCKS_APART_S

    def _line(self, one: Report, name: str) -> Line:
        """Return a member's last hour of a series, aligned with those of the other members."""
        line = one.hour.get(name) or [None] * KEPT
        late = 0 if self._is_apart(one) else min(self._newest - one.newest, KEPT)
        return [*line[late:], *[None] * late]

    def _lines(self, name: str) -> list[Line]:
        return [self._line(one, name) for one in self._reports.values()]

    def _now(self, name: str) -> list[float]:
        found = (one.now.get(name) for one in self._reports.values())
        return [value for value in found if value is not None]

    # --- members ------------------------------------------------------------------------------
    def member(self, member: rpc_pb2.Member) -> dict[str, Any]:
        """Return a member's name, role, address, version and tiles, as JSON values."""
        answer, one = self._sight.answer_of(member.ID), self._reports.get(member.ID)
        silence = self._sight.silence_of(member)
        seen = next(iter(self._sight.seen(member.ID)), None)
        is_apart = answer is None and seen is not None and not seen.connected
        version = answer.version if answer else seen.version if seen else ""
        return {
            "id": f"{member.ID:x}",
            "name": member.name or f"{member.ID:x}",
            "role": _role(member, answer, self._own.answer.status.leader),
            "silent": silence.reason if silence else UNREACHED if is_apart else "",
            "address": _place(member),
            "version": version,
            "figures": [asdict(figure) for figure in self._of_member(member.ID, one)]
            if one
            else [],
        }

    def _of_member(self, member_id: int, one: Report) -> Iterable[Figure]:
        missing = committed(self._sight) - one.answer.status.raftAppliedIndex
        # Entries written within the last second are still in flight and do not count as lag.
        pace = next((rate for rate in reversed(self._writes) if rate is not None), 0)
        behind = missing if missing > pace else 0
        lag: Line = [
            None
            if here is None or ahead is None
            else max(ahead - here, 0) * (ahead - here > (rate or 0))
            for here, ahead, rate in zip(
                self._applied[member_id], self._ahead, self._writes, strict=True
            )
        ]
        lag = [] if self._is_apart(one) else _until_now(lag, behind)
        text = f"{number_of(behind)} writes" if behind else "nothing"
        yield Figure("Behind by", text, hour=lag, unit="writes", least=100, troubled=behind > 0)
        syncs = _per_sync(self._line(one, "syncing_s"), self._line(one, "syncs"))
        recent = self._sync_ms(one)
        shown = "-" if recent is None else f"{measure_of(recent)} ms"
        yield Figure("Disk sync", shown, hour=syncs, unit="ms", least=10)
        clients = one.now.get("clients")
        yield Figure(
            "Clients",
            "-" if clients is None else number_of(clients),
            hour=_until_now(self._line(one, "clients"), clients),
            least=5,
        )

    # --- cluster tiles ----------------------------------------------------------------------------
    def figures(self) -> Iterable[Figure]:
        """Yield the tiles that describe the cluster as a whole."""
        pace = next((rate for rate in reversed(self._writes) if rate is not None), None)
        yield Figure(
            "Writes",
            "-" if pace is None else f"{measure_of(pace)}/s",
            f"revision {number_of(self._own.answer.status.header.revision)}",
            self._writes,
            "a second",
        )
        yield self._size()
        yield self._slow_calls()
        watchers, behind = sum(self._now("watchers")), sum(self._now("watchers_behind"))
        yield Figure(
            "Watchers",
            number_of(watchers),
            f"{number_of(behind)} catch up" if behind else "all up to date",
            _until_now(_merged(self._lines("watchers"), _sum), watchers),
            least=10,
        )
        leases = self._leader.now.get("leases") if self._leader else None
        yield Figure(
            "Leases",
            "-" if leases is None else number_of(leases),
            "kept by the leader",
            _until_now(_merged(self._lines("leases"), max), leases),
            least=10,
        )
        one = self._leader or self._own
        sql_bytes = one.now.get("sql_bytes") or 0
        yield Figure(
            "SQL databases",
            number_of(one.now.get("databases") or 0),
            f"{size_of(sql_bytes)} in all",
            _until_now(self._line(one, "sql_bytes"), sql_bytes),
            BYTES,
            1 << 20,
        )
        yield from self._disk_space()
        yield self._alarms()
        yield self._certificates()
        yield self._snapshot()
        yield from self._archive_lag()

    def _slow_calls(self) -> Figure:
        """Return the tile of slow calls, noting any member that restarted during the period."""
        lines = {
            member_id: self._line(one, "slow_calls") for member_id, one in self._reports.items()
        }
        spans_s = {member_id: _span_s(line) for member_id, line in lines.items()}
        longest_s = max(spans_s.values())
        late = [
            name_of(self._sight, member_id)
            for member_id, span_s in spans_s.items()
            if span_s < longest_s - INTERVAL_S
        ]
        since = "hour" if longest_s >= HOUR_S else duration_of(longest_s)
        note = f"in the last {since}"
        if late:
            note += f", or since the start of {', '.join(late)}"
        return Figure(
            "Slow calls",
            number_of(sum(map(_rise, lines.values()))) if longest_s else "-",
            note if longest_s else "counted from now on",
            _merged(map(_steps, lines.values()), _sum),
            "in 15 s",
        )

    def _size(self) -> Figure:
        one = self._leader or self._own
        status = one.answer.status
        quota = status.dbSizeQuota
        part = f"{status.dbSize / quota:.0%}" if status.dbSize > quota / 100 else "under 1%"
        note = f"{part} of {size_of(quota)}" if quota > 0 else "no quota"
        return Figure(
            "Keys",
            size_of(status.dbSize),
            note,
            _until_now(self._line(one, "size_bytes"), status.dbSize),
            BYTES,
            1 << 20,
            full=min(status.dbSize / quota, 1) if quota > 0 else None,
            troubled=quota > 0 and status.dbSize > FULL * quota,
        )

    def _disk_space(self) -> Iterator[Figure]:
        """Yield the tile of the disk that will refuse writes first, if any is reported."""
        disks = self._sight.disks.values()
        if disks:
            disk = min(disks, key=lambda each: each.available_bytes - each.sql_floor_bytes)
            available_bytes, name = (
                max(0, disk.available_bytes),
                name_of(self._sight, disk.member_id),
            )
            report = self._reports.get(disk.member_id)
            hour = [None] * KEPT if report is None else self._line(report, "available_bytes")
            yield Figure(
                "Disk space",
                size_of(available_bytes),
                f"available on {name}, of {size_of(disk.capacity_bytes)}",
                _until_now(hour, available_bytes),
                BYTES,
                1 << 20,
                full=max(0, 1 - available_bytes / max(1, disk.capacity_bytes)),
                troubled=is_low(disk),
            )

    def _alarms(self) -> Figure:
        lines = (ALARM.match(line) for line in self._own.answer.status.errors)
        raised = sorted({found[2] for found in lines if found})
        return Figure(
            "Alarms",
            ", ".join(raised) or "none",
            "writes are refused" if raised else "",
            _merged(self._lines("alarms"), max),
            troubled=bool(raised),
        )

    def _certificates(self) -> Figure:
        """Return the tile of the certificate that expires first."""
        files = [
            (file.ends_s, file, name_of(self._sight, one.answer.member_id))
            for one in self._reports.values()
            for file in one.answer.described.files
            if file.kind != "revocations"
        ]
        if not files:
            return Figure("Certificates", "none", "connections are in the clear")
        ends_s, file, member = min(files, key=lambda one: one[0])
        days = int((ends_s - self._now_s) // DAY_S)
        life_s = max(ends_s - file.begins_s, 1)
        return Figure(
            "Certificates",
            f"{number_of(days)} days" if days >= 0 else "ended",
            f"{member}: the first of {len(files)} to end",
            full=min(max((self._now_s - file.begins_s) / life_s, 0), 1),
            troubled=days < 30 and life_s > 60 * DAY_S,
        )

    def _snapshot(self) -> Figure:
        """Return the tile of the newest scheduled snapshot of any member."""
        newest = max(self._reports.values(), key=lambda one: one.now.get("snapshot_s") or 0)
        saved_s = newest.now.get("snapshot_s") or 0
        destinations = self._destinations()
        troubled = any(one.snapshot_error or one.snapshot_overdue for one in destinations)
        if not saved_s:
            note = "none saved yet" if destinations else "--snapshot-schedule makes some"
            return Figure("Last snapshot", "none", note, troubled=troubled)
        times = _merged(self._lines("snapshot_s"), max)
        first = (self._newest - KEPT + 1) * INTERVAL_S
        ages = [
            None if not saved else max(first + at * INTERVAL_S - saved, 0) / 3600
            for at, saved in enumerate(times)
        ]
        return Figure(
            "Last snapshot",
            f"{duration_of(max(newest.wall_s - saved_s, 0))} ago",
            f"{size_of(newest.now.get('snapshot_bytes') or 0)} on "
            f"{name_of(self._sight, newest.answer.member_id)}",
            ages,
            "hours old",
            troubled=troubled,
        )

    def _archive_lag(self) -> Iterator[Figure]:
        """Yield the tile of the largest archive lag in the cluster, if changes are archived."""
        archives = [one for one in self._destinations() if one.archive_interval_s]
        if archives:
            worst = max(archives, key=lambda one: one.archive_lag_s)
            yield Figure(
                "Archive lag",
                duration_of(worst.archive_lag_s),
                f"changes are archived every {duration_of(max(worst.archive_interval_s, 1))}",
                troubled=any(one.archive_error or one.archive_overdue for one in archives),
            )

    def _destinations(self) -> list[admin_pb2.BackupDestination]:
        return [
            destination
            for one in self._reports.values()
            for destination in one.answer.described.backup_destinations
        ]

    # --- warnings -----------------------------------------------------------------------------
    def warnings(self) -> list[str]:
        """Return warnings with remedies about quotas, open files, slow disks and clock skew."""
        named: dict[str, list[str]] = {}
        for member_id, one in self._reports.items():
            for text in (*_short_of_room(one), *self._of_hour(one)):
                named.setdefault(text, []).append(name_of(self._sight, member_id))
        return [f"{', '.join(names)}: {text}" for text, names in named.items()]

    def _of_hour(self, one: Report) -> Iterator[str]:
        recent = self._sync_ms(one)
        if recent is not None and recent > SLOW_SYNC_MS:
            yield (
                f"its disk takes {measure_of(recent)} ms for a write: see what else writes there, "
                "or give it a better one"
            )
        if self._is_apart(one):
            apart_s = one.wall_s - self._own.wall_s
            yield (
                f"its clock is {duration_of(abs(apart_s))} {'ahead' if apart_s > 0 else 'behind'}: "
                "set up NTP on it, for certificates and schedules go by the clock"
            )

    def _sync_ms(self, one: Report) -> float | None:
        """Return a member's mean fsync latency over five minutes, or None without samples."""
        syncs = _per_sync(self._line(one, "syncing_s"), self._line(one, "syncs"))
        recent = [value for value in syncs[-RECENT:] if value is not None]
        return sum(recent) / len(recent) if recent else None


def _short_of_room(one: Report) -> Iterator[str]:
    status, files = one.answer.status, one.now.get("files") or 0
    if 0 < status.dbSizeQuota * FULL < status.dbSize and "NOSPACE" not in "".join(status.errors):
        yield (
            f"the keys take {status.dbSize / status.dbSizeQuota:.0%} of the quota, and nothing can "
            "be put when it is full: delete what is not needed and run `etcdctl defrag --cluster`, "
            "or raise `--quota-backend-bytes`"
        )
    most = one.now.get("files_most") or 0
    if 0 < FULL * most < files:
        yield (
            f"{number_of(files)} of {number_of(most)} files are open: raise `LimitNOFILE`, or see "
            "who opens so many connections"
        )


def _place(member: rpc_pb2.Member) -> str:
    """Return a member's client address or, for a witness, its peer address."""
    if member.isWitness and member.peerURLs:
        return Endpoint.parse("peer-urls", member.peerURLs[0]).address
    return next(iter(addresses(member)), "")


def _role(member: rpc_pb2.Member, answer: Answer | None, leader_id: int) -> str:
    if leader_id == member.ID and answer is not None:
        return "leader"
    return "learner" if member.isLearner else "witness" if member.isWitness else "follower"


# --- time series ----------------------------------------------------------------------------------
def _merged(lines: Iterable[Line], pick: Callable[[list[float]], float]) -> list[float | None]:
    """Merge several series by applying ``pick`` to the known values of each sample."""
    return [
        pick(known) if (known := [one for one in values if one is not None]) else None
        for values in zip(*lines, strict=True)
    ]


def _sum(values: list[float]) -> float:
    return sum(values)


def _until_now(line: Line, value: float | None) -> Line:
    """Replace the last sample, which may be 15 s old, with the tile's current value."""
    return line if value is None else [*line[:-1], value]


def _span_s(line: Line) -> int:
    """Return the seconds between the first known sample of a series and its end."""
    first = next((at for at, value in enumerate(line) if value is not None), KEPT - 1)
    return (KEPT - 1 - first) * INTERVAL_S


def _rate(before: float | None, now: float | None) -> float | None:
    return None if before is None or now is None else round(max(now - before, 0) / INTERVAL_S, 3)


def _steps(line: Line) -> list[float | None]:
    """Return a counter's increase in each interval. A decrease means a restart from 0."""
    return [
        None,
        *(
            None if before is None or now is None else now - before if now >= before else now
            for before, now in pairwise(line)
        ),
    ]


def _rise(line: Line) -> float:
    return sum(one for one in _steps(line) if one is not None)


def _per_sync(seconds: Line, counts: Line) -> list[float | None]:
    """Return the mean fsync latency per interval, from counters of seconds and of fsyncs."""
    return [
        round(1000 * taken / count, 2) if taken is not None and count else None
        for taken, count in zip(_steps(seconds), _steps(counts), strict=True)
    ]
