"""Protobuf encoding of range responses on reader threads, which keeps the event loop free.

A protobuf message is the concatenation of its fields, so each row is serialized alone, and the results
are joined into chunks.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from typing import Any, NamedTuple

from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.pb import kv_pb2, rpc_pb2

ENCODED_CHUNK_BYTES = 64 * 1024  # approximate size of the part of a response that is copied at once
ROW_OVERHEAD_BYTES = 64  # approximate encoded size of a row without its key and value
LARGE_VALUE_BYTES = 4096  # a value of this size bypasses the protobuf library, which would copy it three times
_KVS_TAG = b"\x12"  # tag of field 2 of a RangeResponse
_VALUE_TAG = b"\x2a"  # tag of field 5 of a KeyValue
_RANGE_RESPONSE_TAG = b"\x0a"  # tag of field 1 of a RangeStreamResponse


def encode_varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number < 1 << 7:  # the most common case
        return b"%c" % number
    if number < 1 << 14:
        return b"%c%c" % (number & 0x7F | 0x80, number >> 7)
    if number < 1 << 21:
        return b"%c%c%c" % (number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14)
    return b"%c%b" % (number & 0x7F | 0x80, encode_varint(number >> 7))


def field_header(tag: bytes, size_bytes: int) -> bytes:
    """Return the tag and length that precede a length-delimited protobuf field."""
    return tag + encode_varint(size_bytes)


def encode_rows(rows: Iterable[tuple[Any, ...]]) -> Iterator[bytes]:
    """Yield each row, which has the columns of a ``KeyRow``, serialized as a ``kvs`` field of a RangeResponse.

    Many rows pass through one message, because creating a message costs more than filling it. A
    message keeps the memory of all its values, so it is replaced after each chunk.
    """
    left_bytes = 0
    for key, row_id, create_revision, version, lease, value in rows:
        if left_bytes <= 0:
            response, left_bytes = rpc_pb2.RangeResponse(), ENCODED_CHUNK_BYTES
            pair, serialize = response.kvs.add(), response.SerializeToString
        pair.key, pair.mod_revision = key, row_id >> MAIN_REVISION_SHIFT
        pair.create_revision, pair.version = create_revision, version
        if value is None or len(value) < LARGE_VALUE_BYTES:
            pair.lease, pair.value = lease, value or b""
            field = serialize()
        else:
            pair.lease, pair.value = 0, b""
            head = pair.SerializeToString() + field_header(_VALUE_TAG, len(value))
            tail = kv_pb2.KeyValue(lease=lease).SerializeToString() if lease else b""
            field = b"".join((field_header(_KVS_TAG, len(head) + len(value) + len(tail)), head, value, tail))
        left_bytes -= len(field)
        yield field


class EncodedRows(NamedTuple):
    """Consecutive rows of a key range, serialized as the ``kvs`` fields of a RangeResponse."""

    chunks: ChunkedMessage
    key_count: int
    size_bytes: int
    last_key: bytes  # set only with ``has_more``
    has_more: bool  # a limit has left out further rows


def join_rows(fields: Iterable[bytes], max_rows: int, max_bytes: int) -> EncodedRows:
    """Join up to ``max_rows`` results of ``encode_rows`` into chunks, until they reach ``max_bytes``."""
    chunks, parts, last = ChunkedMessage(), [], b""
    key_count = size_bytes = 0
    chunk_end, has_more = ENCODED_CHUNK_BYTES, False
    for field in fields:
        if key_count == max_rows or size_bytes >= max_bytes:
            has_more = True
            break
        parts.append(last := field)
        key_count += 1
        size_bytes += len(field)
        if size_bytes >= chunk_end:
            chunks.append(b"".join(parts))
            parts, chunk_end = [], size_bytes + ENCODED_CHUNK_BYTES
    if parts:
        chunks.append(b"".join(parts))
    last_key = rpc_pb2.RangeResponse.FromString(last).kvs[0].key if has_more and last else b""
    return EncodedRows(chunks, key_count, size_bytes, last_key, has_more)


class EncodedRangeResponse:
    """A RangeResponse whose key-value pairs are already serialized. A protobuf message holds the other fields."""

    def __init__(self, response: rpc_pb2.RangeResponse, chunks: ChunkedMessage) -> None:
        self._response = response
        self._chunks = chunks

    @property
    def header(self) -> rpc_pb2.ResponseHeader:
        """The response header, which can be modified until the response is serialized."""
        return self._response.header

    @property
    def has_header(self) -> bool:
        """Whether the response has a header. In a RangeStream only the last message has one."""
        return self._response.HasField("header")

    @property
    def size_bytes(self) -> int:
        """The size in bytes of the chunks that are already serialized."""
        return sum(map(len, self._chunks))

    def serialize(self) -> ChunkedMessage | LazilyEncodedMessage:
        """Return the complete RangeResponse message as a sequence of serialized chunks."""
        return ChunkedMessage((*self._chunks, self._response.SerializeToString()))

    def serialize_for_stream(self) -> bytes:
        """Return the response serialized as one RangeStreamResponse message."""
        last = self._response.SerializeToString()
        size_bytes = sum(map(len, self._chunks)) + len(last)
        return b"".join((field_header(_RANGE_RESPONSE_TAG, size_bytes), *self._chunks, last))


class LazyRangeResponse(EncodedRangeResponse):
    """A RangeResponse whose keys are read from the database only as the client consumes them.

    It holds no keys in memory, because a client could request many such responses and read none.
    """

    def __init__(
        self, response: rpc_pb2.RangeResponse, keys_bytes: int, read: Callable[[], AsyncGenerator[ChunkedMessage, None]]
    ) -> None:
        """Create a range response whose key-value pairs are read only when it is sent.

        The generator function ``read`` yields the serialized key-value pairs, which must total
        exactly ``keys_bytes`` bytes. ``response`` holds all other fields.
        """
        super().__init__(response, ChunkedMessage())
        self._keys_bytes = keys_bytes
        self._read = read

    def serialize(self) -> LazilyEncodedMessage:
        """Return the complete message as a stream of chunks, which can be consumed only once."""
        last = self._response.SerializeToString()
        return LazilyEncodedMessage(self._keys_bytes + len(last), self._generate_chunks(last))

    async def _generate_chunks(self, last: bytes) -> AsyncGenerator[ChunkedMessage, None]:
        async with aclosing(self._read()) as parts:
            async for part in parts:
                yield part
        yield ChunkedMessage((last,))
