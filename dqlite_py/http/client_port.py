"""Listening for clients: gRPC over HTTP/2 and HTTP/1.1 on one port, with or without TLS.

A connection is counted, then it shakes hands, then its first bytes tell what it speaks.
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
CANCEL_S = 1.0  # for handlers to end that are told to
LAST_BYTES_S = 0.2  # for clients to take what was sent when the server stops
KEEPALIVE_S = 30  # etcd behaviour: between questions, below HTTP, whether a peer still exists
FIRST_BYTES_S = 10.0  # for a TLS handshake, and then for saying what is spoken
SPARE_S = 5.0  # until the event loop's own limit on handshakes, which nobody learns of
TOLD_APART_BYTES = 4  # "PRI " is no method of HTTP/1.1
LINE_BYTES = 4096  # of a first line, beyond which it is the business of HTTP/1.1 to refuse it


@dataclass(frozen=True, slots=True)
class Bind:
    """Where to listen: a port of a host, or (``path``) a unix socket; with ``tls`` encrypted.

    ``sockets`` that are given listen already, at all addresses of the host that are wanted.
    """

    host: str = ""
    port: int = 0
    path: str | None = None
    tls: ssl.SSLContext | None = None
    sockets: tuple[socket.socket, ...] = ()


@dataclass(frozen=True, slots=True)
class PortSetting:
    """What a client port serves. ``count`` is told why a connection was ended, by a short name."""

    h2: H2Setting
    count: Callable[[str], None]
    h1: Http1Limits = field(default_factory=Http1Limits)
    connections: ConnectionLimits = field(default_factory=ConnectionLimits)


class ClientPort:
    """Accepts connections and serves them until it is stopped."""

    def __init__(self, setting: PortSetting) -> None:
        self.h2 = setting.h2
        self.h1 = setting.h1
        self.count = setting.count
        self.connections = Connections(setting.connections, setting.count)
        self.owner = TaskOwner(lambda error: setting.h2.web_failed("a task", error))
        self.loop = asyncio.get_running_loop()
        self._servers: list[asyncio.Server | Acceptor] = []
        self._sockets: dict[str, int] = {}  # paths of unix sockets, each with its inode
        self._ticking: asyncio.Task[Any] | None = None
        self.leaving = False

    async def start(self, binds: Sequence[Bind]) -> list[int]:
        """Listen at every place; return the ports, which differ if 0 was asked.

        Raises OSError, with nothing left listening, when a place can not be had; its ``filename``
        names the place.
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
        """Accept nothing new, let what runs finish for ``grace_s``, then end it.

        Finished is a call whose client has been sent its answer, as its windows allowed. Returns
        at most CANCEL_S and two times LAST_BYTES_S after the grace, whatever clients and handlers
        do; unix sockets are gone from the file system then (Go's net package, and so etcd).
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
                connection.abort(Ending.LEAVING)  # it does not read its last bytes
            await _within(LAST_BYTES_S, self.connections.emptied())

    async def _finished(self) -> None:
        """Wait until nothing runs and everybody has been sent what is answered.

        A connection closes when it has left. What windows hold back outlives the call's task.
        """
        await self.owner.ended()
        await self.connections.emptied()

    async def _listen(self, bind: Bind) -> list[asyncio.Server | Acceptor]:
        """Accept in the clear: a connection is counted before it costs a handshake."""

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
    """Wait for ``work`` at most ``limit_s``; return whether it ended."""
    try:
        async with asyncio.timeout(limit_s):
            await work
    except TimeoutError:
        return False
    return True


def _unlink(path: str, inode: int) -> None:
    """Remove a unix socket unless another has taken its place."""
    with suppress(FileNotFoundError):
        if os.stat(path).st_ino == inode:
            os.unlink(path)


def keep_alive(server: asyncio.Server | Acceptor) -> None:
    """Let the kernel probe the connections of a listening server, and end those of vanished peers.

    HTTP/1.1 has no pings: without this a client that vanished while its watch was silent would be
    kept for ever. Accepted sockets inherit the options (Linux); unix sockets have no need of them.
    """
    for one in server.sockets:
        if one.family in (socket.AF_INET, socket.AF_INET6):
            one.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)


class Speech(Enum):
    """What a peer's first bytes are."""

    UNCLEAR = 0
    HTTP_1 = 1
    HTTP_2 = 2
    NONE = 3  # neither: there is no language in which to answer


