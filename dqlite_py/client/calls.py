"""The driver's network transport: gRPC with one HTTP/2 connection for each concurrent call."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from google.protobuf.message import Message

from dqlite_py.client import forks
from dqlite_py.client.lines import Dial, Line
from dqlite_py.client.wire import READS, CallFailed, Interrupted, Metadata, Method, Stream
from dqlite_py.http.grpc.client import GREETING, HUNG_UP, NO_GRPC, Exchange
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.h2 import frames

CONNECT_MAX_S = 2.0
GREETS_S = 1.0  # for probing a server that has closed the connection
# A server that is frozen or partitioned does not acknowledge a ping; the call then fails over.
# Servers reject pings that come more often than every five seconds.
SILENCE_S, ANSWER_S = 10.0, 3.0
NO_LIFE = "the server gives no sign of life"
CUT_OFF = (
    ssl.SSLEOFError,
    ssl.SSLZeroReturnError,
    ConnectionResetError,
    ConnectionAbortedError,
    BrokenPipeError,
)
OTHER_PORT = "or, if this is its port for members, name its port for clients (2379 if not set)"
NO_TLS = f"the server does not speak TLS there: connect without tls=true, {OTHER_PORT}"
WANTS_TLS = "the server speaks TLS there: connect with tls=true or cafile=FILE"
FOR_MEMBERS = "it is the port for members: name the one for clients (2379 if not set)"
# A peer handshake from a member of no cluster. A peer port responds to it with a rejection.
MEMBERS_GREETING = b"\0\0\0\x4a\x99\xaedqlite-py peer" + bytes(5)
MEMBERS_GREETING += b"\xc4\x20" + bytes(32) + b"\xc4\x10" + bytes(16) + b"\0"
REFUSAL = b"\x92\xa8rejected"
# TLS errors of a server that is stopping or overloaded. All others indicate wrong settings.
TLS_PASSING = {"APPLICATION_DATA_AFTER_CLOSE_NOTIFY", "TLSV1_ALERT_INTERNAL_ERROR"}
TLS_RECORDS = {b"\x15", b"\x16"}  # an alert, a handshake


class Call:
    """One gRPC call, which has exclusive use of its connection until it ends."""

    _is_over = True  # for __del__, if a signal handler raises before __init__ has run

    def __init__(self, wire: CallWire, line: Line, exchange: Exchange, method: Method) -> None:
        self._wire = wire
        self.line = line
        self.exchange = exchange
        self.decode: Callable[[bytes], Any] = method.response.FromString
        self._only_reads = method in READS
        self._is_over = False  # once true, the connection may serve another call
        # Creates the error to raise once no more messages can arrive. A stored error would retain
        # the frames of its first raise, and with them the connection.
        self._why: Callable[[], CallFailed] | None = None

    def leave_behind(self) -> None:
        """In a forked child, mark the call as belonging to the parent process."""
        self._is_over, self._why = True, forks.LeftBehind

    def interrupt(self) -> None:
        """Abort the call if it only reads, which makes the server stop the query. Thread-safe."""
        if self._only_reads and not self._is_over:
            self._why = Interrupted
            self.line.hang_up()

    async def send(self, message: Message) -> None:
        """Send one more request on the stream."""
        await self.put(message, last=False)

    async def put(self, message: Message, *, last: bool, deadline_s: float | None = None) -> None:
        """Send a request and wait until flow control has let all of it pass. Raises CallFailed."""
        if self._why is not None:
            raise self._why()
        exchange = self.exchange
        try:
            exchange.send(message.SerializeToString(), last=last)
            if exchange.output:
                await self._flush()
            while exchange.unsent and not exchange.ended:
                await self._turn(deadline_s)
        except BaseException as error:
            self._give_up(error)
            raise

    async def receive(self, deadline_s: float | None = None) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""
        if self._why is not None:
            raise self._why()
        if self._is_over:
            return None
        exchange = self.exchange
        try:
            while not exchange.messages and not exchange.ended:
                await self._turn(deadline_s)
            if self._why is not None:  # another thread or task has closed the connection
                raise self._why()
            if exchange.messages:
                return self.decode(exchange.messages.popleft())
            _check_status(exchange)
        except BaseException as error:
            self._give_up(error)
            raise
        self._is_over = True
        self._wire.give_back(self)
        return None

    async def answer(self, deadline_s: float | None) -> Any:
        """Return the response of a unary call, after its trailers have confirmed success."""
        exchange = self.exchange
        try:
            while not exchange.ended:
                await self._turn(deadline_s)
            if self._why is not None:
                raise self._why()
            _check_status(exchange)
            if not exchange.messages:
                raise CallFailed("INTERNAL", "the server has answered nothing")
            response = self.decode(exchange.messages.popleft())
        except BaseException as error:
            self._give_up(error)
            raise
        self._is_over = True
        self._wire.give_back(self)
        return response

    def cancel(self) -> None:
        """Cancel the call, unless it has already ended."""
        if not self._is_over:
            self.exchange.cancel()
            try:
                self.line.write(self.exchange.take())
            except OSError:
                self.exchange.usable = False
            self._is_over = True
            self._why = partial(CallFailed, "CANCELLED", "the call was given up")
            self._wire.give_back(self)

    def __del__(self) -> None:
        if not self._is_over:
            self.cancel()

    def _give_up(self, error: BaseException) -> None:
        """Cancel the call after a failed send or receive, so no later response is mismatched."""
        if isinstance(error, CallFailed):
            self.cancel()
            self._why = partial(CallFailed, error.code, error.detail)
        else:
            self.exchange.usable = False  # half a frame may have been sent
            self.cancel()

    async def _flush(self) -> None:
        try:
            self.line.write(self.exchange.take())
            await self.line.drain()
        except OSError as error:
            self._broke(error)

    async def _turn(self, deadline_s: float | None) -> None:
        """Read and process the next bytes. Fail if the server stays silent even after a ping."""
        for patience_s in (SILENCE_S, ANSWER_S):
            left_s = patience_s
            if deadline_s is not None:
                left_s = min(patience_s, deadline_s - time.monotonic())
            try:
                if left_s <= 0:
                    raise TimeoutError
                data = await self.line.read(left_s)
            except TimeoutError:
                if left_s < patience_s:
                    self.exchange.usable = False  # a new connection shows whether the server hangs
                    raise CallFailed("DEADLINE_EXCEEDED", "Deadline Exceeded") from None
                self.exchange.ping()
                await self._flush()
            except OSError as error:
                self._broke(error)
                return
            else:
                self.exchange.feed(data)
                if self.exchange.output:
                    await self._flush()
                return
        self._broke(TimeoutError(NO_LIFE))

    def _broke(self, error: OSError) -> None:
        """Handle a broken connection. Responses that have already arrived remain valid."""
        had_ended = self.exchange.ended
        self.exchange.feed(b"")
        self.exchange.usable = False
        if self._why is not None:
            raise self._why() from None
        if not self.exchange.messages and not had_ended:
            raise CallFailed("UNAVAILABLE", f"the connection broke: {error}") from None


class CallWire:
    """A blocking transport to one server, with a pool of one connection per concurrent call."""

    def __init__(self, address: str, dial: Dial, *, secure: bool, diagnose: bool = True) -> None:
        """Without ``diagnose``, every failure to connect counts as temporary and is not probed."""
        self._diagnoses = diagnose
        self._address = address
        self._dial = dial
        self._secure = secure
        self._idle: list[tuple[Line, Exchange]] = []
        self._repeats: Line | None = None  # the connection of the running fast-path call
        self._open: WeakSet[Call] = WeakSet()
        self._closed = False
        forks.watch(self)

    def leave_behind(self) -> None:
        """In a forked child, mark all open calls as belonging to the parent process."""
        for stream in list(self._open):
            stream.leave_behind()

    async def ask(
        self, method: Method, request: Message, metadata: Metadata, timeout_s: float | None
    ) -> Any:
        """Send one request and return its response. Raises CallFailed."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        call = await self._begin(method, metadata)
        await call.put(request, last=True, deadline_s=deadline_s)
        return await call.answer(deadline_s)

    async def again(self, method: Method, request: bytes, metadata: Metadata) -> bytes | None:
        """Send an idempotent call with the same headers as the previous one, on the fast path.

        The idle connection is not checked first. If it turns out to be broken, the result is None
        and the caller retries on the general path.
        """
        if not self._idle:
            return None
        line, exchange = self._idle.pop()
        data = exchange.repeat(method.path, metadata, request)
        if not data:
            self._idle.append((line, exchange))
            return None
        self._repeats = line
        try:
            line.write(data)
            try:
                came = await line.read(SILENCE_S)
            except TimeoutError:
                exchange.ping()
                line.write(exchange.take())
                came = await line.read(ANSWER_S)
            answer = exchange.repeated(came)
            if answer is None:
                return await self._rest(method, line, exchange, came)
            if exchange.output:
                line.write(exchange.take())
        except TimeoutError:
            line.close()
            raise CallFailed("UNAVAILABLE", NO_LIFE) from None
        except OSError:
            line.close()
            return None
        except CallFailed:
            raise
        except BaseException:
            line.close()
            raise
        finally:
            self._repeats = None
        if self._closed:
            line.close()
        else:
            self._idle.append((line, exchange))
        return answer

    async def _rest(self, method: Method, line: Line, exchange: Exchange, came: bytes) -> bytes:
        """Finish a fast-path call whose response did not arrive in one read. Raises CallFailed."""
        call = Call(self, line, exchange, method)
        call.decode = bytes
        self._open.add(call)
        exchange.feed(came)
        response: bytes = await call.answer(None)
        return response

    async def converse(
        self, method: Method, requests: Sequence[Message], metadata: Metadata
    ) -> Stream:
        """Open a bidirectional stream and send its first requests."""
        stream = await self._begin(method, metadata)
        for request in requests:
            await stream.send(request)
        return stream

    async def listen(self, method: Method, request: Message, metadata: Metadata) -> Stream:
        """Open a call with one request and a stream of responses."""
        stream = await self._begin(method, metadata)
        await stream.put(request, last=True)
        return stream

    async def pause(self, seconds: float) -> None:
        """Block the calling thread for ``seconds``."""
        time.sleep(seconds)  # noqa: ASYNC251 - there is no event loop

    def interrupt(self) -> None:
        """Abort all calls that only read. Thread-safe."""
        repeats = self._repeats
        if repeats is not None:
            repeats.hang_up()
        while True:
            with suppress(RuntimeError):  # the set of calls changed during the iteration
                for call in list(self._open):
                    call.interrupt()
                return

    async def close(self) -> None:
        """Close all connections, and cancel the calls in flight."""
        self._closed = True
        if self._repeats is not None:
            self._repeats.hang_up()
        for stream in list(self._open):
            stream.cancel()
            stream.line.close()
        while self._idle:
            self._idle.pop()[0].close()

    def give_back(self, stream: Call) -> None:
        """Return the connection of a finished call to the pool, or close it if it is unusable."""
        self._open.discard(stream)
        if stream.exchange.usable and not self._closed:
            self._idle.append((stream.line, stream.exchange))
        else:
            stream.line.close()

    async def _begin(self, method: Method, metadata: Metadata) -> Call:
        line, exchange = await self._connection()
        exchange.begin(method.path, metadata)
        stream = Call(self, line, exchange, method)
        self._open.add(stream)
        return stream

    async def _connection(self) -> tuple[Line, Exchange]:
        while self._idle:
            line, exchange = self._idle.pop()
            try:
                if await _is_reusable(line, exchange):
                    return line, exchange
            except BaseException:
                line.close()
                raise
            line.close()
        return await self._connect()

    async def _connect(self) -> tuple[Line, Exchange]:
        """Open a connection and wait for the server's SETTINGS frame.

        The kernel accepts connections even for a frozen process, so only that frame shows that a
        call can safely be sent.
        """
        until_s = time.monotonic() + CONNECT_MAX_S
        line, exchange = None, Exchange(self._address, secure=self._secure)
        try:
            line = await self._dial(self._address, CONNECT_MAX_S)
            line.write(exchange.take())
            while exchange.usable and not exchange.is_greeted:
                exchange.feed(await line.read(max(until_s - time.monotonic(), 0.001)))
            if not exchange.usable:
                raise ConnectionError(exchange.why_not)
        except BaseException as error:
            if line is not None:
                line.close()
            if not isinstance(error, OSError | ValueError):  # ValueError: invalid address
                raise
            text = f"failed to connect to {self._address}: "
            if not self._diagnoses:
                raise CallFailed("UNAVAILABLE", f"{text}{error}") from None
            hung_up = isinstance(error, CUT_OFF) or str(error) == HUNG_UP
            wants_other = hung_up and await self._takes_the_other_way()
            is_members = hung_up and not wants_other
            is_members = is_members and await self._is_for_members(plain=line is None)
            if wants_other:
                text += NO_TLS if self._secure else WANTS_TLS
            elif is_members:
                text += FOR_MEMBERS
            else:
                text += _why_not(error, hung_up, secure=self._secure, greets=line is None)
            no_grpc = isinstance(error, ConnectionError) and str(error).startswith(NO_GRPC)
            refuses = isinstance(error, ssl.SSLError | ValueError) and not hung_up
            refuses &= getattr(error, "reason", "") not in TLS_PASSING
            lasting = wants_other or is_members or no_grpc or refuses
            raise CallFailed("UNAVAILABLE", text, lasting=lasting) from None
        return line, exchange

    async def _takes_the_other_way(self) -> bool:
        """Return whether a server that closed the connection responds with the other TLS setting.

        A closed connection alone proves nothing: a proxy in front of a starting server closes it
        too.
        """
        greeting = GREETING if self._secure else _tls_greeting()
        answer = await self._answer(greeting, plain=True)
        if self._secure:
            return answer[3:4] == bytes((frames.SETTINGS,))
        return answer[:1] in TLS_RECORDS

    async def _is_for_members(self, *, plain: bool) -> bool:
        """Return whether the address is a peer port, by sending it a peer handshake."""
        answer = await self._answer(MEMBERS_GREETING, plain=plain)
        return answer[4:].startswith(REFUSAL)

    async def _answer(self, greeting: bytes, *, plain: bool) -> bytes:
        """Send ``greeting`` on a new connection and return the first reply; empty on failure."""
        line = None
        try:
            line = await self._dial(self._address, GREETS_S, plain=plain)
            line.write(greeting)
            return await line.read(GREETS_S)
        except OSError:
            return b""
        finally:
            if line is not None:
                line.close()


