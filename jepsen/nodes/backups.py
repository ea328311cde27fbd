"""The backup directory that all members share, and the ``snapshot`` commands that read it.

Each member reaches the directory through a symbolic link of its own. An outage points that link at
a regular file, which also stops a server that runs as root. The tester reads the directory itself,
so it can rewind during an outage.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from harness import REPOSITORY
from harness.products import Address
from jepsen.nodes.process import NotReady
from jepsen.nodes.products import SystemUnderTest

DIRECTORY = "backups"
COMMAND_TIMEOUT_S = 300.0
POLL_S = 1.0
ERROR_CHARACTERS = 1000
FLAGS = ("--snapshot-changes=1s", "--snapshot-schedule=* * * * *", "--snapshot-retention=1000")
"""Retention is generous because the checker expects most of the run to stay recoverable."""

Window = dict[str, Any]
"""A row of ``snapshot list --windows``, with ``from`` and ``until`` in Unix seconds."""


def attach(address: Address) -> list[str]:
    """Link a new member to the backup directory, and return the flags that make it archive."""
    (address.directory.parent / DIRECTORY).mkdir(exist_ok=True)
    set_reachable(address, is_reachable=True)
    return [f"--snapshot-dir={address.directory / DIRECTORY}", *FLAGS]


def set_reachable(address: Address, *, is_reachable: bool) -> None:
    """Begin or end an outage of the backup directory for one member, atomically."""
    link = address.directory / f"{DIRECTORY}.new"
    obstacle = address.directory / "outage"
    obstacle.touch()
    link.symlink_to(address.directory.parent / DIRECTORY if is_reachable else obstacle)
    link.replace(address.directory / DIRECTORY)


class CommandFailed(Exception):
    """A ``snapshot`` command exited with a code other than 0: a refusal, or a crash."""

    def __init__(self, exit_code: int, message: str) -> None:
        super().__init__(f"exit code {exit_code}: {message[-ERROR_CHARACTERS:]}")
        self.is_refusal = exit_code == 1 and "Traceback (most recent call last)" not in message


class Backups:
    """Runs the ``snapshot`` commands of the product under test on the backup directory."""

    def __init__(self, product: SystemUnderTest, cluster_directory: Path) -> None:
        self.directory = cluster_directory / DIRECTORY
        self._product = product

    def run(self, *arguments: str | Path) -> str:
        """Run one subcommand and return its standard output; raises CommandFailed."""
        done = subprocess.run(
            [*self._product.program, "snapshot", *arguments, f"--dir={self.directory}"],
            cwd=REPOSITORY,
            env={**os.environ, **self._product.environment},
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        if done.returncode != 0:
            raise CommandFailed(done.returncode, (done.stderr or done.stdout).strip())
        return done.stdout

    def windows(self) -> list[Window]:
        """Return the recoverable windows; raises CommandFailed."""
        rows = json.loads(self.run("list", "--windows", "-o", "json"))
        return [row | {end: datetime.fromisoformat(row[end]).timestamp() for end in ("from", "until")} for row in rows]

    def wait_window(self, is_wanted: Callable[[Window], bool], timeout_s: float) -> None:
        """Return once a matching window is listed; raises NeverReady or CommandFailed."""
        deadline = monotonic() + timeout_s
        while not any(map(is_wanted, listed := self.windows())):
            if monotonic() > deadline:
                raise NotReady(f"the archive did not catch up in {timeout_s} s: {listed[-3:]}")
            sleep(POLL_S)
