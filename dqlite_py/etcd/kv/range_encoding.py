"""Protobuf encoding of range responses on reader threads, which keeps the event loop free.

The protobuf library copies a message when it is nested in another. To avoid those copies, small
rows are encoded many at a time. A large value bypasses the library: its field header is encoded by
hand, and the value's bytes are appended unchanged.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, KeyRow
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.pb import kv_pb2, rpc_pb2

ENCODED_CHUNK_BYTES = 64 * 1024  # approximate size of the part of a response that is copied at once
ROW_OVERHEAD_BYTES = 64  # approximate encoded size of a row without its key and value
LARGE_VALUE_BYTES = 1024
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


def encode_key_value(
    key: bytes, create_revision: int, mod_revision: int, version: int, lease: int, value: bytes
) -> bytes:
    """Return a serialized KeyValue message with these fields."""
    return kv_pb2.KeyValue(
        key=key, create_revision=create_revision, mod_revision=mod_revision, version=version, value=value, lease=lease
    ).SerializeToString()


class RangeEncoder:
    """Builds a serialized RangeResponse incrementally from rows. It is not thread-safe.

    Small rows are first collected in the protobuf message ``response``. When enough have
    accumulated, they are serialized together and appended to ``chunks``. The complete result
    consists of ``chunks``, followed by the rows that are still in ``response``.
    """

    def __init__(self) -> None:
        self.chunks = ChunkedMessage()
        self.response = rpc_pb2.RangeResponse()
        self.size_bytes = 0  # keys and values, plus ROW_OVERHEAD_BYTES per row
        self._parts: list[bytes] = []  # start of the next chunk; precedes the rows in ``response``
        self._pending_bytes = 0  # in ``_parts`` and ``response`` together

    def add(self, row: KeyRow) -> None:
        """Append one row to the response."""
        value = row.value or b""
        if len(value) < LARGE_VALUE_BYTES:
            self.response.kvs.add(
                key=row.key,
                create_revision=row.create_revision,
                mod_revision=row.id >> MAIN_REVISION_SHIFT,
                version=row.version,
                lease=row.lease,
                value=value,
            )
        else:
            self._add_large(row, value)
        self._account(len(row.key) + len(value) + ROW_OVERHEAD_BYTES)

    def add_encoded(self, fields: bytes) -> None:
        """Append rows that SQLite has already serialized as the ``kvs`` fields of a RangeResponse."""
        self._encode_small_rows()
        self._parts.append(fields)
        self._account(len(fields))

    def _account(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._pending_bytes += size_bytes
        if self._pending_bytes >= ENCODED_CHUNK_BYTES:
            self._encode_small_rows()
            self._end_chunk()

    def finish(self) -> None:
        """Join the rows that are already serialized into the last chunk of the range response.

        Call this after adding the last row.
        """
        if self._parts:
            self._end_chunk()

    def encode_all(self) -> ChunkedMessage:
        """Serialize all rows that are still pending, and return the chunks of all added rows.

        Afterwards the message ``response``, which collects pending rows, is empty.
        """
        self._encode_small_rows()
        self.finish()
        return self.chunks

    def build_response(self, rest: rpc_pb2.RangeResponse) -> rpc_pb2.RangeResponse | EncodedRangeResponse:
        """Return a RangeResponse with all added rows.

        Its header and other fields are copied from ``rest``.
        """
        self.response.MergeFrom(rest)
        return EncodedRangeResponse(self.response, self.chunks) if self.chunks else self.response

    def _add_large(self, row: KeyRow, value: bytes) -> None:
        self._encode_small_rows()
        head = kv_pb2.KeyValue(
            key=row.key,
            create_revision=row.create_revision,
            mod_revision=row.id >> MAIN_REVISION_SHIFT,
            version=row.version,
        ).SerializeToString() + field_header(_VALUE_TAG, len(value))
        lease = kv_pb2.KeyValue(lease=row.lease).SerializeToString()
        size_bytes = len(head) + len(value) + len(lease)
        self._parts += (field_header(_KVS_TAG, size_bytes) + head, value, lease)

    def _encode_small_rows(self) -> None:
        """Serialize the small rows that have been buffered for the range response.

        This must be done before any later row is appended as bytes, to keep the rows in order.
        """
        if self.response.kvs:
            self._parts.append(self.response.SerializeToString())
            self.response.Clear()

    def _end_chunk(self) -> None:
        self.chunks.append(b"".join(self._parts))
        self._parts.clear()
        self._pending_bytes = 0


class EncodedRangeResponse:
    """A RangeResponse in which the first key-value pairs are already serialized as bytes.

    An ordinary protobuf message holds the remaining key-value pairs and all other fields.
    """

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
