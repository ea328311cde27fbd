"""The Markdown report of a soak test."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from tests.interop.kubernetes.soak.plan import WARM_UP_WINDOWS, Plan
from tests.interop.kubernetes.soak.records import DATE_FORMAT, of_kind
from tests.interop.kubernetes.soak.verdict import Growth, SideResults

MAX_VIOLATIONS = 20


def format_report(sides: Mapping[str, SideResults]) -> str:
    """Return the summary for the manual, followed by each side's table of windows."""
    lines = ["# Soak test", "", _conditions(sides), "", "## Summary", "", *_checks(sides), "", *_summary(sides)]
    for name, side in sides.items():
        lines += ["", f"## {name}: {'passed' if side.passed() else 'not passed'}", "", *_windows(side)]
        if violations := of_kind(side.records, "violation")[:MAX_VIOLATIONS]:
            lines += ["", *(f"- {item['check']} at {item['t']} s: {item['detail']!r}" for item in violations)]
    return "\n".join([*lines, ""])


def _conditions(sides: Mapping[str, SideResults]) -> str:
    first = next(iter(sides.values()))
    plan, header = first.plan, first.header
    products = " and ".join(f"{name} {side.header['version']}" for name, side in sides.items())
    order = "" if len(sides) == 1 else f"Their set-ups began {_minutes_apart(sides):.0f} minutes apart. "
    minutes = " and ".join(f"{side.plan.duration_s / 60:g}" for side in sides.values())
    set_up = " and ".join(str(side.last("ready").get("seconds", "-")) for side in sides.values())
    return (
        f"`make soak`: {products}, Kubernetes {header['kubernetes']}, {plan.nodes:,} nodes, {plan.pods:,} pods, "
        f"{minutes} minutes, {header['cores']} cores shared by all processes. "
        f"{order}The set-up took {set_up} s. Only dqlite_py has an SQL tenant."
    )


def _minutes_apart(sides: Mapping[str, SideResults]) -> float:
    starts = [datetime.strptime(side.header["date"], DATE_FORMAT) for side in sides.values()]
    return (max(starts) - min(starts)).total_seconds() / 60


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    head_line, *lines = (f"| {' | '.join(cells)} |" for cells in (head, *rows))
    return [head_line, f"|{'---|' * len(head)}", *lines]


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.1f}"


def _minutes(plan: Plan, window: int) -> str:
    return f"{window * plan.window_s / 60:.3g}–{(window + 1) * plan.window_s / 60:.3g} min"


def _checks(sides: Mapping[str, SideResults]) -> list[str]:
    rows = [
        [checks[0].title, *(f"{'Yes' if check.passed else '**No**'}: {check.evidence}" for check in checks)]
        for checks in zip(*(side.checks() for side in sides.values()), strict=True)
    ]
    flat = ["Yes" if all(growth.flat for growth in side.growth()) else "**No**" for side in sides.values()]
    return _table(["Check", *sides], [*rows, ["Resource use and latency are flat", *flat]])


def _summary(sides: Mapping[str, SideResults]) -> list[str]:
    """Return the main figures after the warm-up and at the end, and every figure that has grown."""
    head = [
        f"{name}, {_minutes(side.plan, window)}"
        for name, side in sides.items()
        for window in (WARM_UP_WINDOWS, side.plan.windows - 1)
    ]
    by_side = [{growth.series: growth for growth in side.growth()} for side in sides.values()]
    rows = []
    for series in by_side[0]:
        growths = [side.get(series) for side in by_side]
        if series.in_summary or not all(growth.flat for growth in growths if growth):
            pairs = [_first_and_last(growth, side.plan) for growth, side in zip(growths, sides.values(), strict=True)]
            rows.append([series.title, *(cell for pair in pairs for cell in pair)])
    return _table(["Figure", *head], rows)


def _first_and_last(growth: Growth | None, plan: Plan) -> list[str]:
    if growth is None:
        return ["-", "-"]
    first, last = _number(growth.first), _number(growth.last)
    if growth.baseline_window != WARM_UP_WINDOWS:
        first += f" ({_minutes(plan, growth.baseline_window)})"
    return [first, last if growth.flat or growth.last is None else f"**{last}** (grew)"]


def _windows(side: SideResults) -> list[str]:
    rows = []
    for growth in side.growth():
        series = growth.series
        judgement = ["", ""]
        if series.tolerance and growth.first is not None:
            judgement = [_number(series.tolerance.limit(growth.first)), "Yes" if growth.flat else "**No**"]
        rows.append([series.title, *(_number(series.of(window)) for window in side.windows), *judgement])
    periods = [_minutes(side.plan, window) for window in range(side.plan.windows)]
    return _table(["Figure", *periods, "Limit", "Flat"], rows)
