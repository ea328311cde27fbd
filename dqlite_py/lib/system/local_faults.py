"""Distinguishes a fault of this machine's network from the silence of another machine."""

from __future__ import annotations

import errno
import os
import socket
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.lib.loop.executor import run_in_daemon_thread
from dqlite_py.lib.system.address_choice import is_ip_address
from dqlite_py.lib.system.interfaces import Interface, Network, read_network

_LOCAL_ERRORS: Final = (errno.ENETDOWN, errno.EPERM, errno.EMFILE, errno.ENFILE, errno.ENOBUFS)


async def resolve_in_background(url: str) -> None:
    """Wait until the host of a URL is resolved. Raises OSError and ValueError.

    A hanging resolver would fill the event loop's executor, and delay the exit of the process.
    """
    if not is_ip_address(host := urlsplit(url).hostname or ""):
        await run_in_daemon_thread(lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM), "resolver")


def why_cannot_ask(host: str, error: OSError) -> str:
    """Return why a connection that failed with ``error`` never left this machine; "" if it may have. Blocks briefly."""
    if error.errno in _LOCAL_ERRORS:
        return os.strerror(error.errno)
    if isinstance(error, ConnectionError) or host in ("", "localhost"):
        return ""
    is_routed = is_ip_address(host) and not ip_address(host).is_link_local
    try:
        network = read_network([f"//[{host}]:1" if ":" in host else f"//{host}:1"] if is_routed else [])
    except OSError:  # a sandbox may forbid netlink, which says nothing about the network
        return ""
    if is_routed:
        return route_fault(host, network)
    has_link = any(one.name != "lo" and one.addresses and _is_connected(one) for one in network.interfaces)
    return "" if has_link else "this machine has no network"


def route_fault(ip: str, network: Network) -> str:
    """Return why no packet can leave for ``ip``, towards which ``network`` was read, or ""."""
    if not network.towards:
        return f"this machine has no route to {ip}"
    interface = network.interface_with(network.towards[0].source)
    if interface is None or network.interface_with(ip) or _is_connected(interface):
        return ""
    return f"{interface.name}, which leads to {ip}, has no link"


def _is_connected(interface: Interface) -> bool:
    """An air-gapped k3s has its default route on a dummy interface."""
    return interface.is_up and interface.has_carrier and interface.kind != "dummy"
