"""The unambiguous encoding of values that a proof or a digest covers."""

from __future__ import annotations

from collections.abc import Sequence

Field = bytes | str | int | Sequence["Field"]


def canonical_encode(value: Field) -> bytes:
    """Serialise ``value`` so that no two different values give the same bytes."""
    if isinstance(value, bytes):
        return b"b" + len(value).to_bytes(8, "big") + value
    if isinstance(value, str):
        data = value.encode("utf-8", "surrogatepass")
        return b"s" + len(data).to_bytes(8, "big") + data
    if isinstance(value, int):
        return b"i" + value.to_bytes(8, "big")
    return b"l" + len(value).to_bytes(8, "big") + b"".join(map(canonical_encode, value))
