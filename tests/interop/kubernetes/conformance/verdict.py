"""Decides whether a run has passed, and formats its table."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from tests.interop.kubernetes.conformance.faults import KILL, KINDS, Fault
from tests.interop.kubernetes.conformance.results import DISRUPTED, FAILED, NOT_RUN, PASSED, STATES, Result

# The errors of a request that was in flight on a lost member. The API server passes them on, and tests do not retry.
UNAVAILABLE = re.compile(r"etcdserver: (request timed out|leader changed|no leader)|rpc error: code = Unavailable")
REASON_CHARACTERS = 400


@dataclass(frozen=True)
class Health:
    """The state of the datastore after the tests."""

    member_unit: str
    restarts: dict[str, int]  # by unit
    elections: int
    revision: int
    checksums: list[int]


@dataclass
class Run:
    """Everything that a run has observed so far."""

    has_faults: bool
    results: list[Result] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    health: Health | None = None
    errors: list[str] = field(default_factory=list)


def with_repetitions(results: Sequence[Result], repeated: Sequence[Result], faults: Sequence[Fault]) -> list[Result]:
    """Mark a test as disrupted if a fault explains its failure, and it has passed again without faults."""
    passed = {result.name for result in repeated if result.state == PASSED}
    return [
        replace(one, state=DISRUPTED) if one.name in passed and is_explained(one, faults) else one for one in results
    ]


def is_explained(result: Result, faults: Sequence[Fault]) -> bool:
    """Return whether a test ran during a fault, and failed because the datastore was unavailable."""
    overlaps = any(_ran_during(result, fault) for fault in faults)
    return result.state == FAILED and overlaps and UNAVAILABLE.search(result.reason) is not None


def _ran_during(result: Result, fault: Fault) -> bool:
    return fault.start_s <= result.end_s and result.start_s <= fault.end_s


def problems(run: Run) -> Iterator[str]:
    """Yield each reason why the run has not passed."""
    yield from run.errors
    if not run.results:
        yield "there are no results"
    for state in (FAILED, NOT_RUN):
        if count := sum(result.state == state for result in run.results):
            yield f"{count} of {len(run.results)} tests {state}"
    injected = Counter(fault.kind for fault in run.faults)
    if run.has_faults:
        tested = {fault.kind for fault in run.faults if any(_ran_during(one, fault) for one in run.results)}
        yield from (f"no test ran during a {kind}" for kind in KINDS if kind not in tested)
    if run.health is None:
        yield "the datastore was not checked"
        return
    for unit, count in run.health.restarts.items():
        if count != (expected := injected[KILL] if unit == run.health.member_unit else 0):
            yield f"restarts of {unit}: {count} instead of {expected}"
    if run.health.elections and not run.has_faults:
        yield f"elections without a fault: {run.health.elections}"
    if len(set(run.health.checksums)) != 1:
        yield f"the members' checksums differ at revision {run.health.revision}"


def summary(run: Run) -> str:
    """Return the tests that have not passed, the table, the datastore's state and the verdict, as Markdown."""
    lines = [
        f"- {one.state}: {one.name}: {one.reason[:REASON_CHARACTERS]}" for one in run.results if one.state != PASSED
    ]
    lines += ["", *_table(run), ""]
    if run.faults:
        lines.append(f"Faults: {_counts(Counter(fault.kind for fault in run.faults))}.")
    if health := run.health:
        lines.append(f"Restarts: {_counts(health.restarts)}. Elections: {health.elections}.")
        lines.append(f"Checksums at revision {health.revision}: {', '.join(map(str, health.checksums))}.")
    return "\n".join(lines + ([f"FAILED: {problem}" for problem in problems(run)] or ["PASSED"])) + "\n"


def _counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))


def _table(run: Run) -> list[str]:
    states = [state for state in STATES if run.has_faults or state != DISRUPTED]
    rows = [["Group", "Tests", *map(str.capitalize, states)], ["---", *["---:"] * (len(states) + 1)]]
    for group in [*sorted({result.group for result in run.results}), "total"]:
        counts = Counter(result.state for result in run.results if group in (result.group, "total"))
        rows.append([group, str(counts.total()), *(str(counts[state]) for state in states)])
    return [f"| {name:<15} | {' | '.join(f'{cell:>9}' for cell in cells)} |" for name, *cells in rows]
