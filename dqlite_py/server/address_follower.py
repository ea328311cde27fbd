"""``--follow-address``: noticing that this machine has a new IP address, and moving the member to it."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final

from dqlite_py.errors import StartRefused, classify_disk_error
from dqlite_py.lib.config import Endpoint, ServerConfig
from dqlite_py.lib.config.data_directory import ADDRESS_FILE, followed_address
from dqlite_py.lib.config.settings import MemberConfig
from dqlite_py.lib.seams import Disk, delay_to_next_multiple, replace_file
from dqlite_py.lib.system.interfaces import Network, NetworkChanges, read_network
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.replica.network.addresses import PeerUrlPublisher
from dqlite_py.server.address_tracker import AddressTracker, next_address
from dqlite_py.server.tls import ServerTls

log = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 2.0
FULL_CHECK_INTERVAL_S: Final = 30.0  # for changes without a notification, such as a new host name
INTERFACE_FILE: Final = "address-interface"  # the interface to which the member returns whenever it can


async def config_for_joining(config: ServerConfig, disk: Disk, tls: ServerTls) -> ServerConfig:
    """Return the settings with which a server joins through ``--server``, at its machine's current address.

    The installed address may belong to another member by now. Raises StartRefused if the machine
    has no address, and DiskFailed.
    """
    own = config.member
    if not (own.follows_address and config.join.server):
        return config
    try:
        network = await asyncio.to_thread(read_network, config.join.server)
    except OSError as error:
        raise StartRefused(reason=f"--follow-address: cannot read this machine's addresses: {error}") from error
    address = next_address(network, own, own.installed_address, "")
    if address != own.installed_address and (interface := network.interface_with(address)):
        tls.certify_address(address)
        try:
            _store(disk, own, INTERFACE_FILE, interface.name)
        except OSError as error:
            raise classify_disk_error(own.data_dir, error) from error
    return replace(config, member=_relocated(own, address))


def _store(disk: Disk, own: MemberConfig, name: str, line: str) -> None:
    replace_file(disk, f"{own.data_dir}/{name}", os.fsencode(f"{line}\n"))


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
        self._tracker = AddressTracker(own, own.installed_address, "")
        self._link_local_ips: list[str] = []
        self._stored: dict[str, str] = {}  # by file name
        self._problem = ""

    @property
    def client_urls(self) -> tuple[str, ...]:
        """The client URLs that the member advertises now."""
        return _relocated(self._own, self._tracker.address).advertise_client_urls

    async def start(self) -> None:
        """Check the address before the member connects. Without a network, the member keeps its last address."""
        if not self._own.follows_address:
            return
        address, home_interface = followed_address(self._own.data_dir) or self._own.installed_address, ""
        with suppress(FileNotFoundError):
            home_interface = os.fsdecode(self._disk.read(f"{self._own.data_dir}/{INTERFACE_FILE}").strip())
        self._tracker = AddressTracker(self._own, address, home_interface)
        self._stored = {ADDRESS_FILE: address, INTERFACE_FILE: home_interface}
        self._network.link_interface = home_interface
        self._advertise()
        await self.check()

    async def run(self) -> None:
        """Check the address after each change of the network, until cancelled."""
        if not self._own.follows_address:
            return
        now_s, due_s = asyncio.get_running_loop().time, 0.0
        with closing(NetworkChanges()) as changes:
            while True:
                await asyncio.sleep(delay_to_next_multiple(now_s(), CHECK_INTERVAL_S))
                if changes.may_have_changed() or self._problem or now_s() >= due_s:
                    due_s = now_s() + FULL_CHECK_INTERVAL_S
                    await self.check()

    async def check(self) -> None:
        """Move the member if necessary. A problem, such as a full disk, is logged once; the next check retries."""
        try:
            self._follow(await asyncio.to_thread(read_network))
            for name, text in ((ADDRESS_FILE, self._tracker.address), (INTERFACE_FILE, self._tracker.home_interface)):
                if self._stored[name] != text:
                    await asyncio.to_thread(_store, self._disk, self._own, name, text)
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
        tracker, publisher, previous = self._tracker, self._publisher, self._tracker.address
        now_s = asyncio.get_running_loop().time()
        try:
            tracker.update(network, now_s, dialed=publisher.dialed_hosts(), members=publisher.peer_hosts())
            if tracker.address != previous:
                log.warning("this machine has a new address", extra={"address": tracker.address, "previous": previous})
        finally:  # lookups work even before the interface has an address
            publisher.is_address_lost = tracker.is_waiting
            # A fixed rotation could keep step with the lookups, which would then miss an interface.
            self._network.link_interface = random.choice(tracker.lookup_interfaces(network))  # noqa: S311
            # A link that is down has no link-local address, but usually gets the same one again.
            self._link_local_ips = _link_local_ips(network, tracker.interface) or self._link_local_ips
            self._advertise()

    def _advertise(self) -> None:
        self._tls.certify_address("" if self._tracker.address == self._own.installed_address else self._tracker.address)
        urls = _relocated(self._own, self._tracker.address).advertise_peer_urls
        hosts = [] if self._tls.verifies_peer_hosts else [*self._link_local_ips[:1], socket.gethostname()]
        endpoints = (replace(Endpoint.parse("", urls[0]), host=host) for host in hosts)
        self._publisher.move_to(urls, tuple(str(one) for one in endpoints if not one.is_loopback))


def _relocated(own: MemberConfig, address: str) -> MemberConfig:
    """Return ``own`` with ``address`` instead of the installed address in its advertised URLs."""

    def moved(urls: tuple[str, ...]) -> tuple[str, ...]:
        endpoints = (Endpoint.parse("", url) for url in urls)
        return tuple(str(replace(one, host=address) if one.ip == own.installed_address else one) for one in endpoints)

    if address == own.installed_address:
        return own
    peer_urls, client_urls = moved(own.advertise_peer_urls), moved(own.advertise_client_urls)
    return replace(own, advertise_peer_urls=peer_urls, advertise_client_urls=client_urls)


def _link_local_ips(network: Network, interface: str) -> list[str]:
    ips = (address.ip for one in network.interfaces if one.name == interface for address in one.addresses)
    return [ip for ip in ips if ip.startswith("fe80:")]
