"""The lease checker: a key lives as long as its lease, and a lease as long as it is renewed.

No early expiry. An acknowledged grant or renewal guarantees a full TTL from the moment at which the
store acted, which is not before the request was sent. So no sign of expiry (a missing key, or a
renewal that returns TTL 0) may appear within one TTL of *sending* an acknowledged renewal, unless
the lease was revoked.

No late expiry. The keys must be gone one TTL plus ``late_s`` after the last grant or renewal that
may have taken effect. A new leader may restart every TTL. The period therefore restarts when a
fault ends, and again when the store first responds after the resulting outage. ``late_s`` covers
all other elections.

Atomic expiry. No revision contains only some of the keys of a lease.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from jepsen.checkers.result import Result, describe, ended_before
from jepsen.history import INFO, NEMESIS, OK, Event, Operation

SECOND_NS = 1_000_000_000
MAX_LATE_EXPIRY_S = 10.0


@dataclass
class _Lease:
    id: str
    ttl_s: float = 0.0
    grant: Operation | None = None
    renewals: list[Operation] = field(default_factory=list)
    attempts: list[Operation] = field(default_factory=list)
    revokes: list[Operation] = field(default_factory=list)
    puts: dict[str, Operation] = field(default_factory=dict)
    alive: list[Operation] = field(default_factory=list)
    gone: list[Operation] = field(default_factory=list)


def check_leases(
    operations: Sequence[Operation],
    events: Iterable[Event] = (),
    *,
    early_s: float = 0.0,
    late_s: float = MAX_LATE_EXPIRY_S,
) -> Result:
    """Check every lease of a lease workload.

    ``events`` is the complete history, which shows when faults ended. ``early_s`` is the tolerance
    for clocks that a fault sped up. ``late_s`` is how long a lease may outlive its TTL.
    """
    began_s = time.monotonic()
    result = Result("lease")
    result.operations = sum(1 for each in operations if each.is_ok)
    disturbances = disturbances_ns(events, operations)
    leases = _collect_leases(operations)
    result.stats["leases"] = len(leases)
    for lease in leases.values():
        _check_grant(result, lease)
        _check_early(result, lease, early_s)
        _check_late(result, lease, disturbances, late_s)
        _check_revoked(result, lease)
        _check_atomic_expiry(result, lease)
    result.stats["seen_gone"] = sum(1 for lease in leases.values() if lease.gone)
    result.seconds = time.monotonic() - began_s
    return result


def _collect_leases(operations: Sequence[Operation]) -> dict[str, _Lease]:
    leases: dict[str, _Lease] = {}
    owner: dict[str, _Lease] = {}
    for each in operations:
        if each.f == "observe" or not each.may_have_happened:
            continue
        request: dict[str, Any] = each.request
        lease = leases.setdefault(str(request["id"]), _Lease(str(request["id"])))
        if each.f == "grant":
            lease.grant = each
            lease.ttl_s = each.response["ttl_s"] if each.is_ok else request["ttl_s"]
            (lease.renewals if each.is_ok else lease.attempts).append(each)
        elif each.f == "keepalive":
            if not each.is_ok:
                lease.attempts.append(each)
            elif each.response["ttl_s"] > 0:
                lease.renewals.append(each)
            else:
                lease.gone.append(each)
        elif each.f == "revoke":
            lease.revokes.append(each)
        elif each.f == "put" and each.key is not None:
            lease.puts[each.key] = each
            owner[each.key] = lease
            if each.is_ok:
                # A successful put proves that the lease was alive.
                lease.alive.append(each)
    for each in operations:
        if each.f == "observe" and each.is_ok and each.key in owner and not each.serializable:
            lease = owner[each.key]
            if each.response is not None:
                lease.alive.append(each)
            elif ended_before(lease.puts[each.key], each) and lease.puts[each.key].is_ok:
                lease.gone.append(each)
    return leases


def invoked_ns(operation: Operation) -> int:
    """Return the time at which an operation was invoked."""
    return operation.invocation.time_ns


def completed_ns(operation: Operation) -> int:
    """Return the time at which an operation completed, or its invocation time if it never did."""
    completion = operation.completion
    return operation.invocation.time_ns if completion is None else completion.time_ns


def disturbances_ns(events: Iterable[Event], operations: Iterable[Operation]) -> list[tuple[int, int]]:
    """Return the (start, end) periods in which a new leader may have restarted every lease's TTL.

    A period starts at each nemesis event. If operations failed after the event, the period lasts
    until the first success, because killed members may take long to return.
    """
    faults_ns = sorted(e.time_ns for e in events if e.process == NEMESIS and e.type == INFO)
    ended = sorted(
        (completed_ns(each), each.is_ok) for each in operations if each.completion is not None and not each.serializable
    )
    periods = []
    for fault_ns in faults_ns:
        first = place = bisect_left(ended, (fault_ns, False))
        while place < len(ended) and not ended[place][1]:
            place += 1
        was_out = first < place < len(ended)
        periods.append((fault_ns, ended[place][0] if was_out else fault_ns))
    return periods


def latest_end_ns(acts: Iterable[Operation], disturbances: Iterable[tuple[int, int]], span_s: float) -> int:
    """Return when a lease must have expired: ``span_s`` after its last renewal or disturbance."""
    span_ns = int(span_s * SECOND_NS)
    last_ns = max(completed_ns(each) for each in acts)
    for from_ns, until_ns in disturbances:
        if from_ns <= last_ns + span_ns:
            last_ns = max(last_ns, until_ns)
    return last_ns + span_ns


def _check_grant(result: Result, lease: _Lease) -> None:
    grant = lease.grant
    if grant is not None and grant.type == OK and grant.response["ttl_s"] < grant.request["ttl_s"]:
        result.add("granted for less", describe(grant), grant)


def _check_early(result: Result, lease: _Lease, early_s: float) -> None:
    for sign in lease.gone:
        if any(revoke.start < sign.end for revoke in lease.revokes):
            continue
        for renewal in lease.renewals:
            promised_ns = invoked_ns(renewal) + int((lease.ttl_s - early_s) * SECOND_NS)
            if completed_ns(sign) >= promised_ns:
                continue
            kind = "revived" if ended_before(sign, renewal) else "expired early"
            text = f"{describe(sign)} although {describe(renewal)} promised {lease.ttl_s} s"
            result.add(kind, text, renewal, sign)
            break


def _check_late(result: Result, lease: _Lease, disturbances: Sequence[tuple[int, int]], late_s: float) -> None:
    acts = [*lease.renewals, *lease.attempts]
    if not acts:
        return
    end_ns = latest_end_ns(acts, disturbances, lease.ttl_s + late_s)
    late_reads = [each for each in (*lease.alive, *lease.gone) if invoked_ns(each) > end_ns]
    result.stats["looked_late"] = result.stats.get("looked_late", 0) + len(late_reads)
    for observation in lease.alive:
        if invoked_ns(observation) > end_ns:
            over_s = (invoked_ns(observation) - end_ns) / SECOND_NS + late_s
            text = f"{describe(observation)}, {over_s:.1f} s after the TTL of its lease"
            result.add("kept past expiry", text, max(acts, key=completed_ns), observation)


def _check_revoked(result: Result, lease: _Lease) -> None:
    done = [revoke for revoke in lease.revokes if revoke.is_ok]
    for revoke in done[:1]:
        for each in (*lease.alive, *lease.renewals):
            if ended_before(revoke, each):
                text = f"{describe(each)} after {describe(revoke)}"
                result.add("alive after revoke", text, revoke, each)


def _check_atomic_expiry(result: Result, lease: _Lease) -> None:
    """Check that all keys of a lease disappear in one revision and never return."""
    gone = [each for each in lease.gone if each.f == "observe" and each.revision is not None]
    if not gone:
        return
    first = min(gone, key=lambda each: each.revision or 0)
    for observation in lease.alive:
        if observation.revision is not None and observation.revision >= (first.revision or 0):
            text = f"{describe(first)} but {describe(observation)}"
            result.add("torn expiry", text, first, observation)
