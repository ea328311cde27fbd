"""Bookkeeping for client connections: limits, eviction, response memory and close reasons."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum
from operator import itemgetter
from typing import Any, Protocol

from dqlite_py.http.h2.frames import ErrorCode
from dqlite_py.http.tenants import ByTenant, TenantTurns
from dqlite_py.http.turns import Turns
from dqlite_py.loop.askers import Client
from dqlite_py.records import dataclass


class Ending(Enum):
    """The reason why the server closed a connection that violated no protocol rule.

    The lower-case name is a metric label, and the value is the debug text of the GOAWAY frame.
    """

    SLOW_WRITER = "the rest of a frame did not come"
    SLOW_READER = "nothing of what was sent is read"
    NO_SIGN_OF_LIFE = "no answer to a ping"
    LEAVING = "the server stops"
    TOO_MANY = "too many connections"
    TOO_MANY_OF_ADDRESS = "too many connections from one address"
    MADE_ROOM = "idle for longer than all others from its address, which are many"
    TENANT_EVICTED = "too many connections, and this user or database has the most"


class ServedConnection(Protocol):
    """A client connection in any phase, as the listener and the registry see it."""

    @property
    def asked(self) -> bool:
        """Whether the client has made at least one request."""

    @property
    def idle_since_s(self) -> float | None:
        """The loop time since which the connection has been idle; None during a request."""

    def leave(self) -> None:
        """Finish the requests in progress, then close the connection."""

    def abort(self, ending: Ending) -> None:
        """Close the connection immediately."""

    def tick(self, now_s: float) -> None:
        """Close the connection if the client has exceeded a timeout. Called about once a second."""


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """Limits on the number of client connections and on the memory of their unsent responses.

    At the per-address limit, a new connection replaces the oldest one that has never made a
    request, or else the one that has been idle longest. So a client that holds unused connections
    cannot lock out other clients behind the same address. At either connection limit, the tenant
    with the most connections loses one before any other client is rejected.
    """

    connections: int = 10_000
    connections_of_address: int = 5_000  # kube-apiserver opens one per resource type
    unsent_bytes: int = 256 * 1024 * 1024  # total of responses that wait for flow control
    untaken_bytes: int = 64 * 1024 * 1024  # the unary part of that; see ``ResponseBackpressure``
    # The tenants' part of the unsent bytes. Their largest connection is not counted, so that one
    # huge row can be sent.
    tenants_unsent_bytes: int = 32 * 1024 * 1024


class _OfAddress:
    """The connections from one client address."""

    __slots__ = ("known", "quiet", "tenants")

    def __init__(self) -> None:
        # ``unused`` connections had made no request when last checked. Oldest first.
        self.quiet: dict[ServedConnection, None] = {}
        self.known: dict[ServedConnection, None] = {}
        self.tenants: ByTenant[ServedConnection] = ByTenant()

    def __len__(self) -> int:
        return len(self.quiet) + len(self.known)

    def forget(self, connection: ServedConnection) -> None:
        if connection in self.quiet:
            del self.quiet[connection]
        else:
            del self.known[connection]

    def count_quiet(self) -> int:
        """Return the number of unused connections, which may be an overestimate.

        Only the oldest entries are checked, and each moves to ``used`` once, so a flood of
        connections causes no linear search.
        """
        while self.quiet and (oldest := next(iter(self.quiet))).asked:
            del self.quiet[oldest]
            self.known[oldest] = None
        return len(self.quiet)

    def longest_idle(self) -> ServedConnection | None:
        """Return the best connection to evict, or None if all have a request in progress."""
        if self.count_quiet():
            return next(iter(self.quiet))
        idle = [(since_s, one) for one in self.known if (since_s := one.idle_since_s) is not None]
        return min(idle, key=itemgetter(0))[1] if idle else None


class Untaken:
    """Pauses the reads of clients that are slow to receive their unary responses.

    All clients share ``max_bytes`` of queued responses. No client is paused below that total,
    because one stalled response must not delay the others on its connection, which may belong to a
    proxy with many users. Above the total, each client with more than an equal share is paused. It
    resumes when its backlog falls to half of its share, or the total to half of ``max_bytes``.
    """

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._of_client: dict[Client, int] = {}
        self._behind: dict[Client, None] = {}
        self._sum_bytes = 0
        self.held_back = 0  # how often a client was paused

    def note(self, client: Client, size_bytes: int) -> None:
        """Record the size of a client's queued unary responses; pass 0 when it disconnects."""
        known = self._of_client
        before_bytes = known.pop(client, 0)
        if size_bytes:
            known[client] = size_bytes
        elif not before_bytes:
            return
        self._sum_bytes += size_bytes - before_bytes
        share_bytes = self._most_bytes // max(1, len(known))
        if client in self._behind:
            if size_bytes <= share_bytes // 2:
                del self._behind[client]
                client.caught_up()
        elif size_bytes > share_bytes and self._sum_bytes > self._most_bytes:
            self._behind[client] = None
            client.behind = True
            self.held_back += 1
        if self._behind and self._sum_bytes <= self._most_bytes // 2:
            behind, self._behind = self._behind, {}
            for one in behind:
                one.caught_up()


