"""Run tests in several processes. Without arguments, run all quick tests."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.run import changes, ci, durations, shards
from tests.run.events import Event
from tests.run.levels import LIBRARY_TESTS, QUICK_LEVELS, TOOL_TESTS
from tests.run.skips import missing_requirements

ROOT: Final = Path(__file__).resolve().parents[2]
PROCESSES: Final = 4  # two per core on a small machine, since tests with servers wait half of the time
MAX_PROCESSES: Final = 8  # each needs its own range of ports


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.run", description=__doc__)
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--level", action="append", choices=QUICK_LEVELS, help="run only the tests of these levels")
    scope.add_argument("--changed", action="store_true", help="run the tests for the changes since main")
    scope.add_argument("--ci", action="store_true", help="run the tests that tests/run/ci.py selects")
    scope.add_argument("--record", action="store_true", help=f"update {durations.RECORD.name} if all tests pass")
    parser.add_argument("--no-core", action="store_true", help="leave out the tests that `make test` has run")
    parser.add_argument("-x", "--exitfirst", action="store_true", help="stop at the first failure")
    parser.add_argument("--processes", type=int, choices=range(1, MAX_PROCESSES + 1), default=PROCESSES)
    parser.add_argument("--allowed-skips", metavar="FILE", help="see tests/kit/requirements.py")
    parser.add_argument("--passed", type=Path, metavar="FILE", help="skip the files in this list; update it on failure")
    parser.add_argument("paths", nargs="*", type=Path, metavar="PATH", help="run only these files and directories")
    long = parser.add_argument_group("long tests", "tests/run/sampling.py describes how they are selected")
    long.add_argument("--long", action="store_true", help="run them too; --record then records only them")
    long.add_argument("--seeds", metavar="N")
    long.add_argument("--seed-offset", metavar="N")
    long.add_argument("--no-nightly", action="store_true")
    arguments = parser.parse_args()
    if arguments.no_core and arguments.record:
        parser.error("--record needs the core level too; omit --no-core")
    for path in arguments.paths:
        if not files_below([path]):
            parser.error(f"{path} has no test files of this project")
    return arguments


def files_below(paths: Sequence[Path]) -> list[str]:
    """Return the test files that these files and directories contain, relative to the project."""
    found = {file for path in map(Path.resolve, paths) for file in (path, *path.rglob("*.py"))}
    tests = (file for file in found if file.match("test_*.py") and file.is_relative_to(ROOT / "tests"))
    return sorted(str(file.relative_to(ROOT)) for file in tests if file.exists())


def pytest_options(arguments: argparse.Namespace) -> list[str]:
    """Return the options that each process gets from the runner's own."""
    values = {"allowed-skips": arguments.allowed_skips, "seeds": arguments.seeds, "seed-offset": arguments.seed_offset}
    options = [f"--{name}={value}" for name, value in values.items() if value is not None]
    options += ["--long", "--override-ini=faulthandler_timeout=1800"] * arguments.long
    options += ["--no-core"] * arguments.no_core
    return options + ["--exitfirst"] * arguments.exitfirst + ["--no-nightly"] * arguments.no_nightly


def select(
    arguments: argparse.Namespace, files: Sequence[str], costs: durations.Costs
) -> tuple[Sequence[str], changes.Selection, list[str]]:
    """Return the levels of a run, its selection, and the changed files, and print the choice. Raises CannotSelect."""
    if arguments.changed:
        changed = changes.changed_files(ROOT)
        selection = changes.select(ROOT, changed)
        if not changed:
            print("No file differs from main, so only the smoke tests run.")
        print(f"Selected: {' '.join(sorted({*selection.core, *selection.whole}))}")
        return ci.LEVELS, selection, changed
    if arguments.ci:
        changed, has_base = ci.changes_since_base(ROOT)
        subjects = ci.select(ROOT, changed, has_base=has_base)
        if not has_base:
            print("There is no base to compare with, so a fixed set of slow files stands for all subjects.")
        print(f"Selected even if slow: {' '.join(subjects)}")
        return ci.LEVELS, changes.Selection(("tests/",), (*subjects, *ci.quick_files(files, costs))), changed
    return arguments.level or (), changes.Selection(("tests/",), ()), []


