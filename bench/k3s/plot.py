"""The plot of the k3s benchmark: a pair of bars for each metric."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from bench.k3s.report import IDLE, OUTAGES, RATES, TITLES, Metric, count_rounds, ratios, rounds_of, values
from bench.plots import COLOURS, can_plot
from bench.report import Result

GREY: Final = "#555555"


def write_plot(results: Result, path: Path) -> str:
    """Write the plot, and return its file name. Return "" without matplotlib, or if nothing can be compared."""
    normal, slow = rounds_of(results, slow=False), rounds_of(results, slow=True)
    candidates = (
        ("An idle machine", normal, IDLE),
        ("Writes and failures", normal, RATES + OUTAGES),
        (f"Slow disk: {results['plan']['sync_ms']:g} ms added to each sync", slow, RATES + OUTAGES),
    )
    rows = [row for row in candidates if any(ratios(row[1], metric.key) for metric in row[2])]
    if not (rows and can_plot()):
        return ""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    figure = Figure(figsize=(10, 0.9 + 1.55 * len(rows)), layout="constrained")
    top, *parts = figure.subfigures(1 + len(rows), height_ratios=[0.2] + [1] * len(rows), hspace=0.1)
    legend = [Patch(color=COLOURS[name], label=title) for name, title in TITLES.items()]
    top.legend(handles=legend, loc="center", ncols=2, frameon=False, fontsize=12)
    for part, (title, rounds, metrics) in zip(parts, rows, strict=True):
        part.suptitle(f"{title} ({count_rounds(rounds)})", x=0.005, ha="left", fontweight="bold", fontsize=11)
        for axis, metric in zip(part.subplots(1, len(metrics)), metrics, strict=True):
            _draw(axis, rounds, metric)
    note = (
        "Medians (means for disk writes) and ranges. Three servers without agents on one host, with default timeouts"
        f" and a compaction every {results['plan']['compaction_seconds']} s."
    )
    figure.supxlabel(f"\n{note}", fontsize=9, color=GREY)
    figure.savefig(path, dpi=150, bbox_inches="tight", pad_inches=0.2)
    return path.name


def _draw(axis: Any, rounds: Sequence[Result], metric: Metric) -> None:
    for position, datastore in enumerate(TITLES):
        found = values(rounds, datastore, metric.key)
        if not found:
            axis.text(0, position, " not measured", va="center", color=GREY)
            continue
        middle = metric.average(found)
        whiskers = [[middle - min(found)], [max(found) - middle]] if len(found) > 1 else None
        bars = axis.barh(position, middle, xerr=whiskers, color=COLOURS[datastore], capsize=3, error_kw={"lw": 1})
        axis.bar_label(bars, [f"{middle:,.{metric.digits}f}"], padding=4)
    axis.set_title(metric.title, loc="left", fontsize=10)
    better = "higher" if metric in RATES else "lower"
    axis.set_xlabel(f"{metric.unit}, {better} is better", loc="left", fontsize=9, color=GREY)
    axis.set(xticks=[], yticks=[], xlim=(0, 1.3 * axis.get_xlim()[1]), ylim=(1.6, -0.6))
    axis.spines[["top", "right", "bottom"]].set_visible(False)
