"""TLS on the client port: a connection is counted before it costs a handshake."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from dqlite_py.lib.http.client_port import FIRST_BYTES_TIMEOUT_S, ClientPort, ListenerConfig
from dqlite_py.lib.http.connections import ConnectionLimits, certificate_common_name
from dqlite_py.lib.http.handshake_queue import MAX_HANDSHAKES_PER_ITERATION
from harness.pki import Authority, trusting_context
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.minimal_port import port

TIMEOUT_S = 20.0
HELLO_START = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
REQUEST = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Scene = Callable[["Secure"], Awaitable[None]]


class Secure:
    """A TLS client port and its test clients."""

    def __init__(self, server: ClientPort, number: int, trusted: Path, counted: list[str]) -> None:
        self.server = server
        self.number = number
        self.trusted = trusted
        self.counted = counted
        self._writers: list[asyncio.StreamWriter] = []

    async def connect(self, *alpn: str) -> Streams:
        context = trusting_context(self.trusted)
        if alpn:
            context.set_alpn_protocols(list(alpn))
        return self._kept(await asyncio.open_connection("127.0.0.1", self.number, ssl=context))

    async def silent(self, said: bytes = b"") -> Streams:
        """Connect without TLS."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.number)
        writer.write(said)
        return self._kept((reader, writer))

    async def until(self, count: int) -> None:
        """Wait until the port has registered this many connections."""
        while len(self.server.connections) != count:
            await asyncio.sleep(0)

    def hang_up(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    def _kept(self, streams: Streams) -> Streams:
        self._writers.append(streams[1])
        return streams


@asynccontextmanager
async def secure(folder: Path, limits: ConnectionLimits) -> AsyncIterator[Secure]:
    authority = Authority(folder)
    pair = authority.issue("server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.certificate, pair.key)
    context.set_alpn_protocols(["h2", "http/1.1"])
    counted: list[str] = []
    server = port(limits, counted.append)
    (number,) = await server.start([ListenerConfig("127.0.0.1", 0, tls=context)])
    clients = Secure(server, number, authority.path, counted)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield clients
    finally:
        clients.hang_up()
        await server.stop(0.0)


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def play(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[..., None]:
    run: Callable[[Coroutine[Any, Any, None]], None] = request.param

    def played(scene: Scene, limits: ConnectionLimits | None = None) -> None:
        async def main() -> None:
            async with secure(tmp_path, limits or ConnectionLimits()) as clients:
                await scene(clients)

        run(main())

    return played


async def answer_to_http_1(streams: Streams) -> bytes:
    reader, writer = streams
    writer.write(REQUEST)
    return await reader.readline()


def test_both_protocols_are_served_after_a_handshake(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        for alpn in ((), ("http/1.1",)):
            line = await answer_to_http_1(await clients.connect(*alpn))
            assert line.startswith(b"HTTP/1.1 404 ")
        reader, writer = await clients.connect("h2")
        writer.write(h2.PREFACE + h2.settings())
        head = await reader.readexactly(9)
        assert head[3] == h2.SETTINGS

    play(scene)


def test_silent_connections_count_before_their_handshake(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        readers = [(await clients.silent(said))[0] for said in (b"", HELLO_START)]
        await clients.until(2)
        for gone in readers:
            assert (await answer_to_http_1(await clients.connect())).startswith(b"HTTP/1.1 404 ")
            with suppress(ConnectionError):
                assert await gone.read() == b""
        assert clients.counted == ["made_room"] * 2

    play(scene, ConnectionLimits(max_connections_per_address=2))


def test_a_disconnect_during_the_handshake_frees_the_slot(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        await clients.silent(HELLO_START)
        await clients.until(1)
        clients.hang_up()
        await clients.until(0)
        assert (await answer_to_http_1(await clients.connect())).startswith(b"HTTP/1.1 404 ")
        await clients.silent(b"GET / HTTP/1.1\r\n\r\n" * 20)  # no TLS at all
        await clients.until(0)

    play(scene, ConnectionLimits(max_connections_per_address=1))


def test_a_handshake_times_out(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        reader, _ = await clients.silent(HELLO_START)
        await clients.until(1)
        now_s = asyncio.get_running_loop().time()
        (arriving,) = clients.server.connections.open_connections()
        arriving.check_timeouts(now_s + FIRST_BYTES_TIMEOUT_S - 1.0)
        assert not clients.counted
        arriving.check_timeouts(now_s + FIRST_BYTES_TIMEOUT_S + 1.0)
        assert clients.counted == ["slow_writer"]
        with pytest.raises(ConnectionError):
            if not await reader.read():
                raise ConnectionResetError
        await clients.until(0)

    play(scene)


def test_a_stop_does_not_wait_for_handshakes(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        await clients.silent(HELLO_START)
        await clients.until(1)
        await clients.server.stop(10 * TIMEOUT_S)
        assert len(clients.server.connections) == 0
        assert len(clients.server.owner) == 0

    play(scene)


def subject(*names: tuple[str, str]) -> dict[str, object]:
    return {"subject": tuple((pair,) for pair in names)}


def test_the_last_of_several_common_names_is_used_as_in_etcd() -> None:
    certificate = subject(("commonName", "a"), ("organizationName", "o"), ("commonName", "b"))
    assert certificate_common_name(certificate) == "b"


def test_the_common_name_is_none_without_a_certificate_or_name() -> None:
    assert certificate_common_name(None) is None
    assert certificate_common_name({}) is None
    assert certificate_common_name(subject(("organizationName", "o"))) == ""


def hello(context: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="127.0.0.1").do_handshake()
    return outgoing.read()


def test_a_burst_of_handshakes_delays_neither_the_event_loop_nor_another_address(play: Callable[..., None]) -> None:
    async def scene(clients: Secure) -> None:
        context, address = trusting_context(clients.trusted), ("127.0.0.1", clients.number)
        with ExitStack() as stack:
            hosts = ["127.0.0.1"] * 60 + ["127.0.0.2"]
            sockets = [stack.enter_context(socket.create_connection(address, TIMEOUT_S, (host, 0))) for host in hosts]
            await clients.until(len(sockets))
            for one in sockets:
                one.sendall(hello(context))
            answered: list[socket.socket] = []
            while len(answered) < len(sockets):
                await asyncio.sleep(0)
                readable = select.select(sockets, [], [], 0)[0]
                assert len(readable) - len(answered) <= 2 * MAX_HANDSHAKES_PER_ITERATION
                assert sockets[-1] in readable or len(readable) < 20
                answered = readable

    play(scene)


def test_the_wait_for_other_handshakes_does_not_count_against_a_client(
    play: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(clients: Secure) -> None:
        is_queued, may_start = asyncio.Event(), asyncio.Event()

        async def wait(address: str) -> None:
            is_queued.set()
            await may_start.wait()

        monkeypatch.setattr(clients.server.handshakes, "wait", wait)
        connecting = asyncio.create_task(clients.connect())
        await is_queued.wait()
        (arriving,) = clients.server.connections.open_connections()
        arriving.check_timeouts(asyncio.get_running_loop().time() + 2 * FIRST_BYTES_TIMEOUT_S)
        may_start.set()
        assert (await answer_to_http_1(await connecting)).startswith(b"HTTP/1.1 404 ")

    play(scene)
