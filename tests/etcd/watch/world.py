"""A watch hub over a fake store on virtual time, with its clients."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from tests.kit.fakes.watching import FakeStore, SlowReplica, WatchClient
from tests.kit.simulation.loop import run_virtual

QUIET_S = 5.0  # virtual; long enough for all pending work
EVERYTHING = (b"\x00", b"\x00")


class WatchHarness:
    """A hub over a fake store, and its clients."""

    def __init__(self, group: asyncio.TaskGroup, limits: WatchLimits) -> None:
        self.store = FakeStore()
        self.replica = SlowReplica()
        self.group = group
        self.hub = WatchHub(self.replica, self.store, self.store, limits, random.Random(1))
        self.store.listeners.append(self.hub.on_revision)
        self.running = group.create_task(self.hub.run())
        self.streams: list[asyncio.Task[None]] = []

    def client(self, **settings: Any) -> WatchClient:
        client = WatchClient(self.hub, **settings)
        self.streams.append(self.group.create_task(client.run()))
        return client

    async def quiet(self) -> None:
        await asyncio.sleep(QUIET_S)


def watching(scenario: Callable[[WatchHarness], Awaitable[None]], limits: WatchLimits | None = None) -> None:
    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            world = WatchHarness(group, limits or WatchLimits())
            await scenario(world)
            for task in [world.running, *world.streams]:
                task.cancel()

    run_virtual(main)
