"""Validation of the headers and trailers of HTTP/2 requests (RFC 9113 sections 8.2 and 8.3)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from dqlite_py.lib.http.h2.settings import SMALL_HEAD_BYTES

HeaderFields = tuple[tuple[bytes, bytes], ...]

_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path"})
_CONNECTION_SPECIFIC = frozenset({b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"})
# Names are lower-case tokens. Values have no NUL, CR or LF, and no surrounding whitespace.
_NAME = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_BAD_VALUE = re.compile(rb"[\x00\r\n]|^[ \t]|[ \t]$")
_DIGITS = re.compile(rb"[0-9]{1,19}")

# Limits of the caches of valid input: about 500 kB per connection at most.
MAX_CACHED_HEADS = 64
MAX_CACHED_FIELDS = 512
MAX_CACHED_FIELD_BYTES = 512
FIELD_OVERHEAD_BYTES = 32  # per field, besides name and value (RFC 9113 section 6.5.2)


class MalformedHeaders(Exception):
    """The headers or trailers of a request violate RFC 9113; the message names the rule."""


@dataclass(slots=True)
class RequestHead:
    """The validated headers of an HTTP/2 request.

    ``fields`` lists the headers in order, without the pseudo-headers such as ``:path``.

    Requests with equal headers share one instance, so the application can cache its own parse
    result in ``cached_parse``.
    """

    method: bytes
    path: bytes
    scheme: bytes
    authority: bytes
    fields: HeaderFields
    content_length: int | None
    size_bytes: int
    cached_parse: Any = None


class RequestHeadParser:
    """Validates request headers and caches the results, because clients repeat the same headers."""

    __slots__ = ("_valid_fields", "cache")

    def __init__(self) -> None:
        self.cache: dict[HeaderFields, RequestHead] = {}
        self._valid_fields: set[tuple[bytes, bytes]] = set()

    def parse(self, fields: HeaderFields) -> RequestHead:
        """Validate and parse a request's header fields; raise MalformedHeaders if invalid."""
        head = self.cache.get(fields)
        if head is None:
            head = self._check(fields)
            if head.size_bytes <= SMALL_HEAD_BYTES:
                if len(self.cache) >= MAX_CACHED_HEADS:
                    self.cache.clear()
                self.cache[fields] = head
        return head

    def check_trailers(self, fields: HeaderFields) -> None:
        """Raise MalformedHeaders if the trailers contain a pseudo-header or an invalid field."""
        for pair in fields:
            if pair[0].startswith(b":"):
                raise MalformedHeaders("a pseudo-header field in trailers")
            self._check_field(pair)

    def _check(self, fields: HeaderFields) -> RequestHead:
        pseudo: dict[bytes, bytes] = {}
        regular: list[tuple[bytes, bytes]] = []
        size_bytes = FIELD_OVERHEAD_BYTES * len(fields)
        for pair in fields:
            name, value = pair
            size_bytes += len(name) + len(value)
            if name[:1] != b":":
                self._check_field(pair)
                regular.append(pair)
                continue
            if regular:
                raise MalformedHeaders("a pseudo-header field after a regular one")
            if name not in _PSEUDO:
                raise MalformedHeaders("an unknown pseudo-header field")
            if name in pseudo:
                raise MalformedHeaders("a repeated pseudo-header field")
            if _BAD_VALUE.search(value):
                raise MalformedHeaders("a bad value of a pseudo-header field")
            pseudo[name] = value
        return _head(pseudo, tuple(regular), size_bytes)

    def _check_field(self, pair: tuple[bytes, bytes]) -> None:
        valid = self._valid_fields
        if pair in valid:
            return
        name, value = pair
        if not _NAME.fullmatch(name):
            raise MalformedHeaders("a field name that is not a lower-case token")
        if name in _CONNECTION_SPECIFIC:
            raise MalformedHeaders("a connection-specific field")
        if name == b"te" and value.lower() != b"trailers":
            raise MalformedHeaders("te has a value other than trailers")
        if _BAD_VALUE.search(value):
            raise MalformedHeaders("a bad value of a field")
        if len(name) + len(value) <= MAX_CACHED_FIELD_BYTES:
            if len(valid) >= MAX_CACHED_FIELDS:
                valid.clear()
            valid.add(pair)


def _round_grpc_timeout(value: bytes) -> bytes:
    """Round a ``grpc-timeout`` of at least 0.1 s in microseconds up, by turning all digits but three into nines.

    grpc-go sends the remaining time, so no two of its requests would have equal headers and share a
    ``RequestHead``.
    """
    digits = value[:-1]
    if value[-1:] == b"u" and len(digits) > 5 and digits >= b"1" and digits.isdigit():
        return digits[:3].ljust(len(digits), b"9") + b"u"
    return value


NORMALIZERS = {b"grpc-timeout": _round_grpc_timeout}  # for the ``HeaderDecoder``


def _head(pseudo: dict[bytes, bytes], regular: HeaderFields, size_bytes: int) -> RequestHead:
    method = pseudo.get(b":method", b"")
    scheme = pseudo.get(b":scheme", b"")
    path = pseudo.get(b":path", b"")
    if not method:
        raise MalformedHeaders("no :method")
    if method == b"CONNECT":
        if scheme or path or b":authority" not in pseudo:
            raise MalformedHeaders("CONNECT with :scheme or :path, or without :authority")
    elif not scheme or not path:
        raise MalformedHeaders("no :scheme or no :path")
    elif not (path.startswith(b"/") or (path == b"*" and method == b"OPTIONS")):
        raise MalformedHeaders(":path does not begin with a slash")
    return RequestHead(
        method, path, scheme, pseudo.get(b":authority", b""), regular, _content_length(regular), size_bytes
    )


def _content_length(regular: HeaderFields) -> int | None:
    length: int | None = None
    for name, value in regular:
        if name == b"content-length":
            if not _DIGITS.fullmatch(value) or (length is not None and length != int(value)):
                raise MalformedHeaders("a bad content-length")
            length = int(value)
    return length
