"""The latency and memory statistics of a run, and their presentation as text."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from jepsen.history import Event, Operation
from jepsen.noisy.checks import BETWEEN, is_nospace, phase_finder
from jepsen.noisy.phases import PHASES, QUIET

OVERALL = "all attacks"
P99_AIM = 3.0
SHOWN_VIOLATIONS = 3
COLUMNS = "{:<17} {:>4} {:>7} {:>7} {:>5} {:>5} {:>6} {:>7} {:>7} {:>7} {:>6} {:>7} {:>7} {:>7} {:>6} {:>6} {:>9}"
HEADINGS = (
    "phase,s,p50 ms,p99 ms,p50/q,p99/q,failed,NOSPACE,SQL p50,SQL p99,failed,"
    "peak MB,free MB,recov s,lag ms,loop %,starved %"
)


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
    """Return the table of phases, the violations and the verdict."""
    records = outcome["phases"]
    lines = [COLUMNS.format(*HEADINGS.split(","))]
    lines += [_row(record["phase"], [record], outcome) for record in records]
    if records[1:] and OVERALL in outcome["etcd"]:
        lines.append(_row(OVERALL, records[1:], outcome))
        ratio = outcome["etcd"][OVERALL]["p99_ratio"]
        lines.append(f"etcd p99 latency: {ratio} times the quiet value (aim: at most {P99_AIM:g})")
    lines.append(f"memory cap of {outcome['memory_mb']} MB: {outcome['memory_cap']}")
    lines.append(f"disks: {outcome['disk_mb']} MB of {outcome['file_system']}")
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


def _row(name: str, records: Sequence[Mapping[str, Any]], outcome: Mapping[str, Any]) -> str:
    etcd, tenant = outcome["etcd"].get(name, {}), outcome["tenant"].get(name, {})
    members = [member for record in records for member in record["members"].values()]
    cells = [
        name,
        round(sum(record["seconds"] for record in records)),
        *map(etcd.get, ("p50_ms", "p99_ms", "p50_ratio", "p99_ratio", "failed", "nospace")),
        *map(tenant.get, ("p50_ms", "p99_ms", "failed")),
        max(member["peak_memory_bytes"] for member in members) // 10**6,
        min(member["min_free_bytes"] for member in members) // 10**6,
        max(record["recovery_s"] for record in records),
        round(max(record["scheduler_lag_ms"] for record in records)),
        max(record["loop_running_percent"] for record in records),
        max(record["loop_starved_percent"] for record in records),
    ]
    return COLUMNS.format(*("-" if cell is None else cell for cell in cells))
