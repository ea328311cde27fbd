"""The hub's reads of new revisions, which skip unwatched keys while they run on the event loop."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import StatementFailed
from dqlite_py.etcd.watch.history import CHUNK_BYTES
from dqlite_py.etcd.watch.hub import MAX_DIRECT_EVENTS, MAX_INLINE_BACKLOG, MAX_INLINE_REVISIONS
from tests.etcd.watch.world import WatchHarness, watching


def commit_in_one_entry(world: WatchHarness, key: bytes, revisions: int) -> range:
    """Commit several revisions, and notify the hub only of the last."""
    store = world.store
    first, listeners, store.listeners = store.revision + 1, store.listeners, []
    for _ in range(revisions):
        store.commit((key, b""))
    store.listeners = listeners
    world.hub.on_revision(store.revision)
    return range(first, store.revision + 1)


def test_a_single_revision_is_delivered_after_its_response_and_before_a_requested_progress() -> None:
    async def scenario(world: WatchHarness) -> None:
        client, delivered = world.client(), []
        client.create(b"k")
        await client.received(1)
        asyncio.get_running_loop().call_soon(lambda: delivered.append(world.hub.delivered_revision))  # the response
        revision = world.store.commit((b"k", b""))
        (stream,) = world.hub._streams
        world.hub.request_progress(stream)
        _, event, progress = await client.received(3)
        assert delivered == [revision - 1]
        assert (len(event.events), len(progress.events), progress.header.revision) == (1, 0, revision)

    watching(scenario)


def test_a_long_run_of_entries_yields_to_the_event_loop() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        await client.received(1)
        revisions = [world.store.commit((b"k", b"")) for _ in range(2 * MAX_DIRECT_EVENTS)]
        assert world.hub.events_total == MAX_DIRECT_EVENTS
        await world.quiet()
        revisions += [world.store.commit((b"k", b"")) for _ in range(2)]
        assert world.hub.delivered_revision == world.store.revision
        await world.quiet()
        assert [revision for revision, _, _ in client.events()] == revisions

    watching(scenario)


def test_nothing_is_delivered_while_permissions_are_checked() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        await client.received(1)
        world.hub.pause_for_auth_change()
        revision = world.store.commit((b"k", b""))
        await world.quiet()
        assert not client.events()
        await world.hub.reauthorize_watchers()
        await world.quiet()
        assert client.events() == [(revision, b"k", b"")]

    watching(scenario)


def test_a_failed_read_does_not_reach_the_code_that_applies_the_entry() -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"k")
        await client.received(1)
        world.replica.errors = [StatementFailed(detail="out of memory")]
        revision = world.store.commit((b"k", b""))
        await world.quiet()
        assert client.events() == [(revision, b"k", b"")]

    watching(scenario)


@pytest.mark.parametrize(
    ("revisions", "key_bytes", "steps"),
    [
        (MAX_INLINE_REVISIONS, 1, [MAX_INLINE_REVISIONS]),
        (MAX_INLINE_REVISIONS + 1, 1, [0, MAX_INLINE_REVISIONS, MAX_INLINE_REVISIONS + 1]),
        (3, CHUNK_BYTES, [1, 2, 3]),
    ],
)
def test_a_read_on_the_event_loop_is_limited_even_if_no_key_is_watched(
    revisions: int, key_bytes: int, steps: list[int]
) -> None:
    async def scenario(world: WatchHarness) -> None:
        client = world.client()
        client.create(b"watched")
        await client.received(1)
        commit_in_one_entry(world, b"k" * key_bytes, revisions)
        for delivered in steps:  # one in each iteration of the event loop
            assert world.hub.delivered_revision == 1 + delivered
            await asyncio.sleep(0)

    watching(scenario)


def test_a_watcher_that_is_added_during_a_read_on_a_thread_misses_nothing() -> None:
    async def scenario(world: WatchHarness) -> None:
        world.replica.delay_s = lambda: 1.0
        client = world.client()
        client.create(b"first")
        await client.received(1)
        revisions = list(commit_in_one_entry(world, b"second", MAX_INLINE_BACKLOG + 1))
        await asyncio.sleep(1.5)
        assert (world.store.reads, world.hub.delivered_revision) == (1, 1)
        client.create(b"second", start_revision=revisions[0])
        await asyncio.sleep(1.0)
        assert [revision for revision, _, _ in client.events(1)] == revisions

    watching(scenario)
