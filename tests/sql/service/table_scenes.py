"""Simulated clusters with one table, and statements for it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute

ENDLESS = """INSERT INTO t(b) WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r)
    SELECT count(*) FROM r"""
CREATE_TABLE = "CREATE TABLE t(a INTEGER PRIMARY KEY, b)"
COUNT = "SELECT count(*) FROM t"


def play_sql(directory: Path, scene: Any, **options: Any) -> None:
    async def with_table(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, CREATE_TABLE)
        await scene(cluster)

    run_scenario(directory, with_table, kind=SqlCluster, **options)
