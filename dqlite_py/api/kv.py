"""Routes of etcdserverpb.KV: reads, writes, transactions and compaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Access, CallContext, Route, SendResponse, make_route
from dqlite_py.auth.state import ANONYMOUS_CALLER, Caller
from dqlite_py.http.grpc.messages import ChunkedMessage, LazyMessage
from dqlite_py.kv.range_encoding import EncodedRangeResponse
from dqlite_py.loop.promise import Promise
from dqlite_py.pb import rpc_pb2 as rpc

RangeResult = rpc.RangeResponse | ChunkedMessage | LazyMessage
# A fast path response must fit in one frame. A larger one would have to be read twice.
MAX_FAST_PATH_RESPONSE_BYTES = 16_000


class KeyValueService(Protocol):
    """The key-value operations behind the KV routes.

    Each method checks the permissions of ``caller``, and sets only the revision in the response
    header.
    """

    def range(
        self, request: rpc.RangeRequest, caller: Caller | None
    ) -> Awaitable[rpc.RangeResponse]:
        """Read a range of keys."""

    async def range_encoded(
        self, request: rpc.RangeRequest, caller: Caller | None, *, allow_lazy: bool
    ) -> rpc.RangeResponse | EncodedRangeResponse:
        """Read a range of keys.

        A large result is returned encoded, and in chunks if the caller accepts streaming.
        """

    async def range_stream(
        self,
        request: rpc.RangeRequest,
        caller: Caller | None,
        send: Callable[[EncodedRangeResponse], Awaitable[None]],
    ) -> None:
        """Read a range of keys, passing the result to a callback in chunks."""

    def put(self, request: rpc.PutRequest, caller: Caller | None) -> Awaitable[rpc.PutResponse]:
        """Set one key."""

    def delete_range(
        self, request: rpc.DeleteRangeRequest, caller: Caller | None
    ) -> Awaitable[rpc.DeleteRangeResponse]:
        """Delete a range of keys."""

    def txn(self, request: rpc.TxnRequest, caller: Caller | None) -> Awaitable[rpc.TxnResponse]:
        """Evaluate the comparisons, then atomically run the success or the failure operations."""

    async def compact(
        self, request: rpc.CompactionRequest, caller: Caller | None
    ) -> rpc.CompactionResponse:
        """Discard the history before a revision."""


def routes(service: KeyValueService, headers: HeaderFiller) -> list[Route]:
    """Return the routes of the KV service. The handlers raise the errors of ``service``."""

    def put(request: rpc.PutRequest, call: CallContext) -> Awaitable[rpc.PutResponse]:
        return headers.fill_when_done(service.put(request, call.caller))

    def delete_range(
        request: rpc.DeleteRangeRequest, call: CallContext
    ) -> Awaitable[rpc.DeleteRangeResponse]:
        return headers.fill_when_done(service.delete_range(request, call.caller))

    def txn(request: rpc.TxnRequest, call: CallContext) -> Awaitable[rpc.TxnResponse]:
        return headers.fill_when_done(service.txn(request, call.caller))

    async def compact(request: rpc.CompactionRequest, call: CallContext) -> rpc.CompactionResponse:
        return headers.fill(await service.compact(request, call.caller or ANONYMOUS_CALLER))

    path = "/etcdserverpb.KV/"
    return [
        _range(path, service, headers),
        _range_stream(path, service, headers),
        make_route(path + "Put", put, Access.SERVICE_AUTHORIZES),
        make_route(path + "DeleteRange", delete_range, Access.SERVICE_AUTHORIZES),
        make_route(path + "Txn", txn, Access.SERVICE_AUTHORIZES),
        make_route(path + "Compact", compact, Access.ROOT),
    ]


def _range(path: str, service: KeyValueService, headers: HeaderFiller) -> Route:
    async def interval(request: rpc.RangeRequest, call: CallContext) -> RangeResult:
        result = await service.range_encoded(
            request, call.caller, allow_lazy=call.accepts_lazy_message
        )
        headers.fill(result)
        return result if isinstance(result, rpc.RangeResponse) else result.serialize()

    def range_(request: rpc.RangeRequest, call: CallContext) -> Awaitable[RangeResult]:
        if request.range_end:
            return interval(request, call)
        return headers.fill_when_done(service.range(request, call.caller))

    def read_single_key(
        message: bytes, _call: CallContext
    ) -> bytes | Awaitable[rpc.RangeResponse] | None:
        """Fast path for a Range of one key while authentication is off; synchronous if possible."""
        request = rpc.RangeRequest.FromString(message)
        if request.range_end:
            return None
        promise = headers.fill_when_done(service.range(request, None))
        if isinstance(promise, Promise) and promise.done() and not promise.needs_retry:
            encoded: bytes = promise.result().SerializeToString()
            if len(encoded) <= MAX_FAST_PATH_RESPONSE_BYTES:
                return encoded
        return promise

    return make_route(
        path + "Range",
        range_,
        Access.SERVICE_AUTHORIZES,
        allowed_on_learner=_is_serializable,
        fast_path=read_single_key,
    )


def _range_stream(path: str, service: KeyValueService, headers: HeaderFiller) -> Route:
    async def range_stream(
        request: rpc.RangeRequest, send: SendResponse, call: CallContext
    ) -> None:
        async def send_chunk(chunk: EncodedRangeResponse) -> None:
            if chunk.has_header:  # the last chunk
                headers.fill(chunk)
            await send(chunk.serialize_for_stream())

        await service.range_stream(request, call.caller, send_chunk)

    return make_route(path + "RangeStream", range_stream, Access.SERVICE_AUTHORIZES)


def _is_serializable(request: rpc.RangeRequest) -> bool:
    return request.serializable
