"""Checks that a recovered cluster contains a prefix of the writes of its predecessor.

A history has a ``cut`` wherever a cluster ended and a new one started from part of its data: a
snapshot, or the log of one survivor. The recovery command reports the last entry that it kept.
Acknowledged writes up to that entry must be present, and later ones must be gone. If no such number
is known for a store, reads reveal what was kept, and no write may be missing that preceded a
surviving write. This also holds across stores, because all of them are recovered to the same
moment.

Between two cuts, the sets must pass all checks of ``set_full``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from jepsen.checkers.result import Result, describe
from jepsen.checkers.set_full import check_sets
from jepsen.history import FAIL, INFO, NEMESIS, NEVER, Event, Operation

CUT = "cut"
INHERITED = "kept"


@dataclass(frozen=True)
class Cut:
    """The end of one cluster. ``last`` is the position of the last write that was kept, per store.

    ``min_last`` is a lower bound for ``last``: a position that the recovery source had reached.
    """

    index: int
    last: dict[str, int]
    min_last: dict[str, int]


def check_prefix(operations: Sequence[Operation], events: Iterable[Event]) -> Result:
    """Check the sets of several stores across every cut of a history.

    ``extra.order`` of an acknowledged ``add`` is its position among the writes of its store.
    """
    result = Result("prefix")
    cuts = list(find_cuts(events))
    before: list[Operation] = []
    edges = [-1, *(cut.index for cut in cuts), NEVER]
    eras = [_between_cuts(operations, start, end) for start, end in pairwise(edges)]
    for number, era in enumerate(eras):
        checked = check_sets([*before, *era])
        _merge_result(result, checked)
        if number < len(cuts):
            before = _CutCheck(cuts[number], [*before, *era], eras[number + 1], result).resolve_writes()
    result.stats["cuts"] = len(cuts)
    return result


def find_cuts(events: Iterable[Event]) -> Iterator[Cut]:
    """Yield the cuts of a history."""
    for event in events:
        if event.process == NEMESIS and event.f == CUT:
            detail = event.value["detail"]
            yield Cut(event.index, detail.get("last", {}), detail.get("had", {}))


def _between_cuts(operations: Sequence[Operation], start: int, end: int) -> list[Operation]:
    """Return the operations invoked between two cuts. Those that completed later become unknown."""
    invoked = [each for each in operations if start < each.start < end]
    return [
        each if each.completion is None or each.completion.index < end else _with_outcome(each, INFO)
        for each in invoked
    ]


class _CutCheck:
    """Decides which writes survived one cut, and checks that they form a prefix."""

    def __init__(self, cut: Cut, adds: Sequence[Operation], after: Sequence[Operation], result: Result) -> None:
        self._cut = cut
        self._adds = [each for each in adds if each.f == "add"]
        self._result = result
        self._seen: dict[str | None, set[Any]] = defaultdict(set)
        for read in after:
            if read.f == "read" and read.is_ok:
                self._seen[read.key].update(read.response)

    def resolve_writes(self) -> list[Operation]:
        """Return the writes with the outcomes that apply to the next cluster; lost writes fail."""
        for store, least in self._cut.min_last.items():
            if self._cut.last.get(store, least) < least:
                text = f"{store} was kept up to {self._cut.last[store]}, but had come to {least}"
                self._result.add("less than it had", text, indexes=[self._cut.index])
        kept: list[Operation] = []
        gone: list[Operation] = []
        unknown: list[Operation] = []
        for add in self._adds:
            is_kept = self._is_kept(add) if add.is_ok else None
            if is_kept is None:
                unknown.append(add)
            else:
                (kept if is_kept else gone).append(add)
        self._check_order(kept, gone, unknown)
        stats = self._result.stats
        stats["kept"] = stats.get("kept", 0) + len(kept)
        stats["gone"] = stats.get("gone", 0) + len(gone)
        return [*(_as_inherited(add) for add in kept), *(_with_outcome(add, FAIL) for add in gone), *unknown]

    def _is_kept(self, add: Operation) -> bool | None:
        """Return whether an acknowledged write must have survived; None without evidence."""
        if add.extra.get(INHERITED):
            return True
        last = self._cut.last.get(add.key or "")
        if last is not None:
            return int(add.extra["order"]) <= last
        if int(add.extra["order"]) <= self._cut.min_last.get(add.key or "", 0):
            return True
        return add.request in self._seen[add.key] if add.key in self._seen else None

    def _check_order(self, kept: Sequence[Operation], gone: Sequence[Operation], unknown: Sequence[Operation]) -> None:
        there = [*kept, *(add for add in unknown if add.request in self._seen[add.key])]
        newest = max(there, key=lambda add: add.start, default=None)
        highest: dict[str | None, Operation] = {}
        for add in sorted(kept, key=lambda add: int(add.extra.get("order", 0))):
            highest[add.key] = add
        for add in gone:
            later = highest.get(add.key)
            if newest is not None and add.end < newest.start:
                later = newest
            elif later is None or later.extra.get("order", 0) < add.extra["order"]:
                continue
            text = f"{describe(add)} is gone, and the later {describe(later)} is not"
            self._result.add("not a prefix", text, add, later)


def _with_outcome(operation: Operation, kind: str) -> Operation:
    """Return a copy of an operation with the outcome ``kind``."""
    assert operation.completion is not None
    return replace(operation, completion=replace(operation.completion, type=kind))


def _as_inherited(add: Operation) -> Operation:
    """Mark a write as inherited, and drop its position, which applied only to the old cluster."""
    assert add.completion is not None
    return replace(add, completion=replace(add.completion, extra={INHERITED: True}))


def _merge_result(result: Result, partial_result: Result) -> None:
    """Merge the result for one period between cuts into ``result``."""
    result.operations += partial_result.operations
    result.violations += partial_result.violations
    result.seconds += partial_result.seconds
    for kind, count in partial_result.counts.items():
        result.counts[kind] = result.counts.get(kind, 0) + count
