"""The driver's sockets, with optional TLS: one implementation blocks, the other uses asyncio."""

from __future__ import annotations

import asyncio
import os
import re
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

from dqlite_py.sql.session import forks
from dqlite_py.sql.session.exceptions import InterfaceError
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import raise_if_signal_handler_timeout

MAX_PORT = 65535
UNIX_HOST = "localhost"  # the name that the certificate of a Unix socket must have
# Whether timeouts can be left to the kernel (SO_RCVTIMEO). On platforms with a 32-bit long, the
# layout of struct timeval is uncertain.
HAS_KERNEL_TIMEOUTS = sys.platform == "linux" and struct.calcsize("@l") == 8
READ_BYTES = 1 << 16  # from 128 KiB on, each buffer needs a fresh mmap
HAPPY_EYEBALLS_DELAY_S = 0.25  # before the next address of a host is tried
KEEPALIVE_IDLE_S = 30
MIN_WRITE_TIMEOUT_S = 10.0  # how long a blocked write waits at least
_ASYNCIO_CONNECT_ERRNO = re.compile(r"\[Errno (\d+)\] Connect call failed")


class ClientSocket(Protocol):
    """A byte stream to a server. All methods except ``close`` may raise OSError."""

    async def read(self, timeout_s: float) -> bytes:
        """Return the next bytes, or empty bytes at the end of the stream.

        Raises TimeoutError after ``timeout_s``; 0 means not to wait.
        """

    def write(self, data: bytes) -> None:
        """Send ``data``, or buffer it for sending."""

    async def drain(self) -> None:
        """Wait until the write buffer has capacity for more data."""

    def shutdown(self) -> None:
        """Shut the connection down, which wakes a blocked reader or writer. Thread-safe."""

    def close(self) -> None:
        """Close the connection."""


class Dialer(Protocol):
    """A function that opens a connection to a server.

    It uses TLS if TLS is configured, unless the caller passes ``plain``.
    """

    def __call__(self, address: str, timeout_s: float, *, plain: bool = False) -> Awaitable[ClientSocket]:
        """Connect within ``timeout_s``. Raises OSError, or ValueError for an invalid address."""


