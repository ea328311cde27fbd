"""Over gRPC, small watch responses join the connection's next write without waking a task."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from dqlite_py.etcd.watch.stream import SEND_BATCH_BYTES, OutboxLimit, WatchOutbox
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from dqlite_py.lib.loop.promise import Promise
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import LIMITS, WIDE_WINDOWS, CallResponse, H2Peer, PortHarness, serving

Scene = Callable[[H2Peer, CallResponse, WatchOutbox, Promise[bytes]], Awaitable[None]]
OUTBOX_BYTES = 50_000


def watching(scene: Scene, settings: bytes = WIDE_WINDOWS) -> None:
    """Run ``scene`` with a client that has a watch and a pending put on one connection."""
    outbox = WatchOutbox(OutboxLimit(OUTBOX_BYTES))
    put: Promise[bytes] = Promise()

    async def watch(_requests: Any, send: Any, _call: CallContext) -> None:
        await outbox.send_loop(send, lambda: None)

    async def connected(site: PortHarness) -> None:
        peer = await site.connect(settings)
        events = await peer.call("/t.T/Watch", end=False)
        await peer.call("/t.T/Put", h2.message(b""))
        await scene(peer, events, outbox, put)

    put_method = GrpcMethod("/t.T/Put", MethodKind.UNARY, bytes, lambda *_: put)
    serving(connected, GrpcMethod("/t.T/Watch", MethodKind.BIDI, bytes, watch), put_method)


def test_events_leave_in_the_write_of_a_response() -> None:
    async def scene(peer: H2Peer, events: CallResponse, outbox: WatchOutbox, put: Promise[bytes]) -> None:
        with patch.object(peer.transport, "write", wraps=peer.transport.write) as write:
            assert outbox.try_put([b"first"])
            assert outbox.try_put([b"second"])
            put.set_result(b"done")
            assert put.flush_callbacks is not None
            put.flush_callbacks()
            peer.hear()
            assert events.messages == [(0, b"first"), (0, b"second")]
            assert peer.answers[3].status == (Code.OK, "")
            await peer.send()
        assert (write.call_count, outbox.queued_bytes) == (1, 0)

    watching(scene)


def test_a_failed_stream_sends_no_queued_event() -> None:
    async def scene(peer: H2Peer, events: CallResponse, outbox: WatchOutbox, _put: Promise[bytes]) -> None:
        assert outbox.try_put([b"late"])
        outbox.fail(GrpcError(Code.UNAVAILABLE, "stopped"))
        await peer.send()
        assert (events.messages, events.status) == ([], (Code.UNAVAILABLE, "stopped"))

    watching(scene)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_a_slow_client_gets_every_event_in_order_from_bounded_queues(seed: int) -> None:
    async def scene(peer: H2Peer, events: CallResponse, outbox: WatchOutbox, _put: Promise[bytes]) -> None:
        random, accepted = Random(seed), []
        for number in range(300):
            event = (b"%d" % number).ljust(random.choice((10, 3_000, 3_000, SEND_BATCH_BYTES + 1)))
            if outbox.try_put([event]):
                accepted.append((0, event))
            if random.random() < 0.5:
                await asyncio.sleep(0)
            if random.random() < 0.1:
                await peer.send(h2.window_update(0, 30_000), h2.window_update(1, 30_000))
            assert peer.transport.protocol.connection.streams[1].queued_bytes < (
                LIMITS.stream_queue_bytes + 2 * SEND_BATCH_BYTES + 1_000
            )
        await peer.send(h2.window_update(0, 2**30), h2.window_update(1, 2**30))
        assert 50 < len(accepted) < 300
        assert events.messages == accepted

    watching(scene, h2.settings())
