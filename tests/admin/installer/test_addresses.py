"""Installed services on machines without IPv6, which all get new addresses."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long]

TIMEOUT_S = 180


def renumber(machines: list[SystemdMachine], subnet: str) -> None:
    for machine in machines:
        machine.configure_network("ip address flush dev eth0")
    for number, machine in enumerate(machines, 1):
        machine.configure_network(f"ip address add {subnet}.{number}/24 dev eth0")


def wait_until_listed(machine: SystemdMachine, subnet: str) -> None:
    def is_listed() -> bool:
        output = machine.run(f"dqlite-py member list --endpoints https://{subnet}.1:2379").stdout
        return all(f"{subnet}.{number}:{port}" in output for number in (1, 2, 3) for port in (2379, 2380))

    eventually(is_listed, f"all members are in {subnet}", TIMEOUT_S)


def test_the_documented_command_repairs_one_move_and_host_names_repair_the_next(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    (command,) = (one.text for one in code_blocks(DOCS / "addresses.md", "If the members cannot find each other"))
    with booted(3, tmp_path) as machines:
        first = machines[0]
        for machine in machines:
            machine.link_program()
            role = "--cluster-init" if machine is first else "--server https://10.0.0.1:2379"
            machine.check_output(f"/opt/dqlite-py/bin/dqlite-py service install {role} {TOKEN}")
        renumber(machines, "10.0.9")
        printed = command.strip().replace("10.0.9.2", "ADDRESS").replace("10.0.9.3", "ADDRESS")
        eventually(lambda: printed in first.run("dqlite-py status 2>&1").stdout, printed, TIMEOUT_S)
        first.check_output(command)
        wait_until_listed(first, "10.0.9")

        for machine in machines:
            machine.check_output("for n in 1 2 3; do echo 10.0.8.$n n$n; done >>/etc/hosts")
        renumber(machines, "10.0.8")
        first.reboot()  # with an outdated --initial-cluster
        wait_until_listed(first, "10.0.8")


@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_the_printed_commands_move_a_single_server_to_another_port(machine: SystemdMachine) -> None:
    machine.install_successfully("--cluster-init")
    machine.configure_network("""ip address flush dev eth0; ip link add eth1 type veth
        ip address add 10.0.9.1/24 dev eth1; ip link set eth1 up""")
    for command in re.findall(r"`(dqlite-py service set .*?)`", machine.check_output("dqlite-py service install 2>&1")):
        machine.check_output(command.replace("ADDRESS", "10.0.9.1"))
    machine.configure_network("ip address flush dev eth1; ip address add 10.0.8.1/24 dev eth1")
    eventually(lambda: "10.0.8.1:2380" in machine.run("dqlite-py member list").stdout, "the member moves", TIMEOUT_S)


@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_a_member_follows_the_port_to_which_it_has_moved(machine: SystemdMachine) -> None:
    def lease(address: str) -> None:
        machine.configure_network(f"ip address flush dev eth1; ip address add {address}/24 dev eth1")

    def wait_for(address: str) -> None:
        eventually(lambda: f"{address}:2380" in machine.run("dqlite-py member list").stdout, address, TIMEOUT_S)

    machine.link_program()
    machine.check_output("/opt/dqlite-py/bin/dqlite-py service install --cluster-init")
    machine.configure_network(
        "ip address flush dev eth0; ip link add eth1 type veth; ip link set eth1 up; ip link set veth0 up"
    )
    lease("10.0.0.7")
    wait_for("10.0.0.7")
    machine.check_output("systemctl stop dqlite-py")
    lease("10.0.9.1")
    machine.check_output("systemctl start dqlite-py")
    wait_for("10.0.9.1")
    machine.check_output("dqlite-py service install")
    lease("10.0.8.1")
    wait_for("10.0.8.1")
