"""kube-apiserver's use of its store, replayed on three members whose leader is killed.

``KUBE_SECONDS=600 KUBE_SEED=7`` makes it longer or another run.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass, field

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, eventually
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
TIMEOUT_S = 120.0
POLL_S = 0.1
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
        self.present = [cache for cache in self.caches if not cache.absent_s]
        self.compactors = [
            Compactor(ResourceStore(self.connect(number)), self.present, COMPACT_S, f"{SEED}/compactor/{number}")
            for number in range(2)
        ]
        self.reader = Reader(self.present, f"{SEED}/reader")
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
                for cache in self.caches:  # the first kill must find open streams
                    await asyncio.wait_for(cache.wait_for_revision(1), TIMEOUT_S)
                await self._kill_leaders()
                await self._await_coverage()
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

    async def _await_coverage(self) -> None:
        """Let the load continue until everything that the test is about has happened."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + TIMEOUT_S
        while missing := [name for name, has_happened in self._coverage().items() if not has_happened]:
            assert loop.time() < end_s, missing
            await asyncio.sleep(POLL_S)

    def _coverage(self) -> dict[str, bool]:
        return {
            "a compaction": any(compactor.compacted for compactor in self.compactors),
            "a write of each controller": all(controller.done for controller in self.controllers),
            "a conflict": any(controller.conflicts for controller in self.controllers),
            "a resumed watch": any(cache.streams > 1 for cache in self.present),
            "a second list": any(cache.lists > 1 for cache in self.caches if cache.absent_s),
            "a periodic progress notification": any(cache.notified for cache in self.caches),
            "a requested progress notification": any(cache.promised for cache in self.caches),
            "an event of the compaction key": any(cache.compactions for cache in self.caches),
            "a consistent list": self.reader.checked > 0,
        }

    async def _settle(self) -> None:
        """Wait until every cache has caught up, and check that it equals the store."""
        for cache in self.caches:
            cache.absent_s = 0.0
        for cache in self.caches:
            assert await cache.check(TIMEOUT_S)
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
        assert all(cache.lists == 1 for cache in api.present)  # they resumed without listing again
        client = cluster.wait_leader().client
        eventually(lambda: not client.call(rpc.LeaseLeasesRequest()).leases, "no expiry can change the hash")
        assert_same_hash(cluster)
