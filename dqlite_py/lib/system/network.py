"""The real implementation of ``seams.Network``: TCP, with TLS for ``https://`` addresses."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NoReturn, cast

from dqlite_py.errors import StartRefused
from dqlite_py.lib.seams import TlsFailed
from dqlite_py.lib.system.listening import (
    LISTEN_BACKLOG,
    PEER_URLS_SETTING,
    ListenAddress,
    explain_listen_error,
    listen_at,
    unmap_ipv4,
)
from dqlite_py.lib.system.tls.contexts import describe_tls_error

READ_BUFFER_BYTES = 1 << 20
"""The input that is buffered before reading pauses and TCP applies backpressure to the peer."""

TLS_HANDSHAKE_TIMEOUT_S = 5.0
"""The time limit of a TLS handshake, for both inbound and outbound connections."""

SECURE_PREFIX = "https://"


@dataclass(frozen=True, slots=True)
class NetworkTls:
    """The TLS contexts for inbound and outbound connections on ``https://`` addresses."""

    server_context: ssl.SSLContext
    client_context: ssl.SSLContext


def split_scheme(address: str) -> tuple[bool, str]:
    """Return a pair: whether ``address`` starts with ``https://``, and its ``host:port`` part."""
    return address.startswith(SECURE_PREFIX), address.removeprefix(SECURE_PREFIX)