def _check_status(exchange: Exchange) -> None:
    """Raise CallFailed unless the call that has just ended succeeded."""
    try:
        exchange.check()
    except Refused as refused:
        raise CallFailed(refused.code.name, refused.text) from None


async def _is_reusable(line: Line, exchange: Exchange) -> bool:
    """Process what arrived on an idle connection, such as GOAWAY; return whether it is usable."""
    while exchange.usable:
        try:
            data = await line.read(0)
        except OSError as error:
            return isinstance(error, TimeoutError)
        exchange.feed(data)
    return False


def _tls_greeting() -> bytes:
    """Return a TLS ClientHello without a server name."""
    greeting = ssl.MemoryBIO()
    context = ssl.create_default_context()
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), greeting).do_handshake()
    return greeting.read()


def _why_not(error: OSError | ValueError, hung_up: bool, *, secure: bool, greets: bool) -> str:
    """Describe why a connection failed, with a hint if the settings may be the cause.

    ``in_handshake`` is true if the failure came before the TLS handshake, if any, had completed.
    """
    if secure and greets and (hung_up or getattr(error, "reason", "") == "WRONG_VERSION_NUMBER"):
        return NO_TLS
    if hung_up:
        files = "certfile=FILE and keyfile=FILE" if secure else "tls=true or cafile=FILE"
        return f"{HUNG_UP}: it may ask for {files}; {OTHER_PORT}"
    if str(error).startswith(NO_GRPC):
        return f"{error}; name the port for clients of a dqlite_py server (2379 if not set)"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: start the server, or name its client port (2379 if not set)"
    if not isinstance(error, ssl.SSLError):
        return str(error) or "no answer in time"
    from dqlite_py.system.tls.contexts import why  # most programs never need it

    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{why(error)}: cafile=FILE names the authority of the servers"
    wants_ours = error.reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED"
    return why(error) + (": name yours by certfile=FILE and keyfile=FILE" if wants_ours else "")


class AsyncCallWire(CallWire):
    """The asyncio variant of the gRPC transport."""

    async def pause(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds``."""
        await asyncio.sleep(seconds)
