"""The HTTP/1.1 client of one webhook. It bounds the time and memory that a receiver can take."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final
from urllib.parse import urlsplit

import h11

from dqlite_py.errors import DqliteError
from dqlite_py.lib.loop.executor import run_in_daemon_thread
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.lib.system.tls.contexts import describe_tls_error
from dqlite_py.lib.system.tls.trust import verifying_context
from dqlite_py.sql.webhooks.table import State

REQUEST_TIMEOUT_S: Final = 15.0  # from the name lookup to the end of the response
CONNECT_TIMEOUT_S: Final = 5.0  # for each address of the host
MAX_RESPONSE_BYTES: Final = 32 << 10
NO_RESPONSE: Final = 0  # in place of a status
_MAX_INFORMATIONAL_RESPONSES: Final = 8
_MAX_BODY_PARTS: Final = 32


class DeliveryFailed(DqliteError):
    """The receiver did not acknowledge a request. The reason never quotes the receiver or the URL."""

    FIELDS: ClassVar[tuple[str, ...]] = ("state", "reason")
    MESSAGE = "the delivery failed: {reason}"
    state: str
    reason: str


class RequestFailed(DeliveryFailed):
    """The receiver accepted the connection, but did not acknowledge the request."""

    FIELDS = ("state", "reason", "status", "retry_after")
    status: int  # or NO_RESPONSE
    retry_after: str  # the header's value; empty if there is none


def tls_context(ca_pem: str) -> ssl.SSLContext:
    """Return a context that trusts these CAs, or the system's if there are none. Blocks; raises SSLError."""
    return verifying_context(ca_pem=ca_pem or None, may_log_keys=True)


class HttpSender:
    """Posts requests to one URL, one at a time. It follows no redirect and uses no proxy."""

    def __init__(self, url: str, ca_pem: str) -> None:
        self._url = urlsplit(url)
        self._ca_pem = ca_pem
        self._context: ssl.SSLContext | None = None
        self._lookup: asyncio.Future[list[tuple[str, int]] | OSError] | None = None
        self._connection: _Connection | None = None

    async def post(self, headers: Sequence[tuple[str, str]], body: bytes) -> None:
        """Send a JSON body, and return once the receiver has responded with a status 2xx.

        Raises DeliveryFailed, or its subclass RequestFailed if there was a connection. The receiver may
        have processed the request nevertheless.
        """
        url = self._url
        own = [("host", url.netloc), ("user-agent", "dqlite-py"), ("content-type", "application/json")]
        request = h11.Request(
            method="POST",
            target=(url.path or "/") + (f"?{url.query}" if url.query else ""),
            headers=[*own, ("content-length", str(len(body))), *headers],
        )
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S) as deadline:
                response, connection = await self._exchange(request, body)
        except (OSError, h11.RemoteProtocolError) as error:
            state, reason = _describe(error)
            if self._connection is None:
                raise DeliveryFailed(state=state, reason=reason) from None
            self.close()
            raise RequestFailed(state=state, reason=reason, status=NO_RESPONSE, retry_after="") from None
        if (status := response.status_code) // 100 != 2:
            self.close()
            note = ", and redirects are not followed" if status // 100 == 3 else ""
            reason = f"the receiver responded with status {status}{note}"
            retry_after = dict(response.headers).get(b"retry-after", b"").decode("ascii", "replace")
            raise RequestFailed(state=State.RESPONSE, reason=reason, status=status, retry_after=retry_after)
        if not await connection.prepare_reuse(deadline.when()):
            self.close()

    def close(self) -> None:
        """Close the connection, if there is one. The next request opens another."""
        if self._connection is not None:
            self._connection.abort()
            self._connection = None

    async def _exchange(self, request: h11.Request, body: bytes) -> tuple[h11.Response, _Connection]:
        if self._connection is not None:
            # The receiver may have closed the idle connection, so a failure is retried on a new one.
            with suppress(OSError, h11.RemoteProtocolError):
                return await self._connection.exchange(request, body), self._connection
            self.close()
        self._connection = await self._connect()
        return await self._connection.exchange(request, body), self._connection

    async def _connect(self) -> _Connection:
        # A lookup that hangs must not occupy the default executor, which the connections to other
        # members need. It is not repeated until it has ended.
        if self._lookup is None or self._lookup.done():
            self._lookup = run_in_daemon_thread(self._resolve, "webhook-lookup")
        addresses = await shielded(self._lookup)
        if isinstance(addresses, OSError):
            raise addresses
        server_name = None if self._context is None else self._url.hostname
        connect = partial(asyncio.open_connection, ssl=self._context, server_hostname=server_name)
        for address in addresses[:-1]:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    return _Connection(*await connect(*address))
            except OSError as error:  # if no address is reachable, the error of the last one is reported
                if isinstance(error, ssl.SSLError):
                    raise
        return _Connection(*await connect(*addresses[-1]))

    def _resolve(self) -> list[tuple[str, int]] | OSError:
        """(on a thread) Load the CAs if necessary, and return the host's addresses or the error."""
        is_secure = self._url.scheme == "https"
        port = self._url.port or (443 if is_secure else 80)
        try:
            if is_secure and self._context is None:
                self._context = tls_context(self._ca_pem)
            entries = socket.getaddrinfo(self._url.hostname, port, type=socket.SOCK_STREAM)
        except OSError as error:
            return error  # not raised, because the request may no longer wait for it
        return [(str(entry[4][0]), port) for entry in entries]


