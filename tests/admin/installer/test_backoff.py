"""Real systemd restarts a crashed server at once, and a server that keeps failing ever more slowly."""

from __future__ import annotations

import pytest

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.sandbox_paths import LONE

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


@pytest.mark.process
@pytest.mark.long
def test_the_server_returns_after_a_read_only_disk_and_after_a_freeze(machine: SystemdMachine) -> None:
    def wait_for(text: str) -> None:
        eventually(lambda: text in machine.check_output("systemctl status dqlite-py || true"), text, 180, 1.0)

    machine.link_program()
    machine.check_output("mount --mkdir -t tmpfs tmpfs /var/lib/dqlite-py")
    machine.install_successfully(LONE)
    remount = "mount -o remount,ro /var/lib/dqlite-py || systemctl kill -s KILL dqlite-py"  # open files prevent it
    eventually(lambda: machine.run(f"{remount}; [ ! -w /var/lib/dqlite-py ]").returncode == 0, "a read-only disk")
    wait_for("sleep 60")
    machine.check_output("mount -o remount,rw /var/lib/dqlite-py")
    wait_for("active (running)")
    machine.check_output(f"rm {COUNTER}; systemctl kill -s STOP dqlite-py")
    wait_for("activating")
    wait_for("active (running)")
