"""The client listener: gRPC over HTTP/2 and HTTP/1.1 on one port, with or without TLS.

A new connection is first counted against the connection limits. Then it completes the TLS
handshake, if any, and its first bytes select the HTTP version.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from dqlite_py.lib.http.acceptor import Acceptor
from dqlite_py.lib.http.connections import (
    CloseReason,
    ConnectionLimits,
    ConnectionOrigin,
    ConnectionRegistry,
    ServedConnection,
    certificate_common_name,
    client_address,
    close_when_ca_distrusted,
)
from dqlite_py.lib.http.h1_limits import Http1Limits
from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2_protocol import H2Config, H2Protocol
from dqlite_py.lib.http.handshake_queue import HandshakeQueue
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import with_memory_budget

if TYPE_CHECKING:
    from dqlite_py.lib.http.h1 import Http1Protocol

LISTEN_BACKLOG = 1024
TIMEOUT_CHECK_INTERVAL_S = 1.0
CANCEL_TIMEOUT_S = 1.0  # for cancelled handlers to finish at shutdown
FINAL_FLUSH_TIMEOUT_S = 0.2  # for clients to read pending output at shutdown
TCP_KEEPALIVE_S = 30  # interval of TCP keepalive probes, as in etcd
FIRST_BYTES_TIMEOUT_S = 10.0  # for the TLS handshake, and again for the first bytes after it
# The event loop's own handshake timeout fires silently and counts stalls, so ours must fire first.
LOOP_HANDSHAKE_TIMEOUT_S = 3600.0
PROTOCOL_DETECTION_BYTES = 4  # "PRI " does not start any HTTP/1.1 request
# A longer first line is passed to the HTTP/1.1 server, which rejects it.
MAX_REQUEST_LINE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """One address to listen on: a host and port, or the ``path`` of a Unix socket.

    With ``tls``, connections are encrypted. ``sockets`` may hold sockets that are already bound to
    all addresses of the host; the server then uses them instead of opening new ones.
    """

    host: str = ""
    port: int = 0
    path: str | None = None
    tls: ssl.SSLContext | None = None
    sockets: tuple[socket.socket, ...] = ()


@dataclass(frozen=True, slots=True)
class ClientPortConfig:
    """The handlers and limits of a client port.

    ``count_event`` receives a short reason, used as a metric label, whenever the server closes a
    connection or drops a request.
    """

    h2_config: H2Config
    count_event: Callable[[str], None]
    h1_limits: Http1Limits = field(default_factory=Http1Limits)
    connection_limits: ConnectionLimits = field(default_factory=ConnectionLimits)


class ClientPort:
    """The server for client traffic: accepts connections and serves them until it is stopped."""

    def __init__(self, config: ClientPortConfig) -> None:
        self.h2_config = config.h2_config
        self.h1_limits = config.h1_limits
        self.count_event = config.count_event
        self.connections = ConnectionRegistry(config.connection_limits, config.count_event)
        self.owner = TaskOwner(lambda error: config.h2_config.on_web_error("a task", error))
        self.loop = asyncio.get_running_loop()
        self.handshakes = HandshakeQueue()
        self._servers: list[asyncio.Server | Acceptor] = []
        self._unix_socket_inodes: dict[str, int] = {}  # by path
        self._timeout_task: asyncio.Task[Any] | None = None
        self.is_stopping = False

    async def start(self, binds: Sequence[ListenerConfig]) -> list[int]:
        """Listen on every address and return the bound ports, which the kernel chooses for port 0.

        Raises OSError if an address cannot be bound; its ``filename`` names that address. No
        listener is left open in that case.
        """
        ports = []
        for bind in binds:
            try:
                servers = await self._listen(bind)
            except OSError as error:
                await self.stop(0.0)
                error.filename = bind.path or f"{bind.host}:{bind.port}"
                raise
            self._servers += servers
            ports.append(0 if bind.path else int(servers[0].sockets[0].getsockname()[1]))
        self._timeout_task = self.owner.create_task(self._check_timeouts())
        return ports

    def adopt(self, connection: socket.socket, tls: ssl.SSLContext, on_closed: Callable[[], None]) -> None:
        """Serve a new TLS connection that another process has accepted, under the usual limits.

        ``on_closed`` is called at least once when the connection has closed or was refused.
        """
        self.owner.create_task(self._serve_adopted(connection, tls, on_closed))

    async def _serve_adopted(
        self, connection: socket.socket, tls: ssl.SSLContext, on_closed: Callable[[], None]
    ) -> None:
        try:
            await self.loop.connect_accepted_socket(partial(TlsHandshakeProtocol, self, tls, on_closed), connection)
        except OSError:  # the client has already disconnected
            connection.close()
            on_closed()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give running requests ``grace_s`` to finish, then cancel the rest.

        A request has finished when its response has been sent, subject to flow control. Whatever
        clients and handlers do, this returns at most CANCEL_TIMEOUT_S plus twice
        FINAL_FLUSH_TIMEOUT_S after the grace period. Unix socket files are removed, as Go's net
        package and etcd do.
        """
        self.is_stopping = True
        for server in self._servers:
            server.close()
        self._servers.clear()
        for path, inode in self._unix_socket_inodes.items():
            _unlink(path, inode)
        self._unix_socket_inodes.clear()
        if self._timeout_task is not None:
            self._timeout_task.cancel()
        for connection in self.connections.open_connections():
            connection.close_gracefully()
        await _wait_with_timeout(grace_s, self._wait_until_drained())
        await _wait_with_timeout(CANCEL_TIMEOUT_S, self.owner.close())
        for connection in self.connections.open_connections():
            connection.abort(CloseReason.LEAVING)
        if not await _wait_with_timeout(FINAL_FLUSH_TIMEOUT_S, self.connections.wait_until_empty()):
            for connection in self.connections.open_connections():
                connection.abort(CloseReason.LEAVING)  # the client does not read its pending output
            await _wait_with_timeout(FINAL_FLUSH_TIMEOUT_S, self.connections.wait_until_empty())

    async def _wait_until_drained(self) -> None:
        """Wait until all handlers have finished and all responses have been sent.

        A draining connection closes only after its last response, which flow control can delay
        beyond the end of the handler's task.
        """
        await self.owner.wait_until_idle()
        await self.connections.wait_until_empty()

    async def _listen(self, bind: ListenerConfig) -> list[asyncio.Server | Acceptor]:
        """Start accepting connections on one configured address, and return the listeners.

        A TLS address also accepts plain TCP first, so that the connection limits apply before a
        handshake costs CPU time.
        """

        def make_protocol() -> ProtocolDetector | TlsHandshakeProtocol:
            return ProtocolDetector(self) if bind.tls is None else TlsHandshakeProtocol(self, bind.tls)

        if bind.path is not None:
            server = await self.loop.create_unix_server(make_protocol, bind.path, backlog=LISTEN_BACKLOG)
            self._unix_socket_inodes[bind.path] = os.stat(bind.path).st_ino
            return [server]
        servers: list[asyncio.Server | Acceptor]
        if bind.sockets:
            for listener in bind.sockets:
                listener.listen(LISTEN_BACKLOG)
            servers = [Acceptor(listener, make_protocol, self.owner, self.count_event) for listener in bind.sockets]
        else:
            servers = [await self.loop.create_server(make_protocol, bind.host, bind.port, backlog=LISTEN_BACKLOG)]
        for listening in servers:
            enable_tcp_keepalive(listening)
        return servers

    async def _check_timeouts(self) -> None:
        while True:
            began_s = self.loop.time()
            await asyncio.sleep(TIMEOUT_CHECK_INTERVAL_S - began_s % TIMEOUT_CHECK_INTERVAL_S)
            if self.loop.time() - began_s > 2 * TIMEOUT_CHECK_INTERVAL_S:
                # The event loop has stalled, so the clients' input may be waiting in the sockets.
                await asyncio.sleep(TIMEOUT_CHECK_INTERVAL_S)
            now_s = self.loop.time()
            for connection in self.connections.open_connections():
                connection.check_timeouts(now_s)


