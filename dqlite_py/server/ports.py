"""The client, HTTP and metrics ports of a server, and the handlers behind them."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Generic, TypeVar
from urllib.parse import urlsplit

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import PeerUnreachable, StartRefused
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.lib.config import Endpoint, ServerConfig
from dqlite_py.lib.http.web import BodyReadError, WebHandler, WebRequest, WebResponse
from dqlite_py.lib.loop.executor import run_in_daemon_thread
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.metrics.registry import MetricsRegistry
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api import metrics_binding
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.gateway import JsonGateway
from dqlite_py.server.api.health_pages import HealthPages
from dqlite_py.server.api.hrana.paths import CANCEL_CALL, FORWARD_CALL, is_hrana_path
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.listeners import REQUEST_OVERHEAD_BYTES, ClientPortServer, HttpServer
from dqlite_py.server.api.metrics_binding import ServerCounters
from dqlite_py.server.api.routes import Route
from dqlite_py.server.api.sql_http.paths import is_sql_path
from dqlite_py.server.api.web import PathHandler, WebApp
from dqlite_py.server.proxy_link import ProxyLink
from dqlite_py.server.proxy_reports import ProxyReportHandler
from dqlite_py.server.services import ServerServices
from dqlite_py.server.status.contract import StatusDependencies
from dqlite_py.server.status.site import StatusSite
from dqlite_py.server.tls import ServerTls

if TYPE_CHECKING:
    from dqlite_py.server.api.hrana.handler import HranaHandler
    from dqlite_py.server.api.sql_http.handler import SqlHttpHandler

T = TypeVar("T")
log = logging.getLogger(__name__)

IMPORT_FAILED_MESSAGE = "cannot load {0}: restart this server if its program was upgraded"


class _LazyImport(Generic[T]):
    """Runs an import on a thread: it takes 0.3 s of CPU time, for which the event loop would send no heartbeat."""

    def __init__(self, run_import: Callable[[], T], feature: str) -> None:
        self._run_import, self._feature = run_import, feature
        self._loading: asyncio.Future[T] | None = None

    async def load(self) -> T:
        """Return the result of the import. Raises BodyReadError (status 503) if it fails."""
        self._loading = self._loading or run_in_daemon_thread(self._run_import, "import")
        try:
            return await shielded(self._loading)
        except ImportError as error:
            log.error("cannot load %s", self._feature, extra={"reason": str(error)})
            raise BodyReadError(503, IMPORT_FAILED_MESSAGE.format(error.name)) from error
        finally:
            if self._loading is not None and self._loading.done():
                self._loading = None  # after a failure, the next request imports again


class LazySqlHttpHandler(PathHandler):
    """Imports the handler of SQL over HTTP only when the first request arrives, because most
    servers never receive one.
    """

    def __init__(
        self,
        routes: Mapping[str, Route],
        dispatcher: CallInstrumentation,
        authenticator: HttpAuthenticator,
        max_bytes: int,
        scratch_directory: str = EXPORT_DIRECTORY,
    ) -> None:
        self._scratch_directory = scratch_directory
        self._parts = routes, dispatcher, authenticator
        self._max_message_bytes = max_bytes
        self._class = _LazyImport(_import_sql_http, "SQL over HTTP")
        self._handler: WebHandler | None = None

    def serves(self, path: str) -> bool:
        """Return whether ``path`` belongs to SQL over HTTP."""
        return is_sql_path(path)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request, importing the handler of SQL over HTTP first if necessary.

        Raises BodyReadError (status 503) if the import fails, which can happen if the package was
        upgraded while this server was running.
        """
        if self._handler is None:
            handler_class = await self._class.load()
            self._handler = self._handler or handler_class(
                *self._parts, max_message_bytes=self._max_message_bytes, scratch_directory=self._scratch_directory
            )
        await self._handler(request, response)


def _import_sql_http() -> type[SqlHttpHandler]:
    from dqlite_py.server.api.sql_http.handler import SqlHttpHandler

    return SqlHttpHandler


