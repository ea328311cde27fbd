"""A thousand watchers whose clients do not read, and fifty clients that write.

``STALL_PUTS=5000`` makes the run longer; memory use must not grow with it.
"""

from __future__ import annotations

import asyncio
import os
import re
import urllib.request
from dataclasses import dataclass, field

import grpc.aio
import pytest

from bench.measure import rss_mb
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS, prefix_end
from harness.processes import Cluster, ServerProcess
from harness.products import under_test
from tests.kit.clients.stalled_watchers import StalledWatchers, revisions_of

pytestmark = pytest.mark.process

PUTS = int(os.environ.get("STALL_PUTS", "100"))  # per writer
WATCHERS = 1000
CONNECTIONS = 50
WRITERS = 50
CHANNELS = 5
VALUE_BYTES = 4096
HISTORY = 400  # revisions before the watchers start; half of them replay these
PREFIX = b"stalled/"
EVERYTHING = {"key": PREFIX, "range_end": prefix_end(PREFIX)}
# Allows for the queues of all streams (64 MiB, plus copies in transit), the process and its
# database. The growth is usually 122 MB, and 197 MB if a connection's requests arrive one by one,
# so that each stream fills its window. Without limits it would be gigabytes.
MAX_GROWTH_MB = 240.0
READERS_AGAIN = 4  # clients that resume reading at the end


@dataclass
class Load:
    """The writers and one healthy watcher, with their results and the server's memory use."""

    server: ServerProcess
    acknowledged: list[int] = field(default_factory=list)
    seen: list[int] = field(default_factory=list)
    rss_mb: list[float] = field(default_factory=list)

    async def run(self, stalled: list[StalledWatchers]) -> None:
        address = self.server.address.client
        channels = [grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS) for _ in range(CHANNELS)]
        watching = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        begun = asyncio.Event()
        try:
            async with asyncio.TaskGroup() as group:
                watch = group.create_task(self._watch(watching, begun))
                await begun.wait()
                looking = group.create_task(self._look(stalled))
                async with asyncio.TaskGroup() as work:
                    for number in range(WRITERS):
                        work.create_task(self._write(channels[number % CHANNELS], number))
                looking.cancel()
                async with asyncio.timeout(60.0):
                    while max(self.seen) < max(self.acknowledged):
                        await asyncio.sleep(0.05)
                watch.cancel()
        finally:
            for channel in [*channels, watching]:
                await channel.close()

    async def _write(self, channel: grpc.aio.Channel, number: int) -> None:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc.PutRequest.SerializeToString,
            response_deserializer=rpc.PutResponse.FromString,
        )
        for count in range(PUTS):
            key = PREFIX + b"%d/%d" % (number, count % 100)
            answer = await put(rpc.PutRequest(key=key, value=os.urandom(VALUE_BYTES)), timeout=60)
            self.acknowledged.append(answer.header.revision)

    async def _watch(self, channel: grpc.aio.Channel, begun: asyncio.Event) -> None:
        stub = channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=rpc.WatchRequest.SerializeToString,
            response_deserializer=rpc.WatchResponse.FromString,
        )
        call = stub()
        await call.write(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**EVERYTHING)))
        while (response := await call.read()) is not grpc.aio.EOF:
            assert not response.canceled
            if response.created:
                begun.set()
            self.seen += revisions_of([response])

    async def _look(self, stalled: list[StalledWatchers]) -> None:
        """Sample memory. Half of the clients drain their socket but never open a window."""
        while True:
            for connection in stalled[::2]:
                connection.swallow()
            self.rss_mb.append(rss_mb(self.server.pid))
            await asyncio.sleep(0.1)


def series(server: ServerProcess, name: str) -> float:
    url = f"http://127.0.0.1:{server.address.metrics_port}/metrics"
    with urllib.request.urlopen(url, timeout=20) as answer:
        found = re.search(rf"^{name} (\S+)$", answer.read().decode(), re.MULTILINE)
    assert found is not None, name
    return float(found[1])


def stall(server: ServerProcess, first: int) -> list[StalledWatchers]:
    """Open all streams, half of them from revision ``first``, and stop reading."""
    each = WATCHERS // CONNECTIONS
    stalled = [
        StalledWatchers(
            server.address.client_port,
            EVERYTHING | {"start_revision": first if number % 2 else 0},
            range(1 + number * each, 1 + (number + 1) * each),
        )
        for number in range(CONNECTIONS)
    ]
    for connection in stalled:
        connection.wait_created()
    return stalled


def test_a_thousand_stalled_watchers_block_no_writer_and_use_bounded_memory() -> None:
    with Cluster(under_test(), size=1) as cluster:
        server = cluster.start().members[0]
        first = server.client.put(PREFIX + b"first", b"").header.revision
        for number in range(HISTORY):
            server.client.put(PREFIX + b"history/%d" % (number % 100), bytes(VALUE_BYTES))
        before_mb = rss_mb(server.pid)
        stalled = stall(server, first)
        try:
            load = Load(server)
            asyncio.run(load.run(stalled))
            check_load(load, before_mb)
            assert series(server, "etcd_debugging_mvcc_slow_watcher_total") == WATCHERS
            assert series(server, "dqlite_watch_left_behind_total") >= WATCHERS // 2
            # A client that resumes reading misses no event.
            last = server.client.revision()
            for number, connection in enumerate(stalled[:READERS_AGAIN]):
                responses = connection.read_on(last)
                assert not connection.ended
                start = first if number % 2 else first + HISTORY + 1
                assert revisions_of(responses) == list(range(start, last + 1))
            check_load(load, before_mb)
        finally:
            for connection in stalled:
                connection.close()


def check_load(load: Load, before_mb: float) -> None:
    growth_mb = max([*load.rss_mb, rss_mb(load.server.pid)]) - before_mb
    print(f"{len(load.acknowledged)} puts, grew by {growth_mb:.0f} MB")
    assert growth_mb < MAX_GROWTH_MB
    assert load.seen == sorted(set(load.acknowledged))
    assert len(load.acknowledged) == WRITERS * PUTS
