"""The HTTP endpoints of the status page: static files, the overview and the data browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from importlib.resources import files
from typing import Any, Final
from urllib.parse import parse_qs

from dqlite_py.errors import NoLeader, RequestTimeout, TooManyRequests
from dqlite_py.lib.http.grpc.service import CallContext, GrpcError
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.server.api.gateway import HTTP_STATUS_BY_CODE
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, MAX_PAGE_BODY_BYTES, PageResponse, error_page, send_page
from dqlite_py.server.status.contract import STATUS_PAGE_ALIAS, STATUS_PAGE_PATH, STATUS_PATH_PREFIX, StatusDependencies
from dqlite_py.server.status.error_texts import explain
from dqlite_py.server.status.key_browser import KeyBrowser
from dqlite_py.server.status.logins import StatusPageLogins
from dqlite_py.server.status.overview import OverviewCollector
from dqlite_py.server.status.table_browser import TableBrowser

CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
STATIC_FILES: Final = (
    *("data.html", "style.css", "icon.svg"),
    *("dom.js", "plot.js", "session.js", "status.js", "data.js", "usage.js", "values.js"),
)
CATCH_UP_TIMEOUT_S: Final = 2.0  # afterwards, the data browser shows local data as possibly stale
# Allows only this server's files: no inline script or style, no forms, and no framing by other
# sites.
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
SECURITY_HEADERS: Final = (
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
)


class StatusPages:
    """Serves the web status page and its JSON endpoints.

    Browsing etcd keys and table rows requires a login.
    """

    def __init__(
        self, dependencies: StatusDependencies, logins: StatusPageLogins, authenticator: HttpAuthenticator
    ) -> None:
        # The overview needs no login.
        self._overview = OverviewCollector(dependencies.replica, detailed=False)
        self._cluster_name = dependencies.cluster_name
        self._authenticator = authenticator
        self._logins = logins
        self._replica = dependencies.replica
        self._tables = TableBrowser(dependencies)
        self._keys = KeyBrowser(dependencies, authenticator.auth_service)
        self._pages = {
            STATUS_PAGE_PATH: "index.html",
            STATUS_PAGE_ALIAS: "index.html",
            **{f"{STATUS_PATH_PREFIX}{name}": name for name in STATIC_FILES},
        }

    async def handle_request(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request for the status page or a path below it."""
        body = await request.read(MAX_PAGE_BODY_BYTES)
        path = request.path
        if path == f"{STATUS_PATH_PREFIX}login":
            page = await self._login(request, body)
        elif request.method not in {"GET", "HEAD"}:
            page = error_page(405, "Method Not Allowed", ("allow", "GET"))
        elif path in self._pages:
            page = _file(self._pages[path])
        elif path == f"{STATUS_PATH_PREFIX}now":
            page = await _json_or_error(lambda: self._current_overview(request))
        elif path.startswith(f"{STATUS_PATH_PREFIX}data/"):
            page = await self._data(request, path.removeprefix(f"{STATUS_PATH_PREFIX}data/"))
        else:
            page = error_page(404, "404 page not found")
        await send_page(response, page)

    async def _current_overview(self, request: WebRequest) -> Any:
        self._authenticator.reject_cross_origin(request)  # other sites must not read member names
        return {**await self._overview.collect(), "cluster_name": self._cluster_name}

    async def _login(self, request: WebRequest, body: bytes) -> PageResponse:
        if request.method == "GET":
            return _json(self._logins.login_requirements(request))
        if request.method == "DELETE":
            return await _json_or_error(lambda: self._logins.log_out(request))
        if request.method != "POST" or request.headers.get("content-type") != JSON_CONTENT_TYPE:
            return error_page(405, "login requires a POST request with a JSON body", ("allow", "GET, POST, DELETE"))
        return await _json_or_error(lambda: self._logins.log_in(request, body))

    async def _data(self, request: WebRequest, what: str) -> PageResponse:
        reads: Mapping[str, Callable[..., Awaitable[Any]]] = {
            "databases": self._tables.list_databases,
            "tables": self._tables.list_tables,
            "rows": self._tables.list_rows,
            "cell": self._tables.get_cell,
            "keys": self._keys.list_keys,
            "value": self._keys.get_value,
            "usage": self._tables.report_usage,
        }
        if what not in reads:
            return error_page(404, "404 page not found")
        params = {name: values[-1] for name, values in parse_qs(request.query).items()}

        async def read(call: CallContext) -> Any:
            is_current = await self._catch_up()
            return await reads[what](call, params) | {"stale": not is_current}

        return await _json_or_error(lambda: self._logins.run_in_session(request, read))

    async def _catch_up(self) -> bool:
        """Wait briefly until this member has all acknowledged writes, and return whether it has them."""
        if not self._replica.leader_id:
            return False
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await self._replica.read_barrier()
        except (TimeoutError, NoLeader, RequestTimeout, TooManyRequests):
            return False
        return True


async def _json_or_error(work: Callable[[], Awaitable[Any]]) -> PageResponse:
    """Return the result of ``work`` as a JSON response, or a JSON error if it raises GrpcError."""
    try:
        return _json(await work())
    except GrpcError as refused:
        status = HTTP_STATUS_BY_CODE.get(refused.code, HTTPStatus.INTERNAL_SERVER_ERROR)
        return _json({"error": explain(refused)}, status)


def _json(value: Any, status: int = 200) -> PageResponse:
    return PageResponse(json.dumps(value, separators=(",", ":")).encode(), status, JSON_CONTENT_TYPE, SECURITY_HEADERS)


def _file(name: str) -> PageResponse:
    data = files("dqlite_py.server.status").joinpath("web", name).read_bytes()
    kind = CONTENT_TYPES[name.rpartition(".")[2]]
    return PageResponse(data, 200, kind, SECURITY_HEADERS)
