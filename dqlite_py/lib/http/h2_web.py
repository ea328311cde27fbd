"""Non-gRPC requests over HTTP/2, such as the JSON and page requests that curl makes with TLS."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from dqlite_py.lib.http.budget import RequestMemoryBudget, UnreadInputReservation
from dqlite_py.lib.http.h2.connection import H2Connection
from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2.request_head import RequestHead
from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import SMALL_WINDOW_BYTES
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import (
    NO_PROXY_BUFFERING_HEADER,
    SLOW_BODY_STATUS,
    BodyReadError,
    BodyTimeout,
    BodyTooLarge,
    WebHandler,
    WebRequest,
    single_chunk,
)

MAX_QUEUED_BYTES = 64 * 1024
MAX_INLINE_BODY_BYTES = 1024  # a complete body up to this size is not charged to the budget
MAX_DISCARDED_BODY_BYTES = 64 * 1024  # of an unread body, after the response is ready
DISCARD_BODY_TIMEOUT_S = 1.0


class WebCallHost(Protocol):
    """The interface that a non-gRPC request needs from the HTTP/2 connection that carries it."""

    connection: H2Connection
    owner: TaskOwner
    loop: asyncio.AbstractEventLoop
    secure: bool
    certificate_name: str | None
    address: str

    def schedule_flush(self) -> None:
        """Write the connection's pending output to the socket soon."""

    def count_dropped_request(self, reason: str) -> None:
        """Count a request that the server dropped, with a short reason as the metric label."""


