"""The two ways to move a connection's bytes: blocking, and with asyncio."""

from __future__ import annotations

import asyncio
import os
import select
import socket
import ssl
import struct
import sys
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Protocol
from weakref import finalize

from dqlite_py.client import forks
from dqlite_py.client.exceptions import InterfaceError
from dqlite_py.client.settings import Settings
from dqlite_py.client.wire import raise_if_callers

PORT_MAX = 65535
UNIX_HOST = "localhost"  # the name that the certificate of a Unix socket must have
# Whether the system keeps the time of a socket. Where a long has 32 bits, a time may have 64.
KEEPS_TIME = sys.platform == "linux" and struct.calcsize("@l") == 8
READ_BYTES = 1 << 16  # from 128 KiB on the system is asked for new memory each time
NEXT_ADDRESS_S = 0.25  # of a name that has several, if the one before does not answer
QUIET_MAX_S = 30
WRITE_MIN_S = 10.0  # for a server that takes nothing, before it is given up


class Line(Protocol):
    """A connection. All methods but ``close`` raise OSError."""

    async def read(self, timeout_s: float) -> bytes:
        """Return what came, empty at the end. Raises TimeoutError; 0 does not wait."""

    def write(self, data: bytes) -> None:
        """Send ``data``."""

    async def drain(self) -> None:
        """Return when there is room for more."""

    def hang_up(self) -> None:
        """(any thread) Let whoever reads or writes find the connection at its end."""

    def close(self) -> None:
        """End it."""


class Dial(Protocol):
    """Opens connections, with TLS if the settings say so, but for ``plain`` ones."""

    def __call__(self, address: str, timeout_s: float, *, plain: bool = False) -> Awaitable[Line]:
        """Connect in time. Raises OSError, or ValueError for an address that no server can have."""


def tls_context(settings: Settings) -> ssl.SSLContext | None:
    """Return what TLS needs, None without TLS. Raises InterfaceError if a file can not be read."""
    if not settings.secure:
        return None
    for path in filter(None, (settings.cafile, settings.certfile, settings.keyfile)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise InterfaceError(f"{path}: {error.strerror}") from None
    try:
        context = ssl.create_default_context(cafile=settings.cafile or None)
        if settings.certfile:
            context.load_cert_chain(settings.certfile, settings.keyfile)
    except ssl.SSLError as error:
        names = ", ".join(filter(None, (settings.cafile, settings.certfile, settings.keyfile)))
        raise InterfaceError(f"TLS: {names}: {error.reason or error}") from None
    # Newer Pythons ask for extensions that the authorities of many clusters lack.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["h2"])
    return context


def _mute(descriptor: int) -> None:
    """(in a process just forked) Let this process's copy of a socket lead nowhere.

    The number stays taken, for whoever closes it later. What the parent's end then means, the
    server learns at once, because nobody else holds the connection.
    """
    nowhere = os.open(os.devnull, os.O_RDWR)
    os.dup2(nowhere, descriptor, inheritable=False)
    os.close(nowhere)


def _set_up(connected: Any) -> None:
    """Send at once, and keep a connection known to the network while a transaction thinks."""
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, QUIET_MAX_S)


