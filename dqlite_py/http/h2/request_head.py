"""Validation of the headers and trailers of HTTP/2 requests (RFC 9113 sections 8.2 and 8.3)."""

from __future__ import annotations

import re
from typing import Any

from dqlite_py.http.h2.settings import SMALL_HEAD_BYTES
from dqlite_py.records import dataclass

Fields = tuple[tuple[bytes, bytes], ...]

_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path"})
_CONNECTION_SPECIFIC = frozenset(
    {b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"}
)
# Names are lower-case tokens. Values have no NUL, CR or LF, and no surrounding whitespace.
_NAME = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_BAD_VALUE = re.compile(rb"[\x00\r\n]|^[ \t]|[ \t]$")
_DIGITS = re.compile(rb"[0-9]{1,19}")

# Limits of the caches of valid input: about 500 kB per connection at most.
MOST_HEADS = 64
MOST_FIELDS = 512
LARGEST_FIELD_BYTES = 512
FIELD_BYTES = 32  # per field, besides name and value (RFC 9113 section 6.5.2)


class Malformed(Exception):
    """The headers or trailers of a request violate RFC 9113; the message names the rule."""


@dataclass(slots=True)
class RequestHead:
    """The validated headers of an HTTP/2 request.

    ``fields`` has all but the pseudo-headers, in order.

    Requests with equal headers share one instance, so the application can store its own parse
    result in ``cached_parse``.
    """

    method: bytes
    path: bytes
    scheme: bytes
    authority: bytes
    fields: Fields
    content_length: int | None
    size_bytes: int
    read_as: Any = None


class HeadReader:
    """Validates request headers and caches the results, because clients repeat the same headers."""

    __slots__ = ("_good", "known")

    def __init__(self) -> None:
        self.known: dict[Fields, RequestHead] = {}
        self._good: set[tuple[bytes, bytes]] = set()

    def read(self, fields: Fields) -> RequestHead:
        """Return the validated head of a request; raise MalformedHeaders if it is invalid."""
        head = self.known.get(fields)
        if head is None:
            head = self._check(fields)
            if head.size_bytes <= SMALL_HEAD_BYTES:
                if len(self.known) >= MOST_HEADS:
                    self.known.clear()
                self.known[fields] = head
        return head

    def check_trailers(self, fields: Fields) -> None:
        """Raise MalformedHeaders if the trailers contain a pseudo-header or an invalid field."""
        for pair in fields:
            if pair[0].startswith(b":"):
                raise Malformed("a pseudo-header field in trailers")
            self._check_field(pair)

    def _check(self, fields: Fields) -> RequestHead:
        pseudo: dict[bytes, bytes] = {}
        regular: list[tuple[bytes, bytes]] = []
        size_bytes = FIELD_BYTES * len(fields)
        for pair in fields:
            name, value = pair
            size_bytes += len(name) + len(value)
            if name[:1] != b":":
                self._check_field(pair)
                regular.append(pair)
                continue
            if regular:
                raise Malformed("a pseudo-header field after a regular one")
            if name not in _PSEUDO:
                raise Malformed("an unknown pseudo-header field")
            if name in pseudo:
                raise Malformed("a repeated pseudo-header field")
            if _BAD_VALUE.search(value):
                raise Malformed("a bad value of a pseudo-header field")
            pseudo[name] = value
        return _head(pseudo, tuple(regular), size_bytes)

    def _check_field(self, pair: tuple[bytes, bytes]) -> None:
        good = self._good
        if pair in good:
            return
        name, value = pair
        if not _NAME.fullmatch(name):
            raise Malformed("a field name that is not a lower-case token")
        if name in _CONNECTION_SPECIFIC:
            raise Malformed("a connection-specific field")
        if name == b"te" and value.lower() != b"trailers":
            raise Malformed("te says something else than trailers")
        if _BAD_VALUE.search(value):
            raise Malformed("a bad value of a field")
        if len(name) + len(value) <= LARGEST_FIELD_BYTES:
            if len(good) >= MOST_FIELDS:
                good.clear()
            good.add(pair)


def _head(pseudo: dict[bytes, bytes], regular: Fields, size_bytes: int) -> RequestHead:
    method = pseudo.get(b":method", b"")
    scheme = pseudo.get(b":scheme", b"")
    path = pseudo.get(b":path", b"")
    if not method:
        raise Malformed("no :method")
    if method == b"CONNECT":
        if scheme or path or b":authority" not in pseudo:
            raise Malformed("CONNECT with :scheme or :path, or without :authority")
    elif not scheme or not path:
        raise Malformed("no :scheme or no :path")
    elif not (path.startswith(b"/") or (path == b"*" and method == b"OPTIONS")):
        raise Malformed(":path does not begin with a slash")
    return RequestHead(
        method,
        path,
        scheme,
        pseudo.get(b":authority", b""),
        regular,
        _content_length(regular),
        size_bytes,
    )


def _content_length(regular: Fields) -> int | None:
    found: int | None = None
    for name, value in regular:
        if name == b"content-length":
            if not _DIGITS.fullmatch(value) or (found is not None and found != int(value)):
                raise Malformed("a bad content-length")
            found = int(value)
    return found
