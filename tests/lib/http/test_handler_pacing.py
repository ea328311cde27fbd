"""Pacing: when many streams open or close at once, a few handlers run per event loop iteration."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from functools import partial

from dqlite_py.lib.http.grpc.service import CallContext, GrpcMethod, MethodKind, SendResponse
from dqlite_py.lib.http.scheduler import MAX_HANDLERS_PER_ITERATION, HandlerPacer
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import H2Peer, PortHarness, serving

CROWD = 20 * MAX_HANDLERS_PER_ITERATION


def test_many_handlers_are_paced_and_other_clients_run_in_between() -> None:
    done: list[tuple[str, int]] = []

    def work(name: str, number: int) -> None:
        assert number < MAX_HANDLERS_PER_ITERATION or CURRENT_CLIENT.get() == name
        done.append((name, number))

    async def main() -> None:
        portions = HandlerPacer()
        for number in range(CROWD):
            portions.submit("crowd", partial(work, "crowd", number))
        assert len(done) == MAX_HANDLERS_PER_ITERATION
        portions.submit("other", partial(work, "other", MAX_HANDLERS_PER_ITERATION))
        await asyncio.sleep(0)
        assert len(done) == 2 * MAX_HANDLERS_PER_ITERATION
        assert ("other", MAX_HANDLERS_PER_ITERATION) in done
        while len(done) <= CROWD:
            before = len(done)
            await asyncio.sleep(0)
            assert before < len(done) <= before + MAX_HANDLERS_PER_ITERATION
        await asyncio.sleep(0)
        portions.submit("late", partial(work, "late", 0))
        assert done[-1] == ("late", 0), "nobody waited, and yet it was not served at once"

    asyncio.run(main())
    assert [number for name, number in done if name == "crowd"] == list(range(CROWD))


class Listeners:
    """Handlers that wait forever, each holding an object whose release the test can observe."""

    def __init__(self) -> None:
        self.begun = 0
        self.open = 0
        self.held: weakref.WeakSet[Listeners.Held] = weakref.WeakSet()
        self.method = GrpcMethod("/t.T/Listen", MethodKind.BIDI, bytes, self._listen)

    class Held:
        """The object that a handler holds."""

    async def _listen(self, requests: AsyncIterator[bytes], _send: SendResponse, _call: CallContext) -> None:
        held = self.Held()
        self.held.add(held)
        self.begun += 1
        self.open += 1
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.sleep(1e9))
                async for _ in requests:
                    pass
        finally:
            self.open -= 1


def crowd() -> bytes:
    fields = h2.block(h2.request_fields(b"/t.T/Listen"))
    return b"".join(h2.headers(number, fields) for number in range(1, 2 * CROWD, 2))


async def until(peer: H2Peer, listeners: Listeners, count: int) -> None:
    for _ in range(10 * CROWD):
        if listeners.open == count:
            return
        await asyncio.sleep(0)
    raise AssertionError(f"{listeners.open} of {count} after {peer.transport.sent!r}")


def test_streams_are_freed_with_their_connection() -> None:
    """Reference counting must suffice, because a garbage collection would be slow at that point."""
    listeners = Listeners()

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        peer.transport.receive(crowd())
        await until(peer, listeners, CROWD)
        assert len(listeners.held) == CROWD
        peer.transport.reset()
        assert listeners.open == CROWD, "all ended in one turn of the loop"
        await until(peer, listeners, 0)
        await asyncio.sleep(1)
        assert len(listeners.held) == 0

    gc.disable()
    try:
        serving(scene, listeners.method)
    finally:
        gc.enable()


def test_handlers_of_streams_that_ended_meanwhile_never_start() -> None:
    listeners = Listeners()

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        peer.transport.receive(crowd())
        peer.transport.reset()
        await asyncio.sleep(1)
        assert listeners.open == 0
        assert listeners.begun < CROWD

    serving(scene, listeners.method)
