"""Runs the controls (servers with deliberate faults) and measures how soon each is detected."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from jepsen.controls import Control
from jepsen.history import read_history
from jepsen.run import Options, execute

SECOND_NS = 1_000_000_000


@dataclass(frozen=True)
class ControlResult:
    """The result of one control. ``seconds`` is when the history first proved a violation."""

    control: Control
    verdict: str
    kind: str
    seconds: float | None
    operations: int

    @property
    def is_caught(self) -> bool:
        """Whether a checker reported a violation."""
        return self.verdict == "violation"


def run_control(control: Control, time_limit_s: float, seed: int, log: Callable[[str], None]) -> ControlResult:
    """Run the workload and nemesis of a control, and return whether and when it was detected."""
    log(f"{control.name}: {control.workload} under {control.nemesis}")
    outcome = execute(
        Options(
            workload=control.workload,
            nemesis=control.nemesis,
            time_limit_s=time_limit_s,
            seed=seed,
            product=control.release or Options.product,
            fault=None if control.release else control.name,
            clients=control.clients,
            rate_per_s=control.rate_per_s,
        )
    )
    kind, seconds = _earliest_violation(outcome)
    return ControlResult(control, outcome["verdict"], kind, seconds, outcome["operations"]["total"])


def _earliest_violation(outcome: dict[str, Any]) -> tuple[str, float | None]:
    """Return the kind and time of the violation whose last event is the earliest."""
    events = read_history(outcome["history"])
    times = {event.index: event.time_ns - events[0].time_ns for event in events}
    violations = [
        (max(times[index] for index in violation["indexes"]) / SECOND_NS, violation["kind"])
        for result in outcome["results"]
        for violation in result["violations"]
        if violation["indexes"]
    ]
    if not violations:
        return "; ".join(outcome["errors"])[:80], None
    seconds, kind = min(violations)
    return kind, round(seconds, 1)


def results_table(rows: Iterable[ControlResult]) -> str:
    """Return the results of the controls as a Markdown table."""
    lines = [
        "| fault | workload | nemesis | caught as | seconds until found | operations |",
        "|---|---|---|---|---|---|",
    ]
    for row in rows:
        control = row.control
        found = row.kind if row.is_caught else f"**not caught** ({row.verdict}) {row.kind}"
        seconds = "" if row.seconds is None else row.seconds
        lines.append(
            f"| {control.description} | {control.workload} | {control.nemesis} | {found} "
            f"| {seconds} | {row.operations} |"
        )
    return "\n".join(lines)
