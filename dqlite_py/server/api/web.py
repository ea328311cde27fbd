"""Routing of HTTP requests that are not gRPC: pages, the JSON gateway and SQL over HTTP."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol
from urllib.parse import parse_qs

from dqlite_py.lib.http.web import WebRequest, WebResponse

TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
JSON_CONTENT_TYPE = "application/json"
ANY_HOST = ("*",)
UNKNOWN_HOST_MESSAGE = "the server does not know this host name: use TLS, or add the name to --host-whitelist"
MAX_PAGE_BODY_BYTES = 64 * 1024  # pages need no body, but a client may send one

# Exactly etcd's values, because browsers compare them with what a script wants to send.
CORS_METHODS = "POST, GET, OPTIONS, PUT, DELETE"
CORS_HEADERS = "accept, content-type, authorization"

Headers = list[tuple[str, str]]
QueryParams = Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True)
class PageResponse:
    """The complete HTTP response of a simple page, such as /health."""

    body: bytes
    status: int = 200
    content_type: str = TEXT_CONTENT_TYPE
    headers: tuple[tuple[str, str], ...] = ()


PageHandler = Callable[[QueryParams], Awaitable[PageResponse]]


class PathHandler(Protocol):
    """An HTTP handler that owns a set of URL paths, such as the JSON gateway."""

    def serves(self, path: str) -> bool:
        """Return whether this handler serves requests for ``path``."""

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request for a path that ``serves`` accepted."""


class WebApp:
    """The top-level HTTP handler of a port, which routes each request by its URL path.

    A request goes to the JSON gateway, to SQL over HTTP, to Hrana, to the reports for k3s's proxy,
    or to one of the simple ``pages`` such as /health. A page serves GET and HEAD for one exact path.
    An error that a page raises propagates to the HTTP server.

    ``origins`` are the web origins whose scripts may read responses (etcd's --cors). If there are
    none, no CORS headers are sent. ``hosts`` are the host names that a request without TLS may
    address (etcd's --host-whitelist; "*" is any), as a defence against DNS rebinding.
    """

    def __init__(
        self,
        pages: Mapping[str, PageHandler],
        gateway: PathHandler | None = None,
        origins: Collection[str] = (),
        hosts: Collection[str] = ANY_HOST,
        *,
        sql: PathHandler | None = None,
        hrana: PathHandler | None = None,
        proxy: PathHandler | None = None,
    ) -> None:
        self._pages = pages
        self._handlers = [handler for handler in (sql, hrana, gateway, proxy) if handler is not None]
        self._hrana = hrana
        self._origins = frozenset(origins)
        self._hosts = frozenset(hosts)

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request: check its Host header, add the CORS headers, and pass it to the
        handler of its path.
        """
        if not request.secure and not self._is_allowed_host(request):
            await request.read(MAX_PAGE_BODY_BYTES)
            await send_page(response, error_page(421, UNKNOWN_HOST_MESSAGE))
            return
        if self._origins:
            response = _WithHeaders(response, self._cors(request))
            if request.method == "OPTIONS":
                await response.start(200, [], body_bytes=0)
                return
        for handler in self._handlers:
            if handler.serves(request.path):
                await handler(request, response)
                return
        # Some of libSQL's clients use the root, where other requests get etcd's status 404.
        if self._hrana is not None and request.path == "/" and (request.method == "POST" or request.wants_websocket):
            await self._hrana(request, response)
            return
        # So that the response does not precede the end of the request.
        await request.read(MAX_PAGE_BODY_BYTES)
        await send_page(response, await self._page(request))

    async def _page(self, request: WebRequest) -> PageResponse:
        page = self._pages.get(request.path)
        if page is None:
            return error_page(404, "404 page not found")
        if request.method not in {"GET", "HEAD"}:
            return error_page(405, "Method Not Allowed", ("allow", "GET"))
        return await page(parse_qs(request.query, keep_blank_values=True))

    def _is_allowed_host(self, request: WebRequest) -> bool:
        """Return whether the request's Host header is one of the allowed ``hosts``."""
        if "*" in self._hosts:
            return True
        host, _, port = request.headers.get("host", "").rpartition(":")
        name = host if host and port.isdecimal() else request.headers.get("host", "")
        return name.strip("[]") in self._hosts

    def _cors(self, request: WebRequest) -> Headers:
        origin = request.headers.get("origin", "")
        if origin not in self._origins:
            return []
        return [
            ("access-control-allow-headers", CORS_HEADERS),
            ("access-control-allow-methods", CORS_METHODS),
            ("access-control-allow-origin", origin),
        ]


class _WithHeaders:
    """Wraps an HTTP response to add headers when the response starts."""

    def __init__(self, response: WebResponse, headers: Headers) -> None:
        self._response = response
        self._headers = headers
        self.write = response.write

    async def start(self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None) -> None:
        await self._response.start(status, [*self._headers, *headers], body_bytes=body_bytes)


def error_page(status: int, text: str, *headers: tuple[str, str]) -> PageResponse:
    """Return a plain-text error response in the format of etcd's pages."""
    more = (("x-content-type-options", "nosniff"), *headers)
    return PageResponse(f"{text}\n".encode(), status, TEXT_CONTENT_TYPE, more)


async def send_page(response: WebResponse, page_response: PageResponse) -> None:
    """Send a page's status, headers and body."""
    headers = [("content-type", page_response.content_type), *page_response.headers]
    await response.start(page_response.status, headers, body_bytes=len(page_response.body))
    await response.write(page_response.body)
