"""New connections: protocol detection and connection limits."""

from __future__ import annotations

import asyncio
import gc
import socket
import time
import weakref
from typing import Any

import pytest
import uvloop

from dqlite_py.lib.http import client_port
from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.grpc.service import Code
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import replies, settle
from tests.lib.http.grpc_harness import LARGE_BUDGET_LIMITS, WIDE_WINDOWS, Echo, H2Peer, PortHarness, serving
from tests.lib.http.minimal_port import port

QUESTION = h2.message(b"?")
FIRST = h2.PREFACE + WIDE_WINDOWS + h2.headers(1, h2.request_fields(b"/t.T/Unary"))
REQUEST = b"POST /page HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nhi"


async def page(request: Any, response: Any) -> None:
    body = await request.read(100)
    await response.start(200, [], body_bytes=len(body))
    await response.write(body)


@pytest.mark.parametrize("cut", range(1, 31))
def test_http_2_is_detected_however_its_first_bytes_are_split(cut: int) -> None:
    async def scene(site: PortHarness) -> None:
        peer = H2Peer(site.arrive())
        await peer.send(FIRST[:cut])
        assert not peer.transport.closing
        await peer.send(FIRST[cut:], h2.data(1, QUESTION, end_stream=True))
        assert peer.answers[1].status == (Code.OK, "")

    serving(scene, *Echo().methods)


@pytest.mark.parametrize("cut", range(1, 31))
def test_http_1_is_detected_however_its_first_bytes_are_split(cut: int) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.receive(REQUEST[:cut])
        await settle()
        transport.receive(REQUEST[cut:])
        await settle()
        [reply] = replies(bytes(transport.sent), "POST")
        assert (reply.status, reply.body) == (200, b"hi")

    serving(scene, web=page)


