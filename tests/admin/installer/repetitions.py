"""Repeats an installation, and compares its report and its dry run with what systemd has done."""

from __future__ import annotations

import json
from typing import Any

from harness.systemd.machine import SystemdMachine

MEMBER, K3S, PROXY = "dqlite-py.service", "k3s.service", "dqlite-py.proxy.service"
_FILES = "find /etc/dqlite-py /etc/systemd /etc/rancher /usr/local/bin -type f -printf '%p %i %T@\\n' | sort"


def _invocations(machine: SystemdMachine) -> dict[str, str]:
    return {unit: machine.check_output(f"systemctl show -p InvocationID {unit}") for unit in (MEMBER, K3S, PROXY)}


def repeat(machine: SystemdMachine, command: str, *restarted: str) -> dict[str, Any]:
    """Assert that a command restarts exactly these units, as it predicts and reports, and return its report."""
    before, files = _invocations(machine), machine.check_output(_FILES)
    predicted = json.loads(machine.check_output(f"{command} --dry-run -o json"))
    assert (_invocations(machine), machine.check_output(_FILES)) == (before, files)
    done = machine.run(f"{command} -o json")
    assert done.returncode == 0, done.stderr + machine.logs()
    secrets = machine.run("cat /etc/dqlite-py/token /etc/dqlite-py/k3s-tokens").stdout.split()
    assert not any(secret in done.stdout + done.stderr for secret in secrets)
    report, after = json.loads(done.stdout), _invocations(machine)
    assert {unit for unit in before if before[unit] != after[unit]} == {*restarted}, report
    assert {*predicted["restarts"]} == {*report["restarts"]} == {*restarted}, (predicted, report)
    is_changed = bool(restarted) or machine.check_output(_FILES) != files
    assert predicted["changed"] == report["changed"] >= is_changed, (predicted, report)
    return report
