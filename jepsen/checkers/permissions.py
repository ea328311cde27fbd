"""The auth checker: a change of password or permission takes effect atomically on all members.

"This user may access that range" and "this password of that user is valid" are modelled as boolean
registers, called facts. A grant, a revocation, a password change or the deletion of a user writes
them. Every response to a user reads them: a served request implies both facts, and a denial implies
a valid password without the permission. Each fact must be linearizable. So no member serves a
request sent after an acknowledged revocation, or denies one sent after an acknowledged grant.

A write of unknown outcome counts as complete once a read has observed it. A refused write must
never be visible, and no request may be served without a login.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from jepsen.checkers.linearizable import LinearizationSearch, Undecided
from jepsen.checkers.result import Deadline, Result, describe
from jepsen.history import OK, Operation
from jepsen.model.fact import FactModel, FactName, read_call, write_call

ROOT = "root"
DONE, DENIED, BAD_LOGIN, NO_LOGIN = "done", "denied", "bad login", "nobody"
"""The outcomes of a user's request. The last two mean an invalid login and a missing login."""

VIOLATION_KINDS = {
    ("may", True): "served without permission",
    ("may", False): "denied with permission",
    ("password", True): "served with a login that is over",
    ("password", False): "a good login refused",
}


def check_permissions(operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> Result:
    """Check an auth workload."""
    began_s = time.monotonic()
    result = Result("permissions")
    result.operations = sum(1 for each in operations if each.is_ok)
    writers = {
        each.request["value"]: each
        for each in operations
        if each.f in ("write", "intrude") and each.request.get("value") is not None
    }
    seen = _first_reads(operations)
    for value, reader in seen.items():
        writer = writers.get(value)
        if writer is None:
            result.add("out of nowhere", describe(reader), reader)
        elif not writer.may_have_happened or (writer.is_ok and writer.response["outcome"] != DONE):
            text = f"{describe(writer)}, but {describe(reader)}"
            result.add("a refused write took effect", text, writer, reader)
    for each in operations:
        if each.is_ok and each.f == "intrude" and each.response["outcome"] == DONE:
            result.add("served without a login", describe(each), each)
        elif each.is_ok and _user_of(each) == ROOT and each.response["outcome"] != DONE:
            result.add("root refused", describe(each), each)
    _check_facts(result, [_resolve_observed_write(each, seen) for each in operations], Deadline(time_limit_s))
    result.seconds = time.monotonic() - began_s
    return result


def _user_of(operation: Operation) -> str | None:
    return operation.request["user"] if operation.f in ("read", "write") else None


def _first_reads(operations: Iterable[Operation]) -> dict[int, Operation]:
    """Return, for each value, the read that completed first among those that observed it."""
    seen: dict[int, Operation] = {}
    reads = [each for each in operations if each.is_ok and (each.response or {}).get("values")]
    for each in sorted(reads, key=lambda read: read.end):
        for value in each.response["values"]:
            seen.setdefault(value, each)
    return seen


def _resolve_observed_write(operation: Operation, seen: Mapping[int, Operation]) -> Operation:
    """Treat a write of unknown outcome as successful by the end of a read that observed it."""
    if operation.f != "write" or operation.is_ok or not operation.may_have_happened:
        return operation
    reader = seen.get(operation.request["value"])
    if reader is None or reader.completion is None:
        return operation
    done = replace(reader.completion, type=OK, value={"outcome": DONE}, extra={})
    return Operation(operation.invocation, done)


def _check_facts(result: Result, operations: Sequence[Operation], deadline: Deadline) -> None:
    versions: dict[str, set[int]] = {}
    for each in operations:
        if "version" in (each.request or {}) and each.request["version"] is not None:
            versions.setdefault(each.request["user"], set()).add(each.request["version"])
    facts: dict[FactName, list[tuple[Operation, bool, bool]]] = {}
    for each in operations:
        for fact, value, writes in _accessed_facts(each, versions):
            facts.setdefault(fact, []).append((each, value, writes))
    result.stats["facts"] = len(facts)
    result.stats["changes"] = sum(each.f in ("permit", "password") for each in operations)
    for fact, accesses in facts.items():
        calls = [write_call(each, value) if writes else read_call(each, value) for each, value, writes in accesses]
        try:
            stuck = LinearizationSearch(FactModel(), deadline).run(calls)
        except Undecided as reason:
            result.undecided = f"{fact}: {reason}"
            break
        if stuck is not None:
            culprit = stuck.call.operation
            changes = [each for each, _, writes in accesses if writes and each.start < culprit.end]
            last = describe(changes[-1]) if changes else "none"
            text = f"{describe(culprit)}; the last change: {last}"
            result.add(VIOLATION_KINDS[fact[0], stuck.call.response], text, culprit, *changes[-2:])


def _accessed_facts(operation: Operation, versions: Mapping[str, set[int]]) -> Iterator[tuple[FactName, bool, bool]]:
    """Yield (fact, value, is_write) for each fact that an operation reads or writes."""
    request = operation.request
    if operation.f == "permit" and operation.may_have_happened:
        yield ("may", request["user"], request["range"]), request["may"], True
    elif operation.f == "password" and operation.may_have_happened:
        for version in versions.get(request["user"], ()):
            yield ("password", request["user"], version), version == request["version"], True
    elif operation.is_ok and operation.f in ("login", "read", "write"):
        if request["user"] == ROOT:
            return
        outcome = operation.response["outcome"]
        password: FactName = ("password", request["user"], request["version"])
        yield password, outcome in (DONE, DENIED), False
        if operation.f != "login" and outcome in (DONE, DENIED):
            yield ("may", request["user"], request["range"]), outcome == DONE, False
