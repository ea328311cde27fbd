"""The checker of the feed-resume workload, on correct and incorrect histories."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.result import Result
from jepsen.checkers.resumed_feeds import check_resumed_feeds
from jepsen.history import FAIL, INFO, OK
from tests.tools.jepsen.history_builder import HistoryBuilder

# Transaction 1 has a row in each table. Transactions 2 and 3 have one in table a.
A1, B1, A2, A3 = [1, "a", 0], [1, "b", 1], [2, "a", 0], [3, "a", 0]


def part(position: str, *rows: Any) -> dict[str, Any]:
    return {"position": position, "rows": list(rows), "more": position.endswith("m")}


def heartbeat(position: str) -> dict[str, Any]:
    return {"position": position, "rows": None, "more": False}


WHOLE = (part("1m", A1), part("2", B1), part("3", A2), part("4", A3), heartbeat("4"))


class Feeds(HistoryBuilder):
    """Three writes, the last of the type ``third``, and the feeds that a test adds."""

    def __init__(self, third: str = OK) -> None:
        super().__init__()
        for rows, kind in (([A1, B1], OK), ([A2], OK), ([A3], third)):
            request = {"id": rows[0][0], "rows": [row[1:] for row in rows]}
            self.do("write", request, key="d", kind=kind)

    def follow(self, since: str, *responses: Any, tables: str = "", refusal: str = "", idle_s: float = 0) -> Feeds:
        request = {"since": since, "tables": list(tables), "is_start": since == "0"}
        outcome = {"responses": responses, "refusal": refusal, "idle_s": idle_s}
        self.do("follow", request, outcome, key="d", takes_s=idle_s)
        return self

    def check(self, committed: tuple[int, ...] = (1, 2, 3)) -> Result:
        self.do("read", None, list(committed), key="d")
        return check_resumed_feeds(self.operations)


def test_feeds_may_resume_at_any_position() -> None:
    feeds = Feeds().follow("0", *WHOLE)
    for index, response in enumerate(WHOLE):
        feeds.follow(response["position"], *WHOLE[index + 1 :])
    assert feeds.check().valid is True


@pytest.mark.parametrize("end", [part("2"), heartbeat("2")])
def test_a_filter_may_leave_the_last_part_of_a_transaction_empty(end: Any) -> None:
    feeds = Feeds().follow("0", WHOLE[0], tables="a").follow("1m", end, *WHOLE[2:], tables="a")
    assert feeds.check().valid is True


def test_a_write_of_unknown_outcome_may_arrive_late_or_never() -> None:
    early = (*WHOLE[:3], heartbeat("3"))
    assert Feeds(INFO).follow("0", *early).check((1, 2)).valid is True
    assert Feeds(INFO).follow("0", *early).follow("3", *WHOLE[3:]).check().valid is True


@pytest.mark.parametrize(
    ("since", "responses", "kind"),
    [
        ("2", [part("4", A3)], "skipped"),
        ("0", [part("2", B1)], "skipped"),
        ("0", [part("2", A1)], "skipped"),
        ("2", [part("3", A3), part("4", A2)], "skipped"),
        ("3", [part("4", A2)], "repeated"),
        ("1m", [part("2", A1, B1)], "repeated"),
        ("2", [part("4", A2, A3)], "missing end"),
        ("4", [part("5", [9, "a", 0])], "never committed"),
        ("2", [part("2a", A2), part("3", A3)], "ambiguous position"),
        ("3", [part("2b", A3)], "position went back"),
        ("3", [heartbeat("3")], "stale heartbeat"),
    ],
)
def test_a_wrong_feed_is_named(since: str, responses: list[Any], kind: str) -> None:
    assert Feeds().follow("0", *WHOLE).follow(since, *responses).check().kinds() == {kind}


def test_a_feed_that_resumes_after_a_last_row_must_deliver_the_end() -> None:
    feeds = Feeds().follow("0", WHOLE[0], tables="a").follow("1m", *WHOLE[2:], tables="a")
    assert feeds.check().kinds() == {"missing end"}


def test_a_valid_position_must_not_be_refused() -> None:
    feeds = Feeds().follow("0", *WHOLE).follow("3", refusal="NOT_FOUND: no such database")
    assert feeds.check().kinds() == {"valid position refused"}


@pytest.mark.parametrize(("since", "idle_s", "kinds"), [("3", 30, {"silent"}), ("3", 10, set()), ("4", 30, set())])
def test_a_feed_may_stay_silent_only_while_nothing_is_due(since: str, idle_s: float, kinds: set[str]) -> None:
    assert Feeds().follow("0", *WHOLE).follow(since, idle_s=idle_s).check().kinds() == kinds


def test_the_final_read_must_agree_with_the_writes() -> None:
    assert Feeds().follow("0", *WHOLE[:3]).check((1, 2)).kinds() == {"lost write"}
    assert Feeds(FAIL).follow("0", *WHOLE).check().kinds() == {"refused write"}


def test_an_unfinished_history_proves_nothing() -> None:
    assert Feeds().follow("0", *WHOLE[:3]).check().valid == "unknown"
    assert Feeds().check().valid == "unknown"
    assert check_resumed_feeds(Feeds().follow("0", *WHOLE).operations).valid == "unknown"
