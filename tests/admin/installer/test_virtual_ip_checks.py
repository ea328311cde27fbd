"""The decisions of ``--virtual-ip``, which need no root."""

from __future__ import annotations

import random
from ipaddress import ip_address, ip_network

import pytest

from dqlite_py.admin.installer.keepalived import DEVICE, configuration, link_of
from dqlite_py.admin.installer.link_probes import vrrp_channel
from dqlite_py.admin.installer.virtual_ip import check_virtual_ip
from dqlite_py.admin.installer.virtual_ip_status import Holders
from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.interfaces import Address, Interface, Network, Route
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport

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


@pytest.mark.parametrize(("version", "keyword"), [("2.0.19", "vrrp_track_file"), ("2.1.5", "track_file")])
def test_the_health_file_is_declared_with_the_keyword_of_the_installed_keepalived(version: str, keyword: str) -> None:
    assert f"\n{keyword} health" in configuration("10.0.0.50", "eth0", f"Keepalived v{version} (10/19,2019)\n")


@pytest.mark.parametrize(
    ("states", "named", "is_problem"),
    [
        ("idle holds idle", "n2", False),
        ("holds old down", "n1", False),
        ("holds down holds", "n1 n3", True),
        ("idle idle idle", "", True),
        ("idle old down", "n2 n3", False),
    ],
)
def test_status_names_the_holders_and_reports_several_or_none(states: str, named: str, is_problem: bool) -> None:
    members = tuple(rpc_pb2.Member(ID=one, name=f"n{one}", clientURLs=[f"https://n{one}:2379"]) for one in (1, 2, 3))
    described = {
        "holds": admin_pb2.DescribeResponse(process_id="a", held_addresses=["10.0.0.50"]),
        "idle": admin_pb2.DescribeResponse(process_id="b", held_addresses=["10.0.0.60"]),
        "old": admin_pb2.DescribeResponse(),
    }
    reports = tuple(
        ServerReport("", rpc_pb2.StatusResponse(header={"member_id": one}), members, described[state], None)
        for one, state in enumerate(states.split(), 1)
        if state != "down"
    )
    holders = Holders.of("10.0.0.50", ClusterView(0.0, reports, ()))
    assert [one.name for one in members if one.name in holders.summary] == named.split()
    assert bool(holders.findings) == is_problem
