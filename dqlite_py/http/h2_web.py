"""Non-gRPC requests over HTTP/2, such as the JSON and page requests that curl makes with TLS."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from dqlite_py.http.budget import Budget, UnreadInput
from dqlite_py.http.h2.connection import Connection
from dqlite_py.http.h2.frames import ErrorCode
from dqlite_py.http.h2.request_head import RequestHead
from dqlite_py.http.h2.sender import Stream
from dqlite_py.http.owner import TaskOwner
from dqlite_py.http.web import (
    SLOW_BODY,
    UNBUFFERED,
    BodyTooLarge,
    BodyUnusable,
    Patience,
    WebHandler,
    WebRequest,
    in_one,
)

QUEUE_BYTES = 64 * 1024
WHOLE_BYTES = 1024  # a complete body up to this size is not charged to the budget
REST_BYTES = 64 * 1024  # of an unread body, after the response is ready
REST_S = 1.0


class WebHost(Protocol):
    """The parts of ``H2Protocol`` that a non-gRPC request uses."""

    connection: Connection
    owner: TaskOwner
    loop: asyncio.AbstractEventLoop
    secure: bool
    certificate_name: str | None
    address: str

    def wrote(self) -> None:
        """Write the connection's pending output to the socket soon."""

    def cut(self, reason: str) -> None:
        """Count a request that the server dropped, with a short reason as the metric label."""


