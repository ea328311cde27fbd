"""Fast path for small, complete HTTP/1.1 requests, which bypasses h11.

h11 checks every rule of the protocol, which takes longer than most handlers do. Nearly all programs
send a simple header and a body with a content-length, all at once. This module recognizes exactly
that form, and leaves everything else to h11.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from types import MappingProxyType
from typing import Final, Protocol

from dqlite_py.lib.http.web import NO_PROXY_BUFFERING_HEADER, WebRequest, single_chunk

# No control characters and no line folding, so that one field cannot hide another.
_VALUE: Final = rb"[^\x00-\x1f\x7f]*"
_HEAD: Final = re.compile(rb"(GET|POST) (/[!-~]*) HTTP/1\.1\r\n((?:[A-Za-z0-9-]+:" + _VALUE + rb"\r\n)+)\r\n")
_FIELD: Final = re.compile(r"([^:]+):(.*)\r\n")  # applied only to blocks that ``_HEAD`` matched
# Headers that need protocol features beyond a simple head and body.
_SLOW_PATH_HEADERS: Final = frozenset({"transfer-encoding", "expect", "upgrade", "te", "trailer"})
_END: Final = b"\r\n\r\n"
_MAX_LENGTH_DIGITS: Final = 9
_MAX_CACHED_HEAD_BYTES: Final = 1024


class ResponseWriter(Protocol):
    """The connection to which the HTTP/1.1 fast path writes the bytes of a response."""

    async def write(self, data: bytes) -> None:
        """Send ``data``, and wait while the output buffer is full."""


def parse_simple_request(
    data: bytearray, max_head_bytes: int, secure: bool, certificate_name: str | None, client: str
) -> tuple[WebRequest, int] | int:
    """Parse a simple HTTP/1.1 request at the start of ``data`` without the slower h11 library.

    Returns one of:

    - a pair of the request and its size in bytes, if the request is complete;
    - the expected total size, if the header is complete but the body is not;
    - 0, if h11 must parse the request.
    """
    body_start = data.find(_END, 0, max_head_bytes) + len(_END)
    if body_start < len(_END):
        return 0
    head = bytes(data[:body_start])
    is_cacheable = body_start <= _MAX_CACHED_HEAD_BYTES and b"authorization" not in head.lower()
    plain = (_parse_head_cached if is_cacheable else _parse_head)(head)
    if plain is None:
        return 0
    method, path, query, headers, body_bytes = plain
    body_end = body_start + body_bytes
    if len(data) < body_end:
        return body_end
    body = bytes(data[body_start:body_end])
    chunks, budget = single_chunk(body), None
    peer = secure, certificate_name, client
    return WebRequest(method, path, query, headers, chunks, *peer, budget, body), body_end


def _parse_head(head: bytes) -> tuple[str, str, str, Mapping[str, str], int] | None:
    """Parse a simple request header into method, path, query, headers and body length.

    Returns None if the header needs the full parser of the h11 library.
    """
    matched = _HEAD.fullmatch(head)
    if matched is None:
        return None
    method, target, block = matched.groups()
    fields = _FIELD.findall(block.decode("latin-1"))
    headers = {name.lower(): value.strip(" ") for name, value in fields}
    if len(headers) < len(fields) or not _SLOW_PATH_HEADERS.isdisjoint(headers):
        return None
    length = headers.get("content-length", "0")
    if "host" not in headers or headers.get("connection", "keep-alive").lower() != "keep-alive":
        return None
    if len(length) > _MAX_LENGTH_DIGITS or not (length.isascii() and length.isdigit()):
        return None
    path, _, query = target.decode("ascii").partition("?")
    return method.decode("ascii"), path, query, MappingProxyType(headers), int(length)


# Programs send the same head repeatedly. Heads with credentials bypass this cache.
_parse_head_cached: Final = lru_cache(maxsize=256)(_parse_head)


class FastPathExchange:
    """An HTTP/1.1 request parsed without the h11 library, and the methods to send its response.

    A short response is sent in a single write.
    """

    def __init__(self, writer: ResponseWriter, request: WebRequest) -> None:
        self.request = request
        self.close_after = False  # send "connection: close", and close after the response
        self.status = 0  # 0 until the response has started
        self._writer = writer
        self._head = b""  # buffered until the first write
        self._left_bytes: int | None = None  # None for chunked encoding

    async def start(self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None) -> None:
        """Set the response's status and headers, which are sent with the first write."""
        assert not self.status, "the response has already started"
        if body_bytes is None:
            size, headers = "transfer-encoding: chunked", [*headers, NO_PROXY_BUFFERING_HEADER]
        else:
            size = f"content-length: {body_bytes}"
        end = "connection: close\r\n\r\n" if self.close_after else "\r\n"
        prefix = _response_prefix(status, tuple(headers))
        text = f"{prefix}date: {_date(int(time.time()))}\r\n{size}\r\n{end}"
        self.status, self._left_bytes = status, body_bytes
        self._head = text.encode()

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body, waiting while the output buffer is full."""
        assert self.status, "the response must start before its body is written"
        if not data:
            return
        if self._left_bytes is None:
            data = b"%x\r\n%b\r\n" % (len(data), data)
        else:
            self._left_bytes -= len(data)
            if self._left_bytes < 0:
                raise ValueError("the response is longer than its content-length")
        head, self._head = self._head, b""
        await self._writer.write(head + data)

    async def finish(self) -> None:
        """End the response. Raises ValueError if it is shorter than its content-length."""
        if self._left_bytes:
            raise ValueError("the response is shorter than its content-length")
        end = b"0\r\n\r\n" if self._left_bytes is None else b""
        if self._head or end:
            head, self._head = self._head, b""
            await self._writer.write(head + end)

    async def flush_head(self) -> None:
        """Send the buffered status line and headers, before the caller aborts the connection.

        Otherwise the client would receive no part of a response, and might retry the request
        automatically.
        """
        head, self._head = self._head, b""
        await self._writer.write(head)


@lru_cache(maxsize=1)
def _date(now_s: int) -> str:
    return formatdate(now_s, usegmt=True)


@lru_cache(maxsize=64)
def _response_prefix(status: int, headers: tuple[tuple[str, str], ...]) -> str:
    """Return the status line and headers of a response. Cached, because they often repeat."""
    lines = [f"HTTP/1.1 {status} {reason_phrase(status)}", *(f"{name}: {value}" for name, value in headers)]
    if any("\r" in line or "\n" in line for line in lines):
        raise ValueError("a header contains a line break")
    return "\r\n".join([*lines, ""])


def reason_phrase(status: int) -> str:
    """Return the text after a status code, such as "Not Found"; empty for an unregistered code."""
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return ""
