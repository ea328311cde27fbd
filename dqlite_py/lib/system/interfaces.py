"""This machine's network interfaces, addresses and routes, as Linux reports them (rtnetlink(7)).

The module uses only the standard library, because the installer needs it before any package exists.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import urlsplit

VIRTUAL_IP_DEVICE: Final = "dqlite-vip"
_HEADER: Final = struct.Struct("=IHHII")  # nlmsghdr
_ATTRIBUTE: Final = struct.Struct("=HH")  # rtattr
_LINK: Final = struct.Struct("=4xiI4x")  # ifinfomsg: index, flags
_ADDRESS: Final = struct.Struct("=BBBxI")  # ifaddrmsg: family, prefix length, flags, index
_ROUTE: Final = struct.Struct("=BB2xB2xB4x")  # rtmsg: family, prefix length, table, type
_RTM_GETLINK, _RTM_GETADDR, _RTM_GETROUTE = 18, 22, 26
_NLMSG_ERROR, _NLMSG_DONE, _NLM_F_DUMP_REQUEST, _NLA_TYPE_MASK = 2, 3, 0x301, 0x3FFF
_IFLA_IFNAME, _IFLA_MASTER, _IFLA_LINKINFO, _IFLA_INFO_KIND = 3, 10, 18, 1
_IFF_UP, _IFF_LOWER_UP = 0x1, 0x10000
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFA_F_SECONDARY, _IFA_F_DADFAILED, _IFA_F_DEPRECATED, _IFA_F_PERMANENT = 0x01, 0x08, 0x20, 0x80
_RTA_DST, _RTA_OIF, _RTA_PRIORITY, _RTA_PREFSRC, _RTA_MULTIPATH = 1, 4, 6, 7, 9
_RT_TABLE_MAIN, _RTN_UNICAST = 254, 1
_ADDRESS_BYTES: Final[dict[int, int]] = {socket.AF_INET: 4, socket.AF_INET6: 16}
_CHANGE_GROUPS: Final = 0x551  # RTMGRP_LINK, and RTMGRP_*_IFADDR and RTMGRP_*_ROUTE of IPv4 and IPv6
_RECEIVE_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class Address:
    """An IP address of an interface."""

    ip: str
    prefix_length: int = 24
    is_secondary: bool = False  # a further IPv4 address of a subnet, or a temporary IPv6 address
    is_deprecated: bool = False
    is_leased: bool = False  # an IPv4 address with a lifetime, which DHCP clients set

    @property
    def has_subnet(self) -> bool:
        """Whether this is anything but a /32 address of IPv4, which is the kind that load balancers add."""
        return self.prefix_length != 32 or ":" in self.ip

    def is_on_link(self, ip: str) -> bool:
        """Return whether ``ip`` is in the subnet of this address."""
        return ip_address(ip) in ip_network((self.ip, self.prefix_length), strict=False)


@dataclass(frozen=True, slots=True)
class Interface:
    """A network interface."""

    name: str
    addresses: tuple[Address, ...] = ()
    kind: str = ""  # the driver of a virtual interface, such as "dummy" or "bridge"
    is_up: bool = True
    is_port: bool = False  # it belongs to a bridge or a bond
    has_carrier: bool = True  # it is up, and has a link or needs none


@dataclass(frozen=True, slots=True)
class Route:
    """A route of the main table."""

    interface: str
    destination: str = "0.0.0.0/0"
    metric: int = 0
    source: str = ""  # the preferred source address, if the route has one


@dataclass(frozen=True, slots=True)
class ServerRoute:
    """The address of one of the cluster's servers, and the source address that the kernel uses for it."""

    server: str
    source: str


@dataclass(frozen=True, slots=True)
class Network:
    """The network configuration of a machine at one moment."""

    interfaces: tuple[Interface, ...] = ()
    routes: tuple[Route, ...] = ()
    towards: tuple[ServerRoute, ...] = ()

    def interface_with(self, ip: str) -> Interface | None:
        """Return the interface that has the address ``ip``, if any."""
        return next((one for one in self.interfaces if any(address.ip == ip for address in one.addresses)), None)


