"""Servers with ``--follow-address`` and the installer's certificates, on machines whose addresses change."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.lib.config.data_directory import followed_address
from harness import released
from harness.machines import Machine, Machines
from harness.processes import eventually
from tests.kit.requirements import NETWORK_NAMESPACES, requires

pytestmark = pytest.mark.process

TOKEN = "0123456789abcdef" * 2
TIMEOUT_S = 120
CLIENT_FILES = "--cacert ca.crt --cert client.crt --key client.key"
POST = """python -I -S -c '
import http.client, ssl, sys
tls = ssl.create_default_context(cafile="ca.crt")
tls.load_cert_chain("client.crt", "client.key")
server = http.client.HTTPSConnection(sys.argv[1], 2379, timeout=10, context=tls)
server.request("POST", "/v3/cluster/member/list", sys.argv[2])
print(server.getresponse().read().decode())'"""


class Host:
    """A machine with a member that is set up as the installer does it."""

    def __init__(self, machine: Machine, number: int) -> None:
        self.machine = machine
        self.name = f"n{number}"
        self.address = self.installed = f"10.0.0.{number}"
        self.joining = "--server https://10.0.0.1:2379" if number > 1 else ""
        self.is_witness = False
        self.program = "python -m dqlite_py server --follow-address"
        (machine.folder / "token").write_text(TOKEN)

    def run(self, text: str) -> None:
        done = self.machine.run(text)
        assert done.returncode == 0, done.stderr

    def provision(self) -> None:
        role = f"{self.joining} {'--witness' * self.is_witness}"
        self.run(f"python -m dqlite_py.cli.provision {role} --data-dir data . {self.address} localhost")

    def start(self, more: str = "") -> None:
        clients = f"--listen-client-urls https://0.0.0.0:2379 --advertise-client-urls https://{self.installed}:2379"
        tls = (
            f"--{side}cert-file {pair}.crt --{side}key-file {pair}.key --{side}trusted-ca-file ca.crt "
            f"--{side}client-cert-auth"
            for side, pair in (("", "server"), ("peer-", "peer"))
        )
        self.machine.serve(
            f"{self.program} --name {self.name} --data-dir data --token-file token {self.joining or '--cluster-init'} "
            f"--listen-peer-urls https://0.0.0.0:2380 --initial-advertise-peer-urls https://{self.installed}:2380 "
            f"{'--witness' if self.is_witness else clients} {' '.join(tls)} {more}"
        )

    def move(self, address: str, port: str = "eth0") -> None:
        self.address = address
        self.run(f"ip -4 address flush dev {port} && ip address add {address}/24 dev {port}")

    def change_port(self) -> None:
        """Move the cable to the port eth1, which has no address yet, and leave eth0 without a link."""
        self.run(
            "ip link set eth0 down && ip address flush dev eth0 && "
            f"ip link set eth0 name eth1 address 02:00:00:00:00:0{self.name[1]} && "
            "ip link add eth0 type veth && ip link set eth0 up && ip link set eth1 up"
        )

    def listed_urls(self) -> dict[str, list[str]]:
        """Read the member list through a quorum, and verify the certificate for the current address."""
        output = self.machine.run(f"""{POST} {self.address} '{{"linearizable": true}}'""").stdout
        members = json.loads(output or "{}").get("members", ())
        return {one["name"]: one["peerURLs"] + one.get("clientURLs", []) for one in members}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    requires(NETWORK_NAMESPACES)
    with Machines(3, tmp_path) as machines:
        yield [Host(machine, number) for number, machine in enumerate(machines.all, 1)]


def install(*hosts: Host) -> None:
    for host in hosts:
        host.provision()
        host.start()
        host.machine.wait_for(b"this witness votes" if host.is_witness else b"ready to serve")


def wait_until_listed(*hosts: Host) -> None:
    expected = {
        one.name: [f"https://{one.address}:{port}" for port in ((2380,) if one.is_witness else (2380, 2379))]
        for one in hosts
    }
    for host in hosts:
        if not host.is_witness:
            eventually(lambda host=host: expected.items() <= host.listed_urls().items(), str(expected), TIMEOUT_S)


def test_two_servers_and_a_witness_boot_without_a_network_and_get_another_subnet(hosts: list[Host]) -> None:
    hosts[2].is_witness = True
    install(*hosts)
    wait_until_listed(*hosts)
    for host in hosts:
        host.machine.die()
        host.run("ip -4 address flush dev eth0")
        host.start()
    for number, host in enumerate(hosts, 1):
        host.machine.wait_for(b"waiting for an address")
        assert not followed_address(str(host.machine.folder / "data"))
        host.move(f"10.0.9.{number}")
    wait_until_listed(*hosts)
    assert [followed_address(str(one.machine.folder / "data")) for one in hosts] == [one.address for one in hosts]
    hosts[0].machine.die()
    wait_until_listed(*hosts[1:])


