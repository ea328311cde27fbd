"""Checks that the order of revisions is consistent with real time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator

from jepsen.checkers.result import Result, describe
from jepsen.history import NEVER, Operation


def revision_rank(operation: Operation, *, writes: bool) -> int:
    """Return an operation's rank in revision order. A write precedes reads of its revision."""
    assert operation.revision is not None
    return 2 * operation.revision + (0 if writes else 1)


class RevisionFloor:
    """The highest position that a completed operation had reached, at each history index."""

    def __init__(self, completed: Iterable[tuple[int, int, Operation]]) -> None:
        """Take (completion index, position, operation) for each successful operation."""
        self._ends: list[int] = []
        self._highest: list[tuple[int, Operation]] = []
        for end, place, operation in sorted(completed, key=lambda each: each[0]):
            if not self._highest or place > self._highest[-1][0]:
                self._ends.append(end)
                self._highest.append((place, operation))

    def before(self, index: int) -> tuple[int, Operation | None]:
        """Return the highest position completed before event ``index``, and its operation."""
        count = bisect_right(self._ends, index)
        return self._highest[count - 1] if count else (0, None)


def with_revisions(operations: Iterable[Operation]) -> Iterator[Operation]:
    """Yield the linearizable operations whose response has a revision."""
    for each in operations:
        if each.revision is not None and not each.serializable:
            yield each


def check_order(
    result: Result, succeeded: Iterable[tuple[Operation, bool]], *, kind: str = "real-time order"
) -> RevisionFloor:
    """Report each operation that took effect before another one that had already completed.

    ``succeeded`` pairs each linearizable operation with whether it created its revision. Two writes
    at the same revision are also a violation.
    """
    placed = [(each, revision_rank(each, writes=writes), writes) for each, writes in succeeded]
    floor = RevisionFloor((each.end, place, each) for each, place, _ in placed if each.end != NEVER)
    writers: dict[int, Operation] = {}
    for operation, place, writes in placed:
        least, earlier = floor.before(operation.start)
        if earlier is not None and (place < least or (writes and place == least)):
            result.add(
                kind,
                f"{describe(operation)} took effect before {describe(earlier)}, which had ended before it began",
                earlier,
                operation,
            )
        if writes:
            other = writers.setdefault(place, operation)
            if other is not operation:
                result.add(
                    "two writes at one revision", f"{describe(other)} and {describe(operation)}", other, operation
                )
    return floor
