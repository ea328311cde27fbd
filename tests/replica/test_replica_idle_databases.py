"""An idle database is opened once, however many requests need it at the same time."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import others_than, run_scenario, settle_follower, slow_down
from tests.replica.user_databases import create_database, hosted_by, rows, write


def test_many_readers_do_not_fill_the_writers_queue(tmp_path: Path) -> None:
    """The queue holds 10,000 jobs, and a batch that cannot be queued stops the replica."""

    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        member = others_than(cluster, leader)[0]
        await write(leader, "app", "INSERT INTO t(b) VALUES('x')")
        await settle_follower(cluster, member)
        hosted = hosted_by(member, "app")
        assert hosted.db.is_dormant
        undo = slow_down(member, "app-writer", 0.5)
        reading = [asyncio.ensure_future(rows(member, "app")) for _ in range(100)]
        await asyncio.sleep(0.1)
        assert len(hosted.writer._worker._jobs) <= 1  # type: ignore[attr-defined]
        reading.pop(0).cancel()  # the other readers still need the database
        undo()
        assert await asyncio.gather(*reading) == [["x"]] * len(reading)

    run_scenario(tmp_path, scene)
