"""The checker of bounded-staleness reads."""

from __future__ import annotations

from jepsen.checkers.staleness import check_staleness
from jepsen.history import INFO, INVOKE, OK, Event, pair_events

MS = 1_000_000


def append_then_read(
    read_after_ms: int, seen: list[int], *, outcome: str = OK, bound_ms: int | None = 500
) -> list[Event]:
    """Return a history of one append that completes at once, and a later read."""
    append, read = [["append", "x", 1]], [["r", "x", seen]]
    extra = {} if bound_ms is None else {"serializable": True, "max_staleness_ms": bound_ms}
    now_ns = read_after_ms * MS
    return [
        Event(0, 0, INVOKE, 0, "txn", value=append),
        Event(1, 0, outcome, 0, "txn", value=append),
        Event(2, now_ns, INVOKE, 1, "txn", value=[["r", "x", None]], extra=extra),
        Event(3, now_ns, OK, 1, "txn", value=read),
    ]


def test_a_read_must_contain_writes_older_than_its_bound() -> None:
    assert check_staleness(pair_events(append_then_read(501, [1]))).valid is True
    assert check_staleness(pair_events(append_then_read(499, []))).valid is True
    assert check_staleness(pair_events(append_then_read(501, []))).kinds() == {"too stale"}


def test_unacknowledged_writes_and_unbounded_reads_are_not_checked() -> None:
    assert check_staleness(pair_events(append_then_read(501, [], outcome=INFO))).valid is True
    assert check_staleness(pair_events(append_then_read(501, [], bound_ms=None))).violation_count == 0