def read_network(towards: Sequence[str] = ()) -> Network:
    """Return this machine's network configuration. ``towards`` are URLs of the cluster's servers.

    No packet is sent, except to resolve host names in ``towards``, which may block. Servers without
    a route are omitted. Raises OSError.
    """
    addresses = _read_addresses()
    interfaces = {}
    for (index, flags), attributes in _dump(_RTM_GETLINK, _LINK):
        kind = _text(_attributes(attributes.get(_IFLA_LINKINFO, b"")).get(_IFLA_INFO_KIND, b""))
        name, is_port = _text(attributes[_IFLA_IFNAME]), _IFLA_MASTER in attributes
        is_up, has_carrier = bool(flags & _IFF_UP), bool(flags & _IFF_LOWER_UP)
        interfaces[index] = Interface(name, tuple(addresses[index]), kind, is_up, is_port, has_carrier)
    servers = tuple(route for url in towards for route in _server_routes(url))
    return Network(tuple(interfaces.values()), tuple(_read_routes(interfaces)), servers)


class NetworkChanges:
    """The kernel's notifications of changes, which are far cheaper to check than the configuration itself."""

    def __init__(self) -> None:
        self._kernel: socket.socket | None = None

    def may_have_changed(self) -> bool:
        """Return False if no interface, address or route has changed since the previous call. Never blocks."""
        if self._kernel is not None:
            with suppress(OSError):  # the queue has overflowed
                try:
                    self._kernel.recv(1, socket.MSG_DONTWAIT)
                except BlockingIOError:
                    return False
        self.close()  # this discards the further notifications
        try:
            self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            self._kernel.bind((0, _CHANGE_GROUPS))
        except OSError:  # without notifications, every call reports a possible change
            self.close()
        return True

    def close(self) -> None:
        """End the subscription."""
        if self._kernel is not None:
            self._kernel.close()
            self._kernel = None


def _read_addresses() -> defaultdict[int, list[Address]]:
    found = defaultdict(list)
    for (family, length, flags, index), attributes in _dump(_RTM_GETADDR, _ADDRESS):
        if family in _ADDRESS_BYTES and not flags & _IFA_F_DADFAILED:
            # On a point-to-point link, IFA_ADDRESS is the other end.
            ip = str(ip_address(attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS]))
            is_secondary, is_deprecated = bool(flags & _IFA_F_SECONDARY), bool(flags & _IFA_F_DEPRECATED)
            is_leased = family == socket.AF_INET and not flags & _IFA_F_PERMANENT
            found[index].append(Address(ip, length, is_secondary, is_deprecated, is_leased))
    return found


def _read_routes(interfaces: dict[int, Interface]) -> Iterator[Route]:
    for (family, length, table, kind), attributes in _dump(_RTM_GETROUTE, _ROUTE):
        index = _number(attributes.get(_RTA_OIF) or attributes.get(_RTA_MULTIPATH, b"")[4:8])  # of the first hop
        if family in _ADDRESS_BYTES and (table, kind) == (_RT_TABLE_MAIN, _RTN_UNICAST) and index in interfaces:
            destination = ip_address(attributes.get(_RTA_DST, bytes(_ADDRESS_BYTES[family])))
            source = str(ip_address(attributes[_RTA_PREFSRC])) if _RTA_PREFSRC in attributes else ""
            metric = _number(attributes.get(_RTA_PRIORITY, b""))
            yield Route(interfaces[index].name, f"{destination}/{length}", metric, source)


def _server_routes(url: str) -> Iterator[ServerRoute]:
    """Connect a UDP socket to each address of ``url``, which selects a route without sending anything."""
    with suppress(OSError, ValueError):
        parts = urlsplit(url)
        for family, kind, _, _, target in socket.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(target)
                yield ServerRoute(str(target[0]), probe.getsockname()[0])


def _dump(request: int, layout: struct.Struct) -> Iterator[tuple[tuple[int, ...], dict[int, bytes]]]:
    """Yield the fixed fields and the attributes of each object in one of the kernel's tables."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + layout.size, request, _NLM_F_DUMP_REQUEST, 1, 0) + bytes(layout.size))
        while True:
            for kind, body in _records(kernel.recv(_RECEIVE_BYTES), _HEADER):
                if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                    if code := -int.from_bytes(body[:4], sys.byteorder, signed=True):
                        raise OSError(code, os.strerror(code))
                    return
                yield layout.unpack_from(body), _attributes(body[layout.size :])


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each message or attribute. Both are aligned to four bytes."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (length + 3) & ~3


def _attributes(data: bytes) -> dict[int, bytes]:
    return {kind & _NLA_TYPE_MASK: body for kind, body in _records(data, _ATTRIBUTE)}


def _text(data: bytes) -> str:
    return os.fsdecode(data.rstrip(b"\0"))


def _number(data: bytes) -> int:
    return int.from_bytes(data, sys.byteorder)
