"""Runs the code blocks of a documentation page verbatim, on isolated test machines.

The first word of a fence is its language, which is all that a reader sees. Further words say where
and how the block runs:

- ``n2``: on the machine 10.0.0.2; the default is 10.0.0.1. ``n1,n2``: on each, with that machine's
  name after ``--name`` or ``name:``.
- ``server``: the block starts a server, replacing any that ran there. The next block waits until it
  is ready. ``until=TEXT`` waits for that text in its log instead.
- ``new-disk``: first, the machine loses power and all its files.
- ``alone``: first, all other machines lose power.
- ``file=NAME``: the block is the content of a file, which later blocks can use.
- ``variables``: the block is one ``export``, whose variables stay set on all machines.
- ``fails``: the exit code must not be 0.
- ``output``: the expected output of the previous block; ``...`` matches anything.
- ``needs=PROGRAM``: the block runs only if this program is installed.
- ``long``: the block runs only with ``--long``.
- ``unrun``: this runner skips the block, for example because it installs software.
- ``installed``: tests/admin/installer/test_ca.py runs the block on a cluster that install.sh created, even
  if it is ``unrun`` here.
- ``k3s``: tests/admin/installer/test_real_k3s*.py run the block with real k3s servers, even if it is
  ``unrun`` here. They find it by the heading of its section.
- ``service=NAME``: the block is a step of a procedure for installed services, which tests run with
  ``follow`` of tests/admin/installer/recovery_pages.py.
- ``library``: tests/interop/libraries/test_libraries_page.py runs the block, with the extra ``libraries``.
- ``client=LANGUAGE``, ``balancer``: tests/interop/libsql_clients runs the block, with that client or HAProxy.
- ``package``: tests/admin/installer/test_system_packages.py runs the block.
- ``firewall=NAME``: tests/admin/installer/test_firewalls.py runs the block, with that firewall.
- ``kubeadm``, ``kubeadm-undo``: tests/admin/installer/test_kubeadm_migration.py runs the block.

Every machine has the files ``token`` and ``root-password``, which the reader of getting-started.md copies there.
"""

from __future__ import annotations

import re
import shlex
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from harness import REPOSITORY
from harness.machines import Machine, Machines
from harness.products import READY_TEXT
from tests.kit.requirements import ETCD, NETWORK_NAMESPACES, program

