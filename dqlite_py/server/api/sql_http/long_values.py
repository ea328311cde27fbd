"""Incremental JSON encoding of long names, texts and blobs, for rqlite's API, Hrana, feeds and webhooks.

JSON can take six times the size of a text, and can repeat a name in every row. Encoding all of that
in one step would block the event loop, and would retain the memory while the client is slow.
"""

from __future__ import annotations

import binascii
import secrets
from collections.abc import Callable, Iterator
from json.encoder import encode_basestring
from typing import Any, Final

import orjson

SLICE_CHARS: Final = 48 << 10  # of texts and blobs encoded at once; a multiple of 3, for base64
# A longer text or blob is encoded separately. Pretty output also shows a longer array of bytes on one
# line, because a line for each byte is slow and blocks other requests.
MAX_SHORT_VALUE_CHARS: Final = 64
# Precedes the number of a long value in its placeholder; random, so no text contains it.
_PLACEHOLDER_MARKER: Final = secrets.token_hex(32)
_PLACEHOLDER_PREFIX: Final = f'"{_PLACEHOLDER_MARKER}'.encode()


def encode_in_parts(value: Any, encode: Callable[[Any], bytes], *, blob_array: bool = False) -> Iterator[bytes]:
    """Yield the JSON ``encode(value)`` in parts. Memory depends on the number of items in ``value``, not their size.

    ``encode`` gets a copy with a placeholder for each long key, text or blob, which is expanded lazily.
    """
    placeholders: dict[str | bytes, str] = {}
    before, *rest = encode(_shorten(value, placeholders)).split(_PLACEHOLDER_PREFIX)
    yield before
    long_values = list(placeholders)
    for part in rest:
        number, _, after = part.partition(b'"')
        yield from _encode_long_value(long_values[int(number)], blob_array=blob_array)
        yield after


def _shorten(value: Any, placeholders: dict[str | bytes, str]) -> Any:
    kind = type(value)
    if kind is str or kind is bytes:
        if len(value) > MAX_SHORT_VALUE_CHARS:
            return placeholders.setdefault(value, f"{_PLACEHOLDER_MARKER}{len(placeholders)}")
    elif kind is list or kind is tuple:
        return [_shorten(item, placeholders) for item in value]
    elif kind is dict:
        return {_shorten(key, placeholders): _shorten(item, placeholders) for key, item in value.items()}
    return value


def _encode_long_value(value: str | bytes, *, blob_array: bool) -> Iterator[bytes]:
    if blob_array and isinstance(value, bytes):
        for start in range(0, len(value), SLICE_CHARS):
            yield (b"," if start else b"[") + orjson.dumps(list(value[start : start + SLICE_CHARS]))[1:-1]
        yield b"]"
    else:
        yield b'"'
        yield from map(str.encode, encode_string_in_parts(value))
        yield b'"'


def encode_string_in_parts(value: str | bytes) -> Iterator[str]:
    """Yield the contents of the JSON string for a value, without the quotes. A blob becomes padded base64."""
    for start in range(0, len(value), SLICE_CHARS):
        part = value[start : start + SLICE_CHARS]
        yield encode_basestring(part)[1:-1] if isinstance(part, str) else binascii.b2a_base64(part)[:-1].decode()