def levels_by_file(
    files: Sequence[str], levels: Sequence[str], selection: changes.Selection
) -> dict[str, Sequence[str]]:
    """Return the files that the run collects, each with the levels that it runs of them."""
    if not levels:
        return dict.fromkeys(files, QUICK_LEVELS)
    chosen = [file for file in files if file.startswith(selection.core)]
    if "extended" not in levels:
        chosen = [file for file in chosen if not file.startswith(TOOL_TESTS)]
    if set(levels) == {"core"}:
        chosen = [file for file in chosen if not file.startswith(LIBRARY_TESTS)]
    whole = [file for file in files if file.startswith(selection.whole)]
    return dict.fromkeys(chosen, levels) | dict.fromkeys(whole, QUICK_LEVELS)


def summary(events: Sequence[Event], uncollected: Sequence[str], costs: durations.Costs, took_s: float) -> str:
    """Return the counts of a run. The files that it did not collect count as they were recorded."""
    outcomes = Counter(event.outcome for event in events)
    left_out = sum(event.outcome == "deselected" and event.level in QUICK_LEVELS for event in events)
    left_out += sum(
        cost.tests for file in uncollected for level, cost in costs.get(file, {}).items() if level in QUICK_LEVELS
    )
    counts = ", ".join(f"{outcomes[outcome]:,} {outcome}" for outcome in ("passed", "failed", "skipped"))
    text = f"{counts} in {took_s:.0f} s."
    if left_out:
        text += f" This run left out {'about ' * bool(uncollected)}{left_out:,} quick tests; `make test-all` runs all."
    return text


def main() -> int:
    """Return 0 if tests ran and all passed, 1 if not, and 2 if no tests can be selected."""
    arguments, started_s = parse_arguments(), time.monotonic()
    passed = set(arguments.passed.read_text().split()) if arguments.passed and arguments.passed.exists() else set()
    files = [file for file in files_below(arguments.paths or [ROOT / "tests"]) if file not in passed]
    if passed:
        print(f"An earlier run has passed {len(passed)} test files.")
    costs = durations.load()
    try:
        levels, selection, changed = select(arguments, files, costs)
    except changes.CannotSelect as error:
        print(error, file=sys.stderr)
        return 2
    chosen = levels_by_file(files, levels, selection)
    long = ["long"] * arguments.long
    done = {"core"} if arguments.no_core else set()
    expected_s = {file: durations.expected_s(costs, file, [*({*its} - done), *long]) for file, its in chosen.items()}
    groups = durations.distribute(expected_s, arguments.processes)
    minutes = sum(expected_s.values()) / PROCESSES / 60
    estimate = "" if long else f", which takes about {max(minutes, 1):.0f} min on two cores"
    print(f"Running {len(chosen)} test files{estimate}.", flush=True)
    options = [f"--whole={path}" for path in selection.whole]
    options += [f"--level={level}" for level in levels] + pytest_options(arguments)
    result = shards.run(ROOT, groups, options)
    for missing in missing_requirements(event.skip_reason for event in result.events):
        print(f"{missing.tests:5} skipped for {missing.name}: {missing.reason}")
    uncollected = [file for file in files if file not in chosen]
    own_events = [event for event in result.events if event.level not in done]
    print(summary(own_events, uncollected, costs, time.monotonic() - started_s))
    if arguments.record and not long:
        durations.save_report(result.events)
        print(f"{durations.REPORT.relative_to(ROOT)} has the duration of each test.")
    tested = {event.file for event in result.events if event.outcome == "passed"}
    if not result.is_success or not (tested or passed):
        if arguments.passed:
            arguments.passed.write_text("\n".join(sorted(passed | result.passed_files)))
        print("The test run failed.")
        return 1
    if untested := changes.untested(ROOT, changed, tested | {one.file for one in result.events if one.level in done}):
        print(f"No test ran for these changed files: {' '.join(untested)}")
    if arguments.record:
        durations.save(result.events, levels=long or QUICK_LEVELS)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("The test run was interrupted.")
        sys.exit(130)
