"""Simulated clusters that stream the rows of a query."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.result_stream import ResultStream
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute, plain, statement

MANY = 20_000
ROWS = f"""WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT {MANY})
    SELECT x, (SELECT count(*) FROM t) FROM r"""
LOCAL = pb.QueryRequest(database=NAME, statement=statement(ROWS), consistency=pb.LOCAL)


def play_sql(folder: Path, scene: Any) -> None:
    async def with_table(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        await scene(cluster)

    run_scenario(folder, with_table, kind=SqlCluster)


async def collect_responses(found: ResultStream) -> list[pb.QueryResponse]:
    try:
        return [message async for message in found.responses()]
    finally:
        found.close()


def rows_of(responses: list[pb.QueryResponse]) -> list[Any]:
    return [plain(row) for message in responses for row in message.rows]