class H2WebCall:
    """One non-gRPC request on an HTTP/2 stream: runs the request's handler and sends the response.

    The handler receives this object as its ``WebResponse``.
    """

    def __init__(
        self,
        host: WebCallHost,
        stream: H2Stream,
        handler: WebHandler,
        failed: Callable[[str, BaseException], None],
        budget: RequestMemoryBudget,
        body_timeout: BodyTimeout,
    ) -> None:
        self._host = host
        self._stream = stream
        self._handler = handler
        self._on_error = failed
        self._budget = budget
        self._body_timeout = body_timeout
        self._buffer = bytearray()  # a single buffer, so tiny frames add no overhead
        self._unread = UnreadInputReservation(budget, self._drop_for_unread_input)
        self._client_done = False
        self._has_restored_window = False
        self._body_waiter: asyncio.Future[None] | None = None
        self._drain_waiter: asyncio.Future[None] | None = None
        self._started = False
        self._head_only = stream.head.method == b"HEAD"
        self._is_finished = False
        self._left_bytes = -1  # of the response body, if its length is known
        self._task: asyncio.Task[Any] | None = None

    def start_handler(self, *, ended: bool) -> None:
        """Start the handler's task. ``ended`` means that the request has no body."""
        self._client_done = ended
        self._task = self._host.owner.create_task(self._run())
        self._task.add_done_callback(self._on_task_done)

    # --- events from the connection ---------------------------------------------------------------

    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Buffer a chunk of the request body.

        The flow-control window reopens as the handler reads it.
        """
        if self._is_finished:
            return
        if data:
            self._buffer += data
            self._unread.set_reserved_bytes(len(self._buffer))
        self._client_done = ended
        if self._body_waiter is not None and not self._body_waiter.done():
            self._body_waiter.set_result(None)

    def on_reset(self, code: int) -> None:
        """Cancel the handler, because the stream was reset or the connection closed."""
        self._is_finished = True
        if self._task is not None:
            self._task.cancel()

    def on_drained(self) -> None:
        """Wake a handler that waits to write, if the stream's send queue is short enough again."""
        waiter = self._drain_waiter
        if waiter is not None and self._stream.queued_bytes <= MAX_QUEUED_BYTES // 2:
            self._drain_waiter = None
            if not waiter.done():
                waiter.set_result(None)

    # --- WebResponse ---

    async def start(self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None) -> None:
        """Send the response's status and headers."""
        assert not self._started
        self._started = self._body_timeout.is_disabled = True
        if body_bytes is None:
            headers = [*headers, NO_PROXY_BUFFERING_HEADER]
        fields = [(b":status", b"%d" % status)]
        fields += [(name.encode("ascii"), value.encode("latin-1")) for name, value in headers]
        if body_bytes is not None:
            fields.append((b"content-length", b"%d" % body_bytes))
            self._left_bytes = body_bytes
        if not self._is_finished:
            connection = self._host.connection
            block = connection.encoder.encode(tuple(fields))
            connection.send_headers(self._stream, block, end=False)
            self._host.schedule_flush()

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the send queue is full."""
        if self._is_finished or self._head_only or not data:
            return
        self._left_bytes -= len(data)
        # If the client is still sending, the response stays open; see ``_discard_body``.
        self._is_finished = self._client_done and not self._left_bytes
        self._host.connection.send_data(self._stream, data, end=self._is_finished)
        self._host.schedule_flush()
        if self._stream.queued_bytes > MAX_QUEUED_BYTES:
            self._drain_waiter = self._host.loop.create_future()
            await self._drain_waiter

    # --- internals --------------------------------------------------------------------------------

    def _drop_for_unread_input(self) -> None:
        self._host.count_dropped_request("unread_input")
        self._reset_stream(ErrorCode.ENHANCE_YOUR_CALM)
        self.on_reset(ErrorCode.ENHANCE_YOUR_CALM)

    def _on_task_done(self, _task: object) -> None:
        self._unread.close()
        self._buffer.clear()  # otherwise it would wait for the garbage collector

    async def _run(self) -> None:
        # Most bodies arrive in the same read as their headers.
        is_complete = self._client_done and len(self._buffer) <= MAX_INLINE_BODY_BYTES
        inline_body = self._take_buffer() if is_complete else None
        chunks = self._body() if inline_body is None else single_chunk(inline_body)
        request = _request(self._stream.head, chunks, self._host, self._budget, inline_body)
        try:
            await self._handler(request, self)
            if not self._started:
                raise AssertionError("the handler returned without a response")
            await self._discard_body()
        except asyncio.CancelledError:
            self._reset_stream(ErrorCode.CANCEL)
            raise
        except BodyTooLarge as error:
            await self._send_error(413, str(error))
        except BodyReadError as error:
            if error.status == SLOW_BODY_STATUS:
                self._host.count_dropped_request("slow_body")
            await self._send_error(error.status, error.reason)
        except Exception as error:
            self._on_error(request.path, error)
            await self._send_error(500, "internal error")
        else:
            self._end()

    async def _send_error(self, status: int, text: str) -> None:
        if self._started:
            self._reset_stream(ErrorCode.INTERNAL_ERROR)
            return
        body = text.encode() + b"\n"
        await self.start(status, [("content-type", "text/plain")], body_bytes=len(body))
        await self.write(body)
        self._end()

    async def _discard_body(self) -> None:
        """Read and discard the rest of a short request body that the handler did not read.

        Otherwise the server would reset the unfinished stream, and curl reports such a reset as a
        failure.
        """
        if self._client_done and not self._buffer:
            return
        left_bytes = MAX_DISCARDED_BODY_BYTES
        with suppress(TimeoutError):
            async with asyncio.timeout(DISCARD_BODY_TIMEOUT_S):
                async for chunk in self._body():
                    left_bytes -= len(chunk)
                    if left_bytes < 0:
                        return

    def _end(self) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._host.connection.send_data(self._stream, b"", end=True)
            self._host.schedule_flush()

    def _reset_stream(self, code: ErrorCode) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._host.connection.reset_stream(self._stream, code)
            self._host.schedule_flush()

    def _take_buffer(self) -> bytes:
        """Remove and return the buffered request body, and reopen the flow-control window."""
        chunk = bytes(self._buffer)
        if chunk:
            self._buffer.clear()
            self._unread.set_reserved_bytes(0)
            self._body_timeout.on_data(len(chunk))
            self._host.connection.acknowledge_data(self._stream, len(chunk))
            self._host.schedule_flush()
        return chunk

    async def _body(self) -> AsyncIterator[bytes]:
        while True:
            while self._buffer:
                yield self._take_buffer()
            if self._client_done:
                return
            self._restore_window()
            self._body_waiter = self._host.loop.create_future()
            await self._body_timeout.wait(self._body_waiter)
            self._body_waiter = None

    def _restore_window(self) -> None:
        """Let a large body that the handler is reading arrive at full speed, although its client is congested."""
        connection, stream = self._host.connection, self._stream
        if (
            connection.has_small_windows
            and stream.received_bytes > SMALL_WINDOW_BYTES
            and not self._has_restored_window
        ):
            self._has_restored_window = True
            connection.restore_window(stream)
            self._host.schedule_flush()


def _request(
    head: RequestHead,
    chunks: AsyncIterator[bytes],
    host: WebCallHost,
    budget: RequestMemoryBudget,
    inline_body: bytes | None,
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
        inline_body,
    )
