"""The decisions of ``--virtual-ip``, which need no root."""

from __future__ import annotations

import random
from ipaddress import ip_address, ip_network

import pytest

from dqlite_py.cli.installer.keepalived import DEVICE, link_of, vrrp_channel
from dqlite_py.cli.installer.virtual_ip import check_virtual_ip
from dqlite_py.errors import StartRefused
from dqlite_py.system.interfaces import Address, Interface, Network, Route

NETWORK = Network(
    (
        Interface("lo", (Address("127.0.0.1", 8), Address("::1", 128))),
        Interface("wlan0", (Address("10.0.0.9"),)),
        Interface("eth0", (Address("10.0.0.1"), Address("fd00::1", 128), Address("fe80::1", 64))),
        Interface("eth1", (Address("10.1.0.1"),)),
        Interface("wg0", (Address("10.2.0.1"),), "wireguard"),
        Interface(DEVICE, (Address("10.0.0.50", 32),), "macvlan"),
    ),
    (Route("wlan0", "10.0.0.0/24", 600), Route("eth0", "10.0.0.0/24", 100), Route("wlan0")),
)
MEMBERS = ("10.0.0.2", "fd00::2", "n3.example")


@pytest.mark.parametrize(("address", "link"), [("10.0.0.50", "eth0"), ("FD00::50", "eth0"), ("10.1.0.5", "eth1")])
def test_an_address_of_any_link_is_accepted_even_while_this_machine_holds_it(address: str, link: str) -> None:
    check_virtual_ip(address, "10.0.0.1", NETWORK, "/usr/sbin/keepalived", MEMBERS)
    assert link_of(address, NETWORK) == link


@pytest.mark.parametrize(
    "address",
    [
        *("", "k3s.example", "10.0.0.50/24", "10.0.0.50:6443", "10.0.0.50\n", "fd00::50%eth0"),
        *("10.0.0.1", "10.0.0.9", "10.0.0.2", "fd00:0::2"),
        *("10.0.0.0", "10.0.0.255", "127.0.0.2", "fe80::5", "224.0.0.1", "10.3.0.5", "10.2.0.5", "::ffff:10.0.0.50"),
    ],
)
def test_an_unsuitable_address_is_refused(address: str) -> None:
    with pytest.raises(StartRefused, match="--virtual-ip"):
        check_virtual_ip(address, "10.0.0.1", NETWORK, "/usr/sbin/keepalived", MEMBERS)


def test_a_taken_address_and_a_missing_keepalived_are_refused() -> None:
    with pytest.raises(StartRefused, match="--virtual-ip"):
        check_virtual_ip("10.0.0.50", "10.0.0.1", NETWORK, "/usr/sbin/keepalived", MEMBERS, is_taken=True)
    with pytest.raises(StartRefused, match="apt-get install keepalived"):
        check_virtual_ip("10.0.0.50", "10.0.0.1", NETWORK, "", MEMBERS)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("subnet", ["10.0.64.0/18", "fd00::/97"])
def test_addresses_of_one_subnet_never_share_a_vrrp_channel(subnet: str, seed: int) -> None:
    network = ip_network(subnet)
    offsets = random.Random(seed).sample(range(network.num_addresses), 2000)
    channels = {vrrp_channel(str(network[offset])) for offset in offsets}
    assert len(channels) == len(offsets)
    assert all(ip_address(group).is_multicast and 1 <= router_id <= 255 for group, router_id in channels)


def test_the_vrrp_channel_is_stable_because_machines_of_two_versions_must_meet() -> None:
    assert vrrp_channel("10.0.0.50") == ("224.0.0.181", 61)
    assert vrrp_channel("fd00::50") == ("ff02::1:ff00:50", 254)
