"""Listening sockets for a host name, an IP address or a wildcard address.

The module also checks at startup that the configured addresses can be bound.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import stat
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from dqlite_py.errors import StartRefused

log = logging.getLogger(__name__)

LISTEN_BACKLOG = 1024
WILDCARD_HOSTS = {"": socket.AF_INET6, "0.0.0.0": socket.AF_INET, "::": socket.AF_INET6}  # noqa: S104
ADDRESS_UNAVAILABLE_ERRNOS = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
FREE_PORT_ATTEMPTS = 16  # to find a port that is free on every address of a host name


class _SocketAddress(NamedTuple):
    """A resolved address to bind. With ``dual``, the IPv6 socket also accepts IPv4."""

    family: int
    address: tuple[Any, ...]
    dual: bool = False


async def listen_at(
    host: str, port: int, *, all_addresses: Collection[tuple[str, int]] = (), reuse_port: bool = False
) -> list[socket.socket]:
    """Return sockets that listen on ``port`` at every local address of ``host``.

    If a host name resolves to an address that this machine does not have, that address is skipped:
    /etc/hosts often maps localhost to ::1 even where IPv6 is disabled. With port 0, all sockets get
    the same free port.

    As in etcd, ``0.0.0.0`` and ``::`` each mean all IPv4 and IPv6 addresses. There is one
    exception. ``all_addresses`` lists every address that the caller listens on. If it has the same
    port with the other IP version, the wildcard covers only its own IP version.

    Raises OSError, and leaves no socket open, if the machine has none of the addresses or if one
    cannot be bound. Listening on only some of them could send clients of the host name to another
    process.
    """
    addresses = await _resolve(host, port, all_addresses)
    for left in reversed(range(FREE_PORT_ATTEMPTS)):
        try:
            return _open_all(addresses, port, reuse_port)
        except OSError as error:
            if port or not left or error.errno != errno.EADDRINUSE:
                raise
    raise AssertionError("the last attempt must return or raise")


async def _resolve(host: str, port: int, all_addresses: Collection[tuple[str, int]]) -> list[_SocketAddress]:
    family = WILDCARD_HOSTS.get(host)
    if family is not None and {_family(one) for one, at in all_addresses if at == port} <= {family}:
        return [_SocketAddress(socket.AF_INET6, ("::", port), dual=True)]
    try:
        resolved = await asyncio.get_running_loop().getaddrinfo(
            host or "::", port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror:
        if host != "localhost":
            raise
        # A container may have no /etc/hosts, but RFC 6761 defines what localhost means.
        return [_SocketAddress(socket.AF_INET, ("127.0.0.1", port)), _SocketAddress(socket.AF_INET6, ("::1", port))]
    return list(dict.fromkeys(_SocketAddress(int(one[0]), tuple(one[4])) for one in resolved))


def _family(host: str) -> socket.AddressFamily | None:
    """Return the address family (IPv4 or IPv6) of an IP address, or None for a host name."""
    if host in WILDCARD_HOSTS:
        return WILDCARD_HOSTS[host]
    if ":" in host:
        return socket.AF_INET6
    return socket.AF_INET if host.replace(".", "").isdigit() else None


def _open_all(addresses: list[_SocketAddress], port: int, reuse_port: bool) -> list[socket.socket]:
    opened: list[socket.socket] = []
    missing: OSError | None = None
    try:
        for address in addresses:
            try:
                opened.append(_open(address, port, reuse_port))
            except OSError as error:
                if error.errno not in ADDRESS_UNAVAILABLE_ERRNOS:
                    raise
                missing = error
            else:
                port = opened[0].getsockname()[1]
    except OSError:
        for listener in opened:
            listener.close()
        raise
    if missing is not None and not opened:
        if addresses[0].dual:  # a kernel without IPv6
            return [_open(_SocketAddress(socket.AF_INET, ("0.0.0.0", port)), port, reuse_port)]  # noqa: S104
        raise missing
    return opened


def _open(address: _SocketAddress, port: int, reuse_port: bool) -> socket.socket:
    opened = socket.socket(address.family, socket.SOCK_STREAM)
    try:
        opened.setblocking(False)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port:
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if address.family == socket.AF_INET6:
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not address.dual)
        host, _, *scope = address.address
        opened.bind((host, port, *scope))
        opened.listen(LISTEN_BACKLOG)
    except OSError:
        opened.close()
        raise
    return opened


def unmap_ipv4(host: str) -> str:
    """Return the IPv4 form of an IPv4-mapped IPv6 address; other addresses are unchanged."""
    return host.removeprefix("::ffff:")


def describe_socket_error(error: OSError | ValueError) -> str:
    """Describe an error from resolving, binding or connecting to an address."""
    if isinstance(error, socket.gaierror):
        return "unknown host"
    if isinstance(error, OSError) and error.errno:
        # asyncio's own text repeats the address in another notation
        return os.strerror(error.errno)
    return str(error)


PEER_URLS_SETTING: Final = "listen-peer-urls"


class ListenAddress(NamedTuple):
    """A host and port on which the server will listen, and the setting that configures them."""

    host: str
    port: int
    setting: str
    uses_tls: bool = False


async def require_addresses_free(addresses: Sequence[ListenAddress], *, reuse_port: bool = False) -> None:
    """Check that all ``addresses`` can be bound at the same time, by listening on them briefly.

    ``reuse_port`` sets ``SO_REUSEPORT``, which allows a shared port. Raises StartRefused with the
    first unavailable address and its setting, or with two addresses that exclude each other.
    Logs a warning if ``reuse_port`` lets two addresses of different kinds share their connections.
    """
    sockets: list[socket.socket] = []
    owners: list[ListenAddress] = []  # of each socket
    try:
        for address in addresses:
            host, port, setting, _ = address
            all_addresses = [(one.host, one.port) for one in addresses if one.setting == setting]
            try:
                sockets += await listen_at(host, port, all_addresses=all_addresses, reuse_port=reuse_port)
            except (OSError, ValueError) as error:
                reason = explain_listen_error(address, error)
                if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
                    own = await _find_collision(address, all_addresses, zip(owners, sockets, strict=True))
                    reason = reason if own is None else _explain_collision(address, own)
                raise StartRefused(reason=f"cannot listen on {host}:{port}: {reason}") from None
            owners += [address] * (len(sockets) - len(owners))
        first_owners: dict[object, ListenAddress] = {}
        for owner, listener in zip(owners, sockets, strict=True):
            first = first_owners.setdefault(listener.getsockname(), owner)
            if (first.setting, first.uses_tls) != (owner.setting, owner.uses_tls):
                reason = f"{owner.host}:{owner.port}: {_explain_collision(owner, first)}"
                log.warning("connections will reach the wrong listener at random", extra={"reason": reason})
    finally:
        for one in sockets:
            one.close()


async def _find_collision(
    address: ListenAddress,
    all_addresses: Collection[tuple[str, int]],
    opened: Iterable[tuple[ListenAddress, socket.socket]],
) -> ListenAddress | None:
    """Close the ``opened`` sockets one by one, and return the address whose socket was in the way, if any.

    The kernel decides, because host names and wildcards can overlap in many ways.
    """
    for owner, listener in opened:
        listener.close()
        with suppress(OSError):  # the address is still in use
            for probe in await listen_at(address.host, address.port, all_addresses=all_addresses):
                probe.close()
            return owner
    return None


def _explain_collision(address: ListenAddress, other: ListenAddress) -> str:
    return (
        f"this URL of --{address.setting} overlaps with {other.host}:{other.port} of --{other.setting}; "
        "give each URL its own port, also for http:// and https://"
    )


def require_socket_path_usable(path: str, setting: str) -> None:
    """Raise StartRefused unless a Unix socket can be bound at ``path``. An existing socket is not touched."""
    try:
        if not (os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode)):
            with socket.socket(socket.AF_UNIX) as probe:
                probe.bind(path)
            os.unlink(path)
        elif not os.access(os.path.dirname(path) or ".", os.W_OK):
            raise PermissionError(errno.EACCES, "the socket cannot be replaced")
    except OSError as error:
        raise StartRefused(
            reason=f"cannot listen for clients on {path}: {describe_socket_error(error)}; choose another --{setting}"
        ) from None


def explain_listen_error(address: ListenAddress, error: OSError | ValueError) -> str:
    """Return why the server cannot listen on an address, and what the operator can do."""
    if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        own = " or, if the address comes from --initial-cluster, --name" if address.setting == PEER_URLS_SETTING else ""
        return f"this machine has no such address; correct --{address.setting}{own}"
    in_use = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
    other = "stop the process that uses the port (this server may already be running), or " if in_use else ""
    return f"{describe_socket_error(error)}; {other}choose another --{address.setting}"
