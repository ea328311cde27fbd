"""The addresses and credentials for a member's surveys, from its settings and its data directory."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from dqlite_py.cluster.survey import Surveyor, ask_as_peer, ask_before_tls
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.config.settings import MemberConfig
from dqlite_py.lib.seams import Network
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.replica.network.discovery import load_lookup_urls
from dqlite_py.server.address_follower import INTERFACE_FILE
from dqlite_py.server.tls import ServerTls


def member_surveyor(token: ClusterToken, tls: ServerTls, network: Network) -> Surveyor:
    """Return a surveyor for peer URLs. With the operator's own certificates, it sends nothing outside TLS."""
    return Surveyor(network, token, [ask_before_tls, ask_as_peer] if tls.enrollment else [ask_as_peer])


def stopped_member_network(directory: str, tls: ServerTls) -> TcpNetwork:
    """Return the network of a member that does not run, in which link-local addresses work too."""
    network = TcpNetwork(tls.peer_tls)
    network.link_interface = stored_link_interface(directory)
    return network


def stored_link_interface(directory: str) -> str:
    """Return the interface that the member's address belongs to, or "" if it does not follow its address."""
    with suppress(OSError, ValueError):  # the file is a hint
        return OsDisk().read(f"{directory}/{INTERFACE_FILE}").decode().strip()
    return ""


def stored_lookup_urls(directory: str) -> dict[int, tuple[str, ...]]:
    """Return the URLs with the other members' link-local addresses and host names, by member id."""
    with suppress(OSError):  # the file is a hint, and a rollback must work on a damaged disk
        return load_lookup_urls(OsDisk(), directory)
    return {}


def virtual_ip_urls(own: MemberConfig) -> tuple[str, ...]:
    """Return this member's peer URL with each floating address in place of its own."""
    return tuple(str(replace(Endpoint.parse("", own.advertise_peer_urls[0]), host=ip)) for ip in own.excluded_addresses)