def test_running_members_swap_their_addresses(hosts: list[Host]) -> None:
    first, second, third = hosts
    first.run("ip address add 10.0.0.100/24 dev eth0")
    third.joining = "--server https://10.0.0.100:2379"  # a host that no certificate names
    install(*hosts)
    first.move(second.installed)
    second.move(first.installed)
    for host in hosts:
        host.run("ip neighbour flush all")  # a DHCP client would announce its address
    wait_until_listed(*hosts)


@pytest.mark.parametrize("has_kept_port", [True, pytest.param(False, marks=pytest.mark.long)])
def test_members_follow_their_cables_to_other_ports(hosts: list[Host], has_kept_port: bool) -> None:
    install(*hosts)
    wait_until_listed(*hosts)
    first = hosts[0]
    for host in hosts[has_kept_port:]:
        host.change_port()
    for number, host in enumerate(hosts, 1):
        host.move(f"10.0.9.{number}", "eth0" if has_kept_port and host is first else "eth1")
    if not has_kept_port:
        first.machine.wait_for(b"service set --initial-cluster=n1=https://ADDRESS:2380,n2=")
        first.machine.die()
        first.installed = first.address
        first.provision()
        first.start("--initial-cluster " + ",".join(f"{one.name}=https://{one.address}:2380" for one in hosts))
    wait_until_listed(*hosts)


@pytest.mark.long
def test_a_member_that_was_off_finds_the_others_although_another_cluster_has_an_old_address(tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES)
    with Machines(4, tmp_path) as machines:
        first, second, third, stranger = (Host(one, number) for number, one in enumerate(machines.all, 1))
        install(first, second, third)
        wait_until_listed(first, second, third)
        third.machine.die()
        first.move("10.0.0.11")
        second.move("10.0.0.12")
        wait_until_listed(first, second)
        stranger.move(first.installed)
        stranger.joining = ""
        stranger.run(f"cp {first.machine.folder}/ca.* .")  # only its ids differ
        install(stranger)
        third.run("ip neighbour flush all")
        third.move("10.0.0.13")
        third.start()
        wait_until_listed(first, second, third)
        assert stranger.listed_urls().keys() == {stranger.name}


@pytest.mark.long
def test_without_ipv6_the_flag_that_status_prints_repairs_the_cluster(hosts: list[Host]) -> None:
    first, _, witness = hosts
    witness.is_witness = True
    for host in hosts:
        host.run("ip -6 address flush dev eth0")
    install(*hosts)
    wait_until_listed(*hosts)
    for host in hosts:
        host.run("ip -4 address flush dev eth0")
    for number, host in enumerate(hosts, 1):
        host.move(f"10.0.9.{number}")
    for host in hosts:
        host.machine.wait_for(b"service set --initial-cluster=")
    for option in ("", "--cluster"):
        done = first.machine.run(
            f"python -m dqlite_py status {option} --endpoints https://localhost:2379 {CLIENT_FILES}"
        )
        assert "reset" not in done.stdout + done.stderr
        (flag,) = re.findall(r"--initial-cluster=[^`\s]+", done.stdout + done.stderr)
    witness.provision()  # the installer works although the witness finds no server to sign for it
    first.machine.die()
    first.start(re.sub(r"n(\d)=https://ADDRESS", r"n\1=https://10.0.9.\1", flag))
    wait_until_listed(*hosts)


@pytest.mark.long
def test_members_of_the_previous_release_accept_a_server_that_moves(hosts: list[Host]) -> None:
    for host in hosts[:2]:
        host.program = f"PYTHONPATH={released.source(released.PREVIOUS)} python -m dqlite_py server"
    install(*hosts)
    hosts[2].move("10.0.0.33")
    wait_until_listed(*hosts)


@pytest.mark.long
def test_machines_that_moved_before_their_first_start_join_at_their_new_addresses(hosts: list[Host]) -> None:
    first, second, witness = hosts
    witness.is_witness = True
    install(first)
    for host, address in ((second, "10.0.0.22"), (witness, "10.0.0.33")):
        host.provision()
        host.move(address)
        host.joining = f"--server https://{second.installed}:2379"
    first.move(second.installed)
    wait_until_listed(first)
    second.start()
    second.machine.wait_for()
    witness.start()
    wait_until_listed(*hosts)