async def _wait_with_timeout(limit_s: float, work: Coroutine[Any, Any, None]) -> bool:
    """Wait up to ``limit_s`` for ``work``; return whether it finished."""
    try:
        async with asyncio.timeout(limit_s):
            await work
    except TimeoutError:
        return False
    return True


async def _wait_until_readable(connection: socket.socket) -> None:
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(connection.fileno())


def _unlink(path: str, inode: int) -> None:
    """Remove a Unix socket file, unless another socket has replaced it."""
    with suppress(FileNotFoundError):
        if os.stat(path).st_ino == inode:
            os.unlink(path)


def enable_tcp_keepalive(server: asyncio.Server | Acceptor) -> None:
    """Enable TCP keepalive on listening sockets, to close the connections of vanished clients.

    HTTP/1.1 has no pings, so a client that vanishes during a quiet watch would otherwise keep its
    connection forever. On Linux, accepted sockets inherit the options. Unix sockets do not need
    them.
    """
    for listener in server.sockets:
        if listener.family in (socket.AF_INET, socket.AF_INET6):
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_KEEPALIVE_S)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TCP_KEEPALIVE_S)


class DetectedProtocol(Enum):
    """The HTTP version that the first bytes of a connection indicate."""

    UNDECIDED = 0
    HTTP_1 = 1
    HTTP_2 = 2
    NOT_HTTP = 3  # no error response is possible


