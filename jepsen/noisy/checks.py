"""The verdict on the requests of Kubernetes and on the observations of each phase."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jepsen.checkers.result import Result
from jepsen.history import NEMESIS, Event, Operation
from jepsen.noisy.phases import QUIET
from jepsen.noisy.pressure import DISK_FULL

NOSPACE = "etcdserver: mvcc: database space exceeded"
WRITES = frozenset({"txn", "grant", "revoke", "compact", "login"})
BETWEEN = "between phases"
SECOND_CLUSTER = "second_cluster"
"""The key under which the record of a phase has the observations of the second cluster."""
OVERLOAD = re.compile(r"deadline.exceeded|timed out|too many requests", re.IGNORECASE)
"""The errors of a correct server that lacks CPU time."""
COMPACTED = "etcdserver: mvcc: required revision has been compacted"


def phase_finder(events: Sequence[Event]) -> Callable[[int], str]:
    """Return a function that maps a time of a history to the phase that was running."""
    marks = [event for event in events if event.process == NEMESIS]
    times_ns = [mark.time_ns for mark in marks]
    names = [BETWEEN]
    for mark in marks:
        phase = mark.value["nemesis"]
        names.append({"start": phase, "stop": f"after {phase}", "recovered": BETWEEN}[mark.f])
    return lambda time_ns: names[bisect_right(times_ns, time_ns)]


def is_nospace(operation: Operation) -> bool:
    """Return whether a write or a snapshot was refused for lack of disk space."""
    error = (operation.completion and operation.completion.error) or ""
    if operation.f == "snapshot":  # needs space for a copy, and has a message of its own
        return error.startswith("RESOURCE_EXHAUSTED") and DISK_FULL.search(error) is not None
    return operation.f in WRITES and error.endswith(NOSPACE)


def check_requests(
    operations: Sequence[Operation], events: Sequence[Event], *, allows_overload: bool = False
) -> Result:
    """Require that every request succeeds, except by NOSPACE from an attack until its recovery.

    With ``allows_overload``, a request may also fail from overload in that period, and a slow
    paginated list may outlive its revision.
    """
    result = Result("etcd requests", operations=len(operations))
    phase_at = phase_finder(events)
    for operation in operations:
        if operation.is_ok:
            continue
        completion = operation.completion
        began = phase_at(operation.invocation.time_ns)
        ended = began if completion is None else phase_at(completion.time_ns)
        error = "no response" if completion is None else completion.error or ""
        if allows_overload and operation.f == "range" and error.endswith(COMPACTED):
            continue
        is_allowed = is_nospace(operation) or (allows_overload and OVERLOAD.search(error))
        if is_allowed and not {began, ended} <= {QUIET, f"after {QUIET}", BETWEEN}:
            continue
        result.add(f"{operation.f} failed", f"{ended}, on {operation.node}: {error}", operation)
    return result


def check_servers(records: Sequence[Mapping[str, Any]], memory_bytes: int) -> Result:
    """Require of each phase: no exit, no election, memory below the cap, and recovery."""
    result = _check_survival("servers", records, memory_bytes)
    for record in records:
        before, after = record["leadership"]
        if any(before.get(name, view) != view for name, view in after.items()):
            result.add("election", f"{record['phase']}: term and leader were {before}, then {after}")
    return result


def check_second_cluster(records: Sequence[Mapping[str, Any]], memory_bytes: int) -> Result:
    """Require the same of the second cluster, but allow elections: its leader may get no CPU time."""
    return _check_survival("second cluster", [record[SECOND_CLUSTER] for record in records], memory_bytes)


def _check_survival(checker: str, records: Sequence[Mapping[str, Any]], memory_bytes: int) -> Result:
    result = Result(checker, operations=len(records))
    for record in records:
        phase = record["phase"]
        for name, member in record["members"].items():
            if member["oom_kills"]:
                result.add("out of memory", f"{phase}: the kernel killed a process of {name}")
            elif not member["is_capped"] and member["peak_memory_bytes"] > memory_bytes:
                result.add("out of memory", f"{phase}: {name} used {member['peak_memory_bytes']} B")
            if member["exit"] is not None:
                result.add("server exited", f"{phase}: {name} {member['exit']}")
        if record["recovery_error"] is not None:
            result.add("no recovery", f"{phase}: {record['recovery_error']}")
    return result


def check_pressure(records: Sequence[Mapping[str, Any]]) -> Result:
    """Leave the run undecided if a phase did not exert its pressure."""
    missing = [f"{record['phase']}: {text}" for record in records for text in record["missing"]]
    return Result("pressure", operations=len(records), undecided="; ".join(missing) or None)
