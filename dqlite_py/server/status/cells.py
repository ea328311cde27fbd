"""Stored keys and values in the form that the data browser's script displays, without loss."""

from __future__ import annotations

import codecs
from typing import Final, NamedTuple

PREVIEW_BYTES: Final = 200  # of a value in a list
PART_BYTES: Final = 64 << 10  # of a value that is shown alone


class Cell(NamedTuple):
    """A value, or a part of it. ``web/values.js`` reads it as a JSON array."""

    kind: str  # SQLite's name of the type; etcd's keys and values are "text"
    text: str  # see ``lossless_text``. A number is text too, because JavaScript would round it.
    start: int = 0  # the offsets of this part, in bytes
    end: int = 0
    size_bytes: int = 0  # of the whole value


def lossless_text(data: bytes) -> str:
    """Decode UTF-8. Each invalid byte becomes a lone surrogate, which valid text never contains."""
    return data.decode(errors="surrogateescape")


def bytes_cell(kind: str, part: bytes, start: int, size_bytes: int) -> Cell:
    """Return the cell for a part of a value. A character that the part's end splits is left to the next part."""
    text, used_bytes = codecs.utf_8_decode(part, "surrogateescape", start + len(part) >= size_bytes)
    return Cell(kind, text, start, start + used_bytes, size_bytes)


def etcd_cell(data: bytes, max_bytes: int | None = None, start: int = 0) -> Cell:
    """Return the cell for an etcd key or value, or for at most ``max_bytes`` of it."""
    return bytes_cell("text", data[start:][:max_bytes], start, len(data))
