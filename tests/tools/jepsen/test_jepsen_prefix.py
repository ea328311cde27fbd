"""The prefix checker allows exactly the write losses that a restore or a reset implies."""

from __future__ import annotations

from typing import Any

from jepsen.checkers.prefix import check_prefix
from jepsen.history import FAIL, INFO, NEMESIS, OK, Event
from tests.tools.jepsen.history_builder import HistoryBuilder


class Stores(HistoryBuilder):
    """Builds a history of sets in two stores, each with its own write positions."""

    def add(self, key: str, element: int, order: int, kind: str = OK) -> None:
        more = {"order": order} if kind == OK else {}
        self.do("add", element, element, key=key, kind=kind, **more)

    def read(self, key: str, *elements: int) -> None:
        self.do("read", None, list(elements), key=key)

    def cut(self, had: dict[str, int] | None = None, **last: int) -> None:
        detail: dict[str, Any] = {"last": last, "had": had or {}}
        value = {"nemesis": "restore", "detail": detail}
        self.events.append(Event(len(self.events), 0, INFO, NEMESIS, "cut", value=value))

    def found(self) -> dict[str, int]:
        return check_prefix(self.operations, self.events).counts


def written() -> Stores:
    """Return a history with three writes in each store, alternating between the stores."""
    log = Stores()
    for number in range(3):
        log.add("sql", number, 10 + number)
        log.add("keys", number, 2 + number)
    return log


def test_only_writes_after_the_snapshot_are_lost() -> None:
    log = written()
    log.cut(sql=11, keys=3)
    log.read("sql", 0, 1)
    log.read("keys", 0, 1)
    log.add("keys", 7, 4)
    log.read("keys", 0, 1, 7)
    assert log.found() == {}
    log.cut(sql=11, keys=4)
    log.read("keys", 0, 1, 7)
    log.read("sql", 0, 1)
    assert log.found() == {}


def test_a_write_in_the_snapshot_must_survive() -> None:
    log = written()
    log.cut(sql=11, keys=3)
    log.read("sql", 0)
    assert log.found() == {"lost": 1}


def test_a_write_after_the_snapshot_must_not_return() -> None:
    log = written()
    log.cut(sql=11, keys=3)
    log.read("keys", 0, 1, 2)
    assert log.found() == {"aborted": 1}
    again = written()
    again.cut(sql=11, keys=3)
    again.read("keys", 0, 1)
    again.cut(sql=11, keys=3)
    again.read("keys", 0, 1, 2)
    assert again.found() == {"aborted": 1}


def test_inherited_writes_survive_the_next_cut() -> None:
    log = written()
    log.cut(sql=11, keys=3)
    log.read("keys", 0, 1)
    log.cut(sql=0)
    log.read("keys", 1)
    assert log.found() == {"lost": 1}


def test_all_stores_come_from_one_moment() -> None:
    log = written()
    log.cut(sql=10, keys=4)  # key 2 was written long after row 1
    log.read("sql", 0)
    log.read("keys", 0, 1, 2)
    assert log.found() == {"not a prefix": 2}


def test_without_a_position_the_surviving_writes_must_form_a_prefix() -> None:
    whole = written()
    whole.cut(sql=11)
    whole.read("keys", 0, 1)
    assert whole.found() == {}
    holed = written()
    holed.cut(sql=11)
    holed.read("keys", 1)
    assert holed.found() == {"not a prefix": 1}


def test_a_survivor_keeps_what_it_had() -> None:
    log = written()
    log.cut(sql=10, had={"sql": 11})
    assert log.found() == {"less than it had": 1}
    unnumbered = written()
    unnumbered.cut(had={"keys": 3})
    unnumbered.read("keys", 0)
    assert unnumbered.found() == {"lost": 1}


def test_writes_of_unknown_outcome_may_be_there_or_not() -> None:
    for seen in ([0, 1, 2], [0, 1, 2, 8]):
        log = written()
        log.add("sql", 8, 0, INFO)
        log.add("sql", 9, 0, FAIL)
        log.cut(sql=14, keys=4)
        log.read("sql", *seen)
        assert log.found() == {}
        log.read("sql", *seen, 9)
        assert log.found() == {"aborted": 1}
