"""Online checkers for lost writes, stale reads, and the order of watch events."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

ABSENT = 0
"""The value of a slot that was never written. Written values are positive and unique."""


class Ledger:
    """The values that a linearizable read may return from the slots of a single writer."""

    def __init__(self) -> None:
        self.acknowledged: dict[int, int] = {}
        # A write without a response may take effect at any later time, or never.
        self._unknown: defaultdict[int, set[int]] = defaultdict(set)

    def attempt(self, slot: int, value: int) -> None:
        self._unknown[slot].add(value)

    def acknowledge(self, slot: int, value: int) -> None:
        self._unknown[slot].remove(value)
        self.acknowledged[slot] = value

    def observe(self, slot: int, value: int) -> None:
        """Record the result of a read. A write that has been read counts as acknowledged."""
        if value in self._unknown[slot]:
            self.acknowledge(slot, value)

    def mismatch(self, slot: int, value: int) -> str:
        """Return why a read must not return ``value`` now, or "" if it may."""
        expected = self.acknowledged.get(slot, ABSENT)
        if value == expected or value in self._unknown[slot]:
            return ""
        return f"slot {slot} has the value {value}, but {expected} was acknowledged"


class WatchOrder:
    """Checks that a watch of all keys delivers every revision once, in order and in one response."""

    def __init__(self, revision: int) -> None:
        self.revision = revision  # the last one delivered
        self.events = 0

    def mismatches(self, events: Sequence[tuple[int, bytes]]) -> list[str]:
        """Consume the revisions and keys of one response, and return what is wrong with them."""
        problems = []
        keys: set[bytes] = set()  # of the current revision
        for revision, key in events:
            if revision > self.revision + 1:
                problems.append(f"skipped from revision {self.revision} to {revision}")
            if revision > self.revision:
                self.revision, keys = revision, set()
            elif revision < self.revision or not keys or key in keys:
                problems.append(f"repeated revision {revision} after {self.revision}")
            keys.add(key)
        self.events += len(events)
        return problems
