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
from dataclasses import field
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from dqlite_py.http.acceptor import Acceptor
from dqlite_py.http.connections import (
    ConnectionLimits,
    Connections,
    Ending,
    ServedConnection,
    address_of,
    common_name,
    register_with_tls,
)
from dqlite_py.http.h1_limits import Http1Limits
from dqlite_py.http.h2 import frames
from dqlite_py.http.h2_protocol import H2Protocol, H2Setting
from dqlite_py.http.owner import TaskOwner
from dqlite_py.http.web import within_budget
from dqlite_py.records import dataclass

if TYPE_CHECKING:
    from dqlite_py.http.h1 import Http1Protocol

BACKLOG = 1024
TICK_S = 1.0
CANCEL_S = 1.0  # for cancelled handlers to finish at shutdown
LAST_BYTES_S = 0.2  # for clients to read pending output at shutdown
KEEPALIVE_S = 30  # interval of TCP keepalive probes, as in etcd
FIRST_BYTES_S = 10.0  # for the TLS handshake, and again for the first bytes after it
# Added to the event loop's own handshake timeout, which fires silently, so that ours fires first.
SPARE_S = 5.0
TOLD_APART_BYTES = 4  # "PRI " does not start any HTTP/1.1 request
LINE_BYTES = 4096  # a longer first line is passed to the HTTP/1.1 server, which rejects it


@dataclass(frozen=True, slots=True)
class Bind:
    """One address to listen on: a host and port, or the ``path`` of a Unix socket.

    With ``tls``, connections are encrypted. If ``sockets`` is given, they are already bound to all
    addresses of the host and are used instead of new ones.
    """

    host: str = ""
    port: int = 0
    path: str | None = None
    tls: ssl.SSLContext | None = None
    sockets: tuple[socket.socket, ...] = ()


@dataclass(frozen=True, slots=True)
class PortSetting:
    """The handlers and limits of a client port.

    ``count_event`` receives a short reason, used as a metric label, whenever the server closes a
    connection or drops a request.
    """

    h2: H2Setting
    count: Callable[[str], None]
    h1: Http1Limits = field(default_factory=Http1Limits)
    connections: ConnectionLimits = field(default_factory=ConnectionLimits)


