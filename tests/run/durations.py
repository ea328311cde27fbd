"""The recorded durations of the test files, and the distribution of files among processes.

The record only balances the processes and estimates counts. A file without a record still runs.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.run.events import Event
from tests.run.levels import QUICK_LEVELS

RECORD: Final = Path(__file__).with_name("durations.csv")
UNRECORDED_S: Final = 5.0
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


def save(events: Iterable[Event], path: Path = RECORD) -> None:
    """Replace the record with the durations of a run of all quick tests."""
    durations_s: dict[tuple[str, str], list[float]] = {}
    for event in events:
        durations_s.setdefault((event.file, "core"), [])  # a file without quick tests costs nothing
        if event.level in QUICK_LEVELS:
            durations_s.setdefault((event.file, event.level), []).append(event.duration_s)
    rows = [(*key, len(each), f"{sum(each):.1f}") for key, each in sorted(durations_s.items())]
    with path.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("file", "level", "tests", "seconds"), *rows])


def expected_s(costs: Costs, file: str, levels: Sequence[str]) -> float:
    """Return how long the tests of these levels in a file are expected to take."""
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
