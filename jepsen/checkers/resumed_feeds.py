"""Checks that a feed resumed at any position on any member delivers exactly what was committed.

The final read of a database gives the order of its transactions. That order determines the one
correct stream for each table filter: the matching rows of each transaction, followed by an end
marker. Every position that a feed returns is an offset into that stream, and a feed that resumes
there must continue with the next item.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any

from jepsen.checkers.result import Result, by_key
from jepsen.history import FAIL, Operation

MAX_SILENCE_S = 25.0
"""How long an open feed may withhold an acknowledged transaction. The server's bound is 20 s."""
END = "end"
Item = tuple[Any, ...]
"""A row as (transaction, table, number), or (transaction, END)."""


def check_resumed_feeds(operations: Sequence[Operation]) -> Result:
    """Check the ``follow`` operations of each database against its ``write`` and ``read``."""
    result = Result("resumed feeds")
    for name, group in by_key(operations).items():
        reads = [each for each in group if each.f == "read" and each.is_ok]
        if not reads:
            result.undecided = f"{name} has no final read"
            continue
        committed = _committed(result, group, reads[-1])
        streams: dict[tuple[str, ...], _Stream] = {}
        for follow in group:
            if follow.f == "follow" and follow.is_ok:
                tables = tuple(follow.request["tables"])
                if tables not in streams:
                    streams[tables] = _Stream(result, committed, tables)
                streams[tables].check(follow)
        if not streams or not all(stream.is_read_to_the_end for stream in streams.values()):
            result.undecided = f"a feed of {name} was not read to its end"
    if not result.operations:
        result.undecided = "no feed was read"
    return result


def _committed(result: Result, group: Sequence[Operation], read: Operation) -> list[Operation]:
    """Return the writes in commit order; report those that the final read contradicts."""
    writes = {each.request["id"]: each for each in group if each.f == "write"}
    present = set(read.response)
    for number, write in writes.items():
        if write.is_ok and number not in present:
            result.add("lost write", f"transaction {number} is not in the table", write, read)
        elif write.type == FAIL and number in present:
            result.add("refused write", f"transaction {number} is in the table", write, read)
    return [writes[number] for number in read.response]


class _Stream:
    """The correct stream of one database and filter, and the offsets of the known positions."""

    def __init__(self, result: Result, committed: Sequence[Operation], tables: Sequence[str]) -> None:
        self._result = result
        self._items: list[Item] = []
        acknowledged: list[tuple[int, int, Operation]] = []  # history index, end offset, write
        for write in committed:
            number = write.request["id"]
            rows = [(number, *row) for row in write.request["rows"]]
            if rows := [row for row in rows if not tables or row[1] in tables]:
                self._items += [*rows, (number, END)]
                if write.is_ok:
                    acknowledged.append((write.end, len(self._items), write))
        self._index_of = {item: index for index, item in enumerate(self._items)}
        self._offsets: dict[str, int] = {}
        self._acknowledged = acknowledged
        in_time = sorted(acknowledged, key=lambda entry: entry[0])
        self._acknowledged_at = [index for index, _, _ in in_time]
        self._due = [0, *itertools.accumulate((offset for _, offset, _ in in_time), max)]
        self.is_read_to_the_end = False

    def check(self, follow: Operation) -> None:
        """Check one feed. The feed that returned its starting position must be checked first."""
        result, since = self._result, follow.request["since"]
        if follow.response["refusal"]:
            result.add("valid position refused", f"{since}: {follow.response['refusal']}", follow)
        offset = 0 if follow.request["is_start"] else self._offsets.get(since)
        for response in follow.response["responses"]:
            if offset is None:  # follows a violation that is already reported
                return
            result.operations += 1
            if response["position"] < since:
                result.add("position went back", f"{response['position']} after {since}", follow)
            since, offset = response["position"], self._advance(follow, offset, response)
        if offset is not None:
            self._check_silence(follow, offset)

    def _advance(self, follow: Operation, offset: int, response: Any) -> int | None:
        """Return the offset after a response, or report a violation and return None."""
        received: list[Item] = [tuple(row) for row in response["rows"] or ()]
        before = received[-1:] or self._items[max(0, offset - 1) : offset]
        if not response["more"] and before and before[0][1] != END:
            received.append((before[0][0], END))
        elif response["rows"] is None:
            self._check_heartbeat(follow, offset)
        for item in received:
            if self._index_of.get(item) != offset:
                self._report(follow, offset, item)
                return None
            offset += 1
        if self._offsets.setdefault(response["position"], offset) != offset:
            self._result.add("ambiguous position", response["position"], follow)
            return None
        return offset

    def _report(self, follow: Operation, offset: int, item: Item) -> None:
        expected = self._items[offset] if offset < len(self._items) else None
        if item not in self._index_of:
            kind = "never committed"
        elif self._index_of[item] < offset:
            kind = "repeated"
        else:
            kind = "missing end" if expected and expected[1] == END else "skipped"
        self._result.add(kind, f"received {item}, expected {expected}", follow)

    def _check_heartbeat(self, follow: Operation, offset: int) -> None:
        """Check that a heartbeat follows all writes acknowledged before the feed opened."""
        due = self._due[bisect_left(self._acknowledged_at, follow.start)]
        if offset < due:
            text = f"{follow.node} sent a heartbeat before {self._items[offset]}"
            self._result.add("stale heartbeat", text, follow)
        self.is_read_to_the_end |= offset >= self._due[-1]

    def _check_silence(self, follow: Operation, offset: int) -> None:
        """Check that an open feed delivered the next acknowledged transaction in time."""
        index = bisect_right(self._acknowledged, offset, key=lambda entry: entry[1])
        if index == len(self._acknowledged):
            return
        write = self._acknowledged[index][2]
        assert follow.completion is not None
        assert write.completion is not None
        waited_s = (follow.completion.time_ns - write.completion.time_ns) / 1e9
        silent_s = min(waited_s, follow.response["idle_s"])
        if silent_s > MAX_SILENCE_S:
            text = f"{follow.node} withheld transaction {write.request['id']} for {silent_s:.0f} s"
            self._result.add("silent", text, follow, write)
