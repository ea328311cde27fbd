"""Bookkeeping for client connections: limits, eviction, response memory and close reasons."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import Enum
from operator import itemgetter
from typing import Any, Protocol, cast

from dqlite_py.lib.http.scheduler import FairScheduler
from dqlite_py.lib.http.tenants import TenantLoopShare, UsageByTenant
from dqlite_py.lib.loop.client_context import ClientState


class CloseReason(Enum):
    """The reason why the server closed a connection that violated no protocol rule.

    The lower-case name is a metric label, and the value is the debug text of the GOAWAY frame.
    """

    SLOW_WRITER = "timed out waiting for the rest of a frame"
    SLOW_READER = "the client is not reading its responses"
    NO_SIGN_OF_LIFE = "keepalive ping timed out"
    LEAVING = "the server is shutting down"
    TOO_MANY = "too many connections"
    TOO_MANY_OF_ADDRESS = "too many connections from one address"
    MADE_ROOM = "too many connections from one address, and this one was idle the longest"
    TENANT_EVICTED = "too many connections, and this user or database has the most"


class ServedConnection(Protocol):
    """The interface with which the server manages a client connection, from handshake to close."""

    @property
    def has_made_request(self) -> bool:
        """Whether the client has made at least one request."""

    @property
    def idle_since_s(self) -> float | None:
        """The event loop time at which the connection became idle; None during a request."""

    def close_gracefully(self) -> None:
        """Finish the requests in progress, then close the connection."""

    def abort(self, reason: CloseReason) -> None:
        """Close the connection immediately."""

    def check_timeouts(self, now_s: float) -> None:
        """Close the connection if the client has exceeded a timeout. Called about once a second."""


class SendingConnection(ServedConnection, Protocol):
    """A connection that queues response data. Only these report unsent bytes."""

    def queued_chunks(self) -> Iterable[bytes]:
        """Return the response data that waits for flow control. Streams may share a chunk."""


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """Limits on the number of client connections and on the memory of their unsent responses.

    When an IP address is at its limit, a new connection from it replaces an existing one. The
    server closes the oldest connection that has never made a request, or else the one that has been
    idle longest. A client that holds unused connections thus cannot lock out other clients behind
    the same address.

    Tenants (SQL users or databases) have a lower priority than other clients. At the total or the
    per-address limit, the server closes a tenant's connection rather than reject a new client. It
    chooses the tenant with the most connections.
    """

    max_connections: int = 10_000
    max_connections_per_address: int = 5_000  # kube-apiserver opens one per resource type
    max_unsent_bytes: int = 256 * 1024 * 1024  # total of responses that wait for flow control
    # The unary responses' part of the unsent bytes; see ``ResponseBackpressure``.
    max_unary_backlog_bytes: int = 64 * 1024 * 1024
    # The tenants' part of the unsent bytes. Their largest connection is not counted, so that one
    # huge row can be sent.
    max_tenant_unsent_bytes: int = 32 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class ConnectionOrigin:
    """The details of a TLS connection that a proxy in front of the server needs."""

    source_port: int
    on_closed: Callable[[], None] | None


class _AddressConnections:
    """The connections from one client address."""

    __slots__ = ("tenants", "unused", "used")

    def __init__(self) -> None:
        # ``unused`` connections had made no request when last checked. Oldest first.
        self.unused: dict[ServedConnection, None] = {}
        self.used: dict[ServedConnection, None] = {}
        self.tenants: UsageByTenant[ServedConnection] = UsageByTenant()

    def __len__(self) -> int:
        return len(self.unused) + len(self.used)

    def remove(self, connection: ServedConnection) -> None:
        if connection in self.unused:
            del self.unused[connection]
        else:
            del self.used[connection]

    def count_unused(self) -> int:
        """Return how many connections from this client address have never made a request.

        The result may be too high. To avoid a linear search during a flood, the check starts at the
        oldest entry of ``unused`` and stops at the first one that is still unused. The entries
        before that one move to ``used``.
        """
        while self.unused and (oldest := next(iter(self.unused))).has_made_request:
            del self.unused[oldest]
            self.used[oldest] = None
        return len(self.unused)

    def longest_idle(self) -> ServedConnection | None:
        """Choose which connection to close when this client address is at its connection limit.

        Returns the oldest connection that has never made a request, or else the one that has been
        idle longest. Returns None if all are busy.
        """
        if self.count_unused():
            return next(iter(self.unused))
        idle = [(since_s, one) for one in self.used if (since_s := one.idle_since_s) is not None]
        return min(idle, key=itemgetter(0))[1] if idle else None


class ResponseBackpressure:
    """Delays the database reads of clients that are slow to receive their unary gRPC responses.

    All clients together may have ``max_bytes`` of queued responses. No client is paused below that
    total, because a connection may belong to a proxy with many users, and one stalled response must
    not delay the others. Above the total, each client that has queued more than an equal share is
    paused. A client resumes when its queued bytes fall to half of its share, or when the total
    falls to half of ``max_bytes``.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes_by_client: dict[ClientState, int] = {}
        self._paused: dict[ClientState, None] = {}
        self._total_bytes = 0
        self.pause_count = 0  # how often a client was paused

    def set_queued_response_bytes(self, client: ClientState, size_bytes: int) -> None:
        """Record how many bytes of unary gRPC responses are waiting to be sent to a client.

        Depending on the amount, this pauses or resumes the client's read requests. Pass 0 when the
        client disconnects.
        """
        backlogs = self._bytes_by_client
        before_bytes = backlogs.pop(client, 0)
        if size_bytes:
            backlogs[client] = size_bytes
        elif not before_bytes:
            return
        self._total_bytes += size_bytes - before_bytes
        share_bytes = self._max_bytes // max(1, len(backlogs))
        if client in self._paused:
            if size_bytes <= share_bytes // 2:
                del self._paused[client]
                client.resume_reads()
        elif size_bytes > share_bytes and self._total_bytes > self._max_bytes:
            self._paused[client] = None
            client.reads_paused = True
            self.pause_count += 1
        if self._paused and self._total_bytes <= self._max_bytes // 2:
            paused, self._paused = self._paused, {}
            for paused_client in paused:
                paused_client.resume_reads()


