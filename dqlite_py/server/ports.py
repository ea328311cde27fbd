"""The client, HTTP and metrics ports of a server, and the handlers behind them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from dqlite_py.api import figures
from dqlite_py.api.calls import Calls
from dqlite_py.api.figures import ServerCounts
from dqlite_py.api.gateway import Gateway
from dqlite_py.api.pages import Pages
from dqlite_py.api.routes import Route
from dqlite_py.api.serving import REQUEST_OVERHEAD_BYTES, ClientServer, HttpServer
from dqlite_py.api.sql_http.paths import is_sql_path
from dqlite_py.api.web import PathHandler, WebApp
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.auth.service import AuthService
from dqlite_py.cluster.tokens import Token
from dqlite_py.config import Endpoint, ServerConfig
from dqlite_py.errors import StartRefused
from dqlite_py.http.web import BodyUnusable, WebHandler, WebRequest, WebResponse
from dqlite_py.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.loop.aside import run_in_daemon_thread
from dqlite_py.metrics.registry import CONTENT_TYPE, Metrics
from dqlite_py.replica.replica import Replica
from dqlite_py.server.services import Services
from dqlite_py.server.tls import Security
from dqlite_py.status.contract import Parts
from dqlite_py.status.site import StatusSite

if TYPE_CHECKING:
    from dqlite_py.api.rqlite import SqlOverHttp

log = logging.getLogger(__name__)

REPLACED = "{0} can not be loaded: restart this server if its program was upgraded"


class SqlPages(PathHandler):
    """Loads SQL over HTTP on the first request, because most servers never get one."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        calls: Calls,
        callers: WebCallers,
        most_bytes: int,
        scratch_directory: str = EXPORT_DIRECTORY,
    ) -> None:
        self._scratch_directory = scratch_directory
        self._parts = routes, calls, callers
        self._most_message_bytes = most_bytes
        self._loading: asyncio.Future[type[SqlOverHttp]] | None = None
        self._pages: WebHandler | None = None

    def serves(self, path: str) -> bool:
        """Return whether ``path`` belongs to SQL over HTTP."""
        return is_sql_path(path)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request.

        Raises BodyUnusable if an upgrade has replaced the modules that are still to be imported.
        """
        if self._pages is None:
            # The import takes 0.3 s of CPU time, for which the event loop would send no heartbeat.
            self._loading = self._loading or run_in_daemon_thread(_import_sql_http, "import")
            try:
                handler_class = await asyncio.shield(self._loading)
            except ImportError as error:
                self._loading = None
                log.error("SQL over HTTP can not be loaded", extra={"reason": str(error)})
                raise BodyUnusable(503, REPLACED.format(error.name)) from error
            self._pages = self._pages or handler_class(
                *self._parts,
                most_message_bytes=self._most_message_bytes,
                scratch_directory=self._scratch_directory,
            )
        await self._pages(request, response)


def _import_sql_http() -> type[SqlOverHttp]:
    from dqlite_py.api.rqlite import SqlOverHttp

    return SqlOverHttp


class Ports:
    """Owns all of a server's ports except the peer port, and binds the server's metrics."""

    def __init__(
        self,
        config: ServerConfig,
        security: Security,
        replica: Replica,
        machine: EtcdMachine,
        services: Services,
        counts: ServerCounts,
        token: Token,
    ) -> None:
        self._config = config
        self._tls = security.clients
        metrics, self._routes = Metrics(), services.calls()
        self._calls = Calls(self._routes.values(), _call_failed, config.observing)
        authority = security.authority
        pages = Pages(
            replica,
            machine,
            metrics.exposition,
            metrics_type=CONTENT_TYPE,
            authority=bytes if authority is None else authority.pem,
        )
        seen = Parts(replica, metrics, services.unguarded(), self._routes, self._calls)
        callers = self._callers(services.users)
        self._status = StatusSite(seen, services.users, callers, token)
        self.observe = self._status.samples.run
        self._clients = ClientServer(
            self._routes,
            self._web(pages, callers),
            self._calls,
            counts.connection_ended,
            max_request_bytes=config.limits.max_request_bytes,
            settings=config.serving,
        )
        measured = figures.Measured(
            replica,
            machine,
            services.hub,
            services.leases,
            services.gate,
            self._calls,
            self._clients,
            pages,
            counts,
            config.limits.quota_backend_bytes,
            security.upkeep.dates,
            services.backups,
        )
        figures.bind(metrics, measured)

    def _callers(self, users: AuthService) -> WebCallers:
        """Build the HTTP authenticator, with this server's host names and allowed origins."""
        serving = self._config.serving
        urls = (*self._config.member.advertise_client_urls, *serving.http_urls)
        names = {urlsplit(url).hostname or "" for url in urls}
        return WebCallers(users, serving.origins, names.union(map(str.lower, serving.hosts)))

    def _web(self, pages: Pages, callers: WebCallers) -> WebApp:
        """Build the metrics and HTTP-only servers; return the client port's HTTP handler."""
        serving, table = self._config.serving, pages.table()
        metrics = WebApp(table, self._status)
        self._metrics = HttpServer(metrics, _call_failed, reuse_port=serving.reuse_port)
        most_bytes = self._config.limits.max_request_bytes + REQUEST_OVERHEAD_BYTES
        gateway = Gateway(self._routes, self._calls, callers, most_message_bytes=most_bytes)
        scratch = f"{self._config.member.data_dir}/{EXPORT_DIRECTORY}"  # emptied at every start
        sql = SqlPages(self._routes, self._calls, callers, most_bytes, scratch)
        web = WebApp(
            table,
            gateway if serving.json_gateway else None,
            serving.origins,
            serving.hosts,
            sql=sql if serving.json_gateway else None,
        )
        self._http = HttpServer(
            web, _call_failed, reuse_port=serving.reuse_port, setting="listen-client-http-urls"
        )
        # Even with a separate HTTP port, joiners fetch /cacerts from the client port.
        return WebApp({"/cacerts": table["/cacerts"]}) if serving.http_urls else web

    async def open_for_metrics(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving metrics and health checks, before the server is ready for clients."""
        own = self._config.member
        try:
            await self._open_http(self._metrics, own.listen_metrics_urls, tasks)
        except StartRefused as error:
            if own.metrics_must_listen:
                raise
            # As with etcd, a second server on one machine must start without a flag for this port.
            log.warning("no metrics port", extra={"reason": error.reason})

    async def open_for_clients(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving clients. Raises StartRefused if an address cannot be bound."""
        await self._open_http(self._http, self._config.serving.http_urls, tasks)
        endpoints = _endpoints(self._config.member.listen_client_urls)
        await self._clients.start(endpoints, self._tls, "listen-client-urls")

    async def _open_http(
        self, server: HttpServer, urls: tuple[str, ...], tasks: asyncio.TaskGroup
    ) -> None:
        endpoints = _endpoints(urls)
        for secure, tls in ((False, None), (True, self._tls)):
            addresses = [one.address for one in endpoints if one.secure is secure]
            await server.start(addresses, tasks, tls)

    async def close(self, grace_s: float) -> None:
        """Accept no new calls, let running ones finish for ``grace_s``, then cancel them."""
        await self._clients.stop(grace_s)
        await self._metrics.stop()
        await self._http.stop()


def _endpoints(urls: tuple[str, ...]) -> list[Endpoint]:
    return [Endpoint.parse("listen-urls", url) for url in urls]


def _call_failed(path: str, error: BaseException) -> None:
    log.error("a call failed in a way it should not", exc_info=error, extra={"path": path})
