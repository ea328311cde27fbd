"""The choice of a machine's address, and the reading of its network configuration."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.address_choice import choose_address
from dqlite_py.lib.system.interfaces import Address, Interface, Network, Route, ServerRoute
from harness.machines import Machines
from tests.kit.requirements import NETWORK_NAMESPACES, requires

LAN = Interface("eth0", (Address("fe80::1", 64), Address("fd00::1", 64), Address("10.0.0.1")))
UPLINK = Interface("wwan0", (Address("198.51.100.7"),))
DUMMY = Interface("fake", (Address("203.0.113.254", 31),), kind="dummy")
GUESTS = Interface("virbr0", (Address("192.168.122.1"),), kind="bridge")
INTERNAL = tuple(Interface(name, (Address("10.42.0.1"),)) for name in ("cni0", "flannel.1", "docker0", "dqlite-vip"))
TWO = Network((LAN, UPLINK), (Route("eth0", metric=200), Route("wwan0", metric=100)))
WITH_VIRTUAL = Network((Interface("eth0", (Address("10.0.0.100"), Address("10.0.0.1", is_secondary=True))),))


@pytest.mark.parametrize(
    ("network", "options", "expected"),
    [
        (TWO, {"given": "n1.test", "installed": "10.0.0.1"}, "n1.test"),
        (TWO, {"installed": "10.0.0.1", "node_ips": ["198.51.100.7"]}, "10.0.0.1"),
        (TWO, {"installed": "10.9.9.9", "node_ips": ["FD00:0::1"], "interface": "wwan0"}, "fd00::1"),
        (TWO, {"interface": "eth0"}, "10.0.0.1"),
        (TWO, {"installed": "10.0.0.77"}, "10.0.0.1"),
        (TWO, {}, "198.51.100.7"),
        (Network(TWO.interfaces, TWO.routes, (ServerRoute("10.0.5.2", "10.0.0.1"),)), {}, "10.0.0.1"),
        (Network((LAN, GUESTS), TWO.routes, (ServerRoute("192.168.122.9", "192.168.122.1"),)), {}, "192.168.122.1"),
        (Network((LAN, GUESTS), TWO.routes), {}, "10.0.0.1"),
        (Network((DUMMY, *INTERNAL, LAN), (Route("fake"),)), {}, "10.0.0.1"),
        (Network((*INTERNAL, LAN)), {"installed": "10.9.9.9"}, "10.0.0.1"),
        (WITH_VIRTUAL, {"installed": "10.0.0.100", "excluded": ["10.0.0.100/24"]}, "10.0.0.1"),
    ],
)
def test_the_first_applicable_rule_chooses(network: Network, options: dict[str, Any], expected: str) -> None:
    assert choose_address(network, **options) == expected


@pytest.mark.parametrize(
    ("network", "options"),
    [
        (Network((DUMMY, *INTERNAL), (Route("fake"),)), {}),
        (Network((LAN, UPLINK)), {}),
        (Network((Interface("eth0", (Address("169.254.3.4", 16),)),)), {}),
        (Network((Interface("eth0"), UPLINK), (Route("wwan0"),)), {"installed": "10.0.0.1"}),
        (Network((Interface("eth0", LAN.addresses[:2]),)), {"installed": "10.0.0.1"}),
        (TWO, {"interface": "eth1"}),
        (TWO, {"node_ips": ["10.0.0.2"]}),
        (WITH_VIRTUAL, {"given": "10.0.0.100", "excluded": ["10.0.0.100"]}),
    ],
)
def test_a_doubtful_address_is_refused(network: Network, options: dict[str, Any]) -> None:
    with pytest.raises(StartRefused, match="--address"):
        choose_address(network, **options)


@pytest.mark.parametrize(
    ("servers", "members", "expected"),
    [
        (["fd00::2", "10.0.0.2"], ["10.0.0.2"], "10.0.0.1"),
        (["10.0.0.2", "fd00::2"], ["fd00::2"], "fd00::1"),
        (["fd00::2"], ["fd00::3", "10.0.0.2"], "10.0.0.1"),
        (["fd05::2", "10.5.0.2"], ["n2.test"], "10.0.0.1"),
        (["fd00::2"], [], "fd00::1"),
        (["fd05::2"], ["10.5.0.2"], "fd00::1"),
        (["fd05::2", "11.0.0.2"], ["11.0.0.2"], "fd00::1"),  # IPv4 passes through NAT
    ],
)
def test_a_joining_machine_prefers_the_ip_version_of_the_members(
    servers: list[str], members: list[str], expected: str
) -> None:
    towards = tuple(ServerRoute(ip, "fd00::1" if ":" in ip else "10.0.0.1") for ip in servers)
    assert choose_address(Network(TWO.interfaces, TWO.routes, towards), members=members) == expected


@pytest.mark.process
def test_addresses_and_routes_are_read_without_any_package(tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES)
    program = f"""
import sys; sys.path.insert(0, {str(Path(__file__).parents[3])!r})
from dqlite_py.lib.system.interfaces import read_network
print(read_network(["https://10.7.0.1:2379", "https://[fd99::1]:2379"]))"""
    with Machines(1, tmp_path) as machines:
        output = machines.all[0].run(
            "ip link add name spare type veth && ip link set spare up && "
            "ip address add 10.0.0.9/24 dev eth0 valid_lft 900 preferred_lft 900 && "
            "ip route add default via 10.0.0.254 metric 7 src 10.0.0.9 && "
            f"python -S -c {shlex.quote(program)}"
        )
    addresses = Address("10.0.0.1"), Address("10.0.0.9", is_secondary=True, is_leased=True)
    for expected in (
        *addresses,
        Interface("spare", kind="veth", has_carrier=False),
        Route("eth0", metric=7, source="10.0.0.9"),
        (ServerRoute("10.7.0.1", "10.0.0.9"),),
    ):
        assert repr(expected) in output.stdout, output.stderr