def parse_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` into host and port. An IPv6 host must be in brackets.

    Raises ValueError with a one-line message that names the address.
    """
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"address {address!r}: put the IPv6 host in brackets, as in [::1]:2380")
    if not colon or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ValueError(f"address {address!r} is not host:port")
    return host, int(port)


class TcpStream(asyncio.Protocol):
    """One TCP connection, implementing the ``seams.Stream`` interface.

    Only one coroutine may read at a time.
    """

    def __init__(self, opened: Callable[[TcpStream], None] | None = None) -> None:
        self._on_open = opened
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._needed_bytes = 0
        self._reader: asyncio.Future[None] | None = None
        self._on_data: Callable[[bytes], None] | None = None
        self._receiving = True
        self._ended = False
        self._close_reason = ""
        self._address = "?"

    # --- seams.Stream -------------------------------------------------------------------------
    async def read_exactly(self, length: int) -> bytes:
        """Return exactly ``length`` bytes; raise ConnectionError if the stream ends first."""
        buffer = self._buffer
        while len(buffer) < length:
            if self._ended:
                raise ConnectionResetError(self._close_reason)
            assert self._reader is None, "concurrent reads on one stream"
            self._needed_bytes = length
            self._set_reading(wanted=True)
            self._reader = self._loop.create_future()
            try:
                await self._reader
            finally:
                self._reader = None
                self._needed_bytes = 0
        with memoryview(buffer) as view:
            data = bytes(view[:length])
        del buffer[:length]
        if not self._receiving and len(buffer) < READ_BUFFER_BYTES // 2:
            self._set_reading(wanted=True)
        return data

    def write(self, data: bytes) -> None:
        """Queue bytes to be sent, without blocking. Writes to a closed stream are discarded."""
        if self._transport is not None and not self._ended:
            self._transport.write(data)

    async def receive(self, take: Callable[[bytes], None]) -> NoReturn:
        """Call ``take`` with any buffered input, and then with each chunk as soon as it arrives.

        Raises ConnectionError when the stream ends. An exception from ``take`` propagates.
        """
        assert self._reader is None, "concurrent reads on one stream"
        reader = self._reader = self._loop.create_future()
        unread, self._buffer = bytes(self._buffer), bytearray()
        self._on_data = take
        try:
            if unread:
                self.data_received(unread)
            self._set_reading(wanted=True)
            if not self._ended or reader.done():
                await reader
        finally:
            self._on_data = self._reader = None
        raise ConnectionResetError(self._close_reason)

    def buffered_bytes(self) -> int:
        """Return the number of written bytes that the kernel has not accepted yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def close(self) -> None:
        """Close the stream immediately. Unsent bytes may be lost. Closing twice is not an error."""
        if self._transport is not None:
            self._transport.abort()

    def peer_address(self) -> str:
        """Return ``host:port`` of the other side."""
        return self._address

    # --- asyncio.Protocol ---------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set up a new connection, and announce it to the listener if it is inbound."""
        # uvloop's transports do not inherit from asyncio's, they only behave like them.
        transport = cast(asyncio.Transport, transport)
        self._transport = transport
        raw = transport.get_extra_info("socket")
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        name = transport.get_extra_info("peername")
        if name:
            host = unmap_ipv4(name[0])
            self._address = f"[{host}]:{name[1]}" if ":" in host else f"{host}:{name[1]}"
        register = getattr(transport.get_extra_info("ssl_object"), "register_transport", None)
        if register is not None:  # see ``tls.contexts``
            register(self, transport)
        if self._on_open is not None:
            self._on_open(self)

    def data_received(self, data: bytes) -> None:
        """Pass a received chunk to the ``receive`` callback, or buffer it for ``read_exactly``."""
        if self._on_data is not None:
            try:
                self._on_data(data)
            except Exception as error:  # the caller of ``receive`` gets this exception
                self._on_data = None
                if self._reader is not None and not self._reader.done():
                    self._reader.set_exception(error)
            return
        self._buffer += data
        have = len(self._buffer)
        if self._needed_bytes and have >= self._needed_bytes:
            self._wake_reader()
        if have >= READ_BUFFER_BYTES and have >= self._needed_bytes:
            self._set_reading(wanted=False)

    def eof_received(self) -> bool:
        """Close the connection when the other side half-closes it."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection ended, and wake the reader."""
        self._ended = True
        reason = describe_tls_error(exc) if isinstance(exc, ssl.SSLError) else exc
        self._close_reason = f"connection to {self._address}: {reason or 'closed by the other side'}"
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    def _set_reading(self, *, wanted: bool) -> None:
        if wanted == self._receiving or self._transport is None or self._ended:
            return
        self._receiving = wanted
        if wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()


class TcpNetwork:
    """Opens and accepts TCP connections, implementing the ``seams.Network`` interface.

    An address is ``host:port``, or ``https://host:port`` for TLS with the contexts in ``tls``.
    ``reuse_port`` sets SO_REUSEPORT on listening sockets. Create and use the object on one event
    loop.
    """

    def __init__(self, tls: NetworkTls | None = None, *, reuse_port: bool = False) -> None:
        self._tls = tls
        self._reuse_port = reuse_port
        self.link_interface = ""  # the interface on which IPv6 link-local addresses are dialed

    async def connect(self, address: str) -> TcpStream:
        """Open a stream to ``address``; raise ConnectionError or OSError on failure.

        A malformed address raises ConnectionError too, as does a TLS address if TLS is not
        configured. Only the TLS handshake has a timeout; the caller must limit the rest.
        """
        secure, rest = split_scheme(address)
        try:
            host, port = parse_address(rest)
        except ValueError as error:
            raise ConnectionError(str(error)) from error
        if secure and self._tls is None:
            raise ConnectionError(f"{address} requires TLS, but this server has no peer certificate")
        context = self._tls.client_context if secure and self._tls is not None else None
        needs_zone = self.link_interface and host.startswith("fe80:") and "%" not in host
        try:
            _, stream = await asyncio.get_running_loop().create_connection(
                TcpStream,
                f"{host}%{self.link_interface}" if needs_zone else host,
                port,
                ssl=context,
                server_hostname=None if context is None else host,
                ssl_handshake_timeout=None if context is None else TLS_HANDSHAKE_TIMEOUT_S,
            )
        except ssl.SSLError as error:
            raise TlsFailed(f"TLS handshake with {address} failed: {describe_tls_error(error)}") from error
        except ValueError as error:  # an invalid host name, such as "a..b"
            raise ConnectionError(f"invalid host in {address!r}: {error}") from error
        return stream

    async def listen(
        self, addresses: Sequence[str], accept: Callable[[TcpStream], Awaitable[None]]
    ) -> Callable[[], None]:
        """Listen on ``addresses``, and run ``accept(stream)`` for each inbound connection.

        Returns a function that closes the listening sockets and cancels the running ``accept``
        calls. If an address cannot be bound, raises StartRefused naming it and listens on no
        address.
        """
        listener = _Listener(accept, self._tls, self._reuse_port)
        try:
            places = [listener.parse_address(address) for address in addresses]
            for address, place in zip(addresses, places, strict=True):
                await listener.add(address, place, places)
        except BaseException:
            listener.stop()
            raise
        return listener.stop


class _Listener:
    """The listening sockets of one ``listen`` call and the tasks that serve their streams."""

    def __init__(
        self, accept: Callable[[TcpStream], Awaitable[None]], tls: NetworkTls | None, reuse_port: bool
    ) -> None:
        self._accept = accept
        self._tls = tls
        self._reuse_port = reuse_port
        self._loop = asyncio.get_running_loop()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def parse_address(self, address: str) -> tuple[str, int]:
        """Return the host and port of ``address``; raise StartRefused if it is not usable."""
        secure, rest = split_scheme(address)
        if secure and self._tls is None:
            raise StartRefused(reason=f"cannot listen on {address}: no TLS certificate is configured")
        try:
            return parse_address(rest)
        except ValueError as error:
            raise StartRefused(reason=f"cannot listen on {address}: {error}") from error

    async def add(self, address: str, place: tuple[str, int], places: Sequence[tuple[str, int]]) -> None:
        """Start listening on ``address``; raise StartRefused if it cannot be bound.

        ``place`` is its parsed (host, port) pair, and ``places`` holds the pairs of all addresses
        of this listener.
        """
        secure, _ = split_scheme(address)
        context = self._tls.server_context if secure and self._tls is not None else None
        try:
            sockets = await listen_at(*place, all_addresses=places, reuse_port=self._reuse_port)
        except (OSError, ValueError) as error:
            explanation = explain_listen_error(ListenAddress(*place, PEER_URLS_SETTING), error)
            raise StartRefused(reason=f"cannot listen on {address}: {explanation}") from error
        for listener in sockets:
            server = await self._loop.create_server(
                lambda: TcpStream(self._opened),
                sock=listener,
                backlog=LISTEN_BACKLOG,
                ssl=context,
                ssl_handshake_timeout=None if context is None else TLS_HANDSHAKE_TIMEOUT_S,
            )
            self._servers.append(server)

    def stop(self) -> None:
        """Close the sockets and cancel the tasks."""
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()

    def _opened(self, stream: TcpStream) -> None:
        task = self._loop.create_task(self._serve(stream))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # A task that is cancelled before it starts cannot close the stream itself.
        task.add_done_callback(lambda ended: stream.close() if ended.cancelled() else None)

    async def _serve(self, stream: TcpStream) -> None:
        try:
            await self._accept(stream)
        except Exception as error:  # one stream's failure must not stop the listener
            self._loop.call_exception_handler(
                {"message": f"serving {stream.peer_address()} failed", "exception": error}
            )
            stream.close()