def detect_protocol(first: bytes) -> DetectedProtocol:
    """Return the HTTP version that the first bytes of a connection indicate.

    Bytes that start like the HTTP/2 preface count as HTTP/2, even if the rest is invalid. A first
    line without an HTTP version is not HTTP, and the connection is closed without a response. RFC
    9113 section 3.4 requires that for an invalid preface, and etcd does the same.
    """
    prefix = first[: len(frames.PREFACE)]
    if frames.PREFACE.startswith(prefix):
        return DetectedProtocol.HTTP_2 if len(prefix) >= PROTOCOL_DETECTION_BYTES else DetectedProtocol.UNDECIDED
    if prefix.startswith(frames.PREFACE[:PROTOCOL_DETECTION_BYTES]):
        return DetectedProtocol.HTTP_2
    line, end, _ = first.lstrip(b"\r\n")[:MAX_REQUEST_LINE_BYTES].partition(b"\n")
    if line and not 0x21 <= line[0] <= 0x7E:
        return DetectedProtocol.NOT_HTTP
    if end:
        return DetectedProtocol.HTTP_1 if b" HTTP/" in line else DetectedProtocol.NOT_HTTP
    return DetectedProtocol.HTTP_1 if len(first) >= MAX_REQUEST_LINE_BYTES else DetectedProtocol.UNDECIDED


def _alpn_protocol(transport: asyncio.Transport) -> DetectedProtocol | None:
    """Return the protocol negotiated by ALPN, if any. It takes precedence over the first bytes."""
    tls = transport.get_extra_info("ssl_object")
    agreed = tls.selected_alpn_protocol() if tls is not None else None
    if agreed is None:
        return None
    return DetectedProtocol.HTTP_2 if agreed == "h2" else DetectedProtocol.HTTP_1


