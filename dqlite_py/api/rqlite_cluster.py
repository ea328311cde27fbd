"""Cluster information in rqlite's format, by which its clients discover the servers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dqlite_py.api.rqlite_statements import Run
from dqlite_py.api.status import Code
from dqlite_py.http.grpc.service import Refused
from dqlite_py.pb import admin_pb2
from dqlite_py.pb import rpc_pb2 as rpc

Node = Mapping[str, Any]


async def nodes(run: Run) -> list[Node]:
    """Return the members as rqlite nodes. ``reachable`` reflects this member's peer connections."""
    listed = await run("/etcdserverpb.Cluster/MemberList", rpc.MemberListRequest())
    status = await run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    described = await run("/dqlite.v1.Admin/Describe", admin_pb2.DescribeRequest())
    reached = {one.id for one in described.others if one.connected} | {status.header.member_id}
    return [
        {
            "id": f"{one.ID:x}",
            "name": one.name,
            "api_addr": next(iter(one.clientURLs), ""),
            "addr": next(iter(one.peerURLs), "").partition("://")[2],
            "voter": not one.isLearner,
            "reachable": one.ID in reached,
            "leader": status.leader == one.ID,
        }
        for one in listed.members
    ]


async def leader(run: Run) -> Node:
    """Return the leader's entry of ``list_nodes``; raise Refused if no leader is known."""
    for one in await nodes(run):
        if one["leader"]:
            return one
    raise Refused(Code.UNAVAILABLE, "there is no leader at the moment")


async def status(run: Run) -> Node:
    """Return this member's status, with those fields of rqlite's /status that clients read."""
    members = await nodes(run)
    found = await run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    described = await run("/dqlite.v1.Admin/Describe", admin_pb2.DescribeRequest())
    own = f"{found.header.member_id:x}"
    leads = next((one for one in members if one["leader"]), {"id": "", "addr": ""})
    return {
        "build": {"version": described.version},
        "store": {
            "node_id": own,
            "leader": {"node_id": leads["id"], "addr": leads["addr"]},
            "ready": bool(leads["id"]),
            "nodes": [
                {
                    "id": one["id"],
                    "addr": one["addr"],
                    "suffrage": "Voter" if one["voter"] else "Nonvoter",
                }
                for one in members
            ],
            "raft": {
                "state": "Leader" if leads["id"] == own else "Follower",
                "term": found.raftTerm,
                "commit_index": found.raftIndex,
                "applied_index": found.raftAppliedIndex,
            },
            "sqlite3": {"version": described.sqlite},
        },
    }
