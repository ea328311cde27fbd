"""HPACK header compression (RFC 7541).

Every request has a header block, so decoding is the hottest code of the server. Three things make
it fast. One list holds both the static and the dynamic table, so an index is a single lookup. Whole
blocks are cached until the dynamic table changes. Longer Huffman-coded strings are cached too.

Responses have few headers, and most are constant. The encoder uses only the static table and
literals. A block therefore does not depend on earlier ones, costs the peer no memory, and can be
cached across connections.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from dqlite_py.lib.http.h2 import huffman

_WITH_VALUES = (
    (b":authority", b""),
    (b":method", b"GET"),
    (b":method", b"POST"),
    (b":path", b"/"),
    (b":path", b"/index.html"),
    (b":scheme", b"http"),
    (b":scheme", b"https"),
    (b":status", b"200"),
    (b":status", b"204"),
    (b":status", b"206"),
    (b":status", b"304"),
    (b":status", b"400"),
    (b":status", b"404"),
    (b":status", b"500"),
    (b"accept-charset", b""),
    (b"accept-encoding", b"gzip, deflate"),
)
_NAMES_ALONE = (
    b"accept-language accept-ranges accept access-control-allow-origin age allow authorization"
    b" cache-control content-disposition content-encoding content-language content-length"
    b" content-location content-range content-type cookie date etag expect expires from host"
    b" if-match if-modified-since if-none-match if-range if-unmodified-since last-modified link"
    b" location max-forwards proxy-authenticate proxy-authorization range referer refresh"
    b" retry-after server set-cookie strict-transport-security transfer-encoding user-agent vary"
    b" via www-authenticate"
).split()

# Index i of the specification is STATIC_TABLE[i - 1].
STATIC_TABLE: Final[tuple[tuple[bytes, bytes], ...]] = (*_WITH_VALUES, *((name, b"") for name in _NAMES_ALONE))

# The size of an entry besides its name and value (RFC 7541 section 4.1). RFC 9113 section 6.5.2
# uses the same overhead for the size of a header list.
ENTRY_OVERHEAD_BYTES: Final = 32

HeaderField = tuple[bytes, bytes]

DEFAULT_TABLE_BYTES: Final = 4096  # RFC 9113 section 6.5.2
DEFAULT_HEADER_LIST_BYTES: Final = 65_536

_FIRST_DYNAMIC: Final = len(STATIC_TABLE) + 1
# Index 0 is invalid (RFC 7541 section 6.1) and is never looked up.
_STATIC_ENTRIES: Final[tuple[HeaderField, ...]] = ((b"", b""), *STATIC_TABLE)
_STATIC_SIZES: Final = tuple(len(name) + len(value) + ENTRY_OVERHEAD_BYTES for name, value in _STATIC_ENTRIES)

# 28 bits exceed any valid size or index.
_CONTINUATION_MAX_OCTETS: Final = 4

# The caches of a connection are bounded, so that a hostile peer gains little by filling them: at
# most about 100 kB besides the dynamic table.
_BLOCKS_MAX: Final = 16
_BLOCK_MAX_BYTES: Final = 256
_BLOCK_MAX_FIELDS: Final = 32
# Shorter strings decode faster than they can be looked up. This also keeps values that change with
# every call, such as grpc-timeout, out of the cache.
_STRING_MIN_BYTES: Final = 8
_STRING_MAX_BYTES: Final = 128
_STRINGS_MAX: Final = 64


_FORGET_TABLE: Final = b"\x20"  # a size update to 0 (RFC 7541 section 6.3)

_LISTS_MAX: Final = 64
_LIST_MAX_BYTES: Final = 512

_INDEXED: Final = {field: bytes([0x80 | index]) for index, field in enumerate(STATIC_TABLE, 1)}
# A name with several entries maps to the index of the first.
_NAME_INDICES: Final = {name: index for index, (name, _) in reversed(list(enumerate(STATIC_TABLE, 1)))}


class HeaderBlockError(Exception):
    """A header block cannot be decoded; the message says why.

    The dynamic tables of the two sides are now out of sync, so the connection must end with
    COMPRESSION_ERROR (RFC 9113 section 4.3).
    """


class HeaderListTooLarge(Exception):
    """A decoded header list exceeds the size limit. The decoder remains usable.

    ``size_bytes`` is the size as defined by RFC 9113 section 6.5.2, and ``max_bytes`` is the limit.
    """

    def __init__(self, size_bytes: int, max_bytes: int) -> None:
        super().__init__(f"the header list has {size_bytes} bytes, {max_bytes} are allowed")
        self.size_bytes = size_bytes
        self.max_bytes = max_bytes


def _decode_integer(block: bytes, position: int, prefix_max: int) -> tuple[int, int]:
    """Decode a multi-byte HPACK integer; return its value and the position after it.

    The caller has already read the first byte, whose prefix bits were all ones (``prefix_max``).
    See RFC 7541 section 5.1.
    """
    value = prefix_max
    for shift in range(0, 7 * _CONTINUATION_MAX_OCTETS, 7):
        octet = block[position]
        position += 1
        value += (octet & 0x7F) << shift
        if octet < 0x80:
            return value, position
    raise HeaderBlockError("an integer is too long")


class HeaderDecoder:
    """The HPACK decoder of one connection. Not thread-safe."""

    __slots__ = (
        "_capacity_bytes",
        "_entries",
        "_limit_bytes",
        "_list_max_bytes",
        "_normalizers",
        "_sizes",
        "_string_cache",
        "_table_bytes",
        "block_cache",
    )

    def __init__(
        self,
        max_table_bytes: int = DEFAULT_TABLE_BYTES,
        max_list_bytes: int = DEFAULT_HEADER_LIST_BYTES,
        normalizers: Mapping[bytes, Callable[[bytes], bytes]] | None = None,
    ) -> None:
        """Start with an empty dynamic table.

        ``max_table_bytes`` limits the dynamic table; it is 4096 unless both sides agreed on
        SETTINGS_HEADER_TABLE_SIZE before the first block. ``max_list_bytes`` limits a header list,
        in which each field counts as its name, its value and 32 bytes.

        ``normalizers`` has functions by field name, whose results replace the values of those fields.
        They must preserve the length, by which both sides evict table entries.
        """
        self._normalizers = normalizers or {}
        self._limit_bytes = max_table_bytes
        # The table grows beyond the default only after a size update (RFC 7541 section 4.2).
        self._capacity_bytes = min(max_table_bytes, DEFAULT_TABLE_BYTES)
        self._list_max_bytes = max_list_bytes
        self._entries: list[HeaderField] = list(_STATIC_ENTRIES)
        self._sizes: list[int] = list(_STATIC_SIZES)
        self._table_bytes = 0
        self.block_cache: dict[bytes, tuple[HeaderField, ...]] = {}
        self._string_cache: dict[bytes, bytes] = {}

    def decode(self, block: bytes) -> tuple[HeaderField, ...]:
        """Return the (name, value) pairs of a complete header block, in the order sent.

        Blocks must be passed in the order of their arrival. Raises HeaderBlockError if the block is
        invalid; the decoder is unusable afterwards. Raises HeaderListTooLarge if the list exceeds
        its limit; the dynamic table is still updated, and fields beyond the limit are never stored.
        """
        decoded = self.block_cache.get(block)
        if decoded is not None:
            return decoded
        entries, sizes, available_bytes = self._entries, self._sizes, self._list_max_bytes
        fields: list[HeaderField] = []
        end = len(block)
        try:
            position = self._size_updates(block) if end and 0x20 <= block[0] < 0x40 else 0
            unchanged = position == 0
            while position < end:
                octet = block[position]
                position += 1
                if octet > 0x80:
                    index = octet - 0x80
                    if index == 0x7F:
                        index, position = _decode_integer(block, position, 0x7F)
                    field = entries[index]
                    available_bytes -= sizes[index]
                else:
                    field, position = self._literal(block, position, octet)
                    size_bytes = len(field[0]) + len(field[1]) + ENTRY_OVERHEAD_BYTES
                    available_bytes -= size_bytes
                    if octet >= 0x40:
                        unchanged = False
                        self._insert(field, size_bytes)
                if available_bytes >= 0:
                    fields.append(field)
        except IndexError:
            raise HeaderBlockError("the header block is truncated, or an index is out of range") from None
        except huffman.HuffmanError as error:
            raise HeaderBlockError(str(error)) from None
        if available_bytes < 0:
            raise HeaderListTooLarge(self._list_max_bytes - available_bytes, self._list_max_bytes)
        decoded = tuple(fields)
        if unchanged and end <= _BLOCK_MAX_BYTES and len(decoded) <= _BLOCK_MAX_FIELDS:
            if len(self.block_cache) >= _BLOCKS_MAX:
                self.block_cache.clear()
            self.block_cache[block] = decoded
        return decoded

    def _size_updates(self, block: bytes) -> int:
        """Apply a header block's leading table size updates; return the position after them."""
        position = 0
        while position < len(block) and 0x20 <= block[position] < 0x40:
            size_bytes = block[position] & 0x1F
            position += 1
            if size_bytes == 0x1F:
                size_bytes, position = _decode_integer(block, position, 0x1F)
            if size_bytes > self._limit_bytes:
                raise HeaderBlockError("a dynamic table size update exceeds the limit")
            self._capacity_bytes = size_bytes
            self._evict(size_bytes)
        return position

    def _literal(self, block: bytes, position: int, octet: int) -> tuple[HeaderField, int]:
        """Decode a literal header field whose first byte is ``octet`` (RFC 7541 section 6.2).

        Returns the (name, value) pair and the position after the field.
        """
        if octet >= 0x40:
            if octet == 0x80:
                raise HeaderBlockError("index 0 of an indexed field")
            prefix_max = 0x3F
        elif octet < 0x20:
            prefix_max = 0x0F
        else:
            raise HeaderBlockError("a size update after a field")
        index = octet & prefix_max
        if index == prefix_max:
            index, position = _decode_integer(block, position, prefix_max)
        if index:
            name = self._entries[index][0]
        else:
            name, position = self._string(block, position)
        value, position = self._string(block, position)
        if name in self._normalizers:
            value = self._normalizers[name](value)
        return (name, value), position

    def _string(self, block: bytes, position: int) -> tuple[bytes, int]:
        """Decode a string literal; return it and the position after it (RFC 7541 section 5.2)."""
        octet = block[position]
        position += 1
        length_bytes = octet & 0x7F
        if length_bytes == 0x7F:
            length_bytes, position = _decode_integer(block, position, 0x7F)
        end = position + length_bytes
        if end > len(block):
            raise HeaderBlockError("a string is longer than its block")
        text = block[position:end]
        if octet < 0x80:
            return text, end
        if not _STRING_MIN_BYTES <= length_bytes <= _STRING_MAX_BYTES:
            return huffman.decode(text), end
        cached = self._string_cache.get(text)
        if cached is None:
            cached = huffman.decode(text)
            if len(self._string_cache) >= _STRINGS_MAX:
                self._string_cache.clear()
            self._string_cache[text] = cached
        return cached, end

    def _insert(self, field: HeaderField, size_bytes: int) -> None:
        """Make ``field`` the newest entry of the dynamic table (RFC 7541 section 4.4)."""
        if self.block_cache:
            self.block_cache.clear()
        available_bytes = self._capacity_bytes - size_bytes
        if self._table_bytes > available_bytes:
            self._evict(available_bytes)
        if available_bytes >= 0:
            self._entries.insert(_FIRST_DYNAMIC, field)
            self._sizes.insert(_FIRST_DYNAMIC, size_bytes)
            self._table_bytes += size_bytes

    def _evict(self, max_bytes: int) -> None:
        """Evict the oldest entries until the dynamic table has at most ``max_bytes``.

        See RFC 7541 section 4.3.
        """
        self.block_cache.clear()
        while self._table_bytes > max_bytes and self._table_bytes:
            self._entries.pop()
            self._table_bytes -= self._sizes.pop()


