"""An in-memory HTTP/1.1 connection on virtual time, with a handler that the test supplies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.lib.http.h1 import Http1Protocol
from dqlite_py.lib.http.h1_limits import Http1Limits
from dqlite_py.lib.http.web import WebHandler, WebRequest, WebResponse
from tests.kit.fakes.transport import FakeTransport, Reply, replies, settle
from tests.kit.simulation.loop import run_virtual

LIMITS = Http1Limits(
    max_header_bytes=1000,
    header_timeout_s=5.0,
    idle_timeout_s=60.0,
    body_timeout_s=10.0,
    min_body_bytes_per_s=100,
    read_ahead_bytes=1000,
    max_discarded_body_bytes=1000,
    write_ahead_bytes=1000,
    write_stall_timeout_s=20.0,
    half_closed_timeout_s=3.0,
    linger_s=1.0,
)


class Http1Harness:
    """One HTTP/1.1 connection, with a record of its requests and its observer's events."""

    def __init__(self, handler: WebHandler, owner: asyncio.TaskGroup, secure: bool, extra: dict[str, Any]) -> None:
        self.requests: list[WebRequest] = []
        self.reports: list[tuple[str, str]] = []
        self.cuts: list[str] = []
        self.closed_count = 0
        self._inner = handler
        self.protocol = Http1Protocol(self._handle, LIMITS, owner, self._report, secure, observer=self)
        self.transport = FakeTransport(self.protocol, extra)
        self.transport.secure = secure
        self.transport.connect()

    async def _handle(self, request: WebRequest, response: WebResponse) -> None:
        self.requests.append(request)
        await self._inner(request, response)

    def _report(self, path: str, error: BaseException) -> None:
        self.reports.append((path, repr(error)))

    def on_client_dropped(self, reason: str) -> None:
        self.cuts.append(reason)

    def on_closed(self, protocol: Http1Protocol) -> None:
        assert protocol is self.protocol
        self.closed_count += 1

    async def send(self, *pieces: bytes) -> None:
        """Send the chunks, letting the server process each before the next."""
        for piece in pieces:
            self.transport.receive(piece)
            await settle()

    def answers(self, *methods: str) -> list[Reply]:
        return replies(bytes(self.transport.sent), *(methods or ("GET",)))

    @property
    def paths(self) -> list[str]:
        return [request.path for request in self.requests]


def serving(
    scenario: Callable[[Http1Harness], Awaitable[None]],
    handler: WebHandler | None = None,
    *,
    secure: bool = False,
    extra: dict[str, Any] | None = None,
) -> Http1Harness:
    """Run a scenario, then disconnect the client and check that no task is left."""
    sites = []

    async def main() -> None:
        async with asyncio.TaskGroup() as owner:
            site = Http1Harness(handler or hello, owner, secure, extra or {})
            sites.append(site)
            await scenario(site)
            site.transport.reset()
            await settle()
        assert site.closed_count == 1

    run_virtual(main)
    return sites[0]


async def hello(request: WebRequest, response: WebResponse) -> None:
    """Respond with the request's path."""
    body = request.path.encode()
    await response.start(200, [("content-type", "text/plain")], body_bytes=len(body))
    await response.write(body)


def get(path: str, *headers: str, method: str = "GET") -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "host: x", *headers, "", ""]
    return "\r\n".join(lines).encode()


async def echo(request: WebRequest, response: WebResponse) -> None:
    """Echo each chunk of the body as it arrives."""
    await response.start(200, [])
    async for chunk in request.chunks:
        await response.write(chunk)


async def measure(request: WebRequest, response: WebResponse) -> None:
    """Read the complete body, and respond with its length."""
    size = str(len(await request.read(100_000))).encode()
    await response.start(200, [], body_bytes=len(size))
    await response.write(size)
