"""A session's transport to the request handlers of its own process.

Hrana, rqlite's API and the embedded member each add how a handler runs: as which user, and in which task.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb.sql_pb2 import QueryResponse, TransactResponse
from dqlite_py.server.api.routes import as_message_list
from dqlite_py.sql.session.transport import CallFailed, CallMetadata, CallStream, RpcMethod

MAX_QUEUED_REQUESTS: Final = 16  # a session sends at most two at a time
LARGE_MESSAGE_BYTES: Final = 256 << 10  # a query's chunk exceeds it only if it has a large row


class InProcessRpcCaller(Protocol):
    """A function that calls one of this server's gRPC methods in process, with the credentials of a client."""

    async def __call__(self, path: str, *arguments: Any) -> Any:
        """Call the gRPC method at ``path`` and return its response.

        Raises GrpcError, with the handler's error as its cause.
        """


class RouteCall:
    """A streaming call, whose handler runs in a task of its own until it ends or is cancelled.

    ``count`` receives each message in either direction.
    """

    task: asyncio.Task[None]

    def __init__(self, count: Callable[[Message], None] | None = None) -> None:
        self._count = count or (lambda _message: None)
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
        except asyncio.CancelledError:  # the responses so far must not look complete
            self._failure = self._failure or cancelled_failure()
            raise
        finally:
            self._end()

    async def _iterate_requests(self) -> AsyncIterator[Message]:
        while True:
            yield await self._requests.get()

    async def _respond(self, sent: Any) -> None:
        for message in as_message_list(sent):
            if isinstance(message, QueryResponse | TransactResponse):
                message.max_request_bytes = 0  # that limit applies only to the network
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
            self._failure = cancelled_failure()
            self.task.cancel()
            self._end()


def cancelled_failure() -> CallFailed:
    """Return the failure of a call that was cancelled."""
    return CallFailed("CANCELLED", "the request was cancelled")


class RouteTransport:
    """The part of a ``Transport`` that all in-process callers share. Their calls carry no metadata."""

    @abstractmethod
    async def _run_unary(self, method: RpcMethod, request: Message, timeout_s: float | None) -> Any:
        """Run the handler of a unary call, and return its response. Raises GrpcError or CallFailed."""

    @abstractmethod
    def _start(self, method: RpcMethod, request: Message | None) -> CallStream:
        """Start a streaming call. ``request`` is its only request, or None if the client streams them."""

    async def call_unary(
        self, method: RpcMethod, request: Message, metadata: CallMetadata, timeout_s: float | None
    ) -> Any:
        """Run a unary call and return its response. Raises CallFailed."""
        del metadata
        try:
            return await self._run_unary(method, request, timeout_s)
        except GrpcError as refused:
            raise CallFailed.from_status(refused) from refused.__cause__

    async def try_fast_path_unary(self, method: RpcMethod, request: bytes, metadata: CallMetadata) -> bytes | None:
        """Return None: there is no network to bypass."""

    async def open_bidi_stream(
        self, method: RpcMethod, requests: Sequence[Message], metadata: CallMetadata
    ) -> CallStream:
        """Open the call of a transaction, and send its first requests."""
        del metadata
        stream = self._start(method, None)
        for request in requests:
            await stream.send(request)
        return stream

    async def open_server_stream(self, method: RpcMethod, request: Message, metadata: CallMetadata) -> CallStream:
        """Open a call with one request and a stream of responses."""
        del metadata
        return self._start(method, request)

    async def sleep(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds``."""
        await asyncio.sleep(seconds)

    def interrupt(self) -> None:
        """Do nothing: no HTTP request interrupts another."""

    async def close(self) -> None:
        """Do nothing: each call is cancelled by the transaction or result set that opened it."""