def tls_context(settings: Settings) -> ssl.SSLContext | None:
    """Return the TLS context for the settings, or None if they do not use TLS.

    Raises InterfaceError if a certificate or key file cannot be read.
    """
    if not settings.secure:
        return None
    from dqlite_py.lib.system.tls.trust import verifying_context  # imported lazily: only TLS needs it

    for path in filter(None, (settings.cafile, settings.certfile, settings.keyfile)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise InterfaceError(f"cannot read the TLS file {path}: {error.strerror}") from None
    try:
        context = verifying_context(ca_file=settings.cafile or None, may_log_keys=True)
        if settings.certfile:
            context.load_cert_chain(settings.certfile, settings.keyfile)
    except ssl.SSLError as error:
        names = ", ".join(filter(None, (settings.cafile, settings.certfile, settings.keyfile)))
        raise InterfaceError(
            f"cannot load the TLS files {names}: {error.reason or error}. They must be in PEM format"
        ) from None
    context.set_alpn_protocols(["h2"])
    return context


def _redirect_to_devnull(descriptor: int) -> None:
    """In a forked child, redirect the inherited copy of a socket to /dev/null.

    The descriptor stays valid for the code that closes it later. Only the parent then holds the
    connection, so the server notices immediately when the parent exits.
    """
    nowhere = os.open(os.devnull, os.O_RDWR)
    os.dup2(nowhere, descriptor, inheritable=False)
    os.close(nowhere)


def _configure_socket(connected: Any) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalives for connections that wait in an idle
    transaction.
    """
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    elif hasattr(socket, "TCP_KEEPALIVE"):  # its name on macOS
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE, KEEPALIVE_IDLE_S)


def _unix_socket() -> socket.socket:
    if sys.platform != "win32":
        return socket.socket(socket.AF_UNIX)
    raise OSError("Unix sockets are not available on Windows")


def _split_address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if int(port) > MAX_PORT:
        raise ValueError(f"port {port} is out of range")
    return host.strip("[]"), int(port)


def _timeval(seconds: float) -> bytes:
    """Pack a timeout as a struct timeval. It is never 0, which would mean no timeout."""
    whole = int(seconds)
    return struct.pack("@ll", whole, max(1, int((seconds - whole) * 1e6)))


class BlockingSocket:
    """A connection over a blocking socket. Its coroutines never suspend."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._timeout_s = -1.0  # cached, because setting it costs as much as a read
        # Without TLS, the kernel can enforce the timeout. Python's own timeout costs an extra poll
        # before each read and write.
        self._uses_kernel_timeout = HAS_KERNEL_TIMEOUTS and not isinstance(connected, ssl.SSLSocket)
        if sys.platform == "linux" and self._uses_kernel_timeout:
            connected.setblocking(True)
            # gevent's sockets are never blocking at the kernel level.
            self._uses_kernel_timeout = os.get_blocking(connected.fileno())
        if self._uses_kernel_timeout:
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(MIN_WRITE_TIMEOUT_S))
        self._poller: Any = None
        if sys.platform != "win32" and hasattr(select, "poll"):  # some builds for macOS lack it too
            self._poller = select.poll()
            self._poller.register(connected, select.POLLIN)
        # Not __del__: the garbage collector may finalize the socket first, which then warns.
        self._finalizer = finalize(self, connected.close)
        forks.register_fork_listener(self)

    def leave_behind(self) -> None:
        """In a forked child, leave the connection to the parent process."""
        if self._socket.fileno() >= 0:
            _redirect_to_devnull(self._socket.fileno())

    async def read(self, timeout_s: float) -> bytes:
        """Block until data arrives, and return it. Raises TimeoutError."""
        if timeout_s == 0 and self._poller is not None and not self._poller.poll(0):
            raise TimeoutError
        if timeout_s != self._timeout_s:
            self._set_timeout(timeout_s)
        started_s = time.monotonic()
        try:
            return self._socket.recv(READ_BYTES)
        except TimeoutError as error:
            raise_if_signal_handler_timeout(error, started_s, timeout_s)
            raise
        except (BlockingIOError, ssl.SSLWantReadError):
            raise TimeoutError from None

    def _set_timeout(self, timeout_s: float) -> None:
        if not self._uses_kernel_timeout:
            self._socket.settimeout(timeout_s)
        elif timeout_s == 0:
            return  # the poll has shown that data is available
        else:
            value = _timeval(timeout_s)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, value)
        self._timeout_s = timeout_s

    def write(self, data: bytes) -> None:
        """Block until the kernel has accepted all of ``data``."""
        if self._timeout_s < MIN_WRITE_TIMEOUT_S and not self._uses_kernel_timeout:
            self._socket.settimeout(MIN_WRITE_TIMEOUT_S)
            self._timeout_s = MIN_WRITE_TIMEOUT_S
        started_s = time.monotonic()
        try:
            self._socket.sendall(data)
        except TimeoutError as error:
            raise_if_signal_handler_timeout(error, started_s, self._socket.gettimeout())
            raise

    async def drain(self) -> None:
        """Do nothing, because ``write`` has already blocked."""

    def shutdown(self) -> None:
        """Shut the socket down, which wakes the thread that is blocked on it."""
        with suppress(OSError):  # it is already closed
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # bypass the TLS layer

    def close(self) -> None:
        """Close the socket."""
        self._finalizer()


