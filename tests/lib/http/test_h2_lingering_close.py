"""Lingering close: the peer receives the server's last frames even while it is still sending."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from dqlite_py.lib.http.client_port import ListenerConfig
from dqlite_py.lib.http.h2_protocol import LINGER_S, MAX_LINGER_BYTES
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import Echo, H2Peer, PortHarness, serving
from tests.lib.http.minimal_port import port

WRONG = h2.data(1, b"on no stream")


async def broken(site: PortHarness) -> H2Peer:
    """Return a peer that has violated the protocol and stays connected."""
    peer = await site.connect()
    peer.transport.stays = True
    await peer.send(WRONG)
    assert [code for _, code, _ in peer.goaways] == [h2.PROTOCOL_ERROR]
    return peer


def test_the_server_lingers_after_goaway() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await broken(site)
        assert peer.transport.ended
        assert not peer.transport.closing
        for _ in range(10):
            await peer.send(h2.headers(1), WRONG)
        assert len(peer.goaways) == 1
        peer.transport.end()
        await settle()
        assert peer.transport.lost

    serving(scene)


def test_a_peer_that_has_already_disconnected_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(errno.ENOTCONN, "not connected")

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        monkeypatch.setattr(peer.transport, "write_eof", refuse)
        await peer.send(WRONG)
        assert peer.transport.aborted

    serving(scene)


def test_lingering_times_out() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await broken(site)
        await asyncio.sleep(LINGER_S - 0.1)
        assert not peer.transport.closing
        await asyncio.sleep(0.2)
        assert peer.transport.lost

    serving(scene)


def test_lingering_ends_after_too_much_input() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await broken(site)
        for _ in range(MAX_LINGER_BYTES // 65_536):
            await peer.send(bytes(65_536))
            assert not peer.transport.closing
        await peer.send(b"x")
        assert peer.transport.aborted

    serving(scene)


def test_shutdown_lingers_for_requests_that_cross_the_final_goaway() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        peer.transport.stays = True
        assert (await peer.call("/t.T/Unary", h2.message(b"?"))).status == (0, "")
        for connection in site.port.connections.open_connections():
            connection.close_gracefully()
        await settle()
        await peer.ponged()
        await settle()
        peer.hear()
        assert [last for last, _, _ in peer.goaways] == [2**31 - 1, 1]
        assert peer.transport.ended
        await peer.send(h2.headers(3, h2.request_fields(b"/t.T/Unary")))
        assert not peer.transport.closing
        peer.transport.end()
        await settle()
        assert peer.transport.lost

    serving(scene, *Echo().methods)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_goaway_arrives_although_the_peer_is_still_sending(run: Callable[[Coroutine[Any, Any, None]], None]) -> None:
    """Uses a real socket: without lingering, the kernel would respond to the input with a reset."""

    async def scene() -> None:
        server = port()
        (number,) = await server.start([ListenerConfig("127.0.0.1", 0)])
        loop = asyncio.get_running_loop()
        with socket.socket() as client:
            client.setblocking(False)
            await loop.sock_connect(client, ("127.0.0.1", number))
            await loop.sock_sendall(client, h2.PREFACE + h2.settings() + WRONG)
            heard = b""
            while not h2.parse(heard)[0] or h2.parse(heard)[0][-1].kind != h2.GOAWAY:
                await loop.sock_sendall(client, h2.ping())
                await loop.sock_sendall(client, bytes(10_000))
                async with asyncio.timeout(10):
                    data = await loop.sock_recv(client, 65_536)
                assert data
                heard += data
            assert await loop.sock_recv(client, 1) == b""
        await server.stop(0.0)

    run(scene())