class ConnectionRegistry:
    """Tracks the open client connections and enforces ``ConnectionLimits``.

    ``count`` receives a short reason whenever the server closes a connection or drops a request.
    """

    def __init__(self, limits: ConnectionLimits, count: Callable[[str], None]) -> None:
        self._limits = limits
        self.count_event = count  # counts a closed connection or a dropped request by its reason
        self._open: dict[ServedConnection, str | None] = {}  # client address; None once evicted
        self._by_address: dict[str, _AddressConnections] = {}
        self._origins: dict[ServedConnection, ConnectionOrigin] = {}
        self._unsent: dict[ServedConnection, int] = {}
        self.unsent_bytes = 0  # of the responses that wait for clients to receive them
        self._shared_unsent_bytes = 0  # at least this much of it is counted more than once
        self._clients_with_paused_streams: dict[ClientState, None] = {}
        self._tenant_of: dict[ServedConnection, str] = {}
        self._tenants: UsageByTenant[ServedConnection] = UsageByTenant()
        self._tenants_unsent: UsageByTenant[ServedConnection] = UsageByTenant()
        self.backpressure = ResponseBackpressure(limits.max_unary_backlog_bytes)
        self._tenant_backpressure = ResponseBackpressure(limits.max_tenant_unsent_bytes // 2)
        self.tenant_share = TenantLoopShare()
        self.received_bytes = 0  # this and the next: HTTP/2 totals since the start
        self.sent_bytes = 0
        self.scheduler = FairScheduler()
        self._empty = asyncio.Event()
        self._empty.set()

    def __len__(self) -> int:
        return len(self._open)

    def admit(self, connection: ServedConnection, address: str) -> CloseReason | None:
        """Register a new connection and return None, or return the reason for rejecting it."""
        if len(self._open) >= self._limits.max_connections:
            if not self._tenants.total:
                return CloseReason.TOO_MANY
            self._evict_one(self._tenants.top_tenant_usage_by_connection())
        address_connections = self._by_address.get(address)
        if address_connections is None:
            address_connections = self._by_address[address] = _AddressConnections()
        if len(address_connections) >= self._limits.max_connections_per_address and not self._evict_from_address(
            address_connections
        ):
            return CloseReason.TOO_MANY_OF_ADDRESS
        self._open[connection] = address
        self._by_address.setdefault(address, address_connections).unused[connection] = None
        self._empty.clear()
        return None

    def set_origin(self, connection: ServedConnection, origin: ConnectionOrigin) -> None:
        """Record the origin of an admitted connection."""
        self._origins[connection] = origin

    def drain(self, address: str, source_ports: Collection[int]) -> None:
        """Gracefully close the TLS connections from these ports of a client address."""
        for connection, origin in list(self._origins.items()):
            if origin.source_port in source_ports and self._open.get(connection) == address:
                connection.close_gracefully()

    def _evict_from_address(self, address_connections: _AddressConnections) -> bool:
        """Close one connection from an IP address that is at its limit; False if all are busy."""
        tenant_connections = address_connections.tenants.top_tenant_usage_by_connection()
        if len(tenant_connections) > address_connections.count_unused():
            self._evict_one(tenant_connections)
            return True
        longest_idle = address_connections.longest_idle()
        if longest_idle is None:
            return False
        self._release_slot(longest_idle)
        longest_idle.abort(CloseReason.MADE_ROOM)
        return True

    def _evict_one(self, tenant_connections: dict[ServedConnection, int]) -> None:
        """Close one connection of a tenant (an SQL user or database) to make space for a new one.

        This closes the tenant's oldest idle connection. If none is idle, it closes the tenant's
        oldest connection.
        """
        idle = (one for one in tenant_connections if one.idle_since_s is not None)
        victim = next(idle, None) or next(iter(tenant_connections))
        self._release_slot(victim)
        victim.abort(CloseReason.TENANT_EVICTED)

    def assign_tenant(self, connection: ServedConnection, client: ClientState, tenant: str) -> None:
        """Attribute an open connection and its unsent bytes to ``tenant``, an SQL user or database.

        This replaces any earlier tenant. When the server or a client address reaches its connection
        limit, the tenant with the most connections may lose one.
        """
        address = self._open.get(connection)
        if address is None:
            return
        unsent_bytes = self._unsent.get(connection, 0)
        self._set_unsent(connection, 0)
        if (before := self._tenant_of.get(connection)) is not None:
            self._tenants.set_usage(before, connection, 0)
            self._by_address[address].tenants.set_usage(before, connection, 0)
        self._tenant_of[connection] = tenant
        self._set_unsent(connection, unsent_bytes)
        self._tenants.set_usage(tenant, connection, 1)
        self._by_address[address].tenants.set_usage(tenant, connection, 1)
        self.backpressure.set_queued_response_bytes(client, 0)
        self._by_address[address].remove(connection)
        self._by_address[address].used[connection] = None

    def replace(self, old: ServedConnection, new: ServedConnection) -> None:
        """Register the protocol object ``new`` in place of ``old``, for the same socket.

        A socket changes its protocol object after the TLS handshake, and when its HTTP version is
        known.
        """
        address = self._open.pop(old)
        self._open[new] = address
        if old in self._origins:
            self._origins[new] = self._origins.pop(old)
        if address is not None:
            address_connections = self._by_address[address]
            address_connections.remove(old)
            address_connections.unused[new] = None

    def remove(self, connection: ServedConnection) -> None:
        """Unregister a closed connection."""
        self._set_unsent(connection, 0)
        self._release_slot(connection)
        self._tenant_of.pop(connection, None)
        self._open.pop(connection, None)
        if (origin := self._origins.pop(connection, None)) and origin.on_closed:
            origin.on_closed()
        if not self._open:
            self._empty.set()

    def _release_slot(self, connection: ServedConnection) -> None:
        """Stop counting a connection against the limits per IP address and per SQL user.

        The connection stays in ``_open``, and so counts against the total limit, until it closes.
        """
        address = self._open.get(connection)
        if address is not None:
            self._open[connection] = None
            address_connections = self._by_address[address]
            address_connections.remove(connection)
            if (tenant := self._tenant_of.get(connection)) is not None:
                self._tenants.set_usage(tenant, connection, 0)
                address_connections.tenants.set_usage(tenant, connection, 0)
            if not len(address_connections):
                del self._by_address[address]

    def set_unsent_bytes(
        self, connection: SendingConnection, unsent_bytes: int, client: ClientState, unary_backlog_bytes: int
    ) -> None:
        """Record a connection's unsent response bytes, and enforce the memory limits on them.

        A client that never opens its flow-control window forces the server to hold every response.
        The server first pauses the read requests of such a client, based on
        ``unary_backlog_bytes``, the unsent bytes of unary gRPC responses, and then its streams. If
        the total of all connections still exceeds the limit, the connection with the most unsent
        bytes is closed.
        Tenants (SQL clients) have smaller limits of their own.
        """
        self._set_unsent(connection, unsent_bytes)
        client.stalled_bytes = min(client.stalled_bytes, unsent_bytes)
        self._pause_or_resume_streams(client, has_unsent=unsent_bytes > client.stalled_bytes)
        if self._is_unsent_limit_exceeded():
            self._abort_largest(self._unsent)
        elif client.tenant is not None and self._tenants_hold_too_much():
            self._abort_largest(self._tenants_unsent.top_tenant_usage_by_connection())
        self.set_queued_unary_response_bytes(client, unary_backlog_bytes)

    def _pause_or_resume_streams(self, client: ClientState, *, has_unsent: bool) -> None:
        """Pause the streams of clients with unsent responses well before a connection must be closed."""
        paused, max_bytes = self._clients_with_paused_streams, self._limits.max_unsent_bytes
        if has_unsent and self.unsent_bytes > max_bytes // 4:
            client.streams_paused = True
            paused[client] = None
        elif self.unsent_bytes <= max_bytes // 8:
            while paused:
                paused.popitem()[0].resume_streams()
        elif not has_unsent:
            paused.pop(client, None)
            client.resume_streams()

    def _is_unsent_limit_exceeded(self) -> bool:
        """Return whether the unsent responses exceed the limit if each shared chunk counts once.

        The chunks are examined only if the last such count no longer rules that out.
        """
        max_bytes = self._limits.max_unsent_bytes
        if self.unsent_bytes - self._shared_unsent_bytes > max_bytes:
            chunks = [chunk for one in self._unsent for chunk in cast(SendingConnection, one).queued_chunks()]
            distinct = {id(chunk): len(chunk) for chunk in chunks}
            self._shared_unsent_bytes = sum(map(len, chunks)) - sum(distinct.values())
        return self.unsent_bytes - self._shared_unsent_bytes > max_bytes

    def set_queued_unary_response_bytes(self, client: ClientState, size_bytes: int) -> None:
        """Record the bytes of a client's queued unary responses, to apply backpressure.

        The client's read requests are paused while it has too much queued, and resumed afterwards.
        """
        (self.backpressure if client.tenant is None else self._tenant_backpressure).set_queued_response_bytes(
            client, size_bytes
        )

    @property
    def slow_client_pause_count(self) -> int:
        """How often a client's read requests were paused because it received responses slowly."""
        return self.backpressure.pause_count + self._tenant_backpressure.pause_count

    def _set_unsent(self, connection: ServedConnection, size_bytes: int) -> None:
        change_bytes = size_bytes - self._unsent.pop(connection, 0)
        self.unsent_bytes += change_bytes
        if change_bytes < 0:  # the bytes that have left may have been the shared ones
            self._shared_unsent_bytes = max(0, self._shared_unsent_bytes + change_bytes)
        if size_bytes:
            self._unsent[connection] = size_bytes
        if (tenant := self._tenant_of.get(connection)) is not None:
            self._tenants_unsent.set_usage(tenant, connection, size_bytes)

    def _tenants_hold_too_much(self) -> bool:
        excess_bytes = self._tenants_unsent.total - self._limits.max_tenant_unsent_bytes
        return excess_bytes > 0 and excess_bytes > max(self._tenants_unsent.top_tenant_usage_by_connection().values())

    def _abort_largest(self, unsent: dict[ServedConnection, int]) -> None:
        worst = max(unsent, key=unsent.__getitem__)
        self._set_unsent(worst, 0)
        worst.abort(CloseReason.SLOW_READER)

    async def wait_until_empty(self) -> None:
        """Wait until no connection is open."""
        await self._empty.wait()

    def count_close_by_server(self, reason: CloseReason) -> None:
        """Count in the metrics that the server closed a connection, except at shutdown."""
        if reason is not CloseReason.LEAVING:
            self.count_event(reason.name.lower())

    def open_connections(self) -> list[ServedConnection]:
        """Return the open connections."""
        return list(self._open)


def client_address(transport: asyncio.BaseTransport) -> str:
    """Return a client's IP address, or ``unix`` for a client of a Unix socket.

    The result is ``unknown`` if the client has already reset the connection. Its request can still be read then.
    """
    peer = transport.get_extra_info("peername")
    if peer is None:
        return "unknown"
    # An IPv6 socket reports IPv4 clients as mapped addresses.
    return str(peer[0]).removeprefix("::ffff:") if isinstance(peer, tuple) else "unix"


def close_when_ca_distrusted(protocol: object, transport: asyncio.BaseTransport) -> None:
    """Register a TLS connection, so that it is closed if the client's CA stops being trusted."""
    register = getattr(transport.get_extra_info("ssl_object"), "register_transport", None)
    if register is not None:
        register(protocol, transport)


def certificate_common_name(certificate: dict[str, Any] | None) -> str | None:
    """Return the subject's common name from a certificate in the format of ``getpeercert``.

    If there are several, the last one is returned: Go's parser keeps that one, and etcd authorizes
    by it. The result is empty for a certificate without one, and None without a certificate.
    """
    last_name = "" if certificate else None
    for relative in (certificate or {}).get("subject", ()):
        for name, value in relative:
            if name == "commonName":
                last_name = str(value)
    return last_name
