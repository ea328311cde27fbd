"""The SQL driver's transport to the route table of its own server, on the server's event loop.

Its calls pass the access gate with the credentials of the HTTP client, so permissions, limits,
metrics and the audit log are those of the same calls over gRPC.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from google.protobuf.message import Message

from dqlite_py.api.dispatch import CallInstrumentation
from dqlite_py.api.routes import CallContext, Route, as_message_list
from dqlite_py.http.grpc.service import GrpcError
from dqlite_py.http.task_owner import TaskOwner
from dqlite_py.pb.sql_pb2 import QueryResponse, Result
from dqlite_py.session.transport import CallFailed, CallMetadata, CallStream, RpcMethod
from dqlite_py.sql.admission import ResultMemory

MAX_QUEUED_REQUESTS: Final = 16  # the driver sends at most two at a time
MESSAGE_OVERHEAD_BYTES: Final = 512
LARGE_MESSAGE_BYTES: Final = 256 << 10  # a query's chunk exceeds it only if it has a large row


class RouteCall:
    """A streaming call, whose handler runs in a task of its own until it ends or is cancelled.

    ``count`` receives each message in either direction.
    """

    task: asyncio.Task[None]

    def __init__(self, count: Callable[[Message], None]) -> None:
        self._count = count
        self._requests: asyncio.Queue[Message] = asyncio.Queue(MAX_QUEUED_REQUESTS)
        self._responses: asyncio.Queue[Message | None] = asyncio.Queue(1)
        self._failure: CallFailed | None = None
        self._has_ended = False
        self._wants_next = asyncio.Event()

    async def serve(self, run: Callable[..., Coroutine[Any, Any, None]], request: Message | None) -> None:
        """Run the handler. ``request`` is the only request, or None if the client streams them."""
        try:
            await run(self._iterate_requests() if request is None else request, self._respond)
        except GrpcError as refused:
            self._failure = self._failure or CallFailed.from_status(refused)
        finally:
            self._end()

    async def _iterate_requests(self) -> AsyncIterator[Message]:
        while True:
            yield await self._requests.get()

    async def _respond(self, sent: Any) -> None:
        for message in as_message_list(sent):
            self._count(message)
            await self._responses.put(message)
            if isinstance(message, QueryResponse) and len(message.packed_rows) > LARGE_MESSAGE_BYTES:
                # The query's memory quota covers a chunk only until this returns, and the client may be slow.
                self._wants_next.clear()
                await self._wants_next.wait()

    def _end(self) -> None:
        self._has_ended = True
        if self._responses.empty():
            self._responses.put_nowait(None)  # wakes the receiver

    async def send(self, message: Message) -> None:
        """Queue one more request. If the call has ended, ``receive`` reports that."""
        if not self._has_ended:
            self._count(message)
            await self._requests.put(message)

    async def receive(self) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""
        if self._responses.empty():
            self._wants_next.set()
        response = None if self._has_ended and self._responses.empty() else await self._responses.get()
        if response is None:
            self._end()  # a cursor and the transaction's next query may both be waiting
            if self._failure is not None:
                raise self._failure.copy()
        return response

    def cancel(self) -> None:
        """Cancel the handler, unless it has ended."""
        if not self._has_ended:
            self._failure = CallFailed("CANCELLED", "the request was cancelled")
            self.task.cancel()
            self._end()


class RouteTransport:
    """A driver ``Transport`` that calls this server's handlers as the client in ``call``.

    ``transaction_bytes`` grows with each message of a transaction, all of which the driver may retain
    for a replay.
    """

    unsent_results: ResultMemory  # each HTTP request sets and closes its own

    def __init__(self, routes: Mapping[str, Route], dispatcher: CallInstrumentation, tasks: TaskOwner) -> None:
        self.call = CallContext()
        self.transaction_bytes = 0
        self._routes = routes
        self._dispatcher = dispatcher
        self._tasks = tasks

    def try_reserve_result(self, result: Result) -> bool:
        """Charge a large result of a write transaction to ``unsent_results``, before the transaction can commit."""
        size_bytes = result.ByteSize()
        return size_bytes <= LARGE_MESSAGE_BYTES or self.unsent_results.try_reserve(size_bytes)

    async def call_unary(
        self, method: RpcMethod, request: Message, metadata: CallMetadata, timeout_s: float | None
    ) -> Any:
        """Run a unary call and return its response. Raises CallFailed."""
        del metadata
        call = self.call if timeout_s is None else replace(self.call, time_to_deadline_s=timeout_s)
        try:
            return await self._dispatcher.run(self._routes[method.path], call, request)
        except GrpcError as refused:
            raise CallFailed.from_status(refused) from None

    async def try_fast_path_unary(self, method: RpcMethod, request: bytes, metadata: CallMetadata) -> bytes | None:
        """Return None: there is no network to bypass."""

    async def open_bidi_stream(
        self, method: RpcMethod, requests: Sequence[Message], metadata: CallMetadata
    ) -> CallStream:
        """Open the call of a transaction, and send its first requests."""
        del metadata
        stream = self._start(RouteCall(self._count), method, None)
        for request in requests:
            await stream.send(request)
        return stream

    async def open_server_stream(self, method: RpcMethod, request: Message, metadata: CallMetadata) -> CallStream:
        """Open a call with one request and a stream of responses."""
        del metadata
        return self._start(RouteCall(lambda _message: None), method, request)

    def _start(self, stream: RouteCall, method: RpcMethod, request: Message | None) -> RouteCall:
        route, call, run = self._routes[method.path], self.call, self._dispatcher.run
        stream.task = self._tasks.create_task(stream.serve(lambda *arguments: run(route, call, *arguments), request))
        return stream

    def _count(self, message: Message) -> None:
        self.transaction_bytes += message.ByteSize() + MESSAGE_OVERHEAD_BYTES

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds``."""
        await asyncio.sleep(seconds)

    def interrupt(self) -> None:
        """Do nothing: Hrana has no request that interrupts another."""

    async def close(self) -> None:
        """Do nothing: each call is cancelled by the transaction or result set that opened it."""
