"""The HTTP/1.1 fast path: which requests take it, and that clients see no difference."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.lib.http.h1_fast_path import FastPathExchange, parse_simple_request
from dqlite_py.lib.http.web import WebRequest, WebResponse
from tests.lib.http.h1_harness import Http1Harness, serving

GET = b"GET /a?b=c HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST /a HTTP/1.1\r\nhost:x\r\ncontent-length: 3\r\n\r\nabc"


def read(data: bytes) -> tuple[WebRequest, int] | None:
    found = parse_simple_request(bytearray(data), 1000, False, None, "")
    return None if isinstance(found, int) else found


def test_a_simple_request_takes_the_fast_path() -> None:
    found = read(POST + GET)
    assert found is not None
    request, size_bytes = found
    assert (request.method, request.path, request.inline_body) == ("POST", "/a", b"abc")
    assert request.headers == {"host": "x", "content-length": "3"}
    assert size_bytes == len(POST)
    found = read(GET.replace(b"\r\n\r\n", b"\r\nX:  a b \t \r\nConnection: Keep-Alive\r\n\r\n"))
    assert found is None  # a tab
    found = read(GET.replace(b"\r\n\r\n", b"\r\nX:  a \xe9 \r\nConnection: Keep-Alive\r\n\r\n"))
    assert found is not None
    assert (found[0].query, found[0].headers["x"]) == ("b=c", "a \u00e9")


@pytest.mark.parametrize(
    "odd",
    [
        *(b"", b"G", GET[:-1], POST[:-1], b"\r\n" + GET),
        GET.replace(b"Host: x\r\n", b""),
        GET.replace(b"HTTP/1.1", b"HTTP/1.0"),
        GET.replace(b"HTTP/1.1\r\n", b"HTTP/1.1\n"),
        GET.replace(b"/a?b=c", b"http://x/a"),
        GET.replace(b"/a?b=c", b"/a b"),
        GET.replace(b"/a?b=c", b"/\xff"),
        GET.replace(b"Host: x", b"Host: x\r\nHost: y"),
        GET.replace(b"Host: x", b"Host: x\r\n folded"),
        GET.replace(b"Host: x", b"Host : x"),
        GET.replace(b"Host: x", b"Host: x\nY: z"),
        GET.replace(b"Host: x", b"Host: x\0"),
        GET.replace(b"Host: x", b"Host: x\r\nConnection: close"),
        GET.replace(b"Host: x", b"Host: " + b"x" * 1000),
        POST.replace(b"host:x", b"host:x\r\nTransfer-Encoding: chunked"),
        POST.replace(b"host:x", b"host:x\r\nExpect: 100-continue"),
        POST.replace(b"host:x", b"host:x\r\nContent-Length: 2"),
        *(POST.replace(b" 3\r\n", length) for length in (b" +3\r\n", b" 3,3\r\n", b" \r\n")),
        POST.replace(b" 3\r\n", b" 0000000003\r\n"),
        POST.replace(b"POST", b"PUT"),
    ],
)
def test_all_other_requests_go_to_h11(odd: bytes) -> None:
    assert read(odd) is None


def test_both_paths_respond_alike_on_one_connection() -> None:
    async def echo(request: WebRequest, response: WebResponse) -> None:
        body = await request.read(100)
        body_bytes = len(body) if "exact" in request.query else None
        await response.start(200, [("x-path", request.path)], body_bytes=body_bytes)
        await response.write(body)

    requests = [
        POST.replace(b"/a", b"/a?exact"),
        POST,
        GET,
        POST.replace(b"host:x", b"host:x\r\nExpect: 100-continue").replace(b"/a", b"/a?exact"),
        POST.replace(b"POST", b"PUT"),
    ]

    async def scenario(site: Http1Harness) -> None:
        await site.send(b"".join(requests), *requests, *requests[::-1])
        for cut in (len(POST) - 3, len(POST) - 1):  # the body arrives after its header
            await site.send(POST[:cut], POST[cut:])
            await asyncio.sleep(1)  # by then h11 has it
            await site.send(POST[:cut])
            await asyncio.sleep(1)
            await site.send(POST[cut:])
        replies = site.answers(*["POST"] * 19)
        assert [reply.body for reply in replies] == [
            *(b"abc", b"abc", b"", b"abc", b"abc") * 2,
            *(b"abc", b"abc", b"", b"abc", b"abc"),
            *(b"abc",) * 4,
        ]
        assert all(reply.whole and reply.status == 200 for reply in replies)

    assert len(serving(scenario, echo).requests) == 19


def test_a_header_value_cannot_inject_another_header() -> None:
    class Nowhere:
        async def write(self, data: bytes) -> None:
            raise AssertionError(data)

    found = read(GET)
    assert found is not None
    exchange = FastPathExchange(Nowhere(), found[0])
    with pytest.raises(ValueError, match="line break"):
        asyncio.run(exchange.start(200, [("location", "/a\r\nset-cookie: b")]))
    assert not exchange.status
