"""Watch behaviour that Kubernetes relies on: catching up, progress, compaction, limits."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import ServerStopped
from dqlite_py.etcd.watch.hub import WatchLimits
from dqlite_py.etcd.watch.stream import TOO_MANY_WATCHERS_CANCEL_REASON, WATCHER_OVERHEAD_BYTES
from dqlite_py.pb import rpc_pb2 as rpc
from tests.etcd.watch.world import EVERYTHING, WatchHarness, watching
from tests.kit.fakes.watching import WatchClient


async def write_for_ever(world: WatchHarness) -> None:
    """Commit a revision in every event loop iteration, so that the hub is never idle."""
    while True:
        world.store.commit((b"k", b"v"))
        await asyncio.sleep(0)


def test_a_watcher_catches_up_under_constant_writes() -> None:
    async def scenario(world: WatchHarness) -> None:
        # A read takes two loop iterations, during which new revisions appear.
        world.replica.delay_s = lambda: 0.0
        for _ in range(100):
            world.store.commit((b"k", b"v"))
        await world.quiet()
        writing = world.group.create_task(write_for_ever(world))
        client = world.client()
        client.create(b"k", start_revision=2)
        for _ in range(1000):
            await asyncio.sleep(0)
        assert (world.hub.synced_count, world.hub.unsynced_count) == (1, 0)
        writing.cancel()
        await world.quiet()
        revisions = [revision for revision, _, _ in client.events()]
        assert revisions == list(range(2, world.store.revision + 1))

    watching(scenario)


def test_no_events_follow_a_cancellation_during_a_history_read() -> None:
    async def scenario(world: WatchHarness) -> None:
        for _ in range(100):
            world.store.commit((b"k", b"v"))
        await world.quiet()
        world.replica.delay_s = lambda: 0.05
        client = world.client()
        client.create(b"k", start_revision=2)
        await client.received(1)
        client.cancel(0)
        await world.quiet()
        assert [(r.created, r.canceled) for r in client.responses] == [(True, False), (False, True)]
        assert world.hub.synced_count == world.hub.unsynced_count == 0

    watching(scenario)


def test_a_progress_request_gets_a_response_under_constant_writes() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"other")
        await client.received(1)
        writing = world.group.create_task(write_for_ever(world))
        for _ in range(10):
            await asyncio.sleep(0)
        revision_at_request = world.store.revision
        client.request_progress()
        for _ in range(100):
            await asyncio.sleep(0)
        writing.cancel()
        progress = client.responses[1]
        assert progress.watch_id == -1
        assert revision_at_request <= progress.header.revision <= revision_at_request + 20

    watching(scenario)


def test_progress_covers_every_watcher_of_the_stream() -> None:
    async def scenario(world: WatchHarness) -> None:
        for _ in range(3000):
            world.store.commit((b"behind", b"v"))
        await world.quiet()
        client = world.client()
        client.create(b"behind", start_revision=2)
        client.create(b"up to date")
        client.create(b"to come", start_revision=4000)
        client.request_progress()
        await world.quiet()
        client.request_progress()
        await world.quiet()
        # One watcher starts at a future revision.
        assert not [r for r in client.responses if r.watch_id == -1]
        client.cancel(2)
        client.request_progress()
        await world.quiet()
        [progress] = [r for r in client.responses if r.watch_id == -1]
        assert progress.header.revision == 3001
        assert client.responses[-1] == progress

    watching(scenario)


def test_compacting_at_the_newest_revision_does_not_affect_synced_watchers() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k", prev_kv=True)
        await client.received(1)
        for value in (b"2", b"3", b"4"):
            world.store.commit((b"k", value))
        world.store.compact(4, rows=False)  # the hub has not run yet
        await world.quiet()
        events = [event for response in client.responses[1:] for event in response.events]
        assert [event.kv.value for event in events] == [b"2", b"3", b"4"]
        assert [event.prev_kv.value for event in events] == [b"", b"2", b"3"]

    watching(scenario)


def test_compacting_at_the_newest_revision_cancels_unsynced_watchers() -> None:
    async def scenario(world: WatchHarness) -> None:
        for value in (b"2", b"3", b"4"):
            world.store.commit((b"k", value))
        await world.quiet()
        world.store.compact(4, rows=False)
        client = world.client()
        client.create(b"k", start_revision=3)
        await world.quiet()
        assert [r.compact_revision for r in client.responses] == [0, 4]

    watching(scenario)


def test_clients_that_do_not_read_stay_within_their_outbox_limit() -> None:
    limits = WatchLimits(max_queued_bytes=100_000, stream_min_bytes=1000)

    async def scenario(world: WatchHarness) -> None:
        for _ in range(500):
            world.store.commit((b"k", bytes(400)))
        await world.quiet()
        clients = [world.client() for _ in range(50)]
        for client in clients:
            client.create(*EVERYTHING, start_revision=2)
            await client.received(1)
            client.open.clear()
        await world.quiet()
        assert world.hub.queued_bytes < 2 * limits.max_queued_bytes
        for client in clients:
            client.open.set()
        await asyncio.sleep(600)
        for client in clients:
            assert [revision for revision, _, _ in client.events()] == list(range(2, 502))

    watching(scenario, limits)


def test_watchers_are_refused_while_the_memory_limit_is_reached() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        for _ in range(4):
            client.create(b"key")
        client.cancel(0)
        client.create(b"key")
        await client.received(6)
        reasons = [r.cancel_reason for r in client.responses if r.created]
        assert reasons == ["", "", "", TOO_MANY_WATCHERS_CANCEL_REASON, ""]
        assert world.hub.watchers_bytes == 3 * (WATCHER_OVERHEAD_BYTES + 3)

    watching(scenario, WatchLimits(max_watchers_bytes=2 * WATCHER_OVERHEAD_BYTES + 1000))


def test_an_unauthorized_watch_is_created_and_cancelled_with_the_reason() -> None:
    def refusal(request: rpc.WatchCreateRequest) -> str:
        return "no" if request.key == b"secret" else ""

    async def scenario(world: WatchHarness) -> None:
        client = world.client(refusal=refusal)
        client.create(b"secret", b"a")  # also an empty range, but authorization is checked first
        client.create(b"open")
        refused, created = await client.received(2)
        assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
        assert refused.cancel_reason == "no"
        assert (created.watch_id, created.canceled) == (0, False)

    watching(scenario)


def test_a_stream_blocked_on_its_client_ends_when_the_hub_stops() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = WatchClient(world.hub)
        client.open.clear()
        client.create(b"k")
        stream = asyncio.ensure_future(client.run())
        await world.quiet()
        world.running.cancel()
        with pytest.raises(ServerStopped):
            await stream
        assert world.hub.watchers_bytes == 0

    watching(scenario)


def test_each_stream_is_notified_once_an_interval_whenever_it_was_opened() -> None:
    async def scenario(world: WatchHarness) -> None:
        clients = []
        for _ in range(20):
            client = world.client()
            client.create(b"k", progress_notify=True)
            clients.append(client)
            await asyncio.sleep(3.7)
        await asyncio.sleep(10)
        before = [len(client.responses) for client in clients]
        assert min(before) >= 1 + 1
        await asyncio.sleep(100)
        counts = [len(c.responses) - b for c, b in zip(clients, before, strict=True)]
        assert set(counts) <= {9, 10}

    watching(scenario, WatchLimits(progress_interval_s=10.0))
