"""The latency and memory statistics of a run, and their presentation as text."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from jepsen.history import Event, Operation
from jepsen.noisy.attacker import NICENESS
from jepsen.noisy.checks import BETWEEN, SECOND_CLUSTER, is_nospace, phase_finder
from jepsen.noisy.phases import PHASES, QUIET, TOGETHER

OVERALL = "all attacks"
P99_AIM = 3.0
SHOWN_VIOLATIONS = 3
HEADINGS = (
    "phase,s,p50 ms,p99 ms,p50/q,p99/q,failed,NOSPACE,SQL p50,SQL p99,failed,"
    "peak MB,free MB,recov s,lag ms,loop %,starved %,servers %,clients %"
)
SECOND_HEADINGS = "second cluster,new terms,peak MB,recov s,loop %,starved %,servers %"

Records = Sequence[Mapping[str, Any]]


def latencies(operations: Sequence[Operation], events: Sequence[Event]) -> dict[str, Any]:
    """Return latency and failure counts for each phase, and for all attacks together.

    A request belongs to the phase in which it was due. Failed requests count with their duration,
    except for NOSPACE refusals: these are fast, and would flatter a full disk.
    """
    phase_at = phase_finder(events)
    groups: dict[str, list[Operation]] = {}
    for operation in operations:
        phase = phase_at(operation.invocation.time_ns - operation.extra.get("delay_ns", 0))
        if phase != BETWEEN:
            groups.setdefault(phase, []).append(operation)
        if phase in PHASES:
            groups.setdefault(OVERALL, []).append(operation)
    stats = {phase: _latency_stats(group) for phase, group in groups.items()}
    quiet = stats.get(QUIET, {})
    for row in stats.values():
        for name in ("p50", "p99"):
            value, baseline = row[f"{name}_ms"], quiet.get(f"{name}_ms")
            row[f"{name}_ratio"] = round(value / baseline, 1) if value and baseline else None
    return stats


def _latency_stats(operations: Sequence[Operation]) -> dict[str, Any]:
    served = [operation for operation in operations if not is_nospace(operation)]
    times_ns = sorted(
        each.completion.time_ns - each.invocation.time_ns + each.extra["delay_ns"]
        for each in served
        if each.completion is not None and "delay_ns" in each.extra
    )

    def quantile_ms(share: float) -> float | None:
        return round(times_ns[math.ceil(share * len(times_ns)) - 1] / 1e6, 1) if times_ns else None

    return {
        "requests": len(operations),
        "failed": sum(not operation.is_ok for operation in served),
        "nospace": len(operations) - len(served),
        "p50_ms": quantile_ms(0.5),
        "p99_ms": quantile_ms(0.99),
    }


def render(outcome: Mapping[str, Any]) -> str:
    """Return the tables of phases, the conditions of the run, the violations and the verdict."""
    records = outcome["phases"]
    groups = {record["phase"]: [record] for record in records}
    if records[1:] and OVERALL in outcome["etcd"]:
        groups[OVERALL] = records[1:]
    lines = _table(HEADINGS, [_row(name, group, outcome) for name, group in groups.items()])
    if outcome["second_cluster"]:
        lines += _table(SECOND_HEADINGS, [_second_row(name, group) for name, group in groups.items()])
    for name in (TOGETHER, OVERALL):
        if name in outcome["etcd"]:
            ratio = outcome["etcd"][name]["p99_ratio"]
            lines.append(f"etcd p99 latency, {name}: {ratio} times the quiet value (aim: at most {P99_AIM:g})")
    lines += _conditions(outcome)
    for result in outcome["results"]:
        for kind, count in result["counts"].items():
            lines.append(f"{result['checker']}: {kind} ({count})")
            texts = [each["message"] for each in result["violations"] if each["kind"] == kind]
            lines += [f"    {text[-400:]}" for text in list(dict.fromkeys(texts))[:SHOWN_VIOLATIONS]]
        if result["undecided"]:
            lines.append(f"{result['checker']} is undecided: {result['undecided']}")
    lines += [f"error: {error}" for error in outcome["errors"]]
    lines.append(f"{outcome['verdict']}: seed {outcome['seed']}, results in {outcome['directory']}")
    return "\n".join(lines)


def _conditions(outcome: Mapping[str, Any]) -> list[str]:
    weight = outcome["second_cluster"]
    place = f"a second cluster with CPUWeight={weight}, on the same disks" if weight else "Kubernetes' cluster"
    return [
        f"SQL users: on {place}",
        f"clients: they share the servers' cores ({outcome['cores']}), and the latencies include that competition",
        f"attackers: at nice {NICENESS}, with one cluster as with two; a second cluster's weight does not cover them",
        f"memory cap of {outcome['memory_mb']} MB: {outcome['memory_cap']}",
        f"disks: {outcome['disk_mb']} MB of {outcome['file_system']}",
    ]


def _table(headings: str, rows: Sequence[Sequence[object]]) -> list[str]:
    texts = [headings.split(","), *(["-" if cell is None else str(cell) for cell in row] for row in rows)]
    first, *widths = (max(map(len, column)) for column in zip(*texts, strict=True))
    return ["  ".join([name.ljust(first), *map(str.rjust, cells, widths)]) for name, *cells in texts]


def _row(name: str, records: Records, outcome: Mapping[str, Any]) -> list[object]:
    etcd, tenant = outcome["etcd"].get(name, {}), outcome["tenant"].get(name, {})
    return [
        name,
        round(sum(record["seconds"] for record in records)),
        *map(etcd.get, ("p50_ms", "p99_ms", "p50_ratio", "p99_ratio", "failed", "nospace")),
        *map(tenant.get, ("p50_ms", "p99_ms", "failed")),
        max(_of_members(records, "peak_memory_bytes")) // 10**6,
        min(_of_members(records, "min_free_bytes")) // 10**6,
        *_highest(records, "recovery_s"),
        round(max(record["scheduler_lag_ms"] for record in records)),
        *_highest(records, "loop_running_percent", "loop_starved_percent", "cpu_percent", "clients_cpu_percent"),
    ]


def _second_row(name: str, phase_records: Records) -> list[object]:
    records = [record[SECOND_CLUSTER] for record in phase_records]
    return [
        name,
        sum(_new_terms(*record["leadership"]) for record in records),
        max(_of_members(records, "peak_memory_bytes")) // 10**6,
        *_highest(records, "recovery_s", "loop_running_percent", "loop_starved_percent", "cpu_percent"),
    ]


def _new_terms(before: Mapping[str, Sequence[int]], after: Mapping[str, Sequence[int]]) -> int:
    return max((after[name][0] - before[name][0] for name in before.keys() & after.keys()), default=0)


def _of_members(records: Records, field: str) -> list[int]:
    return [member[field] for record in records for member in record["members"].values()]


def _highest(records: Records, *fields: str) -> list[float]:
    return [max(record[field] for record in records) for field in fields]
