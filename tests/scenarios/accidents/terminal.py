"""Runs the product's commands as processes, on the machine of one member."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

from harness.processes import ServerProcess, eventually
from tests.scenarios.accidents.machines import archive_of
from tests.scenarios.accidents.printouts import Printout
from tests.scenarios.accidents.site import Site
from tests.scenarios.accidents.versions import Versions

TIMEOUT_S = 300.0
Disturbance = Callable[[subprocess.Popen[bytes]], object]


class Terminal:
    """Commands have the machine's clock, and read ``backups``. ``printouts`` has all that have finished."""

    def __init__(self, site: Site, machine: ServerProcess, backups: Path, versions: Versions, log: list[str]) -> None:
        self._site, self._machine, self._backups, self._log = site, machine, backups, log
        self._versions = versions
        self._endpoints = ",".join(member.address.client_url for member in site.cluster.members)
        self._typed: set[str] = set()  # the commands that the operator has composed
        self.printouts: list[Printout] = []

    @property
    def output(self) -> str:
        """Everything that the commands have printed."""
        return "".join(one.output + one.errors for one in self.printouts)

    def move_to(self, name: str) -> None:
        """Continue on the machine of another member, with its archive."""
        self._machine = self._site.cluster[name]
        self._backups = archive_of(self._machine)
        self._versions.is_accident_visible = True

    def command(self, words: str) -> str:
        """Return the whole command line of a subcommand of ``snapshot``."""
        self._typed.add(line := f"dqlite-py snapshot {words} --dir {self._backups} --endpoints {self._endpoints}")
        return line

    def run(self, command: str, after_first_commit: Disturbance | None = None) -> Printout:
        """Run a command without a terminal. For a restore, check the versions that it has written."""
        before = self._versions.state() if " restore " in command else None
        done = self._execute(command, after_first_commit)
        if before is not None:
            self._versions.check(done, before)
        return done

    def _execute(self, command: str, after_first_commit: Disturbance | None) -> Printout:
        assert self._endpoints in command, f"advice: the endpoints are missing from {command}"
        words = [*self._site.cluster.product.program, *shlex.split(command)[1:]]
        out, err = self._site.folder / "stdout", self._site.folder / "stderr"
        environment = os.environ | self._machine.environment
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, cwd=out.parent, env=environment
            )
        try:
            if after_first_commit:
                eventually(lambda: "Committed" in err.read_text() or process.poll() is not None, "a commit", TIMEOUT_S)
                if "Committed" in err.read_text():
                    after_first_commit(process)
            code = process.wait(TIMEOUT_S)
        finally:
            process.kill()
            process.wait()
        is_pasted = command.removesuffix(" --dry-run") not in self._typed
        self.printouts.append(done := Printout(command, code, out.read_text(), err.read_text(), is_pasted))
        text = f"{self._machine.name}$ {command}\n{done.output}{done.errors}exit code {code}"
        self._log.append(text.replace(self._endpoints, "..."))
        return done