class H2WebCall:
    """Runs a ``WebHandler`` on an HTTP/2 stream, and serves as the handler's ``WebResponse``."""

    def __init__(
        self,
        host: WebHost,
        stream: Stream,
        handler: WebHandler,
        failed: Callable[[str, BaseException], None],
        budget: Budget,
        patience: Patience,
    ) -> None:
        self._host = host
        self._stream = stream
        self._handler = handler
        self._failed = failed
        self._budget = budget
        self._patience = patience
        self._chunks = bytearray()  # a single buffer, so tiny frames add no overhead
        self._unread = UnreadInput(budget, self._give_up)
        self._client_done = False
        self._arrived: asyncio.Future[None] | None = None
        self._room: asyncio.Future[None] | None = None
        self._started = False
        self._head_only = stream.head.method == b"HEAD"
        self._over = False
        self._left_bytes = -1  # of the response body, if its length is known
        self._task: asyncio.Task[Any] | None = None

    def begin(self, *, ended: bool) -> None:
        """Start the handler's task. ``ended`` means that the request has no body."""
        self._client_done = ended
        self._task = self._host.owner.create_task(self._run())
        self._task.add_done_callback(self._ended)

    # --- events from the connection ---------------------------------------------------------------

    def body(self, data: bytes, *, ended: bool) -> None:
        """Buffer a chunk of the request body.

        The flow-control window reopens as the handler reads it.
        """
        if self._over:
            return
        if data:
            self._chunks += data
            self._unread.set(len(self._chunks))
        self._client_done = ended
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    def reset(self, code: int) -> None:
        """Cancel the handler, because the stream was reset or the connection closed."""
        self._over = True
        if self._task is not None:
            self._task.cancel()

    def drained(self) -> None:
        """Wake a handler that waits to write, if the stream's send queue is short enough again."""
        room = self._room
        if room is not None and self._stream.queued_bytes <= QUEUE_BYTES // 2:
            self._room = None
            if not room.done():
                room.set_result(None)

    # --- WebResponse ---

    async def start(
        self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None
    ) -> None:
        """Send the response's status and headers."""
        assert not self._started
        self._started = self._patience.endless = True
        if body_bytes is None:
            headers = [*headers, UNBUFFERED]
        fields = [(b":status", b"%d" % status)]
        fields += [(name.encode("ascii"), value.encode("latin-1")) for name, value in headers]
        if body_bytes is not None:
            fields.append((b"content-length", b"%d" % body_bytes))
            self._left_bytes = body_bytes
        if not self._over:
            connection = self._host.connection
            block = connection.encoder.encode(tuple(fields))
            connection.headers(self._stream, block, end=False)
            self._host.wrote()

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the send queue is full."""
        if self._over or self._head_only or not data:
            return
        self._left_bytes -= len(data)
        # If the client is still sending, the response stays open; see ``_discard_body``.
        self._over = self._client_done and not self._left_bytes
        self._host.connection.data(self._stream, data, end=self._over)
        self._host.wrote()
        if self._stream.queued_bytes > QUEUE_BYTES:
            self._room = self._host.loop.create_future()
            await self._room

    # --- internals --------------------------------------------------------------------------------

    def _give_up(self) -> None:
        self._host.cut("unread_input")
        self._break_off(ErrorCode.ENHANCE_YOUR_CALM)
        self.reset(ErrorCode.ENHANCE_YOUR_CALM)

    def _ended(self, _task: object) -> None:
        self._unread.close()
        self._chunks.clear()  # otherwise it would wait for the garbage collector

    async def _run(self) -> None:
        # Most bodies arrive in the same read as their headers.
        is_whole = self._client_done and len(self._chunks) <= WHOLE_BYTES
        whole = self._taken() if is_whole else None
        chunks = self._body() if whole is None else in_one(whole)
        request = _request(self._stream.head, chunks, self._host, self._budget, whole)
        try:
            await self._handler(request, self)
            if not self._started:
                raise AssertionError("a handler returned without an answer")
            await self._read_rest()
        except asyncio.CancelledError:
            self._break_off(ErrorCode.CANCEL)
            raise
        except BodyTooLarge as error:
            await self._refuse(413, str(error))
        except BodyUnusable as error:
            if error.status == SLOW_BODY:
                self._host.cut("slow_body")
            await self._refuse(error.status, error.reason)
        except Exception as error:
            self._failed(request.path, error)
            await self._refuse(500, "internal error")
        else:
            self._end()

    async def _refuse(self, status: int, text: str) -> None:
        if self._started:
            self._break_off(ErrorCode.INTERNAL_ERROR)
            return
        body = text.encode() + b"\n"
        await self.start(status, [("content-type", "text/plain")], body_bytes=len(body))
        await self.write(body)
        self._end()

    async def _read_rest(self) -> None:
        """Read a short body that the handler ignored, because curl fails on a reset stream."""
        if self._client_done and not self._chunks:
            return
        left_bytes = REST_BYTES
        with suppress(TimeoutError):
            async with asyncio.timeout(REST_S):
                async for chunk in self._body():
                    left_bytes -= len(chunk)
                    if left_bytes < 0:
                        return

    def _end(self) -> None:
        if not self._over:
            self._over = True
            self._host.connection.data(self._stream, b"", end=True)
            self._host.wrote()

    def _break_off(self, code: ErrorCode) -> None:
        if not self._over:
            self._over = True
            self._host.connection.reset_stream(self._stream, code)
            self._host.wrote()

    def _taken(self) -> bytes:
        """Return the buffered part of the body, and return its size to the flow-control window."""
        chunk = bytes(self._chunks)
        if chunk:
            self._chunks.clear()
            self._unread.set(0)
            self._patience.came(len(chunk))
            self._host.connection.consumed(self._stream, len(chunk))
            self._host.wrote()
        return chunk

    async def _body(self) -> AsyncIterator[bytes]:
        while True:
            while self._chunks:
                yield self._taken()
            if self._client_done:
                return
            self._arrived = self._host.loop.create_future()
            await self._patience.wait(self._arrived)
            self._arrived = None


def _request(
    head: RequestHead,
    chunks: AsyncIterator[bytes],
    host: WebHost,
    budget: Budget,
    whole: bytes | None,
) -> WebRequest:
    headers: dict[str, str] = {}
    for name_bytes, value_bytes in head.fields:
        name, value = name_bytes.decode("ascii"), value_bytes.decode("latin-1")
        # Cookies may be split across fields, and have their own separator (RFC 9113 section 8.2.3).
        between = "; " if name == "cookie" else ", "
        headers[name] = f"{headers[name]}{between}{value}" if name in headers else value
    if head.authority:
        headers.setdefault("host", head.authority.decode("latin-1"))
    path, _, query = head.path.decode("latin-1").partition("?")
    return WebRequest(
        head.method.decode("latin-1"),
        path,
        query,
        headers,
        chunks,
        host.secure,
        host.certificate_name,
        host.address,
        budget,
        whole,
    )
