"""The anomalies that each isolation level allows, which are those of one SQLite file."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.atomicity import check_atomicity
from jepsen.checkers.isolation import group_transactions
from jepsen.checkers.list_append import check_list_append
from jepsen.history import FAIL, INFO, OK
from tests.tools.jepsen.history_builder import HistoryBuilder


class Programs:
    """Builds a history of interleaved programs at one isolation level."""

    def __init__(self, isolation: str) -> None:
        self.log = HistoryBuilder()
        self._isolation = isolation

    def run(self, program: int, *micro: list[Any], kind: str = OK) -> None:
        request = [[name, key, None if name == "r" else value] for name, key, value in micro]
        more = {"isolation": self._isolation, "program": str(program)}
        self.log.do("txn", request, micro, kind=kind, process=program, **more)

    def see(self, **lists: list[int]) -> None:
        micro = [["r", key, value] for key, value in lists.items()]
        self.log.do("txn", [["r", key, None] for key in lists], micro)

    def found(self) -> set[str]:
        return check_list_append(group_transactions(self.log.operations)).kinds()


@pytest.mark.parametrize(("level", "allowed"), [("DEFERRED", True), ("SERIALIZABLE", False)])
def test_what_was_read_before_the_first_write_may_change_under_deferred(level: str, allowed: bool) -> None:
    skewed = Programs(level)
    skewed.run(1, ["r", "a", []])
    skewed.run(2, ["r", "b", []])
    skewed.run(1, ["append", "b", 1])
    skewed.run(2, ["append", "a", 2])
    skewed.see(a=[2], b=[1])
    assert skewed.found() == (set() if allowed else {"G2-item"})
    lost = Programs(level)
    lost.run(1, ["r", "a", []])
    lost.run(2, ["r", "a", []])
    lost.run(1, ["append", "a", 1])
    lost.run(2, ["append", "a", 2])
    lost.see(a=[1, 2])
    assert ("lost update" in lost.found()) is not allowed


def test_statements_after_the_first_write_are_one_transaction_under_deferred() -> None:
    programs = Programs("DEFERRED")
    programs.run(1, ["append", "a", 1], ["r", "b", []])
    programs.run(2, ["append", "b", 2], ["r", "a", []])
    programs.see(a=[1], b=[2])
    assert "G-single-realtime" in programs.found() or "G-single-process" in programs.found()


def test_no_read_of_a_program_is_stale_or_sees_what_was_refused() -> None:
    stale = Programs("DEFERRED")
    stale.run(1, ["append", "a", 1])
    stale.run(2, ["r", "a", []])
    stale.run(2, ["append", "b", 2])
    stale.see(a=[1])
    assert stale.found() == {"G-single-realtime"}
    dirty = Programs("SERIALIZABLE")
    dirty.run(1, ["append", "a", 1], kind=FAIL)
    dirty.run(2, ["r", "a", [1]])
    assert dirty.found() == {"G1a"}


@pytest.mark.parametrize("kind", [FAIL, INFO])
def test_reads_are_separate_transactions_if_the_write_failed_or_is_unknown(kind: str) -> None:
    programs = Programs("SERIALIZABLE")
    programs.run(1, ["r", "a", []])
    programs.run(2, ["append", "a", 1])
    programs.run(1, ["r", "a", [1]])
    programs.run(1, ["append", "a", 2], kind=kind)
    programs.see(a=[1])
    assert programs.found() == set()


def test_a_part_of_a_large_transaction_is_found() -> None:
    log = HistoryBuilder()
    log.do("txn", [["r", "a", None]], [["r", "a", [1]]], marks=[[1, 1, 40, 1]])
    assert check_atomicity(log.operations, rows=40).valid is True
    log.do("txn", [["r", "a", None]], [["r", "a", [1]]], marks=[[1, 2, 40, 2]])
    log.do("txn", [["r", "a", None]], [["r", "a", [1]]], marks=[[1, 1, 40, 2]])
    log.do("txn", [["r", "a", None]], [["r", "a", [1]]], marks=[[2, 2, 39, 2]])
    assert check_atomicity(log.operations, rows=40).counts == {"torn transaction": 2, "rows lost": 1}
