"""The HTTP/1.1 server for one connection, built on h11 (RFC 9110, RFC 9112)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from email.utils import formatdate
from typing import Any, Protocol, cast

import h11

from dqlite_py.lib.http.budget import RequestMemoryBudget, UnreadInputReservation
from dqlite_py.lib.http.connections import certificate_common_name, client_address, close_when_ca_distrusted
from dqlite_py.lib.http.h1_fast_path import FastPathExchange, parse_simple_request, reason_phrase
from dqlite_py.lib.http.h1_limits import Http1Limits
from dqlite_py.lib.http.tenants import TenantLoopShare
from dqlite_py.lib.http.web import (
    NO_PROXY_BUFFERING_HEADER,
    SLOW_BODY_STATUS,
    SWITCHING_PROTOCOLS,
    BodyReadError,
    BodyTimeout,
    BodyTooLarge,
    WebHandler,
    WebRequest,
)
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, UNIDENTIFIED_TENANT, ClientState

INTERNAL_SERVER_ERROR = 500
BAD_REQUEST = 400
REQUEST_TIMEOUT = 408
CONTENT_TOO_LARGE = 413
HEADER_TOO_LARGE = 431
VERSION_NOT_SUPPORTED = 505
BODY_ARRIVAL_WAIT_S = 0.05  # for a body that is sent separately, right after the header
PLAIN_TEXT = "text/plain; charset=utf-8"
# Before 0.16, h11 accepts any two bytes as the end of a chunk, which allows request smuggling
# behind a proxy (CVE-2025-43859). RequestBodyReader then checks these bytes itself.
H11_CHECKS_CHUNK_TERMINATOR = tuple(map(int, h11.__version__.split(".")[:2])) >= (0, 16)  # type: ignore[attr-defined]
_REQUEST_COST_S = 0.00005  # charged to the tenants' share for reading one request
_BULK_READ_BYTES = 32 * 1024  # after a read of this size, a tenant's upload is deferred
_BULK_READ_COST_S = 0.0005


class TaskStarter(Protocol):
    """An object that starts the asyncio tasks of HTTP/1.1 connections, such as a TaskGroup."""

    def create_task(self, coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task for a coroutine that raises nothing except CancelledError."""


class Http1Observer(Protocol):
    """Receives the events of HTTP/1.1 connections. No method may raise."""

    def on_client_dropped(self, reason: str) -> None:
        """Called when the server disconnects a client.

        ``reason`` is "slow reader", "slow header", "slow body", "idle" or "unread input".
        """

    def on_closed(self, protocol: Http1Protocol) -> None:
        """Called when the connection is closed and its handler has ended or is being cancelled."""


