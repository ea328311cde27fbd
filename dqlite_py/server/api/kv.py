"""Routes of etcdserverpb.KV (reads, writes, transactions and compaction) and of dqlite.v1.KeyRestore."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from dqlite_py.errors import TooManyRequests
from dqlite_py.etcd.auth.state import ANONYMOUS_CALLER
from dqlite_py.etcd.kv.deleted_values import LazyDeletionResponse
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse
from dqlite_py.etcd.kv.restore_service import KeyRestoreService
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import grpc_error_of
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route, root_routes, when_done

RangeResult = rpc.RangeResponse | ChunkedMessage | LazilyEncodedMessage
# A fast path response must fit in one frame. A larger one would have to be read twice.
MAX_FAST_PATH_RESPONSE_BYTES = 16_000
_OVERLOADED = grpc_error_of(TooManyRequests())


def routes(service: KvService, headers: HeaderFiller) -> list[Route]:
    """Return the routes of etcd's KV service.

    Errors that ``service`` raises pass through the handlers unchanged.
    """

    def put(request: rpc.PutRequest, call: CallContext) -> Awaitable[rpc.PutResponse]:
        return when_done(service.put(request, call.caller), headers.fill)

    def delete_range(request: rpc.DeleteRangeRequest, call: CallContext) -> Awaitable[Any]:
        work = service.delete_range(request, call.caller, allow_lazy=call.accepts_lazy_message)
        return work.then(headers.fill) if isinstance(work, Promise) else finish_later(work)

    def txn(request: rpc.TxnRequest, call: CallContext) -> Awaitable[Any]:
        work = service.txn(request, call.caller, allow_lazy=call.accepts_lazy_message)
        return work.then(headers.fill) if isinstance(work, Promise) else finish_later(work)

    async def finish_later(work: Awaitable[Any]) -> Any:
        response = headers.fill(await work)
        return response.serialize() if isinstance(response, LazyDeletionResponse) else response

    async def compact(request: rpc.CompactionRequest, call: CallContext) -> rpc.CompactionResponse:
        return headers.fill(await service.compact(request, call.caller or ANONYMOUS_CALLER))

    path = "/etcdserverpb.KV/"
    return [
        _range(path, service, headers),
        _range_stream(path, service, headers),
        make_route(path + "Put", put, Access.SERVICE_AUTHORIZES, overload_error=_OVERLOADED),
        make_route(path + "DeleteRange", delete_range, Access.SERVICE_AUTHORIZES, overload_error=_OVERLOADED),
        make_route(path + "Txn", txn, Access.SERVICE_AUTHORIZES, overload_error=_OVERLOADED),
        make_route(path + "Compact", compact, Access.ROOT),
    ]


def restore_routes(service: KeyRestoreService) -> list[Route]:
    """Return the routes of the KeyRestore service."""
    return root_routes("dqlite.v1.KeyRestore", ReadHistory=service.read_history, RestoreKeys=service.restore_keys)


def _range(path: str, service: KvService, headers: HeaderFiller) -> Route:
    async def read_range(request: rpc.RangeRequest, call: CallContext) -> RangeResult:
        result = await service.range_encoded(request, call.caller, allow_lazy=call.accepts_lazy_message)
        headers.fill(result)
        return result if isinstance(result, rpc.RangeResponse) else result.serialize()

    def range_(request: rpc.RangeRequest, call: CallContext) -> Awaitable[RangeResult]:
        if request.range_end:
            return read_range(request, call)
        return when_done(service.range(request, call.caller), headers.fill)

    def read_single_key(message: bytes, _call: CallContext) -> bytes | Awaitable[rpc.RangeResponse] | None:
        """Serve a Range request for a single key on the fast path, which is used while
        authentication is off.

        Returns the encoded response if it is small and ready at once, and otherwise an awaitable
        response. Returns None for a request that covers a range of keys.
        """
        request = rpc.RangeRequest.FromString(message)
        if request.range_end:
            return None
        filled = when_done(service.range(request, None), headers.fill)
        if isinstance(filled, Promise) and filled.done() and not filled.needs_retry:
            encoded: bytes = filled.result().SerializeToString()
            if len(encoded) <= MAX_FAST_PATH_RESPONSE_BYTES:
                return encoded
        return filled

    return make_route(
        path + "Range",
        range_,
        Access.SERVICE_AUTHORIZES,
        allowed_on_learner=_is_serializable,
        fast_path=read_single_key,
    )


def _range_stream(path: str, service: KvService, headers: HeaderFiller) -> Route:
    async def range_stream(request: rpc.RangeRequest, send: SendResponse, call: CallContext) -> None:
        async def send_chunk(chunk: EncodedRangeResponse) -> None:
            if chunk.has_header:  # the last chunk
                headers.fill(chunk)
            await send(chunk.serialize_for_stream())

        await service.range_stream(request, call.caller, send_chunk)

    return make_route(path + "RangeStream", range_stream, Access.SERVICE_AUTHORIZES)


def _is_serializable(request: rpc.RangeRequest) -> bool:
    return request.serializable
