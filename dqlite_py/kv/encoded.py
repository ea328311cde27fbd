"""Protobuf encoding of range responses on reader threads, which keeps the event loop free.

Protobuf copies a message when it is nested in another. To avoid those copies, small rows are
encoded many at a time, and a large value is appended to a hand-encoded field header as it was read.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from dqlite_py.http.grpc.messages import Flowing, InPieces
from dqlite_py.kv.store import MAIN_SHIFT, Row
from dqlite_py.pb import kv_pb2, rpc_pb2

PIECE_BYTES = 64 * 1024  # approximate size of the part of a response that is copied at once
ROW_BYTES = 64  # approximate encoded size of a row without its key and value
LARGE_VALUE_BYTES = 1024
_KVS = b"\x12"  # tag of field 2 of a RangeResponse
_VALUE = b"\x2a"  # tag of field 5 of a KeyValue
_RANGE_RESPONSE = b"\x0a"  # tag of field 1 of a RangeStreamResponse


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number < 1 << 7:  # the most common case
        return b"%c" % number
    if number < 1 << 14:
        return b"%c%c" % (number & 0x7F | 0x80, number >> 7)
    if number < 1 << 21:
        return b"%c%c%c" % (number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14)
    return b"%c%b" % (number & 0x7F | 0x80, varint(number >> 7))


SHORT_LIMIT = 1 << 12
SHORT = tuple(map(varint, range(SHORT_LIMIT)))  # a lookup is faster than encoding


def headed(tag: bytes, size_bytes: int) -> bytes:
    """Return the tag and length that precede a length-delimited protobuf field."""
    return tag + varint(size_bytes)


def pair(
    key: bytes, create_revision: int, mod_revision: int, version: int, lease: int, value: bytes
) -> bytes:
    """Return a serialized KeyValue message with these fields."""
    size_bytes = len(value)
    if not lease and size_bytes > 0 and 0 < version < SHORT_LIMIT > len(key):
        # The common case. Encoding it by hand takes half the time, which matters for millions of
        # rows.
        return b"\n%b%b\x10%b\x18%b %b*%b%b" % (
            SHORT[len(key)],
            key,
            varint(create_revision),
            varint(mod_revision),
            SHORT[version],
            SHORT[size_bytes] if size_bytes < SHORT_LIMIT else varint(size_bytes),
            value,
        )
    return kv_pb2.KeyValue(
        key=key,
        create_revision=create_revision,
        mod_revision=mod_revision,
        version=version,
        value=value,
        lease=lease,
    ).SerializeToString()


class Encoder:
    """Builds an encoded RangeResponse incrementally from rows. Usable on any one thread.

    ``chunks`` holds the rows that are already encoded. ``response`` holds the last small rows,
    which are not encoded yet and belong after all chunks.
    """

    def __init__(self) -> None:
        self.pieces = InPieces()
        self.response = rpc_pb2.RangeResponse()
        self.size_bytes = 0  # keys and values, plus ROW_OVERHEAD_BYTES per row
        self._parts: list[bytes] = []  # start of the next chunk; precedes the rows in ``response``
        self._waiting_bytes = 0  # in ``_parts`` and ``response`` together

    def add(self, row: Row) -> None:
        """Append one row to the response."""
        value = row.value or b""
        if len(value) < LARGE_VALUE_BYTES:
            self.response.kvs.add(
                key=row.key,
                create_revision=row.create_revision,
                mod_revision=row.id >> MAIN_SHIFT,
                version=row.version,
                lease=row.lease,
                value=value,
            )
        else:
            self._add_large(row, value)
        self._took(len(row.key) + len(value) + ROW_BYTES)

    def add_encoded(self, fields: bytes) -> None:
        """Append rows that ``bulk_encoding`` has already encoded as RangeResponse fields."""
        self._settle()
        self._parts.append(fields)
        self._took(len(fields))

    def _took(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._waiting_bytes += size_bytes
        if self._waiting_bytes >= PIECE_BYTES:
            self._settle()
            self._cut()

    def finish(self) -> None:
        """Close the last chunk. Call this after the last row has been added."""
        if self._parts:
            self._cut()

    def all_pieces(self) -> InPieces:
        """Encode the remaining rows and return all chunks, leaving ``response`` empty."""
        self._settle()
        self.finish()
        return self.pieces

    def answer(self, rest: rpc_pb2.RangeResponse) -> rpc_pb2.RangeResponse | EncodedRange:
        """Return a response with the added rows and the fields of ``rest``, such as the header."""
        self.response.MergeFrom(rest)
        return EncodedRange(self.response, self.pieces) if self.pieces else self.response

    def _add_large(self, row: Row, value: bytes) -> None:
        self._settle()
        head = kv_pb2.KeyValue(
            key=row.key,
            create_revision=row.create_revision,
            mod_revision=row.id >> MAIN_SHIFT,
            version=row.version,
        ).SerializeToString() + headed(_VALUE, len(value))
        lease = kv_pb2.KeyValue(lease=row.lease).SerializeToString()
        size_bytes = len(head) + len(value) + len(lease)
        self._parts += (headed(_KVS, size_bytes) + head, value, lease)

    def _settle(self) -> None:
        """Encode the pending small rows, so that whatever is appended next follows them."""
        if self.response.kvs:
            self._parts.append(self.response.SerializeToString())
            self.response.Clear()

    def _cut(self) -> None:
        self.pieces.append(b"".join(self._parts))
        self._parts.clear()
        self._waiting_bytes = 0


class EncodedRange:
    """A RangeResponse whose leading keys are already serialized into chunks.

    A protobuf message holds the remaining keys and all other fields.
    """

    def __init__(self, response: rpc_pb2.RangeResponse, pieces: InPieces) -> None:
        self._response = response
        self._pieces = pieces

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
        return sum(map(len, self._pieces))

    def encoded(self) -> InPieces | Flowing:
        """Return the complete RangeResponse message as a sequence of serialized chunks."""
        return InPieces((*self._pieces, self._response.SerializeToString()))

    def streamed(self) -> bytes:
        """Return the response serialized as one RangeStreamResponse message."""
        last = self._response.SerializeToString()
        size_bytes = sum(map(len, self._pieces)) + len(last)
        return b"".join((headed(_RANGE_RESPONSE, size_bytes), *self._pieces, last))


class LongRange(EncodedRange):
    """A RangeResponse whose keys are read from the database only as the client consumes them.

    It holds no keys in memory, because a client could request many such responses and read none.
    """

    def __init__(
        self,
        response: rpc_pb2.RangeResponse,
        keys_bytes: int,
        read: Callable[[], AsyncGenerator[InPieces, None]],
    ) -> None:
        """``read`` must yield the encoded keys, exactly ``keys_bytes`` bytes in total."""
        super().__init__(response, InPieces())
        self._keys_bytes = keys_bytes
        self._read = read

    def encoded(self) -> Flowing:
        """Return the complete message as a stream of chunks, which can be consumed only once."""
        last = self._response.SerializeToString()
        return Flowing(self._keys_bytes + len(last), self._flow(last))

    async def _flow(self, last: bytes) -> AsyncGenerator[InPieces, None]:
        async with aclosing(self._read()) as parts:
            async for part in parts:
                yield part
        yield InPieces((last,))