def told_apart(first: bytes) -> Speech:
    """Tell what a peer speaks by what it said first.

    What begins as the preface of HTTP/2 is HTTP/2, and broken if it goes on otherwise. A first line
    without a version is not HTTP, so the connection is closed without a word: that is what RFC 9113
    section 3.4 wants of an invalid preface, and what etcd does.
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
    """Return the protocol agreed on under TLS (ALPN), which counts whatever the first bytes are."""
    tls = transport.get_extra_info("ssl_object")
    agreed = tls.selected_alpn_protocol() if tls is not None else None
    if agreed is None:
        return None
    return Speech.HTTP_2 if agreed == "h2" else Speech.HTTP_1


class Handshake(asyncio.Protocol):
    """An accepted connection that will be under TLS; it counts from now on.

    uvloop reads as soon as ``connection_made`` returns, whatever that did to prevent it, and the
    other side's hello would be lost to ``start_tls``. So the socket is taken from its transport.
    """

    asked = False

    def __init__(self, port: ClientPort, tls: ssl.SSLContext) -> None:
        self._port = port
        self._tls = tls
        self.idle_since_s = port.loop.time()
        self._task: asyncio.Task[None] | None = None
        self._accepted: socket.socket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to shake hands, or close at once if there are too many connections."""
        plain = cast(asyncio.Transport, transport)
        if _admitted(self._port, self, plain):
            descriptor = plain.get_extra_info("socket").fileno()
            self._accepted = socket.socket(fileno=os.dup(descriptor))
            plain.abort()
            self._task = self._port.owner.create_task(self._secure(self._accepted))
            self._task.add_done_callback(self._over)

    def leave(self) -> None:
        """Close: nothing is begun."""
        if self._task is not None:
            self._task.cancel()

    def abort(self, ending: Ending) -> None:
        """Close."""
        self._port.connections.ended(ending)
        self.leave()

    def tick(self, now_s: float) -> None:
        """Close a connection that does not end its handshake."""
        if now_s - self.idle_since_s > FIRST_BYTES_S:
            self.abort(Ending.SLOW_WRITER)

    async def _secure(self, accepted: socket.socket) -> None:
        with suppress(OSError):  # why a handshake fails, its context tells; only that learns of it
            await self._port.loop.connect_accepted_socket(
                lambda: Arriving(self._port, self),
                accepted,
                ssl=self._tls,
                ssl_handshake_timeout=FIRST_BYTES_S + SPARE_S,
            )
            self._accepted = None

    def _over(self, _task: asyncio.Task[None]) -> None:
        """Forget a handshake that failed, or was given up before it began."""
        if self._accepted is not None:
            self._accepted.close()
            self._port.connections.remove(self)


class Arriving(asyncio.Protocol):
    """A connection that has not said yet what it speaks; a ``handshake`` may be behind it."""

    asked = False

    def __init__(self, port: ClientPort, handshake: Handshake | None = None) -> None:
        self._port = port
        self._handshake = handshake
        self._first = b""
        self.idle_since_s = port.loop.time()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the connection in, or close it at once if there are too many."""
        # uvloop's transports have the methods but not the class.
        self._transport = cast(asyncio.Transport, transport)
        if self._handshake is None:
            _admitted(self._port, self, self._transport)
        else:
            self._port.connections.replace(self._handshake, self)

    def data_received(self, data: bytes) -> None:
        """Hand the connection to who speaks its protocol, as soon as that is clear."""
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
        """It said nothing that means anything: close."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        """Forget it."""
        self._port.connections.remove(self)

    def leave(self) -> None:
        """Close: nothing is begun."""
        if self._transport is not None:
            self._transport.close()

    def abort(self, ending: Ending) -> None:
        """Close."""
        self._port.connections.ended(ending)
        if self._transport is not None:
            self._transport.abort()

    def tick(self, now_s: float) -> None:
        """Close a connection that says nothing."""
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
    """An HTTP/1.1 connection as the port sees it; its own timers watch the client."""

    def __init__(self, port: ClientPort, secure: bool) -> None:
        from dqlite_py.http.h1 import Http1Protocol  # most servers meet no such client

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
        """Since when no request has been under way."""
        return self.protocol.idle_since_s

    def answered(self, status: int) -> None:
        """Nothing to do: the handler counts its answers."""

    def cut(self, reason: str) -> None:
        """Count a client that was cut off."""
        self._port.count(reason.replace(" ", "_"))

    def closed(self, protocol: Http1Protocol) -> None:
        """Forget it."""
        self._port.connections.remove(self)

    def leave(self) -> None:
        """Finish the current answer, then close."""
        self.protocol.drain()

    def abort(self, ending: Ending) -> None:
        """Close at once; the second time without waiting for the last bytes to be taken."""
        self._port.connections.ended(ending)
        if self._ending:
            self.protocol.break_off()
        else:
            self.protocol.close()
        self._ending = True

    def tick(self, now_s: float) -> None:
        """Nothing to do."""


def _admitted(port: ClientPort, connection: ServedConnection, transport: asyncio.Transport) -> bool:
    """Count a new connection, or close it."""
    if port.leaving:
        transport.abort()
        return False
    refused = port.connections.admit(connection, address_of(transport))
    if refused is not None:
        port.connections.ended(refused)
        transport.abort()
    return refused is None
