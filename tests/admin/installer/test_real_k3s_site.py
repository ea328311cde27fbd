"""Three real k3s servers are rebooted as fast as the check permits, and then return to embedded etcd."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

import pytest

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from harness.systemd.networks import address_of, connect, cut_power
from tests.admin.installer.k3s_objects import KINDS, Ledger
from tests.admin.installer.k3s_page import OPERATIONS_PAGE, type_block
from tests.admin.installer.k3s_servers import ApiError, copy_k3s, without_download
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl")),
]

INSTALL = without_download("/opt/dqlite-py/bin/dqlite-py service install --k3s")
TIMEOUT_S = 600.0
# Only the first server has this setting, so the others need what they have inherited.
SHARED_SETTINGS = "secrets-encryption: true\nservice-cidr: 10.90.0.0/16\n"


def install(machines: list[SystemdMachine], k3s: Path) -> None:
    first, *others = machines
    for machine in machines:
        machine.link_program()
        copy_k3s(machine, k3s, SHARED_SETTINGS * (machine is first), registers_node=False)
    first.check_output(f"{INSTALL} --cluster-init")
    token = first.check_output("dqlite-py service token").strip()
    for machine in others:
        machine.check_output(f"{INSTALL} --server https://10.0.0.1:2379 --token {token}")


def write_until(done: Event, ledger: Ledger, machines: list[SystemdMachine]) -> float:
    """Write through each server in turn, and return the longest time between two acknowledged writes."""
    last_s, longest_s = time.monotonic(), 0.0
    while not done.wait(0.2):
        for machine in machines:
            with suppress(ApiError):  # the ledger records that the outcome is unknown
                ledger.create(machine, "configmaps")
                longest_s, last_s = max(longest_s, time.monotonic() - last_s), time.monotonic()
    return longest_s


def accepts_a_write(machine: SystemdMachine, ledger: Ledger) -> bool:
    try:
        return bool(ledger.create(machine, "secrets"))
    except ApiError:
        return False


def reboot_in_turn(machines: list[SystemdMachine], ledger: Ledger) -> None:
    """Nothing but the check delays a reboot. While a machine is off, a k3s that was ready before must accept writes."""
    check, _ = code_blocks(OPERATIONS_PAGE, "Reboot a machine")
    for machine in machines:
        eventually(lambda one=machine: one.run(check.text).returncode == 0, "the check passes", TIMEOUT_S, 0.2)
        others = [one for one in machines if one is not machine]
        ready = [one for one in others if one.run("systemctl --quiet is-active k3s").returncode == 0]
        address = address_of(machine)
        cut_power(machine)
        print(f"{machine.name} is off, and k3s was ready on {[one.name for one in ready]}")
        assert ready
        eventually(lambda ready=ready: any(accepts_a_write(one, ledger) for one in ready), "a write", TIMEOUT_S, 0.5)
        connect(machine, address)
        machine.boot()


def test_servers_reboot_in_turn_and_return_to_embedded_etcd(tmp_path: Path, may_build: bool) -> None:
    ledger, done = Ledger(), Event()
    with booted(3, tmp_path) as machines, ThreadPoolExecutor(1) as threads:
        install(machines, k3s_program(build=may_build))
        writer = threads.submit(write_until, done, ledger, machines)
        try:
            reboot_in_turn(machines, ledger)
            for machine in machines:
                wait_for_k3s(machine)
        finally:
            done.set()
        print(f"the longest pause of writes was {writer.result():.1f} s")
        ledger.verify(machines)

        blocks = [block for block in code_blocks(DOCS / "migration.md") if "k3s-leave" in block.words]
        for block in blocks:
            type_block(block, machines, "set -e; HOME=/var/tmp\n")
        for machine in machines:
            wait_for_k3s(machine)
            assert (machine.path / K3S_DATA / "db/etcd/member").exists()
            assert machine.run("systemctl is-active dqlite-py").returncode != 0
            for kind in KINDS:
                ledger.create(machine, kind)
        ledger.verify(machines)
        cut_power(machines[0])
        eventually(lambda: accepts_a_write(machines[1], ledger), "etcd has a quorum without n1", TIMEOUT_S, 1.0)
