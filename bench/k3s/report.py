"""The tables of the k3s benchmark."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import mean, median
from typing import Final, NamedTuple

from bench.k3s.cluster import ETCD, OURS, RELEASED
from bench.k3s.faults import FAULTS, ROLES
from bench.report import Result, shorten, spread


class Metric(NamedTuple):
    key: str
    title: str
    unit: str
    digits: int
    average: Callable[[Sequence[float]], float] = median


TITLES: Final = {OURS: "k3s on dqlite_py", ETCD: "k3s with embedded etcd"}
IDLE: Final = (
    Metric("cpu_percent", "Idle CPU time", "% of a core", 1),
    Metric("memory_mb", "Idle memory", "MB", 0),
    Metric("disk_gb_per_day", "Idle disk writes", "GB/day", 2, mean),  # a median would omit rare large writes
    Metric("network_kb_per_s", "Idle network traffic", "kB/s", 1),
)
RATES: Final = (Metric("creates_1", "1 writer", "creates/s", 0), Metric("creates_16", "16 writers", "creates/s", 0))
OUTAGES: Final = (
    Metric("pause_s", "Pause when the leader fails", "seconds", 1),
    Metric("power_cut_s", "Recovery from a power cut", "seconds", 0),
)
CREATE_COSTS: Final = (
    Metric("create_cpu_ms_1", "CPU time of all machines per create with 1 writer", "ms", 1),
    Metric("create_cpu_ms_16", "CPU time of all machines per create with 16 writers", "ms", 1),
)
DETAILS: Final = (
    Metric("k3s_cpu_percent", "Idle CPU time of the k3s process", "% of a core", 1),
    Metric("k3s_memory_mb", "Idle memory of the k3s process", "MB", 0),
    *CREATE_COSTS,
    Metric("compactions", "Compactions in the idle period", "count", 0),
    Metric("others_percent", "CPU use outside this cluster in the idle period", "% of the host", 0),
)
LEGEND: Final = (
    "Idle costs are per machine, for k3s and its datastore together. A cell has the median of the rounds, and their"
    " range in parentheses. Disk writes have the mean instead. Ratios are taken within each round."
)
FAULT_LEGEND: Final = (
    "A pause is the longest time between two creates on one server, in seconds, during the fault and the recovery."
    " The writers wait 0.1 s between creates. Every k3s holds a lease, and exits if it cannot renew it."
)


def rounds_of(results: Result, *, slow: bool) -> list[Result]:
    return [one for one in results["k3s"] if bool(one["sync_ms"]) == slow]


def values(rounds: Sequence[Result], datastore: str, key: str) -> list[float]:
    return [one[datastore][key] for one in rounds if key in one[datastore]]


def ratios(rounds: Sequence[Result], key: str, baseline: str = ETCD) -> list[float]:
    """Return the ratio to ``baseline`` of each round that measured both datastores."""
    return [one[OURS][key] / one[baseline][key] for one in rounds if key in one[OURS] and one[baseline].get(key)]


def table(rounds: Sequence[Result], metrics: Sequence[Metric], titles: Mapping[str, str] = TITLES) -> list[str]:
    _, baseline = titles
    lines = [f"| | {' | '.join(titles.values())} | Ratio |", "|---|---:|---:|---:|"]
    for key, title, unit, digits, average in metrics:
        cells = [f"{title}, {unit}"]
        for datastore in titles:
            found = values(rounds, datastore, key)
            note = f", in {len(found)} of {len(rounds)} rounds" if len(found) < len(rounds) else ""
            cells.append(spread(found, digits, average) + note if found else "not measured")
        lines.append(f"| {' | '.join(cells)} | {spread(ratios(rounds, key, baseline), 2, average)} |")
    return lines


def fault_table(rows: Sequence[Result]) -> list[str]:
    """Return a line for each fault and role, with each datastore's pauses and exits. Repeated rows are rounds."""
    headings = ("Pause on healthy servers", "Pause on the sick server", "k3s exits")
    lines = [
        "| Fault | Sick machine |" + "".join(f" {heading} | With etcd |" for heading in headings),
        "|---|---|---:|---:|---:|---:|---|---|",
    ]
    for name, fault in FAULTS.items():
        for role in ROLES:
            if found := [row for row in rows if (row["fault"], row["role"]) == (name, role)]:
                columns = [
                    fault_cells([row for row in found if row["datastore"] == one])
                    if one in fault.datastores
                    else ["-"] * 3
                    for one in TITLES
                ]
                cells = [cell for pair in zip(*columns, strict=True) for cell in pair]
                lines.append(f"| {fault.title} | {role} | {' | '.join(cells)} |")
    return lines


def fault_cells(attempts: Sequence[Result]) -> list[str]:
    """Return the pause on healthy servers, the pause on sick ones, and the exits of all rounds together."""
    rounds = [row for row in attempts if "failed" not in row]
    if not rounds:
        return ["failed" if attempts else "not measured"] * 3
    pauses, exits = [], []
    for kind, is_sick in (("healthy", False), ("sick", True)):
        groups = [(row, {name for name in row["pause_s"] if (name in row["sick"]) == is_sick}) for row in rounds]
        pauses.append(spread([max(row["pause_s"][name] for name in names) for row, names in groups if names], 1))
        if exited := sum(len(names.intersection(row["k3s_exited"])) for row, names in groups):
            exits.append(f"{exited} {kind}")
    note = f" in {count_rounds(rounds)}" if len(attempts) > 1 else ""
    if failed := len(attempts) - len(rounds):
        note += f"; {failed} more failed"
    return [*pauses, (", ".join(exits) or "none") + note]


def count_rounds(rounds: Sequence[Result]) -> str:
    return "1 round" if len(rounds) == 1 else f"{len(rounds)} rounds"


def markdown(results: Result, plot: str) -> str:
    """Format the results as a report, with the image file ``plot`` unless that is empty."""
    lines = [f"# k3s beside k3s with embedded etcd, {results['when']}", ""]
    lines += [f"`{results['command']}` on {results['machine']}, with {results['versions']}: {results['settings']}."]
    lines += ["", LEGEND, *(["", f"![The results as bar charts]({plot})"] if plot else [])]
    if normal := rounds_of(results, slow=False):
        lines += ["", f"## Normal disk, {count_rounds(normal)}", "", *table(normal, IDLE + RATES + OUTAGES)]
        lines += ["", *table(normal, DETAILS)]
    if slow := rounds_of(results, slow=True):
        title = f"## Slow disk with {slow[0]['sync_ms']:g} ms added to each sync, {count_rounds(slow)}"
        lines += ["", title, "", *table(slow, RATES + OUTAGES)]
    if compared := results.get("release"):
        titles = {OURS: "This version", RELEASED: f"Release {results['release_version']}"}
        lines += ["", f"## Beside the previous release, {count_rounds(compared)}", ""]
        lines += table(compared, RATES + CREATE_COSTS, titles)
    for seconds in sorted({row["seconds"] for row in results.get("faults", ())}):
        lines += ["", f"## Faults of {seconds:g} s", "", FAULT_LEGEND, ""]
        lines += fault_table([row for row in results["faults"] if row["seconds"] == seconds])
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {shorten(line)}" for line in results["failed"])]
    return "\n".join(lines) + "\n"
