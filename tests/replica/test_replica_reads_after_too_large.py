"""A batch that was too large for an entry changed nothing, so no read may wait for it."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster
from tests.kit.simulation.scenarios import run_scenario
from tests.replica.user_databases import create_database, rows, write

LIMITS = replace(SMALL_LIMITS, max_entry_frames_bytes=1 << 20, max_transaction_frames_bytes=1 << 20)
LARGE = "INSERT INTO t(b) VALUES(zeroblob(700000))"


def test_reads_do_not_wait_for_a_retry_that_is_queued_behind_a_transaction(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        databases, loop = leader.replica.databases, asyncio.get_running_loop()
        first = await databases.begin_transaction("app", 5.0)
        writing = [asyncio.ensure_future(write(leader, "app", LARGE)) for _ in range(2)]
        holding = asyncio.ensure_future(databases.begin_transaction("app", 5.0))
        await asyncio.sleep(0.1)
        first.roll_back()  # both writes run as one batch, then the transaction gets the lock
        second = await holding
        assert not any(one.done() for one in writing)
        began_s = loop.time()
        assert await rows(leader, "app", "SELECT count(*) FROM t") == [0]
        assert loop.time() - began_s < 0.5
        second.roll_back()
        await asyncio.gather(*writing)
        assert await rows(leader, "app", "SELECT count(*) FROM t") == [2]

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_reads_do_not_wait_for_a_cancelled_retry(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        databases = leader.replica.databases
        first = await databases.begin_transaction("app", 5.0)
        writing = [asyncio.ensure_future(write(leader, "app", LARGE)) for _ in range(2)]
        holding = asyncio.ensure_future(databases.begin_transaction("app", 5.0))
        await asyncio.sleep(0.1)
        first.roll_back()
        second = await holding
        for one in writing:
            one.cancel()
        await asyncio.sleep(0)
        second.roll_back()
        async with asyncio.timeout(5.0):
            assert await rows(leader, "app", "SELECT count(*) FROM t") == [0]

    run_scenario(tmp_path, scene, limits=LIMITS)
