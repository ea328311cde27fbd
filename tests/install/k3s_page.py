"""Sets up and inspects a cluster on systemd machines with the commands of docs/k3s.md."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.docs.pages import DOCS, CodeBlock, code_blocks
from tests.install.k3s_servers import CONFIG
from tests.install.roots import SystemdMachine

PAGE = DOCS / "k3s.md"
HEALTH = "dqlite-py sql etcd -c 'SELECT 1'"


def type_block(block: CodeBlock, machines: list[SystemdMachine], preamble: str = "") -> str:
    """Run ``preamble`` and a block on its machines, with n1's current token; return the last output."""
    for number in block.machines:
        machine, text = machines[number - 1], block.text
        if "new-disk" in block.words:
            machine.lose_disk()
        if re.search(r"\bTOKEN\b", text):
            text = re.sub(r"\bTOKEN\b", machines[0].check_output("cat /etc/dqlite-py/token").strip(), text)
        machine.restore_cached_program()
        output = machine.check_output(preamble + text)
        machine.cache_program()
    return output


def members(machine: SystemdMachine) -> dict[str, dict[str, Any]]:
    """Return the rows of ``dqlite-py status`` by server name; the cluster must be healthy."""
    rows = json.loads(machine.check_output("dqlite-py status --cluster -o json"))
    return {row["name"]: row for row in rows}


def install_datastore(machines: list[SystemdMachine], preamble: str = "") -> None:
    """Follow the page up to and including the block that configures k3s."""
    for block in code_blocks(PAGE):
        if block.language == "sh" and "unrun" not in block.words:
            type_block(block, machines, preamble)
            if CONFIG in block.text:
                return


def find_leader(machines: list[SystemdMachine]) -> SystemdMachine:
    name = next(name for name, row in members(machines[0]).items() if row["role"] == "leader")
    return next(machine for machine in machines if machine.name == name)
