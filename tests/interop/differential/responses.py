"""Normalization of responses to plain values that must be equal, and their comparison."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.products import OLDER_ETCD, EtcdVersion
from tests.interop.differential.side import CallResult, ObservedState
from tests.interop.differential.steps import Step
from tests.kit.models.random_requests import Request, comparable

SERVER_SPECIFIC_FIELDS = ("cluster_id", "member_id", "raft_term")
# Server-specific fields, of which only the type is compared.
TYPE_ONLY_FIELDS = {
    "Status": {"dbSize", "dbSizeInUse", "leader", "raftIndex", "raftTerm", "raftAppliedIndex"},
    "Hash": {"hash"},
}
# Fields that 3.6 has and 3.5.1 lacks.
SINCE_3_6 = {"Status": {"storageVersion", "dbSizeQuota", "downgradeInfo"}, "HashKV": {"hash_revision"}}
# Lists that etcd returns in map order.
IN_ANY_ORDER = {"LeaseLeases": "leases", "Alarm": "alarms", "Status": "errors"}
# Lease IDs that a server chooses are large. One that no response has returned gets a placeholder.
MIN_CHOSEN_LEASE_ID = 2**48
UNKNOWN_LEASE = "lease of nobody"
MAX_LEASE_ID = 2**63 - 1
CHOSEN_KEY = re.compile(rb"/[0-9a-f]{13,16}$")
VERSIONS = {"Status", "Downgrade"}


def to_plain(message: Message) -> dict[str, Any]:
    """Return the set fields of a message as printable values, without the header's IDs."""
    fields: dict[str, Any] = {}
    for about, value in message.ListFields():
        if about.name in SERVER_SPECIFIC_FIELDS:
            continue
        if about.message_type is not None:
            fields[about.name] = [to_plain(one) for one in value] if isinstance(value, _repeated()) else to_plain(value)
        elif isinstance(value, _repeated()):
            fields[about.name] = list(value)
        else:
            fields[about.name] = value
    return fields


def _repeated() -> tuple[type, ...]:
    return (type(rpc.RangeResponse().kvs), type(rpc.AuthUserListResponse().users))


def normalize_response(
    step: Step, request: Any, response: CallResult, observed: ObservedState, version: EtcdVersion
) -> dict[str, Any]:
    """Normalize a response for comparison: symbolic IDs, and a canonical order for lists."""
    if isinstance(response, RpcFailed):
        return _refusal(response)
    if step.do in ("Range", "Txn", "LeaseTimeToLive", "LeaseLeases"):
        settled = comparable(Request(step.do, request), response)
        if isinstance(settled, tuple):
            order, response = settled
            return {**with_symbolic_ids(to_plain(response), observed), "sorted by": order}
        response = settled
    fields = with_symbolic_ids(to_plain(response), observed)
    listed = IN_ANY_ORDER.get(step.do)
    if listed is not None:
        fields[listed] = sorted(fields.get(listed, []), key=str)
    if step.do == "HashKV" and observed.has_chosen_lease:
        # The hash includes server-chosen lease IDs.
        fields["hash"] = type(fields.get("hash")).__name__
    for name in TYPE_ONLY_FIELDS.get(step.do, ()):
        if name in fields:
            fields[name] = type(fields[name]).__name__
    if version == OLDER_ETCD:
        for name in SINCE_3_6.get(step.do, ()):
            fields.pop(name, None)
    if step.do in VERSIONS:
        for name in ("version", "storageVersion"):
            fields[name] = fields.get(name, "").count(".")
    if "errors" in fields:  # in 3.7, the number of spaces between words varies by build
        fields["errors"] = [" ".join(error.split()) for error in fields["errors"]]
    if "members" in fields:
        fields["members"] = bool(fields["members"])
    if step.do == "Authenticate":
        fields["token"] = bool(fields.get("token"))
    if "authRevision" in fields:
        fields["authRevision"] -= observed.auth_revision
    return fields


def _refusal(response: RpcFailed) -> dict[str, Any]:
    # These have the client's text.
    ours_to_say = response.code not in ("DEADLINE_EXCEEDED", "CANCELLED")
    return {"code": response.code, "text": response.text if ours_to_say else ""}


def with_symbolic_ids(value: Any, observed: ObservedState, name: str = "") -> Any:
    """Return a plain value in which symbols replace the IDs that a server has chosen."""
    if isinstance(value, dict):
        return {key: with_symbolic_ids(one, observed, key) for key, one in value.items()}
    if isinstance(value, list):
        return [with_symbolic_ids(one, observed, name) for one in value]
    if isinstance(value, bytes):
        for number, lease in enumerate(observed.leases):
            ending = b"/%x" % lease
            if value.endswith(ending):
                return value[: -len(ending)] + b"/lease%d" % number
        return CHOSEN_KEY.sub(b"/lease of nobody", value)
    if isinstance(value, str) and observed.member_id:
        return value.replace(str(observed.member_id), "member")
    if name in ("ID", "lease") and value in observed.leases:
        return f"lease{observed.leases.index(value)}"
    if name in ("ID", "lease") and MIN_CHOSEN_LEASE_ID <= value < MAX_LEASE_ID:
        return UNKNOWN_LEASE
    if name == "memberID" and value == observed.member_id:
        return "member"
    return value


def differences(ours: Any, theirs: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield (path, ours, theirs) for each position at which two plain values differ."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name in sorted({*ours, *theirs}):
            inner = f"{path}.{name}" if path else str(name)
            yield from differences(ours.get(name), theirs.get(name), inner)
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for number, (one, other) in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(one, other, f"{path}[{number}]")
    elif ours != theirs or type(ours) is not type(theirs):
        yield path or "answer", ours, theirs
