"""Routes of etcdserverpb.KV: reads, writes, transactions and compaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Access, Call, Route, Send, route
from dqlite_py.auth.state import ANONYMOUS, Caller
from dqlite_py.http.grpc.messages import Flowing, InPieces
from dqlite_py.kv.encoded import EncodedRange
from dqlite_py.loop.answers import Answer
from dqlite_py.pb import rpc_pb2 as rpc

Encoded = rpc.RangeResponse | InPieces | Flowing
# A fast path response must fit in one frame. A larger one would have to be read twice.
AT_ONCE_BYTES = 16_000


class KeyValueService(Protocol):
    """The key-value operations behind the KV routes.

    Each method checks the permissions of ``caller``, and sets only the revision in the response
    header.
    """

    def range(
        self, request: rpc.RangeRequest, caller: Caller | None
    ) -> Awaitable[rpc.RangeResponse]:
        """Read a range of keys."""

    async def interval(
        self, request: rpc.RangeRequest, caller: Caller | None, *, flowing: bool
    ) -> rpc.RangeResponse | EncodedRange:
        """Read a range of keys.

        A large result is returned encoded, and in chunks if the caller accepts streaming.
        """

    async def range_stream(
        self,
        request: rpc.RangeRequest,
        caller: Caller | None,
        tell: Callable[[EncodedRange], Awaitable[None]],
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

    def put(request: rpc.PutRequest, call: Call) -> Awaitable[rpc.PutResponse]:
        return headers.filled(service.put(request, call.caller))

    def delete_range(
        request: rpc.DeleteRangeRequest, call: Call
    ) -> Awaitable[rpc.DeleteRangeResponse]:
        return headers.filled(service.delete_range(request, call.caller))

    def txn(request: rpc.TxnRequest, call: Call) -> Awaitable[rpc.TxnResponse]:
        return headers.filled(service.txn(request, call.caller))

    async def compact(request: rpc.CompactionRequest, call: Call) -> rpc.CompactionResponse:
        return headers.fill(await service.compact(request, call.caller or ANONYMOUS))

    path = "/etcdserverpb.KV/"
    return [
        _range(path, service, headers),
        _range_stream(path, service, headers),
        route(path + "Put", put, Access.JUDGED),
        route(path + "DeleteRange", delete_range, Access.JUDGED),
        route(path + "Txn", txn, Access.JUDGED),
        route(path + "Compact", compact, Access.ROOT),
    ]


def _range(path: str, service: KeyValueService, headers: HeaderFiller) -> Route:
    async def interval(request: rpc.RangeRequest, call: Call) -> Encoded:
        found = await service.interval(request, call.caller, flowing=call.takes_flowing)
        headers.fill(found)
        return found if isinstance(found, rpc.RangeResponse) else found.encoded()

    def range_(request: rpc.RangeRequest, call: Call) -> Awaitable[Encoded]:
        if request.range_end:
            return interval(request, call)
        return headers.filled(service.range(request, call.caller))

    def one_key(message: bytes, _call: Call) -> bytes | Awaitable[rpc.RangeResponse] | None:
        """Fast path for a Range of one key while authentication is off; synchronous if possible."""
        request = rpc.RangeRequest.FromString(message)
        if request.range_end:
            return None
        answer = headers.filled(service.range(request, None))
        if isinstance(answer, Answer) and answer.done() and not answer.goes_on:
            encoded: bytes = answer.result().SerializeToString()
            if len(encoded) <= AT_ONCE_BYTES:
                return encoded
        return answer

    return route(
        path + "Range", range_, Access.JUDGED, learner_serves=_is_serializable, at_once=one_key
    )


def _range_stream(path: str, service: KeyValueService, headers: HeaderFiller) -> Route:
    async def range_stream(request: rpc.RangeRequest, send: Send, call: Call) -> None:
        async def tell(piece: EncodedRange) -> None:
            if piece.has_header:  # the last chunk
                headers.fill(piece)
            await send(piece.streamed())

        await service.range_stream(request, call.caller, tell)

    return route(path + "RangeStream", range_stream, Access.JUDGED)


def _is_serializable(request: rpc.RangeRequest) -> bool:
    return request.serializable