def blocking_dialer(context: ssl.SSLContext | None, *, is_unix: bool = False) -> Dialer:
    """Return a function that opens blocking connections.

    With ``is_unix``, addresses are paths of Unix sockets.
    """

    async def dial(address: str, timeout_s: float, *, plain: bool = False) -> ClientSocket:
        started_s = time.monotonic()
        try:
            return connect(address, timeout_s, plain=plain)
        except TimeoutError as error:
            raise_if_signal_handler_timeout(error, started_s, timeout_s)
            raise

    def connect(address: str, timeout_s: float, *, plain: bool) -> ClientSocket:
        if is_unix:
            host, connected = UNIX_HOST, _unix_socket()
        else:
            host, port = _split_address(address)
            connected = socket.create_connection((host, port), timeout_s)
        try:
            if is_unix:
                connected.settimeout(timeout_s)
                connected.connect(address)
            else:
                _configure_socket(connected)
            if context is None or plain:
                return BlockingSocket(connected)
            return BlockingSocket(context.wrap_socket(connected, server_hostname=host))
        except BaseException:
            connected.close()
            raise

    return dial


class AsyncSocket:
    """A connection over asyncio streams."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._is_own_process = True
        forks.register_fork_listener(self)

    def leave_behind(self) -> None:
        """In a forked child, leave the connection and its event loop to the parent process."""
        forks.leak_reference(self._writer)
        self._is_own_process = False
        if not self._writer.transport.is_closing():
            _redirect_to_devnull(self._writer.get_extra_info("socket").fileno())

    async def read(self, timeout_s: float) -> bytes:
        """Wait until data arrives, and return it. Raises TimeoutError."""
        async with asyncio.timeout(timeout_s):
            return await self._reader.read(READ_BYTES)

    def write(self, data: bytes) -> None:
        """Queue ``data`` for sending. Raises OSError if called outside the connection's loop."""
        if not self._is_in_loop():
            raise ConnectionAbortedError
        self._writer.write(data)

    async def drain(self) -> None:
        """Wait until the write buffer has capacity for more data."""
        await self._writer.drain()

    def shutdown(self) -> None:
        """Close the connection, which wakes the task that waits on it."""
        self.close()

    def close(self) -> None:
        """Abort the connection. A TLS shutdown is skipped, because the server could delay it."""
        if not self._is_own_process or self._loop.is_closed():
            return
        if self._is_in_loop():
            self._writer.transport.abort()
        else:
            # Pass the writer along, so that it is not collected while open, which would warn.
            self._loop.call_soon_threadsafe(_abort, self._writer)

    def __del__(self) -> None:
        self.close()

    def _is_in_loop(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False


class QuietStreamWriter(asyncio.StreamWriter):
    """An asyncio stream writer that does not warn if it is garbage collected while open.

    The ``AsyncSocket`` that owns the writer closes the connection, but may be collected after it.
    """

    def __del__(self) -> None:
        """Suppress asyncio's warning about an unclosed writer."""


def _abort(writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()


def async_dialer(settings: Settings) -> Dialer:
    """Return a function that opens connections on the running event loop."""
    context = tls_context(settings)

    async def dial(address: str, timeout_s: float, *, plain: bool = False) -> ClientSocket:
        host, port = _split_address(address)
        tls = None if plain else context
        name = None if tls is None else host
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(loop=loop)
        try:
            async with asyncio.timeout(timeout_s):
                transport, protocol = await loop.create_connection(
                    lambda: asyncio.StreamReaderProtocol(reader, loop=loop),
                    host,
                    port,
                    ssl=tls,
                    server_hostname=name,
                    happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S,
                )
        except OSError as error:
            # asyncio replaces the system's reason by its own text, and merges the errors of a host
            # with several addresses. Report the last one, as the blocking dialer does.
            if numbers := _ASYNCIO_CONNECT_ERRNO.findall(str(error)):
                raise OSError(int(numbers[-1]), os.strerror(int(numbers[-1]))) from error
            raise
        _configure_socket(transport.get_extra_info("socket"))
        return AsyncSocket(reader, QuietStreamWriter(transport, protocol, reader, loop))

    return dial
