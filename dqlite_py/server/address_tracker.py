"""The rules by which a member with ``--follow-address`` changes its address. This module is pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.settings import MemberConfig
from dqlite_py.lib.system.address_choice import choose_address, confirmed_address, is_external
from dqlite_py.lib.system.interfaces import Address, Interface, Network

FLOATING_GRACE_S: Final = 30.0  # a lease often returns within this time, and each move restarts k3s


def next_address(network: Network, own: MemberConfig, current: str, home_interface: str) -> str:
    """Return the address for a member that advertises ``current``. Raises StartRefused if it must wait for one.

    The member returns to its installed address, or else to ``home_interface``, whenever it can. An
    outage of that interface therefore never leaves the member in another subnet.
    """
    excluded = own.excluded_addresses
    if network.interface_with(own.installed_address):
        return choose_address(network, installed=own.installed_address, excluded=excluded)
    if name := own.address_interface or home_interface:
        home = replace(network, interfaces=tuple(one for one in network.interfaces if one.name == name))
        addresses = [at for one in home.interfaces for at in one.addresses if at.ip not in excluded]
        try:
            return choose_address(
                home, installed=_preferred(addresses, own, current), interface=name, excluded=excluded
            )
        except StartRefused:
            if own.address_interface:
                raise
    return choose_address(network, installed=current, excluded=excluded)


def _preferred(addresses: Collection[Address], own: MemberConfig, current: str) -> str:
    """An address that may belong to a load balancer is kept only while there is no better one."""
    held = next((one for one in addresses if one.ip == current), None)
    if held and not held.has_subnet:
        return own.installed_address
    if held and not held.is_leased:
        return next((one.ip for one in addresses if one.is_leased and one.is_on_link(current)), current)
    return current


def _floating_beside(ip: str, interface: Interface) -> tuple[str, ...]:
    """Return the addresses that another service has probably added beside the machine's address ``ip``."""
    own = next(one for one in interface.addresses if one.ip == ip)
    return tuple(
        one.ip
        for one in interface.addresses
        if (own.is_leased and not one.is_leased) or (own.has_subnet and not one.has_subnet)
    )


class AddressTracker:
    """The address of a member, and the history on which its next move depends."""

    def __init__(self, own: MemberConfig, address: str, home_interface: str) -> None:
        self._own = own
        self.address = address
        self.home_interface = home_interface
        self.interface = home_interface  # the one that last had the address
        self._former_interface = ""  # the previous home, while the move may be due to a mere outage
        self._floating: tuple[str, ...] = ()
        self._lost_at_s: float | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the last update found no address."""
        return self._lost_at_s is not None

    def update(self, network: Network, now_s: float, *, dialed: Collection[str], members: Collection[str]) -> None:
        """Move if necessary. Raises StartRefused, and keeps the lost address, if the member must wait.

        The connected members have reached this one at the hosts ``dialed``, and advertise the hosts ``members``.
        """
        own, previous = self._own, self.address
        if _is_on_subnet(network, self._former_interface, previous, own.excluded_addresses):
            self.home_interface, self._former_interface = self._former_interface, ""
        if self._lost_at_s is None or now_s - self._lost_at_s < FLOATING_GRACE_S:
            own = replace(own, excluded_addresses=(*own.excluded_addresses, *self._floating))
        try:
            self.address = next_address(network, own, self.address, self.home_interface)
            is_home = self.address == own.installed_address
        except StartRefused:
            found = confirmed_address(
                network, self.address, dialed, members, interface=own.address_interface, excluded=own.excluded_addresses
            )
            if not found:
                self._lost_at_s = now_s if self._lost_at_s is None else self._lost_at_s
                raise
            self.address, is_home = found, not _has_carrier(network, self.home_interface)  # the cable has moved
        interface = network.interface_with(self.address)
        assert interface is not None, "only an address of this machine is chosen"
        self._update_home(network, interface.name, previous, is_home=is_home)
        self.interface, self._lost_at_s = interface.name, None
        self._floating = _floating_beside(self.address, interface)

    def _update_home(self, network: Network, name: str, previous: str, *, is_home: bool) -> None:
        """Adopt the interface ``name`` if it leads to the member's network, as a cable that replaces Wi-Fi does.

        An interface that was taken only because no other was left may be an uplink, and is not adopted.
        """
        has_moved_from_home = previous != self.address and self.interface == self.home_interface
        neighbours = [self._own.installed_address]
        # After a restart without the home interface, the previous address may have been the uplink's.
        if has_moved_from_home and any(one.name == self.home_interface for one in network.interfaces):
            neighbours.append(previous)
        if is_home or (has_moved_from_home and name == self.home_interface):
            self.home_interface, self._former_interface = name, ""
        elif name != self.home_interface and any(_is_on_subnet(network, name, ip) for ip in neighbours):
            self.home_interface, self._former_interface = name, self.home_interface

    def lookup_interfaces(self, network: Network) -> list[str]:
        """Return at least one interface on which the other members' link-local addresses may be."""
        if not self.is_waiting or self._own.address_interface or _has_carrier(network, self.interface):
            return [self.interface]
        linked = [one.name for one in network.interfaces if one.has_carrier and one.addresses and is_external(one)]
        return linked or [self.interface]


def _is_on_subnet(network: Network, name: str, ip: str, excluded: Collection[str] = ()) -> bool:
    """Return whether the interface ``name`` is connected, and has an address in the subnet of ``ip``."""
    linked = (one for one in network.interfaces if one.name == name and one.is_up and one.has_carrier)
    return any(at.is_on_link(ip) and at.ip not in excluded for one in linked for at in one.addresses)


def _has_carrier(network: Network, name: str) -> bool:
    return any(one.has_carrier for one in network.interfaces if one.name == name)
