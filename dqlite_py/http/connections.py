"""The connections of a server: how many there are, of whom, what they hold, why they ended."""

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
    """Why the server ended a connection that kept all rules of the protocol."""

    SLOW_WRITER = "the rest of a frame did not come"
    SLOW_READER = "nothing of what was sent is read"
    NO_SIGN_OF_LIFE = "no answer to a ping"
    LEAVING = "the server stops"
    TOO_MANY = "too many connections"
    TOO_MANY_OF_ADDRESS = "too many connections from one address"
    MADE_ROOM = "idle for longer than all others from its address, which are many"
    TENANT_EVICTED = "too many connections, and this user or database has the most"


class ServedConnection(Protocol):
    """What the listener can do with a connection."""

    @property
    def asked(self) -> bool:
        """Whether the peer has made a request."""

    @property
    def idle_since_s(self) -> float | None:
        """Since when nothing has been under way, by the loop's clock; None: something is."""

    def leave(self) -> None:
        """Finish what is begun, then close."""

    def abort(self, ending: Ending) -> None:
        """Close at once."""

    def tick(self, now_s: float) -> None:
        """Check the peer's debts."""


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """How many connections a server keeps.

    One more from an address that has all that it may takes the place of the oldest that has never
    asked for anything, else of the one that is idle for the longest time: whoever holds
    connections open for nothing does not shut out others behind the same address. At either
    limit, the tenant with the most connections loses one before any other client is turned away.
    """

    connections: int = 10_000
    connections_of_address: int = 5_000  # an apiserver opens one for each kind of resource
    unsent_bytes: int = 256 * 1024 * 1024  # of answers whose clients open no window, in sum
    untaken_bytes: int = 64 * 1024 * 1024  # of them, whole ones: see ``Untaken``
    # Of the unsent bytes, those of tenants. The largest connection does not count, so that one
    # huge row can be sent.
    tenants_unsent_bytes: int = 32 * 1024 * 1024


class _OfAddress:
    """The connections of one address."""

    __slots__ = ("known", "quiet", "tenants")

    def __init__(self) -> None:
        # Had asked for nothing when they were last looked at, the oldest first, and the others.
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
        """Return how many there are from the oldest that has made no request on.

        Each that has asked is moved once, so a flood of connections costs no search.
        """
        while self.quiet and (oldest := next(iter(self.quiet))).asked:
            del self.quiet[oldest]
            self.known[oldest] = None
        return len(self.quiet)

    def longest_idle(self) -> ServedConnection | None:
        """Return who has the least need of its place; None if all are at work."""
        if self.count_quiet():
            return next(iter(self.quiet))
        idle = [(since_s, one) for one in self.known if (since_s := one.idle_since_s) is not None]
        return min(idle, key=itemgetter(0))[1] if idle else None


