"""The driver's wire: gRPC over as many connections as there are calls at a time."""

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
GREETS_S = 1.0  # a server that has hung up on another greeting
# A server that is stopped or cut off answers no ping; the call then fails and is tried elsewhere.
# Servers take a ping every five seconds at most amiss.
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
# Of a member that no cluster has, as `peers/handshake` reads it: who is one refuses it in words.
MEMBERS_GREETING = b"\0\0\0\x4a\x99\xaedqlite-py peer" + bytes(5)
MEMBERS_GREETING += b"\xc4\x20" + bytes(32) + b"\xc4\x10" + bytes(16) + b"\0"
REFUSAL = b"\x92\xa8rejected"
# What TLS says of a server that stops or has too much to do; all else is said of the settings.
TLS_PASSING = {"APPLICATION_DATA_AFTER_CLOSE_NOTIFY", "TLSV1_ALERT_INTERNAL_ERROR"}
TLS_RECORDS = {b"\x15", b"\x16"}  # an alert, a handshake


class Call:
    """One call, which has its connection to itself until it ends."""

    _is_over = True  # for __del__, if a signal handler raises before __init__ has run

    def __init__(self, wire: CallWire, line: Line, exchange: Exchange, method: Method) -> None:
        self._wire = wire
        self.line = line
        self.exchange = exchange
        self.decode: Callable[[bytes], Any] = method.response.FromString
        self._only_reads = method in READS
        self._is_over = False  # and the connection another call's
        # Makes what is raised if there can be no more messages; raised twice, one error would hold
        # the frames of the first time, and with them the connection.
        self._why: Callable[[], CallFailed] | None = None

    def leave_behind(self) -> None:
        """(in a process just forked) Leave the call to the parent."""
        self._is_over, self._why = True, forks.LeftBehind

    def interrupt(self) -> None:
        """(any thread) End the call if it only reads; the server ends its query."""
        if self._only_reads and not self._is_over:
            self._why = Interrupted
            self.line.hang_up()

    async def send(self, message: Message) -> None:
        """Send one more request."""
        await self.put(message, last=False)

    async def put(self, message: Message, *, last: bool, deadline_s: float | None = None) -> None:
        """Send a request and wait until the server has had room for it. Raises CallFailed."""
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
        """Return the next response, None after the last. Raises CallFailed."""
        if self._why is not None:
            raise self._why()
        if self._is_over:
            return None
        exchange = self.exchange
        try:
            while not exchange.messages and not exchange.ended:
                await self._turn(deadline_s)
            if self._why is not None:  # somebody else has closed the connection meanwhile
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
        """Return the only response, once the call has ended well: without its status it is void."""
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
        """End the call; nothing happens if it has ended."""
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
        """End the call, whose caller gives up a message: a later one would pass for it."""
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
        """Take what comes next; a server that gives no sign of life is given up."""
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
        """The connection is gone; what the server has said before still counts."""
        had_ended = self.exchange.ended
        self.exchange.feed(b"")
        self.exchange.usable = False
        if self._why is not None:
            raise self._why() from None
        if not self.exchange.messages and not had_ended:
            raise CallFailed("UNAVAILABLE", f"the connection broke: {error}") from None


class CallWire:
    """As many connections to one server as there are calls at a time."""

    def __init__(self, address: str, dial: Dial, *, secure: bool, diagnose: bool = True) -> None:
        """Without ``diagnose``, every failure to connect counts as temporary and is not probed."""
        self._diagnoses = diagnose
        self._address = address
        self._dial = dial
        self._secure = secure
        self._idle: list[tuple[Line, Exchange]] = []
        self._repeats: Line | None = None  # on which a repeated call waits
        self._open: WeakSet[Call] = WeakSet()
        self._closed = False
        forks.watch(self)

    def leave_behind(self) -> None:
        """(in a process just forked) Leave all calls to the parent."""
        for stream in list(self._open):
            stream.leave_behind()

    async def ask(
        self, method: Method, request: Message, metadata: Metadata, timeout_s: float | None
    ) -> Any:
        """Return the response."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        call = await self._begin(method, metadata)
        await call.put(request, last=True, deadline_s=deadline_s)
        return await call.answer(deadline_s)

    async def again(self, method: Method, request: bytes, metadata: Metadata) -> bytes | None:
        """Return the response to a request like the one before, which may happen twice.

        Nothing is looked at that only matters if the connection is lost: then the caller asks anew.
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
        """Return a repeated call's response, which has not come at once. Raises CallFailed."""
        call = Call(self, line, exchange, method)
        call.decode = bytes
        self._open.add(call)
        exchange.feed(came)
        response: bytes = await call.answer(None)
        return response

    async def converse(
        self, method: Method, requests: Sequence[Message], metadata: Metadata
    ) -> Stream:
        """Begin a call that takes requests until it is cancelled."""
        stream = await self._begin(method, metadata)
        for request in requests:
            await stream.send(request)
        return stream

    async def listen(self, method: Method, request: Message, metadata: Metadata) -> Stream:
        """Begin a call that only answers."""
        stream = await self._begin(method, metadata)
        await stream.put(request, last=True)
        return stream

    async def pause(self, seconds: float) -> None:
        """Block for so long."""
        time.sleep(seconds)  # noqa: ASYNC251 - there is no event loop

    def interrupt(self) -> None:
        """(any thread) End the calls that only read."""
        repeats = self._repeats
        if repeats is not None:
            repeats.hang_up()
        while True:
            with suppress(RuntimeError):  # one has begun or ended while we looked at them
                for call in list(self._open):
                    call.interrupt()
                return

    async def close(self) -> None:
        """Close all connections; calls under way are cancelled."""
        self._closed = True
        if self._repeats is not None:
            self._repeats.hang_up()
        for stream in list(self._open):
            stream.cancel()
            stream.line.close()
        while self._idle:
            self._idle.pop()[0].close()

    def give_back(self, stream: Call) -> None:
        """Keep the connection of a call that has ended for the next one."""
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
        """Return a new connection to a server that is there.

        The system takes connections for one that hangs; no call is to be lost there.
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
            if not isinstance(error, OSError | ValueError):  # the latter of an impossible address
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
        """Tell whether a server that hangs up speaks, with TLS if we do without, or without it.

        Who stands before a server that only starts hangs up, too, and says nothing either way.
        """
        greeting = GREETING if self._secure else _tls_greeting()
        answer = await self._answer(greeting, plain=True)
        if self._secure:
            return answer[3:4] == bytes((frames.SETTINGS,))
        return answer[:1] in TLS_RECORDS

    async def _is_for_members(self, *, plain: bool) -> bool:
        """Tell whether a server that hangs up on clients talks with members there."""
        answer = await self._answer(MEMBERS_GREETING, plain=plain)
        return answer[4:].startswith(REFUSAL)

    async def _answer(self, greeting: bytes, *, plain: bool) -> bytes:
        """Return what the server says first to another greeting, nothing if it hangs up."""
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
    """Return what begins TLS with a server whose name does not matter."""
    greeting = ssl.MemoryBIO()
    context = ssl.create_default_context()
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), greeting).do_handshake()
    return greeting.read()


def _why_not(error: OSError | ValueError, hung_up: bool, *, secure: bool, greets: bool) -> str:
    """Return why there is no connection, and what to do where the settings may be the reason.

    ``greets`` is whether it failed before TLS, if it is used, was agreed upon.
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
    """The same within an event loop."""

    async def pause(self, seconds: float) -> None:
        """Sleep for so long."""
        await asyncio.sleep(seconds)
