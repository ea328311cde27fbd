"""Pages that the sender's disk damages during a transfer never become a receiver's database."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    put_many,
    run_scenario,
    slow_down,
)
from tests.replica.snapshot_scenes import leave_one_behind


@pytest.mark.parametrize("is_truncated", [False, True])
@pytest.mark.parametrize("is_preserved", [False, True])
def test_damage_on_the_sender_leads_to_another_snapshot(tmp_path: Path, is_preserved: bool, is_truncated: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, behind = await leave_one_behind(cluster)
        await behind.start()
        restore_speed = slow_down(behind, "files", 1.0)
        stage = await cluster.wait_for(lambda: leader.stage, "a stage")
        file = leader.disk.open(leader.hosted[0].db.path)
        if is_preserved:
            await put_many(leader, "later", 5)
            await leader.replica.checkpoint()
            (file,) = stage._views[0]._store._files.values()
        if is_truncated:
            file.truncate(1500)
        else:
            file.pwrite(bytes([file.pread(1, 1500)[0] ^ 1]), 1500)
        restore_speed()
        await cluster.wait_for(lambda: behind.snapshots_received, "a snapshot")
        assert leader.parts.counters.snapshots_failed.total() == 1
        await cluster.wait_for(lambda: is_preserved or leader.parts.counters.repaired_databases, "a repair")
        assert await get(behind, b"k59") is not None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
