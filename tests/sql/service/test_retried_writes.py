"""A retry does not share the fate of the attempt that it replaces."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, SqlReplica, execute, query, statement
from tests.sql.service.stream_scenes import play_sql


@pytest.mark.parametrize("is_late", [False, True], ids=["in order", "late"])
@pytest.mark.parametrize("end", ["follower crashes", "cancelled on follower", "cancelled on leader"])
def test_a_retry_survives_the_end_of_the_first_attempt(tmp_path: Path, end: str, is_late: bool) -> None:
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

        async def send(member: SqlReplica, delay_s: float) -> pb.ExecuteResponse:
            await asyncio.sleep(delay_s)
            return await member.sql.execute(request, None)

        first = asyncio.create_task(send(leader if end == "cancelled on leader" else follower, 0.2 if is_late else 0))
        retry = asyncio.create_task(send(leader, 0.1))
        await asyncio.sleep(0.3)
        if end == "follower crashes":
            await follower.crash()
        else:
            first.cancel()
        await asyncio.sleep(0.5)
        resume()
        assert (await retry).error.message == ""
        assert (await query(leader, "SELECT a FROM once"))[0] == [1]
        await asyncio.gather(first, return_exceptions=True)

    play_sql(tmp_path, scene)
