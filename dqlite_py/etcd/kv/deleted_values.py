"""The previous values (``prev_kv``) of large deletions, which the responding member reads from its history.

The leader omits them from its result (``commands.PrevKvCommand``), because they may fit neither in
its memory nor in a message between members. Each value is the row that precedes a tombstone of the
deletion, and a deletion's tombstones have consecutive ids.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, Final, NamedTuple

from dqlite_py import errors
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.range_encoding import field_header
from dqlite_py.etcd.kv.revision_scan import RevisionScan, RowSpan
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

DeletingRequest = rpc.DeleteRangeRequest | rpc.TxnRequest

CHUNK_BYTES: Final = 512 << 10
_HEADER_TAG: Final = b"\x0a"  # field 1 of every response
_PREV_KVS_TAG: Final = b"\x1a"  # field 3 of a DeleteRangeResponse
_RESPONSES_TAG: Final = b"\x1a"  # field 3 of a TxnResponse
_DELETE_RANGE_TAG: Final = b"\x1a"  # field 3 of a ResponseOp
_TXN_TAG: Final = b"\x22"  # field 4 of a ResponseOp
_PREVIOUS_ROWS_SQL: Final = """SELECT gone.id, row.key, row.create_revision, row.id, row.version, row.lease, row.value
    FROM revisions AS gone CROSS JOIN revisions AS row
    ON row.id=(SELECT MAX(id) FROM revisions WHERE key=gone.key AND id<gone.id)
    WHERE gone.id>=? AND gone.id<? ORDER BY gone.id"""


class _OmittedValues(NamedTuple):
    """The ``prev_kvs`` fields of one deletion: its tombstones, and the fields' encoded size."""

    tombstones: RowSpan
    size_bytes: int


_Parts = list[bytes | _OmittedValues]


class _ResponseLayout:
    """Serializes a response around the values that it lacks. Operations must be added in their order."""

    def __init__(self, scan: RevisionScan, revision: int) -> None:
        self._scan = scan
        self._next_id = store.row_id(revision, 0, 0)

    async def of_deletion(self, request: rpc.DeleteRangeRequest, response: rpc.DeleteRangeResponse) -> _Parts:
        tombstones = self._take_rows(response.deleted)
        parts: _Parts = [response.SerializeToString()]
        if _lacks_values(request, response):
            sizes = [len(chunk.data) async for chunk in self._scan.chunks(_encode_previous_values, tombstones)]
            parts.append(_OmittedValues(tombstones, sum(sizes)))
        return parts

    async def of_txn(self, request: rpc.TxnRequest, response: rpc.TxnResponse) -> _Parts:
        header = response.header if response.HasField("header") else None
        parts: _Parts = [rpc.TxnResponse(header=header, succeeded=response.succeeded).SerializeToString()]
        for op, result in zip(_branch(request, response), response.responses, strict=True):
            match op.WhichOneof("request"):
                case "request_delete_range":
                    deletion = await self.of_deletion(op.request_delete_range, result.response_delete_range)
                    inner = _as_field(_DELETE_RANGE_TAG, deletion)
                case "request_txn":
                    inner = _as_field(_TXN_TAG, await self.of_txn(op.request_txn, result.response_txn))
                case kind:
                    self._take_rows(kind == "request_put")
                    inner = [result.SerializeToString()]
            parts += _as_field(_RESPONSES_TAG, inner)
        return parts

    def _take_rows(self, count: int) -> RowSpan:
        span = RowSpan(self._next_id, self._next_id + (count << store.SUB_REVISION_SHIFT))
        self._next_id = span.end_id
        return span


class LazyDeletionResponse(NamedTuple):
    """A DeleteRangeResponse or TxnResponse whose previous values are read as the client consumes them."""

    header: rpc.ResponseHeader  # can be modified until the response is serialized
    scan: RevisionScan
    other_fields: _Parts

    def serialize(self) -> LazilyEncodedMessage:
        """Return the complete message as a stream of chunks."""
        parts = [*_as_field(_HEADER_TAG, [self.header.SerializeToString()]), *self.other_fields]
        return LazilyEncodedMessage(_size_of(parts), _generate(self.scan, parts))


def lacks_previous_values(request: DeletingRequest, response: Any) -> bool:
    """Return whether the leader has omitted previous values from ``response``."""
    if isinstance(request, rpc.DeleteRangeRequest):
        return _lacks_values(request, response)
    return any(
        lacks_previous_values(op.request_txn, result.response_txn)
        if op.HasField("request_txn")
        else _lacks_values(op.request_delete_range, result.response_delete_range)
        for op, result in zip(_branch(request, response), response.responses, strict=True)
    )


async def with_previous_values(replica: ReplicaPort, request: DeletingRequest, response: Any) -> LazyDeletionResponse:
    """Measure the previous values that ``response`` lacks, and return a response that includes them.

    This member must have applied the response's revision. If compaction deletes the values first,
    this function or the serialized message raises RequestTimeout: the deletion has taken effect, so
    the error must not be a refusal.
    """
    revision = response.header.revision
    response.ClearField("header")
    scan = RevisionScan(replica, revision - 1)
    layout = _ResponseLayout(scan, revision)
    try:
        if isinstance(request, rpc.DeleteRangeRequest):
            parts = await layout.of_deletion(request, response)
        else:
            parts = await layout.of_txn(request, response)
    except errors.Compacted as error:
        raise errors.RequestTimeout from error
    return LazyDeletionResponse(rpc.ResponseHeader(revision=revision), scan, parts)


async def _generate(scan: RevisionScan, parts: _Parts) -> AsyncGenerator[ChunkedMessage, None]:
    try:
        for part in parts:
            if isinstance(part, bytes):
                yield ChunkedMessage((part,))
                continue
            async with aclosing(scan.chunks(_encode_previous_values, part.tombstones)) as chunks:
                async for chunk in chunks:
                    yield ChunkedMessage((chunk.data,))
    except errors.Compacted as error:
        raise errors.RequestTimeout from error
    await scan.finish()


def _encode_previous_values(tombstones: RowSpan, session: SqlConnection) -> EncodedHistoryRows:
    """Encode the rows that precede the first ``tombstones`` as ``prev_kvs`` fields, about ``CHUNK_BYTES`` of them."""
    fields: list[bytes] = []
    size_bytes, next_id = 0, tombstones.end_id
    pair = kv_pb2.KeyValue()  # reused, because creating a message costs more than filling it
    for row in session.execute(_PREVIOUS_ROWS_SQL, tombstones):
        tombstone, pair.key, pair.create_revision, row_id, pair.version, pair.lease, pair.value = row
        pair.mod_revision = row_id >> store.MAIN_REVISION_SHIFT
        encoded = pair.SerializeToString()
        fields.append(field_header(_PREV_KVS_TAG, len(encoded)) + encoded)
        size_bytes += len(encoded)
        if size_bytes >= CHUNK_BYTES:
            next_id = tombstone + 1
            break
    return EncodedHistoryRows(len(fields), b"".join(fields), next_id)


def _lacks_values(request: rpc.DeleteRangeRequest, response: rpc.DeleteRangeResponse) -> bool:
    return request.prev_kv and response.deleted > len(response.prev_kvs)


def _branch(request: rpc.TxnRequest, response: rpc.TxnResponse) -> list[rpc.RequestOp]:
    return list(request.success if response.succeeded else request.failure)


def _size_of(parts: _Parts) -> int:
    return sum(len(part) if isinstance(part, bytes) else part.size_bytes for part in parts)


def _as_field(tag: bytes, parts: _Parts) -> _Parts:
    return [field_header(tag, _size_of(parts)), *parts]
