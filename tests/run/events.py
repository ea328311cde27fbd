"""A pytest plugin through which one of several pytest processes reports to the runner.

With ``--events FILE``, it appends one JSON line for each ``Event``, and creates a file with
``END_SUFFIX`` beside it when the session ends. With ``--exitfirst``, the
processes whose files share a directory stop when any of them has a failure.
"""

from __future__ import annotations

import json
from collections.abc import Generator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

import pytest

from tests.run.levels import LEVEL

STOP_FILE: Final = "stop"
END_SUFFIX: Final = ".end"
Outcome = Literal["passed", "failed", "skipped", "deselected"]


@dataclass(frozen=True, slots=True)
class Event:
    """The outcome of a test, or of a module that could not be collected.

    ``duration_s`` includes the fixtures. ``skip_reason`` is pytest's text for a skipped test.
    """

    node_id: str
    outcome: Outcome
    level: str = ""
    duration_s: float = 0.0
    skip_reason: str = ""

    @property
    def file(self) -> str:
        return self.node_id.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--events", type=Path, metavar="FILE", help="append the outcome of each test to FILE")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.events is not None:
        config.pluginmanager.register(EventWriter(config.option.events))


class EventWriter:
    """The hooks that write the events of one process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._phases: list[pytest.TestReport] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._write([Event(report.nodeid, report.outcome, skip_reason=_skip_reason([report]))])

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        self._write([Event(item.nodeid, "deselected", item.stash[LEVEL]) for item in items])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._phases.append(report)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._phases = []
        result = yield
        outcomes = {phase.outcome for phase in self._phases}
        outcome = next(one for one in ("failed", "skipped", "passed") if one in outcomes)
        duration_s = sum(phase.duration for phase in self._phases)
        self._write([Event(item.nodeid, outcome, item.stash[LEVEL], duration_s, _skip_reason(self._phases))])
        if self._path.with_name(STOP_FILE).exists():
            item.session.shouldstop = "a test failed in another process"
        return result

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._path.with_suffix(END_SUFFIX).touch()
        if session.config.option.maxfail and session.testsfailed:
            self._path.with_name(STOP_FILE).touch()

    def _write(self, events: Sequence[Event]) -> None:
        with self._path.open("a") as file:
            file.writelines(json.dumps(asdict(event)) + "\n" for event in events)


def _skip_reason(reports: Sequence[pytest.TestReport | pytest.CollectReport]) -> str:
    # The report of an expected failure also counts as skipped, but has no such tuple.
    return next((one.longrepr[2] for one in reports if one.skipped and isinstance(one.longrepr, tuple)), "")
