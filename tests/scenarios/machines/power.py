"""Power cuts, with the proof that each one has lost unsynchronized writes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from harness.emulation.machine import EmulatedMachine
from harness.processes import eventually
from tests.scenarios.machines.workload import TIMEOUT_S

CONTROL_FILE = "/var/control"
INSTALLED_FILES = """
find /etc/{dqlite-py,systemd/system,passwd,group} /usr/local -type f -exec md5sum {} + -o -type l -print | sort
"""


@contextmanager
def rebooted_after(*machines: EmulatedMachine) -> Iterator[None]:
    """Boot machines whose power the block cuts, and assert that a write from before the block is lost."""
    for machine in machines:
        machine.check_output(f"echo unsynchronized >{CONTROL_FILE}")
    yield
    for machine in machines:
        machine.boot()
        assert machine.check_output(f"[ ! -e {CONTROL_FILE} ] || cat {CONTROL_FILE}; rm -f {CONTROL_FILE}") == ""


def cut_power_after(machine: EmulatedMachine, command: str) -> None:
    """Run a command, and cut the power. The service must return by itself, with the same files."""
    machine.check_output(command)
    before = set(machine.check_output(INSTALLED_FILES).splitlines())
    with rebooted_after(machine):
        machine.cut_power()
    after = set(machine.check_output(INSTALLED_FILES).splitlines())
    assert after == before, f"the power cut has changed files: {sorted(after ^ before)}"
    wait_for_service(machine)


def wait_for_service(machine: EmulatedMachine) -> None:
    eventually(lambda: service_property(machine, "ActiveState") == "active", "the service is ready", TIMEOUT_S, 10.0)


def service_property(machine: EmulatedMachine, name: str) -> str:
    return machine.check_output(f"systemctl show --value --property={name} dqlite-py").strip()
