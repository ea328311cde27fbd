"""The server side of one gRPC call: request headers, messages, handler, responses and status.

A handler runs in its own task, unless it returns a ``Promise``. Everything else happens inside the
connection's callbacks. Reference: the specification "gRPC over HTTP2".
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
# Headers of the gRPC protocol itself, which handlers do not see as metadata.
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

LARGE_BYTES = 16_384  # larger messages are not copied behind their prefix
MOST_QUEUED_MESSAGES = 16  # of a request stream; beyond that the client's window stays closed
STREAMS_STARTED_AT_ONCE = 100  # per connection, across all methods
MOST_SENT_BYTES = (1 << 31) - 1  # the largest message that other gRPC libraries accept
MESSAGE_BYTES = 64  # memory per queued message, besides its content


@dataclass(frozen=True, slots=True)
class CallHead:
    """A gRPC call's parsed headers: its method and context, or the error that rejects it."""

    call: Call
    method: Method | None = None  # None if the call is rejected
    gzip: bool = False
    refusal: Refused | None = None
    unknown_encoding: bool = False


def is_grpc(head: RequestHead) -> bool:
    """Return whether the request has a gRPC content type."""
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
    """Parse the request headers of a call (gRPC over HTTP2, "Requests").

    An invalid request does not raise: the result has its ``error`` set.
    """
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
            return value  # a handler that needs text rejects it
    try:
        first = value.split(b",", 1)[0]  # the first of several joined values
        missing = -len(first) % 4
        if missing and first.endswith(b"="):
            raise binascii.Error("padded, but not enough")
        return base64.b64decode(first + b"=" * missing, validate=True)
    except binascii.Error:
        raise Refused(
            Code.INTERNAL, f"malformed binary metadata in header {name.decode('ascii')}"
        ) from None