DOCS = REPOSITORY / "docs"
FENCE = re.compile(r"^```(.*?)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
OWN_NAME = re.compile(r"(--name |^name: )n1\b", re.MULTILINE)
# The requirements of a test that runs the commands of a page. etcdctl comes with etcd.
PAGE_REQUIREMENTS = (
    *(program(name, name) for name in ("curl", "openssl", "sqlite3", "unzip")),
    ETCD,
    NETWORK_NAMESPACES,
)
SECRETS = {"token": "a-token-for-tests", "root-password": "PASSWORD"}
WITH_LOGIN = "--root-password-file root-password"
ANONYMOUS = "--allow-anonymous"  # for clients that cannot log in, such as kube-apiserver
# How a block is run, by its language.
RUNNER_BY_LANGUAGE = {
    "sh": "set -euo pipefail\n{text}",
    "python": "python - <<'END OF PROGRAM'\n{text}END OF PROGRAM\n",
}


@dataclass(frozen=True)
class CodeBlock:
    """One fenced code block of a page."""

    location: str
    language: str
    words: tuple[str, ...]
    text: str

    @property
    def machines(self) -> list[int]:
        """Return the numbers of the machines on which the block runs."""
        for word in self.words:
            if re.fullmatch(r"n\d(,n\d)*", word):
                return [int(name[1:]) for name in word.split(",")]
        return [1]

    def text_for(self, number: int) -> str:
        """Return the block's text, adapted to the machine with this number."""
        several = len(self.machines) > 1
        return OWN_NAME.sub(rf"\g<1>n{number}", self.text) if several else self.text

    def option_value(self, name: str) -> str:
        """Return VALUE of the word ``NAME=VALUE``; empty if there is none."""
        return next((word[len(name) + 1 :] for word in self.words if word.startswith(f"{name}=")), "")


def matches_output(shown: str, printed: str) -> bool:
    """Return whether a command has printed what a page shows, where ``...`` stands for any text."""
    return bool(re.fullmatch(".*?".join(map(re.escape, shown.split("..."))), printed, re.DOTALL))


def code_blocks(page: Path, heading: str = "") -> list[CodeBlock]:
    """Return the code blocks of a page in order, or only those between ``heading`` and the next one."""
    text = page.read_text()
    begin, end = 0, len(text)
    if heading:
        begin = text.index(f"# {heading}\n")
        end = f"{text}\n##".index("\n##", begin)
    found = []
    for fence in FENCE.finditer(text, begin, end):
        language, *words = fence[1].split() or [""]
        line = text.count("\n", 0, fence.start()) + 1
        found.append(CodeBlock(f"{page.name}, line {line}", language, tuple(words), fence[2]))
    return found


def anchors(page: Path) -> set[str]:
    """Return the link anchors of a page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", one.lower()).replace(" ", "-") for one in headings}


def member_command(number: int, access: str = WITH_LOGIN) -> str:
    """Return the command with which getting-started.md starts the server with this number.

    The flags ``access`` replace the one that enables authentication. The command needs ``write_secrets``.
    """
    start = next(block for block in code_blocks(DOCS / "getting-started.md") if len(block.machines) == 3)
    assert WITH_LOGIN in start.text
    return start.text_for(number).replace(WITH_LOGIN, access)


def write_secrets(machine: Machine) -> None:
    """Give a machine the files with the token and root's password."""
    for name, secret in SECRETS.items():
        (machine.folder / name).write_text(f"{secret}\n")


def start_member(machines: Machines, number: int, access: str = WITH_LOGIN) -> None:
    """Run ``member_command`` on the machine with this number, and do not wait for the server."""
    write_secrets(machines.all[number - 1])
    machines.all[number - 1].serve(member_command(number, access))


@dataclass
class PageRunner:
    """Runs the code blocks of pages as a reader would type them."""

    machines: Machines
    runs_long_blocks: bool = False  # whether ``long`` blocks run
    starting: list[tuple[Machine, bytes]] = field(default_factory=list)
    printed: str = ""
    skipped_last_block: bool = False  # the last block was skipped, so its output block is too

    def start_cluster(self, access: str = WITH_LOGIN) -> None:
        """Start the three servers of getting-started.md, which most pages assume, and log in if they need it."""
        if access == WITH_LOGIN:
            self.log_in()
        for number, machine in enumerate(self.machines.all[:3], 1):
            start_member(self.machines, number, access)
            self.starting.append((machine, READY_TEXT))
        self._ready()

    def log_in(self) -> None:
        """Set the variables with which getting-started.md logs in as root."""
        (block,) = (one for one in code_blocks(DOCS / "getting-started.md") if "variables" in one.words)
        self.run_block(block)

    def run_page(self, page: Path) -> None:
        """Run every block. Raises an AssertionError that names the first block that fails."""
        for block in code_blocks(page):
            if "unrun" not in block.words:
                self.run_block(block)
        self._ready()

    def run_block(self, block: CodeBlock) -> None:
        """Run one block on its machines."""
        if "output" in block.words:
            if self.skipped_last_block:
                return
            if not matches_output(block.text, self.printed):
                raise AssertionError(f"{block.location}: printed was\n{self.printed}")
            return
        if "variables" in block.words:
            command, *assignments = shlex.split(block.text)
            assert command == "export", block.location
            for machine in self.machines.all:
                machine.environment.update(one.split("=", 1) for one in assignments)
            return
        if "alone" in block.words:
            for machine in self.machines.all[1:]:
                machine.die()
        for number in block.machines:
            self._run(block, self.machines.all[number - 1], block.text_for(number))

    def _run(self, block: CodeBlock, machine: Machine, text: str) -> None:
        if "new-disk" in block.words:
            machine.lose_disk()
        if not any(machine is one for one, _ in self.starting):  # a starting server may be reading them
            write_secrets(machine)
        if file := block.option_value("file"):
            (machine.folder / file).write_text(text)
        elif "server" in block.words:
            if any(machine is one for one, _ in self.starting):
                self._ready()
            machine.die()
            machine.serve(text)
            self.starting.append((machine, block.option_value("until").encode() or READY_TEXT))
        elif block.language in RUNNER_BY_LANGUAGE:
            self.skipped_last_block = not self._can_run(block)
            if self.skipped_last_block:
                return
            self._ready()
            done = machine.run(RUNNER_BY_LANGUAGE[block.language].format(text=text))
            self.printed = done.stdout
            if (done.returncode != 0) != ("fails" in block.words):
                raise AssertionError(f"{block.location}: {done}")

    def _can_run(self, block: CodeBlock) -> bool:
        needed = block.option_value("needs")
        is_there = not needed or shutil.which(needed) is not None
        return is_there and (self.runs_long_blocks or "long" not in block.words)

    def _ready(self) -> None:
        for machine, text in self.starting:
            machine.wait_for(text)
        self.starting.clear()
