"""A member's address during random changes of its machine's network, on virtual time."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import load
from dqlite_py.lib.system.interfaces import Address, Interface, Network, Route
from dqlite_py.server.address_tracker import FLOATING_GRACE_S, AddressTracker

INSTALLED = "10.0.0.1"
FLAGS = {"listen-peer-urls": "http://0.0.0.0:2380", "initial-advertise-peer-urls": f"http://{INSTALLED}:2380"}
OWN = load({**FLAGS, "follow-address": "true"}, {}, {}).member
PORTS = ("eth0", "eth1", "eth2")
UNRELATED = (Interface("wwan0", (Address("192.168.8.2", is_leased=True),)), Interface("cni0", (Address("10.42.0.1"),)))


class Site:
    """A machine with one cable to the other members. Only this model knows which of its addresses is its own."""

    def __init__(self, random: Random) -> None:
        self.random, self.now_s = random, 0.0
        self.port, self.subnet, self.host = "eth0", 0, 1
        self.has_dhcp = random.random() < 0.7
        self.floating_prefix = random.choice([0, 32, 24] if self.has_dhcp else [0, 32])
        self.unrelated = random.sample(UNRELATED, random.randrange(3))
        self.tracker = AddressTracker(OWN, INSTALLED, "")

    def ip(self, host: int = 0) -> str:
        return f"10.0.{self.subnet}.{host or self.host}"

    def network(self, *, has_address: bool = True, has_cable: bool = True) -> Network:
        addresses = [Address("fe80::1", 64), Address("2001:db8::1", 64)]
        addresses += [Address(self.ip(200), self.floating_prefix)] * bool(self.floating_prefix)
        addresses += [
            Address(self.ip(), is_secondary=self.floating_prefix == 24, is_leased=self.has_dhcp)
        ] * has_address
        self.random.shuffle(addresses)
        ports = [
            Interface(name, tuple(addresses)) if has_cable and name == self.port else Interface(name, has_carrier=False)
            for name in PORTS
        ]
        interfaces = self.random.sample([*ports, *self.unrelated], len(ports) + len(self.unrelated))
        return Network(tuple(interfaces), (Route("wwan0"), Route(self.port, metric=9)))

    def address_after(self, duration_s: float, network: Network, dialed: str = "", member: str = "n2.test") -> str:
        for _ in range(3):
            with suppress(StartRefused):
                self.tracker.update(network, self.now_s, dialed=[dialed], members=[member])
            self.now_s += duration_s / 2
        return self.tracker.address

    def lose_address_briefly(self) -> None:
        assert self.address_after(FLOATING_GRACE_S - 1, self.network(has_address=False)) == self.ip()

    def lose_address(self) -> None:
        stopgap = self.ip(200) if self.floating_prefix else self.ip()
        assert self.address_after(FLOATING_GRACE_S, self.network(has_address=False)) == stopgap
        self.host = self.random.randrange(1, 9)

    def pull_cable(self) -> None:
        """A member that is still reached through the uplink is no reason to move there."""
        assert self.address_after(3600, self.network(has_cable=False), self.ip(), self.ip(99)) == self.ip()

    def renumber(self) -> None:
        self.subnet, self.host = self.subnet + self.random.randrange(2), self.random.randrange(1, 9)

    def boot(self) -> None:
        self.tracker = AddressTracker(OWN, self.tracker.address, self.tracker.home_interface)
        self.renumber()
        self.address_after(4, self.network(has_address=False))

    def change_port_within_the_subnet(self) -> None:
        self.port = self.random.choice([name for name in PORTS if name != self.port])
        self.host = self.random.choice([host for host in range(1, 9) if host != self.host])

    def move_to_another_port(self) -> None:
        lost, self.subnet = self.ip(), self.subnet + 1
        self.port = self.random.choice([name for name in PORTS if name != self.port])
        assert self.address_after(3600, self.network()) == lost
        assert self.port in self.tracker.lookup_interfaces(self.network())
        evidence = self.random.choice([{"dialed": self.ip()}, {"member": self.ip(99)}])
        assert self.address_after(4, self.network(), **evidence) == self.ip()


@pytest.mark.parametrize("seed", range(3))
def test_a_member_ends_at_its_machines_address_without_needless_moves(seed: int) -> None:
    random = Random(seed)
    for _ in range(40):
        site = Site(random)
        outages = [site.lose_address_briefly, site.lose_address, site.pull_cable]
        moves = [site.renumber, site.boot, site.move_to_another_port, site.change_port_within_the_subnet]
        for change in random.choices([*outages, *moves], k=12):
            assert site.address_after(0, site.network()) == site.ip()
            assert site.tracker.lookup_interfaces(site.network()) == [site.port]
            change()


@pytest.mark.parametrize("limit", [{"address_interface": "eth0"}, {"excluded_addresses": ("10.0.9.1",)}])
def test_no_member_overrides_the_limits_of_the_operator(limit: dict) -> None:
    network = Network((Interface("eth0", has_carrier=False), Interface("eth1", (Address("10.0.9.1"),))))
    tracker = AddressTracker(replace(OWN, **limit), INSTALLED, "eth0")
    with pytest.raises(StartRefused):
        tracker.update(network, 0, dialed=["10.0.9.1"], members=["10.0.9.2"])


def test_a_member_changes_its_ip_version_only_if_it_is_dialed_there() -> None:
    network, tracker = Network((Interface("eth0", (Address("fd00::1", 64),)),)), AddressTracker(OWN, INSTALLED, "eth0")
    with pytest.raises(StartRefused):
        tracker.update(network, 0, dialed=[], members=["fd00::2"])
    for dialed in (["fd00::1"], []):
        tracker.update(network, 0, dialed=dialed, members=[])
        assert tracker.address == "fd00::1"


def moves(tracker: AddressTracker, *states: tuple[str, str]) -> list[str]:
    """Return the member's address after each pair of addresses of eth0 and wlan0, where "" is a port without a link."""
    found = []
    for state in states:
        ports = zip(("eth0", "wlan0"), state, strict=True)
        interfaces = (Interface(name, (Address(ip),) if ip else (), has_carrier=bool(ip)) for name, ip in ports)
        tracker.update(Network(tuple(interfaces)), 0, dialed=[], members=[])
        found.append(tracker.address)
    return found


