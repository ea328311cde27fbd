"""``--follow-address``: noticing that this machine has a new IP address, and moving the member to it."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from contextlib import suppress
from dataclasses import replace
from typing import Final

from dqlite_py.config import Endpoint
from dqlite_py.config.data_directory import ADDRESS_FILE, followed_address
from dqlite_py.config.settings import MemberConfig
from dqlite_py.errors import StartRefused
from dqlite_py.replica.network.addresses import PeerUrlPublisher
from dqlite_py.seams import Disk, replace_file
from dqlite_py.server.tls import ServerTls
from dqlite_py.system.address_choice import choose_address
from dqlite_py.system.interfaces import Network, read_network
from dqlite_py.system.network import TcpNetwork

log = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 2.0
INTERFACE_FILE: Final = "address-interface"  # names the interface that last had the installed address


def next_address(network: Network, own: MemberConfig, current: str, home_interface: str) -> str:
    """Return the address for a member that advertises ``current``. Raises StartRefused if it must wait for one.

    The member returns to its installed address, or else to ``home_interface``, whenever it can. An
    outage of that interface therefore never leaves the member on another network.
    """
    excluded = own.excluded_addresses
    if network.interface_with(own.installed_address):
        return choose_address(network, installed=own.installed_address, excluded=excluded)
    if name := own.address_interface or home_interface:
        home = replace(network, interfaces=tuple(one for one in network.interfaces if one.name == name))
        # An address without a subnet may be a load balancer's, so it is kept only while there is no better one.
        is_stopgap = any((at.ip, at.prefix_length) == (current, 32) for one in home.interfaces for at in one.addresses)
        preferred = own.installed_address if is_stopgap else current
        try:
            return choose_address(home, installed=preferred, interface=name, excluded=excluded)
        except StartRefused:
            if own.address_interface:
                raise
    return choose_address(network, installed=current, excluded=excluded)


class AddressFollower:
    """Keeps a member's URLs and certificates at its machine's address. It is inactive without ``--follow-address``."""

    def __init__(
        self, own: MemberConfig, disk: Disk, tls: ServerTls, network: TcpNetwork, publisher: PeerUrlPublisher
    ) -> None:
        self._own = own
        self._disk = disk
        self._tls = tls
        self._network = network
        self._publisher = publisher
        self._address = own.installed_address
        self._home_interface = ""
        self._link_local_ips: list[str] = []
        self._stored: dict[str, str] = {}  # by file name
        self._problem = ""

    @property
    def client_urls(self) -> tuple[str, ...]:
        """The client URLs that the member advertises now."""
        return self._relocated(self._own.advertise_client_urls)

    async def start(self) -> None:
        """Check the address before the member connects. Without a network, the member keeps its last address."""
        if not self._own.follows_address:
            return
        self._address = followed_address(self._own.data_dir) or self._address
        with suppress(FileNotFoundError):
            self._home_interface = os.fsdecode(self._disk.read(f"{self._own.data_dir}/{INTERFACE_FILE}").strip())
        self._stored = {ADDRESS_FILE: self._address, INTERFACE_FILE: self._home_interface}
        self._network.link_interface = self._home_interface
        self._advertise()
        await self.check()

    async def run(self) -> None:
        """Check the address periodically, until cancelled."""
        while self._own.follows_address:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Move the member if necessary. A problem, such as a full disk, is logged once; the next check retries."""
        try:
            self._follow(await asyncio.to_thread(read_network))
            for name, text in ((ADDRESS_FILE, self._address), (INTERFACE_FILE, self._home_interface)):
                if self._stored[name] != text:
                    path = f"{self._own.data_dir}/{name}"
                    await asyncio.to_thread(replace_file, self._disk, path, os.fsencode(f"{text}\n"))
                    self._stored[name] = text
        except StartRefused as error:
            self._warn("waiting for an address", error.reason)
        except OSError as error:
            self._warn("cannot check or store this machine's address; will retry", str(error))
        else:
            self._problem = ""

    def _warn(self, event: str, reason: str) -> None:
        if reason != self._problem:
            self._problem = reason
            log.warning(event, extra={"reason": reason})

    def _follow(self, network: Network) -> None:
        try:
            self._take_address(network)
        finally:  # lookups work even before the interface has an address
            name = self._network.link_interface
            # A link that is down has no link-local address, but usually gets the same one again.
            self._link_local_ips = _link_local_ips(network, name) or self._link_local_ips
            self._advertise()

    def _take_address(self, network: Network) -> None:
        address = next_address(network, self._own, self._address, self._home_interface)
        if address != self._address:
            log.warning("this machine has a new address", extra={"address": address, "previous": self._address})
            self._address = address
        interface = network.interface_with(address)
        assert interface is not None, "only an address of this machine is chosen"
        if address == self._own.installed_address:
            self._home_interface = interface.name
        self._network.link_interface = interface.name

    def _advertise(self) -> None:
        self._tls.certify_address("" if self._address == self._own.installed_address else self._address)
        urls = self._relocated(self._own.advertise_peer_urls)
        hosts = [] if self._tls.verifies_peer_hosts else [*self._link_local_ips[:1], socket.gethostname()]
        endpoints = (replace(Endpoint.parse("", urls[0]), host=host) for host in hosts)
        self._publisher.move_to(urls, tuple(str(one) for one in endpoints if not one.is_loopback))

    def _relocated(self, urls: tuple[str, ...]) -> tuple[str, ...]:
        installed = self._own.installed_address
        if self._address == installed:
            return urls
        endpoints = (Endpoint.parse("", url) for url in urls)
        return tuple(str(replace(one, host=self._address) if one.ip == installed else one) for one in endpoints)


def _link_local_ips(network: Network, interface: str) -> list[str]:
    ips = (address.ip for one in network.interfaces if one.name == interface for address in one.addresses)
    return [ip for ip in ips if ip.startswith("fe80:")]