class TlsHandshakeProtocol(asyncio.Protocol):
    """An accepted connection during its TLS handshake.

    It already counts against the connection limits.

    uvloop starts reading as soon as ``connection_made`` returns, even if reading was paused, so
    ``start_tls`` would miss the ClientHello. This class therefore takes the socket away from its
    original transport and attaches the socket to a new TLS transport.
    """

    has_made_request = False

    def __init__(self, port: ClientPort, tls: ssl.SSLContext, on_closed: Callable[[], None] | None = None) -> None:
        self._port = port
        self._tls = tls
        self._on_closed = on_closed
        self.idle_since_s = port.loop.time()
        self._task: asyncio.Task[None] | None = None
        self._accepted: socket.socket | None = None
        self._is_queued = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the TLS handshake, or close the connection if a connection limit is reached."""
        plain = cast(asyncio.Transport, transport)
        if _admit(self._port, self, plain):
            peer = plain.get_extra_info("peername")
            source_port = peer[1] if isinstance(peer, tuple) else 0
            self._port.connections.set_origin(self, ConnectionOrigin(source_port, self._on_closed))
            descriptor = plain.get_extra_info("socket").fileno()
            self._accepted = socket.socket(fileno=os.dup(descriptor))
            self._task = self._port.owner.create_task(self._start_tls(self._accepted, client_address(plain)))
            plain.abort()
            self._task.add_done_callback(self._on_task_done)
        elif self._on_closed is not None:
            self._on_closed()

    def close_gracefully(self) -> None:
        """Cancel the handshake; no request can be in progress yet."""
        if self._task is not None:
            self._task.cancel()

    def abort(self, reason: CloseReason) -> None:
        """Cancel the TLS handshake, and count ``reason`` in the metrics of closed connections."""
        self._port.connections.count_close_by_server(reason)
        self.close_gracefully()

    def check_timeouts(self, now_s: float) -> None:
        """Close the connection if its handshake has taken too long, not counting its time in the queue."""
        if not self._is_queued and now_s - self.idle_since_s > FIRST_BYTES_TIMEOUT_S:
            self.abort(CloseReason.SLOW_WRITER)

    async def _start_tls(self, accepted: socket.socket, address: str) -> None:
        # Clients that connect first and then all send their ClientHello must not bypass the queue.
        await _wait_until_readable(accepted)
        self._is_queued, queued_at_s = True, self._port.loop.time()
        await self._port.handshakes.wait(address)
        self._is_queued = False
        self.idle_since_s += self._port.loop.time() - queued_at_s
        with suppress(OSError):  # the TLS context logs why a handshake failed
            await self._port.loop.connect_accepted_socket(
                lambda: ProtocolDetector(self._port, self),
                accepted,
                ssl=self._tls,
                ssl_handshake_timeout=LOOP_HANDSHAKE_TIMEOUT_S,
            )
            self._accepted = None

    def _on_task_done(self, _task: asyncio.Task[None]) -> None:
        """Close and unregister the socket if the handshake failed or never started."""
        if self._accepted is not None:
            self._accepted.close()
            self._port.connections.remove(self)


class ProtocolDetector(asyncio.Protocol):
    """Detects a connection's HTTP version from its first bytes, and starts the matching server.

    On a TLS port, ``handshake`` is the asyncio protocol object that ran the TLS handshake. The
    detector takes its place in the registry of open connections.
    """

    has_made_request = False

    def __init__(self, port: ClientPort, handshake: TlsHandshakeProtocol | None = None) -> None:
        self._port = port
        self._handshake = handshake
        self._first_bytes = b""
        self.idle_since_s = port.loop.time()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or close it if a connection limit is reached."""
        # uvloop's transports implement the interface without inheriting from it.
        self._transport = cast(asyncio.Transport, transport)
        if self._handshake is None:
            _admit(self._port, self, self._transport)
        else:
            self._port.connections.replace(self._handshake, self)

    def data_received(self, data: bytes) -> None:
        """Buffer the first bytes, and hand the connection over once they identify the protocol."""
        self._first_bytes += data
        transport = self._transport
        assert transport is not None
        detected = _alpn_protocol(transport) or detect_protocol(self._first_bytes)
        if detected is DetectedProtocol.NOT_HTTP:
            self._port.count_event("not_http")
            transport.close()
        elif detected is not DetectedProtocol.UNDECIDED:
            self._hand_over(transport, speaks_h2=detected is DetectedProtocol.HTTP_2)

    def connection_lost(self, error: Exception | None) -> None:
        """Unregister the connection."""
        self._port.connections.remove(self)

    def close_gracefully(self) -> None:
        """Close the connection; no request can be in progress yet."""
        if self._transport is not None:
            self._transport.close()

    def abort(self, reason: CloseReason) -> None:
        """Close the connection immediately, and count ``reason`` in the metrics."""
        self._port.connections.count_close_by_server(reason)
        if self._transport is not None:
            self._transport.abort()

    def check_timeouts(self, now_s: float) -> None:
        """Close the connection if the client has not identified its protocol in time."""
        if now_s - self.idle_since_s > FIRST_BYTES_TIMEOUT_S:
            self.abort(CloseReason.SLOW_WRITER)

    def _hand_over(self, transport: asyncio.Transport, *, speaks_h2: bool) -> None:
        served: H2Protocol | _Http1Adapter
        if speaks_h2:
            served = self._make_h2_protocol(transport)
            protocol: asyncio.Protocol = served
        else:
            served = _Http1Adapter(self._port, transport.get_extra_info("sslcontext") is not None)
            protocol = served.protocol
        self._port.connections.replace(self, served)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if speaks_h2:
            close_when_ca_distrusted(protocol, transport)
        first, self._first_bytes = self._first_bytes, b""
        protocol.data_received(first)

    def _make_h2_protocol(self, transport: asyncio.Transport) -> H2Protocol:
        port = self._port
        return H2Protocol(
            port.h2_config,
            port.connections,
            port.owner,
            secure=transport.get_extra_info("sslcontext") is not None,
            certificate_name=certificate_common_name(transport.get_extra_info("peercert")),
            address=client_address(transport),
        )


