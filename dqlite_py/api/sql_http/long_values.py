"""Incremental JSON encoding of long texts and blobs, for rqlite's API and for Hrana.

JSON can take six times the size of a text. Encoding a long value in one step would block the event
loop, and would retain all of that memory while the client is slow.
"""

from __future__ import annotations

import binascii
from collections.abc import Iterator
from json.encoder import encode_basestring
from typing import Final

SLICE_CHARS: Final = 48 << 10  # of texts and blobs encoded at once; a multiple of 3, for base64


def encode_string_in_parts(value: str | bytes) -> Iterator[str]:
    """Yield the contents of the JSON string for a value, without the quotes. A blob becomes padded base64."""
    for start in range(0, len(value), SLICE_CHARS):
        part = value[start : start + SLICE_CHARS]
        yield encode_basestring(part)[1:-1] if isinstance(part, str) else binascii.b2a_base64(part)[:-1].decode()
