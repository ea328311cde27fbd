"""Non-gRPC requests over HTTP/2: web pages and JSON."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2_protocol import H2Timeouts
from dqlite_py.lib.http.h2_web import DISCARD_BODY_TIMEOUT_S
from dqlite_py.lib.http.web import BUDGET_EXHAUSTED_MESSAGE
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import LARGE_BUDGET_LIMITS, CallResponse, H2Peer, PortHarness, serving

SHUT = h2.settings((h2.INITIAL_WINDOW_SIZE, 0))
BODY_BYTES = 1_000


def fields(method: str = "GET", path: str = "/page", *more: tuple[bytes, bytes]) -> h2.Fields:
    return [
        (b":method", method.encode()),
        (b":scheme", b"http"),
        (b":path", path.encode()),
        (b":authority", b"example.com"),
        *more,
    ]


async def send_request(peer: H2Peer, head: h2.Fields | None = None, *pieces: bytes, end: bool = True) -> CallResponse:
    """Make a request; return its response, which fills as frames arrive."""
    number = peer.begin()
    frames = [h2.headers(number, head or fields(), end_stream=end and not pieces)]
    frames += [h2.data(number, piece) for piece in pieces[:-1]]
    frames += [h2.data(number, piece, end_stream=end) for piece in pieces[-1:]]
    await peer.send(*frames)
    return peer.answers[number]


async def echo(request: Any, response: Any) -> None:
    body = await request.read(BODY_BYTES)
    await response.start(200, [("content-type", "text/plain")], body_bytes=len(body))
    await response.write(body)


def serve_one_request(handler: Any, head: h2.Fields | None = None, *pieces: bytes) -> tuple[PortHarness, CallResponse]:
    answers = []

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answers.append(await send_request(peer, head, *pieces))
        assert peer.goaways == []

    return serving(scene, web=handler), answers[0]


@pytest.mark.parametrize("pieces", [(), (b"",), (b"one",), (b"one", b"", b"two")])
def test_a_body_comes_back(pieces: tuple[bytes, ...]) -> None:
    _, answer = serve_one_request(echo, fields("POST"), *pieces)
    body = b"".join(pieces)
    assert bytes(answer.body) == body
    assert answer.head == {":status": "200", "content-type": "text/plain", "content-length": str(len(body))}
    assert answer.ended
    assert answer.reset is None


def test_a_handler_gets_the_method_path_and_headers() -> None:
    head = fields(
        *("PUT", "/a%20b?c=d?e"), *((b"x-two", b"1"), (b"cookie", b"a=b"), (b"x-two", b"2"), (b"cookie", b"c=d"))
    )
    site, _ = serve_one_request(echo, head)
    [request] = site.web_requests
    assert (request.method, request.path, request.query) == ("PUT", "/a%20b", "c=d?e")
    assert request.headers == {"x-two": "1, 2", "cookie": "a=b; c=d", "host": "example.com"}
    assert not request.secure


def test_a_handler_gets_the_client_identity_with_tls() -> None:
    async def scene(site: PortHarness) -> None:
        certificate = {"subject": ((("commonName", "root"),),)}
        peer = H2Peer(site.arrive(sslcontext=object(), peercert=certificate))
        await peer.send(h2.PREFACE, h2.settings())
        await send_request(peer)

    [request] = serving(scene, web=echo).web_requests
    assert (request.secure, request.certificate_name) == (True, "root")


def test_a_response_to_head_has_no_body() -> None:
    async def page(_request: Any, response: Any) -> None:
        await response.start(200, [], body_bytes=4)
        await response.write(b"page")

    _, answer = serve_one_request(page, fields("HEAD"))
    assert answer.head["content-length"] == "4"
    assert (bytes(answer.body), answer.ended) == (b"", True)


@pytest.mark.parametrize("more", [0, 1])
def test_a_body_above_the_handlers_limit_is_413(more: int) -> None:
    site, answer = serve_one_request(echo, fields("POST"), bytes(600), bytes(400 + more))
    assert answer.head[":status"] == ("413" if more else "200")
    assert site.failures == []


def test_a_body_too_large_is_refused_before_it_ends() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), bytes(1_001), end=False)
        assert answer.head[":status"] == "413"
        assert answer.ended
        assert answer.reset == h2.NO_ERROR
        await peer.send(h2.data(1, b"more", end_stream=True))
        assert (await send_request(peer)).head[":status"] == "200"

    serving(scene, web=echo)


def test_an_error_before_the_response_is_500() -> None:
    async def fails(_request: Any, _response: Any) -> None:
        raise ValueError("oh")

    site, answer = serve_one_request(fails)
    assert answer.head[":status"] == "500"
    assert b"oh" not in answer.body
    assert site.failures == [("/page", "ValueError('oh')")]


def test_an_error_during_the_response_resets_the_stream() -> None:
    async def fails(_request: Any, response: Any) -> None:
        await response.start(200, [])
        await response.write(b"half")
        raise ValueError("oh")

    site, answer = serve_one_request(fails)
    assert (bytes(answer.body), answer.ended) == (b"half", False)
    assert answer.reset == h2.INTERNAL_ERROR
    assert len(site.failures) == 1


def test_a_handler_without_a_response_is_an_error() -> None:
    async def silent(_request: Any, _response: Any) -> None:
        return

    site, answer = serve_one_request(silent)
    assert answer.head[":status"] == "500"
    assert len(site.failures) == 1


def test_a_client_that_resets_cancels_the_handler() -> None:
    ended = []

    async def waits(_request: Any, _response: Any) -> None:
        try:
            await asyncio.sleep(1_000)
        except asyncio.CancelledError:
            ended.append("cancelled")
            raise

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer)
        await peer.send(h2.rst_stream(1))
        assert ended == ["cancelled"]
        assert answer.reset is None
        await send_request(peer)
        peer.transport.reset()
        await settle()
        assert ended == ["cancelled"] * 2

    serving(scene, web=waits)


def test_shutdown_resets_running_requests() -> None:
    async def waits(_request: Any, response: Any) -> None:
        await response.start(200, [])
        await asyncio.sleep(1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer)
        await site.port.stop(1.0)
        peer.hear()
        assert answer.reset == h2.CANCEL
        assert not answer.ended

    serving(scene, web=waits)


def test_a_client_that_opens_no_window_makes_the_handler_wait() -> None:
    wrote = []

    async def talks(_request: Any, response: Any) -> None:
        await response.start(200, [])
        for _ in range(100):
            await response.write(bytes(10_000))
            wrote.append(10_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        answer = await send_request(peer)
        await asyncio.sleep(10)
        assert sum(wrote) <= 70_000
        wide = (h2.window_update(1, 1 << 30), h2.window_update(0, 1 << 30))
        await peer.send(*wide)
        await peer.send()
        assert (len(answer.body), answer.ended) == (1_000_000, True)

    serving(scene, web=talks)


def test_a_handler_ends_once_a_long_response_of_known_length_is_sent() -> None:
    ended = []

    async def page(_request: Any, response: Any) -> None:
        await response.start(200, [], body_bytes=300_000)
        await response.write(bytes(300_000))
        ended.append(response)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        answer = await send_request(peer)
        assert not ended
        await peer.send(h2.window_update(1, 1 << 30), h2.window_update(0, 1 << 30))
        await peer.send()
        assert (len(answer.body), answer.ended, len(ended)) == (300_000, True, 1)

    serving(scene, web=page)


def test_a_handler_that_reads_nothing_closes_the_window() -> None:
    go = asyncio.Event()

    async def late(request: Any, response: Any) -> None:
        await go.wait()
        size = 0
        async for chunk in request.chunks:
            size += len(chunk)
        await response.start(200, [("x-size", str(size))])

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), *[bytes(16_384)] * 8, end=False)
        stream = peer.transport.protocol.connection.streams[1]
        assert stream.receive_window == 0
        assert not [one for one in peer.of_kind(h2.WINDOW_UPDATE) if one.stream_id == 1]
        go.set()
        await peer.send()
        assert stream.receive_window > 0
        await peer.send(h2.data(1, b"the end", end_stream=True))
        assert answer.head["x-size"] == str(8 * 16_384 + 7)

    serving(scene, web=late, limits=LARGE_BUDGET_LIMITS)


def test_bodies_that_no_handler_reads_count_against_the_budget() -> None:
    async def waits(request: Any, response: Any) -> None:
        await asyncio.Event().wait()  # as for a password check

    async def scene(site: PortHarness) -> None:
        head = b"POST /db/query HTTP/1.1\r\nHost: h\r\nContent-Length: 999999\r\n\r\n"
        oldest, newest = site.arrive(), site.arrive()
        oldest.receive(head + bytes(130_000))
        peer = await site.connect()
        second = await send_request(peer, fields("POST"), *[bytes(16_384)] * 8, end=False)
        assert (oldest.lost, second.reset) == (False, None)
        newest.receive(head + bytes(200_000))
        await peer.send()
        assert (oldest.lost, second.reset, newest.lost) == (True, ErrorCode.ENHANCE_YOUR_CALM, False)

    site = serving(scene, web=waits, limits=LARGE_BUDGET_LIMITS)
    assert site.counted[:2] == ["unread_input"] * 2


async def greedy(request: Any, response: Any) -> None:
    await request.read(1 << 20)
    await response.start(204, [])


@pytest.mark.parametrize("speaks_h2", [True, False])
def test_incomplete_bodies_are_bounded_over_all_connections(speaks_h2: bool) -> None:
    async def scene(site: PortHarness) -> None:
        hog = await site.connect()
        await send_request(hog, fields("POST"), bytes(9_000), end=False)
        if speaks_h2:
            peer = await site.connect()
            assert (await send_request(peer, fields("POST"), bytes(2_000))).head[":status"] == "204"
        else:
            transport = site.arrive()
            chunked = b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n"
            transport.receive(chunked + b"7d0\r\n")
            transport.receive(bytes(2_000) + b"\r\n0\r\n\r\n")
            await settle()
            assert bytes(transport.sent).startswith(b"HTTP/1.1 204")
        hog.hear()
        assert hog.answers[1].head[":status"] == "503"
        assert hog.answers[1].body == BUDGET_EXHAUSTED_MESSAGE.encode() + b"\n"
        assert (await send_request(hog, fields("POST"), bytes(10_001))).head[":status"] == "503"

    assert serving(scene, web=greedy).failures == []


def test_calls_and_pages_share_a_connection() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        page, call = await send_request(peer), await peer.call("/no.Such/Method")
        assert page.head[":status"] == "200"
        assert call.status[0] == 12

    serving(scene, web=echo)


@pytest.mark.parametrize("said", [b"", b"{"])
def test_a_body_that_never_ends_times_out(said: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), said, end=False)
        await asyncio.sleep(H2Timeouts().body_timeout_s - 1)
        peer.hear()
        assert not answer.fields
        await asyncio.sleep(2)
        peer.hear()
        assert (answer.head[":status"], answer.ended) == ("408", True)
        assert answer.reset == h2.NO_ERROR, "the client is told to stop sending"
        assert (await send_request(peer, fields("POST"), b"whole")).body == b"whole"

    site = serving(scene, web=echo)
    assert site.counted == ["slow_body"]


def test_a_body_that_comes_steadily_may_take_longer() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        times = H2Timeouts()
        answer = await send_request(peer, fields("POST"), b"x", end=False)
        for _ in range(10):
            await asyncio.sleep(times.body_timeout_s / 2)
            piece = bytes(int(times.body_timeout_s / 2 * times.min_body_bytes_per_s))
            await peer.send(h2.data(peer.number(answer), piece))
        await peer.send(h2.data(peer.number(answer), b"", end_stream=True))
        assert answer.head[":status"] == "200"

    async def counts(request: Any, response: Any) -> None:
        async for _ in request.chunks:
            pass
        await response.start(200, [], body_bytes=0)

    serving(scene, web=counts)


def test_the_body_timeout_ends_when_the_response_starts() -> None:
    async def talks(request: Any, response: Any) -> None:
        await response.start(200, [])
        async for piece in request.chunks:
            await response.write(piece)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), b"a", end=False)
        await asyncio.sleep(1_000)
        await peer.send(h2.data(peer.number(answer), b"b", end_stream=True))
        assert (bytes(answer.body), answer.ended) == (b"ab", True)

    serving(scene, web=talks)


async def _answers_at_once(_request: Any, response: Any) -> None:
    await response.start(404, [], body_bytes=4)
    await response.write(b"none")


def test_a_client_may_finish_a_short_body_that_the_handler_ignores() -> None:
    # curl fails if its upload is reset, even when it has the complete response.
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), end=False)
        assert (answer.head[":status"], bytes(answer.body)) == ("404", b"none")
        assert (answer.ended, answer.reset) == (False, None)
        await peer.send(h2.data(peer.number(answer), b"{}", end_stream=True))
        assert (answer.ended, answer.reset) == (True, None)

    serving(scene, web=_answers_at_once)


def test_a_client_that_does_not_finish_its_body_is_reset_soon() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await send_request(peer, fields("POST"), end=False)
        await asyncio.sleep(DISCARD_BODY_TIMEOUT_S * 1.1)
        peer.hear()
        assert (answer.ended, answer.reset) == (True, h2.NO_ERROR)

    serving(scene, web=_answers_at_once)
