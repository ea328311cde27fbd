"""Normalization of responses to plain values that must be equal, and their comparison."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from dqlite_py.pb import rpc_pb2 as rpc
from tests.differential.side import Answer, Known
from tests.differential.steps import Step
from tests.kit.etcd_client import Refused
from tests.kit.products import OLDER, EtcdVersion
from tests.kit.requests import Request, comparable

OF_ONE_SERVER = ("cluster_id", "member_id", "raft_term")
# Server-specific fields, of which only the type is compared.
SHOWN_ONLY = {
    "Status": {"dbSize", "dbSizeInUse", "leader", "raftIndex", "raftTerm", "raftAppliedIndex"},
    "Hash": {"hash"},
}
# Fields that 3.6 has and 3.5.1 lacks.
SINCE_3_6 = {
    "Status": {"storageVersion", "dbSizeQuota", "downgradeInfo"},
    "HashKV": {"hash_revision"},
}
# Lists that etcd returns in map order.
IN_ANY_ORDER = {"LeaseLeases": "leases", "Alarm": "alarms", "Status": "errors"}
# Lease IDs that a server chooses are large. One that no response has returned gets a placeholder.
CHOSEN = 2**48
NOBODYS = "lease of nobody"
GIVEN = 2**63 - 1
CHOSEN_KEY = re.compile(rb"/[0-9a-f]{13,16}$")
VERSIONS = {"Status", "Downgrade"}


def plain(message: Message) -> dict[str, Any]:
    """Return the set fields of a message as printable values, without the header's IDs."""
    found: dict[str, Any] = {}
    for about, value in message.ListFields():
        if about.name in OF_ONE_SERVER:
            continue
        if about.message_type is not None:
            found[about.name] = (
                [plain(one) for one in value] if isinstance(value, _repeated()) else plain(value)
            )
        elif isinstance(value, _repeated()):
            found[about.name] = list(value)
        else:
            found[about.name] = value
    return found


def _repeated() -> tuple[type, ...]:
    return (type(rpc.RangeResponse().kvs), type(rpc.AuthUserListResponse().users))


def compared(
    step: Step, request: Any, answer: Answer, known: Known, version: EtcdVersion
) -> dict[str, Any]:
    """Normalize a response for comparison: symbolic IDs, and a canonical order for lists."""
    if isinstance(answer, Refused):
        return _refusal(answer)
    if step.do in ("Range", "Txn", "LeaseTimeToLive", "LeaseLeases"):
        settled = comparable(Request(step.do, request), answer)
        if isinstance(settled, tuple):
            order, answer = settled
            return {**_named(plain(answer), known), "sorted by": order}
        answer = settled
    found = _named(plain(answer), known)
    listed = IN_ANY_ORDER.get(step.do)
    if listed is not None:
        found[listed] = sorted(found.get(listed, []), key=str)
    if step.do == "HashKV" and known.chose:
        # The hash includes server-chosen lease IDs.
        found["hash"] = type(found.get("hash")).__name__
    for name in SHOWN_ONLY.get(step.do, ()):
        if name in found:
            found[name] = type(found[name]).__name__
    if version == OLDER:
        for name in SINCE_3_6.get(step.do, ()):
            found.pop(name, None)
    if step.do in VERSIONS:
        for name in ("version", "storageVersion"):
            found[name] = found.get(name, "").count(".")
    if "errors" in found:  # in 3.7, the number of spaces between words varies by build
        found["errors"] = [" ".join(error.split()) for error in found["errors"]]
    if "members" in found:
        found["members"] = bool(found["members"])
    if step.do == "Authenticate":
        found["token"] = bool(found.get("token"))
    if "authRevision" in found:
        found["authRevision"] -= known.auth_revision
    return found


def _refusal(answer: Refused) -> dict[str, Any]:
    # These have the client's text.
    ours_to_say = answer.code not in ("DEADLINE_EXCEEDED", "CANCELLED")
    return {"code": answer.code, "text": answer.text if ours_to_say else ""}


def _named(value: Any, known: Known, name: str = "") -> Any:
    if isinstance(value, dict):
        return {key: _named(one, known, key) for key, one in value.items()}
    if isinstance(value, list):
        return [_named(one, known, name) for one in value]
    if isinstance(value, bytes):
        for number, lease in enumerate(known.leases):
            ending = b"/%x" % lease
            if value.endswith(ending):
                return value[: -len(ending)] + b"/lease%d" % number
        return CHOSEN_KEY.sub(b"/lease of nobody", value)
    if isinstance(value, str) and known.member_id:
        return value.replace(str(known.member_id), "member")
    if name in ("ID", "lease") and value in known.leases:
        return f"lease{known.leases.index(value)}"
    if name in ("ID", "lease") and CHOSEN <= value < GIVEN:
        return NOBODYS
    if name == "memberID" and value == known.member_id:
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
