"""Runs the manual's commands on systemd machines, and inspects the resulting cluster."""

from __future__ import annotations

import json
import re
from typing import Any

from harness.systemd.machine import SystemdMachine
from tests.admin.installer.k3s_servers import without_download
from tests.admin.installer.services import TOKEN
from tests.docs.pages import DOCS, CodeBlock

PAGE = DOCS / "k3s.md"
OPERATIONS_PAGE = DOCS / "k3s-operations.md"
UPGRADE_PAGE = DOCS / "upgrading.md"
HEALTH = "dqlite-py sql etcd -c 'SELECT 1'"


def type_block(block: CodeBlock, machines: list[SystemdMachine], preamble: str = "") -> str:
    """Run ``preamble`` and a block on its machines, with n1's current token; return the last output."""
    for number in block.machines:
        machine, text = machines[number - 1], without_download(block.text)
        if re.search(r"\bTOKEN\b", text):
            instance = "".join(re.findall(r" --instance \w+", text))
            text = re.sub(r"\bTOKEN\b", machines[0].check_output(f"dqlite-py service token{instance}").strip(), text)
        output = machine.check_output(preamble + text)
    return output


def members(machine: SystemdMachine) -> dict[str, dict[str, Any]]:
    """Return the rows of ``dqlite-py status`` by server name; the cluster must be healthy."""
    rows = json.loads(machine.check_output("dqlite-py status --cluster -o json"))
    return {row["name"]: row for row in rows}


def install_datastore(machines: list[SystemdMachine]) -> None:
    """Install a cluster without k3s from the clone, with pip."""
    for machine in machines:
        role = "--cluster-init" if machine is machines[0] else "--server https://10.0.0.1:2379"
        machine.restore_cached_program()
        machine.check_output(f"sh install.sh {role} {TOKEN} --snapshot-schedule @daily")
        machine.cache_program()


def find_leader(machines: list[SystemdMachine]) -> SystemdMachine:
    name = next(name for name, row in members(machines[0]).items() if row["role"] == "leader")
    return next(machine for machine in machines if machine.name == name)
