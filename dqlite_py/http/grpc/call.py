"""One call: the fields of its request, its messages, its handler, its answers, its status.

A handler runs in a task of its own unless it only returns an answer to come; everything else
happens inside the connection's callbacks. Source: gRPC over HTTP2.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, Protocol

from dqlite_py.http.grpc import timeout
from dqlite_py.http.grpc.messages import (
    PREFIX,
    Assembler,
    Flowing,
    InPieces,
    framed,
    percent_encoded,
)
from dqlite_py.http.grpc.service import Call, Code, GrpcService, Kind, Method, Refused
from dqlite_py.http.h2.connection import Connection
from dqlite_py.http.h2.hpack import HeaderEncoder
from dqlite_py.http.h2.request_head import RequestHead
from dqlite_py.http.h2.sender import Stream
from dqlite_py.http.owner import TaskOwner, Work
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.askers import ASKER, Client
from dqlite_py.records import dataclass

CONTENT_TYPE = b"application/grpc"
# Fields of the protocol itself: no metadata to a handler.
_RESERVED = frozenset(
    {
        b"te",
        b"content-type",
        b"grpc-timeout",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"user-agent",
    }
)

RESPONSE_HEAD = ((b":status", b"200"), (b"content-type", CONTENT_TYPE))
GZIP_HEAD = (*RESPONSE_HEAD, (b"grpc-encoding", b"gzip"))
# Encoded once for all calls.
RESPONSE_BLOCK = HeaderEncoder().encode(RESPONSE_HEAD)
GZIP_BLOCK = HeaderEncoder().encode(GZIP_HEAD)
OK_BLOCK = HeaderEncoder().encode(((b"grpc-status", b"0"),))
ACCEPTED_ENCODINGS = (b"grpc-accept-encoding", b"gzip")

TOO_MUCH = "grpc: too many bytes of incomplete requests, try again later"
LATE = "context deadline exceeded"
NO_REQUEST = Refused(Code.INTERNAL, "grpc: the request ended without a message")
SECOND_REQUEST = Refused(Code.INTERNAL, "grpc: more than one message in a unary request")

LARGE_BYTES = 16_384  # from here on a message is sent without copying it behind its prefix
MOST_QUEUED_MESSAGES = 16  # of a request stream, beyond which the client's window stays shut
STREAMS_STARTED_AT_ONCE = 100  # of a connection, whatever their method
MOST_SENT_BYTES = (1 << 31) - 1  # of one message, for other implementations of gRPC
MESSAGE_BYTES = 64  # that a message takes in memory besides its own


@dataclass(frozen=True, slots=True)
class CallHead:
    """A call that can begin, or the status with which it is refused."""

    call: Call
    method: Method | None = None  # if it is not refused
    gzip: bool = False
    refusal: Refused | None = None
    unknown_encoding: bool = False


def is_grpc(head: RequestHead) -> bool:
    """Whether the request says that it is gRPC."""
    for name, value in head.fields:
        if name == b"content-type":
            return value.startswith(CONTENT_TYPE) and (
                len(value) == len(CONTENT_TYPE) or value[len(CONTENT_TYPE)] in b"+;"
            )
    return False


def read(
    head: RequestHead,
    methods: Mapping[bytes, Method],
    certificate_name: str | None = None,
    client: str = "",
) -> CallHead:
    """Return what a call is, or why it is refused (gRPC over HTTP2, "Requests")."""
    try:
        return _read(head, methods, certificate_name, client)
    except Refused as refusal:
        return CallHead(Call(), refusal=refusal)


def _read(
    head: RequestHead,
    methods: Mapping[bytes, Method],
    certificate_name: str | None,
    client: str,
) -> CallHead:
    metadata: dict[str, str | bytes] = {}
    remaining_s: float | None = None
    encoding = b"identity"
    for name, value in head.fields:
        if name in _RESERVED:
            if name == b"grpc-timeout":
                remaining_s = timeout.seconds(value)
            elif name == b"grpc-encoding":
                encoding = value
            continue
        metadata.setdefault(name.decode("ascii"), _metadata_value(name, value))
    call = Call(metadata, remaining_s, certificate_name, client, takes_flowing=True)
    if head.method != b"POST":
        text = head.method.decode("latin-1")
        raise Refused(
            Code.INTERNAL, f'Received a HEADERS frame with :method "{text}" which should be POST'
        )
    method = methods.get(head.path)
    if method is None:
        return CallHead(call, refusal=_unknown(head.path, methods))
    if encoding not in {b"identity", b"gzip"}:
        text = encoding.decode("ascii", "replace")
        refusal = Refused(
            Code.UNIMPLEMENTED,
            f'grpc: Decompressor is not installed for grpc-encoding "{text}"',
        )
        return CallHead(call, refusal=refusal, unknown_encoding=True)
    return CallHead(call, method, gzip=encoding == b"gzip")


def _metadata_value(name: bytes, value: bytes) -> str | bytes:
    if not name.endswith(b"-bin"):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return value  # whoever needs text refuses it
    try:
        first = value.split(b",", 1)[0]  # of joined values, the first
        missing = -len(first) % 4
        if missing and first.endswith(b"="):
            raise binascii.Error("padded, but not enough")
        return base64.b64decode(first + b"=" * missing, validate=True)
    except binascii.Error:
        raise Refused(
            Code.INTERNAL, f"malformed binary metadata in header {name.decode('ascii')}"
        ) from None


def _unknown(path: bytes, methods: Mapping[bytes, Method]) -> Refused:
    """Return grpc-go's words for a method that is not there."""
    text = path.decode("ascii", "replace")
    service, slash, method = text[1:].rpartition("/")
    if not slash:
        return Refused(Code.UNIMPLEMENTED, f'malformed method name: "{text}"')
    if not any(known.startswith(f"/{service}/".encode()) for known in methods):
        return Refused(Code.UNIMPLEMENTED, f"unknown service {service}")
    return Refused(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")


class Host(Protocol):
    """The connection's owner, as a call sees it."""

    asker: Client
    connection: Connection
    owner: TaskOwner
    loop: asyncio.AbstractEventLoop

    def wrote(self) -> None:
        """The connection has something to send: do it soon."""


def _nobody(*_anything: Any) -> Any:
    raise AssertionError("a call without a handler was started")


NOT_SERVED = Method("", Kind.UNARY, _nobody, _nobody)


class GrpcCall(ABC):
    """The part that all kinds of calls share. Subclasses start the handler."""

    __slots__ = (
        "_assembler",
        "_began_s",
        "_budgeted_bytes",
        "_deadline",
        "_head",
        "_headers_sent",
        "_host",
        "_method",
        "_request",
        "_room",
        "_service",
        "_stream",
        "_work",
        "ended",
    )

    def __init__(self, host: Host, service: GrpcService, stream: Stream, head: CallHead) -> None:
        stream.call = self
        self._host = host
        self._service = service
        self._stream = stream
        self._head = head
        self._method = head.method or NOT_SERVED
        if head.method is not None:
            service.calls.begun[head.method.path] += 1
        self._assembler: Assembler | None = None  # of a request that comes in pieces
        self._request: bytes | None = None  # whole, and waiting for its end
        self._budgeted_bytes = 0
        self._work: Work | None = None  # of the handler
        self._room: asyncio.Future[None] | None = None  # a handler that waits to send
        self._headers_sent = False
        self._began_s = stream.began_s  # a handler that waits for a whole request begins with that
        self.ended = False  # the client has its status, or is gone
        self._deadline: asyncio.TimerHandle | None = None
        if head.call.remaining_s is not None:
            self._deadline = host.loop.call_later(head.call.remaining_s, self._too_late)

    @property
    def path(self) -> str:
        """The path of its method, empty if there is no such method."""
        return self._method.path

    # --- from the connection ---

    @abstractmethod
    def body(self, data: bytes, *, ended: bool) -> None:
        """Take a piece of the request."""

    def reset(self, code: int) -> None:
        """The client has given the call up, or the connection is gone."""
        if not self.ended:
            self._close(Code.CANCELLED)
            self._cancel()

    def drained(self) -> None:
        """Let the handler send on, once its queue is short again."""
        room = self._room
        enough_bytes = self._service.limits.stream_queue_bytes // 2
        if room is not None and self._stream.queued_bytes <= enough_bytes:
            self._room = None
            if not room.done():
                room.set_result(None)

    # --- what came ---

    @property
    def _held_bytes(self) -> int:
        """The bytes of a request that is not whole."""
        return 0 if self._assembler is None else self._assembler.held_bytes

    def _messages(self, data: bytes) -> list[bytes] | None:
        """Return the messages that ``data`` completes; None if they refused the call."""
        assembler = self._assembler
        if assembler is None:
            most_bytes = self._service.limits.max_message_bytes
            assembler = self._assembler = Assembler(most_bytes, gzip=self._head.gzip)
        try:
            return assembler.feed(data)
        except Refused as refusal:
            self.refuse(refusal)
            return None

    def _hold(self, waiting_bytes: int) -> bool:
        """Take from the budget what is kept of the request; False if that refused the call.

        ``waiting_bytes`` are of whole messages that no handler has taken yet.
        """
        more_bytes = self._held_bytes + waiting_bytes - self._budgeted_bytes
        if more_bytes:
            budget = self._service.budget
            if not budget.take(more_bytes, self):
                self.give_way()
                return False
            self._budgeted_bytes += more_bytes
            if not self._budgeted_bytes:
                budget.forget(self)
        return True

    def give_way(self) -> None:
        """End the call because too much is held of incomplete requests."""
        self.refuse(Refused(Code.RESOURCE_EXHAUSTED, TOO_MUCH))

    def _decode(self, message: bytes) -> Any:
        """Return a request; raise Refused if the bytes are none."""
        try:
            return self._method.decode(message)
        except Exception as error:
            if self._method.kind is Kind.UNARY:
                text = f"grpc: error unmarshalling request: {error}"
                raise Refused(Code.INTERNAL, text) from None
            text = f"grpc: failed to unmarshal the received message {error}"
            raise Refused(Code.INTERNAL, text) from None

    # --- the handler ---

    def _start(self, request: Any) -> None:
        """Run the handler of a stream soon, with its request or the stream of them."""
        self._host.owner.portions.do(self._host.asker, partial(self._start_task, request))

    def _start_task(self, request: Any) -> None:
        if not (self.ended or self._host.connection.dead):  # in which case its end has its turn
            self._work = self._host.owner.create_task(self._run(request))

    async def _run(self, request: Any) -> None:
        """Serve, and end the call with a status whatever happens."""
        try:
            await self._serve(request)
        except asyncio.CancelledError:
            self.stopped()
            raise
        except Exception as error:
            self._failed(error)

    async def _serve(self, request: Any) -> None:
        """Let the handler answer as it likes, then end the call in good order."""
        await self._method.handler(request, self._send, self._head.call)
        if not self.ended:
            if not self._headers_sent:
                self._start_headers()
            self._send_status(Code.OK, "")

    def refuse(self, refusal: Refused) -> None:
        """End the call with a status; what its handler does is cancelled."""
        if not self.ended:
            self._send_status(refusal.code, refusal.text)
            self._cancel()

    def stopped(self) -> None:
        """The handler was cancelled from elsewhere: the server stops."""
        if not self.ended:
            told = self._service.calls.stopped
            self._send_status(told.code, told.text)

    def _failed(self, error: Exception) -> None:
        """End the call with what the product says of an error of its handler."""
        refusal = self._service.calls.refusal(self._method.path, error)
        self._send_status(refusal.code, refusal.text)

    def _too_late(self) -> None:
        self._host.connection.expire(self._stream)
        self.refuse(Refused(Code.DEADLINE_EXCEEDED, LATE))

    def _cancel(self) -> None:
        work, self._work = self._work, None
        if isinstance(work, asyncio.Task) and not self._host.connection.dead:  # else it is its turn
            self._host.owner.portions.do(self._host.asker, work.cancel)
        elif work is not None:
            work.cancel()

    # --- what is answered ---

    async def _send(self, message: Any) -> None:
        """Send one response of a stream, or several; wait while too much is queued."""
        if self.ended:
            raise asyncio.CancelledError
        service, stream, connection = self._service, self._stream, self._host.connection
        gzip = self._head.gzip
        if not self._headers_sent:
            self._start_headers()
        count = 1
        if type(message) is list:
            count = len(message)
            data = b"".join([framed(one, gzip=gzip) for one in message])
        else:
            data = message if type(message) is bytes else message.SerializeToString()
            if len(data) < LARGE_BYTES or gzip:
                data = framed(data, gzip=gzip)
            else:
                connection.data(stream, PREFIX.pack(0, len(data)), end=False)
        connection.data(stream, data, end=False)
        self._host.wrote()
        service.calls.sent[self._method.path] += count
        await self._wait_for_room()

    async def _wait_for_room(self) -> None:
        """Return when the client has taken nearly all that was sent."""
        if self._stream.queued_bytes > self._service.limits.stream_queue_bytes:
            self._room = self._host.loop.create_future()
            await self._room

    def _start_headers(self) -> None:
        self._headers_sent = True
        connection = self._host.connection
        block = connection.encoder.encode(GZIP_HEAD if self._head.gzip else RESPONSE_HEAD)
        connection.headers(self._stream, block, end=False)

    def _send_response(self, response: Any) -> None:
        """Send the one response of a unary call and its status."""
        if self.ended:
            return
        if type(response) is InPieces:
            if not self._head.gzip:
                self._send_pieces(response)
                return
            response = b"".join(response)
        # Raises if it is no message.
        data = response if type(response) is bytes else response.SerializeToString()
        head, message = RESPONSE_BLOCK, PREFIX.pack(0, len(data)) + data
        if self._head.gzip:
            head, message = GZIP_BLOCK, framed(data, gzip=True)
        self._host.connection.respond(self._stream, head, message, OK_BLOCK)
        self._host.wrote()
        self._close(Code.OK)

    def _send_pieces(self, pieces: InPieces) -> None:
        """Send the one response of a unary call, which leaves as the client takes it."""
        prefix = _prefix(sum(map(len, pieces)))
        self._host.connection.respond_in_pieces(
            self._stream, RESPONSE_BLOCK, [prefix, *pieces], OK_BLOCK
        )
        self._host.wrote()
        self._close(Code.OK)

    def _send_status(self, code: Code, text: str) -> None:
        """End the call with trailers, which are the whole response if nothing was sent."""
        if self.ended:
            return
        fields = [] if self._headers_sent else list(RESPONSE_HEAD)
        fields.append((b"grpc-status", b"%d" % code))
        if text:
            fields.append((b"grpc-message", percent_encoded(text)))
        if self._head.unknown_encoding:
            fields.append(ACCEPTED_ENCODINGS)
        connection = self._host.connection
        connection.headers(self._stream, connection.encoder.encode(tuple(fields)), end=True)
        self._host.wrote()
        self._close(code)

    def _close(self, code: Code) -> None:
        """The call has its status: let go of what it holds, and tell."""
        self.ended = True
        if self._deadline is not None:
            self._deadline.cancel()
        service = self._service
        if self._budgeted_bytes:
            service.budget.take(-self._budgeted_bytes, self)
            service.budget.forget(self)
            self._budgeted_bytes = 0
        if self._method is not NOT_SERVED:
            taken_s = self._host.loop.time() - self._began_s
            service.calls.handled(self._method.path, code, taken_s, self._head.call.client)


def _prefix(size_bytes: int) -> bytes:
    """Return what stands before an uncompressed message; raise Refused if that is too long."""
    if size_bytes > MOST_SENT_BYTES:
        text = f"trying to send message larger than max ({size_bytes} vs. {MOST_SENT_BYTES})"
        raise Refused(Code.RESOURCE_EXHAUSTED, f"grpc: {text}")
    return PREFIX.pack(0, size_bytes)


class RefusedCall(GrpcCall):
    """A call that nobody serves; its request is read to nowhere."""

    __slots__ = ()

    def __init__(self, host: Host, service: GrpcService, stream: Stream, head: CallHead) -> None:
        super().__init__(host, service, stream, head)
        assert head.refusal is not None
        self.refuse(head.refusal)

    def body(self, data: bytes, *, ended: bool) -> None:
        """Ignore what the client had already sent."""


class OneRequestCall(GrpcCall):
    """A call whose handler starts when its only request is whole."""

    __slots__ = ()

    def body(self, data: bytes, *, ended: bool) -> None:
        """Collect the request; start the handler when the client has ended it."""
        if self.ended:
            return
        if ended:
            self._began_s = self._host.connection.now_s
            if self._assembler is None and len(data) >= PREFIX.size:  # as nearly always
                compressed, length = PREFIX.unpack_from(data)
                most_bytes = self._service.limits.max_message_bytes
                if not compressed and length == len(data) - PREFIX.size and length <= most_bytes:
                    self._begin(data[PREFIX.size :])
                    return
        messages = self._messages(data)
        if messages is None:
            return
        for message in messages:
            if self._request is not None:
                self.refuse(SECOND_REQUEST)
                return
            self._request = message
        if not ended:
            if self._hold(len(self._request or b"")):
                self._host.connection.consumed(self._stream, len(data))
                self._host.wrote()
        elif self._request is None or self._held_bytes:
            self.refuse(NO_REQUEST)
        else:
            message, self._request = self._request, None
            self._hold(0)  # what runs is bounded elsewhere
            self._begin(message)

    @abstractmethod
    def _begin(self, message: bytes) -> None:
        """Give the request to the handler."""


class ServerStreamCall(OneRequestCall):
    """One request, a stream of responses."""

    __slots__ = ()

    def _begin(self, message: bytes) -> None:
        try:
            request = self._decode(message)
        except Refused as refusal:
            self.refuse(refusal)
        else:
            self._start(request)


class UnaryCall(OneRequestCall):
    """One request, one response. Only a handler that is a coroutine gets a task."""

    __slots__ = ()

    def _begin(self, message: bytes) -> None:
        method = self._method
        try:
            try:
                request = method.decode(message)
            except Exception:
                request = self._decode(message)  # says what is wrong
            work = method.handler(request, self._head.call)
        except Exception as error:
            self._failed(error)
            return
        self.follow(work)

    def follow(self, work: Awaitable[Any]) -> None:
        """Respond with what a handler's ``work`` brings."""
        owner = self._host.owner
        if isinstance(work, Answer):
            if work.done():
                self._settled(work)
                return
            self._work = work
            owner.wait_for(work, self._settled)
        else:
            self._work = owner.create_task(self._run(work), begun=work)

    def _settled(self, answer: Answer[Any]) -> None:
        """Tell the client what the handler's answer is."""
        self._work = None  # the answer may be large, and its copy wait for long
        if answer.error is not None and answer.goes_on:
            giver = ASKER.set(self._host.asker)  # this moment belongs to whoever gave the answer
            self._work = self._host.owner.create_task(self._run(answer))
            ASKER.reset(giver)
            return
        try:
            self._send_response(answer.result())
        except asyncio.CancelledError:
            self.stopped()
        except Exception as error:
            self._failed(error)

    async def _serve(self, request: Any) -> None:
        """Wait for a handler that has been called already; ``request`` is what it returned."""
        response = await request
        if type(response) is Flowing:
            await self._flow(response)
        else:
            self._send_response(response)

    async def _flow(self, message: Flowing) -> None:
        """Send the one response, whose parts are made as the client takes them.

        It is never compressed, which its prefix says: its length must be known before.
        """
        left_bytes = message.size_bytes
        async with aclosing(message.parts) as parts:
            prefix = _prefix(left_bytes)
            if not self.ended:
                self._start_headers()
                self._host.connection.data(self._stream, prefix, end=False)
            async for part in parts:
                if self.ended:  # and this task's turn to be cancelled is still to come
                    raise asyncio.CancelledError
                left_bytes -= sum(map(len, part))
                self._host.connection.part(self._stream, part)
                self._host.wrote()
                await self._wait_for_room()
        if left_bytes:
            raise Refused(Code.INTERNAL, f"grpc: the response lacks {left_bytes} bytes")
        self._send_status(Code.OK, "")


class BidiCall(GrpcCall):
    """Two independent streams of messages.

    The handler starts at once. One that has nothing to do before the first message starts with that
    if the connection has many streams: those on which nothing is asked should cost little.
    """

    __slots__ = (
        "_arrived",
        "_client_done",
        "_held_back_bytes",
        "_queue",
        "_queued_bytes",
        "started",
    )

    def __init__(self, host: Host, service: GrpcService, stream: Stream, head: CallHead) -> None:
        super().__init__(host, service, stream, head)
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._held_back_bytes = 0  # that the client's window still lacks
        self._client_done = False
        self._arrived: asyncio.Future[None] | None = None
        few = len(host.connection.streams) <= STREAMS_STARTED_AT_ONCE
        self.started = few or not self._method.client_first
        if self.started:
            self._start(self._requests())

    def body(self, data: bytes, *, ended: bool) -> None:
        """Queue what arrived; the window opens again as the handler takes it."""
        if self.ended:
            return
        messages = self._messages(data)
        if messages is None:
            return
        self._queue += messages
        self._queued_bytes += sum(map(len, messages)) + MESSAGE_BYTES * len(messages)
        if not self._hold(self._queued_bytes):
            self._queue.clear()
            return
        self._client_done = ended
        self._held_back_bytes += len(data)
        self._open_window()
        if not self.started and (self._queue or ended):
            self.started = True
            self._start(self._requests())
        arrived = self._arrived
        if arrived is not None and (self._queue or ended) and not arrived.done():
            arrived.set_result(None)

    async def _requests(self) -> AsyncIterator[Any]:
        queue = self._queue
        while True:
            while queue:
                message = queue.popleft()
                self._queued_bytes -= len(message) + MESSAGE_BYTES
                if not self.ended:
                    self._hold(self._queued_bytes)
                self._open_window()
                self._service.calls.received[self._method.path] += 1
                yield self._decode(message)
            if self._client_done:
                if self._held_bytes:
                    raise Refused(Code.INTERNAL, "unexpected EOF")
                return
            self._arrived = self._host.loop.create_future()
            await self._arrived
            self._arrived = None

    def _open_window(self) -> None:
        if self._held_back_bytes and len(self._queue) < MOST_QUEUED_MESSAGES:
            self._host.connection.consumed(self._stream, self._held_back_bytes)
            self._held_back_bytes = 0
            self._host.wrote()


KINDS: dict[Kind, type[GrpcCall]] = {
    Kind.UNARY: UnaryCall,
    Kind.SERVER_STREAM: ServerStreamCall,
    Kind.BIDI: BidiCall,
}
