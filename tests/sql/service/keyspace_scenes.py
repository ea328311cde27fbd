"""Simulated clusters with keys that SQL can query."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of, put, run_scenario
from tests.kit.simulation.sql_cluster import SqlCluster, SqlReplica, run_query_request, statement


async def query_keyspace(member: SimReplica, sql: str, caller: Caller | None = None, **fields: Any) -> Any:
    """Return the rows of a query over the keyspace, or the message of its error."""
    assert isinstance(member, SqlReplica)
    request = pb.QueryRequest(database="etcd", statement=statement(sql), **fields)
    rows, head = await run_query_request(member, request, caller)
    return head.error.message if head.HasField("error") else rows


def play_keys(folder: Path, scene: Any) -> None:
    async def with_keys(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for number in range(5):
            await put(leader, f"/pods/{number}".encode(), json.dumps({"n": number}).encode())
        await put(leader, b"/other", b"plain")
        await put(leader, b"\xff", b"\xfe")
        await put(leader, b"/pods/1", b'{"n": 10}')
        await leader.kv.delete_range(rpc.DeleteRangeRequest(key=b"/pods/2"))
        await scene(cluster)

    run_scenario(folder, with_keys, kind=SqlCluster)
