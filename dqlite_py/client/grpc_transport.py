"""The driver's network transport: gRPC with one HTTP/2 connection for each concurrent call."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

from google.protobuf.message import Message

from dqlite_py.client.sockets import ClientSocket, Dialer
from dqlite_py.lib.http.grpc.client import HUNG_UP_MESSAGE, NOT_GRPC_MESSAGE, GrpcClientConnection
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.sql.session import forks
from dqlite_py.sql.session.port_probe import PortProtocol, greeting_for, protocol_of_reply
from dqlite_py.sql.session.server_errors import connect_failure_prefix
from dqlite_py.sql.session.transport import (
    READ_METHODS,
    CallFailed,
    CallInterrupted,
    CallMetadata,
    CallStream,
    RpcMethod,
)

PROBE_TIMEOUT_S = 1.0  # for probing a server that has closed the connection
PING_TIMEOUT_MESSAGE = "the server stopped responding to keepalive pings"
DISCONNECT_ERRORS = (
    ssl.SSLEOFError,
    ssl.SSLZeroReturnError,
    ConnectionResetError,
    ConnectionAbortedError,
    BrokenPipeError,
)
CLIENT_PORT_HINT = "or use the client port (default 2379) if this is the peer port"
NO_TLS_MESSAGE = f"the server does not use TLS on this port: connect without tls=true, {CLIENT_PORT_HINT}"
TLS_REQUIRED_MESSAGE = "the server requires TLS: connect with cafile=FILE, or with tls=true if the system trusts its CA"
PEER_PORT_MESSAGE = "this is the server's peer port: use its client port (default 2379)"
# TLS errors of a server that is stopping or overloaded. All others indicate wrong settings.
TRANSIENT_TLS_REASONS = {"APPLICATION_DATA_AFTER_CLOSE_NOTIFY", "TLSV1_ALERT_INTERNAL_ERROR"}
# OpenSSL's X509_V_ERR codes.
NAME_MISMATCH_CODES = {62, 64}  # HOSTNAME_MISMATCH, IP_ADDRESS_MISMATCH
VALIDITY_PERIOD_CODES = {9, 10}  # CERT_NOT_YET_VALID, CERT_HAS_EXPIRED


class TransportTimeouts(NamedTuple):
    """How long a transport waits for a server before the call fails over."""

    connect_s: float = 2.0  # until the server's SETTINGS frame arrives
    min_settings_wait_s: float = 0.001  # even if name resolution has used up ``connect_s``
    # A server that is frozen or partitioned does not acknowledge a ping. Servers reject pings that
    # come more often than every five seconds, except for the first one after a response.
    ping_after_s: float = 10.0
    ping_s: float = 3.0
    early_ping_after_s: float = 10.0


DRIVER_TIMEOUTS = TransportTimeouts()


def driver_timeouts(addresses: Sequence[str]) -> TransportTimeouts:
    """Return the timeouts for a client of these servers. Giving up early helps only if there is another server."""
    return TransportTimeouts(early_ping_after_s=0.5) if len(set(addresses)) > 1 else DRIVER_TIMEOUTS


class GrpcClientCall:
    """One gRPC call, which has exclusive use of its connection until it ends."""

    _is_over = True  # for __del__, if a signal handler raises before __init__ has run

    def __init__(
        self, transport: GrpcTransport, sock: ClientSocket, exchange: GrpcClientConnection, method: RpcMethod
    ) -> None:
        self._transport = transport
        self.socket = sock
        self.exchange = exchange
        self.decode: Callable[[bytes], Any] = method.response.FromString
        self._only_reads = method in READ_METHODS
        self._is_over = False  # once true, the connection may serve another call
        # Creates the error to raise once no more messages can arrive. A stored error would retain
        # the frames of its first raise, and with them the connection.
        self._make_error: Callable[[], CallFailed] | None = None

    def leave_behind(self) -> None:
        """In a forked child, mark the call as belonging to the parent process."""
        self._is_over, self._make_error = True, forks.CallOwnedByParent

    def interrupt(self) -> None:
        """Abort the call if it is a read-only query, which makes the server stop that query.

        Thread-safe.
        """
        if self._only_reads and not self._is_over:
            self._make_error = CallInterrupted
            self.socket.shutdown()

    async def send(self, message: Message) -> None:
        """Send one more request on the stream."""
        await self.send_request(message, last=False)

    async def send_request(self, message: Message, *, last: bool, deadline_s: float | None = None) -> None:
        """Send a request and wait until flow control has let all of it pass. Raises CallFailed."""
        if self._make_error is not None:
            raise self._make_error()
        exchange = self.exchange
        try:
            exchange.send(message.SerializeToString(), last=last)
            if exchange.pending_frames:
                await self._flush()
            while exchange.unsent_request_bytes and not exchange.call_ended:
                await self._read_more(deadline_s)
        except BaseException as error:
            self._abort(error)
            raise

    async def receive(self, deadline_s: float | None = None) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""
        if self._make_error is not None:
            raise self._make_error()
        if self._is_over:
            return None
        exchange = self.exchange
        try:
            while not exchange.messages and not exchange.call_ended:
                await self._read_more(deadline_s)
            if self._make_error is not None:  # another thread or task has closed the connection
                raise self._make_error()
            if exchange.messages:
                return self.decode(exchange.messages.popleft())
            _check_status(exchange)
        except BaseException as error:
            self._abort(error)
            raise
        self._is_over = True
        self._transport.release_connection(self)
        return None

    async def unary_response(self, deadline_s: float | None) -> Any:
        """Return the response of a unary call, after its trailers have confirmed success."""
        exchange = self.exchange
        try:
            while not exchange.call_ended:
                await self._read_more(deadline_s)
            if self._make_error is not None:
                raise self._make_error()
            _check_status(exchange)
            if not exchange.messages:
                raise CallFailed("INTERNAL", "the server sent no response")
            response = self.decode(exchange.messages.popleft())
        except BaseException as error:
            self._abort(error)
            raise
        self._is_over = True
        self._transport.release_connection(self)
        return response

    def cancel(self) -> None:
        """Cancel the call, unless it has already ended."""
        if not self._is_over:
            self.exchange.cancel()
            try:
                self.socket.write(self.exchange.data_to_send())
            except OSError:
                self.exchange.is_reusable = False
            self._is_over = True
            self._make_error = partial(CallFailed, "CANCELLED", "the request was cancelled")
            self._transport.release_connection(self)

    def __del__(self) -> None:
        if not self._is_over:
            self.cancel()

    def _abort(self, error: BaseException) -> None:
        """Cancel the call after a failed send or receive.

        Otherwise a late response could be mistaken for the response to another request.
        """
        if isinstance(error, CallFailed):
            self.cancel()
            self._make_error = partial(CallFailed, error.code, error.detail)
        else:
            self.exchange.is_reusable = False  # half a frame may have been sent
            self.cancel()

    async def _flush(self) -> None:
        try:
            self.socket.write(self.exchange.data_to_send())
            await self.socket.drain()
        except OSError as error:
            self._on_connection_lost(error)

    async def _read_more(self, deadline_s: float | None) -> None:
        """Read and process the next bytes. Fail if the server stays silent even after a ping."""
        timeouts = self._transport.timeouts
        silence_s = timeouts.early_ping_after_s if self.exchange.may_ping_early else timeouts.ping_after_s
        for wait_s in (silence_s, timeouts.ping_s):
            left_s = wait_s
            if deadline_s is not None:
                left_s = min(wait_s, deadline_s - time.monotonic())
            try:
                if left_s <= 0:
                    raise TimeoutError
                data = await self.socket.read(left_s)
            except TimeoutError:
                if left_s < wait_s:
                    # A new connection shows whether the server hangs.
                    self.exchange.is_reusable = False
                    raise CallFailed("DEADLINE_EXCEEDED", "the server did not respond in time") from None
                self.exchange.ping()
                await self._flush()
            except OSError as error:
                self._on_connection_lost(error)
                return
            else:
                self.exchange.feed(data)
                if self.exchange.pending_frames:
                    await self._flush()
                return
        self._on_connection_lost(TimeoutError(PING_TIMEOUT_MESSAGE))

    def _on_connection_lost(self, error: OSError) -> None:
        """Handle a broken connection. Responses that have already arrived remain valid."""
        had_ended = self.exchange.call_ended
        self.exchange.feed(b"")
        self.exchange.is_reusable = False
        if self._make_error is not None:
            raise self._make_error() from None
        if not self.exchange.messages and not had_ended:
            raise CallFailed("UNAVAILABLE", f"the connection broke: {error.strerror or error}") from None


class GrpcTransport:
    """A blocking transport to one server, with a pool of one connection per concurrent call."""

    def __init__(
        self,
        address: str,
        dial: Dialer,
        *,
        secure: bool,
        diagnose: bool = True,
        timeouts: TransportTimeouts = DRIVER_TIMEOUTS,
    ) -> None:
        """Create a transport to the server at ``address``. It connects on first use.

        With ``diagnose``, a failure to connect is examined for causes such as a wrong port or TLS
        setting. Without it, every such failure counts as temporary.
        """
        self.timeouts = timeouts
        self._diagnoses = diagnose
        self._address = address
        self._dial = dial
        self._secure = secure
        self._idle: list[tuple[ClientSocket, GrpcClientConnection]] = []
        self._fast_path_socket: ClientSocket | None = None  # of the running fast-path call
        self._open: WeakSet[GrpcClientCall] = WeakSet()
        self._closed = False
        forks.register_fork_listener(self)

    def leave_behind(self) -> None:
        """In a forked child, mark all open calls as belonging to the parent process."""
        for stream in list(self._open):
            stream.leave_behind()

    async def call_unary(
        self, method: RpcMethod, request: Message, metadata: CallMetadata, timeout_s: float | None
    ) -> Any:
        """Send one request and return its response. Raises CallFailed."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        call = await self._begin(method, metadata)
        await call.send_request(request, last=True, deadline_s=deadline_s)
        return await call.unary_response(deadline_s)

    async def try_fast_path_unary(self, method: RpcMethod, request: bytes, metadata: CallMetadata) -> bytes | None:
        """Send a serialized, idempotent request on an idle connection, reusing the HTTP/2 headers
        of its previous call.

        This is the fast path for repeated queries, so the connection is not checked first. Return
        the serialized response, or None if no suitable connection is idle or it turns out to be
        broken. The caller then uses ``call_unary``.
        """
        if not self._idle:
            return None
        sock, exchange = self._idle.pop()
        data = exchange.encode_call_with_cached_headers(method.path, metadata, request)
        if not data:
            self._idle.append((sock, exchange))
            return None
        self._fast_path_socket = sock
        silence_s = self.timeouts.early_ping_after_s if exchange.may_ping_early else self.timeouts.ping_after_s
        try:
            sock.write(data)
            try:
                received = await sock.read(silence_s)
            except TimeoutError:
                exchange.ping()
                sock.write(exchange.data_to_send())
                received = await sock.read(self.timeouts.ping_s)
            reply = exchange.decode_fast_path_response(received)
            if reply is None:
                return await self._finish_repeated(method, sock, exchange, received)
            if exchange.pending_frames:
                sock.write(exchange.data_to_send())
        except TimeoutError:
            sock.close()
            raise CallFailed("UNAVAILABLE", PING_TIMEOUT_MESSAGE) from None
        except OSError:
            sock.close()
            return None
        except CallFailed:
            raise
        except BaseException:
            sock.close()
            raise
        finally:
            self._fast_path_socket = None
        if self._closed:
            sock.close()
        else:
            self._idle.append((sock, exchange))
        return reply

    async def _finish_repeated(
        self, method: RpcMethod, sock: ClientSocket, exchange: GrpcClientConnection, received: bytes
    ) -> bytes:
        """Read the rest of the response to a ``try_fast_path_unary`` call, if the first socket read did
        not return all of it.

        Raises CallFailed.
        """
        call = GrpcClientCall(self, sock, exchange, method)
        call.decode = bytes
        self._open.add(call)
        exchange.feed(received)
        response: bytes = await call.unary_response(None)
        return response

    async def open_bidi_stream(
        self, method: RpcMethod, requests: Sequence[Message], metadata: CallMetadata
    ) -> CallStream:
        """Open a bidirectional stream and send its first requests."""
        stream = await self._begin(method, metadata)
        for request in requests:
            await stream.send(request)
        return stream

    async def open_server_stream(self, method: RpcMethod, request: Message, metadata: CallMetadata) -> CallStream:
        """Open a call with one request and a stream of responses."""
        stream = await self._begin(method, metadata)
        await stream.send_request(request, last=True)
        return stream

    async def sleep(self, seconds: float) -> None:
        """Block the calling thread for ``seconds``."""
        time.sleep(seconds)  # noqa: ASYNC251 - there is no event loop

    def interrupt(self) -> None:
        """Abort all calls that only read. Thread-safe."""
        repeats = self._fast_path_socket
        if repeats is not None:
            repeats.shutdown()
        while True:
            with suppress(RuntimeError):  # the set of calls changed during the iteration
                for call in list(self._open):
                    call.interrupt()
                return

    async def close(self) -> None:
        """Close all connections, and cancel the calls in flight."""
        self._closed = True
        if self._fast_path_socket is not None:
            self._fast_path_socket.shutdown()
        for stream in list(self._open):
            stream.cancel()
            stream.socket.close()
        while self._idle:
            self._idle.pop()[0].close()

    def release_connection(self, stream: GrpcClientCall) -> None:
        """Return the connection of a finished call to the pool, or close it if it is unusable."""
        self._open.discard(stream)
        if stream.exchange.is_reusable and not self._closed:
            self._idle.append((stream.socket, stream.exchange))
        else:
            stream.socket.close()

    async def _begin(self, method: RpcMethod, metadata: CallMetadata) -> GrpcClientCall:
        sock, exchange = await self._connection()
        exchange.start_call(method.path, metadata)
        stream = GrpcClientCall(self, sock, exchange, method)
        self._open.add(stream)
        return stream

    async def _connection(self) -> tuple[ClientSocket, GrpcClientConnection]:
        while self._idle:
            sock, exchange = self._idle.pop()
            try:
                if await _is_reusable(sock, exchange):
                    return sock, exchange
            except BaseException:
                sock.close()
                raise
            sock.close()
        return await self._connect()

    async def _connect(self) -> tuple[ClientSocket, GrpcClientConnection]:
        """Open a connection and wait for the server's SETTINGS frame.

        The kernel accepts connections even for a frozen process, so only that frame shows that a
        call can safely be sent.
        """
        until_s = time.monotonic() + self.timeouts.connect_s
        sock, exchange = None, GrpcClientConnection(self._address, secure=self._secure)
        try:
            sock = await self._dial(self._address, self.timeouts.connect_s)
            sock.write(exchange.data_to_send())
            while exchange.is_reusable and not exchange.has_server_settings:
                wait_s = max(until_s - time.monotonic(), self.timeouts.min_settings_wait_s)
                exchange.feed(await sock.read(wait_s))
            if not exchange.is_reusable:
                raise ConnectionError(exchange.close_reason)
        except BaseException as error:
            if sock is not None:
                sock.close()
            if not isinstance(error, OSError | ValueError):  # ValueError: invalid address
                raise
            text = connect_failure_prefix(self._address)
            if not self._diagnoses:
                raise CallFailed("UNAVAILABLE", f"{text}{_plain_reason(error)}", was_not_sent=True) from None
            hung_up = isinstance(error, DISCONNECT_ERRORS) or str(error) == HUNG_UP_MESSAGE
            opposite = PortProtocol.HTTP2 if self._secure else PortProtocol.TLS
            tls_mismatch = hung_up and await self._speaks(opposite, plain=True)
            is_peer_port = hung_up and not tls_mismatch
            is_peer_port = is_peer_port and await self._speaks(PortProtocol.PEER, plain=sock is None)
            if tls_mismatch:
                text += NO_TLS_MESSAGE if self._secure else TLS_REQUIRED_MESSAGE
            elif is_peer_port:
                text += PEER_PORT_MESSAGE
            else:
                text += _describe_connect_error(error, hung_up, secure=self._secure, in_handshake=sock is None)
            no_grpc = isinstance(error, ConnectionError) and str(error).startswith(NOT_GRPC_MESSAGE)
            refuses = isinstance(error, ssl.SSLError | ValueError) and not hung_up
            refuses &= getattr(error, "reason", "") not in TRANSIENT_TLS_REASONS
            is_permanent = tls_mismatch or is_peer_port or no_grpc or refuses
            raise CallFailed("UNAVAILABLE", text, was_not_sent=True, is_permanent=is_permanent) from None
        return sock, exchange

    async def _speaks(self, protocol: PortProtocol, *, plain: bool) -> bool:
        """Probe on a new connection whether the server's port speaks ``protocol``.

        A closed connection alone proves nothing, because a proxy in front of a starting server
        closes connections too.
        """
        sock = None
        try:
            sock = await self._dial(self._address, PROBE_TIMEOUT_S, plain=plain)
            sock.write(greeting_for(protocol))
            return protocol_of_reply(await sock.read(PROBE_TIMEOUT_S)) is protocol
        except OSError:
            return False
        finally:
            if sock is not None:
                sock.close()


