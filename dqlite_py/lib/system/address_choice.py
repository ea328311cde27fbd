"""The choice of the address at which other machines reach this one. The installer and the server share it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.interfaces import Address, Interface, Network

# The interfaces of container networks, placeholders and the virtual IP. Their addresses do not identify a machine.
_INTERNAL_NAME: Final = re.compile(
    r"lo|dqlite-vip|br-[0-9a-f]{12}|veth[0-9a-f]{7,}|tunl0|vxlan.*\.calico"
    r"|(dummy|cni|flannel|docker|podman|virbr|lxc|lxdbr|kube-|cali|cilium_|nodelocaldns).*"
)
_PLACEHOLDER_KINDS: Final = ("sit", "ipip", "ip6tnl", "gre", "gretap", "erspan", "ifb")  # drivers create such devices


def choose_address(
    network: Network,
    *,
    given: str = "",
    installed: str = "",
    node_ips: Sequence[str] = (),
    interface: str = "",
    excluded: Collection[str] = (),
    members: Collection[str] = (),
) -> str:
    """Return the address that this machine advertises.

    The order of precedence is: ``given``, ``installed`` while the machine has it, k3s's
    ``node_ips``, an address of ``interface``, and detection. Detection ignores dummy interfaces and
    container networks that hold no server. The result is never one of the ``excluded`` virtual
    addresses. A first address has the IP version of the hosts that the ``members`` advertise, if
    possible. Raises StartRefused if there is no address, or if the result would be a guess.
    """
    virtual = {_normalized(one) for one in excluded}
    if given:
        if _normalized(given) in virtual:
            raise _refused(f"{given} is a virtual address, which moves between machines")
        return given
    for ip in map(_normalized, (installed, *node_ips)):
        if ip not in virtual and network.interface_with(ip):
            return ip
    if node_ips:
        raise _refused(f"k3s's node-ip {','.join(node_ips)} is not an address of this machine alone")
    lost = installed if is_ip_address(installed) else ""
    candidates = _candidates(network, interface, virtual, lost)
    if not interface:
        address = _detect(network, candidates, lost)
    elif candidates:
        address = _on_cluster_subnet(network, candidates, lost) or candidates[interface][0].ip
    else:
        raise _refused(f"the interface {interface} has no usable address")
    return address if lost else _in_version_of_members(network, candidates, members, address)


def confirmed_address(
    network: Network,
    lost: str,
    dialed: Collection[str],
    members: Collection[str],
    *,
    interface: str = "",
    excluded: Collection[str] = (),
) -> str:
    """Return a replacement for the address ``lost`` that connected members confirm, or "".

    It is one of the hosts that they have ``dialed``, or else is in the subnet of a host that the
    ``members`` advertise. A mere route to a member proves nothing, because it may pass through NAT.
    """
    virtual, reached = set(map(_normalized, excluded)), set(map(_normalized, dialed))
    own = (one.ip for found in _candidates(network, interface, virtual, "").values() for one in found)
    nearby = _on_subnet_of(filter(is_ip_address, members), _candidates(network, interface, virtual, lost))
    return next((ip for ip in own if ip in reached), nearby)


def is_external(interface: Interface) -> bool:
    """Return whether ``interface`` can connect this machine to others."""
    is_unused = not interface.addresses and (interface.is_port or interface.kind in _PLACEHOLDER_KINDS)
    return not (is_unused or interface.kind == "dummy" or _INTERNAL_NAME.fullmatch(interface.name))


def is_ip_address(host: str) -> bool:
    """Return whether ``host`` is an IP address rather than a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _normalized(host: str) -> str:
    ip = host.partition("/")[0]
    return str(ip_address(ip)) if is_ip_address(ip) else host


def _candidates(network: Network, interface: str, virtual: Collection[str], lost: str) -> dict[str, list[Address]]:
    eligible = [one for one in network.interfaces if (one.name == interface if interface else is_external(one))]
    return {one.name: found for one in eligible if (found := _usable_addresses(one, virtual, lost))}