def test_a_member_on_the_cable_ignores_wifi_in_another_network() -> None:
    states = ("", INSTALLED), ("10.0.0.2", ""), ("10.0.0.2", "172.20.0.5"), ("10.0.9.2", "172.20.0.5")
    assert moves(AddressTracker(OWN, INSTALLED, ""), *states) == [INSTALLED, "10.0.0.2", "10.0.0.2", "10.0.9.2"]


def test_a_member_returns_after_an_outage_because_the_same_subnet_may_be_another_network() -> None:
    states = ("10.0.9.1", "10.0.9.7"), ("", "10.0.9.7"), ("10.0.9.2", "10.0.9.7")
    assert moves(AddressTracker(OWN, "10.0.9.1", "eth0"), *states) == ["10.0.9.1", "10.0.9.7", "10.0.9.2"]


def test_a_member_that_an_older_release_has_moved_adopts_its_interface() -> None:
    assert moves(AddressTracker(OWN, "10.0.0.2", "wlan0"), ("10.0.0.2", ""), ("10.0.9.2", "")) == [
        "10.0.0.2",
        "10.0.9.2",
    ]


def test_the_only_interface_left_is_not_adopted_even_after_a_restart() -> None:
    tracker = AddressTracker(OWN, INSTALLED, "eth0")
    for ip in ("192.168.8.2", "192.168.8.3"):
        for _ in range(2):
            tracker.update(Network((Interface("wwan0", (Address(ip),)),)), 0, dialed=[], members=[])
        assert (tracker.address, tracker.home_interface) == (ip, "eth0")
        tracker = AddressTracker(OWN, tracker.address, tracker.home_interface)
