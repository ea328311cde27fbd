"""The committed counts of Python calls, SQLite statements and thread handoffs, and their comparison with a run.

Calls are counted for each layer, so that a rise in one layer is not hidden by the size of the others.
"""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from statistics import median_low
from typing import Final

from bench.calls import CallTrace, TracedCluster, Way

BUDGET_FILE: Final = Path(__file__).with_name("call_budget.csv")
MAX_RISE: Final = 0.05
_ROUND_REQUESTS: Final = 5
_MAX_ROUNDS: Final = 30
_LAYERS: Final = {
    "front end": ("server/api", "etcd/auth", "client", "lib/http", "sql/session"),
    "service": ("etcd", "sql", "lib/sqltext"),
    "storage": ("replica/sqlite", "vfs"),
}
_LAYER_BY_PACKAGE: Final = {package: layer for layer, packages in _LAYERS.items() for package in packages}
_OTHER_LAYER: Final = "replication"  # with the event loop's primitives, threads and sockets
FIGURES: Final = (*_LAYERS, _OTHER_LAYER, "statements", "handoffs")

Budget = dict[tuple[str, str], Counter[str]]  # the figures of each kind of request and each role


def figures_of(traces: Sequence[CallTrace], choose: Callable[[Iterable[int]], int]) -> Counter[str]:
    """Return the figures of a request, from several of its traces.

    ``choose`` picks the count of each function separately, so that no timer or heartbeat adds to the result.
    """
    calls = [Counter((file, function) for _, file, function in trace.calls) for trace in traces]
    figures = Counter(
        statements=choose(trace.statements for trace in traces), handoffs=choose(trace.handoffs for trace in traces)
    )
    for file, function in set().union(*calls):
        top, _, below = file.partition("/")
        layer = _LAYER_BY_PACKAGE.get(f"{top}/{below.partition('/')[0]}") or _LAYER_BY_PACKAGE.get(top, _OTHER_LAYER)
        figures[layer] += choose(counts[file, function] for counts in calls)
    return figures


def record_budget(site: TracedCluster, repetitions: int) -> None:
    """Write the median figures of all requests to the budget file. The machine should be idle."""
    rows = []
    for way in site.ways():
        repeated = list(islice(site.repeat(way), repetitions))
        for role in way.roles.values():
            figures = figures_of([traces[role] for traces in repeated], median_low)
            rows.append((way.name, role, *(figures[name] for name in FIGURES)))
    with BUDGET_FILE.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("way", "who", *FIGURES), *rows])


def load_budget() -> Budget:
    """Return the committed figures."""
    with BUDGET_FILE.open(newline="") as file:
        return {
            (row["way"], row["who"]): Counter({name: int(row[name]) for name in FIGURES})
            for row in csv.DictReader(file)
        }


def find_rises(site: TracedCluster, way: Way, budget: Budget) -> list[str]:
    """Describe each figure of a request that exceeds its budget by more than MAX_RISE.

    Other work on the machine can add calls to a request. It is therefore repeated until its lowest
    counts are within the budget, or until that has become unlikely.
    """
    repeated: list[dict[str, CallTrace]] = []
    requests = site.repeat(way)
    for _ in range(_MAX_ROUNDS):
        repeated += islice(requests, _ROUND_REQUESTS)
        if not (rises := list(_rises(way, repeated, budget))):
            break
    return rises


def _rises(way: Way, repeated: Sequence[dict[str, CallTrace]], budget: Budget) -> Iterator[str]:
    for role in way.roles.values():
        allowed, found = budget[way.name, role], figures_of([traces[role] for traces in repeated], min)
        for name in FIGURES:
            if found[name] > allowed[name] * (1 + MAX_RISE):
                yield f"{way.name}, {role}: {name} rose from {allowed[name]} to {found[name]}"
