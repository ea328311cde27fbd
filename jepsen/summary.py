"""The summary page of a matrix: the cells, their verdicts, and availability under faults."""

from __future__ import annotations

import json
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jepsen.availability import fault_periods, recovery_times_s
from jepsen.history import INFO, Operation, pair_events, read_history
from jepsen.matrix import Cell, outcome_line, select_cells
from jepsen.nodes.machine import describe_machine
from jepsen.workloads import all_workloads

NO_SERVICE = ("UNAVAILABLE:", "DEADLINE_EXCEEDED:", "CANCELLED:", "UNKNOWN:", "INTERNAL:")
"""The errors that mean no service. Any other error is a refusal that the request caused."""

NOT_RUN = "not run yet"
GRID_TEXT = """\
Each cell shows all operations / those that were refused, not sent or of unknown outcome. A refusal
is often correct, for example after a failed comparison or for an expired lease.
"""
AVAILABILITY_TEXT = """\
The shares refer to the operations that began during a fault, and at other times. An operation is
answered if it succeeded or was refused for a reason unrelated to the fault. Recovery is the time from
the end of a fault, when links are restored and processes are started but not yet ready, until the
first operation that began after it is answered.
"""
AVAILABILITY_COLUMNS = (
    "nemesis",
    "cells",
    "operations",
    "faults",
    "ok in faults",
    "answered in faults",
    "ok otherwise",
    "recovery, median s",
    "95 % s",
    "worst s",
)


@dataclass
class AvailabilityStats:
    """Availability and recovery times, accumulated over any number of runs."""

    cells: int = 0
    operations: int = 0
    faults: int = 0
    during: Counter[str] = field(default_factory=Counter)
    otherwise: Counter[str] = field(default_factory=Counter)
    recoveries_s: list[float] = field(default_factory=list)

    def add_history(self, history: str) -> None:
        """Add the operations of a history."""
        events = read_history(history)
        operations = pair_events(events)
        faults = fault_periods(events)
        self.cells += 1
        self.operations += len(operations)
        self.faults += len(faults)
        self.recoveries_s += recovery_times_s(faults, operations)
        for operation in operations:
            invoked_ns = operation.invocation.time_ns
            faulty = any(fault.start_ns <= invoked_ns < fault.stop_ns for fault in faults)
            counted = self.during if faulty else self.otherwise
            counted["all"] += 1
            counted["ok"] += operation.is_ok
            counted["answered"] += got_response(operation)


def got_response(operation: Operation) -> bool:
    """Return whether the server responded to an operation, counting refusals."""
    if operation.completion is None or operation.type == INFO:
        return False
    if operation.is_ok:
        return True
    error = operation.completion.error
    return error is None or not any(code in error for code in NO_SERVICE)


def summary_page(outcomes: Sequence[Mapping[str, Any]]) -> str:
    """Return the page as Markdown. This reads the history of every cell that ran."""
    ran = [each for each in outcomes if "skipped" not in each]
    parts = ["# Results of the Jepsen matrix", "", _about(ran), ""]
    parts += ["## Operations of each cell", "", *_grid(ran), ""]
    parts += ["## Availability under each nemesis", "", *_availability(ran), ""]
    parts += ["## Not valid, checked again or run again", "", *_exceptions(ran), ""]
    parts += ["## Left out", "", *_left_out(outcomes), ""]
    return "\n".join(parts)


def read_outcomes(directory: Path) -> list[dict[str, Any]]:
    """Return the outcomes of a matrix in cell order, including the cells left out."""
    outcomes = []
    for cell in select_cells():
        file = directory / f"{cell.name}.json"
        if cell.reason is not None:
            outcomes.append(_skipped_outcome(cell, cell.reason))
        elif file.exists():
            outcomes.append(json.loads(file.read_text()))
        else:
            outcomes.append(_skipped_outcome(cell, NOT_RUN))
    return outcomes


def _skipped_outcome(cell: Cell, reason: str) -> dict[str, Any]:
    return {"workload": cell.workload, "nemesis": cell.nemesis, "skipped": reason}


def _values(ran: Iterable[Mapping[str, Any]], name: str) -> str:
    values = {each[name] for each in ran if name in each}
    return ", ".join(f"{each:g}" if isinstance(each, float) else f"{each}" for each in sorted(values))


def _about(ran: Sequence[Mapping[str, Any]]) -> str:
    total = Counter[str]()
    verdicts = Counter(each["verdict"] for each in ran)
    for each in ran:
        total.update({kind: each["operations"][kind] for kind in ("total", "ok", "fail", "info")})
    dates = sorted(each["date"] for each in ran if "date" in each)
    when = f"{dates[0]} to {dates[-1]}" if dates else "at an unknown date"
    violations = sum(r["violation_count"] for each in ran for r in each["results"])
    return f"""\
- **{len(ran)} cells** of {_values(ran, "time_limit_s")} seconds, **{total["total"]:,} operations**:
  {total["ok"]:,} ok, {total["fail"]:,} refused or not sent, {total["info"]:,} of unknown outcome.
- Verdicts: {", ".join(f"{count} {verdict}" for verdict, count in verdicts.most_common())};
  {violations} violations, {verdicts["unknown"]} undecided.
- Server at commit {_values(ran, "commit")}, tester at {_values(ran, "tester_commit")}; {when}.
- {describe_machine()}; network: {_values(ran, "network")}; {_values(ran, "clients")} clients, with a
  total target rate of {_values(ran, "rate_per_s")} operations per second in each cell.
- {_load(ran)}
- Made by `python -m jepsen summary`."""