@pytest.mark.parametrize("first", [FIRST, REQUEST])
def test_first_bytes_may_come_one_by_one(first: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        peer = H2Peer(site.arrive())
        for octet in first:
            peer.transport.receive(bytes([octet]))
        await settle()
        if first is FIRST:
            await peer.send(h2.data(1, QUESTION, end_stream=True))
            assert peer.answers[1].status == (Code.OK, "")
        else:
            assert replies(bytes(peer.transport.sent), "POST")[0].body == b"hi"

    serving(scene, *Echo().methods, web=page)


@pytest.mark.parametrize("nearly", [b"P", b"PR", b"PRI"])
def test_a_partial_preface_waits_for_more_bytes(nearly: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.receive(nearly)
        await settle()
        assert not transport.sent
        transport.receive(b"X / HTTP/1.1\r\nhost: x\r\n\r\n")
        await settle()
        assert bytes(transport.sent).startswith(b"HTTP/1.1 200")

    serving(scene, web=page)


@pytest.mark.parametrize("rest", [b"HTTP/3.0\r\n\r\n", b"\0" * 30, b"HTTP/2.0\r\n\r\nSM\r\n\rx"])
@pytest.mark.parametrize("cut", [0, 1, 6])
def test_an_invalid_preface_gets_an_http_2_error(cut: int, rest: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        peer = H2Peer(site.arrive())
        if cut:
            await peer.send((b"PRI * " + rest)[:cut])
        await peer.send((b"PRI * " + rest)[cut:])
        assert [code for _, code, _ in peer.goaways] == [h2.PROTOCOL_ERROR]
        assert peer.transport.lost

    serving(scene)


@pytest.mark.parametrize(
    "said",
    [
        b"INVALID CONNECTION PREFACE\r\n\r\n",  # as h2spec sends
        b"GET /\r\n",
        b"\r\nhello\n",
        b"\x16\x03\x01\x02\x00",  # TLS
        b"\xff",
    ],
)
def test_a_non_http_connection_is_closed_without_a_response(said: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        for octet in said:
            transport.receive(bytes([octet]))
        await settle()
        assert transport.lost
        assert not transport.sent

    site = serving(scene)
    assert site.counted == ["not_http"]


@pytest.mark.parametrize("said", [b"GET /" + b"a" * 100_000, b"a" * 5_000 + b"\r\n\r\n"])
def test_an_endless_request_line_is_rejected_by_http_1(said: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.receive(said)
        await settle()
        assert bytes(transport.sent).startswith((b"HTTP/1.1 400 ", b"HTTP/1.1 431 "))

    serving(scene, limits=LARGE_BUDGET_LIMITS)


@pytest.mark.parametrize("agreed", ["http/1.1", None])
def test_the_http_2_preface_is_not_a_valid_http_1_request(agreed: str | None) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive(ssl_object=Negotiated(agreed), sslcontext=object())
        transport.secure = True
        transport.receive(h2.PREFACE if agreed else b"GET / HTTP/2.0\r\nhost: x\r\n\r\n")
        await asyncio.sleep(5)
        assert bytes(transport.sent).startswith(b"HTTP/1.1 505 ")
        assert transport.lost

    assert serving(scene).web_requests == []


class Negotiated:
    def __init__(self, protocol: str | None) -> None:
        self._protocol = protocol

    def selected_alpn_protocol(self) -> str | None:
        return self._protocol


@pytest.mark.parametrize(("agreed", "is_h2"), [("h2", True), ("http/1.1", False), (None, True)])
def test_alpn_takes_precedence_over_the_first_bytes(agreed: str | None, is_h2: bool) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive(ssl_object=Negotiated(agreed), sslcontext=object())
        transport.secure = True
        transport.receive(h2.PREFACE + h2.settings())
        await settle()
        assert bytes(transport.sent).startswith(b"HTTP/1.1 ") != is_h2

    serving(scene, web=page)


@pytest.mark.parametrize("said", [b"", b"P"])
def test_a_client_that_sends_nothing_times_out(said: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        if said:
            transport.receive(said)
        await asyncio.sleep(9)
        assert not transport.closing
        await asyncio.sleep(3)
        assert transport.lost

    site = serving(scene)
    assert site.counted == ["slow_writer"]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_request_that_arrives_while_the_event_loop_stalls_is_served(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_port, "FIRST_BYTES_TIMEOUT_S", 0.2)
    monkeypatch.setattr(client_port, "TIMEOUT_CHECK_INTERVAL_S", 0.02)

    class Stalling(asyncio.Protocol):
        """Blocks the loop in an I/O callback, after which uvloop runs its timers before it polls again."""

        def data_received(self, data: bytes) -> None:
            client.sendall(data)
            time.sleep(0.3)

    async def main() -> bytes:
        loop, server = asyncio.get_running_loop(), port()
        (number,) = await server.start([client_port.ListenerConfig("127.0.0.1", 0)])
        transport, _ = await loop.connect_accepted_socket(Stalling, busy)
        try:
            async with asyncio.timeout(60):
                await loop.sock_connect(client, ("127.0.0.1", number))
                while not len(server.connections):
                    await asyncio.sleep(0)
                trigger.sendall(REQUEST)
                return await loop.sock_recv(client, 100)
        finally:
            transport.close()
            await server.stop(0.0)

    trigger, busy = socket.socketpair()
    with trigger, busy, socket.socket() as client:
        client.setblocking(False)
        assert run(main()).startswith(b"HTTP/1.1 404 ")


def test_a_client_that_disconnects_before_sending_is_unregistered() -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.end()
        await settle()
        assert transport.lost
        assert len(site.port.connections) == 0

    serving(scene)


def test_connections_of_one_address_are_bounded() -> None:
    echo = Echo()

    async def scene(site: PortHarness) -> None:
        peers = [await site.connect(address="192.0.2.1") for _ in range(2)]
        answers = [await peer.call("/t.T/Waits", QUESTION) for peer in peers]
        refused = site.arrive("192.0.2.1")
        await settle()
        assert refused.lost
        assert site.counted == ["too_many_of_address"]
        await site.connect(address="192.0.2.2")
        echo.go.set()
        await settle()
        for peer, answer in zip(peers, answers, strict=True):
            peer.hear()
            assert answer.status == (Code.OK, "")
        again = await site.connect(address="192.0.2.1")
        assert (await again.call("/t.T/Unary", QUESTION)).status == (Code.OK, "")

    serving(scene, *echo.methods, connections=ConnectionLimits(max_connections_per_address=2))


def test_the_oldest_unused_connection_is_evicted_first() -> None:
    async def scene(site: PortHarness) -> None:
        useful = await site.connect()
        assert (await useful.call("/t.T/Unary", QUESTION)).status == (Code.OK, "")
        await asyncio.sleep(5)
        mute = site.arrive()
        silent = [await site.connect() for _ in range(2)]
        for gone in (mute, silent[0].transport, silent[1].transport):
            newcomer = await site.connect()
            assert (await newcomer.call("/t.T/Unary", QUESTION)).status == (Code.OK, "")
            await settle()
            assert gone.lost
        assert site.counted == ["made_room"] * 3
        assert [code for _, code, _ in silent_goaways(silent)] == [h2.NO_ERROR] * 2
        assert (await useful.call("/t.T/Unary", QUESTION)).status == (Code.OK, "")

    serving(scene, *Echo().methods, connections=ConnectionLimits(max_connections_per_address=4))


def silent_goaways(peers: list[H2Peer]) -> list[tuple[int, int, bytes]]:
    for peer in peers:
        peer.hear()
    return [one for peer in peers for one in peer.goaways]


def test_among_used_connections_the_longest_idle_is_evicted() -> None:
    async def scene(site: PortHarness) -> None:
        busy = await site.connect()
        await busy.call("/t.T/Waits", QUESTION)
        web, old = site.arrive(), await site.connect()
        await old.call("/t.T/Unary", QUESTION)
        await asyncio.sleep(5)
        web.receive(REQUEST)
        await asyncio.sleep(1)
        await site.connect()
        await settle()
        assert (busy.transport.closing, web.closing, old.transport.lost) == (False, False, True)
        await old.call("/t.T/Unary", QUESTION)
        newest = await site.connect()
        await newest.call("/t.T/Unary", QUESTION)
        await settle()
        assert not web.lost, "the silent one was before it"
        await site.connect()
        await settle()
        assert (busy.transport.closing, web.lost) == (False, True)
        assert replies(bytes(web.sent), "POST")[0].whole

    limits = ConnectionLimits(max_connections_per_address=3)
    serving(scene, *Echo().methods, web=page, connections=limits)


def test_the_total_number_of_connections_is_limited() -> None:
    async def scene(site: PortHarness) -> None:
        peers = [await site.connect(address=f"192.0.2.{number}") for number in range(3)]
        refused = site.arrive("192.0.2.9")
        await settle()
        assert refused.lost
        assert site.counted == ["too_many"]
        assert len(site.port.connections) == 3
        peers[1].transport.reset()
        await settle()
        assert not site.arrive("192.0.2.9").lost

    serving(scene, connections=ConnectionLimits(max_connections=3, max_connections_per_address=2))


def test_clients_of_unix_sockets_count_as_one_address() -> None:
    async def scene(site: PortHarness) -> None:
        first = site.arrive(peername="")
        second = site.arrive(peername="")
        await settle()
        assert (first.lost, second.lost) == (True, False)

    serving(scene, connections=ConnectionLimits(max_connections_per_address=1))


@pytest.mark.parametrize(
    ("address", "known"), [("198.51.100.7", "198.51.100.7"), ("::ffff:198.51.100.7", "198.51.100.7"), ("::1", "::1")]
)
def test_handlers_get_the_client_address_with_every_protocol(address: str, known: str) -> None:
    async def scene(site: PortHarness) -> None:
        site.arrive(address).receive(REQUEST)
        peer = await site.connect(address=address)
        request_headers = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"x")]
        await peer.send(h2.headers(peer.begin(), request_headers, end_stream=True))
        await peer.call("/t.T/Unary", QUESTION)

    site = serving(scene, *Echo().methods, web=page)
    assert [one.client_address for one in site.web_requests] == [known, known]
    assert site.calls.clients == {known}


@pytest.mark.parametrize("opening", [b"", h2.PREFACE + h2.settings(), b"GET / HTTP/1.1\r\n"])
def test_a_connection_without_a_request_leaves_no_garbage_cycle(opening: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        transport = site.arrive()
        transport.receive(opening)
        await settle()
        served = weakref.ref(transport.protocol)
        transport.abort()
        await settle()
        transport.protocol = None
        assert served() is None

    gc.disable()
    try:
        serving(scene)
    finally:
        gc.enable()
