"""Runs the product's commands as processes, and reads their output as an operator would."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

from harness.processes import eventually
from tests.accidents.site import Site

TIMEOUT_S = 300.0
Disturbance = Callable[[subprocess.Popen[bytes]], object]


class Terminal:
    """Commands for one site and one backup directory. ``output`` has everything that they have printed."""

    def __init__(self, site: Site, backups: Path, log: list[str]) -> None:
        self._site, self._backups, self._log = site, backups, log
        self._endpoints = ",".join(member.address.client_url for member in site.cluster.members)
        self.output = ""
        self.failures: list[str] = []

    def command(self, words: str) -> str:
        """Return the whole command line of a subcommand of ``snapshot``."""
        return f"dqlite-py snapshot {words} --dir {self._backups} --endpoints {self._endpoints}"

    def run(self, command: str, after_first_commit: Disturbance | None = None) -> str:
        """Run a command, and return its standard output. An error exit is added to ``failures``."""
        assert self._endpoints in command, f"advice: the endpoints are missing from {command}"
        words = [*self._site.cluster.product.program, *shlex.split(command)[1:]]
        out, err = self._site.folder / "stdout", self._site.folder / "stderr"
        with out.open("wb") as stdout, err.open("wb") as stderr:
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, cwd=out.parent)
        try:
            if after_first_commit:
                eventually(lambda: "Committed" in err.read_text() or process.poll() is not None, "a commit", TIMEOUT_S)
                after_first_commit(process)
            code = process.wait(TIMEOUT_S)
        finally:
            process.kill()
            process.wait()
        output, errors = out.read_text(), err.read_text()
        self.output += output + errors
        self._log.append(f"$ {command}\n{output}{errors}exit code {code}".replace(self._endpoints, "..."))
        if code > 0:
            self.failures.append(f"{code}, {errors.strip().splitlines()[-1:]}")
        return output


def commands_for_missing(output: str) -> dict[str, str]:
    """Return the printed command for each object that a restore names as missing."""
    commands, group = {}, []
    for line in output.splitlines():
        if found := re.match(r"missing +(\S+?):? ", f"{line} "):
            group.append(found[1])
        elif re.match(r"\s+dqlite-py snapshot restore ", line):
            commands |= dict.fromkeys(group, line.strip())
            group = []
    return commands


def printed_periods(output: str) -> list[range]:
    """Return the revisions of each period that restores have taken.

    Release 0.5.0 prints only the revision of its source, so its period is everything after that.
    """
    periods = re.findall(r"^Period: .*--since (\d+) --before (\d+)", output, re.MULTILINE)
    periods += [(int(one) + 1, 2**62) for one in re.findall(r"^Source: revision (\d+)", output, re.MULTILINE)]
    return [range(int(since), int(before)) for since, before in periods]
