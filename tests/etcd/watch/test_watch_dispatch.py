"""The hub's reads of new revisions, which skip unwatched keys while they run on the event loop."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.etcd.watch.history import CHUNK_BYTES
from dqlite_py.etcd.watch.hub import MAX_INLINE_BACKLOG, MAX_INLINE_REVISIONS
from tests.etcd.watch.world import WatchHarness, watching


def test_previous_values_are_read_only_for_watched_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: WatchHarness) -> None:
        keys, read_previous = [], world.store.previous_key_value
        monkeypatch.setattr(
            world.store, "previous_key_value", lambda *args: keys.append(args[1]) or read_previous(*args)
        )
        client = world.client()
        client.create(b"a", b"b", prev_kv=True)
        await client.received(1)
        for value in (b"old", b"new"):
            world.store.commit((b"other", value), (b"a", value))
        await world.quiet()
        assert [event.prev_kv.value for event in client.responses[-1].events] == [b"old"]
        assert keys == [b"a"]

    watching(scenario)


@pytest.mark.parametrize(
    ("revisions", "key_bytes", "reads"),
    [(MAX_INLINE_REVISIONS, 1, 1), (MAX_INLINE_REVISIONS + 1, 1, 2), (3, CHUNK_BYTES, 3)],
)
def test_a_read_on_the_event_loop_is_limited_even_if_no_key_is_watched(
    revisions: int, key_bytes: int, reads: int
) -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"watched")
        await client.received(1)
        for _ in range(revisions):
            world.store.commit((b"k" * key_bytes, b""))
        for count in range(1, reads + 1):
            await asyncio.sleep(0)
            assert world.store.reads == count
        assert world.hub.delivered_revision == world.store.revision

    watching(scenario)


def test_a_watcher_that_is_added_during_a_read_on_a_thread_misses_nothing() -> None:
    async def scenario(world: WatchHarness) -> None:
        world.replica.delay_s = lambda: 1.0
        client = world.client()
        client.create(b"first")
        await client.received(1)
        revisions = [world.store.commit((b"second", b"")) for _ in range(MAX_INLINE_BACKLOG + 1)]
        await asyncio.sleep(1.5)
        assert (world.store.reads, world.hub.delivered_revision) == (1, 1)
        client.create(b"second", start_revision=revisions[0])
        await asyncio.sleep(1.0)
        assert [revision for revision, _, _ in client.events(1)] == revisions

    watching(scenario)
