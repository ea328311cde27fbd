"""Runs the manual's procedures, by default those for recovery, on machines with systemd.

A block belongs to a procedure by its fence word ``service=NAME``. With the word ``waits``, its command
runs in a terminal of its own, and the next one is typed when the first has printed it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from harness.processes import eventually
from harness.systemd.machine import INSTALL, INSTALL_TIMEOUT_S, SystemdMachine
from tests.admin.installer.k3s_servers import without_download
from tests.docs.pages import DOCS, code_blocks

PAGES = (DOCS / "disaster-recovery.md", DOCS / "backup-storage.md")
SNAPSHOT = "mnt/backup/scheduled-n1-1798093440.zip"
EXAMPLE_TIME = "2026-06-01 14:02"
_terminal_numbers = count()


class Terminal:
    """A command in the background. It runs in /mnt/backup if that exists, and ends when the machine loses power."""

    def __init__(self, machine: SystemdMachine, command: str) -> None:
        self._machine = machine
        self._name = f"/run/terminal-{next(_terminal_numbers)}"
        self._file("sh").write_text(f"echo $$ >{self._name}.pid; cd /mnt/backup 2>&-\nexec {command}")
        # A shell makes its background commands ignore SIGINT.
        run = f"env --default-signal=INT bash {self._name}.sh; echo $? >{self._name}.code"
        machine.check_output(f"({run}) </dev/null >{self._name}.out 2>&1 &")

    def _file(self, suffix: str) -> Path:
        return self._machine.path / f"{self._name[1:]}.{suffix}"

    def _read(self, suffix: str) -> str:
        return self._file(suffix).read_text() if self._file(suffix).exists() else ""

    def wait_for(self, text: str = "Waiting for") -> str:
        """Wait until the command has printed a text, and return its output so far."""
        eventually(lambda: text in self._read("out") or self._read("code"), text, INSTALL_TIMEOUT_S)
        assert text in self._read("out"), self._read("out") + self._machine.logs()
        return self._read("out")

    def signal(self, name: str) -> None:
        self._machine.check_output(f"kill -{name} {self._read('pid')}")

    def result(self, expected_code: int = 0) -> str:
        """Wait for the command's exit, assert its code, and return its output."""
        code = int(eventually(lambda: self._read("code"), "the command ends", INSTALL_TIMEOUT_S))
        output = self._read("out")
        print(f"--- {self._machine.name}\n{output}")
        assert code == expected_code, output + self._machine.logs()
        assert "Traceback" not in output
        return output


def follow(
    procedure: str,
    machines: Sequence[SystemdMachine],
    replacements: Mapping[str, str] | None = None,
    pages: Sequence[Path] = PAGES,
) -> str:
    """Run the blocks of a procedure in order, with ``replacements`` for its example values; return their output."""
    blocks = [block for page in pages for block in code_blocks(page) if block.option_value("service") == procedure]
    assert blocks
    output, terminals = "", []
    for block in blocks:
        for number in (one for one in block.machines if one <= len(machines)):
            machine, text = machines[number - 1], block.text
            for example, value in (replacements or {}).items():
                text = text.replace(example, value)
            if "TOKEN" in text:
                text = text.replace("TOKEN", machines[0].check_output("dqlite-py service token").strip())
            if machine.program.exists():  # it has no package, and may have no route from which to derive an address
                text = text.replace("dqlite-py service install", f"{INSTALL} --address 10.0.0.{number}")
            if "waits" in block.words:
                if terminals:
                    terminals[0].wait_for(text.strip())
                terminals.append(Terminal(machine, text))
            else:
                output += machine.check_output(f"set -e\n{without_download(text)}")
    return output + "".join(terminal.result() for terminal in terminals)


def wait_for_archive(machine: SystemdMachine) -> None:
    """Wait until the archive has a snapshot to start from."""
    wait_until_archived(machine, "$(date -d '-3 seconds' '+%F %T')")


def wait_until_archived(machine: SystemdMachine, moment: str) -> None:
    rewind = f'rm -f /mnt/probe.zip; dqlite-py snapshot rewind /mnt/probe.zip --until "{moment}"'
    eventually(lambda: machine.run(rewind).returncode == 0, "the moment is archived", 120.0)