class ClientPort:
    """The server for client traffic: accepts connections and serves them until it is stopped."""

    def __init__(self, setting: PortSetting) -> None:
        self.h2 = setting.h2
        self.h1 = setting.h1
        self.count = setting.count
        self.connections = Connections(setting.connections, setting.count)
        self.owner = TaskOwner(lambda error: setting.h2.web_failed("a task", error))
        self.loop = asyncio.get_running_loop()
        self._servers: list[asyncio.Server | Acceptor] = []
        self._sockets: dict[str, int] = {}  # by path
        self._ticking: asyncio.Task[Any] | None = None
        self.leaving = False

    async def start(self, binds: Sequence[Bind]) -> list[int]:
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
        self._ticking = self.owner.create_task(self._tick())
        return ports

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give running requests ``grace_s`` to finish, then cancel the rest.

        A request has finished when its response has been sent, subject to flow control. Whatever
        clients and handlers do, this returns at most CANCEL_TIMEOUT_S plus twice
        FINAL_FLUSH_TIMEOUT_S after the grace period. Unix socket files are removed, as Go's net
        package and etcd do.
        """
        self.leaving = True
        for server in self._servers:
            server.close()
        self._servers.clear()
        for path, inode in self._sockets.items():
            _unlink(path, inode)
        self._sockets.clear()
        if self._ticking is not None:
            self._ticking.cancel()
        for connection in self.connections.all():
            connection.leave()
        await _within(grace_s, self._finished())
        await _within(CANCEL_S, self.owner.close())
        for connection in self.connections.all():
            connection.abort(Ending.LEAVING)
        if not await _within(LAST_BYTES_S, self.connections.emptied()):
            for connection in self.connections.all():
                connection.abort(Ending.LEAVING)  # the client does not read its pending output
            await _within(LAST_BYTES_S, self.connections.emptied())

    async def _finished(self) -> None:
        """Wait until all handlers have finished and all responses have been sent.

        A draining connection closes only after its last response, which flow control can delay
        beyond the end of the handler's task.
        """
        await self.owner.ended()
        await self.connections.emptied()

    async def _listen(self, bind: Bind) -> list[asyncio.Server | Acceptor]:
        """Accept plain TCP even for TLS, so that limits apply before a handshake costs CPU."""

        def arriving() -> Arriving | Handshake:
            return Arriving(self) if bind.tls is None else Handshake(self, bind.tls)

        if bind.path is not None:
            server = await self.loop.create_unix_server(arriving, bind.path, backlog=BACKLOG)
            self._sockets[bind.path] = os.stat(bind.path).st_ino
            return [server]
        servers: list[asyncio.Server | Acceptor]
        if bind.sockets:
            for one in bind.sockets:
                one.listen(BACKLOG)
            servers = [Acceptor(one, arriving, self.owner, self.count) for one in bind.sockets]
        else:
            servers = [
                await self.loop.create_server(arriving, bind.host, bind.port, backlog=BACKLOG)
            ]
        for listening in servers:
            keep_alive(listening)
        return servers

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S - self.loop.time() % TICK_S)
            now_s = self.loop.time()
            for connection in self.connections.all():
                connection.tick(now_s)


async def _within(limit_s: float, work: Coroutine[Any, Any, None]) -> bool:
    """Wait up to ``limit_s`` for ``work``; return whether it finished."""
    try:
        async with asyncio.timeout(limit_s):
            await work
    except TimeoutError:
        return False
    return True


def _unlink(path: str, inode: int) -> None:
    """Remove a Unix socket file, unless another socket has replaced it."""
    with suppress(FileNotFoundError):
        if os.stat(path).st_ino == inode:
            os.unlink(path)


def keep_alive(server: asyncio.Server | Acceptor) -> None:
    """Enable TCP keepalive on listening sockets, to close the connections of vanished clients.

    HTTP/1.1 has no pings, so a client that vanishes during a quiet watch would otherwise keep its
    connection forever. On Linux, accepted sockets inherit the options. Unix sockets do not need
    them.
    """
    for one in server.sockets:
        if one.family in (socket.AF_INET, socket.AF_INET6):
            one.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)


class Speech(Enum):
    """The HTTP version that the first bytes of a connection indicate."""

    UNCLEAR = 0
    HTTP_1 = 1
    HTTP_2 = 2
    NONE = 3  # no error response is possible


def told_apart(first: bytes) -> Speech:
    """Return the HTTP version that the first bytes of a connection indicate.

    Bytes that start like the HTTP/2 preface count as HTTP/2, even if the rest is invalid. A first
    line without an HTTP version is not HTTP, and the connection is closed without a response. RFC
    9113 section 3.4 requires that for an invalid preface, and etcd does the same.
    """
    known = first[: len(frames.PREFACE)]
    if frames.PREFACE.startswith(known):
        return Speech.HTTP_2 if len(known) >= TOLD_APART_BYTES else Speech.UNCLEAR
    if known.startswith(frames.PREFACE[:TOLD_APART_BYTES]):
        return Speech.HTTP_2
    line, end, _ = first.lstrip(b"\r\n")[:LINE_BYTES].partition(b"\n")
    if line and not 0x21 <= line[0] <= 0x7E:
        return Speech.NONE
    if end:
        return Speech.HTTP_1 if b" HTTP/" in line else Speech.NONE
    return Speech.HTTP_1 if len(first) >= LINE_BYTES else Speech.UNCLEAR


def _agreed(transport: asyncio.Transport) -> Speech | None:
    """Return the protocol negotiated by ALPN, if any. It takes precedence over the first bytes."""
    tls = transport.get_extra_info("ssl_object")
    agreed = tls.selected_alpn_protocol() if tls is not None else None
    if agreed is None:
        return None
    return Speech.HTTP_2 if agreed == "h2" else Speech.HTTP_1


class Handshake(asyncio.Protocol):
    """An accepted connection during its TLS handshake. It already counts against the limits.

    uvloop starts reading as soon as ``connection_made`` returns, even if reading was paused, so
    ``start_tls`` would miss the ClientHello. This class therefore takes the socket away from its
    transport and attaches it to a new one.
    """

    asked = False

    def __init__(self, port: ClientPort, tls: ssl.SSLContext) -> None:
        self._port = port
        self._tls = tls
        self.idle_since_s = port.loop.time()
        self._task: asyncio.Task[None] | None = None
        self._accepted: socket.socket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the TLS handshake, or close the connection if a connection limit is reached."""
        plain = cast(asyncio.Transport, transport)
        if _admitted(self._port, self, plain):
            descriptor = plain.get_extra_info("socket").fileno()
            self._accepted = socket.socket(fileno=os.dup(descriptor))
            plain.abort()
            self._task = self._port.owner.create_task(self._secure(self._accepted))
            self._task.add_done_callback(self._over)

    def leave(self) -> None:
        """Cancel the handshake; no request can be in progress yet."""
        if self._task is not None:
            self._task.cancel()

    def abort(self, ending: Ending) -> None:
        """Count the close reason and cancel the handshake."""
        self._port.connections.ended(ending)
        self.leave()

    def tick(self, now_s: float) -> None:
        """Close the connection if its handshake has taken too long."""
        if now_s - self.idle_since_s > FIRST_BYTES_S:
            self.abort(Ending.SLOW_WRITER)

    async def _secure(self, accepted: socket.socket) -> None:
        with suppress(OSError):  # the TLS context logs why a handshake failed
            await self._port.loop.connect_accepted_socket(
                lambda: Arriving(self._port, self),
                accepted,
                ssl=self._tls,
                ssl_handshake_timeout=FIRST_BYTES_S + SPARE_S,
            )
            self._accepted = None

    def _over(self, _task: asyncio.Task[None]) -> None:
        """Close and unregister the socket if the handshake failed or never started."""
        if self._accepted is not None:
            self._accepted.close()
            self._port.connections.remove(self)