class LazyHranaHandler(PathHandler):
    """Imports the handler of Hrana, and with it the SQL driver, only when the first request arrives."""

    def __init__(self, create: Callable[[type[HranaHandler]], HranaHandler]) -> None:
        self._create = create
        self._class = _LazyImport(_import_hrana, "Hrana")
        self._handler: HranaHandler | None = None

    def serves(self, path: str) -> bool:
        """Return whether ``path`` belongs to Hrana."""
        return is_hrana_path(path)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request. Raises BodyReadError (status 503) if the import fails."""
        if self._handler is None:
            handler_class = await self._class.load()
            self._handler = self._handler or self._create(handler_class)
        await self._handler(request, response)

    def register_calls(self, replica: Replica) -> None:
        """Serve the requests that other members forward."""
        replica.register_call(FORWARD_CALL, self._serve_forwarded)
        replica.register_call(CANCEL_CALL, self._cancel_forwarded)

    async def _cancel_forwarded(self, response_id: bytes) -> bytes:
        if self._handler is not None:
            self._handler.cancel_forwarded(response_id)
        return b""

    async def _serve_forwarded(self, payload: bytes) -> bytes:
        if self._handler is None:
            raise PeerUnreachable  # the stream ended with an earlier process
        return await self._handler.serve_forwarded(payload)

    async def close(self) -> None:
        """Close all streams."""
        if self._handler is not None:
            await self._handler.close()


def _import_hrana() -> type[HranaHandler]:
    from dqlite_py.server.api.hrana.handler import HranaHandler

    return HranaHandler


class ServerPorts:
    """Owns a server's client, HTTP and metrics listeners (but not the peer port), and registers the
    metrics that the server exports.
    """

    def __init__(
        self,
        config: ServerConfig,
        security: ServerTls,
        replica: Replica,
        machine: EtcdStateMachine,
        services: ServerServices,
        counters: ServerCounters,
        token: ClusterToken,
    ) -> None:
        self._config, self._tls, self._http_tls = config, security.client_context, security.http_context
        metrics, self._routes = MetricsRegistry(), services.guarded_routes()
        self._dispatcher = CallInstrumentation(self._routes.values(), _call_failed, config.observability)
        ca_pem = bytes if security.client_ca is None else security.client_ca.pem
        pages = HealthPages(replica, machine, metrics.render_exposition, ca_pem, as_read_replica=config.join.replica)
        status_sources = StatusDependencies(
            replica, metrics, services.unguarded_handlers(), self._routes, self._dispatcher, config.serving.cluster_name
        )
        authenticator = self._build_authenticator(services.auth_service)
        self._status = StatusSite(status_sources, authenticator, token)
        self.health_pages, self.run_sampler = pages, self._status.history.run
        self._hrana = self._build_hrana(authenticator, services, replica)
        self._clients = ClientPortServer(
            self._routes,
            self._build_web_apps(pages, authenticator, ProxyReportHandler(replica, self._drain)),
            self._dispatcher,
            counters.count_closed_connection,
            max_request_bytes=config.limits.max_request_bytes,
            settings=config.serving,
        )
        self._clients.backlog.has_stalled_within = replica.has_stalled_within
        self._proxy_link = ProxyLink(replica, self._adopt)
        metric_sources = metrics_binding.MetricSources(
            replica,
            machine,
            services.watch_hub,
            services.lease_service,
            services.gate,
            self._dispatcher,
            self._clients,
            pages,
            counters,
            config.limits.quota_backend_bytes,
            security.renewal.expiry_monitor,
            services.backups,
            services.webhooks,
            services.data_age,
        )
        metrics_binding.bind_metrics(metrics, metric_sources)

    def _build_authenticator(self, users: AuthService) -> HttpAuthenticator:
        """Build the HTTP authenticator, with this server's host names and allowed origins."""
        serving = self._config.serving
        urls = (*self._config.member.advertise_client_urls, *serving.http_urls)
        names = {urlsplit(url).hostname or "" for url in urls}
        return HttpAuthenticator(users, serving.cors_origins, names.union(map(str.lower, serving.allowed_hosts)))

    def _build_hrana(
        self, authenticator: HttpAuthenticator, services: ServerServices, replica: Replica
    ) -> LazyHranaHandler:
        max_body_bytes = self._config.limits.max_request_bytes + REQUEST_OVERHEAD_BYTES
        hrana_parts = self._routes, self._dispatcher, authenticator, services.gate.run_as_caller, replica
        handler = LazyHranaHandler(lambda handler_class: handler_class(*hrana_parts, max_body_bytes))
        handler.register_calls(replica)
        return handler

    def _build_web_apps(self, pages: HealthPages, authenticator: HttpAuthenticator, proxy: PathHandler) -> WebApp:
        """Create the HTTP servers for the metrics port and for ``--listen-client-http-urls``.

        Returns the handler for plain HTTP requests on the client port.
        """
        serving, table = self._config.serving, pages.pages_by_path()
        metrics = WebApp(table, self._status)
        self._metrics = HttpServer(metrics, _call_failed, reuse_port=serving.reuse_port)
        max_bytes = self._config.limits.max_request_bytes + REQUEST_OVERHEAD_BYTES
        gateway = JsonGateway(self._routes, self._dispatcher, authenticator, max_message_bytes=max_bytes)
        scratch = f"{self._config.member.data_dir}/{EXPORT_DIRECTORY}"  # emptied at every start
        sql = LazySqlHttpHandler(self._routes, self._dispatcher, authenticator, max_bytes, scratch)
        web = WebApp(
            table,
            gateway if serving.json_gateway else None,
            serving.cors_origins,
            serving.allowed_hosts,
            sql=sql if serving.json_gateway else None,
            hrana=self._hrana if serving.json_gateway else None,
            proxy=proxy,
        )
        self._http = HttpServer(web, _call_failed, reuse_port=serving.reuse_port, setting="listen-client-http-urls")
        # Even with a separate HTTP port, joiners fetch /cacerts from the client port.
        return WebApp({"/cacerts": table["/cacerts"]}, proxy=proxy) if serving.http_urls else web

    async def open_for_metrics(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving metrics and health checks, before the server is ready for clients."""
        own = self._config.member
        try:
            await self._open_http(self._metrics, own.listen_metrics_urls, tasks)
        except StartRefused as error:
            if own.metrics_port_required:
                raise
            # As with etcd, a second server on one machine must start without a flag for this port.
            log.warning("metrics port disabled", extra={"reason": error.reason})

    async def open_for_clients(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving clients. Raises StartRefused if an address cannot be bound."""
        await self._open_http(self._http, self._config.serving.http_urls, tasks)
        endpoints = _endpoints(self._config.member.listen_client_urls)
        await self._clients.start(endpoints, self._tls, "listen-client-urls")
        # The proxy for k3s stands in for the first TCP endpoint.
        if next((endpoint.uses_tls for endpoint in endpoints if not endpoint.is_unix), False):
            self._proxy_link.open(self._config.member.data_dir)

    def _adopt(self, connection: socket.socket, on_closed: Callable[[], None]) -> None:
        assert self._tls is not None
        self._clients.adopt(connection, self._tls, on_closed)

    def _drain(self, address: str, ports: Collection[int]) -> None:
        self._clients.connections.drain(address, ports)

    async def _open_http(self, server: HttpServer, urls: tuple[str, ...], tasks: asyncio.TaskGroup) -> None:
        endpoints = _endpoints(urls)
        for secure, tls in ((False, None), (True, self._http_tls)):
            addresses = [endpoint.address for endpoint in endpoints if endpoint.uses_tls is secure]
            await server.start(addresses, tasks, tls)

    async def close(self, grace_s: float) -> None:
        """Accept no new calls, let running ones finish for ``grace_s``, then cancel them."""
        self._proxy_link.close()
        await self._clients.stop(grace_s)
        await self._metrics.stop()
        await self._http.stop()
        await self._hrana.close()


def _endpoints(urls: tuple[str, ...]) -> list[Endpoint]:
    return [Endpoint.parse("listen-urls", url) for url in urls]


def _call_failed(path: str, error: BaseException) -> None:
    log.error("internal error while handling a request", exc_info=error, extra={"path": path})
