"""Converts key-value requests and responses between history form and etcd's messages."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from jepsen.workloads.session import TIMEOUT_S, Reply, kv_json

TARGETS = {
    "value": rpc.Compare.VALUE,
    "version": rpc.Compare.VERSION,
    "create": rpc.Compare.CREATE,
    "mod": rpc.Compare.MOD,
    "lease": rpc.Compare.LEASE,
}
FIELDS = {"version": "version", "create": "create_revision", "mod": "mod_revision"}
RELATIONS = {"=": rpc.Compare.EQUAL, "!=": rpc.Compare.NOT_EQUAL, "<": rpc.Compare.LESS, ">": rpc.Compare.GREATER}


def to_request(op: Mapping[str, Any], **more: Any) -> Any:
    """Convert an op to an etcd request message."""
    key = op["key"].encode()
    if op["op"] == "put":
        return rpc.PutRequest(
            key=key, value=op["value"].encode(), lease=op.get("lease", 0), prev_kv=op.get("prev_kv", False)
        )
    end = (op.get("range_end") or "").encode()
    if op["op"] == "delete":
        return rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=op.get("prev_kv", False))
    return rpc.RangeRequest(
        key=key,
        range_end=end,
        limit=op.get("limit", 0),
        revision=op.get("revision", 0),
        count_only=op.get("count_only", False),
        keys_only=op.get("keys_only", False),
        **more,
    )


def to_request_op(op: Mapping[str, Any]) -> rpc.RequestOp:
    """Convert an op to a RequestOp of a transaction."""
    field = {"put": "request_put", "delete": "request_delete_range", "range": "request_range"}
    return rpc.RequestOp(**{field[op["op"]]: to_request(op)})


def response_json(op: Mapping[str, Any], response: Any) -> dict[str, Any]:
    """Convert the response to an op to its history form."""
    if op["op"] == "put":
        return {"prev_kv": kv_json(response.prev_kv) if response.HasField("prev_kv") else None}
    if op["op"] == "delete":
        prev_kvs = [kv_json(kv) for kv in response.prev_kvs]
        return {"deleted": response.deleted, "prev_kvs": prev_kvs}
    kvs = [kv_json(kv) for kv in response.kvs]
    return {"kvs": kvs, "count": response.count, "more": response.more}


def send_op(client: EtcdClient, op: Mapping[str, Any], timeout_s: float = TIMEOUT_S, **more: Any) -> Reply:
    """Send one op as a request of its own."""
    response = client.call(to_request(op, **more), timeout_s)
    value = {"succeeded": True, "responses": [response_json(op, response)]}
    return Reply(value, {"revision": response.header.revision})


def to_compare(compare: tuple[str, str, str, Any] | list[Any]) -> rpc.Compare:
    """Convert a comparison to an etcd message."""
    key, target, relation, operand = compare
    operand_field = {"value": operand.encode()} if target == "value" else {FIELDS[target]: operand}
    return rpc.Compare(key=key.encode(), target=TARGETS[target], result=RELATIONS[relation], **operand_field)


def send_txn(client: EtcdClient, txn: Mapping[str, Any], timeout_s: float = TIMEOUT_S) -> Reply:
    """Send one transaction."""
    request = rpc.TxnRequest(
        compare=[to_compare(each) for each in txn["compare"]],
        success=[to_request_op(op) for op in txn["success"]],
        failure=[to_request_op(op) for op in txn["failure"]],
    )
    txn_response = client.call(request, timeout_s)
    ops = txn["success"] if txn_response.succeeded else txn["failure"]
    responses = [
        response_json(op, getattr(response, response.WhichOneof("response")))
        for op, response in zip(ops, txn_response.responses, strict=True)
    ]
    value = {"succeeded": txn_response.succeeded, "responses": responses}
    return Reply(value, {"revision": txn_response.header.revision})


def random_range(random: Random, keys: list[str]) -> dict[str, Any]:
    """Return a random range over some of the keys."""
    op: dict[str, Any] = {"op": "range", "key": random.choice(keys)}
    if random.random() < 0.5:
        op["range_end"] = random.choice(["\0", *keys])
        op["limit"] = random.choice([0, 0, 1, 3])
        op["count_only"] = random.random() < 0.1
        op["keys_only"] = not op["count_only"] and random.random() < 0.1
    return op
