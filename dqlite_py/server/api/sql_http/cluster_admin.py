"""rqlite's endpoints that change the cluster: /remove, /promote, POST /leader and /snapshot."""

from __future__ import annotations

import json
from typing import Any, Final

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import admin_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.sql_http.cluster_info import list_nodes
from dqlite_py.server.api.sql_http.error_messages import failure_reason
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import is_outcome_unknown
from dqlite_py.server.api.transport import InProcessRpcCaller

MAX_BODY_BYTES: Final = 4096
_BAD_BODY: Final = 'the body must be {"id": "ID"}, with the id or the name of a member from /nodes?nonvoters'


async def remove_member(run: InProcessRpcCaller, body: bytes) -> None:
    """Remove the member that ``body`` names."""
    request = rpc.MemberRemoveRequest(ID=await _find_member(run, body))
    await _change(run, "/etcdserverpb.Cluster/MemberRemove", request)


async def promote_member(run: InProcessRpcCaller, body: bytes) -> None:
    """Promote the learner that ``body`` names."""
    request = rpc.MemberPromoteRequest(ID=await _find_member(run, body))
    await _change(run, "/etcdserverpb.Cluster/MemberPromote", request)


async def step_down(run: InProcessRpcCaller, body: bytes) -> None:
    """Transfer leadership to the member that ``body`` names, or to any voter if it is empty."""
    request = admin_pb2.TransferLeadershipRequest(member_id=await _find_member(run, body) if body.strip() else 0)
    await _change(run, "/dqlite.v1.Admin/TransferLeadership", request)


async def snapshot(run: InProcessRpcCaller, options: UrlOptions) -> None:
    """Checkpoint this member's databases, which is the equivalent of rqlite's Raft snapshot."""
    if options.params.get("trailing_logs", "0") != "0":  # rqlite's shell sends 0 for the default
        raise GrpcError(Code.INVALID_ARGUMENT, "trailing_logs is not supported: set --snapshot-catchup-entries instead")
    await run("/dqlite.v1.Admin/Checkpoint", admin_pb2.CheckpointRequest())


async def _find_member(run: InProcessRpcCaller, body: bytes) -> int:
    try:
        parsed = json.loads(body)
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict) or parsed.keys() != {"id"} or not isinstance(parsed["id"], str) or not parsed["id"]:
        raise GrpcError(Code.INVALID_ARGUMENT, _BAD_BODY)
    nodes = await list_nodes(run)
    for field in ("id", "name"):
        matches = [node for node in nodes if node[field] == parsed["id"]]
        if len(matches) > 1:
            raise GrpcError(Code.INVALID_ARGUMENT, f"several members are named {parsed['id']!r}: use the id")
        if matches:
            return int(matches[0]["id"], 16)
    raise GrpcError(Code.NOT_FOUND, f"there is no member {parsed['id']!r}: see /nodes?nonvoters")


async def _change(run: InProcessRpcCaller, path: str, request: Any) -> None:
    """Make a call, and reword an unknown outcome, which must not be reported as a refusal."""
    try:
        await run(path, request)
    except GrpcError as failed:
        if not is_outcome_unknown(failed):
            raise
        text = f"{failure_reason(failed)}. The change may still take effect: check /nodes before you retry"
        raise GrpcError(failed.code, text) from failed