def _parted(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if int(port) > PORT_MAX:
        raise ValueError(f"there is no port {port}")
    return host.strip("[]"), int(port)


def _timeval(seconds: float) -> bytes:
    """Return a time as the system takes it, never 0."""
    whole = int(seconds)
    return struct.pack("@ll", whole, max(1, int((seconds - whole) * 1e6)))


class BlockingLine:
    """A socket; its caller waits."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._timeout_s = -1.0  # which the socket has; to set it costs as much as to read
        # The system can keep the time itself, unless TLS has to look at what came. Python would ask
        # it whether there is anything before each read and write.
        self._waits_itself = KEEPS_TIME and not isinstance(connected, ssl.SSLSocket)
        if self._waits_itself:
            connected.setblocking(True)
            # Where gevent has put its own sockets in place, the system is never asked to wait.
            self._waits_itself = os.get_blocking(connected.fileno())
        if self._waits_itself:
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(WRITE_MIN_S))
        self._arrivals = None
        if hasattr(select, "poll"):  # Windows lacks it
            self._arrivals = select.poll()
            self._arrivals.register(connected, select.POLLIN)
        # Not __del__: the collector may come to the socket first, which then warns of being open.
        self._end = finalize(self, connected.close)
        forks.watch(self)

    def leave_behind(self) -> None:
        """(in a process just forked) Leave the connection to the parent."""
        if self._socket.fileno() >= 0:
            _mute(self._socket.fileno())

    async def read(self, timeout_s: float) -> bytes:
        """Block until something came."""
        if timeout_s == 0 and self._arrivals is not None and not self._arrivals.poll(0):
            raise TimeoutError
        if timeout_s != self._timeout_s:
            self._set_timeout(timeout_s)
        started_s = time.monotonic()
        try:
            return self._socket.recv(READ_BYTES)
        except TimeoutError as error:
            raise_if_callers(error, started_s, timeout_s)
            raise
        except (BlockingIOError, ssl.SSLWantReadError):
            raise TimeoutError from None

    def _set_timeout(self, timeout_s: float) -> None:
        if not self._waits_itself:
            self._socket.settimeout(timeout_s)
        elif timeout_s == 0:
            return  # something is here
        else:
            value = _timeval(timeout_s)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, value)
        self._timeout_s = timeout_s

    def write(self, data: bytes) -> None:
        """Block until the system has taken ``data``."""
        if self._timeout_s < WRITE_MIN_S and not self._waits_itself:
            self._socket.settimeout(WRITE_MIN_S)
            self._timeout_s = WRITE_MIN_S
        started_s = time.monotonic()
        try:
            self._socket.sendall(data)
        except TimeoutError as error:
            raise_if_callers(error, started_s, self._socket.gettimeout())
            raise

    async def drain(self) -> None:
        """Do nothing: ``write`` has waited."""

    def hang_up(self) -> None:
        """Wake the thread that waits for the server."""
        with suppress(OSError):  # it is closed already
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # TLS's own would be a farewell

    def close(self) -> None:
        """Close the socket."""
        self._end()


def blocking_dial(context: ssl.SSLContext | None, *, is_unix: bool = False) -> Dial:
    """Return a function that opens blocking connections; ``is_unix`` makes addresses paths."""

    async def dial(address: str, timeout_s: float, *, plain: bool = False) -> Line:
        started_s = time.monotonic()
        try:
            return connect(address, timeout_s, plain=plain)
        except TimeoutError as error:
            raise_if_callers(error, started_s, timeout_s)
            raise

    def connect(address: str, timeout_s: float, *, plain: bool) -> Line:
        if is_unix:
            host, connected = UNIX_HOST, socket.socket(socket.AF_UNIX)
        else:
            host, port = _parted(address)
            connected = socket.create_connection((host, port), timeout_s)
        try:
            if is_unix:
                connected.settimeout(timeout_s)
                connected.connect(address)
            else:
                _set_up(connected)
            if context is None or plain:
                return BlockingLine(connected)
            return BlockingLine(context.wrap_socket(connected, server_hostname=host))
        except BaseException:
            connected.close()
            raise

    return dial


class AsyncLine:
    """A connection of asyncio's."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._is_here = True
        forks.watch(self)

    def leave_behind(self) -> None:
        """(in a process just forked) Leave the connection, and its event loop, to the parent."""
        forks.keep(self._writer)
        self._is_here = False
        if not self._writer.transport.is_closing():
            _mute(self._writer.get_extra_info("socket").fileno())

    async def read(self, timeout_s: float) -> bytes:
        """Wait until something came."""
        async with asyncio.timeout(timeout_s):
            return await self._reader.read(READ_BYTES)

    def write(self, data: bytes) -> None:
        """Let the event loop send ``data``; nobody else may, such as the collector's thread."""
        if not self._is_in_loop():
            raise ConnectionAbortedError
        self._writer.write(data)

    async def drain(self) -> None:
        """Wait for the system to take what was written."""
        await self._writer.drain()

    def hang_up(self) -> None:
        """Close the connection."""
        self.close()

    def close(self) -> None:
        """Close the connection without a farewell, for which a server may let one wait."""
        if not self._is_here or self._loop.is_closed():
            return
        if self._is_in_loop():
            self._writer.transport.abort()
        else:
            # The writer goes along: collected before, it would warn of being open.
            self._loop.call_soon_threadsafe(_abort, self._writer)

    def __del__(self) -> None:
        self.close()

    def _is_in_loop(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False


class LineWriter(asyncio.StreamWriter):
    """A writer whose end its line sees to: the collector may come to it before the line."""

    def __del__(self) -> None:
        """Do not warn of being open, as asyncio's own does."""


def _abort(writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()


def async_dial(settings: Settings) -> Dial:
    """Return what opens connections within the running event loop."""
    context = tls_context(settings)

    async def dial(address: str, timeout_s: float, *, plain: bool = False) -> Line:
        host, port = _parted(address)
        tls = None if plain else context
        name = None if tls is None else host
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(loop=loop)
        async with asyncio.timeout(timeout_s):
            transport, protocol = await loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(reader, loop=loop),
                host,
                port,
                ssl=tls,
                server_hostname=name,
                happy_eyeballs_delay=NEXT_ADDRESS_S,
            )
        _set_up(transport.get_extra_info("socket"))
        return AsyncLine(reader, LineWriter(transport, protocol, reader, loop))

    return dial
