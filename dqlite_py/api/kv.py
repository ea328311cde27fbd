"""etcdserverpb.KV: keys, transactions, compaction."""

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
AT_ONCE_BYTES = 16_000  # of an answer, which must fit a frame; a larger one would be read twice


class KeyValueService(Protocol):
    """What the key-value store offers; each answer's header carries the revision only.

    Everything is refused that ``caller`` may not do.
    """

    def range(
        self, request: rpc.RangeRequest, caller: Caller | None
    ) -> Awaitable[rpc.RangeResponse]:
        """Read an interval of keys."""

    async def interval(
        self, request: rpc.RangeRequest, caller: Caller | None, *, flowing: bool
    ) -> rpc.RangeResponse | EncodedRange:
        """Read an interval of keys; a large answer comes encoded, part by part if ``flowing``."""

    async def range_stream(
        self,
        request: rpc.RangeRequest,
        caller: Caller | None,
        tell: Callable[[EncodedRange], Awaitable[None]],
    ) -> None:
        """Read an interval of keys piece by piece."""

    def put(self, request: rpc.PutRequest, caller: Caller | None) -> Awaitable[rpc.PutResponse]:
        """Set one key."""

    def delete_range(
        self, request: rpc.DeleteRangeRequest, caller: Caller | None
    ) -> Awaitable[rpc.DeleteRangeResponse]:
        """Delete an interval of keys."""

    def txn(self, request: rpc.TxnRequest, caller: Caller | None) -> Awaitable[rpc.TxnResponse]:
        """Compare, then run one of two lists of operations, atomically."""

    async def compact(
        self, request: rpc.CompactionRequest, caller: Caller | None
    ) -> rpc.CompactionResponse:
        """Give up history below a revision."""


def routes(service: KeyValueService, headers: HeaderFiller) -> list[Route]:
    """Return the routes of the KV service; errors are those of ``service``."""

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
        """Read one key, at once if that can be; anybody may."""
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
            if piece.has_header:  # the last
                headers.fill(piece)
            await send(piece.streamed())

        await service.range_stream(request, call.caller, tell)

    return route(path + "RangeStream", range_stream, Access.JUDGED)


def _is_serializable(request: rpc.RangeRequest) -> bool:
    return request.serializable
