"""``PRAGMA defer_foreign_keys`` applies to one request, although others share its transaction."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of
from tests.kit.simulation.sql_cluster import execute
from tests.sql.service.table_scenes import play_sql

FIRST_THE_CHILD = ("INSERT INTO child VALUES(1)", "INSERT INTO parent VALUES(1)")


@pytest.mark.parametrize("refused", ["SELECT nothing", "INSERT INTO child VALUES(2)"])
def test_a_refused_request_defers_no_keys_of_its_neighbours(tmp_path: Path, refused: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(
            leader, "CREATE TABLE parent(a INTEGER PRIMARY KEY)", "CREATE TABLE child(a REFERENCES parent(a))"
        )
        _, first, second = await asyncio.gather(
            execute(leader, "SELECT 1"),  # while it runs the others queue up for one batch
            execute(leader, "PRAGMA defer_foreign_keys=1", refused),
            execute(leader, *FIRST_THE_CHILD),
        )
        assert first.HasField("error")
        assert second.error.name == "SQLITE_CONSTRAINT_FOREIGNKEY"
        deferred = await execute(leader, "PRAGMA defer_foreign_keys=1", *FIRST_THE_CHILD)
        assert not deferred.HasField("error")

    play_sql(tmp_path, scene)
