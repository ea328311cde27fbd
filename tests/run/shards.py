"""Runs groups of test files in parallel. Each pytest process collects only its own group."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.run.events import END_SUFFIX, STOP_FILE, Event

POLL_S: Final = 0.2
PROGRESS_INTERVAL_S: Final = 30.0
SUCCESS_CODES: Final = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


@dataclass(frozen=True, slots=True)
class Result:
    """The events of all processes. ``is_success`` is false also if a process crashed.

    A repetition of the run needs only the files that ``passed_files`` lacks.
    """

    events: Sequence[Event]
    is_success: bool
    passed_files: frozenset[str]


class Shard:
    """One pytest process, whose output and events go to files."""

    def __init__(self, root: Path, arguments: Sequence[str], number: int, count: int, scratch: Path) -> None:
        self._log = scratch / f"{number}.log"
        self._events = scratch / f"{number}.jsonl"
        self._events.touch()
        self._read_bytes = 0
        self._outcomes: list[Event] = []  # of the selected tests
        command = [sys.executable, "-m", "pytest", "-q", f"--events={self._events}", *arguments]
        environment = {**os.environ, "KIT_SHARD": f"{number}/{count}"}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=root, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def new_events(self) -> list[Event]:
        """Return the events that were completely written since the last call."""
        with self._events.open("rb") as file:
            file.seek(self._read_bytes)
            data = file.read()  # once, because a second read could begin in the middle of a line
        lines = data[: data.rfind(b"\n") + 1].splitlines(keepends=True)
        self._read_bytes += sum(map(len, lines))
        events = [Event(**json.loads(line)) for line in lines]
        self._outcomes += (event for event in events if event.outcome != "deselected")
        return events

    def wait_for_failure(self) -> str:
        """Wait for the process. Return its output if it failed, and "" if it succeeded."""
        code = self.process.wait()
        has_ended = self._events.with_suffix(END_SUFFIX).exists()
        if has_ended and code in SUCCESS_CODES:
            return ""
        when = "" if has_ended else " before the end of its session"
        return f"\n{self._log.read_text(errors='replace')}\npytest exited with code {code}{when}.\n"

    def passed_files(self) -> set[str]:
        """Return the files whose tests all passed, or none if any file may have caused a failure."""
        code, outcomes = self.process.returncode, [event.outcome for event in self._outcomes]
        # pytest charges the last test with the errors of the session's fixtures.
        is_explained = code == pytest.ExitCode.TESTS_FAILED and "failed" in outcomes and outcomes[-1] != "failed"
        is_complete = self._events.with_suffix(END_SUFFIX).exists() and not self._events.with_name(STOP_FILE).exists()
        if not is_complete or not (code in SUCCESS_CODES or is_explained):
            return set()
        unfinished = {event.file for event in self._outcomes if event.outcome != "passed"}
        return {event.file for event in self._outcomes} - unfinished


def run(root: Path, groups: Sequence[Sequence[str]], options: Sequence[str]) -> Result:
    """Run each group in its own process. Print the progress, and the output of failed processes."""
    with tempfile.TemporaryDirectory(prefix="test-shards-") as scratch:
        shards = [
            Shard(root, [*options, *group], number, len(groups), Path(scratch)) for number, group in enumerate(groups)
        ]
        try:
            events = _follow(shards)
        finally:
            # Ctrl-C reaches the processes too. They need time to stop their servers.
            failures = "".join(shard.wait_for_failure() for shard in shards)
            print(failures, end="", flush=True)
        passed_files = frozenset(file for shard in shards for file in shard.passed_files())
    return Result(events, not failures, passed_files)


def _follow(shards: Sequence[Shard]) -> list[Event]:
    events: list[Event] = []
    started_s = reported_s = time.monotonic()
    is_running = True
    while is_running:
        time.sleep(POLL_S)
        is_running = None in [shard.process.poll() for shard in shards]
        for event in (event for shard in shards for event in shard.new_events()):
            events.append(event)
            if event.outcome == "failed":
                print(f"FAILED {event.node_id}", flush=True)
        if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
            reported_s = time.monotonic()
            done = sum(event.outcome != "deselected" for event in events)
            print(f"{reported_s - started_s:5.0f} s: {done:,} tests done", flush=True)
    return events
