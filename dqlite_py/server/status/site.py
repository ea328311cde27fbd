"""The entry point of the web status page.

It also serves the requests of other members for this member's status report.

A server imports this module at start. The modules that render the page are imported on the first
request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cache
from typing import TYPE_CHECKING, Any

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.web import PathHandler
from dqlite_py.server.status.contract import (
    REPORT_PEER_CALL,
    STATUS_PAGE_ALIAS,
    STATUS_PAGE_PATH,
    STATUS_PATH_PREFIX,
    StatusDependencies,
)
from dqlite_py.server.status.samples import MetricHistory

if TYPE_CHECKING:
    from dqlite_py.server.status.overview import OverviewCollector
    from dqlite_py.server.status.pages import StatusPages


def make_lazy_overview_collector(replica: Replica) -> Callable[[bool], Awaitable[dict[str, Any]]]:
    """Return a function that builds the cluster overview for `dqlite-py top`.

    The function imports the necessary modules on its first call. It takes one boolean argument:
    whether to include backup locations, errors and database names, which only the root user may see.
    """

    @cache
    def create(detailed: bool) -> OverviewCollector:
        from dqlite_py.server.status.overview import OverviewCollector

        return OverviewCollector(replica, detailed=detailed)

    return lambda detailed: create(detailed).collect()


class StatusSite(PathHandler):
    """Serves the status page and owns this member's metric history. Use only on the event loop."""

    def __init__(self, dependencies: StatusDependencies, authenticator: HttpAuthenticator, token: ClusterToken) -> None:
        self._dependencies = dependencies
        self._authenticator = authenticator
        self._token = token
        self._pages: StatusPages | None = None
        self.history = MetricHistory(dependencies.metrics)
        dependencies.replica.register_call(REPORT_PEER_CALL, self._serve_report)

    def serves(self, path: str) -> bool:
        """Return whether ``path`` is the status page or below it."""
        return path in {STATUS_PAGE_PATH, STATUS_PAGE_ALIAS} or path.startswith(STATUS_PATH_PREFIX)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request, loading the page's modules on first use."""
        if self._pages is None:
            from dqlite_py.server.status.logins import StatusPageLogins
            from dqlite_py.server.status.pages import StatusPages

            logins = StatusPageLogins(self._dependencies, self._authenticator, self._token)
            self._pages = StatusPages(self._dependencies, logins, self._authenticator)
        await self._pages.handle_request(request, response)

    async def _serve_report(self, _payload: bytes) -> bytes:
        from dqlite_py.server.status import report

        return await report.encode_report(
            self._dependencies.unguarded_handlers, self._dependencies.metrics, self.history
        )
