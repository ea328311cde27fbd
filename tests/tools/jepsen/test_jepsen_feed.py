"""The feed checker detects missing, duplicated and reordered transactions."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.feed import check_feed
from jepsen.history import FAIL, INFO, OK
from tests.tools.jepsen.history_builder import HistoryBuilder

A, B, C = (["a", 1], ["b", 2]), (["a", 3],), (["b", 4],)


def check_delivered(*feed: Any, whole: bool = True, after: str = OK) -> Any:
    """Check ``feed`` against three writes, the third of which has the outcome ``after``."""
    log = HistoryBuilder()
    for elements, kind in ((A, OK), (B, OK), (C, after)):
        log.do("txn", [["append", *one] for one in elements], kind=kind)
    log.do("txn", [["r", "a", None]])
    log.do("feed", None, [list(one) for one in feed[:1]], key="0", whole=False)
    log.do("feed", None, [list(one) for one in feed[1:]], key="0", whole=whole)
    return check_feed(log.operations)


def test_a_complete_ordered_feed_is_valid() -> None:
    assert check_delivered(A, B, C).valid is True
    assert check_delivered(A, B, C, after=INFO).valid is True
    assert check_delivered(A, B, after=INFO).valid is True
    assert check_delivered(A, B, after=FAIL).valid is True


@pytest.mark.parametrize(
    ("feed", "after", "kind"),
    [
        ((A, B), OK, "not told"),
        ((A, B, B, C), OK, "told twice"),
        ((B, A, C), OK, "out of order"),
        ((A[:1], B, C), OK, "not whole"),
        ((A, B, C), FAIL, "never happened"),
        ((A, (*B, *C)), OK, "no one's"),
        ((A, B, C, (["a", 9],)), OK, "no one's"),
    ],
)
def test_each_feed_anomaly_is_reported_by_kind(feed: Any, after: str, kind: str) -> None:
    assert kind in check_delivered(*feed, after=after).kinds()


def test_a_feed_that_was_not_read_to_its_end_proves_nothing() -> None:
    assert check_delivered(A, whole=False).valid == "unknown"
    assert check_feed([]).valid == "unknown"
