"""A retry does not share the fate of the attempt that it replaces."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, SqlReplica, execute, query, statement
from tests.sql.stream_scenes import play_sql


def test_a_retry_survives_the_loss_of_the_member_that_forwarded_the_first_attempt(tmp_path: Path) -> None:
    request = pb.ExecuteRequest(
        database=NAME, statements=[statement("INSERT INTO once VALUES (1)")], idempotency_key="2:retried"
    )

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        assert isinstance(leader, SqlReplica)
        assert isinstance(follower, SqlReplica)
        await execute(leader, "CREATE TABLE once(a)")
        hosted = leader.parts.databases.find_by_name(NAME)
        assert hosted is not None
        resume = leader.parts.leadership.pause_batches(hosted)
        first = asyncio.ensure_future(follower.sql.execute(request, None))
        await asyncio.sleep(0.1)
        retry = asyncio.ensure_future(leader.sql.execute(request, None))
        await asyncio.sleep(0.1)
        await follower.crash()
        await asyncio.sleep(0.5)
        resume()
        assert (await retry).error.message == ""
        assert (await query(leader, "SELECT a FROM once"))[0] == [1]
        await asyncio.gather(first, return_exceptions=True)

    play_sql(tmp_path, scene)
