"""Real systemd restarts a crashed server at once, and a server that keeps failing ever more slowly."""

from __future__ import annotations

import pytest

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from tests.install.sandbox_paths import LONE

COUNTER = "/run/dqlite-py.failures"
MANIFEST = "$(find /var/lib/dqlite-py -name manifest)"


@pytest.mark.process
def test_the_unit_backs_off_only_while_the_server_keeps_failing(machine: SystemdMachine) -> None:
    def show(name: str) -> str:
        return machine.check_output(f"systemctl show -p {name} --value dqlite-py").strip()

    def failures() -> int:
        return int(machine.check_output(f"cat {COUNTER}").split()[0])

    machine.link_program()
    machine.install_successfully(LONE)
    machine.check_output(f"echo 50 -1000 >{COUNTER}; kill -9 {show('MainPID')}")  # failures of long ago
    eventually(lambda: (show("NRestarts"), show("SubState")) == ("1", "running"), "the restart", 120)
    assert failures() == 1

    machine.check_output(f"chmod 0 {MANIFEST}; kill -9 {show('MainPID')}")
    eventually(lambda: "sleep 8" in machine.check_output("systemctl status dqlite-py || true"), "the second delay", 120)
    machine.check_output("systemctl stop dqlite-py")
    assert show("ActiveState") == "inactive"
    machine.check_output(f"chmod 600 {MANIFEST}; systemctl start dqlite-py; systemctl restart dqlite-py")
    assert failures() == 1