def _encode_integer(value: int, prefix_bits: int, pattern: int) -> bytes:
    """Encode ``value`` as an HPACK integer (RFC 7541 section 5.1).

    The value starts in the low ``prefix_bits`` of the first byte, and ``pattern`` supplies that
    byte's high bits.
    """
    prefix_max = (1 << prefix_bits) - 1
    if value < prefix_max:
        return bytes([pattern | value])
    octets = bytearray([pattern | prefix_max])
    value -= prefix_max
    while value >= 0x80:
        octets.append(value & 0x7F | 0x80)
        value >>= 7
    octets.append(value)
    return bytes(octets)


def _encode_string(text: bytes) -> bytes:
    """Encode a string literal, with the Huffman code if that is shorter (RFC 7541 section 5.2)."""
    length_bytes = huffman.encoded_length_bytes(text)
    if length_bytes < len(text):
        return _encode_integer(length_bytes, 7, 0x80) + huffman.encode(text)
    return _encode_integer(len(text), 7, 0) + text


def _encode_field(name: bytes, value: bytes) -> bytes:
    """Encode one header field as an index into HPACK's static table, or else as a literal.

    A literal is never added to the dynamic table. See RFC 7541 sections 6.1 and 6.2.2.
    """
    indexed = _INDEXED.get((name, value))
    if indexed is not None:
        return indexed
    index = _NAME_INDICES.get(name)
    start = b"\x00" + _encode_string(name) if index is None else _encode_integer(index, 4, 0)
    return start + _encode_string(value)


