"""Unused streams cost little once a connection has many of them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dqlite_py.lib.http.grpc.call import MAX_EAGERLY_STARTED_STREAMS
from dqlite_py.lib.http.grpc.service import CallContext, GrpcMethod, MethodKind, SendResponse
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import CallResponse, H2Peer, PortHarness, serving

PATH = "/t.T/Listen"
GRACE_S = 50.0  # far longer than needed if the server sees that nothing is pending


class Listener:
    """An echo handler that counts how often it was started."""

    def __init__(self, *, client_first: bool) -> None:
        self.started = 0
        self.method = GrpcMethod(PATH, MethodKind.BIDI, bytes, self._listen, waits_for_first_request=client_first)

    async def _listen(self, requests: AsyncIterator[bytes], send: SendResponse, _call: CallContext) -> None:
        self.started += 1
        async for request in requests:
            await send(request)


async def crowd(peer: H2Peer, listener: Listener, started: int) -> None:
    """Open enough streams that the handler of the next one starts lazily."""
    for _ in range(MAX_EAGERLY_STARTED_STREAMS):
        await peer.call(PATH, end=False)
    for _ in range(started):
        await settle()
    assert listener.started == started


async def idle(peer: H2Peer) -> CallResponse:
    answer = await peer.call(PATH, end=False)
    await settle()
    return answer


@pytest.mark.parametrize("client_first", [False, True])
def test_a_lazy_stream_starts_with_its_first_message(client_first: bool) -> None:
    listener = Listener(client_first=client_first)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await crowd(peer, listener, MAX_EAGERLY_STARTED_STREAMS)
        answer = await idle(peer)
        assert listener.started == MAX_EAGERLY_STARTED_STREAMS + (not client_first)
        await peer.send(h2.data(peer.number(answer), h2.message(b"hello")))
        await settle()
        peer.hear()
        assert listener.started == MAX_EAGERLY_STARTED_STREAMS + 1
        assert answer.messages == [(0, b"hello")]

    serving(scene, listener.method)


def test_a_lazy_stream_that_ends_without_a_message_succeeds() -> None:
    listener = Listener(client_first=True)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await crowd(peer, listener, MAX_EAGERLY_STARTED_STREAMS)
        answer = await idle(peer)
        await peer.send(h2.data(peer.number(answer), end_stream=True))
        await settle()
        peer.hear()
        assert answer.status == (0, "")

    serving(scene, listener.method)


def test_shutdown_does_not_wait_for_unused_streams() -> None:
    listener = Listener(client_first=True)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        await crowd(peer, listener, MAX_EAGERLY_STARTED_STREAMS)
        answer = await idle(peer)
        for number, other in list(peer.answers.items()):
            if other is not answer and number:
                await peer.send(h2.data(number, end_stream=True))
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        stopping = asyncio.ensure_future(site.port.stop(GRACE_S))
        await settle()
        await peer.ponged()
        await stopping
        peer.hear()
        assert answer.status == (14, "server stopped")
        assert loop.time() - began_s < GRACE_S

    serving(scene, listener.method)
