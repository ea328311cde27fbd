"""The deferred acknowledgement of the PING with which grpc-go sizes its receive window."""

from __future__ import annotations

import asyncio

from dqlite_py.lib.http.grpc.service import Code
from dqlite_py.lib.http.h2.connection import BDP_SAMPLE_BYTES
from dqlite_py.lib.http.h2_protocol import DEFERRED_PING_S
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import Echo, H2Peer, PortHarness, serving

BDP = bytes.fromhex("02041010090e0707")  # as kube-apiserver sends it
KEEPALIVE = bytes(8)
UNARY = "/t.T/Unary"


def acknowledged(peer: H2Peer) -> list[bytes]:
    peer.hear()
    return [frame.payload for frame in peer.of_kind(h2.PING) if frame.flags]


async def call_and_ping(peer: H2Peer) -> None:
    """Make a call, and react to its response as grpc-go does."""
    await peer.call(UNARY, h2.message(b"0123456789"))
    await peer.send(h2.window_update(0, 15), h2.ping(BDP))


def test_each_ping_is_acknowledged_once_after_the_delay() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for count in range(5):
            await call_and_ping(peer)
            await asyncio.sleep(0.9 * DEFERRED_PING_S)
            assert (await peer.call(UNARY, h2.message(b"?"))).status == (Code.OK, "")
            assert acknowledged(peer) == [BDP] * count
            await asyncio.sleep(0.2 * DEFERRED_PING_S)
            assert acknowledged(peer) == [BDP] * (count + 1)

    serving(scene, *Echo().methods)


def test_a_keepalive_ping_is_acknowledged_at_once_and_in_order() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await call_and_ping(peer)
        await peer.send(h2.ping(KEEPALIVE))
        assert acknowledged(peer) == [BDP, KEEPALIVE]
        await asyncio.sleep(2 * DEFERRED_PING_S)
        assert acknowledged(peer) == [BDP, KEEPALIVE]

    serving(scene, *Echo().methods)


def test_a_full_sample_ends_the_delay_and_doubles_the_next_one() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for count, factor in enumerate((1, 2, 4, 8, 8)):
            await call_and_ping(peer)
            await peer.send(h2.window_update(0, factor * BDP_SAMPLE_BYTES - 1))
            assert acknowledged(peer) == [BDP] * count
            await peer.send(h2.window_update(0, 1))
            assert acknowledged(peer) == [BDP] * (count + 1)

    serving(scene, *Echo().methods)


def test_a_response_that_waits_for_the_window_ends_the_delay() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect(h2.settings((h2.INITIAL_WINDOW_SIZE, 20)))
        await call_and_ping(peer)
        await peer.call(UNARY, h2.message(bytes(100)))
        assert acknowledged(peer) == []
        await peer.send(h2.window_update(0, 20))
        assert acknowledged(peer) == [BDP]
        await peer.send(h2.ping(BDP))
        assert acknowledged(peer) == [BDP, BDP]

    serving(scene, *Echo().methods)


def test_deferred_pings_count_against_the_ping_policy() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await peer.send(*[h2.ping(BDP)] * 10)
        assert [reason for _, _, reason in peer.goaways] == [b"too_many_pings"]
        await asyncio.sleep(2 * DEFERRED_PING_S)
        peer.hear()
        assert peer.frames[-1].kind == h2.GOAWAY

    serving(scene, *Echo().methods)