def _unknown(path: bytes, methods: Mapping[bytes, Method]) -> Refused:
    """Return the error for an unknown method or service, worded as in grpc-go."""
    text = path.decode("ascii", "replace")
    service, slash, method = text[1:].rpartition("/")
    if not slash:
        return Refused(Code.UNIMPLEMENTED, f'malformed method name: "{text}"')
    if not any(known.startswith(f"/{service}/".encode()) for known in methods):
        return Refused(Code.UNIMPLEMENTED, f"unknown service {service}")
    return Refused(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")


class Host(Protocol):
    """The parts of ``H2Protocol`` that a gRPC call uses."""

    asker: Client
    connection: Connection
    owner: TaskOwner
    loop: asyncio.AbstractEventLoop

    def wrote(self) -> None:
        """Write the connection's pending output to the socket soon."""


def _nobody(*_anything: Any) -> Any:
    raise AssertionError("a call without a handler was started")


NOT_SERVED = Method("", Kind.UNARY, _nobody, _nobody)


class GrpcCall(ABC):
    """The base class of server-side gRPC calls: deadline, memory budget, responses and status.

    Subclasses decide when to start the handler.
    """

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
        self._assembler: Assembler | None = None  # for a request that spans frames
        self._request: bytes | None = None  # complete, but END_STREAM has not arrived
        self._budgeted_bytes = 0
        self._work: Work | None = None  # the running handler
        self._room: asyncio.Future[None] | None = None  # set while the handler waits to send
        self._headers_sent = False
        self._began_s = stream.began_s  # single-request calls move this to the end of the request
        self.ended = False  # the status is sent, or the client is gone
        self._deadline: asyncio.TimerHandle | None = None
        if head.call.remaining_s is not None:
            self._deadline = host.loop.call_later(head.call.remaining_s, self._too_late)

    @property
    def path(self) -> str:
        """The path of the called method; empty if the method is unknown."""
        return self._method.path

    # --- events from the connection ---------------------------------------------------------------

    @abstractmethod
    def body(self, data: bytes, *, ended: bool) -> None:
        """Process a chunk of the request body."""

    def reset(self, code: int) -> None:
        """Cancel the handler, because the client reset the stream or the connection closed."""
        if not self.ended:
            self._close(Code.CANCELLED)
            self._cancel()

    def drained(self) -> None:
        """Wake a handler that waits to send, if the stream's send queue is short enough again."""
        room = self._room
        enough_bytes = self._service.limits.stream_queue_bytes // 2
        if room is not None and self._stream.queued_bytes <= enough_bytes:
            self._room = None
            if not room.done():
                room.set_result(None)

    # --- receiving requests -----------------------------------------------------------------------

    @property
    def _held_bytes(self) -> int:
        """The number of buffered bytes of an incomplete request message."""
        return 0 if self._assembler is None else self._assembler.held_bytes

    def _messages(self, data: bytes) -> list[bytes] | None:
        """Return the messages that ``data`` completes, or None if it made the call fail."""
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
        """Charge the memory budget for the buffered request; return False if the call was evicted.

        ``waiting_bytes`` is the size of complete messages that the handler has not read yet.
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
        """Fail the call with RESOURCE_EXHAUSTED, because the memory budget is used up."""
        self.refuse(Refused(Code.RESOURCE_EXHAUSTED, TOO_MUCH))

    def _decode(self, message: bytes) -> Any:
        """Decode a request message; raise GrpcError if it is malformed."""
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
        """Schedule the handler of a streaming call, with its request or its request iterator."""
        self._host.owner.portions.do(self._host.asker, partial(self._start_task, request))

    def _start_task(self, request: Any) -> None:
        # A closed connection resets the call later.
        if not (self.ended or self._host.connection.dead):
            self._work = self._host.owner.create_task(self._run(request))

    async def _run(self, request: Any) -> None:
        """Run the handler, and end the call with a status whatever happens."""
        try:
            await self._serve(request)
        except asyncio.CancelledError:
            self.stopped()
            raise
        except Exception as error:
            self._failed(error)

    async def _serve(self, request: Any) -> None:
        """Run a streaming handler, then end the call with status OK."""
        await self._method.handler(request, self._send, self._head.call)
        if not self.ended:
            if not self._headers_sent:
                self._start_headers()
            self._send_status(Code.OK, "")

    def refuse(self, refusal: Refused) -> None:
        """End the call with an error status and cancel its handler."""
        if not self.ended:
            self._send_status(refusal.code, refusal.text)
            self._cancel()

    def stopped(self) -> None:
        """End the call with the status for a server that is shutting down."""
        if not self.ended:
            told = self._service.calls.stopped
            self._send_status(told.code, told.text)

    def _failed(self, error: Exception) -> None:
        """End the call with the status to which the ``CallObserver`` maps a handler's error."""
        refusal = self._service.calls.refusal(self._method.path, error)
        self._send_status(refusal.code, refusal.text)

    def _too_late(self) -> None:
        self._host.connection.expire(self._stream)
        self.refuse(Refused(Code.DEADLINE_EXCEEDED, LATE))

    def _cancel(self) -> None:
        work, self._work = self._work, None
        if isinstance(work, asyncio.Task) and not self._host.connection.dead:  # else already paced
            self._host.owner.portions.do(self._host.asker, work.cancel)
        elif work is not None:
            work.cancel()

    # --- sending responses ------------------------------------------------------------------------

    async def _send(self, message: Any) -> None:
        """Send one response of a stream, or a list of them; wait while the send queue is full."""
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
        """Wait until the client has received most of the queued responses."""
        if self._stream.queued_bytes > self._service.limits.stream_queue_bytes:
            self._room = self._host.loop.create_future()
            await self._room

    def _start_headers(self) -> None:
        self._headers_sent = True
        connection = self._host.connection
        block = connection.encoder.encode(GZIP_HEAD if self._head.gzip else RESPONSE_HEAD)
        connection.headers(self._stream, block, end=False)

    def _send_response(self, response: Any) -> None:
        """Send the response of a unary call, followed by its status."""
        if self.ended:
            return
        if type(response) is InPieces:
            if not self._head.gzip:
                self._send_pieces(response)
                return
            response = b"".join(response)
        # This raises if the handler returned something other than a message.
        data = response if type(response) is bytes else response.SerializeToString()
        head, message = RESPONSE_BLOCK, PREFIX.pack(0, len(data)) + data
        if self._head.gzip:
            head, message = GZIP_BLOCK, framed(data, gzip=True)
        self._host.connection.respond(self._stream, head, message, OK_BLOCK)
        self._host.wrote()
        self._close(Code.OK)

    def _send_pieces(self, pieces: InPieces) -> None:
        """Send a large unary response chunk by chunk, as flow control allows."""
        prefix = _prefix(sum(map(len, pieces)))
        self._host.connection.respond_in_pieces(
            self._stream, RESPONSE_BLOCK, [prefix, *pieces], OK_BLOCK
        )
        self._host.wrote()
        self._close(Code.OK)

    def _send_status(self, code: Code, text: str) -> None:
        """End the call with trailers. If nothing was sent yet, it is a trailers-only response."""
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
        """Mark the call as ended, release its timer and budget, and notify the observer."""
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
    """Return the length prefix of an uncompressed message; raise GrpcError if it is too large."""
    if size_bytes > MOST_SENT_BYTES:
        text = f"trying to send message larger than max ({size_bytes} vs. {MOST_SENT_BYTES})"
        raise Refused(Code.RESOURCE_EXHAUSTED, f"grpc: {text}")
    return PREFIX.pack(0, size_bytes)


class RefusedCall(GrpcCall):
    """A call rejected on its headers, such as one to an unknown method. It has no handler."""

    __slots__ = ()

    def __init__(self, host: Host, service: GrpcService, stream: Stream, head: CallHead) -> None:
        super().__init__(host, service, stream, head)
        assert head.refusal is not None
        self.refuse(head.refusal)

    def body(self, data: bytes, *, ended: bool) -> None:
        """Discard request data that the client sent before it saw the rejection."""


class OneRequestCall(GrpcCall):
    """A call with exactly one request message. Its handler starts when the request is complete."""

    __slots__ = ()

    def body(self, data: bytes, *, ended: bool) -> None:
        """Buffer the request, and start the handler when the client ends its side of the stream."""
        if self.ended:
            return
        if ended:
            self._began_s = self._host.connection.now_s
            if self._assembler is None and len(data) >= PREFIX.size:  # the common case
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
            self._hold(0)  # running requests have other limits
            self._begin(message)

    @abstractmethod
    def _begin(self, message: bytes) -> None:
        """Pass the complete request message to the handler."""


class ServerStreamCall(OneRequestCall):
    """A gRPC call with one request and a stream of responses."""

    __slots__ = ()

    def _begin(self, message: bytes) -> None:
        try:
            request = self._decode(message)
        except Refused as refusal:
            self.refuse(refusal)
        else:
            self._start(request)


class UnaryCall(OneRequestCall):
    """A gRPC call with one request and one response. Only a coroutine handler gets a task."""

    __slots__ = ()

    def _begin(self, message: bytes) -> None:
        method = self._method
        try:
            try:
                request = method.decode(message)
            except Exception:
                request = self._decode(message)  # raises the proper GrpcError
            work = method.handler(request, self._head.call)
        except Exception as error:
            self._failed(error)
            return
        self.follow(work)

    def follow(self, work: Awaitable[Any]) -> None:
        """Send the result of ``work``, the promise or coroutine of a handler, once it is ready."""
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
        """Send the result or error of the handler's promise, or start its retry."""
        self._work = None  # free the result, which may be large, while its copy is queued
        if answer.error is not None and answer.goes_on:
            # This runs in the context of the code that resolved the promise.
            giver = ASKER.set(self._host.asker)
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
        """Await a handler that was already called; ``request`` is the awaitable it returned."""
        response = await request
        if type(response) is Flowing:
            await self._flow(response)
        else:
            self._send_response(response)

    async def _flow(self, message: Flowing) -> None:
        """Send a unary response whose parts are produced as the client receives them.

        The response is never compressed, because the prefix needs its length in advance.
        """
        left_bytes = message.size_bytes
        async with aclosing(message.parts) as parts:
            prefix = _prefix(left_bytes)
            if not self.ended:
                self._start_headers()
                self._host.connection.data(self._stream, prefix, end=False)
            async for part in parts:
                if self.ended:  # the paced cancellation of this task is still pending
                    raise asyncio.CancelledError
                left_bytes -= sum(map(len, part))
                self._host.connection.part(self._stream, part)
                self._host.wrote()
                await self._wait_for_room()
        if left_bytes:
            raise Refused(Code.INTERNAL, f"grpc: the response lacks {left_bytes} bytes")
        self._send_status(Code.OK, "")


class BidiCall(GrpcCall):
    """A bidirectional streaming gRPC call.

    The handler normally starts immediately. On a connection with many streams, a handler that only
    waits for its first request starts when that request arrives, so unused streams cost little.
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
        self._held_back_bytes = 0  # received, but not yet returned to the window
        self._client_done = False
        self._arrived: asyncio.Future[None] | None = None
        few = len(host.connection.streams) <= STREAMS_STARTED_AT_ONCE
        self.started = few or not self._method.client_first
        if self.started:
            self._start(self._requests())

    def body(self, data: bytes, *, ended: bool) -> None:
        """Queue received messages. The flow-control window reopens as the handler reads them."""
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
