"""The lock checker: mutual exclusion while a holder's lease lives, and fencing afterwards.

Two clients may both believe that they hold a lock, because the lease of one expired while it was
paused. The checker counts this but does not report it as a violation. The guarantees are:

- *Mutual exclusion during the lease.* An acknowledged grant or renewal guarantees one TTL from the
  moment the request was sent. In that time no other client gets the lock and no fenced write is
  refused, unless the holder released the lock or revoked its lease.
- *Fencing at all times.* In revision order, the tokens of fenced writes never decrease. No fenced
  write is accepted after its lock was released or passed on, or after its lease is known to have
  ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from jepsen.checkers.leases import (
    MAX_LATE_EXPIRY_S,
    SECOND_NS,
    completed_ns,
    disturbances_ns,
    invoked_ns,
    latest_end_ns,
)
from jepsen.checkers.result import Result, by_key, describe, ended_before, overlap
from jepsen.history import NEVER, Event, Operation


@dataclass
class _Lease:
    """The operations on the lease to which a lock is attached."""

    ttl_s: float = 0.0
    grants_and_renewals: list[Operation] = field(default_factory=list)
    renewals: list[Operation] = field(default_factory=list)
    revokes: list[Operation] = field(default_factory=list)
    ends: list[Operation] = field(default_factory=list)

    def guaranteed_until(self) -> tuple[int, Operation | None]:
        """Return until when the lease is guaranteed, and the renewal that guarantees it."""
        if not self.renewals:
            return 0, None
        last = max(self.renewals, key=invoked_ns)
        return invoked_ns(last) + int(self.ttl_s * SECOND_NS), last


@dataclass
class _Locks:
    """The leases, releases and disturbances of a history, for all locks."""

    leases: Mapping[int, _Lease]
    releases: Mapping[tuple[str, int], Operation]
    """The first release of each (lock key, token), whether acknowledged or not."""
    disturbances: Sequence[tuple[int, int]]

    def lease(self, operation: Operation) -> _Lease:
        """Return the lease that an acquire or a fenced write refers to."""
        return self.leases.get((operation.request or {}).get("lease", 0), _Lease())

    def may_have_released(self, holder: Operation, before: int) -> bool:
        """Return whether the holder began a release or a revoke before history index ``before``."""
        release = self.releases.get(_token(holder))
        given = [*self.lease(holder).revokes, *([release] if release else [])]
        return any(each.start < before for each in given)


def check_locks(operations: Sequence[Operation], events: Iterable[Event] = ()) -> Result:
    """Check every lock of a lock workload. ``events`` is the complete history."""
    result = Result("lock")
    result.operations = sum(1 for each in operations if each.is_ok)
    releases = [each for each in operations if each.f == "release" and each.may_have_happened]
    locks = _Locks(
        _leases(operations), {_token(each): each for each in reversed(releases)}, disturbances_ns(events, operations)
    )
    acquired = by_key(each for each in operations if each.f == "acquire" and each.is_ok)
    writes: dict[str, list[Operation]] = {}
    for each in operations:
        if each.f == "fenced" and each.is_ok:
            writes.setdefault(each.request["lock"], []).append(each)
    for holders in acquired.values():
        _check_tokens(result, holders)
        _check_holds(result, holders, locks)
        _check_exclusion(result, holders, locks)
    for lock, tried in writes.items():
        accepted = [each for each in tried if each.extra.get("succeeded", True)]
        for write in accepted:
            _check_write(result, write, acquired.get(lock, ()), locks)
        for write in tried:
            if write not in accepted:
                _check_refusal(result, write, locks)
        result.stats["writes_out_of_turn"] = result.stats.get("writes_out_of_turn", 0) + (len(tried) - len(accepted))
        _check_write_order(result, accepted)
    _count_unguarded(result, operations)
    return result


def _leases(operations: Iterable[Operation]) -> dict[int, _Lease]:
    leases: dict[int, _Lease] = {}
    for each in operations:
        if each.f not in ("grant", "keepalive", "revoke") or not each.may_have_happened:
            continue
        lease = leases.setdefault(each.request["id"], _Lease())
        if each.f == "revoke":
            lease.revokes.append(each)
            lease.ends += [each] * each.is_ok
            continue
        lease.grants_and_renewals.append(each)
        if each.f == "grant":
            lease.ttl_s = (each.response if each.is_ok else each.request)["ttl_s"]
        if each.is_ok:
            (lease.renewals if each.response["ttl_s"] > 0 else lease.ends).append(each)
    return leases


def _token(operation: Operation) -> tuple[str, int]:
    value = operation.request or {}
    if "token" not in value:
        value = operation.response
    return value["lock_key"], value["token"]


def _check_tokens(result: Result, holders: Sequence[Operation]) -> None:
    owners: dict[int, Operation] = {}
    for holder in holders:
        other = owners.setdefault(holder.response["token"], holder)
        if other.process != holder.process:
            text = f"{describe(other)} and {describe(holder)}"
            result.add("one token for two holders", text, other, holder)


def _check_holds(result: Result, holders: Sequence[Operation], locks: _Locks) -> None:
    """Count how often two clients believed that they held the lock. Lease expiry allows this."""
    ordered = sorted(holders, key=lambda holder: holder.end)
    for one, other in pairwise(ordered):
        release = locks.releases.get(_token(one))
        until = NEVER if release is None else release.start
        if other.end < until and not overlap(one, other):
            result.stats["overlapping_holds"] = result.stats.get("overlapping_holds", 0) + 1


def _check_exclusion(result: Result, holders: Sequence[Operation], locks: _Locks) -> None:
    """Check that no client acquired the lock while an older lock key certainly existed."""
    ordered = sorted(holders, key=lambda holder: holder.response["token"])
    for place, later in enumerate(ordered):
        for holder in ordered[:place]:
            until_ns, renewal = locks.lease(holder).guaranteed_until()
            if renewal is None or completed_ns(later) >= until_ns:
                continue
            if holder.response["token"] < later.response["token"] and not locks.may_have_released(holder, later.end):
                text = f"{describe(later)} although {describe(holder)} and {describe(renewal)}"
                result.add("taken while held", text, holder, renewal, later)


def _check_write(result: Result, write: Operation, holders: Sequence[Operation], locks: _Locks) -> None:
    token = write.request["token"]
    release = locks.releases.get(_token(write))
    if release is not None and ended_before(release, write):
        result.add("write after release", describe(write), release, write)
    lease = locks.lease(write)
    for end in lease.ends:
        if ended_before(end, write):
            text = f"{describe(write)} though {describe(end)}"
            result.add("write after the end of the lease", text, end, write)
            break
    if lease.grants_and_renewals:
        end_ns = latest_end_ns(lease.grants_and_renewals, locks.disturbances, lease.ttl_s + MAX_LATE_EXPIRY_S)
        if invoked_ns(write) > end_ns:
            result.add("write long after the TTL", describe(write), lease.grants_and_renewals[-1], write)
    for holder in holders:
        if holder.response["token"] > token and ended_before(holder, write):
            text = f"{describe(write)} though {describe(holder)} had the lock by then"
            result.add("write after loss", text, holder, write)
            break
    if all(holder.response["token"] != token for holder in holders):
        result.stats["writes_without_answered_acquire"] = result.stats.get("writes_without_answered_acquire", 0) + 1


def _check_refusal(result: Result, write: Operation, locks: _Locks) -> None:
    until_ns, renewal = locks.lease(write).guaranteed_until()
    if renewal is not None and completed_ns(write) < until_ns and not locks.may_have_released(write, write.end):
        text = f"{describe(write)} was refused although {describe(renewal)}"
        result.add("refused while held", text, renewal, write)


def _check_write_order(result: Result, writes: Iterable[Operation]) -> None:
    """Check that the tokens of fenced writes never decrease in revision order."""
    for highest, write in _token_regressions(writes):
        text = f"{describe(write)} after {describe(highest)}"
        result.add("token went back", text, highest, write)


def _count_unguarded(result: Result, operations: Iterable[Operation]) -> None:
    """Count the unfenced writes that came out of order, which fencing would have prevented."""
    writes = by_key(each for each in operations if each.f == "unfenced" and each.is_ok)
    result.stats["unguarded_out_of_turn"] = sum(1 for group in writes.values() for _ in _token_regressions(group))


def _token_regressions(writes: Iterable[Operation]) -> list[tuple[Operation, Operation]]:
    """Return (earlier write, write) for each write with a lower token than an earlier revision."""
    known: list[tuple[int, Any]] = [(each.revision, each) for each in writes if each.revision]
    highest: Operation | None = None
    regressions = []
    for _, write in sorted(known, key=lambda each: each[0]):
        if highest is not None and write.request["token"] < highest.request["token"]:
            regressions.append((highest, write))
        else:
            highest = write
    return regressions
