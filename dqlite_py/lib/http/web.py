"""Request and response types for non-gRPC requests, independent of the HTTP version.

A handler written against these types serves both HTTP/1.1 and HTTP/2.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

from dqlite_py.lib.http.admission import Ticket
from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.h2.settings import SMALL_WINDOW_BYTES
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState

T = TypeVar("T")

SWITCHING_PROTOCOLS = 101
SLOW_BODY_STATUS = 408
BUDGET_EXHAUSTED_MESSAGE = "too many bytes of incomplete requests, try again later"
# Without this header nginx holds a streamed response back until its buffer is full.
NO_PROXY_BUFFERING_HEADER = ("x-accel-buffering", "no")


class BodyTooLarge(Exception):
    """The request body exceeds ``max_bytes``, the limit passed to ``WebRequest.read``.

    If the handler does not catch it, the server responds with status 413.
    """

    def __init__(self, max_bytes: int) -> None:
        super().__init__(f"the body is larger than {max_bytes} bytes")
        self.max_bytes = max_bytes


class BodyReadError(Exception):
    """A request body cannot be read: it is malformed, too slow, or over the memory budget.

    If the handler does not catch this error, the server responds with ``status`` and ``reason``.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class BodyTimeout:
    """Limits the total time that a handler waits for a request body.

    The remaining time starts at ``max_s``. It shrinks while the handler waits, and grows by one
    second per ``bytes_per_s`` received, up to ``max_s`` again. The server sets ``is_disabled`` when
    the response starts, because the client of a bidirectional stream may be silent indefinitely.
    """

    __slots__ = ("_bytes_per_s", "_left_s", "_max_s", "is_disabled")

    def __init__(self, max_s: float, bytes_per_s: int) -> None:
        self._max_s = self._left_s = max_s
        self._bytes_per_s = bytes_per_s
        self.is_disabled = False

    def on_data(self, size_bytes: int) -> None:
        """Extend the request body's timeout in proportion to the ``size_bytes`` just received."""
        self._left_s = min(self._left_s + size_bytes / self._bytes_per_s, self._max_s)

    async def wait(self, awaitable: Awaitable[T]) -> T:
        """Await the next chunk of the request body; raise BodyReadError (408) on timeout."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            async with asyncio.timeout(None if self.is_disabled else self._left_s):
                result = await awaitable
        except TimeoutError:
            raise BodyReadError(SLOW_BODY_STATUS, "timed out waiting for the request body") from None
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
    client_address: str = ""
    budget: RequestMemoryBudget | None = None  # shared by all incomplete bodies
    inline_body: bytes | None = None  # set if the body was complete when the handler started

    @property
    def wants_websocket(self) -> bool:
        """Whether the client requests an upgrade to WebSocket, which only HTTP/1.1 allows."""
        return self.headers.get("upgrade", "").lower() == "websocket"

    async def read(self, max_bytes: int) -> bytes:
        """Return the complete body; raise BodyTooLarge if it exceeds ``max_bytes``.

        A large body waits until the server has memory for it. Raises BodyReadError (503) if it is
        evicted from the memory budget for incomplete requests.
        """
        if self.inline_body is not None and len(self.inline_body) <= max_bytes:
            return self.inline_body
        async with self.receive(max_bytes) as body:
            return body

    @asynccontextmanager
    async def receive(self, max_bytes: int) -> AsyncIterator[bytes]:
        """Yield the body like ``read``, and let other large requests wait for it until the block ends."""
        if self.inline_body is not None:
            if len(self.inline_body) > max_bytes:
                raise BodyTooLarge(max_bytes)
            yield self.inline_body
            return
        reservation = _BodyReservation(self.budget)
        try:
            yield await self._read_chunks(max_bytes, reservation)
        finally:
            reservation.release_ticket()

    async def _read_chunks(self, max_bytes: int, reservation: _BodyReservation) -> bytes:
        body = bytearray()
        length = self.headers.get("content-length", "")
        expected_bytes = min(int(length), max_bytes) if length.isdecimal() and len(length) < 20 else None
        try:
            async with asyncio.timeout(None) as reservation.timeout:
                if expected_bytes is not None and expected_bytes > SMALL_WINDOW_BYTES:
                    await reservation.wait_for_admission(expected_bytes)
                async for chunk in self.chunks:
                    if len(body) + len(chunk) > max_bytes:
                        raise BodyTooLarge(max_bytes)
                    reservation.reserve(len(chunk))
                    body += chunk
                    if expected_bytes is None and len(body) > SMALL_WINDOW_BYTES:
                        expected_bytes = max_bytes
                        await reservation.wait_for_admission(max_bytes)
        except TimeoutError:
            if reservation.timeout.expired():
                raise BodyReadError(503, BUDGET_EXHAUSTED_MESSAGE) from None
            raise
        finally:
            reservation.release()
        return bytes(body)


async def single_chunk(body: bytes) -> AsyncIterator[bytes]:
    """Yield a complete body as a single chunk, or nothing if it is empty."""
    if body:
        yield body


class _BodyReservation:
    """The bytes that one request body has reserved in the memory budget, if there is a budget."""

    timeout: asyncio.Timeout

    def __init__(self, budget: RequestMemoryBudget | None) -> None:
        self._budget = budget
        self._held_bytes = 0
        self._is_evicted = False  # more of the body can arrive before the timeout fires
        self._ticket: Ticket | None = None

    async def wait_for_admission(self, size_bytes: int) -> None:
        client = CURRENT_CLIENT.get()
        if self._budget is not None and isinstance(client, ClientState):
            admitted = asyncio.Event()
            self._ticket = self._budget.request_admission(client, size_bytes, admitted.set)
            await admitted.wait()
            self._budget.evict_last(self)

    def release_ticket(self) -> None:
        if self._ticket is not None:
            self._ticket.release()

    def reserve(self, size_bytes: int) -> None:
        if self._budget is None:
            return
        if self._is_evicted or not self._budget.reserve(size_bytes, self):
            raise BodyReadError(503, BUDGET_EXHAUSTED_MESSAGE)
        self._held_bytes += size_bytes

    def release(self) -> None:
        if self._budget is not None:
            self._budget.reserve(-self._held_bytes, self)
            self._budget.remove_holder(self)
            self._held_bytes = 0

    def evict(self) -> None:
        self._is_evicted = True
        self.release()
        self.timeout.reschedule(asyncio.get_running_loop().time())


class WebResponse(Protocol):
    """The response to a web request.

    A handler calls ``start`` once, then ``write`` as often as needed.

    The response ends when the handler returns.
    """

    async def start(self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None) -> None:
        """Send the response's status and headers. Header names must be lower-case.

        With ``body_bytes``, the body must have exactly this length. Otherwise the body is streamed,
        and a header is added that stops proxies such as nginx from buffering it.

        Status 101 is valid once the body of a request for an upgrade has been read. ``write`` then
        sends its data unframed, and the connection closes when the handler returns.
        """

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the output buffer is full."""


# An exception from a handler is reported. The client gets status 500 if nothing was sent yet;
# otherwise the stream or connection is reset, so that a truncated response never looks complete. A
# handler is cancelled when its client disconnects.
WebHandler = Callable[[WebRequest, WebResponse], Awaitable[None]]


def with_memory_budget(handler: WebHandler, budget: RequestMemoryBudget) -> WebHandler:
    """Wrap ``handler`` so that partly received request bodies count against a memory budget."""

    def handle(request: WebRequest, response: WebResponse) -> Awaitable[None]:
        if request.inline_body is None:  # a complete body is already in memory
            request = replace(request, budget=budget)
        return handler(request, response)

    return handle
