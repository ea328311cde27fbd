"""The batch size recovers after large requests have forced a batch to be split."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.scenarios import leader_of, put, run_scenario

LIMITS = replace(SMALL_LIMITS, max_entry_frames_bytes=1 << 20)


def test_requests_share_entries_again_after_a_batch_was_too_large(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)

        async def entries_of(keys: range) -> int:
            before = leader.last_index
            await asyncio.gather(*(put(leader, b"k%d" % n) for n in keys))
            return leader.last_index - before

        usual = await entries_of(range(200))
        large = b"x" * (700 << 10)
        await asyncio.gather(*(put(leader, b"large%d" % n, large) for n in range(3)))
        for _ in range(10):
            await entries_of(range(200))
        assert await entries_of(range(200)) <= 2 * usual

    run_scenario(tmp_path, scene, limits=LIMITS)
