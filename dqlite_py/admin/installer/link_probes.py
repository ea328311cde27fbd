"""Finds the machines that have one address of the local link. The functions block, need root, and raise OSError."""

from __future__ import annotations

import fcntl
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final

_ROUTER_IDS: Final = 255
_IPV4_GROUPS: Final = range(151, 251)  # in 224.0.0.0/24, which switches forward without IGMP
_ETH_P_ARP, _IPPROTO_VRRP, _SIOCGIFHWADDR = 0x0806, 112, 0x8927
_ARP_REQUEST, _ARP_REPLY = (struct.pack("!HHBBH", 1, 0x0800, 6, 4, operation) for operation in (1, 2))
_NEIGHBOR_SOLICITATION, _NEIGHBOR_ADVERTISEMENT = b"\x87", b"\x88"
_SOURCE_MAC_OPTION: Final = b"\x01\x01"
_HEADER_BYTES: Final = 128
_MAX_PACKETS: Final = 512


def vrrp_channel(address: str) -> tuple[str, int]:
    """Return the multicast group and the router id for an address.

    The 255 router ids alone would collide. The pair differs for all addresses of an IPv4 /18 or an
    IPv6 /97, and the group is never the standard one, which routers and other keepalived services use.
    """
    ip = ip_address(address)
    if isinstance(ip, IPv4Address):
        group, router = divmod(int(ip), _ROUTER_IDS)
        return f"224.0.0.{_IPV4_GROUPS[group % len(_IPV4_GROUPS)]}", router + 1
    # Every switch that supports neighbor discovery forwards this group.
    return _solicited_node_group(ip), (int(ip) >> 24) % _ROUTER_IDS + 1


def _solicited_node_group(ip: IPv6Address) -> str:
    return str(IPv6Address("ff02::1:ff00:0") + int(ip) % (1 << 24))


def find_neighbors(address: str, interface: str, wait_s: float) -> frozenset[str]:
    """Return the MAC addresses with which machines respond for ``address``, whatever ports they block."""
    ip = ip_address(address)
    found = _ask_by_arp(ip, interface, wait_s) if isinstance(ip, IPv4Address) else _solicit(ip, interface, wait_s)
    return frozenset(mac.hex(":") for mac in found if mac)


def own_macs() -> frozenset[str]:
    """Return this machine's MAC addresses. A second port on the same switch responds like another machine."""
    macs = set()
    for _, name in socket.if_nameindex():
        with suppress(OSError):  # the interface of a pod has just been deleted
            macs.add(_mac_of(name).hex(":"))
    return frozenset(macs)


def _mac_of(interface: str) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        return fcntl.ioctl(kernel, _SIOCGIFHWADDR, struct.pack("40s", interface.encode()))[18:24]


def _ask_by_arp(ip: IPv4Address, interface: str, wait_s: float) -> list[bytes]:
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((interface, _ETH_P_ARP))
        # A probe without a sender's address (RFC 5227) changes no ARP cache, and Linux's proxy ARP ignores it.
        probe = _ARP_REQUEST + _mac_of(interface) + bytes(10) + ip.packed
        link.sendto(probe, (interface, _ETH_P_ARP, 0, 0, b"\xff" * 6))
        return [one[8:14] for one, _ in _collect(link, wait_s) if (one[:8], one[14:18]) == (_ARP_REPLY, ip.packed)]


def _solicit(ip: IPv6Address, interface: str, wait_s: float) -> list[bytes]:
    request = _NEIGHBOR_SOLICITATION + bytes(7) + ip.packed + _SOURCE_MAC_OPTION + _mac_of(interface)
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as link:
        link.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)  # receivers require it (RFC 4861)
        link.sendto(request, (_solicited_node_group(ip), 0, 0, socket.if_nametoindex(interface)))
        expected = (_NEIGHBOR_ADVERTISEMENT, ip.packed)
        return [one[26:32] for one, _ in _collect(link, wait_s) if (one[:1], one[8:24]) == expected]


def find_advertiser(address: str, interface: str, wait_s: float) -> str:
    """Return the sender of the last VRRP advertisement for ``address`` that passes this machine's firewall, or ""."""
    ip, index = ip_address(address), socket.if_nametoindex(interface)
    group, is_ipv4 = ip_address(vrrp_channel(address)[0]).packed, isinstance(ip, IPv4Address)
    with socket.socket(socket.AF_INET if is_ipv4 else socket.AF_INET6, socket.SOCK_RAW, _IPPROTO_VRRP) as link:
        if is_ipv4:
            link.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + struct.pack("=4xi", index))
        else:
            link.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + struct.pack("=i", index))
        return ["", *(str(sender[0]) for one, sender in _collect(link, wait_s) if one.endswith(ip.packed))][-1]


def _collect(link: socket.socket, wait_s: float) -> Iterator[tuple[bytes, Any]]:
    """Yield the packets of the next ``wait_s``, with their senders. The process wakes only once on a busy link."""
    time.sleep(wait_s)
    for _ in range(_MAX_PACKETS):
        try:
            yield link.recvfrom(_HEADER_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