class Http1Protocol(asyncio.Protocol):
    """Serves the HTTP/1.1 requests of one connection with ``handler``, one at a time.

    The request body is read as the handler consumes it, and the response is sent as fast as the
    client receives it. Pipelined requests wait in bounded buffers. The handler is cancelled when
    the client disconnects. An exception from the handler is passed to ``report`` with the request's
    path.
    """

    def __init__(
        self,
        handler: WebHandler,
        limits: Http1Limits,
        owner: TaskStarter,
        report: Callable[[str, BaseException], None],
        secure: bool,
        observer: Http1Observer,
    ) -> None:
        self._handler = handler
        self._limits = limits
        self._owner = owner
        self._report = report
        self._secure = secure
        self._observer = observer
        self._connection = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.max_header_bytes)
        self.client = ClientState()
        # Set if tenants share the port with other clients.
        self.tenant_share: TenantLoopShare | None = None
        self.budget: RequestMemoryBudget | None = None  # charged for unread input
        self.tenant_paths: tuple[str, ...] = ()  # see ``H2Config``
        self._transport: BufferedTransport
        self._certificate_name: str | None = None
        self._client_address = ""
        self._task: asyncio.Task[None] | None = None
        self._exchange: H11Exchange | FastPathExchange | None = None
        self.idle_since_s: float | None = None  # set while waiting for the next request
        self._served = 0
        self._has_used_h11 = False  # if so, h11 may have buffered the next request
        self._idle_timer: asyncio.TimerHandle | None = None
        self._draining = False
        self._half_close_timer: asyncio.TimerHandle | None = None

    @property
    def has_made_request(self) -> bool:
        """Whether the client has made at least one request."""
        return self._served > 0 or self._exchange is not None

    # --- methods for the owner --------------------------------------------------------------------
    def drain(self) -> None:
        """Close the connection after the current request, or immediately if there is none."""
        self._draining = True
        if self._exchange is not None:
            self._exchange.close_after = True
        if self.idle_since_s is not None and not self._transport.has_input and self._task is not None:
            self._task.cancel()

    def close(self) -> None:
        """Close the connection now, cancelling a running handler and truncating its response."""
        if self._task is not None:
            self._task.cancel()

    def abort(self) -> None:
        """Close the connection and discard the output that the client has not read."""
        self._transport.abort()

    # --- the transport's callbacks -------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the task that serves the connection's requests."""
        # uvloop's transports implement the interface without inheriting from it.
        plain = cast(asyncio.Transport, transport)
        self._transport = BufferedTransport(plain, self._limits, self._observer.on_client_dropped, self.budget)
        self._client_address = client_address(transport)
        if self._secure:
            self._certificate_name = certificate_common_name(transport.get_extra_info("peercert"))
            close_when_ca_distrusted(self, transport)
        self._task = self._owner.create_task(self._serve_connection())

    def data_received(self, data: bytes) -> None:
        """Buffer bytes from the client.

        After a large chunk from an SQL client, stop reading from the socket until a later event
        loop iteration. An upload then does not delay other clients.
        """
        self._transport.on_data(data)
        tenant = self.client.tenant
        if len(data) >= _BULK_READ_BYTES and tenant is not None and self.tenant_share is not None:
            self._transport.throttle()
            self.tenant_share.defer(tenant, self._resume_upload)

    def _resume_upload(self) -> float:
        self._transport.unthrottle()
        return _BULK_READ_COST_S

    def eof_received(self) -> bool:
        """Handle the client's half-close by closing the connection after a grace period.

        The current response can finish meanwhile. Many clients half-close as soon as they have sent
        their request.
        """
        self._transport.on_eof()
        self.client.has_half_closed = True
        grace_s = 0.0 if self.client.cancels_on_half_close else self._limits.half_closed_timeout_s
        self._half_close_timer = asyncio.get_running_loop().call_later(grace_s, self.close)
        return not self._secure  # TLS has no half-closed connections

    def pause_writing(self) -> None:
        """Make the handler's writes wait until the transport's buffer drains."""
        self._transport.pause_writing()

    def resume_writing(self) -> None:
        """Let the handler's writes continue."""
        self._transport.resume_writing()

    def connection_lost(self, _error: Exception | None) -> None:
        """Cancel the request handler and the timers, and report that the connection closed."""
        self._transport.on_connection_lost()
        for timer in (self._half_close_timer, self._idle_timer):
            if timer is not None:
                timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self.client.on_tenant = None
        # Break the reference cycle: after a flood of connections, collecting them would stall the
        # loop.
        observer, self._observer = self._observer, _NullObserver()
        observer.on_closed(self)

    # --- serving requests -------------------------------------------------------------------------
    async def _serve_connection(self) -> None:
        CURRENT_CLIENT.set(self.client)
        ended_cleanly = False
        try:
            while await self._serve_one_request():
                pass
            ended_cleanly = True
        except Exception as error:
            self._report("", error)  # a bug in this package; other connections continue
        finally:
            if ended_cleanly or self.idle_since_s is not None:
                self._transport.close()
            else:
                self._transport.abort()

    async def _serve_one_request(self) -> bool:
        """Serve one request; return whether the connection can be reused."""
        if not (self._has_used_h11 and self._connection.trailing_data[0]):
            if not await self._wait_for_request():
                return False
            if self.tenant_share is not None:
                await self._wait_for_tenant_share(self.tenant_share)
            if (fast_exchange := await self._try_fast_path()) is not None:
                return await self._serve_fast_path(fast_exchange)
        self._has_used_h11 = True
        try:
            request = await self._next_request()
        except h11.RemoteProtocolError as error:
            await self._reject_request(error.error_status_hint, str(error))
            return False
        except TimeoutError:
            self._observer.on_client_dropped("slow header")
            await self._reject_request(REQUEST_TIMEOUT, "timed out waiting for the request header")
            return False
        if request is None:
            return False
        body = RequestBodyReader(self._connection, self._transport, self._limits)
        method, (path, query) = request.method.decode("ascii"), _split_target(request)
        peer = self._secure, self._certificate_name, self._client_address
        web_request = WebRequest(method, path, query, _headers(request), body, *peer)
        self._exchange = exchange = H11Exchange(self._connection, self._transport, web_request, body)
        # With both headers, a proxy may disagree about where the body ends (RFC 9112 section 6.1).
        is_ambiguous = {"transfer-encoding", "content-length"} <= exchange.request.headers.keys()
        exchange.close_after = self._draining or is_ambiguous
        if not await self._run_handler(exchange):
            return False
        self._served += 1
        usable = not exchange.close_after and not body.is_broken and await body.discard_rest()
        reusable = usable and self._is_reusable()
        if reusable:
            self._connection.start_next_cycle()
        else:
            await self._linger()
        self._exchange = None
        return reusable

    async def _wait_for_tenant_share(self, share: TenantLoopShare) -> None:
        """Delay an SQL request if SQL clients have used up their time in this event loop iteration.

        SQL requests are delayed only while non-SQL clients are active. Other requests are never delayed.
        """
        if self.client.tenant is not None and share.must_yield_to_non_sql_clients(asyncio.get_running_loop().time()):
            await share.admit(self.client.tenant, _REQUEST_COST_S)

    async def _try_fast_path(self) -> FastPathExchange | None:
        """Parse the next request without the h11 library; return the object that serves it.

        Returns None, and consumes no input, if the request is incomplete or too complex for the
        fast parser.
        """
        transport, limits, client = self._transport, self._limits, self._client_address
        peer = self._secure, self._certificate_name, client
        result = parse_simple_request(transport.buffered_input, limits.max_header_bytes, *peer)
        if isinstance(result, int) and 0 < result <= limits.read_ahead_bytes:
            await transport.wait_for_bytes(result, BODY_ARRIVAL_WAIT_S)
            result = parse_simple_request(transport.buffered_input, limits.max_header_bytes, *peer)
        if isinstance(result, int):
            return None
        request, size_bytes = result
        transport.consume(size_bytes)
        return FastPathExchange(transport, request)

    async def _serve_fast_path(self, exchange: FastPathExchange) -> bool:
        self._exchange = exchange
        exchange.close_after = self._draining
        if not await self._run_handler(exchange):
            return False
        self._served += 1
        if exchange.close_after:
            await self._linger()
        self._exchange = None
        return not exchange.close_after

    def _is_reusable(self) -> bool:
        return self._connection.our_state is h11.DONE and self._connection.their_state is h11.DONE

    async def _next_request(self) -> h11.Request | None:
        """Return the header of the next request, or None if the connection is ending.

        Raises h11.RemoteProtocolError for an invalid header, and TimeoutError for one that is not
        completed in time.
        """
        event = self._connection.next_event()
        between = event is h11.NEED_DATA and not self._connection.trailing_data[0]
        if between and not await self._wait_for_request():
            return None
        async with asyncio.timeout(self._limits.header_timeout_s):
            while event is h11.NEED_DATA:
                # Most of a body stays in the transport's buffer, which charges it to the budget.
                self._connection.receive_data(await self._transport.read(self._limits.max_header_bytes))
                event = self._connection.next_event()
        if not isinstance(event, h11.Request):
            return None  # ConnectionClosed
        if not event.http_version.startswith(b"1."):  # as in the preface of HTTP/2
            raise h11.RemoteProtocolError("only HTTP/1.1 is supported on this connection", VERSION_NOT_SUPPORTED)
        if _header_bytes(event) > self._limits.max_header_bytes:
            raise h11.RemoteProtocolError("the header is too large", HEADER_TOO_LARGE)
        return event

    async def _wait_for_request(self) -> bool:
        """Wait for the first byte of the next request; return False during a shutdown.

        The connection's task is cancelled if the client stays idle for too long.
        """
        if self._transport.has_input:
            return True
        if self._draining:
            return False
        loop = asyncio.get_running_loop()
        self.idle_since_s = loop.time()
        if self._idle_timer is None or self._served == 1:
            # The timeout differs after the first request.
            self._check_idle()
        await self._transport.wait_until_readable()
        self.idle_since_s = None
        return True

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long, or else schedule the next check.

        One timer serves many requests, because a timer per request would add noticeably to the cost
        of a short response.
        """
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        if self.idle_since_s is None or self._transport.has_input or self._task is None:
            return
        loop = asyncio.get_running_loop()
        timeout_s = self._limits.idle_timeout_s if self._served else self._limits.header_timeout_s
        ends_s = self.idle_since_s + timeout_s
        if loop.time() < ends_s:
            self._idle_timer = loop.call_at(ends_s, self._check_idle)
        else:
            self._observer.on_client_dropped("idle")
            self._task.cancel()

    async def _run_handler(self, exchange: H11Exchange | FastPathExchange) -> bool:
        """Run the handler for one request; return False if the response had to be truncated."""
        path = exchange.request.path
        if self.client.tenant is None and path.startswith(self.tenant_paths):
            self.client.set_tenant(UNIDENTIFIED_TENANT)
        if self.client.tenant is None and self.tenant_share is not None:
            self.tenant_share.last_non_tenant_request_s = asyncio.get_running_loop().time()
        try:
            await self._handler(exchange.request, exchange)
            if not exchange.status:
                raise RuntimeError("the handler returned without a response")
            await exchange.finish()
        except BodyTooLarge as error:
            exchange.close_after = True  # the rest of the body is not read
            return await self._send_error(exchange, CONTENT_TOO_LARGE, str(error))
        except BodyReadError as error:
            if error.status == SLOW_BODY_STATUS:
                self._observer.on_client_dropped("slow body")
            return await self._send_error(exchange, error.status, error.reason)
        except Exception as error:
            self._report(path, error)
            return await self._send_error(exchange, INTERNAL_SERVER_ERROR, "internal error")
        return True

    async def _send_error(self, exchange: H11Exchange | FastPathExchange, status: int, reason: str) -> bool:
        if exchange.status:
            if isinstance(exchange, FastPathExchange):
                await exchange.flush_head()
            self._transport.abort()  # a truncated response must not look complete
            return False
        text = f"{reason}\n".encode()
        await exchange.start(status, [("content-type", PLAIN_TEXT)], body_bytes=len(text))
        await exchange.write(text)
        await exchange.finish()
        return True

    async def _reject_request(self, status: int, reason: str) -> None:
        response = encode_error_response(self._connection, status, reason)
        if response:
            await self._transport.write(response)
            await self._linger()

    async def _linger(self) -> None:
        unread = self._connection.their_state in {h11.SEND_BODY, h11.SWITCHED_PROTOCOL, h11.ERROR}
        await self._transport.linger_before_close(unread=unread or self._transport.has_input)


class _NullObserver:
    def on_client_dropped(self, reason: str) -> None:
        """Ignore the event."""

    def on_closed(self, protocol: Http1Protocol) -> None:
        """Ignore the event."""


def _header_bytes(request: h11.Request) -> int:
    fields = sum(len(name) + len(value) + 4 for name, value in request.headers)
    return fields + len(request.method) + len(request.target) + 12


class BufferedTransport:
    """A wrapper that gives an asyncio transport awaitable, buffered ``read`` and ``write`` methods.

    The transport's protocol must forward its callbacks to this object. The input buffer holds at
    most ``read_ahead_bytes`` plus one read, and the output buffer ``write_ahead_bytes`` plus one
    write. ``on_dropped`` receives the reason when the server disconnects the client.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        limits: Http1Limits,
        on_dropped: Callable[[str], None],
        budget: RequestMemoryBudget | None = None,
    ) -> None:
        self._transport = transport
        self._limits = limits
        self._on_dropped = on_dropped
        self._loop = asyncio.get_running_loop()
        self._inbox = bytearray()
        self._ended = False  # the client has half-closed
        self._lost = asyncio.Event()
        self._readable = asyncio.Event()
        self._reading_paused = self._is_throttled = False
        self._unread = UnreadInputReservation(budget, self._drop_for_unread_input)
        self._writable = asyncio.Event()
        self._writable.set()
        self._is_full = False  # the negation of ``_writable``, which saves a call
        transport.set_write_buffer_limits(high=limits.write_ahead_bytes)

    # --- the transport's callbacks -------------------------------------------------------------
    def on_data(self, data: bytes) -> None:
        """Buffer bytes from the client, and pause reading if the buffer is full."""
        self._inbox += data
        self._readable.set()
        self._unread.set_reserved_bytes(len(self._inbox))
        if len(self._inbox) > self._limits.read_ahead_bytes and not self._reading_paused:
            self._reading_paused = True
            self._transport.pause_reading()

    def _drop_for_unread_input(self) -> None:
        self._on_dropped("unread input")
        self.abort()

    def throttle(self) -> None:
        """Stop reading from the socket until ``unthrottle``, even if the input buffer is empty."""
        self._is_throttled = True
        if not self._reading_paused:
            self._reading_paused = True
            self._transport.pause_reading()

    def unthrottle(self) -> None:
        """Allow reading from the socket again after ``throttle``."""
        self._is_throttled = False
        if len(self._inbox) <= self._limits.read_ahead_bytes:
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._reading_paused and not (self._is_throttled or self._transport.is_closing()):
            self._reading_paused = False
            self._transport.resume_reading()

    def on_eof(self) -> None:
        """Record that the client will send no more data."""
        self._ended = True
        self._readable.set()

    def on_connection_lost(self) -> None:
        """Release the buffers of a closed connection, and wake readers and writers."""
        self._lost.set()
        self._unread.close()
        # The observer refers back to this object.
        self._on_dropped = _NullObserver().on_client_dropped
        self._inbox.clear()  # otherwise it would wait for the garbage collector
        self.on_eof()
        self._writable.set()

    def pause_writing(self) -> None:
        """Make writes wait, because the transport holds more than ``write_ahead_bytes``."""
        self._is_full = True
        self._writable.clear()

    def resume_writing(self) -> None:
        """Let writes continue, because the transport's buffer has drained."""
        self._is_full = False
        self._writable.set()

    # --- reading and writing ----------------------------------------------------------------------
    @property
    def has_input(self) -> bool:
        """Whether ``read`` would return without waiting."""
        return self._ended or bool(self._inbox)

    async def wait_until_readable(self) -> None:
        """Wait until there is input or the client has half-closed the connection."""
        if not self.has_input:
            await self._readable.wait()

    async def read(self, max_bytes: int | None = None) -> bytes:
        """Return buffered input, waiting for some if necessary.

        Returns b"" at the end of the stream.
        """
        await self._readable.wait()
        data = bytes(self._inbox if max_bytes is None else self._inbox[:max_bytes])
        self.consume(len(data))
        return data

    @property
    def buffered_input(self) -> bytearray:
        """The received bytes that have not been consumed. The caller must not modify them."""
        return self._inbox

    async def wait_for_bytes(self, size_bytes: int, timeout_s: float) -> None:
        """Wait until ``size_bytes`` are buffered, the stream ends, or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while len(self._inbox) < size_bytes and not self._ended:
                    self._readable.clear()
                    await self._readable.wait()
        self._readable.set()

    def consume(self, size_bytes: int) -> None:
        """Remove the first ``size_bytes`` from the input buffer."""
        del self._inbox[:size_bytes]
        self._unread.set_reserved_bytes(len(self._inbox))
        if not self._ended and not self._inbox:
            self._readable.clear()
        if self._reading_paused and not self._inbox:
            self._resume_reading()

    async def write(self, data: bytes) -> None:
        """Send ``data``, and wait while the output buffer is full.

        A client that reads nothing for ``write_stall_timeout_s`` is disconnected. Raises
        CancelledError if the connection is closed: the handler is about to be cancelled anyway, and
        one of its subtasks must not report an error first.
        """
        if self._lost.is_set():
            raise asyncio.CancelledError
        self._transport.write(data)
        if not self._is_full:  # the common case
            return
        while not self._writable.is_set():
            before = self._transport.get_write_buffer_size()
            try:
                async with asyncio.timeout(self._limits.write_stall_timeout_s):
                    await self._writable.wait()
            except TimeoutError:
                if self._transport.get_write_buffer_size() >= before:
                    self._on_dropped("slow reader")
                    self._transport.abort()
                    await self._lost.wait()
        if self._lost.is_set():
            raise asyncio.CancelledError

    async def linger_before_close(self, *, unread: bool) -> None:
        """Before closing the socket, give the client a short time to read the last response.

        This half-closes the connection and discards further input. Closing a socket with unread
        input would make the kernel send a TCP reset, which destroys responses in flight. Where
        half-closing is impossible, as with TLS, this waits only if ``unread`` says that input
        remains.
        """
        if self._ended:
            return
        if self._transport.can_write_eof():
            try:
                self._transport.write_eof()
            except OSError:  # the client is gone, and the loop has not reported it yet
                return
        elif not unread:
            return
        try:
            async with asyncio.timeout(self._limits.linger_s):
                while not self._ended:
                    await self.read()
        except TimeoutError:
            return

    def close(self) -> None:
        """Close the connection once all output is sent.

        A client that stops reading is disconnected.
        """
        if not self._lost.is_set():
            self._transport.close()
            self._watch_closing(self._transport.get_write_buffer_size())

    def abort(self) -> None:
        """Close the connection and discard unsent output.

        The client can then tell that a response was truncated.
        """
        self._transport.abort()

    def _watch_closing(self, unsent_bytes: int) -> None:
        self._loop.call_later(self._limits.write_stall_timeout_s, self._check_closing, unsent_bytes)

    def _check_closing(self, unsent_before: int) -> None:
        if self._lost.is_set():
            return
        unsent = self._transport.get_write_buffer_size()
        if unsent >= unsent_before:
            self._on_dropped("slow reader")
            self._transport.abort()
        else:
            self._watch_closing(unsent)


class RequestBodyReader:
    """An asynchronous iterator over the chunks of an HTTP/1.1 request body.

    The first read sends "100 Continue" if the client expects it. Until the response starts, the
    reader waits at most ``body_timeout_s`` in total, and each received chunk extends that time.
    After the response has started, there is no timeout, because the client of a bidirectional
    stream may be silent indefinitely.
    """

    def __init__(self, connection: h11.Connection, transport: BufferedTransport, limits: Http1Limits) -> None:
        self._connection = connection
        self._transport = transport
        self._limits = limits
        self.timeout = BodyTimeout(limits.body_timeout_s, limits.min_body_bytes_per_s)
        self.is_broken = False  # if so, further input on the connection cannot be parsed
        self._unchecked_terminator = b""  # the bytes that must come next to end the current chunk

    def __aiter__(self) -> RequestBodyReader:
        return self

    async def __anext__(self) -> bytes:
        if self._connection.they_are_waiting_for_100_continue and not self.timeout.is_disabled:
            proceed = h11.InformationalResponse(status_code=100, headers=[], reason="Continue")
            await self._transport.write(self._connection.send(proceed) or b"")
        while self._connection.their_state is h11.SEND_BODY:
            if self._unchecked_terminator:
                self._check_chunk_terminator()
            try:
                event = self._connection.next_event()
            except h11.RemoteProtocolError as error:
                self.is_broken = True
                raise BodyReadError(error.error_status_hint, str(error)) from None
            if event is h11.NEED_DATA:
                self._connection.receive_data(await self._read())
            elif isinstance(event, h11.Data):
                if event.chunk_end and not H11_CHECKS_CHUNK_TERMINATOR:
                    self._unchecked_terminator = b"\r\n"
                self.timeout.on_data(len(event.data))
                return bytes(event.data)
        raise StopAsyncIteration

    def _check_chunk_terminator(self) -> None:
        """Check the bytes after a chunk before h11 discards them. Raises BodyReadError."""
        received = self._connection.trailing_data[0][: len(self._unchecked_terminator)]
        if not self._unchecked_terminator.startswith(received):
            self.is_broken = True
            raise BodyReadError(BAD_REQUEST, "a chunk of the request body does not end with CRLF")
        self._unchecked_terminator = self._unchecked_terminator[len(received) :]

    async def discard_rest(self) -> bool:
        """Discard the rest of the body; return False if it is too large, slow or invalid."""
        skipped_bytes = 0
        try:
            async with asyncio.timeout(self._limits.body_timeout_s):
                async for data in self:
                    skipped_bytes += len(data)
                    if skipped_bytes > self._limits.max_discarded_body_bytes:
                        return False
        except (BodyReadError, TimeoutError):
            return False
        return True

    async def _read(self) -> bytes:
        try:
            return await self.timeout.wait(self._transport.read())
        except BodyReadError:
            self.is_broken = True
            raise


class H11Exchange:
    """One HTTP/1.1 request that the h11 library parsed, with the methods that send its response."""

    def __init__(
        self, connection: h11.Connection, transport: BufferedTransport, request: WebRequest, body: RequestBodyReader
    ) -> None:
        self._connection = connection
        self._transport = transport
        self._body = body
        self._is_head = request.method == "HEAD"
        self.close_after = False  # send "connection: close", and close after the response
        self.status = 0  # 0 until the response has started
        self.request = request

    # --- the response -----------------------------------------------------------------------------
    async def start(self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None) -> None:
        """Send the response's status and headers. Without ``body_bytes``, the body is streamed."""
        assert not self.status, "the response has already started"
        if status == SWITCHING_PROTOCOLS:
            await self._switch_protocols(headers)
            return
        fields = [*headers, ("date", formatdate(usegmt=True))]
        if body_bytes is not None:
            fields.append(("content-length", str(body_bytes)))
        else:
            fields.append(NO_PROXY_BUFFERING_HEADER)
        # A client that waits for "100 Continue" will not get it now. It may or may not send its
        # body, so the start of the next request would be ambiguous.
        if self._connection.they_are_waiting_for_100_continue:
            self.close_after = True
        if self.close_after or self._body.is_broken:
            self.close_after = True
            fields.append(("connection", "close"))
        encoded = [(name.encode("ascii"), value.encode("utf-8")) for name, value in fields]
        head = h11.Response(status_code=status, headers=encoded, reason=reason_phrase(status))
        data = self._connection.send(head)
        self.status = status
        self._body.timeout.is_disabled = True
        await self._transport.write(data or b"")

    async def _switch_protocols(self, headers: Sequence[tuple[str, str]]) -> None:
        encoded = [(name.encode("ascii"), value.encode("utf-8")) for name, value in headers]
        reason = reason_phrase(SWITCHING_PROTOCOLS)
        head = h11.InformationalResponse(status_code=SWITCHING_PROTOCOLS, headers=encoded, reason=reason)
        data = self._connection.send(head)
        self.status, self.close_after = SWITCHING_PROTOCOLS, True
        await self._transport.write(data or b"")

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the output buffer is full."""
        assert self.status, "the response must start before its body is written"
        if self.status == SWITCHING_PROTOCOLS:
            await self._transport.write(data)
        elif data and not self._is_head:
            await self._transport.write(self._connection.send(h11.Data(data=data)) or b"")

    async def finish(self) -> None:
        """End the response.

        Raises h11.LocalProtocolError if its length differs from content-length.
        """
        if self.status != SWITCHING_PROTOCOLS:
            await self._transport.write(self._connection.send(h11.EndOfMessage()) or b"")


def encode_error_response(connection: h11.Connection, status: int, reason: str) -> bytes:
    """Return the encoded error response to an invalid request, or b"" if a response has started."""
    if connection.our_state not in {h11.IDLE, h11.SEND_RESPONSE}:
        return b""
    body = f"{reason}\n".encode()
    headers = [
        ("content-type", PLAIN_TEXT),
        ("content-length", str(len(body))),
        ("date", formatdate(usegmt=True)),
        ("connection", "close"),
    ]
    events: tuple[h11.Event, ...] = (
        h11.Response(status_code=status, headers=headers, reason=reason_phrase(status)),
        h11.Data(data=body),
        h11.EndOfMessage(),
    )
    return b"".join(connection.send(event) or b"" for event in events)


def _split_target(request: h11.Request) -> tuple[str, str]:
    target = request.target.decode("latin-1")
    if target.lower().startswith(("http://", "https://")):  # the absolute form
        _, _, rest = target.partition("://")
        _, slash, rest = rest.partition("/")
        target = slash + rest or "/"
    path, _, query = target.partition("?")
    return path, query


def _headers(request: h11.Request) -> dict[str, str]:
    result: dict[str, str] = {}
    for name, value in request.headers:
        key, text = name.decode("latin-1"), value.decode("latin-1")
        result[key] = f"{result[key]}, {text}" if key in result else text
    return result
