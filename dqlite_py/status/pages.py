"""The HTTP endpoints of the status page: static files, the overview and the data browser."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from importlib.resources import files
from typing import Any, Final
from urllib.parse import parse_qs

from dqlite_py.api.gateway import HTTP_STATUS
from dqlite_py.api.web import JSON, PAGE_BODY_BYTES, Answer, refusal, send
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.web import WebRequest, WebResponse
from dqlite_py.status.browser import Browser
from dqlite_py.status.contract import ALIAS, BELOW, PAGE, Parts
from dqlite_py.status.logins import Logins
from dqlite_py.status.overview import Overview

TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
FILES: Final = ("data.html", "style.css", "dom.js", "plot.js", "status.js", "data.js", "icon.svg")
# Allows only this server's files: no inline script or style, no forms, and no framing by other
# sites.
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
HEADERS: Final = (
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
)


class StatusPages:
    """Serves the paths of the status page. Keys and rows require a login."""

    def __init__(self, parts: Parts, logins: Logins, callers: WebCallers) -> None:
        self._overview = Overview(parts.replica, detailed=False)  # the overview needs no login
        self._callers = callers
        self._logins = logins
        self._browser = Browser(parts)
        self._pages = {
            PAGE: "index.html",
            ALIAS: "index.html",
            **{f"{BELOW}{name}": name for name in FILES},
        }

    async def answer(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request for the status page or a path below it."""
        body = await request.read(PAGE_BODY_BYTES)
        path = request.path
        if path == f"{BELOW}login":
            answer = await self._login(request, body)
        elif request.method not in {"GET", "HEAD"}:
            answer = refusal(405, "Method Not Allowed", ("allow", "GET"))
        elif path in self._pages:
            answer = _file(self._pages[path])
        elif path == f"{BELOW}now":
            answer = await _told(lambda: self._now(request))
        elif path.startswith(f"{BELOW}data/"):
            answer = await self._data(request, path.removeprefix(f"{BELOW}data/"))
        else:
            answer = refusal(404, "404 page not found")
        await send(response, answer)

    async def _now(self, request: WebRequest) -> Any:
        self._callers.refuse_foreign(request)  # other sites must not read member names
        return await self._overview.look()

    async def _login(self, request: WebRequest, body: bytes) -> Answer:
        if request.method == "GET":
            return _json(self._logins.wanted(request))
        if request.method != "POST" or request.headers.get("content-type") != JSON:
            return refusal(405, "a login is a POST of JSON", ("allow", "GET, POST"))
        return await _told(lambda: self._logins.log_in(request, body))

    async def _data(self, request: WebRequest, what: str) -> Answer:
        reads: Mapping[str, Callable[..., Awaitable[Any]]] = {
            "databases": self._browser.databases,
            "tables": self._browser.tables,
            "rows": self._browser.rows,
            "keys": self._browser.keys,
            "value": self._browser.value,
        }
        if what not in reads:
            return refusal(404, "404 page not found")
        asked = {name: values[-1] for name, values in parse_qs(request.query).items()}

        async def read() -> Any:
            return await reads[what](self._logins.call(request), asked)

        return await _told(read)


async def _told(work: Callable[[], Awaitable[Any]]) -> Answer:
    """Return the result of ``work`` as a JSON response, or a JSON error if it raises Refused."""
    try:
        return _json(await work())
    except Refused as refused:
        status = HTTP_STATUS.get(refused.code, HTTPStatus.INTERNAL_SERVER_ERROR)
        return _json({"error": refused.text}, status)


def _json(found: Any, status: int = 200) -> Answer:
    return Answer(json.dumps(found, separators=(",", ":")).encode(), status, JSON, HEADERS)


def _file(name: str) -> Answer:
    data = files("dqlite_py.status").joinpath("web", name).read_bytes()
    kind = TYPES[name.rpartition(".")[2]]
    return Answer(data, 200, kind, HEADERS)