class _Http1Adapter:
    """Wraps an HTTP/1.1 connection so that the server can manage it like any other connection.

    The adapter implements ``ServedConnection``, the interface for closing connections and checking
    timeouts. It also receives the connection's events, to update the metrics and the registry of
    open connections.
    """

    def __init__(self, port: ClientPort, secure: bool) -> None:
        from dqlite_py.lib.http.h1 import Http1Protocol  # most servers never see HTTP/1.1

        self._port = port
        self._is_closing = False
        config = port.h2_config
        web = with_memory_budget(config.web_handler, config.grpc.budget)
        self.protocol = Http1Protocol(web, port.h1_limits, port.owner, config.on_web_error, secure, self)
        self.protocol.tenant_share = port.connections.tenant_share
        self.protocol.budget = config.grpc.budget
        self.protocol.tenant_paths = config.tenant_paths
        client = self.protocol.client
        client.hold_memory = config.grpc.budget.hold
        client.on_tenant = partial(port.connections.assign_tenant, self, client)

    @property
    def has_made_request(self) -> bool:
        """Whether the client has made a request."""
        return self.protocol.has_made_request

    @property
    def idle_since_s(self) -> float | None:
        """The event loop time at which the connection became idle; None during a request."""
        return self.protocol.idle_since_s

    def on_client_dropped(self, reason: str) -> None:
        """Count in the metrics that the server disconnected a client for ``reason``."""
        self._port.count_event(reason.replace(" ", "_"))

    def on_closed(self, protocol: Http1Protocol) -> None:
        """Unregister the connection."""
        self._port.connections.remove(self)

    def close_gracefully(self) -> None:
        """Finish the current response, then close the connection."""
        self.protocol.drain()

    def abort(self, reason: CloseReason) -> None:
        """Close the connection now. A second call also discards output that is still buffered."""
        self._port.connections.count_close_by_server(reason)
        if self._is_closing:
            self.protocol.abort()
        else:
            self.protocol.close()
        self._is_closing = True

    def check_timeouts(self, now_s: float) -> None:
        """Do nothing: ``Http1Protocol`` has its own timers."""


def _admit(port: ClientPort, connection: ServedConnection, transport: asyncio.Transport) -> bool:
    """Register a new connection and return True, or close it and return False.

    A connection is closed if a connection limit is reached or the server is stopping.
    """
    if port.is_stopping:
        transport.abort()
        return False
    refused = port.connections.admit(connection, client_address(transport))
    if refused is not None:
        port.connections.count_close_by_server(refused)
        transport.abort()
    return refused is None
