"""The listeners of a server: the client port with gRPC and HTTP, and the HTTP-only ports."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, cast

from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint, ServingConfig
from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.client_port import ClientPort, ClientPortConfig, ListenerConfig, enable_tcp_keepalive
from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.grpc.service import GrpcLimits, GrpcService
from dqlite_py.lib.http.h1_limits import Http1Limits
from dqlite_py.lib.http.h2.settings import H2Limits
from dqlite_py.lib.http.h2_protocol import H2Config, H2Timeouts
from dqlite_py.lib.http.web import WebHandler
from dqlite_py.lib.system import open_files
from dqlite_py.lib.system.listening import LISTEN_BACKLOG, listen_at
from dqlite_py.lib.system.memory import memory_limit_bytes
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.hrana.paths import HRANA_PATH_PREFIXES
from dqlite_py.server.api.routes import Route

if TYPE_CHECKING:
    from dqlite_py.lib.http.h1 import Http1Protocol, TaskStarter

REQUEST_OVERHEAD_BYTES = 512 * 1024  # etcd behaviour: added to the request limit on receipt
IDLE_CONNECTION_BYTES = 20 << 10  # measured memory use with HTTP/2
STREAM_QUEUE_BYTES = 16 * 1024  # small, because thousands of watch streams may stall at once
MAX_HTTP_CONNECTIONS = 256
SQL_PATH_PREFIXES = ("/dqlite.v1.SQL/", "/db/", "/boot", *HRANA_PATH_PREFIXES)
TLS_HANDSHAKE_TIMEOUT_S = 10.0


class ClientPortServer:
    """The listener on the client port.

    It serves gRPC calls from ``routes``, and passes other HTTP requests to the handler ``web``.

    A call of an unknown method gets UNIMPLEMENTED. The callback ``ended`` receives a short reason
    whenever the server closes a connection.
    """

    def __init__(
        self,
        routes: Mapping[str, Route],
        web: WebHandler,
        dispatcher: CallInstrumentation,
        ended: Callable[[str], None],
        *,
        max_request_bytes: int,
        settings: ServingConfig | None = None,
    ) -> None:
        limits = GrpcLimits(
            max_message_bytes=max_request_bytes + REQUEST_OVERHEAD_BYTES, stream_queue_bytes=STREAM_QUEUE_BYTES
        )
        methods = {path.encode(): route for path, route in routes.items()}
        memory_bytes = memory_limit_bytes()
        service = GrpcService(methods, dispatcher, limits, request_memory_budget(limits, memory_bytes))
        settings = settings or ServingConfig()
        h2 = H2Limits(
            max_concurrent_streams=settings.max_concurrent_streams, min_ping_interval_s=settings.ping_min_interval_s
        )
        times = H2Timeouts(ping_interval_s=settings.ping_interval_s, ping_timeout_s=settings.ping_timeout_s)
        setting = H2Config(service, web, dispatcher.failed, h2, times, SQL_PATH_PREFIXES)
        self._reuse_port = settings.reuse_port
        self._port = ClientPort(
            ClientPortConfig(
                setting, ended, connection_limits=connection_limits(open_files.descriptor_limit(), memory_bytes)
            )
        )
        self.connections = self._port.connections
        self.adopt = self._port.adopt
        self.backlog = service.backlog

    async def start(self, endpoints: Sequence[Endpoint], tls: ssl.SSLContext | None, setting: str) -> list[int]:
        """Listen on every endpoint, and return the port numbers that were bound.

        HTTPS endpoints use the context ``tls``. Raises StartRefused if an address cannot be bound;
        ``setting`` is the name of the command-line flag that the error tells the operator to
        change.
        """
        places = [(item.host, item.port) for item in endpoints if not item.is_unix]
        binds: list[ListenerConfig] = []
        try:
            for endpoint in endpoints:
                binds.append(await self._bind(endpoint, tls, places))  # noqa: PERF401 - closed below
            return await self._port.start(binds)
        except OSError as error:
            for item in (item for bind in binds for item in bind.sockets):
                item.close()
            raise StartRefused(
                reason=f"cannot listen for clients on {error.filename}: {error.strerror}; choose another --{setting}"
            ) from None

    async def _bind(
        self, endpoint: Endpoint, tls: ssl.SSLContext | None, places: Sequence[tuple[str, int]]
    ) -> ListenerConfig:
        context = tls if endpoint.uses_tls else None
        assert context is not None or not endpoint.uses_tls
        if endpoint.is_unix:
            return ListenerConfig(path=endpoint.path, tls=context)
        host, port = endpoint.host, endpoint.port
        try:
            sockets = await listen_at(host, port, all_addresses=places, reuse_port=self._reuse_port)
        except OSError as error:
            error.filename = endpoint.address
            raise
        return ListenerConfig(host, port, tls=context, sockets=tuple(sockets))

    async def stop(self, grace_s: float) -> None:
        """Accept no new calls, let running ones finish for ``grace_s``, then cancel them."""
        await self._port.stop(grace_s)


def request_memory_budget(limits: GrpcLimits, memory_bytes: int) -> RequestMemoryBudget:
    """Return the budget for incomplete requests of a process that may use ``memory_bytes``.

    It is at most a sixth of the memory, and tenants get a third of the budget. Both have room
    for a few requests of the largest size.
    """
    size_bytes = min(limits.max_incomplete_request_bytes, memory_bytes // 6)
    least_bytes = 4 * limits.max_message_bytes
    return RequestMemoryBudget(max(size_bytes, least_bytes), max(size_bytes // 3, least_bytes))


def connection_limits(files: int, memory_bytes: int) -> ConnectionLimits:
    """Return the limits on client connections, given the process's resource limits.

    ``files`` is the number of file descriptors that the process may open. Clients get at most a
    third of them. Without this limit, a flood of connections could use up all descriptors, and a
    member cannot work without opening its own files. Idle connections may also use at most an eighth
    of ``memory_bytes``.
    """
    defaults = ConnectionLimits()
    connections = min(defaults.max_connections, files // 3, memory_bytes // 8 // IDLE_CONNECTION_BYTES)
    return replace(
        defaults,
        max_connections=connections,
        max_connections_per_address=min(defaults.max_connections_per_address, connections // 2),
    )


class HttpServer:
    """An HTTP/1.1 server for the ports that have no gRPC, such as the metrics port.

    ``handler`` serves the requests. If it raises, ``report`` is called with the path and the error,
    and the client gets a 500 without details. Beyond MAX_HTTP_CONNECTIONS, a new connection evicts
    an idle one. ``setting`` is the command-line flag that error messages mention, and
    ``reuse_port`` sets SO_REUSEPORT.
    """

    def __init__(
        self,
        handler: WebHandler,
        report: Callable[[str, BaseException], None],
        limits: Http1Limits | None = None,
        *,
        setting: str = "listen-metrics-urls",
        reuse_port: bool = False,
    ) -> None:
        self._handler = handler
        self._report = report
        self._limits = limits or Http1Limits()
        self._setting = setting
        self._reuse_port = reuse_port
        self._servers: list[asyncio.Server] = []
        self._open: dict[Http1Protocol, None] = {}
        self._stopped = False

    async def start(self, addresses: Sequence[str], owner: TaskStarter, tls: ssl.SSLContext | None = None) -> list[int]:
        """Listen on every ``host:port``, and return the port numbers that were bound.

        ``owner`` runs the connections' tasks, and ``tls`` encrypts the connections. The method may
        be called again for more addresses. Raises StartRefused if an address cannot be bound.
        """
        ports = []
        loop = asyncio.get_running_loop()
        places = [_split_address(address) for address in addresses]
        for address, place in zip(addresses, places, strict=True):
            try:
                sockets = await listen_at(*place, all_addresses=places, reuse_port=self._reuse_port)
            except OSError as error:
                await self.stop()
                raise StartRefused(
                    reason=f"cannot listen for HTTP on {address}: {error.strerror}; choose another --{self._setting}"
                ) from None
            for sock in sockets:
                server = await loop.create_server(
                    lambda: _AdmittingProtocol(self, self._protocol(owner, tls is not None)),
                    sock=sock,
                    backlog=LISTEN_BACKLOG,
                    ssl=tls,
                    ssl_handshake_timeout=None if tls is None else TLS_HANDSHAKE_TIMEOUT_S,
                )
                enable_tcp_keepalive(server)
                self._servers.append(server)
            ports.append(int(self._servers[-1].sockets[0].getsockname()[1]))
        return ports

    async def stop(self) -> None:
        """Stop listening and close all connections, including those still in the TLS handshake."""
        self._stopped = True
        for server in self._servers:
            server.close()
        for connection in list(self._open):
            connection.close()
        self._servers.clear()

    def _protocol(self, owner: TaskStarter, secure: bool) -> Http1Protocol:
        from dqlite_py.lib.http.h1 import Http1Protocol  # imported late: it takes 0.5 MB of memory

        return Http1Protocol(self._handler, self._limits, owner, self._report, secure=secure, observer=self)

    def admit(self, protocol: Http1Protocol) -> bool:
        """Register a new connection.

        Return False if the server has stopped, or is full of busy connections.
        """
        if self._stopped or (len(self._open) >= MAX_HTTP_CONNECTIONS and not self._evict_idle_connection()):
            return False
        self._open[protocol] = None
        return True

    def _evict_idle_connection(self) -> bool:
        """Close one idle connection, and return whether there was one.

        The oldest connection that never sent a request goes first, then the longest idle.
        """
        unused = next((connection for connection in self._open if not connection.has_made_request), None)
        idle = [
            (connection.idle_since_s, connection) for connection in self._open if connection.idle_since_s is not None
        ]
        if unused is None and not idle:
            return False
        victim = unused or min(idle, key=itemgetter(0))[1]
        del self._open[victim]
        victim.close()
        return True

    # --- Http1Observer -------------------------------------------------------------------------
    def on_client_dropped(self, reason: str) -> None:
        """Do nothing: aborted connections on the HTTP-only ports are not counted in the metrics."""

    def on_closed(self, protocol: Http1Protocol) -> None:
        """Remove a closed connection from the set of open ones."""
        self._open.pop(protocol, None)


def _split_address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


class _AdmittingProtocol(asyncio.Protocol):
    """Passes a new connection to its HTTP protocol if the server admits it, else aborts it."""

    def __init__(self, server: HttpServer, protocol: Http1Protocol) -> None:
        self._server = server
        self._protocol = protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if not self._server.admit(self._protocol):
            cast(asyncio.Transport, transport).abort()
            return
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)