class _Connection:
    """One connection to a receiver."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_RESPONSE_BYTES)
        self._received_bytes = 0

    def abort(self) -> None:
        self._writer.transport.abort()

    async def exchange(self, request: h11.Request, body: bytes) -> h11.Response:
        """Send a request, and return the head of its response. Raises OSError or RemoteProtocolError."""
        if self._reader.at_eof() or self._writer.is_closing():
            raise ConnectionResetError
        self._received_bytes = 0
        events = (request, h11.Data(data=body), h11.EndOfMessage())
        self._writer.write(b"".join(self._http.send(event) or b"" for event in events))
        for _ in range(_MAX_INFORMATIONAL_RESPONSES):
            if isinstance(event := await self._next_event(), h11.Response):
                return event
        raise h11.RemoteProtocolError("too many informational responses")

    async def prepare_reuse(self, deadline_s: float | None) -> bool:
        """Discard the body of the response, and return whether the connection can serve another request."""
        # The status has acknowledged the request, so a body that is long, slow or broken is no error.
        with suppress(OSError, h11.ProtocolError):
            async with asyncio.timeout_at(deadline_s):
                for _ in range(_MAX_BODY_PARTS):
                    if isinstance(await self._next_event(), h11.EndOfMessage):
                        self._http.start_next_cycle()
                        return not (self._writer.transport.get_write_buffer_size() or self._http.trailing_data[0])
        return False

    async def _next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            if self._received_bytes >= MAX_RESPONSE_BYTES:
                raise h11.RemoteProtocolError("the response is too large")
            data = await self._reader.read(MAX_RESPONSE_BYTES - self._received_bytes)
            if not data:
                raise ConnectionResetError
            self._received_bytes += len(data)
            self._http.receive_data(data)
        return event


def _describe(error: Exception) -> tuple[State, str]:
    """Return the state and the reason of a failure."""
    if isinstance(error, TimeoutError):
        return State.TIMEOUT, f"no response within {REQUEST_TIMEOUT_S:g} s"
    if isinstance(error, ssl.SSLError):
        return State.TLS, f"TLS: {describe_tls_error(error)}"
    if isinstance(error, socket.gaierror):
        return State.CONNECTION, f"cannot resolve the host name: {error.strerror}"
    if isinstance(error, OSError):
        reason = os.strerror(error.errno).lower() if error.errno else "the receiver closed the connection"
        return State.CONNECTION, reason
    return State.RESPONSE, "the response is not valid HTTP/1.1, or its header is too large"
