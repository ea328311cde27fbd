"""A pytest plugin that assigns each test to a level, and deselects the levels that were not requested.

- ``core`` is what ``make test`` runs: the tests in one process, and those with servers that have
  the marker ``core``. They run with the first value of a parameter ``seed`` only, and a test with
  the marker ``sampled`` runs with its first case only.
- ``ci`` is what ``.ci/run`` adds for every change: the tests that are too slow for the core level. The marker
  ``ci`` moves a test there, and ``sampled("ci")`` all its cases but the first. Further seeds stay extended.
- ``extended`` is what ``make test-all`` adds: the remaining seeds and cases, the other tests with
  servers, the tests with the marker ``extended``, and those of the test tools, such as jepsen/ and bench/.
- ``long`` is what only ``--long`` runs: the tests with that marker. ``sampling`` selects among them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import pytest

QUICK_LEVELS: Final = ("core", "ci", "extended")
TOOL_TESTS: Final = (
    "tests/tools/jepsen/",
    "tests/tools/bench/",
    "tests/mutants/",
    "tests/run/",
    "tests/interop/surface/",
)
LIBRARY_TESTS: Final = (
    "tests/interop/libraries/"  # never core tests, because `make test` does not install the libraries
)
QUICK_TIMEOUT_S: Final = 900  # a test that hangs fails by name, and the others still run
LEVEL: Final = pytest.StashKey[str]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--level", action="append", choices=QUICK_LEVELS, help="run only the quick tests of these levels")
    parser.addoption(
        "--whole",
        action="append",
        default=[],
        metavar="PATH",
        help="ignore --level for the tests whose path begins with PATH",
    )
    parser.addoption("--no-core", action="store_true", help="leave out the core level, even with --whole")
    parser.addoption("--long", action="store_true", help="run the tests marked `long` too")


def pytest_configure(config: pytest.Config) -> None:
    for marker in (
        "process: starts real servers; `make test` leaves it out unless it is marked `core`",
        "core: `make test` runs it although it starts servers",
        "ci: `make test` leaves it out, and `.ci/run` runs it for every change",
        "extended: `make test` leaves it out, and `make test-all` runs it",
        "sampled(level='extended'): `make test` runs its first case, and the others have this level",
        "long: runs only with --long, as in `make release-check` and `make nightly`",
    ):
        config.addinivalue_line("markers", marker)


@pytest.hookimpl(tryfirst=True)  # the level of a case must not depend on -k or -m
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item, level in zip(items, _levels(items), strict=True):
        item.stash[LEVEL] = level
    config.hook.pytest_deselected(items=[item for item in items if not _is_requested(item)])
    items[:] = filter(_is_requested, items)
    if not config.option.long and config.pluginmanager.hasplugin("timeout"):
        for item in items:
            item.add_marker(pytest.mark.timeout(QUICK_TIMEOUT_S))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    has_long = any(item.stash[LEVEL] == "long" for item in terminalreporter.stats.get("deselected", ()))
    if has_long and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and not config.option.long:
        terminalreporter.write_line("No test ran. Tests with the marker `long` run only with --long.")


def _is_requested(item: pytest.Item) -> bool:
    options = item.config.option
    if item.stash[LEVEL] == "long":
        return options.long
    if item.stash[LEVEL] == "core" and options.no_core:
        return False
    return item.stash[LEVEL] in (options.level or QUICK_LEVELS) or item.nodeid.startswith(tuple(options.whole))


def _levels(items: Sequence[pytest.Item]) -> Iterator[str]:
    seeded, sampled = set[tuple[str, str]](), set[str]()
    for item in items:
        level = _declared_level(item)
        if level == "core" and item.nodeid.startswith(LIBRARY_TESTS):
            level = "ci"
        if level in ("core", "ci") and (key := seed_key(item)):
            level = "extended" if key in seeded else level
            seeded.add(key)
        if level in ("core", "ci") and (marker := item.get_closest_marker("sampled")):
            function = item.nodeid.partition("[")[0]
            level = _level_of_other_cases(marker) if function in sampled else level
            sampled.add(function)
        yield level


def _level_of_other_cases(sampled: pytest.Mark) -> str:
    level = sampled.args[0] if sampled.args else sampled.kwargs.get("level", "extended")
    if level not in ("ci", "extended"):
        raise pytest.UsageError(f"the marker `sampled` takes 'ci' or 'extended', not {level!r}")
    return level


def _declared_level(item: pytest.Item) -> str:
    if item.get_closest_marker("long"):
        return "long"
    if item.nodeid.startswith(TOOL_TESTS):
        return "extended"
    starts_servers = bool(item.get_closest_marker("process"))
    # The closest marker decides, so that one test can differ from its module.
    for node, marker in item.iter_markers_with_node():
        # A module's marker `ci` applies only to its tests in one process.
        if marker.name in QUICK_LEVELS and not (marker.name == "ci" and starts_servers and node is not item):
            return marker.name
    return "extended" if starts_servers else "core"


def seed_key(item: pytest.Item) -> tuple[str, str] | None:
    """Return a key that is equal for the cases that differ only in ``seed``, or None without that parameter."""
    function = item.nodeid.partition("[")[0]
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if "seed" not in parameters:
        return None
    return function, repr({name: value for name, value in parameters.items() if name != "seed"})
