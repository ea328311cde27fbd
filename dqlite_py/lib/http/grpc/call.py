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
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, ClassVar, Protocol

from dqlite_py.lib.http.admission import Ticket
from dqlite_py.lib.http.grpc import timeout
from dqlite_py.lib.http.grpc.messages import (
    MESSAGE_PREFIX,
    ChunkedMessage,
    CompressedMessage,
    LazilyEncodedMessage,
    MessageAssembler,
    frame_message,
    percent_encode,
)
from dqlite_py.lib.http.grpc.service import (
    REASON_TRAILER,
    Attempt,
    CallContext,
    Code,
    DirectSend,
    GrpcError,
    GrpcMethod,
    GrpcService,
    MethodKind,
)
from dqlite_py.lib.http.grpc.shedding import CallWindow, CallWindows
from dqlite_py.lib.http.h2.connection import H2Connection
from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2.hpack import HeaderEncoder
from dqlite_py.lib.http.h2.request_head import RequestHead
from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import SMALL_WINDOW_BYTES
from dqlite_py.lib.http.task_owner import TaskOrPromise, TaskOwner
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.lib.loop.deadlines import RequestDeadline, call_with_deadline
from dqlite_py.lib.loop.promise import Promise

CONTENT_TYPE = b"application/grpc"
# Headers of the gRPC protocol itself, which handlers do not see as metadata.
_RESERVED = frozenset(
    {b"te", b"content-type", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding", b"user-agent"}
)

RESPONSE_HEADERS = ((b":status", b"200"), (b"content-type", CONTENT_TYPE))
GZIP_RESPONSE_HEADERS = (*RESPONSE_HEADERS, (b"grpc-encoding", b"gzip"))
# Encoded once for all calls.
RESPONSE_HEADER_BLOCK = HeaderEncoder().encode(RESPONSE_HEADERS)
GZIP_HEADER_BLOCK = HeaderEncoder().encode(GZIP_RESPONSE_HEADERS)
OK_TRAILER_BLOCK = HeaderEncoder().encode(((b"grpc-status", b"0"),))
ACCEPTED_ENCODINGS = (b"grpc-accept-encoding", b"gzip")

BUDGET_EXHAUSTED_MESSAGE = "grpc: too many bytes of incomplete requests, try again later"
DEADLINE_EXCEEDED_MESSAGE = "context deadline exceeded"
MISSING_REQUEST_ERROR = GrpcError(Code.INTERNAL, "grpc: the request ended without a message")
SECOND_REQUEST_ERROR = GrpcError(Code.INTERNAL, "grpc: more than one message in a unary request")

ZERO_COPY_MIN_BYTES = 16_384  # larger messages are not copied behind their prefix
MAX_QUEUED_MESSAGES = 16  # of a request stream; beyond that the client's window stays closed
MAX_EAGERLY_STARTED_STREAMS = 100  # per connection, across all methods
MAX_RESPONSE_BYTES = (1 << 31) - 1  # the largest message that other gRPC libraries accept
MESSAGE_OVERHEAD_BYTES = 64  # memory per queued message, besides its content


@dataclass(frozen=True, slots=True)
class ParsedCallHeaders:
    """A gRPC call's parsed headers: its method and context, or the error that rejects it."""

    context: CallContext
    method: GrpcMethod | None = None  # None if the call is rejected
    gzip: bool = False
    error: GrpcError | None = None
    has_unknown_encoding: bool = False
    window: CallWindow | None = None  # if the call may be shed


def is_grpc(head: RequestHead) -> bool:
    """Return whether the request has a gRPC content type."""
    for name, value in head.fields:
        if name == b"content-type":
            return value.startswith(CONTENT_TYPE) and (
                len(value) == len(CONTENT_TYPE) or value[len(CONTENT_TYPE)] in b"+;"
            )
    return False


def parse_call_headers(
    head: RequestHead,
    methods: Mapping[bytes, GrpcMethod],
    certificate_name: str | None = None,
    client: str = "",
    windows: CallWindows | None = None,
) -> ParsedCallHeaders:
    """Parse the request headers of a call (gRPC over HTTP2, "Requests").

    An invalid request does not raise: the result has its ``error`` set.
    """
    try:
        return _parse_call_headers(head, methods, certificate_name, client, windows)
    except GrpcError as rpc_error:
        return ParsedCallHeaders(CallContext(), error=rpc_error)


def _parse_call_headers(
    head: RequestHead,
    methods: Mapping[bytes, GrpcMethod],
    certificate_name: str | None,
    client: str,
    windows: CallWindows | None,
) -> ParsedCallHeaders:
    metadata: dict[str, str | bytes] = {}
    remaining_s: float | None = None
    encoding = b"identity"
    for name, value in head.fields:
        if name in _RESERVED:
            if name == b"grpc-timeout":
                remaining_s = timeout.parse_timeout(value)
            elif name == b"grpc-encoding":
                encoding = value
            continue
        metadata.setdefault(name.decode("ascii"), _metadata_value(name, value))
    call = CallContext(metadata, remaining_s, certificate_name, client, accepts_lazy_message=True)
    if head.method != b"POST":
        text = head.method.decode("latin-1")
        raise GrpcError(Code.INTERNAL, f'Received a HEADERS frame with :method "{text}" which should be POST')
    method = methods.get(head.path)
    if method is None:
        return ParsedCallHeaders(call, error=_unknown_method_error(head.path, methods))
    if encoding not in {b"identity", b"gzip"}:
        text = encoding.decode("ascii", "replace")
        rpc_error = GrpcError(Code.UNIMPLEMENTED, f'grpc: Decompressor is not installed for grpc-encoding "{text}"')
        return ParsedCallHeaders(call, error=rpc_error, has_unknown_encoding=True)
    window = windows.for_timeout(remaining_s) if windows and remaining_s and method.overload_error else None
    return ParsedCallHeaders(call, method, gzip=encoding == b"gzip", window=window)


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
            raise binascii.Error("incomplete base64 padding")
        return base64.b64decode(first + b"=" * missing, validate=True)
    except binascii.Error:
        raise GrpcError(Code.INTERNAL, f"malformed binary metadata in header {name.decode('ascii')}") from None


def _unknown_method_error(path: bytes, methods: Mapping[bytes, GrpcMethod]) -> GrpcError:
    """Return the error for an unknown method or service, worded as in grpc-go."""
    text = path.decode("ascii", "replace")
    service, slash, method = text[1:].rpartition("/")
    if not slash:
        return GrpcError(Code.UNIMPLEMENTED, f'malformed method name: "{text}"')
    if not any(known.startswith(f"/{service}/".encode()) for known in methods):
        return GrpcError(Code.UNIMPLEMENTED, f"unknown service {service}")
    return GrpcError(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")


class GrpcCallHost(Protocol):
    """The interface that a gRPC call needs from the HTTP/2 connection that carries it."""

    client: ClientState
    connection: H2Connection
    deadline_timer: timeout.SharedDeadlineTimer
    owner: TaskOwner
    loop: asyncio.AbstractEventLoop

    def schedule_flush(self) -> None:
        """Write the connection's pending output to the socket soon."""

    def call_before_write(self, callback: Callable[[], None]) -> None:
        """Schedule a write, and call ``callback`` just before it."""


def _no_handler(*_anything: Any) -> Any:
    raise AssertionError("a call without a handler was started")


UNKNOWN_METHOD = GrpcMethod("", MethodKind.UNARY, _no_handler, _no_handler)


class GrpcCall(ABC):
    """The base class of server-side gRPC calls.

    It enforces the deadline, limits the memory of buffered requests, and sends the responses and
    the final status. Subclasses decide when to start the handler.
    """

    __slots__ = (
        "_assembler",
        "_budgeted_bytes",
        "_deadline_s",
        "_deadline_timer",
        "_drain_waiter",
        "_head",
        "_host",
        "_method",
        "_request",
        "_served_before",
        "_service",
        "_started_s",
        "_stream",
        "_ticket",
        "_unsent_bytes",
        "_withheld_window_bytes",
        "_work",
        "ended",
    )

    _DEFER_DECOMPRESSION_ABOVE_BYTES: ClassVar[int | None] = None

    def __init__(self, host: GrpcCallHost, service: GrpcService, stream: H2Stream, head: ParsedCallHeaders) -> None:
        stream.handler = self
        self._host = host
        self._service = service
        self._stream = stream
        self._head = head
        self._method = method = head.method or UNKNOWN_METHOD
        if method is not UNKNOWN_METHOD:
            service.observer.calls_started[method.path] += 1
        self._assembler: MessageAssembler | None = None  # for a request that spans frames
        self._request: bytes | None = None  # complete, but END_STREAM has not arrived
        self._budgeted_bytes = 0
        self._ticket: Ticket | None = None  # of the incomplete message, if it is large
        # Received, but not yet returned to the window. Negative while an admitted message arrives.
        self._withheld_window_bytes = 0
        self._work: TaskOrPromise | None = None  # the running handler
        # Set while the handler waits to send.
        self._drain_waiter: asyncio.Future[None] | None = None
        self._unsent_bytes = 0  # of a message whose length prefix is already sent
        # Single-request calls move this to the end of the request.
        self._started_s = stream.started_s
        self.ended = False  # the status is sent, or the client is gone
        self._deadline_s: float | None = None  # in the time of the event loop
        self._deadline_timer: asyncio.TimerHandle | None = None  # see ``watch_deadline``
        if (timeout_s := head.context.time_to_deadline_s) is not None:
            stream.timeout_s = timeout_s
            self._deadline_s = deadline_s = stream.started_s + timeout_s
            if deadline_s < host.deadline_timer.due_s:
                host.deadline_timer.fire_at(deadline_s)
            if (window := head.window) is not None:
                window.open_calls += 1
                service.backlog.open_calls += 1
                self._served_before = window.served_calls

    @property
    def path(self) -> str:
        """The path of the called method; empty if the method is unknown."""
        return self._method.path

    # --- events from the connection ---------------------------------------------------------------

    @abstractmethod
    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Process a chunk of the request body."""

    def on_reset(self, code: int) -> None:
        """Cancel the handler, because the client reset the stream or the connection closed."""
        if not self.ended:
            self._close(Code.CANCELLED)
            self._cancel()

    def on_drained(self) -> None:
        """Wake a handler that waits to send, if the stream's send queue is short enough again."""
        waiter = self._drain_waiter
        low_water_bytes = self._service.limits.stream_queue_bytes // 2
        if waiter is not None and self._stream.queued_bytes <= low_water_bytes:
            self._drain_waiter = None
            if not waiter.done():
                waiter.set_result(None)

    def watch_deadline(self) -> None:
        """Fail the call if its deadline has passed, or else start its own timer; see ``SharedDeadlineTimer``."""
        assert self._deadline_s is not None
        if self._deadline_s <= self._host.loop.time():
            self._on_deadline()
        elif not self.ended:
            self._deadline_timer = self._host.loop.call_at(self._deadline_s, self._on_deadline)

    # --- receiving requests -----------------------------------------------------------------------

    def _assemble_messages(self, data: bytes) -> list[bytes] | None:
        """Buffer received request bytes, and return the gRPC messages that are now complete.

        If a message is invalid or too large, fails the call and returns None.
        """
        assembler = self._assembler
        if assembler is None:
            max_bytes, defer_bytes = self._service.limits.max_message_bytes, self._DEFER_DECOMPRESSION_ABOVE_BYTES
            assembler = MessageAssembler(max_bytes, gzip=self._head.gzip, defer_above_bytes=defer_bytes)
            self._assembler = assembler
        try:
            messages = assembler.feed(data)
        except GrpcError as rpc_error:
            self.fail(rpc_error)
            return None
        self._withheld_window_bytes += len(data)
        return messages

    def _release_ticket(self) -> None:
        if self._ticket is not None:
            self._ticket.release()
            self._ticket = None

    def _open_window(self) -> None:
        """Let the client send more. The rest of a large message must wait for admission."""
        assert self._assembler is not None
        message_bytes = self._assembler.message_bytes
        if message_bytes <= SMALL_WINDOW_BYTES:
            self._extend_window(0)
        elif self._ticket is None:
            # The decompressed size is known only at the end of a message.
            self._request_admission(self._service.limits.max_message_bytes if self._head.gzip else message_bytes)

    def _request_admission(self, size_bytes: int) -> None:
        self._ticket = self._service.budget.request_admission(self._host.client, size_bytes, self._on_admitted)

    def _on_admitted(self) -> None:
        assert self._assembler is not None
        self._service.budget.evict_last(self)
        self._extend_window(self._assembler.message_bytes - len(self._assembler.buffer))

    def _extend_window(self, expected_bytes: int) -> None:
        """Return the received bytes to the stream's window, and ``expected_bytes`` more in advance."""
        size_bytes = self._withheld_window_bytes + expected_bytes
        if size_bytes > 0:
            self._withheld_window_bytes -= size_bytes
            self._host.connection.acknowledge_data(self._stream, size_bytes)
            self._host.schedule_flush()

    def _reserve_budget(self, waiting_bytes: int) -> bool:
        """Reserve memory for the call's buffered request bytes from the server-wide budget.

        ``waiting_bytes`` is the size of the complete messages that the handler has not read yet. If
        the budget has no space, fails the call and returns False.
        """
        assert self._assembler is not None
        more_bytes = len(self._assembler.buffer) + waiting_bytes - self._budgeted_bytes
        if more_bytes:
            budget = self._service.budget
            if not budget.reserve(more_bytes, self):
                self.evict()
                return False
            self._budgeted_bytes += more_bytes
            if not self._budgeted_bytes:
                budget.remove_holder(self)
        return True

    def evict(self) -> None:
        """Fail the call with RESOURCE_EXHAUSTED, because the memory budget is used up."""
        self.fail(GrpcError(Code.RESOURCE_EXHAUSTED, BUDGET_EXHAUSTED_MESSAGE))

    def _decode(self, message: bytes) -> Any:
        """Decode a request message; raise GrpcError if it is malformed."""
        try:
            return self._method.decode(message)
        except Exception as error:
            if self._method.kind is MethodKind.UNARY:
                text = f"grpc: error unmarshalling request: {error}"
                raise GrpcError(Code.INTERNAL, text) from None
            text = f"grpc: failed to unmarshal the received message {error}"
            raise GrpcError(Code.INTERNAL, text) from None

    # --- the handler ---

    def _start(self, request: Any) -> None:
        """Schedule the handler of a streaming call to run in a new task.

        ``request`` is the decoded request, or an iterator of requests for a bidirectional call.
        """
        self._host.owner.pacer.submit(self._host.client, partial(self._start_task, request))

    def _start_task(self, request: Any) -> None:
        # A closed connection resets the call later.
        if not (self.ended or self._host.connection.is_closed):
            self._work = self._host.owner.create_task(self._run(request))

    async def _run(self, request: Any) -> None:
        """Run the handler, and end the call with a status whatever happens."""
        try:
            if self._deadline_s is None:
                await self._serve(request)
            else:
                with RequestDeadline(self._deadline_s - self._host.loop.time()):
                    await self._serve(request)
        except asyncio.CancelledError:
            self.on_server_stopped()
            raise
        except Exception as error:
            self._on_handler_error(error)

    async def _serve(self, request: Any) -> None:
        """Run a streaming handler, then end the call with status OK."""
        send = DirectSend(self._send)
        send.call_before_write, send.try_now = self._host.call_before_write, self._try_send
        await self._method.handler(request, send, self._head.context)
        if not self.ended:
            if not self._stream.has_response:
                self._start_headers()
            self._send_status(Code.OK, "")

    def fail(self, rpc_error: GrpcError) -> None:
        """End the call with an error status and cancel its handler."""
        if not self.ended:
            self._send_status(rpc_error.code, rpc_error.text, rpc_error.reason)
            self._cancel()

    def on_server_stopped(self) -> None:
        """End the call with the status for a server that is shutting down."""
        if not self.ended:
            error = self._service.observer.shutdown_error
            self._send_status(error.code, error.text, error.reason)

    def _on_handler_error(self, error: Exception) -> None:
        """Convert a handler's exception to a gRPC status, and end the call with that status."""
        rpc_error = self._service.observer.to_grpc_error(self._method.path, error)
        self._send_status(rpc_error.code, rpc_error.text, rpc_error.reason)

    def _on_deadline(self) -> None:
        self.fail(GrpcError(Code.DEADLINE_EXCEEDED, DEADLINE_EXCEEDED_MESSAGE))

    def _cancel(self) -> None:
        work, self._work = self._work, None
        if isinstance(work, asyncio.Task) and not self._host.connection.is_closed:
            # The cancellations of a closed connection are paced already.
            self._host.owner.pacer.submit(self._host.client, work.cancel)
        elif work is not None:
            work.cancel()

    # --- sending responses ------------------------------------------------------------------------

    async def _send(self, message: Any) -> None:
        """Send one response of a stream, or a list of them; wait while the send queue is full."""
        if self.ended:
            raise asyncio.CancelledError
        if type(message) is LazilyEncodedMessage:
            await self._send_lazy_message(message)
            self._service.observer.messages_sent[self._method.path] += 1
            return
        self._try_send(message, may_queue=True)
        self._host.schedule_flush()
        if self._stream.queued_bytes:
            await self._wait_until_drained()

    def _try_send(self, message: Any, *, may_queue: bool = False) -> bool:
        """Pass one response or a list of them to the connection, without a flush; see ``DirectSend``."""
        stream, sender, gzip = self._stream, self._host.connection.sender, self._head.gzip
        if not may_queue and (self.ended or stream.queue or self._host.connection.is_closed):
            return False
        if not stream.has_response:
            self._start_headers()
        count = 1
        if type(message) is list:
            count = len(message)
            data = b"".join([frame_message(one, gzip=gzip) for one in message])
        else:
            data = message if type(message) is bytes else message.SerializeToString()
            if gzip:
                data = frame_message(data, gzip=True)
            elif len(data) < ZERO_COPY_MIN_BYTES:
                data = MESSAGE_PREFIX.pack(0, len(data)) + data
            else:
                sender.send_data(stream, MESSAGE_PREFIX.pack(0, len(data)), end=False)
        sender.send_data(stream, data, end=False)
        self._service.observer.messages_sent[self._method.path] += count
        return True

    async def _send_lazy_message(self, message: LazilyEncodedMessage) -> None:
        """Send a large gRPC response, generating each part only when it is needed.

        The next part is generated once the client has received most of the earlier ones. The
        response is never compressed, because gRPC sends a message's length first, and the
        compressed length is not known in advance.
        """
        async with aclosing(message.parts) as parts:
            prefix = _prefix(message.size_bytes)
            self._unsent_bytes = message.size_bytes
            if not self.ended:
                if not self._stream.has_response:
                    self._start_headers()
                self._host.connection.send_data(self._stream, prefix, end=False)
            async for part in parts:
                if self.ended:  # the paced cancellation of this task is still pending
                    raise asyncio.CancelledError
                self._unsent_bytes -= sum(map(len, part))
                self._host.connection.send_large_response_part(self._stream, part)
                self._host.schedule_flush()
                await self._wait_until_drained()
        if self._unsent_bytes:
            raise GrpcError(Code.INTERNAL, f"grpc: the response is {self._unsent_bytes} bytes shorter than announced")

    async def _wait_until_drained(self) -> None:
        """Wait until the client has received most of the queued responses."""
        if self._stream.queued_bytes > self._service.limits.stream_queue_bytes:
            self._drain_waiter = self._host.loop.create_future()
            await self._drain_waiter

    def _start_headers(self) -> None:
        connection = self._host.connection
        block = connection.encoder.encode(GZIP_RESPONSE_HEADERS if self._head.gzip else RESPONSE_HEADERS)
        connection.send_headers(self._stream, block, end=False)

    def _send_response(self, response: Any) -> None:
        """Send the response of a unary call, followed by its status."""
        if self.ended:
            return
        if type(response) is ChunkedMessage:
            if not self._head.gzip:
                self._send_chunks(response)
                return
            response = b"".join(response)
        # This raises if the handler returned something other than a message.
        data = response if type(response) is bytes else response.SerializeToString()
        head, message = RESPONSE_HEADER_BLOCK, MESSAGE_PREFIX.pack(0, len(data)) + data
        if self._head.gzip:
            head, message = GZIP_HEADER_BLOCK, frame_message(data, gzip=True)
        self._host.connection.send_response(self._stream, head, message, OK_TRAILER_BLOCK)
        self._host.schedule_flush()
        self._close(Code.OK)

    def _send_chunks(self, chunks: ChunkedMessage) -> None:
        """Send a large unary response chunk by chunk, as flow control allows."""
        prefix = _prefix(sum(map(len, chunks)))
        self._host.connection.send_chunked_response(
            self._stream, RESPONSE_HEADER_BLOCK, [prefix, *chunks], OK_TRAILER_BLOCK
        )
        self._host.schedule_flush()
        self._close(Code.OK)

    def _send_status(self, code: Code, text: str, reason: str = "") -> None:
        """End the call with trailers. If nothing was sent yet, it is a trailers-only response.

        Within a message, the stream is reset instead, because trailers would make it look complete.
        """
        if self.ended:
            return
        if self._unsent_bytes:
            self._reset(code)
            return
        fields = [*(() if self._stream.has_response else RESPONSE_HEADERS), *_status_fields(code, text, reason)]
        if self._head.has_unknown_encoding:
            fields.append(ACCEPTED_ENCODINGS)
        connection = self._host.connection
        connection.send_headers(self._stream, connection.encoder.encode(tuple(fields)), end=True)
        self._host.schedule_flush()
        self._close(code)

    def _reset(self, code: Code) -> None:
        """End the call with RST_STREAM. ``code`` is the status that the metrics record.

        Clients report CANCEL as their own deadline. After INTERNAL_ERROR, etcd's client resumes a watch.
        REFUSED_STREAM is no option: clients would resend the request, which may be a deletion.
        """
        reason = ErrorCode.CANCEL if code is Code.DEADLINE_EXCEEDED else ErrorCode.INTERNAL_ERROR
        self._host.connection.reset_stream(self._stream, reason)
        self._host.schedule_flush()
        self._close(code)

    def _close(self, code: Code) -> None:
        """Mark the call as ended, release its deadline timer and memory, and record metrics."""
        self.ended = True
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        if self._ticket is not None:
            self._release_ticket()
        service = self._service
        if self._budgeted_bytes:
            service.budget.reserve(-self._budgeted_bytes, self)
            service.budget.remove_holder(self)
            self._budgeted_bytes = 0
        if self._method is not UNKNOWN_METHOD:
            now_s, head, stream = self._host.loop.time(), self._head, self._stream
            service.observer.on_call_finished(
                self._method.path, code, now_s - self._started_s, head.context.client_address
            )
            if head.window is not None and (timeout_s := stream.timeout_s):
                head.window.on_call_ended(code, now_s, now_s - stream.started_s, timeout_s, self._served_before)


def _status_fields(code: Code, text: str, reason: str) -> list[tuple[bytes, bytes]]:
    fields = [(b"grpc-status", b"%d" % code)]
    if text:
        fields.append((b"grpc-message", percent_encode(text)))
    if reason:
        fields.append((REASON_TRAILER, reason.encode()))
    return fields


def try_to_shed(connection: H2Connection, service: GrpcService, stream: H2Stream, head: ParsedCallHeaders) -> bool:
    """End a new stream if its window refuses the call, and return whether it did.

    A refusal must cost far less than a call, so it creates no call object and does not wait for the message.
    """
    method, window, timeout_s = head.method, head.window, head.context.time_to_deadline_s
    if not (method and method.overload_error and window and timeout_s and window.refuses(stream.started_s, timeout_s)):
        return False
    connection.refuse_request(stream, _trailers_only_block(method.overload_error))
    service.observer.calls_started[method.path] += 1
    service.observer.on_call_finished(method.path, method.overload_error.code, 0.0, head.context.client_address)
    return True


@cache
def _trailers_only_block(error: GrpcError) -> bytes:
    """Return the encoded response for one of the methods' constant errors."""
    return HeaderEncoder().encode((*RESPONSE_HEADERS, *_status_fields(error.code, error.text, error.reason)))


def _prefix(size_bytes: int) -> bytes:
    """Return the length prefix of an uncompressed message; raise GrpcError if it is too large."""
    if size_bytes > MAX_RESPONSE_BYTES:
        text = f"trying to send message larger than max ({size_bytes} vs. {MAX_RESPONSE_BYTES})"
        raise GrpcError(Code.RESOURCE_EXHAUSTED, f"grpc: {text}")
    return MESSAGE_PREFIX.pack(0, size_bytes)


class RejectedCall(GrpcCall):
    """A gRPC call that is rejected because of its headers, for example for an unknown method.

    No handler runs.
    """

    __slots__ = ()

    def __init__(self, host: GrpcCallHost, service: GrpcService, stream: H2Stream, head: ParsedCallHeaders) -> None:
        super().__init__(host, service, stream, head)
        assert head.error is not None
        self.fail(head.error)

    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Discard request data that the client sent before it saw the rejection."""


class SingleRequestCall(GrpcCall):
    """A call with exactly one request message. Its handler starts when the request is complete."""

    __slots__ = ("_admitted",)

    _DEFER_DECOMPRESSION_ABOVE_BYTES = SMALL_WINDOW_BYTES
    _admitted: asyncio.Event  # exists only while a complete, compressed request waits

    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Buffer the request, and start the handler when the client ends its side of the stream."""
        if self.ended:
            return
        if ended:
            self._started_s = self._host.connection.last_received_s
            if self._assembler is None and len(data) >= MESSAGE_PREFIX.size:  # the common case
                compressed, length = MESSAGE_PREFIX.unpack_from(data)
                max_bytes = self._service.limits.max_message_bytes
                if not compressed and length == len(data) - MESSAGE_PREFIX.size and length <= max_bytes:
                    self._begin(data[MESSAGE_PREFIX.size :])
                    return
        messages = self._assemble_messages(data)
        if messages is None:
            return
        for message in messages:
            if self._request is not None:
                self.fail(SECOND_REQUEST_ERROR)
                return
            self._request = message
        if not ended:
            if self._reserve_budget(len(self._request or b"")):
                self._open_window()
        elif self._request is None or (self._assembler and self._assembler.buffer):
            self.fail(MISSING_REQUEST_ERROR)
        elif type(self._request) is not CompressedMessage:
            self._release_ticket()
            self._hand_over(self._request)
        else:
            self._queue_compressed(self._request)

    def _queue_compressed(self, request: CompressedMessage) -> None:
        """Let a complete request wait for the memory that it needs when it is decompressed."""
        self._admitted = asyncio.Event()
        if self._reserve_budget(len(request)):
            if self._ticket is None:
                self._request_admission(request.stated_bytes)
            self._work = self._host.owner.create_task(self._decompress_when_admitted(request))

    def _on_admitted(self) -> None:
        super()._on_admitted()
        if self._stream.remote_ended:
            self._admitted.set()

    async def _decompress_when_admitted(self, request: CompressedMessage) -> None:
        assert self._assembler is not None
        try:
            if self._ticket is not None and not self._ticket.is_admitted:
                await self._admitted.wait()
            if not self.ended:
                self._work = None
                self._hand_over(self._assembler.decompress(request))
                await asyncio.sleep(0)  # the handler must first count the request, if it has to wait
                self._release_ticket()
        except asyncio.CancelledError:
            self.on_server_stopped()
            raise
        except GrpcError as rpc_error:
            self.fail(rpc_error)

    def _hand_over(self, message: bytes) -> None:
        self._request = None
        self._reserve_budget(0)  # running requests have other limits
        self._begin(message)

    @abstractmethod
    def _begin(self, message: bytes) -> None:
        """Pass the complete request message to the handler."""


class ServerStreamCall(SingleRequestCall):
    """A gRPC call with one request and a stream of responses."""

    __slots__ = ()

    def _begin(self, message: bytes) -> None:
        try:
            request = self._decode(message)
        except GrpcError as rpc_error:
            self.fail(rpc_error)
        else:
            self._start(request)


class UnaryCall(SingleRequestCall):
    """A gRPC call with one request and one response.

    A handler that is a coroutine runs in an asyncio task. A handler that returns a ``Promise`` (a
    lightweight future) needs no task.
    """

    __slots__ = ("_result",)

    _result: Awaitable[Any] | None  # what the handler has returned, while its promise is pending

    def _begin(self, message: bytes) -> None:
        method, window = self._method, self._head.window
        if window is not None and self._stream.started_s < window.limited_s and method.overload_error:
            self.fail(method.overload_error)  # it is part of the queue that has become too long
            return
        try:
            try:
                request = method.decode(message)
            except Exception:
                request = self._decode(message)  # raises the proper GrpcError
            if self._deadline_s is None:
                work = method.handler(request, self._head.context)
            else:
                work = call_with_deadline(
                    self._host.loop, self._deadline_s, method.handler, request, self._head.context
                )
        except Exception as error:
            self._on_handler_error(error)
            return
        self.respond_when_done(work)

    def respond_when_done(self, result: Awaitable[Any]) -> None:
        """Send the response when the handler's promise, coroutine or ``Attempt`` completes."""
        work = result.work if type(result) is Attempt else result
        if not isinstance(work, Promise):
            self._work = self._host.owner.create_task(self._run(result), begun=work)
            return
        self._work, self._result = work, result
        if work.done():
            self._on_promise_done(work)
        else:
            self._host.owner.watch_promise(work, self._on_promise_done)

    def _on_promise_done(self, promise: Promise[Any]) -> None:
        """Send the response or error of a handler's promise, unless a task must first retry or finish the call."""
        result = self._result
        self._work = self._result = None  # free the response, which may be large, while its copy is queued
        if promise.error is not None and (promise.needs_retry or (result is not promise and not promise.cancelled())):
            # This runs in the context of the code that resolved the promise.
            token = CURRENT_CLIENT.set(self._host.client)
            self._work = self._host.owner.create_task(self._run(result))
            CURRENT_CLIENT.reset(token)
            return
        try:
            self._send_response(promise.result())
        except asyncio.CancelledError:
            self.on_server_stopped()
        except Exception as error:
            self._on_handler_error(error)

    async def _serve(self, request: Any) -> None:
        """Await the result of the unary handler, and send it as the response.

        Despite its name, ``request`` is the awaitable that the handler returned.
        """
        response = await request
        if type(response) is LazilyEncodedMessage:
            await self._send_lazy_message(response)
            self._send_status(Code.OK, "")
        else:
            self._send_response(response)


class BidiCall(GrpcCall):
    """A bidirectional streaming gRPC call.

    The handler normally starts immediately. The exception is a method marked
    ``waits_for_first_request`` on a connection with many streams. Its handler starts only when the
    first request message arrives, so that unused streams cost little.
    """

    __slots__ = ("_client_done", "_message_waiter", "_queue", "_queued_bytes", "started")

    def __init__(self, host: GrpcCallHost, service: GrpcService, stream: H2Stream, head: ParsedCallHeaders) -> None:
        super().__init__(host, service, stream, head)
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._client_done = False
        self._message_waiter: asyncio.Future[None] | None = None
        few = len(host.connection.streams) <= MAX_EAGERLY_STARTED_STREAMS
        self.started = few or not self._method.waits_for_first_request
        if self.started:
            self._start(self._requests())

    def on_body(self, data: bytes, *, ended: bool) -> None:
        """Queue received messages. The flow-control window reopens as the handler reads them."""
        if self.ended:
            return
        messages = self._assemble_messages(data)
        if messages is None:
            return
        if messages and self._ticket is not None:
            self._release_ticket()
        self._queue += messages
        self._queued_bytes += sum(map(len, messages)) + MESSAGE_OVERHEAD_BYTES * len(messages)
        if not self._reserve_budget(self._queued_bytes):
            self._queue.clear()
            return
        self._client_done = ended
        self._open_window_unless_queue_is_full()
        if not self.started and (self._queue or ended):
            self.started = True
            self._start(self._requests())
        arrived = self._message_waiter
        if arrived is not None and (self._queue or ended) and not arrived.done():
            arrived.set_result(None)

    async def _requests(self) -> AsyncIterator[Any]:
        queue = self._queue
        while True:
            while queue:
                message = queue.popleft()
                self._queued_bytes -= len(message) + MESSAGE_OVERHEAD_BYTES
                if not self.ended:
                    self._reserve_budget(self._queued_bytes)
                if len(queue) == MAX_QUEUED_MESSAGES - 1:  # it was full
                    self._open_window_unless_queue_is_full()
                self._service.observer.messages_received[self._method.path] += 1
                yield self._decode(message)
            if self._client_done:
                if self._assembler and self._assembler.buffer:
                    raise GrpcError(Code.INTERNAL, "unexpected EOF")
                return
            self._message_waiter = self._host.loop.create_future()
            await self._message_waiter
            self._message_waiter = None

    def _open_window_unless_queue_is_full(self) -> None:
        if len(self._queue) < MAX_QUEUED_MESSAGES and not (self.ended or self._client_done):
            self._open_window()


CALL_CLASS_BY_KIND: dict[MethodKind, type[GrpcCall]] = {
    MethodKind.UNARY: UnaryCall,
    MethodKind.SERVER_STREAM: ServerStreamCall,
    MethodKind.BIDI: BidiCall,
}