def _load(ran: Iterable[Mapping[str, Any]]) -> str:
    """Describe the load average, since a lack of CPU increases latency."""
    loads = sorted(each["load_average"] for each in ran if "load_average" in each)
    if not loads:
        return "The load of the machine was not recorded."
    middle, most = statistics.median(loads), loads[-1]
    return f"Load average at the end of the cells: median {middle:.1f}, maximum {most:.1f}."


def _grid(ran: Sequence[Mapping[str, Any]]) -> list[str]:
    by_pair = {(each["workload"], each["nemesis"]): each for each in ran}
    workloads = sorted({workload for workload, _ in by_pair})
    rows = [
        GRID_TEXT,
        f"| nemesis | {' | '.join(f'`{each}`' for each in workloads)} | all |",
        "|---" + "|---:" * (len(workloads) + 1) + "|",
    ]
    for nemesis in sorted({nemesis for _, nemesis in by_pair}):
        row = [by_pair.get((workload, nemesis)) for workload in workloads]
        whole = sum(each["operations"]["total"] for each in row if each is not None)
        shown = " | ".join(_cell(each) for each in row)
        rows.append(f"| `{nemesis}` | {shown} | {whole:,} |")
    sums = [sum(each["operations"]["total"] for each in ran if each["workload"] == workload) for workload in workloads]
    rows.append(f"| all | {' | '.join(f'{each:,}' for each in sums)} | {sum(sums):,} |")
    return rows


def _cell(outcome: Mapping[str, Any] | None) -> str:
    if outcome is None:
        return "–"
    counted = outcome["operations"]
    text = f"{counted['total']:,} / {counted['fail'] + counted['info']:,}"
    return text if outcome["verdict"] == "valid" else f"**{outcome['verdict']}** {text}"


def _availability(ran: Sequence[Mapping[str, Any]]) -> list[str]:
    services: dict[str, AvailabilityStats] = {}
    for each in ran:
        if Path(each.get("history", "")).is_file():
            services.setdefault(each["nemesis"], AvailabilityStats()).add_history(each["history"])
    rows = [AVAILABILITY_TEXT, f"| {' | '.join(AVAILABILITY_COLUMNS)} |"]
    rows.append("|---" + "|---:" * (len(AVAILABILITY_COLUMNS) - 1) + "|")
    for nemesis, service in sorted(services.items()):
        rows.append(
            f"| `{nemesis}` | {service.cells} | {service.operations:,} | {service.faults} "
            f"| {_share(service.during, 'ok')} | {_share(service.during, 'answered')} "
            f"| {_share(service.otherwise, 'ok')} | {_recovery(service.recoveries_s)} |"
        )
    return rows


def _share(counted: Counter[str], kind: str) -> str:
    return f"{100 * counted[kind] / counted['all']:.1f} %" if counted["all"] else ""


def _recovery(times_s: Sequence[float]) -> str:
    if not times_s:
        return " | | "
    ordered = sorted(times_s)
    late = ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]
    return f"{statistics.median(ordered):.2f} | {late:.2f} | {ordered[-1]:.2f}"


def _exceptions(ran: Sequence[Mapping[str, Any]]) -> list[str]:
    rows = []
    for each in ran:
        notes = [f"first {old['verdict']}, run again" for old in each.get("earlier", ())]
        for old in each.get("checked_before", ()):
            if old["verdict"] == each["verdict"] == "valid":
                continue
            why = "; ".join(map(str, old["undecided"])) or f"{old['violations']} violations"
            notes.append(f"first {old['verdict']} ({why}), the same history checked again")
        if notes or each["verdict"] != "valid":
            rows.append(f"- {outcome_line(each)}{''.join(f'; {text}' for text in notes)}")
    return rows or ["None."]


def _left_out(outcomes: Iterable[Mapping[str, Any]]) -> list[str]:
    reasons: dict[str, dict[str, list[str]]] = {}
    for each in outcomes:
        if "skipped" in each:
            nemeses = reasons.setdefault(each["skipped"], {})
            nemeses.setdefault(each["nemesis"], []).append(f"`{each['workload']}`")
    rows = []
    for reason, nemeses in reasons.items():
        named = [
            f"{'everything' if len(found) == len(all_workloads()) else ', '.join(found)} under `{nemesis}`"
            for nemesis, found in nemeses.items()
        ]
        rows.append(f"- {'; '.join(named)}: {reason}.")
    return rows or ["Nothing."]
