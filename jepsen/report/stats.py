"""The statistics in a report: latencies, and the effect of each fault on availability."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from jepsen.availability import SECOND_NS, fault_periods
from jepsen.history import NEMESIS, Event, Operation

QUANTILES = (0.5, 0.95, 0.99, 1.0)


@dataclass(frozen=True, slots=True)
class FaultStats:
    """The service that clients got during one fault.

    ``recovery_s`` is the time from the end of the fault to the first success of a request sent
    after it, or None if there was none.
    """

    nemesis: str
    start_s: float
    stop_s: float
    operations: int
    ok_share: float | None
    longest_gap_s: float
    recovery_s: float | None


def fault_stats(events: Sequence[Event], operations: Sequence[Operation]) -> list[FaultStats]:
    """Return the statistics of every fault in a history."""
    names = [
        str((event.value or {}).get("nemesis", ""))
        for event in events
        if event.process == NEMESIS and event.f == "start"
    ]
    successes_ns = sorted(each.completion.time_ns for each in operations if each.is_ok and each.completion)
    stats = []
    for name, window in zip(names, fault_periods(events), strict=False):
        invoked = [each for each in operations if window.start_ns <= each.invocation.time_ns < window.stop_ns]
        stats.append(
            FaultStats(
                nemesis=name,
                start_s=_seconds(window.start_ns),
                stop_s=_seconds(window.stop_ns),
                operations=len(invoked),
                ok_share=round(sum(each.is_ok for each in invoked) / len(invoked), 4) if invoked else None,
                longest_gap_s=_longest_gap_s(successes_ns, window.start_ns, window.stop_ns),
                recovery_s=_recovery_s(operations, window.stop_ns),
            )
        )
    return stats


def latencies_ms(operations: Sequence[Operation]) -> dict[str, dict[str, float]]:
    """Return the latency quantiles of successful operations by kind, in milliseconds."""
    kinds: dict[str, list[float]] = {}
    for each in operations:
        if each.is_ok and each.completion is not None:
            taken_ns = each.completion.time_ns - each.invocation.time_ns
            kinds.setdefault(each.f, []).append(taken_ns / 1e6)
    return {
        kind: {f"p{quantile * 100:g}": round(quantile_of(sorted(values), quantile), 3) for quantile in QUANTILES}
        for kind, values in sorted(kinds.items())
    }


def quantile_of(ordered: Sequence[float], quantile: float) -> float:
    """Return a quantile of sorted values, by the nearest-rank method."""
    place = min(len(ordered) - 1, max(0, round(quantile * len(ordered) + 0.4999) - 1))
    return ordered[place]


def run_stats(events: Sequence[Event], operations: Sequence[Operation]) -> dict[str, Any]:
    """Return the latency and fault statistics as a JSON object."""
    return {
        "latency_ms": latencies_ms(operations),
        "faults": [asdict(window) for window in fault_stats(events, operations)],
    }


def _longest_gap_s(successes_ns: Sequence[int], start_ns: int, stop_ns: int) -> float:
    """Return the longest time without a successful operation within a window."""
    moments = [start_ns, *(each for each in successes_ns if start_ns < each < stop_ns), stop_ns]
    return _seconds(max(after - before for before, after in pairwise(moments)))


def _recovery_s(operations: Sequence[Operation], stop_ns: int) -> float | None:
    responded_ns = [
        each.completion.time_ns
        for each in operations
        if each.is_ok and each.completion is not None and each.invocation.time_ns >= stop_ns
    ]
    return _seconds(min(responded_ns) - stop_ns) if responded_ns else None


def _seconds(nanoseconds: int) -> float:
    return round(nanoseconds / SECOND_NS, 3)
