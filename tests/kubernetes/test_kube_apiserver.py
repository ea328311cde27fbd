"""kube-apiserver's use of its store, replayed on three members whose leader is killed.

``KUBE_SECONDS=600 KUBE_SEED=7`` makes it longer or another run.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, field

import pytest

from harness.processes import Cluster, ServerProcess
from harness.products import Options, under_test
from tests.kit.clients.apiserver_cache import WatchCache
from tests.kit.clients.apiserver_load import Compactor, Controller, Reader, assert_acknowledged, latest_acknowledged
from tests.kit.clients.apiserver_store import FailoverConnection, ResourceStore
from tests.kit.clients.workload import assert_same_hash

pytestmark = pytest.mark.process

SECONDS = float(os.environ.get("KUBE_SECONDS", "9"))
SEED = os.environ.get("KUBE_SEED", "1")
CONNECTIONS = 20
STREAMS_PER_CONNECTION = 5
CONTROLLERS = 10
COMPACT_S = 2.0
ABSENT_S = 5.0  # longer than the retained history, so the cache must list again
DOWN_S = 2.0
LIVELY_S = 20.0  # between kills
FRESH_AT_END_S = 20.0
NOTIFY = "--experimental-watch-progress-notify-interval=1s"


@dataclass
class ApiServer:
    """A simulated kube-apiserver, with ``CONNECTIONS`` cache connections and a few for writers."""

    cluster: Cluster
    caches: list[WatchCache] = field(default_factory=list)
    connections: list[FailoverConnection] = field(default_factory=list)

    def connect(self, number: int) -> FailoverConnection:
        connection = FailoverConnection(self.cluster.endpoints, number)
        self.connections.append(connection)
        return connection

    async def run(self) -> None:
        for number in range(CONNECTIONS):
            connection = self.connect(number)
            prefix = b"/registry/resource%02d/" % number
            self.caches += [
                WatchCache(
                    ResourceStore(connection),
                    prefix,
                    watches_compaction=stream == 0,
                    absent_s=ABSENT_S if stream == 4 and number % 4 == 0 else 0.0,
                )
                for stream in range(STREAMS_PER_CONNECTION)
            ]
        stores = [ResourceStore(self.connect(number)) for number in range(CONTROLLERS)]
        firsts = self.caches[::STREAMS_PER_CONNECTION]
        self.controllers = [
            Controller(firsts, [store] * len(firsts), f"{SEED}/controller/{number}")
            for number, store in enumerate(stores)
        ]
        self.compactors = [
            Compactor(ResourceStore(self.connect(number)), COMPACT_S, f"{SEED}/compactor/{number}")
            for number in range(2)
        ]
        present = [cache for cache in self.caches if not cache.absent_s]
        self.reader = Reader(present, f"{SEED}/reader")
        try:
            await self._work()
        finally:
            for connection in self.connections:
                await connection.close()

    async def _work(self) -> None:
        async with asyncio.TaskGroup() as watching:
            watches = [watching.create_task(cache.run()) for cache in self.caches]
            async with asyncio.TaskGroup() as working:
                writers = [*self.controllers, *self.compactors, self.reader]
                work = [working.create_task(one.run()) for one in writers]
                await self._kill_leaders()
                for task in work:
                    task.cancel()
            await self._settle()
            for task in watches:
                task.cancel()

    async def _kill_leaders(self) -> None:
        loop = asyncio.get_running_loop()
        end_s = loop.time() + SECONDS
        await asyncio.sleep(min(SECONDS, LIVELY_S) / 3)
        while loop.time() < end_s:
            victim: ServerProcess = await asyncio.to_thread(self.cluster.wait_leader)
            victim.kill()
            await asyncio.sleep(DOWN_S)
            await asyncio.to_thread(victim.restart)
            await asyncio.sleep(min(max(0.0, end_s - loop.time()), LIVELY_S))

    async def _settle(self) -> None:
        """Wait until every cache has caught up, and check that it equals the store."""
        for cache in self.caches:
            assert await cache.check(FRESH_AT_END_S)
        acknowledged = latest_acknowledged(self.controllers)
        assert acknowledged
        for cache in self.caches:
            assert_acknowledged(cache, acknowledged)


def test_caches_equal_the_store_across_leader_kills() -> None:
    with Cluster(under_test(), options=Options(extra=(NOTIFY,))) as cluster:
        cluster.start()
        api = ApiServer(cluster)
        asyncio.run(api.run())
        won = [version for compactor in api.compactors for version in compactor.won]
        assert len(set(won)) == len(won), "two compactors won one turn"
        assert max(compactor.compacted for compactor in api.compactors) > 0
        assert all(controller.done for controller in api.controllers)
        assert sum(controller.conflicts for controller in api.controllers) > 0
        present = [cache for cache in api.caches if not cache.absent_s]
        assert sum(cache.streams for cache in present) > len(present)  # some had to resume
        assert all(cache.lists == 1 for cache in present)  # without listing again
        assert any(cache.lists > 1 for cache in api.caches if cache.absent_s)
        assert sum(cache.notified for cache in api.caches) > 0
        assert sum(cache.promised for cache in api.caches) > 0
        assert any(cache.compactions for cache in api.caches)
        assert api.reader.checked > 0
        assert_same_hash(cluster)