class Connections:
    """Tracks the open client connections and enforces ``ConnectionLimits``.

    ``count`` receives a short reason whenever the server closes a connection or drops a request.
    """

    def __init__(self, limits: ConnectionLimits, count: Callable[[str], None]) -> None:
        self._limits = limits
        self._count = count
        self._open: dict[ServedConnection, str | None] = {}  # client address; None once evicted
        self._of_address: dict[str, _OfAddress] = {}
        self._unsent: dict[ServedConnection, int] = {}
        self._unsent_bytes = 0
        self._tenant_of: dict[ServedConnection, str] = {}
        self._tenants: ByTenant[ServedConnection] = ByTenant()
        self._tenants_unsent: ByTenant[ServedConnection] = ByTenant()
        self.untaken = Untaken(limits.untaken_bytes)
        self._tenants_untaken = Untaken(limits.tenants_unsent_bytes // 2)
        self.tenant_turns = TenantTurns()
        self.received_bytes = 0  # this and the next: HTTP/2 totals since the start
        self.sent_bytes = 0
        self.turns = Turns()
        self._empty = asyncio.Event()
        self._empty.set()

    def __len__(self) -> int:
        return len(self._open)

    def admit(self, connection: ServedConnection, address: str) -> Ending | None:
        """Register a new connection and return None, or return the reason for rejecting it."""
        if len(self._open) >= self._limits.connections:
            if not self._tenants.total:
                return Ending.TOO_MANY
            self._evict_one(self._tenants.largest())
        of_address = self._of_address.get(address)
        if of_address is None:
            of_address = self._of_address[address] = _OfAddress()
        if len(of_address) >= self._limits.connections_of_address and not self._free(of_address):
            return Ending.TOO_MANY_OF_ADDRESS
        self._open[connection] = address
        self._of_address.setdefault(address, of_address).quiet[connection] = None
        self._empty.clear()
        return None

    def _free(self, of_address: _OfAddress) -> bool:
        """Close one connection of an address; return False if all of them are in use."""
        of_tenant = of_address.tenants.largest()
        if len(of_tenant) > of_address.count_quiet():
            self._evict_one(of_tenant)
            return True
        longest_idle = of_address.longest_idle()
        if longest_idle is None:
            return False
        self._uncount(longest_idle)
        longest_idle.abort(Ending.MADE_ROOM)
        return True

    def _evict_one(self, of_tenant: dict[ServedConnection, int]) -> None:
        """Close a tenant's oldest idle connection, or else its oldest one."""
        idle = (one for one in of_tenant if one.idle_since_s is not None)
        victim = next(idle, None) or next(iter(of_tenant))
        self._uncount(victim)
        victim.abort(Ending.TENANT_EVICTED)

    def assign(self, connection: ServedConnection, client: Client, tenant: str) -> None:
        """Attribute an open connection to a tenant from now on."""
        address = self._open.get(connection)
        if address is None:
            return
        unsent_bytes = self._unsent.get(connection, 0)
        self._set_unsent(connection, 0)
        if (before := self._tenant_of.get(connection)) is not None:
            self._tenants.set(before, connection, 0)
            self._of_address[address].tenants.set(before, connection, 0)
        self._tenant_of[connection] = tenant
        self._set_unsent(connection, unsent_bytes)
        self._tenants.set(tenant, connection, 1)
        self._of_address[address].tenants.set(tenant, connection, 1)
        self.untaken.note(client, 0)
        self._of_address[address].forget(connection)
        self._of_address[address].known[connection] = None

    def replace(self, old: ServedConnection, new: ServedConnection) -> None:
        """Transfer the slot of ``old`` to ``new``, the next protocol on the same socket."""
        address = self._open.pop(old)
        self._open[new] = address
        if address is not None:
            of_address = self._of_address[address]
            of_address.forget(old)
            of_address.quiet[new] = None

    def remove(self, connection: ServedConnection) -> None:
        """Unregister a closed connection."""
        self._set_unsent(connection, 0)
        self._uncount(connection)
        self._tenant_of.pop(connection, None)
        self._open.pop(connection, None)
        if not self._open:
            self._empty.set()

    def _uncount(self, connection: ServedConnection) -> None:
        """Stop counting a connection for its address and tenant.

        It stays in ``_open`` until it closes.
        """
        address = self._open.get(connection)
        if address is not None:
            self._open[connection] = None
            of_address = self._of_address[address]
            of_address.forget(connection)
            if (tenant := self._tenant_of.get(connection)) is not None:
                self._tenants.set(tenant, connection, 0)
                of_address.tenants.set(tenant, connection, 0)
            if not len(of_address):
                del self._of_address[address]

    def holds(
        self, connection: ServedConnection, unsent_bytes: int, client: Client, untaken_bytes: int
    ) -> None:
        """Record a connection's unsent response bytes, and enforce the limits on them.

        ``unary_backlog_bytes`` is the part that belongs to unary responses. A client that never
        opens its window forces the server to hold every response, so its reads may be paused; see
        ``ResponseBackpressure``. If the total still exceeds the limit, the connection with the most
        unsent bytes is closed. Tenants have smaller limits of their own.
        """
        self._set_unsent(connection, unsent_bytes)
        if self._unsent_bytes > self._limits.unsent_bytes:
            self._end_largest(self._unsent)
        elif client.tenant is not None and self._tenants_hold_too_much():
            self._end_largest(self._tenants_unsent.largest())
        self.note_untaken(client, untaken_bytes)

    def note_untaken(self, client: Client, size_bytes: int) -> None:
        """Record the size of a client's queued unary responses, and pause or resume its reads."""
        (self.untaken if client.tenant is None else self._tenants_untaken).note(client, size_bytes)

    @property
    def held_back(self) -> int:
        """How often a client's reads were paused because it was slow to receive its responses."""
        return self.untaken.held_back + self._tenants_untaken.held_back

    def _set_unsent(self, connection: ServedConnection, size_bytes: int) -> None:
        self._unsent_bytes += size_bytes - self._unsent.pop(connection, 0)
        if size_bytes:
            self._unsent[connection] = size_bytes
        if (tenant := self._tenant_of.get(connection)) is not None:
            self._tenants_unsent.set(tenant, connection, size_bytes)

    def _tenants_hold_too_much(self) -> bool:
        excess_bytes = self._tenants_unsent.total - self._limits.tenants_unsent_bytes
        return excess_bytes > 0 and excess_bytes > max(self._tenants_unsent.largest().values())

    def _end_largest(self, unsent: dict[ServedConnection, int]) -> None:
        worst = max(unsent, key=unsent.__getitem__)
        self._set_unsent(worst, 0)
        worst.abort(Ending.SLOW_READER)

    @property
    def unsent_bytes(self) -> int:
        """The total size of the responses that wait for clients to receive them."""
        return self._unsent_bytes

    async def emptied(self) -> None:
        """Wait until no connection is open."""
        await self._empty.wait()

    def ended(self, ending: Ending) -> None:
        """Count a connection that the server closed, unless the reason is a shutdown."""
        if ending is not Ending.LEAVING:
            self._count(ending.name.lower())

    def broken(self, code: ErrorCode) -> None:
        """Count a connection that was closed because the client violated the HTTP/2 protocol."""
        self._count(code.name.lower())

    def cut(self, reason: str) -> None:
        """Count a request that the server dropped, such as one whose body arrived too slowly."""
        self._count(reason)

    def all(self) -> list[ServedConnection]:
        """Return the open connections."""
        return list(self._open)


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return a client's IP address, or ``unix`` for a client of a Unix socket."""
    peer = transport.get_extra_info("peername")
    # An IPv6 socket reports IPv4 clients as mapped addresses.
    return str(peer[0]).removeprefix("::ffff:") if isinstance(peer, tuple) else "unix"


def register_with_tls(protocol: object, transport: asyncio.BaseTransport) -> None:
    """Register the transport with its TLS object, which closes it if the client's CA is removed."""
    register = getattr(transport.get_extra_info("ssl_object"), "register_transport", None)
    if register is not None:
        register(protocol, transport)


def common_name(certificate: dict[str, Any] | None) -> str | None:
    """Return the subject's common name from a certificate in the format of ``getpeercert``.

    If there are several, the last one is returned: Go's parser keeps that one, and etcd authorizes
    by it.
    """
    found: str | None = None
    for relative in (certificate or {}).get("subject", ()):
        for name, value in relative:
            if name == "commonName":
                found = str(value)
    return found
