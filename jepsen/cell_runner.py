"""Runs each cell of the matrix in its own process, so that several cells can run at once."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from harness import REPOSITORY
from jepsen.run import CANNOT_RUN_EXIT, OUTCOME_FILE, Options

GRACE_PERIOD_S = 300.0
"""How long a cell may exceed its time limit, for startup, recovery, final reads and checking."""
STOP_TIMEOUT_S = 30.0
OUTPUT_FILE = "tester.log"
TAIL_CHARACTERS = 2000


class MatrixStopped(Exception):
    """The matrix was stopped while the cell ran. The cell has no outcome and will run next time."""


class CellRunner:
    """Runs cells as child processes. It is safe to share between threads.

    On exit, this context manager terminates the remaining children and waits for them, so that each
    can remove its own servers, namespaces and mounts. Every child claims a ledger, which gives it
    addresses, names and directories that no other live run uses.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: set[subprocess.Popen[bytes]] = set()
        self._closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        with self._lock:
            self._closed = True
            left = list(self._running)
        for child in left:
            child.terminate()
        for child in left:
            _wait_or_kill(child)

    def run(self, options: Options, directory: Path) -> dict[str, Any]:
        """Run one cell and return its outcome. The verdict is ``failed`` if the tester crashed.

        If the cell cannot run on this machine, the outcome has the reason under ``skipped`` and no
        verdict. Raises Stopped.
        """
        directory.mkdir(parents=True, exist_ok=True)
        (directory / OUTCOME_FILE).unlink(missing_ok=True)
        output = directory.with_name(f"{directory.name}.{OUTPUT_FILE}")
        limit_s = options.time_limit_s + GRACE_PERIOD_S
        with output.open("wb") as log:
            child = self._start(run_command(options, directory), log)
            try:
                code: int | None = child.wait(limit_s)
            except subprocess.TimeoutExpired:
                code = None
                child.terminate()
                _wait_or_kill(child)
            finally:
                with self._lock:
                    self._running.discard(child)
        if self._closed and not (directory / OUTCOME_FILE).exists():
            raise MatrixStopped
        if code is None:
            return failed_outcome(options, f"the cell did not end within {limit_s} s")
        return read_outcome(options, code, directory, output)

    def _start(self, arguments: list[str], log: Any) -> subprocess.Popen[bytes]:
        with self._lock:
            if self._closed:
                raise MatrixStopped
            child = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=REPOSITORY,
                start_new_session=True,  # only the matrix process should receive Ctrl-C
            )
            self._running.add(child)
            return child


def run_command(options: Options, directory: Path) -> list[str]:
    """Return the command line of one run."""
    flags = {
        "workload": options.workload,
        "nemesis": options.nemesis,
        "time-limit": options.time_limit_s,
        "seed": options.seed,
        "product": options.product,
        "clients": options.clients,
        "rate": options.rate_per_s,
        "out": directory,
    }
    arguments = [f"--{name}={value}" for name, value in flags.items()]
    arguments += ["--loopback"] * options.loopback + ["--report" if options.report else "--no-report"]
    arguments += ["--aged"] * options.aged
    return [sys.executable, "-m", "jepsen", "run", *arguments]


def read_outcome(options: Options, code: int, directory: Path, output: Path) -> dict[str, Any]:
    """Return the outcome of a child that exited with ``code``, from its directory and its log."""
    outcome_file = directory / OUTCOME_FILE
    if outcome_file.exists():
        outcome: dict[str, Any] = json.loads(outcome_file.read_text())
        return outcome
    log_tail = output.read_text(errors="replace")[-TAIL_CHARACTERS:].strip()
    if code == CANNOT_RUN_EXIT:
        reason = log_tail.rpartition("cannot run: ")[2]
        return {"workload": options.workload, "nemesis": options.nemesis, "skipped": reason}
    return failed_outcome(options, f"the tester ended with {code}: {log_tail}")


def failed_outcome(options: Options, error: str) -> dict[str, Any]:
    """Return the outcome of a cell whose tester crashed or timed out."""
    nothing: Mapping[str, Any] = {"total": 0, "ok": 0, "fail": 0, "info": 0, "by_kind": {}}
    return {
        "workload": options.workload,
        "nemesis": options.nemesis,
        "time_limit_s": options.time_limit_s,
        "verdict": "failed",
        "operations": dict(nothing),
        "availability": {},
        "results": [],
        "errors": [error],
        "crashes": [],
    }


def _wait_or_kill(child: subprocess.Popen[bytes]) -> None:
    """Wait for a terminated child, and kill it if it does not exit in time."""
    try:
        child.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
