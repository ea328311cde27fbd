"""The URL parameters of the data browser. The decoders raise GrpcError for an invalid one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dqlite_py.lib.http.grpc.service import Code, GrpcError

ROWS_PER_PAGE: Final = 50
MAX_COUNT_DIGITS: Final = 15

UrlParams = Mapping[str, str]


def encode_key(key: bytes) -> str:
    """Encode an etcd key as "t" followed by its text, or if it is not UTF-8, as "x" followed by hex digits."""
    try:
        return f"t{key.decode()}"
    except UnicodeDecodeError:
        return f"x{key.hex()}"


def decode_key(named: str) -> bytes:
    """Reverse ``encode_key``."""
    return decode_hex(named[1:]) if named.startswith("x") else named[1:].encode()


def decode_hex(digits: str) -> bytes:
    """Decode a key or a prefix in hexadecimal."""
    try:
        return bytes.fromhex(digits)
    except ValueError:
        raise GrpcError(Code.INVALID_ARGUMENT, "this link is invalid: its key must be hexadecimal") from None


def parse_count(params: UrlParams, name: str) -> int:
    """Return a parameter that is a non-negative integer, or 0 if it is absent."""
    text = params.get(name, "0")
    if not text.isdecimal() or len(text) > MAX_COUNT_DIGITS:
        raise GrpcError(Code.INVALID_ARGUMENT, f'this link is invalid: "{name}" must be a number')
    return int(text)