def _check_status(exchange: GrpcClientConnection) -> None:
    """Raise CallFailed unless the call that has just ended succeeded."""
    try:
        exchange.raise_for_status()
    except GrpcError as refused:
        raise CallFailed.from_status(refused) from None


async def _is_reusable(sock: ClientSocket, exchange: GrpcClientConnection) -> bool:
    """Process what arrived on an idle connection, such as GOAWAY; return whether it is usable."""
    while exchange.is_reusable:
        try:
            data = await sock.read(0)
        except OSError as error:
            return isinstance(error, TimeoutError)
        exchange.feed(data)
    return False


def _describe_connect_error(error: OSError | ValueError, hung_up: bool, *, secure: bool, in_handshake: bool) -> str:
    """Describe why a connection failed, with a hint if the settings may be the cause.

    ``in_handshake`` is true if the failure came before the TLS handshake, if any, had completed.
    """
    if secure and in_handshake and (hung_up or getattr(error, "reason", "") == "WRONG_VERSION_NUMBER"):
        return NO_TLS_MESSAGE
    if hung_up:
        files = "certfile=FILE and keyfile=FILE" if secure else "tls=true or cafile=FILE"
        return f"{HUNG_UP_MESSAGE}: it may require {files}; {CLIENT_PORT_HINT}"
    if str(error).startswith(NOT_GRPC_MESSAGE):
        return f"{error}: use the client port of a dqlite-py server (default 2379)"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: start the server, or check the address and client port (default 2379)"
    if not isinstance(error, ssl.SSLError):
        return _plain_reason(error)
    return _describe_tls_error(error)


