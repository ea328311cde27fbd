"""Request and response types for non-gRPC requests, independent of the HTTP version.

A handler written against these types serves both HTTP/1.1 and HTTP/2.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol, TypeVar

from dqlite_py.http.budget import Budget
from dqlite_py.records import dataclass

T = TypeVar("T")

SLOW_BODY = 408
TOO_MUCH = "too many bytes of incomplete requests, try again later"
# Without this header nginx holds a streamed response back until its buffer is full.
UNBUFFERED = ("x-accel-buffering", "no")


class BodyTooLarge(Exception):
    """The request body exceeds ``max_bytes``, the limit passed to ``WebRequest.read``.

    If the handler does not catch it, the server responds with status 413.
    """

    def __init__(self, most_bytes: int) -> None:
        super().__init__(f"the body is larger than {most_bytes} bytes")
        self.most_bytes = most_bytes


class BodyUnusable(Exception):
    """The rest of a request body cannot be read: it is malformed, too slow, or over the budget.

    If the handler does not catch it, the server responds with ``status`` and ``reason``.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class Patience:
    """Limits the total time that a handler waits for a request body.

    Waiting uses the allowance up, and received bytes replenish it up to ``max_s``. The server sets
    ``is_disabled`` when the response starts, because the client of a bidirectional stream may be
    silent indefinitely.
    """

    __slots__ = ("_bytes_per_s", "_left_s", "_most_s", "endless")

    def __init__(self, most_s: float, bytes_per_s: int) -> None:
        self._most_s = self._left_s = most_s
        self._bytes_per_s = bytes_per_s
        self.endless = False

    def came(self, size_bytes: int) -> None:
        """Extend the allowance for a received chunk of the body."""
        self._left_s = min(self._left_s + size_bytes / self._bytes_per_s, self._most_s)

    async def wait(self, coming: Awaitable[T]) -> T:
        """Await the next chunk; raise BodyReadError (408) if the allowance runs out first."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            async with asyncio.timeout(None if self.endless else self._left_s):
                result = await coming
        except TimeoutError:
            raise BodyUnusable(SLOW_BODY, "the body of the request comes too slowly") from None
        self._left_s -= loop.time() - began_s
        return result


@dataclass(frozen=True, slots=True)
class WebRequest:
    """A non-gRPC HTTP request.

    ``path`` is not decoded, and excludes the query. ``headers`` has lower-case names, and the
    values of a repeated header are joined with ", " (RFC 9110 section 5.3). ``chunks`` yields the
    body as it arrives, can be iterated once, and may raise BodyReadError. Reading it slowly applies
    backpressure to the client.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    chunks: AsyncIterator[bytes]
    secure: bool = False  # over TLS
    certificate_name: str | None = None  # the subject's common name in a verified certificate
    client: str = ""
    budget: Budget | None = None  # shared by all incomplete bodies
    whole: bytes | None = None  # set if the body was complete when the handler started

    async def read(self, most_bytes: int) -> bytes:
        """Return the complete body; raise BodyTooLarge if it exceeds ``max_bytes``.

        Raises BodyReadError (503) if the memory budget for incomplete requests is used up.
        """
        if self.whole is not None:
            if len(self.whole) > most_bytes:
                raise BodyTooLarge(most_bytes)
            return self.whole
        body = bytearray()
        share = _Share(self.budget)
        try:
            async with asyncio.timeout(None) as share.patience:
                async for chunk in self.chunks:
                    if len(body) + len(chunk) > most_bytes:
                        raise BodyTooLarge(most_bytes)
                    share.take(len(chunk))
                    body += chunk
        except TimeoutError:
            if share.patience.expired():
                raise BodyUnusable(503, TOO_MUCH) from None
            raise
        finally:
            share.give_back()
        return bytes(body)


async def in_one(body: bytes) -> AsyncIterator[bytes]:
    """Yield a complete body as a single chunk, or nothing if it is empty."""
    if body:
        yield body


class _Share:
    """The bytes that one request body has reserved in the memory budget, if there is a budget."""

    patience: asyncio.Timeout

    def __init__(self, budget: Budget | None) -> None:
        self._budget = budget
        self._held_bytes = 0
        self._has_given_way = False  # more of the body can arrive before the timeout fires

    def take(self, size_bytes: int) -> None:
        if self._budget is None:
            return
        if self._has_given_way or not self._budget.take(size_bytes, self):
            raise BodyUnusable(503, TOO_MUCH)
        self._held_bytes += size_bytes

    def give_back(self) -> None:
        if self._budget is not None:
            self._budget.take(-self._held_bytes, self)
            self._budget.forget(self)
            self._held_bytes = 0

    def give_way(self) -> None:
        self._has_given_way = True
        self.give_back()
        self.patience.reschedule(asyncio.get_running_loop().time())


class WebResponse(Protocol):
    """The response to a web request.

    A handler calls ``start`` once, then ``write`` as often as needed.

    The response ends when the handler returns.
    """

    async def start(
        self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None
    ) -> None:
        """Send the response's status and headers, whose names must be lower-case.

        With ``body_bytes``, the body must have exactly this length. Otherwise it is streamed, and
        ``NO_PROXY_BUFFERING_HEADER`` is added.
        """

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the output buffer is full."""


# An exception from a handler is reported. The client gets status 500 if nothing was sent yet;
# otherwise the stream or connection is reset, so that a truncated response never looks complete. A
# handler is cancelled when its client disconnects.
WebHandler = Callable[[WebRequest, WebResponse], Awaitable[None]]


def within_budget(handler: WebHandler, budget: Budget) -> WebHandler:
    """Wrap ``handler`` so that incomplete request bodies are charged to ``budget``."""

    def handle(request: WebRequest, response: WebResponse) -> Awaitable[None]:
        if request.whole is None:  # a complete body is already in memory
            request = replace(request, budget=budget)
        return handler(request, response)

    return handle
