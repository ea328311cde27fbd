"""Cluster information in rqlite's format, by which its clients discover the servers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import admin_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.transport import InProcessRpcCaller

NodeInfo = Mapping[str, Any]


async def list_nodes(run: InProcessRpcCaller) -> list[NodeInfo]:
    """Return the cluster's members in the format of rqlite's /nodes.

    A node counts as ``reachable`` if it is this member, or if this member has a peer connection to
    it.
    """
    status = await run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    described = await run("/dqlite.v1.Admin/Describe", admin_pb2.DescribeRequest())
    reached = {member.id for member in described.others if member.connected} | {status.header.member_id}
    return [
        {
            "id": f"{member.id:x}",
            "name": member.name,
            "api_addr": next(iter(member.client_urls), ""),
            "addr": next(iter(member.peer_urls), "").partition("://")[2],
            "voter": not member.is_learner,
            "reachable": member.id in reached,
            "leader": status.leader == member.id,
        }
        for member in described.members
    ]


async def find_leader(run: InProcessRpcCaller) -> NodeInfo:
    """Return the leader in the format of rqlite's /nodes; raise GrpcError if no leader is known."""
    for node in await list_nodes(run):
        if node["leader"]:
            return node
    raise GrpcError(
        Code.UNAVAILABLE, "the cluster has no leader: retry, or run `dqlite-py status --cluster` if this persists"
    )


async def node_status(run: InProcessRpcCaller) -> NodeInfo:
    """Return this member's status, with those fields of rqlite's /status that clients read."""
    members = await list_nodes(run)
    response = await run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    described = await run("/dqlite.v1.Admin/Describe", admin_pb2.DescribeRequest())
    own_id = f"{response.header.member_id:x}"
    leader_node = next((node for node in members if node["leader"]), {"id": "", "addr": ""})
    return {
        "build": {"version": described.version},
        "extensions": {"names": sorted(described.sql_extensions)},
        "store": {
            "node_id": own_id,
            "leader": {"node_id": leader_node["id"], "addr": leader_node["addr"]},
            "ready": bool(leader_node["id"]),
            "nodes": [
                {"id": node["id"], "addr": node["addr"], "suffrage": "Voter" if node["voter"] else "Nonvoter"}
                for node in members
            ],
            "raft": {
                "state": "Leader" if leader_node["id"] == own_id else "Follower",
                "term": response.raftTerm,
                "commit_index": response.raftIndex,
                "applied_index": response.raftAppliedIndex,
            },
            "sqlite3": {"version": described.sqlite},
        },
    }
