"""Requests that are not gRPC, whatever version of HTTP brought them.

A handler is written once, against these types, and serves HTTP/1.1 and HTTP/2 alike.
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
    """The body of a request is larger than the handler was willing to read.

    Raised by WebRequest.read; ``most_bytes`` is the limit. A handler that does not catch it
    makes the server answer 413.
    """

    def __init__(self, most_bytes: int) -> None:
        super().__init__(f"the body is larger than {most_bytes} bytes")
        self.most_bytes = most_bytes


class BodyUnusable(Exception):
    """The rest of a request's body can not be had: it is malformed, or it came too slowly.

    Raised while ``chunks`` is read; ``status`` is what the client is told. A handler that does not
    catch it makes the server answer so.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class Patience:
    """How long a body may keep its reader waiting in sum: it grows with what comes, to ``most_s``.

    From `endless` on the client may be silent for ever: the answer has begun, and what is left is a
    conversation.
    """

    __slots__ = ("_bytes_per_s", "_left_s", "_most_s", "endless")

    def __init__(self, most_s: float, bytes_per_s: int) -> None:
        self._most_s = self._left_s = most_s
        self._bytes_per_s = bytes_per_s
        self.endless = False

    def came(self, size_bytes: int) -> None:
        """Take note of a piece."""
        self._left_s = min(self._left_s + size_bytes / self._bytes_per_s, self._most_s)

    async def wait(self, coming: Awaitable[T]) -> T:
        """Wait for the next piece; raise BodyUnusable (408) when it takes too long."""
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
    """One request.

    ``path`` is as it was sent, without the query; ``headers`` has lower-case names, of a repeated
    one the values are joined with ", " (RFC 9110 section 5.3). ``chunks`` yields the body as it
    arrives and can be iterated once; reading slowly slows the client. It raises BodyUnusable.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    chunks: AsyncIterator[bytes]
    secure: bool = False  # over TLS
    certificate_name: str | None = None  # the subject's common name in a verified certificate
    client: str = ""  # the client's address
    budget: Budget | None = None  # what all incomplete bodies may take together
    whole: bytes | None = None  # the body, if all of it was there when the handler began

    async def read(self, most_bytes: int) -> bytes:
        """Return the whole body; raise BodyTooLarge if it has more than ``most_bytes``.

        Raises BodyUnusable (503) if all incomplete bodies together have too many bytes.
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
    """Yield a body that is here as a whole."""
    if body:
        yield body


class _Share:
    """What the body of one request holds of a budget; without one there is no limit."""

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
    """How a handler answers: ``start`` once, then any number of ``write``; returning ends it."""

    async def start(
        self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None
    ) -> None:
        """Send status and headers (lower-case names).

        With ``body_bytes`` the body has exactly this length, otherwise it is streamed and the
        response also has the ``UNBUFFERED`` header.
        """

    async def write(self, data: bytes) -> None:
        """Send a piece of the body; return when the transport has room for more."""


# An error that it raises is reported; the client gets 500 if nothing was sent, else the stream or
# connection is broken off, so that a cut answer never looks whole. Cancelled if the client goes.
WebHandler = Callable[[WebRequest, WebResponse], Awaitable[None]]


def within_budget(handler: WebHandler, budget: Budget) -> WebHandler:
    """Return a handler whose requests take from ``budget`` while their bodies are incomplete."""

    def handle(request: WebRequest, response: WebResponse) -> Awaitable[None]:
        if request.whole is None:  # otherwise all of it is here, and paid for
            request = replace(request, budget=budget)
        return handler(request, response)

    return handle
