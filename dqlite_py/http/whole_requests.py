"""Small HTTP/1.1 requests that are there as a whole, without h11.

h11 looks at every rule of the protocol, which takes longer than most answers do. What programs
nearly always send needs few of these: a plain head, a body of a length that is told, all of it in
one piece. That is recognised strictly; whatever else comes is h11's.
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

from dqlite_py.http.web import UNBUFFERED, WebRequest, in_one

# No control characters and nothing folded, so that a field can not hide another one.
_VALUE: Final = rb"[^\x00-\x1f\x7f]*"
_HEAD: Final = re.compile(
    rb"(GET|POST) (/[!-~]*) HTTP/1\.1\r\n((?:[A-Za-z0-9-]+:" + _VALUE + rb"\r\n)+)\r\n"
)
_FIELD: Final = re.compile(r"([^:]+):(.*)\r\n")  # in a block that is known to have such lines
# Of requests that are more than a head and a body.
_OTHERS: Final = frozenset({"transfer-encoding", "expect", "upgrade", "te", "trailer"})
_END: Final = b"\r\n\r\n"
_MOST_DIGITS: Final = 9
_KEPT_BYTES: Final = 1024  # of a head
_PLAIN_TEXT: Final = "text/plain; charset=utf-8"


class Sender(Protocol):
    """Where answers go; see ``h1.Wire.write``."""

    async def write(self, data: bytes) -> None:
        """Send; return when there is room for more."""


def parsed(
    data: bytearray, most_head_bytes: int, secure: bool, certificate_name: str | None, client: str
) -> tuple[WebRequest, int] | int:
    """Return the request with which ``data`` begins, and its size; 0 if it is one for h11.

    If only a part of its body is there, return the size alone.
    """
    begins = data.find(_END, 0, most_head_bytes) + len(_END)
    if begins < len(_END):
        return 0
    head = bytes(data[:begins])
    is_kept = begins <= _KEPT_BYTES and b"authorization" not in head.lower()
    plain = (_known if is_kept else _read)(head)
    if plain is None:
        return 0
    method, path, query, headers, body_bytes = plain
    ends = begins + body_bytes
    if len(data) < ends:
        return ends
    body = bytes(data[begins:ends])
    chunks, budget = in_one(body), None
    peer = secure, certificate_name, client
    return WebRequest(method, path, query, headers, chunks, *peer, budget, body), ends


def _read(head: bytes) -> tuple[str, str, str, Mapping[str, str], int] | None:
    """Return method, path, query, headers and the length of the body; None if it is for h11."""
    found = _HEAD.fullmatch(head)
    if found is None:
        return None
    method, target, block = found.groups()
    fields = _FIELD.findall(block.decode("latin-1"))
    headers = {name.lower(): value.strip(" ") for name, value in fields}
    if len(headers) < len(fields) or not _OTHERS.isdisjoint(headers):
        return None
    length = headers.get("content-length", "0")
    if "host" not in headers or headers.get("connection", "keep-alive").lower() != "keep-alive":
        return None
    if len(length) > _MOST_DIGITS or not (length.isascii() and length.isdigit()):
        return None
    path, _, query = target.decode("ascii").partition("?")
    return method.decode("ascii"), path, query, MappingProxyType(headers), int(length)


# Programs send the same head again and again; one with a password is not kept.
_known: Final = lru_cache(maxsize=256)(_read)


class WholeExchange:
    """Such a request and its answer, which leaves in one piece if it is short."""

    def __init__(self, wire: Sender, request: WebRequest) -> None:
        self.request = request
        self.close_after = False  # say so in the answer, and do so
        self.status = 0  # of the answer, 0 before it has begun
        self._wire = wire
        self._head = b""  # until it is sent
        self._left_bytes: int | None = None  # None: in chunks

    async def start(
        self, status: int, headers: Sequence[tuple[str, str]], *, body_bytes: int | None = None
    ) -> None:
        """Send status and headers; see ``WebResponse``."""
        assert not self.status, "an answer starts once"
        if body_bytes is None:
            size, headers = "transfer-encoding: chunked", [*headers, UNBUFFERED]
        else:
            size = f"content-length: {body_bytes}"
        end = "connection: close\r\n\r\n" if self.close_after else "\r\n"
        text = f"{_begun(status, tuple(headers))}date: {_date(int(time.time()))}\r\n{size}\r\n{end}"
        self.status, self._left_bytes = status, body_bytes
        self._head = text.encode()

    async def write(self, data: bytes) -> None:
        """Send a piece of the body; return when there is room for more."""
        assert self.status, "an answer starts before its body"
        if not data:
            return
        if self._left_bytes is None:
            data = b"%x\r\n%b\r\n" % (len(data), data)
        else:
            self._left_bytes -= len(data)
            if self._left_bytes < 0:
                raise ValueError("the answer is longer than it said")
        head, self._head = self._head, b""
        await self._wire.write(head + data)

    async def finish(self) -> None:
        """End the answer; ValueError if it has another length than it said."""
        if self._left_bytes:
            raise ValueError("the answer is shorter than it said")
        end = b"0\r\n\r\n" if self._left_bytes is None else b""
        if self._head or end:
            head, self._head = self._head, b""
            await self._wire.write(head + end)

    async def show(self) -> None:
        """Send what has begun, before it is broken off.

        A client that has seen nothing of an answer may ask again by itself.
        """
        head, self._head = self._head, b""
        await self._wire.write(head)

    async def refuse(self, status: int, reason: str) -> None:
        """Answer with a short text, to the end."""
        text = f"{reason}\n".encode()
        await self.start(status, [("content-type", _PLAIN_TEXT)], body_bytes=len(text))
        await self.write(text)
        await self.finish()


@lru_cache(maxsize=1)
def _date(now_s: int) -> str:
    return formatdate(now_s, usegmt=True)


@lru_cache(maxsize=64)
def _begun(status: int, headers: tuple[tuple[str, str], ...]) -> str:
    """Return the first lines of an answer; most begin with the same."""
    try:
        phrase = HTTPStatus(status).phrase
    except ValueError:
        phrase = ""  # a status that nobody has named is legal
    lines = [f"HTTP/1.1 {status} {phrase}", *(f"{name}: {value}" for name, value in headers)]
    if any("\r" in line or "\n" in line for line in lines):
        raise ValueError("a header has more than one line")
    return "\r\n".join([*lines, ""])