class Arriving(asyncio.Protocol):
    """Reads the first bytes of a connection and hands it to the HTTP/1.1 or HTTP/2 server.

    ``handshake`` is the completed TLS handshake whose connection slot this protocol takes over.
    """

    asked = False

    def __init__(self, port: ClientPort, handshake: Handshake | None = None) -> None:
        self._port = port
        self._handshake = handshake
        self._first = b""
        self.idle_since_s = port.loop.time()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, or close it if a connection limit is reached."""
        # uvloop's transports implement the interface without inheriting from it.
        self._transport = cast(asyncio.Transport, transport)
        if self._handshake is None:
            _admitted(self._port, self, self._transport)
        else:
            self._port.connections.replace(self._handshake, self)

    def data_received(self, data: bytes) -> None:
        """Buffer the first bytes, and hand the connection over once they identify the protocol."""
        self._first += data
        transport = self._transport
        assert transport is not None
        speech = _agreed(transport) or told_apart(self._first)
        if speech is Speech.NONE:
            self._port.count("not_http")
            transport.close()
        elif speech is not Speech.UNCLEAR:
            self._hand_over(transport, speaks_h2=speech is Speech.HTTP_2)

    def eof_received(self) -> bool:
        """Close the connection: the client ended it before its protocol was known."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        """Unregister the connection."""
        self._port.connections.remove(self)

    def leave(self) -> None:
        """Close the connection; no request can be in progress yet."""
        if self._transport is not None:
            self._transport.close()

    def abort(self, ending: Ending) -> None:
        """Count the close reason and close the connection immediately."""
        self._port.connections.ended(ending)
        if self._transport is not None:
            self._transport.abort()

    def tick(self, now_s: float) -> None:
        """Close the connection if the client has not identified its protocol in time."""
        if now_s - self.idle_since_s > FIRST_BYTES_S:
            self.abort(Ending.SLOW_WRITER)

    def _hand_over(self, transport: asyncio.Transport, *, speaks_h2: bool) -> None:
        served: H2Protocol | _Http1
        if speaks_h2:
            served = self._h2(transport)
            protocol: asyncio.Protocol = served
        else:
            served = _Http1(self._port, transport.get_extra_info("sslcontext") is not None)
            protocol = served.protocol
        self._port.connections.replace(self, served)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if speaks_h2:
            register_with_tls(protocol, transport)
        first, self._first = self._first, b""
        protocol.data_received(first)

    def _h2(self, transport: asyncio.Transport) -> H2Protocol:
        port = self._port
        return H2Protocol(
            port.h2,
            port.connections,
            port.owner,
            secure=transport.get_extra_info("sslcontext") is not None,
            certificate_name=common_name(transport.get_extra_info("peercert")),
            address=address_of(transport),
        )


class _Http1:
    """Adapts an ``Http1Protocol`` to ``ServedConnection``, and observes it for the port."""

    def __init__(self, port: ClientPort, secure: bool) -> None:
        from dqlite_py.http.h1 import Http1Protocol  # most servers never see HTTP/1.1

        self._port = port
        self._ending = False
        setting = port.h2
        web = within_budget(setting.web, setting.grpc.budget)
        self.protocol = Http1Protocol(web, port.h1, port.owner, setting.web_failed, secure, self)
        self.protocol.turns = port.connections.tenant_turns
        self.protocol.budget = setting.grpc.budget
        self.protocol.tenant_paths = setting.tenant_paths
        asker = self.protocol.asker
        asker.on_tenant = partial(port.connections.assign, self, asker)

    @property
    def asked(self) -> bool:
        """Whether the client has made a request."""
        return self.protocol.asked

    @property
    def idle_since_s(self) -> float | None:
        """The loop time since which the connection has been idle; None during a request."""
        return self.protocol.idle_since_s

    def answered(self, status: int) -> None:
        """Do nothing: the web handler counts its own responses."""

    def cut(self, reason: str) -> None:
        """Count a client that the server disconnected."""
        self._port.count(reason.replace(" ", "_"))

    def closed(self, protocol: Http1Protocol) -> None:
        """Unregister the connection."""
        self._port.connections.remove(self)

    def leave(self) -> None:
        """Finish the current response, then close the connection."""
        self.protocol.drain()

    def abort(self, ending: Ending) -> None:
        """Close the connection now. A second call also discards output that is still buffered."""
        self._port.connections.ended(ending)
        if self._ending:
            self.protocol.break_off()
        else:
            self.protocol.close()
        self._ending = True

    def tick(self, now_s: float) -> None:
        """Do nothing: ``Http1Protocol`` has its own timers."""


def _admitted(port: ClientPort, connection: ServedConnection, transport: asyncio.Transport) -> bool:
    """Register a new connection and return True, or close it and return False."""
    if port.leaving:
        transport.abort()
        return False
    refused = port.connections.admit(connection, address_of(transport))
    if refused is not None:
        port.connections.ended(refused)
        transport.abort()
    return refused is None
