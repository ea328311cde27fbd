"""The firewall commands of docs/installation.md, run with the real ufw and firewalld."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.firewalls import start_firewall
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.requires(*SYSTEMD_MACHINES, program("apt-get", "apt"), program("curl", "curl")),
]

JOIN = f"--address 10.0.0.2 --server https://10.0.0.1:2379 {TOKEN}"
OUTSIDE = "10.0.1.2"  # on the same link, but not in the network that the commands allow
UNREACHABLE = (7, 28)  # curl's exit codes for a rejected connection and for a timeout


def reachable_ports(client: SystemdMachine, source: str) -> list[int]:
    """Return the ports of n1's member that accept a connection from one of the client's addresses."""
    command = f"curl --silent --insecure --connect-timeout 5 --interface {source} https://10.0.0.1"
    return [port for port in (2379, 2380) if client.run(f"{command}:{port}").returncode not in UNREACHABLE]


@pytest.mark.parametrize("firewall", ["ufw", "firewalld"])
def test_a_machine_joins_only_after_the_commands_have_opened_the_ports(tmp_path: Path, firewall: str) -> None:
    blocks = code_blocks(DOCS / "installation.md", "Firewalls")
    (commands,) = (block.text for block in blocks if block.option_value("firewall") == firewall)
    with booted(2, tmp_path) as machines:
        first, second = machines
        first.install_successfully(f"--address 10.0.0.1 --cluster-init {TOKEN}")
        first.check_output(f"ip route add {OUTSIDE} dev eth0")
        second.check_output(f"ip address add {OUTSIDE}/32 dev eth0")
        assert reachable_ports(second, OUTSIDE) == [2379, 2380]
        for machine in machines:
            start_firewall(machine, firewall)

        assert reachable_ports(second, "10.0.0.2") == []
        assert second.install(JOIN).returncode
        assert "Waiting for the cluster's CA: https://10.0.0.1:2379" in second.logs()
        assert "n2" not in first.check_output("dqlite-py member list")

        for machine in machines:
            machine.check_output(f"set -e\n{commands}")
        second.install_successfully(JOIN)
        assert_cluster_recovered(machines)
        insert(second, 1)
        assert rows(first) == [1]
        assert reachable_ports(second, OUTSIDE) == []
