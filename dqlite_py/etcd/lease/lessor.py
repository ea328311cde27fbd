"""The leader's in-memory table of lease deadlines.

It does no I/O, and callers pass in the current time. Deadlines exist only while this member is the
leader. A TTL is a lower bound: a lease never expires early, and once it has expired it cannot be
renewed.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

MAX_EXPIRIES_PER_SECOND = 750  # after a leader change, deadlines are spread out to about this rate
_HEAP_SLACK = 64
REVOKE_RETRY_DELAY_S = 3.0


@dataclass(slots=True)
class _Lease:
    ttl_s: int
    deadline_s: float
    is_revoking: bool = False  # expired and handed out for revocation, so it cannot be renewed


class RenewalFailure(Enum):
    """The reason why a lease could not be renewed."""

    UNKNOWN = "unknown"
    EXPIRED = "expired"  # the revocation is not applied yet; the caller must wait for it


class Lessor:
    """Tracks the deadline of every lease, in seconds on the leader's monotonic clock."""

    def __init__(self, *, grace_s: float) -> None:
        """Create an empty table of lease deadlines.

        When this member becomes the leader, every lease gets ``grace_s`` extra seconds, because no
        lease could be renewed during the election.
        """
        self.grace_period_s = grace_s
        self._leases: dict[int, _Lease] = {}
        # One entry per lease. A renewal does not move the entry; it is reinserted when it reaches
        # the top.
        self._heap: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._leases)

    def promote(self, leases: Iterable[tuple[int, int]], now_s: float) -> None:
        """Start tracking ``leases``, given as (id, ttl_s), when this member becomes the leader.

        Each lease gets its full TTL plus the grace period. If more than ``MAX_EXPIRIES_PER_SECOND``
        would expire in one second, the excess is postponed. A lease with a TTL of 0 is already
        partly revoked and expires immediately.
        """
        self.demote()
        window_s, used = 0.0, 0
        for lease, ttl_s in sorted(leases, key=lambda item: item[1]):
            if not ttl_s:
                self._add(lease, 0, now_s)
                continue
            deadline_s = now_s + ttl_s + self.grace_period_s
            if deadline_s >= window_s + 1.0:
                window_s, used = deadline_s, 0
            elif used >= MAX_EXPIRIES_PER_SECOND:
                window_s, used = window_s + 1.0, 0
            used += 1
            self._add(lease, ttl_s, max(deadline_s, window_s))

    def demote(self) -> None:
        """Drop all deadlines, because this member is no longer the leader."""
        self._leases.clear()
        self._heap.clear()

    def reconcile(self, leases: Iterable[tuple[int, int]], now_s: float) -> None:
        """Synchronize the tracked leases with ``leases``, the complete list from the database.

        A lease that is not tracked yet starts with its full TTL. A tracked lease that is not in the
        list is dropped.
        """
        current = dict(leases)
        for lease in [lease for lease in self._leases if lease not in current]:
            self.remove_lease(lease)
        for lease, ttl_s in current.items():
            if lease not in self._leases:
                self.add_lease(lease, ttl_s, now_s)

    def add_lease(self, lease: int, ttl_s: int, now_s: float) -> None:
        """Start the TTL of a lease whose grant was committed, unless it is already tracked."""
        if lease not in self._leases:
            self._add(lease, ttl_s, now_s + ttl_s)

    def remove_lease(self, lease: int) -> None:
        """Stop tracking a lease whose revocation was committed. An unknown lease is ignored."""
        self._leases.pop(lease, None)
        if len(self._heap) > 2 * len(self._leases) + _HEAP_SLACK:
            # Rebuild the heap, or entries of revoked leases would stay in it for their whole TTL.
            kept = ((entry.deadline_s, lease) for lease, entry in self._leases.items())
            self._heap = list(kept)
            heapq.heapify(self._heap)

    def renew(self, lease: int, now_s: float) -> int | RenewalFailure:
        """Restart a lease's TTL. Returns the TTL, or the reason why the lease cannot be renewed."""
        entry = self._leases.get(lease)
        if entry is None:
            return RenewalFailure.UNKNOWN
        if entry.is_revoking or now_s >= entry.deadline_s:
            return RenewalFailure.EXPIRED
        entry.deadline_s = now_s + entry.ttl_s
        return entry.ttl_s

    def extend_all(self, length_s: float) -> None:
        """Extend every lease by ``length_s`` seconds.

        This is used after the server process was stalled, because clients could not renew their
        leases during that time.
        """
        for lease in self._leases.values():
            lease.deadline_s += length_s

    def remaining_s(self, lease: int, now_s: float) -> tuple[float, int] | None:
        """Return a lease's remaining and granted TTL in seconds, or None if it is unknown."""
        entry = self._leases.get(lease)
        if entry is None:
            return None
        remaining_s = 0.0 if entry.is_revoking else max(0.0, entry.deadline_s - now_s)
        return remaining_s, entry.ttl_s

    def take_expired(self, now_s: float, limit: int) -> list[int]:
        """Return up to ``limit`` expired leases, oldest first, and mark them as being revoked."""
        result: list[int] = []
        while self._heap and len(result) < limit and self._heap[0][0] <= now_s:
            _, lease = heapq.heappop(self._heap)
            entry = self._leases.get(lease)
            if entry is None:
                continue
            if entry.deadline_s > now_s:
                heapq.heappush(self._heap, (entry.deadline_s, lease))
                continue
            if not entry.is_revoking:
                entry.is_revoking = True
                result.append(lease)
        return result

    def is_revoking(self, lease: int) -> bool:
        """Return whether a lease has expired and its revocation has begun but is not finished."""
        entry = self._leases.get(lease)
        return entry is not None and entry.is_revoking

    def retry_revoke_later(self, lease: int, now_s: float) -> None:
        """Schedule another attempt to revoke an expired lease, after a failed one.

        ``take_expired`` returns the lease again after a delay. It cannot be renewed in the
        meantime.
        """
        entry = self._leases.get(lease)
        if entry is not None and entry.is_revoking:
            entry.is_revoking = False
            heapq.heappush(self._heap, (now_s + REVOKE_RETRY_DELAY_S, lease))

    def _add(self, lease: int, ttl_s: int, deadline_s: float) -> None:
        self._leases[lease] = _Lease(ttl_s, deadline_s)
        heapq.heappush(self._heap, (deadline_s, lease))
