"""The entry point of the status page, and of the peer call that supplies its data.

A server imports this module at start. The rendering modules are imported on the first request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cache
from typing import TYPE_CHECKING, Any

from dqlite_py.api.web import PathHandler
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.auth.service import AuthService
from dqlite_py.cluster.tokens import Token
from dqlite_py.http.web import WebRequest, WebResponse
from dqlite_py.replica.replica import Replica
from dqlite_py.status.contract import ALIAS, BELOW, PAGE, REPORT, Parts
from dqlite_py.status.samples import Samples

if TYPE_CHECKING:
    from dqlite_py.status.overview import Overview
    from dqlite_py.status.pages import StatusPages


def lazy_overview(replica: Replica) -> Callable[[bool], Awaitable[dict[str, Any]]]:
    """Return a function that builds the cluster overview, with or without details for root."""

    @cache
    def create(detailed: bool) -> Overview:
        from dqlite_py.status.overview import Overview

        return Overview(replica, detailed=detailed)

    return lambda detailed: create(detailed).look()


class StatusSite(PathHandler):
    """Serves the status page and owns this member's metric history. Use only on the event loop."""

    def __init__(self, parts: Parts, users: AuthService, callers: WebCallers, token: Token) -> None:
        self._parts = parts
        self._users = users
        self._callers = callers
        self._token = token
        self._pages: StatusPages | None = None
        self.samples = Samples(parts.metrics)
        parts.replica.register_call(REPORT, self._tell)

    def serves(self, path: str) -> bool:
        """Return whether ``path`` is the status page or below it."""
        return path in {PAGE, ALIAS} or path.startswith(BELOW)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request, loading the page's modules on first use."""
        if self._pages is None:
            from dqlite_py.status.logins import Logins
            from dqlite_py.status.pages import StatusPages

            logins = Logins(self._parts, self._users.book, self._callers, self._token)
            self._pages = StatusPages(self._parts, logins, self._callers)
        await self._pages.answer(request, response)

    async def _tell(self, _payload: bytes) -> bytes:
        from dqlite_py.status import report

        return await report.tell(self._parts.own, self._parts.metrics, self.samples)
