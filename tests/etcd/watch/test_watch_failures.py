"""Watches with slow clients, failing reads and shutdown, on virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.errors import (
    DqliteError,
    NoLeader,
    ReadInterrupted,
    ReadOvertaken,
    RequestTimeout,
    ServerStopped,
    TooManyRequests,
)
from dqlite_py.etcd.watch.hub import WatchLimits
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from tests.etcd.watch.world import EVERYTHING, WatchHarness, watching
from tests.kit.fakes.watching import WatchClient


def test_a_client_that_does_not_read_blocks_no_others_and_uses_little_memory() -> None:
    async def scenario(world: WatchHarness) -> None:
        stuck, quick = world.client(), world.client()
        for client in (stuck, quick):
            client.create(*EVERYTHING)
            await client.received(1)
        stuck.open.clear()
        for number in range(500):
            world.store.commit((b"k", bytes(10_000) + b"%d" % number))
            await asyncio.sleep(0.01)
        assert len(quick.events()) == 500
        assert (world.hub.synced_count, world.hub.unsynced_count) == (1, 1)
        assert world.hub.queued_bytes < 100_000
        stuck.open.set()
        await world.quiet()
        assert stuck.events() == quick.events()
        assert (world.hub.synced_count, world.hub.unsynced_count) == (2, 0)

    watching(scenario, WatchLimits(stream_max_bytes=64 * 1024))


def test_a_slow_client_that_catches_up_causes_one_read_for_each_response() -> None:
    async def scenario(world: WatchHarness) -> None:
        for _ in range(70):
            world.store.commit((b"k", bytes(10_000)))
        await world.quiet()
        client = world.client(delay_s=lambda: 0.1)
        client.create(b"k", start_revision=2)
        await world.quiet()
        assert len(client.events()) == 70
        assert world.store.reads <= len(client.responses)

    watching(scenario, WatchLimits(stream_max_bytes=64 * 1024))


def test_falling_behind_a_compaction_cancels() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(*EVERYTHING)
        await client.received(1)
        client.open.clear()
        for _ in range(100):
            world.store.commit((b"k", bytes(10_000)))
            await asyncio.sleep(0.01)
        world.store.compact(world.store.revision)
        client.open.set()
        await world.quiet()
        assert client.responses[-1].canceled
        assert client.responses[-1].compact_revision == 101
        revisions = [revision for revision, _, _ in client.events()]
        assert revisions == list(range(2, 2 + len(revisions)))
        assert len(revisions) < 100

    watching(scenario, WatchLimits(stream_max_bytes=64 * 1024))


def test_an_installed_snapshot_cancels_watchers_that_missed_its_history() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        client.create(b"k", start_revision=60)
        await client.received(2)
        listeners, world.store.listeners = world.store.listeners, []
        for _ in range(50):
            world.store.commit((b"k", b"missed"))
        world.store.compact(40)
        listeners[0](world.store.revision)
        await world.quiet()
        assert (client.responses[2].canceled, client.responses[2].compact_revision) == (True, 40)
        world.store.listeners = listeners
        for _ in range(10):
            world.store.commit((b"k", b"v"))
        await world.quiet()
        assert client.events(1) == [(60, b"k", b"v"), (61, b"k", b"v")]

    watching(scenario)


@pytest.mark.parametrize("trouble", [NoLeader, ReadInterrupted, ReadOvertaken, RequestTimeout, TooManyRequests])
def test_transient_read_errors_are_retried(trouble: type[DqliteError]) -> None:
    async def scenario(world: WatchHarness) -> None:
        world.store.commit((b"k", b"2"))
        await world.quiet()
        client = world.client()
        world.replica.errors = [trouble(), trouble()]
        client.create(b"k", start_revision=2)
        await world.quiet()
        world.replica.errors = [trouble(), trouble()]
        world.store.commit((b"k", b"3"))
        await world.quiet()
        assert world.replica.errors == []
        assert client.events() == [(2, b"k", b"2"), (3, b"k", b"3")]

    watching(scenario)


def test_a_permanent_read_error_ends_only_that_stream() -> None:
    async def scenario(world: WatchHarness) -> None:
        world.store.commit((b"k", b"2"))
        await world.quiet()
        healthy = world.client()
        healthy.create(b"k")
        await healthy.received(1)
        world.replica.errors = [ValueError("bug")]
        failing = WatchClient(world.hub)
        failing.create(b"k", start_revision=2)
        with pytest.raises(ValueError, match="bug"):
            await failing.run()
        world.store.commit((b"k", b"3"))
        await healthy.received(2)
        assert world.hub.stream_count == 1

    watching(scenario)


def test_history_is_not_read_without_synced_watchers() -> None:
    async def scenario(world: WatchHarness) -> None:
        for _ in range(10):
            world.store.commit((b"k", b"v"))
            await world.quiet()
        assert world.store.reads == 0

    watching(scenario)


def test_the_end_of_requests_does_not_end_the_stream() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        client.finish_requests()
        await client.received(1)
        world.store.commit((b"k", b"v"))
        await client.received(2)

    watching(scenario)


def test_streams_end_when_the_hub_stops_and_free_their_watchers() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        await client.received(1)
        [stream] = world.streams
        world.streams.clear()
        world.running.cancel()
        with pytest.raises(ServerStopped):
            await asyncio.shield(stream)
        assert (world.hub.stream_count, world.hub.synced_count) == (0, 0)

    with pytest.raises(ExceptionGroup) as caught:
        watching(scenario)
    assert caught.group_contains(ServerStopped)


def test_catching_up_is_scheduled_as_a_separate_client(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: WatchHarness) -> None:
        callers, read = [], world.replica.read

        async def noted(query: Any) -> Any:
            callers.append(CURRENT_CLIENT.get())
            return await read(query)

        monkeypatch.setattr(world.replica, "read", noted)
        for _ in range(100):
            world.store.commit((b"k", b"v"))
        await world.quiet()
        client = world.client()
        client.create(b"k", start_revision=1)
        await world.quiet()
        assert len(client.events()) == 100
        assert set(callers) == {world.hub}

    watching(scenario)


def test_a_client_with_paused_streams_catches_up_only_when_they_resume() -> None:
    async def scenario(world: WatchHarness) -> None:
        revision = world.store.commit((b"k", b"past"))
        await world.quiet()
        other, connection = world.client(), ClientState()
        connection.streams_paused = True
        CURRENT_CLIENT.set(connection)
        paused = world.client()
        for client in (other, paused):
            client.create(b"k", start_revision=revision)
        await world.quiet()
        assert (other.events(), paused.events()) == ([(revision, b"k", b"past")], [])
        connection.resume_streams()
        await world.quiet()
        assert paused.events() == other.events()

    watching(scenario)
