"""The recorded durations of the test files, and the distribution of files among processes.

The record balances the processes, estimates counts, and tells ``.ci/run`` which files are slow.
A file without a record always runs.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.run.events import Event
from tests.run.levels import QUICK_LEVELS

ROOT: Final = Path(__file__).resolve().parents[2]
RECORD: Final = Path(__file__).with_name("durations.csv")
REPORT: Final = ROOT / "build/test-durations.csv"
UNRECORDED_S: Final = 5.0
UNRECORDED_LONG_S: Final = 60.0
COLLECTION_S: Final = 0.1  # for each file, even if all its tests are deselected


@dataclass(frozen=True, slots=True)
class Cost:
    """The number of the tests of one file and level, and the time that they took together."""

    tests: int
    duration_s: float


Costs = Mapping[str, Mapping[str, Cost]]
"""The costs by file and by level."""


def load(path: Path = RECORD) -> Costs:
    costs: dict[str, dict[str, Cost]] = {}
    with path.open(newline="") as file:
        for row in csv.DictReader(file):
            costs.setdefault(row["file"], {})[row["level"]] = Cost(int(row["tests"]), float(row["seconds"]))
    return costs


def save(events: Iterable[Event], path: Path = RECORD, levels: Sequence[str] = QUICK_LEVELS) -> None:
    """Replace the record of these levels for the files of a run, and drop the files that no longer exist."""
    durations_s: dict[tuple[str, str], list[float]] = {}
    for event in events:
        if "core" in levels:
            durations_s.setdefault((event.file, "core"), [])  # a file without quick tests costs nothing
        if event.level in levels:
            durations_s.setdefault((event.file, event.level), []).append(event.duration_s)
    files = {file for file, _ in durations_s}
    costs = {
        (file, level): cost
        for file, cost_by_level in (load(path) if path.exists() else {}).items()
        for level, cost in cost_by_level.items()
        if (ROOT / file).exists() and not (file in files and level in levels)
    }
    costs |= {key: Cost(len(each), sum(each)) for key, each in durations_s.items()}
    rows = [(*key, cost.tests, f"{cost.duration_s:.1f}") for key, cost in sorted(costs.items())]
    with path.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("file", "level", "tests", "seconds"), *rows])


def save_report(events: Iterable[Event], path: Path = REPORT) -> None:
    """Write the duration of each test that ran, including its fixtures. The slowest comes first."""
    ran = sorted((event for event in events if event.outcome != "deselected"), key=lambda event: -event.duration_s)
    rows = [(f"{event.duration_s:.2f}", event.level, event.outcome, event.node_id) for event in ran]
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("seconds", "level", "outcome", "test"), *rows])


def expected_s(costs: Costs, file: str, levels: Sequence[str]) -> float:
    """Return how long the tests of these levels in a file are expected to take."""
    if "long" in levels and "long" not in costs.get(file, {}) and "mark.long" in (ROOT / file).read_text():
        return UNRECORDED_LONG_S + expected_s(costs, file, QUICK_LEVELS)
    if file not in costs:
        return UNRECORDED_S
    return COLLECTION_S + sum(cost.duration_s for level, cost in costs[file].items() if level in levels)


def distribute(duration_s_by_file: Mapping[str, float], processes: int) -> list[list[str]]:
    """Divide the files into at most ``processes`` groups of about equal duration.

    Each group is sorted by path, so that the tests of a directory set up their shared fixtures once.
    """
    groups: list[list[str]] = [[] for _ in range(processes)]
    totals_s = [0.0] * processes
    for file in sorted(duration_s_by_file, key=lambda file: (-duration_s_by_file[file], file)):
        shortest = totals_s.index(min(totals_s))
        groups[shortest].append(file)
        totals_s[shortest] += duration_s_by_file[file]
    return [sorted(group, key=_directory_and_name) for group in groups if group]


def _directory_and_name(file: str) -> tuple[str, str]:
    directory, _, name = file.rpartition("/")
    return directory + "/", name