class Untaken:
    """Shares ``most_bytes`` of memory for whole answers among the clients that leave any.

    Nobody waits while there is room for all: one answer that is not taken must not keep back the
    others of its connection, which may be a proxy's with many users. Once there is none, the reads
    of each client wait that has more than an equal share, until it has taken half of that or until
    half of the room is free, whoever's answers were taken.
    """

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._of_client: dict[Client, int] = {}
        self._behind: dict[Client, None] = {}
        self._sum_bytes = 0
        self.held_back = 0  # how often clients had to take answers before they were read more

    def note(self, client: Client, size_bytes: int) -> None:
        """``client`` leaves so much untaken now; 0 when it is gone."""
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
    """The open connections, each with its address. ``count`` is told why connections end."""

    def __init__(self, limits: ConnectionLimits, count: Callable[[str], None]) -> None:
        self._limits = limits
        self._count = count
        self._open: dict[ServedConnection, str | None] = {}  # None: it counts for nobody any more
        self._of_address: dict[str, _OfAddress] = {}
        self._unsent: dict[ServedConnection, int] = {}
        self._unsent_bytes = 0
        self._tenant_of: dict[ServedConnection, str] = {}
        self._tenants: ByTenant[ServedConnection] = ByTenant()
        self._tenants_unsent: ByTenant[ServedConnection] = ByTenant()
        self.untaken = Untaken(limits.untaken_bytes)
        self._tenants_untaken = Untaken(limits.tenants_unsent_bytes // 2)
        self.tenant_turns = TenantTurns()
        self.received_bytes = 0  # over HTTP/2, as the next, since the start
        self.sent_bytes = 0
        self.turns = Turns()
        self._empty = asyncio.Event()
        self._empty.set()

    def __len__(self) -> int:
        return len(self._open)

    def admit(self, connection: ServedConnection, address: str) -> Ending | None:
        """Remember a new connection, or return why there may be no more."""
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
        """Close one connection of an address; return False if all are needed."""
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
        """Count an open connection as a tenant's from now on."""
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
        """Let ``new`` go on with what ``old`` began."""
        address = self._open.pop(old)
        self._open[new] = address
        if address is not None:
            of_address = self._of_address[address]
            of_address.forget(old)
            of_address.quiet[new] = None

    def remove(self, connection: ServedConnection) -> None:
        """Forget a closed connection."""
        self._set_unsent(connection, 0)
        self._uncount(connection)
        self._tenant_of.pop(connection, None)
        self._open.pop(connection, None)
        if not self._open:
            self._empty.set()

    def _uncount(self, connection: ServedConnection) -> None:
        """Give up a connection's place; it stays in ``_open`` until it is closed."""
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
        """Take note of what waits for a connection's windows, ``untaken_bytes`` in whole answers.

        A client that opens no window makes us hold every answer that it asks for. So its reads
        may have to wait: see ``Untaken``. When all hold too much in sum, the connection that holds
        the most is ended. Tenants have smaller limits of their own.
        """
        self._set_unsent(connection, unsent_bytes)
        if self._unsent_bytes > self._limits.unsent_bytes:
            self._end_largest(self._unsent)
        elif client.tenant is not None and self._tenants_hold_too_much():
            self._end_largest(self._tenants_unsent.largest())
        self.note_untaken(client, untaken_bytes)

    def note_untaken(self, client: Client, size_bytes: int) -> None:
        """See ``Untaken.note``."""
        (self.untaken if client.tenant is None else self._tenants_untaken).note(client, size_bytes)

    @property
    def held_back(self) -> int:
        """How often the reads of a client had to wait until it took its responses."""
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
        """What is held of answers until their clients take them."""
        return self._unsent_bytes

    async def emptied(self) -> None:
        """Wait until no connection is open."""
        await self._empty.wait()

    def ended(self, ending: Ending) -> None:
        """Count a connection that the server ended, unless it only stops itself."""
        if ending is not Ending.LEAVING:
            self._count(ending.name.lower())

    def broken(self, code: ErrorCode) -> None:
        """Count a connection that ended because its peer broke a rule."""
        self._count(code.name.lower())

    def cut(self, reason: str) -> None:
        """Count a request that was given up for its client's slowness."""
        self._count(reason)

    def all(self) -> list[ServedConnection]:
        """Return the open connections."""
        return list(self._open)


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return a client's address, ``unix`` for all at a unix socket."""
    peer = transport.get_extra_info("peername")
    # A socket of IPv6 shows clients of IPv4 in its own notation.
    return str(peer[0]).removeprefix("::ffff:") if isinstance(peer, tuple) else "unix"


def register_with_tls(protocol: object, transport: asyncio.BaseTransport) -> None:
    """Hand the transport to its TLS object, if that wants to be able to close the connection."""
    register = getattr(transport.get_extra_info("ssl_object"), "register_transport", None)
    if register is not None:
        register(protocol, transport)


def common_name(certificate: dict[str, Any] | None) -> str | None:
    """Return the subject's common name in ssl's form of a certificate; of several, the last.

    The last, because Go's reader keeps that one and etcd grants rights by it.
    """
    found: str | None = None
    for relative in (certificate or {}).get("subject", ()):
        for name, value in relative:
            if name == "commonName":
                found = str(value)
    return found