def _describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS error in terms of the driver's settings.

    The server's own descriptions are in ``system``, which cannot be imported on Windows.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = "pass the CA certificate of the servers as cafile=FILE"
        if error.verify_code in NAME_MISMATCH_CODES:
            remedy = "connect to a name or address in its subjectAltName"
        elif error.verify_code in VALIDITY_PERIOD_CODES:
            remedy = "check this machine's clock, or renew the server's certificate"
        return f"cannot verify the server's certificate ({error.verify_message.rstrip('.')}): {remedy}"
    reason = error.reason or ""
    if reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED":
        return "the server requires a client certificate: pass certfile=FILE and keyfile=FILE"
    text = reason.lower().replace("_", " ") or str(error)
    if "ALERT" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason):
        return f"the server rejected the client certificate in certfile ({text})"
    return f"the TLS handshake failed ({text})"


def _plain_reason(error: OSError | ValueError) -> str:
    """Return the text of a socket error without its error number."""
    if isinstance(error, TimeoutError):
        return "connection timed out"
    if isinstance(error, socket.gaierror):
        return f"cannot resolve the host name ({error.strerror})"
    return str(getattr(error, "strerror", None) or error)


class AsyncGrpcTransport(GrpcTransport):
    """The asyncio variant of the gRPC transport."""

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds``."""
        await asyncio.sleep(seconds)
