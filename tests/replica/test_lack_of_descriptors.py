"""A member that lacks file descriptors waits for them."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.errors import OutOfDescriptors
from dqlite_py.replica.sqlite.database import Database
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.simulation import availability
from tests.simulation.availability import Scenario


@pytest.mark.ci
def test_a_start_and_a_snapshot_wait_for_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failed, open_sql = [], Database.open_sql

    def open_or_fail(database: Database, readers: int) -> None:
        if database not in failed:
            failed.append(database)
            database.end_replay(readers)
            raise OutOfDescriptors(path=database.path, detail="injected")
        open_sql(database, readers)

    async def scene(scenario: Scenario) -> None:
        world, leader = scenario.world, leader_of(scenario.world)
        absent = others_than(world, leader)[0]
        await scenario.leave_behind([absent])
        monkeypatch.setattr(Database, "open_sql", open_or_fail)
        await absent.start()
        index = leader.replica.applied_index
        await world.wait_for(lambda: absent.replica.applied_index >= index, "the snapshot", 20.0)
        assert len(failed) == 2

    availability.run(1, tmp_path, scene, shape="3")