class HeaderEncoder:
    """The HPACK encoder of one connection. It never uses the dynamic table. Not thread-safe."""

    __slots__ = ("_capacity_bytes", "is_size_update_due")

    # A block depends only on its header list, so all connections share the cache.
    _block_cache: Final[dict[tuple[tuple[bytes, bytes], ...], bytes]] = {}

    def __init__(self) -> None:
        self._capacity_bytes = DEFAULT_TABLE_BYTES
        self.is_size_update_due = False  # see ``add_pending_size_update``

    def set_peer_table_size(self, size_bytes: int) -> None:
        """Apply the peer's SETTINGS_HEADER_TABLE_SIZE. Call this when acknowledging the setting.

        This encoder never uses the dynamic table, but it must still confirm a lower limit with a
        table size update (RFC 7541 section 4.2). The next header block therefore sets the table
        size to 0, which satisfies every later limit too.
        """
        if size_bytes < self._capacity_bytes:
            self._capacity_bytes = 0
            self.is_size_update_due = True

    def encode(self, fields: Sequence[tuple[bytes, bytes]]) -> bytes:
        """Return the header block for ``fields``, preserving their order.

        Names must be lower-case, with pseudo-headers first (RFC 9113 section 8.3); neither is
        checked. Blocks must be sent in the order in which they were encoded. Repeated lists come
        from a cache, which is fastest if the same tuple is passed.
        """
        key = fields if isinstance(fields, tuple) else tuple(fields)
        block = self._block_cache.get(key)
        if block is None:
            block = b"".join([_encode_field(name, value) for name, value in key])
            if len(block) <= _LIST_MAX_BYTES:
                if len(self._block_cache) >= _LISTS_MAX:
                    self._block_cache.clear()
                self._block_cache[key] = block
        return self.add_pending_size_update(block)

    def add_pending_size_update(self, block: bytes) -> bytes:
        """Return ``block``, preceded by a table size update if the peer is waiting for one.

        Use this for a block that another encoder produced, just before sending it.
        """
        if self.is_size_update_due:
            self.is_size_update_due = False
            return _FORGET_TABLE + block
        return block