def _usable_addresses(interface: Interface, virtual: Collection[str], lost: str) -> list[Address]:
    """Return the addresses that may be advertised, with the most stable one first.

    A ``lost`` address is only replaced within its IP version, because IPv6 is often configured before DHCP responds.
    """
    usable = [
        one
        for one in interface.addresses
        if interface.is_up and one.ip not in virtual and (not lost or _is_same_version(one.ip, lost))
        if not ip_address(one.ip).is_link_local and not ip_address(one.ip).is_loopback
    ]
    # When an address is lost, the kernel promotes a floating one to primary, so the next lease is secondary.
    usable.sort(key=lambda one: (not (lost and one.is_leased), one.is_secondary))
    return sorted(usable, key=lambda one: (":" in one.ip, one.is_deprecated, not one.has_subnet))


def _is_same_version(one: str, other: str) -> bool:
    return (":" in one) == (":" in other)


def _on_cluster_subnet(network: Network, candidates: Mapping[str, list[Address]], lost: str) -> str:
    """Return an address in the subnet of the ``lost`` one or of another server, or ""."""
    return _on_subnet_of(filter(None, (lost, *(route.server for route in network.towards))), candidates)


def _on_subnet_of(neighbours: Iterable[str], candidates: Mapping[str, list[Address]]) -> str:
    addresses = [one for found in candidates.values() for one in found]
    return next((one.ip for ip in neighbours for one in addresses if one.is_on_link(ip)), "")


def _in_version_of_members(
    network: Network, candidates: Mapping[str, list[Address]], members: Collection[str], detected: str
) -> str:
    """Return an address that leads to the cluster in its IP version, or else the ``detected`` one.

    In doubt, the version is IPv4, because an IPv6 prefix often expires with the internet connection.
    """
    ips = [*filter(is_ip_address, members)] or [route.server for route in network.towards]
    ips = [ip for ip in ips if ":" not in ip] or ips
    if not ips or _is_same_version(detected, ips[0]) or ip_address(detected).is_loopback:
        return detected
    towards = tuple(
        route
        for route in network.towards
        if _is_same_version(route.server, ips[0]) and not ip_address(route.source).is_loopback
        if ip_address(route.source).is_global or not ip_address(route.server).is_global  # otherwise there is NAT
    )
    routed = _routed_address(Network(network.interfaces, towards=towards), candidates)
    return routed or _on_subnet_of(ips, candidates) or detected


def _detect(network: Network, candidates: Mapping[str, list[Address]], lost: str) -> str:
    if lost:
        if address := _on_cluster_subnet(network, candidates, lost):
            return address
        if sum(map(is_external, network.interfaces)) > 1:  # the remaining route may lead to an uplink
            raise _refused(f"this machine no longer has the address {lost}, and has several interfaces")
    if address := _routed_address(network, candidates):
        return address
    best = [found[0].ip for found in candidates.values()]
    best = [ip for ip in best if ":" not in ip] or best
    if len(best) > 1:
        raise _refused(f"this machine has several addresses ({', '.join(best)}), and no default route selects one")
    if not best:
        raise _refused("this machine has no address that other machines can reach")
    return best[0]


def _routed_address(network: Network, candidates: Mapping[str, list[Address]]) -> str:
    """Return the address of the interface that leads to the cluster, or else has the default route; "" if none does."""
    exits = []
    for server in network.towards:
        if ip_address(server.source).is_loopback:  # the whole cluster runs on this machine
            return server.source
        if interface := network.interface_with(server.source):
            if interface.kind == "bridge" and not is_external(interface):  # the server is a guest of this machine
                return server.source
            exits.append((interface.name, server.server, server.source))
    defaults = [route for route in network.routes if route.destination.endswith("/0")]
    defaults.sort(key=lambda route: (":" in route.destination, route.metric))
    exits += [(route.interface, route.destination, route.source) for route in defaults]
    for name, destination, source in exits:
        if found := [one for one in candidates.get(name, ()) if _is_same_version(one.ip, destination)]:
            return next((one for one in found if one.ip == source and not one.is_secondary), found[0]).ip
    return ""


def _refused(problem: str) -> StartRefused:
    return StartRefused(reason=f"{problem}; pass this machine's address with --address")
