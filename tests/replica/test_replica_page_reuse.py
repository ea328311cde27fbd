"""A member that needs a snapshot reuses the unchanged pages of its own files."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.replica.copy import page_reuse
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than, put_many, run_scenario, slow_down

PAGE = 512


@pytest.mark.parametrize(
    ("own", "runs"),
    [
        ([], []),
        ([1, 1, 1], []),
        ([0, 0, 0], [(5, 8)]),
        ([0, 1, 0, 0, 1], [(5, 6), (7, 9)]),
        ([1, 0, 1, 0], [(6, 7), (8, 9)]),
    ],
)
def test_missing_pages_are_sent_as_contiguous_ranges(own: list[int], runs: list[tuple[int, int]]) -> None:
    found = page_reuse.missing_ranges(bytes(own), 5 * PAGE, PAGE, 100 * PAGE)
    assert list(found) == [(start * PAGE, end * PAGE) for start, end in runs]


def _sent_to(cluster: SimCluster, number: int) -> int:
    return sum(m.parts.transport.counters.peers[number].bytes_sent for m in cluster.members)


def test_a_member_that_was_down_for_long_receives_only_changed_pages(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away = others_than(cluster, leader)[0]
        await put_many(leader, "old", 300)
        await assert_identical(cluster)
        await away.crash()
        for _ in range(3):
            await put_many(leader, "new", 25)
            await leader.replica.checkpoint()
        await away.start()
        before_bytes = _sent_to(cluster, away.number)
        await cluster.wait_for(lambda: away.snapshots_received, "a snapshot")
        sent_bytes = _sent_to(cluster, away.number) - before_bytes
        primary = leader.parts.databases.primary
        assert primary is not None
        assert sent_bytes < primary.db.size_bytes / 2
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_transfer_resumes_if_the_digests_are_resent_during_the_search(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away = others_than(cluster, leader)[0]
        await leader.replica.databases.create("app")  # never changed, so all pages are reused
        await put_many(leader, "old", 30)
        await assert_identical(cluster)
        await away.crash()
        for _ in range(3):
            await put_many(leader, "new", 25)
            await leader.replica.checkpoint()
        await away.start()
        digests_requested = asyncio.Event()
        handlers = away.parts.router._handlers
        look = handlers[page_reuse.PAGE_DIGESTS_CALL]

        async def own(payload: bytes) -> bytes:
            if away.sink._incoming is not None and away.sink._incoming.file_number:
                digests_requested.set()
            return await look(payload)

        handlers[page_reuse.PAGE_DIGESTS_CALL] = own
        as_before = slow_down(away, "app-writer", 2.0)
        await digests_requested.wait()
        cluster.network.drop_connections(leader.name, away.name)
        await cluster.wait_for(lambda: away.snapshots_received, "a snapshot")
        as_before()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
