"""Framing of gRPC messages and encoding of status messages.

Reference: gRPC over HTTP2, "Length-Prefixed-Message" and "Responses".
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import AsyncGenerator
from typing import NamedTuple

from dqlite_py.lib.http.grpc.service import Code, GrpcError

MESSAGE_PREFIX = struct.Struct(">BL")
GZIP_WINDOW_BITS = 31  # selects the gzip format in zlib
GZIP_LEVEL = 1


class ChunkedMessage(list[bytes]):
    """A large encoded message, as a list of chunks that are sent in order.

    A worker thread builds it, and the event loop never copies the whole message.
    """

    __slots__ = ()


class LazilyEncodedMessage(NamedTuple):
    """An encoded message too large for memory: its size and a generator of its parts.

    The next part is requested when the client has received most of the previous ones.
    """

    size_bytes: int
    parts: AsyncGenerator[ChunkedMessage, None]


class CompressedMessage(bytes):
    """A received message that is still in the gzip format."""

    __slots__ = ()

    @property
    def stated_bytes(self) -> int:
        """The decompressed size according to the gzip trailer (RFC 1952). Decompression fails if it is wrong."""
        return int.from_bytes(self[-4:], "little")


class MessageAssembler:
    """Splits a gRPC body into messages, buffering at most one incomplete message.

    Raises GrpcError for a message larger than ``max_bytes`` as soon as its prefix arrives, and for
    a compressed message in a call that declared no compression.

    A message that decompresses to more than ``defer_above_bytes`` is returned as a
    ``CompressedMessage``, which the caller passes to ``decompress`` when it has the memory.
    """

    __slots__ = ("_defer_above_bytes", "_gzip", "_max_bytes", "buffer", "message_bytes")

    def __init__(self, max_bytes: int, *, gzip: bool, defer_above_bytes: int | None = None) -> None:
        self._max_bytes = max_bytes
        self._defer_above_bytes = max_bytes if defer_above_bytes is None else defer_above_bytes
        self._gzip = gzip
        self.buffer = bytearray()  # the incomplete message in one buffer, so tiny frames add no overhead
        self.message_bytes = MESSAGE_PREFIX.size  # its full size; that of the prefix until the prefix is complete

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes to the buffer, and return the gRPC messages that are now complete."""
        if len(self.buffer) + len(data) < self.message_bytes:
            self.buffer += data
            return []
        if self.buffer:
            self.buffer += data
            data = bytes(self.buffer)
            self.buffer = bytearray()
        messages, start, size = [], 0, len(data)
        self.message_bytes = MESSAGE_PREFIX.size
        while size - start >= MESSAGE_PREFIX.size:
            compressed, length = MESSAGE_PREFIX.unpack_from(data, start)
            if compressed or length > self._max_bytes:
                self._check(compressed, length)
            end = start + MESSAGE_PREFIX.size + length
            if end > size:
                self.message_bytes = end - start
                break
            message = data[start + MESSAGE_PREFIX.size : end]
            messages.append(self._decompress_or_defer(CompressedMessage(message)) if compressed else message)
            start = end
        if start < size:
            self.buffer += data[start:]
        return messages

    def _check(self, compressed: int, length: int) -> None:
        if compressed > 1:
            raise GrpcError(Code.INTERNAL, f"grpc: received unexpected payload format {compressed}")
        if compressed and not self._gzip:
            raise GrpcError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        if length > self._max_bytes:
            raise GrpcError(
                Code.RESOURCE_EXHAUSTED,
                f"grpc: received message larger than max ({length} vs. {self._max_bytes})",
                "MESSAGE_TOO_LARGE",
            )

    def _decompress_or_defer(self, message: CompressedMessage) -> bytes:
        is_deferred = self._defer_above_bytes < message.stated_bytes <= self._max_bytes
        return message if is_deferred else self.decompress(message)

    def decompress(self, data: CompressedMessage) -> bytes:
        """Return the content of a compressed message; raise GrpcError if it is invalid or too large."""
        inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
        try:
            message = inflater.decompress(data, self._max_bytes + 1)
        except zlib.error as error:
            raise GrpcError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
        if len(message) > self._max_bytes:
            raise GrpcError(
                Code.RESOURCE_EXHAUSTED,
                f"grpc: message after decompression larger than max ({len(message)} vs. {self._max_bytes})",
                "MESSAGE_TOO_LARGE",
            )
        if not inflater.eof:
            raise GrpcError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
        if inflater.unused_data:  # decoding only the first gzip member would change the message
            raise GrpcError(Code.INTERNAL, "grpc: failed to decompress the received message: more than one")
        return message


def frame_message(data: bytes, *, gzip: bool) -> bytes:
    """Return a message with its length prefix, compressed if ``gzip`` is set."""
    if gzip:
        deflater = zlib.compressobj(GZIP_LEVEL, zlib.DEFLATED, GZIP_WINDOW_BITS)
        packed = deflater.compress(data) + deflater.flush()
        return MESSAGE_PREFIX.pack(1, len(packed)) + packed
    return MESSAGE_PREFIX.pack(0, len(data)) + data


def percent_encode(text: str) -> bytes:
    """Percent-encode a status message for the ``grpc-message`` header, keeping printable ASCII.

    Spaces are encoded too if the text starts or ends with one, which a header value must not (RFC
    9113 section 8.2.1).
    """
    raw = text.encode("utf-8", "replace")
    bare = raw == raw.strip(b" ")
    if bare and raw.isascii() and raw.decode("ascii").isprintable() and b"%" not in raw:
        return raw
    first = 0x20 if bare else 0x21
    return b"".join(bytes((byte,)) if first <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in raw)
