"""The result of a checker, and functions on operations that all checkers use."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from jepsen.history import NEVER, Operation

MAX_VIOLATIONS_PER_KIND = 8
"""A result stores this many violations of each kind and only counts the rest."""


@dataclass(frozen=True, slots=True)
class Violation:
    """One violated guarantee: its kind, a description, and the events that prove it."""

    kind: str
    message: str
    indexes: tuple[int, ...] = ()

    def to_json(self) -> dict[str, Any]:
        """Return the violation as a JSON object."""
        return {"kind": self.kind, "message": self.message, "indexes": list(self.indexes)}


@dataclass(slots=True)
class Result:
    """The verdict of one checker. ``undecided`` says why it has none, which fails the run."""

    checker: str
    operations: int = 0
    violations: list[Violation] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    undecided: str | None = None
    stats: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0

    @property
    def violation_count(self) -> int:
        """The number of violations found, including those that were only counted."""
        return sum(self.counts.values())

    @property
    def valid(self) -> bool | str:
        """True, False or "unknown". A violation makes it False even if the rest is undecided."""
        if self.counts:
            return False
        return "unknown" if self.undecided else True

    def add(self, kind: str, message: str, *involved: Operation, indexes: Iterable[int] = ()) -> None:
        """Add a violation, with the operations and event indexes that prove it."""
        self.counts[kind] = self.counts.get(kind, 0) + 1
        if self.counts[kind] <= MAX_VIOLATIONS_PER_KIND:
            evidence = events_of(involved) | set(indexes)
            self.violations.append(Violation(kind, message, tuple(sorted(evidence))))

    def kinds(self) -> set[str]:
        """Return the names of the violations."""
        return set(self.counts)

    def to_json(self) -> dict[str, Any]:
        """Return the verdict as a JSON object."""
        return {
            "checker": self.checker,
            "valid": self.valid,
            "operations": self.operations,
            "violations": [violation.to_json() for violation in self.violations],
            "violation_count": self.violation_count,
            "counts": dict(self.counts),
            "undecided": self.undecided,
            "stats": dict(self.stats),
            "seconds": round(self.seconds, 3),
        }


class Deadline:
    """The time by which a checker must finish."""

    def __init__(self, time_limit_s: float) -> None:
        self.time_limit_s = time_limit_s
        self._end_s = time.monotonic() + time_limit_s

    def has_passed(self) -> bool:
        """Return whether the deadline has passed."""
        return time.monotonic() > self._end_s


def events_of(operations: Iterable[Operation]) -> set[int]:
    """Return the indexes of the events of some operations."""
    indexes: set[int] = set()
    for operation in operations:
        indexes.add(operation.start)
        if operation.completion is not None:
            indexes.add(operation.completion.index)
    return indexes


def describe(operation: Operation) -> str:
    """Return a one-line description of an operation's request and response."""
    outcome = operation.type if operation.response is None else f"{operation.type} {operation.response}"
    revision = "" if operation.revision is None else f" at revision {operation.revision}"
    key = "" if operation.key is None else f" {operation.key}"
    return f"[{operation.start}] {operation.f}{key} {operation.request} -> {outcome}{revision}"


def truncate(value: Any, limit: int = 160) -> str:
    """Return a value as text of bounded length."""
    text = str(value)
    return text if len(text) <= limit else text[: limit - 3] + "..."


def overlap(first: Operation, second: Operation) -> bool:
    """Return whether neither operation ended before the other began."""
    return first.start < second.end and second.start < first.end


def by_key(operations: Iterable[Operation]) -> Mapping[str, list[Operation]]:
    """Group operations by key, in the order of invocation."""
    groups: dict[str, list[Operation]] = {}
    for operation in operations:
        groups.setdefault(operation.key or "", []).append(operation)
    return groups


def ended_before(first: Operation, second: Operation) -> bool:
    """Return whether the first operation completed before the second was invoked."""
    return first.end != NEVER and first.end < second.start
