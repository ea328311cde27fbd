"""The checker of the databases workload, on correct and incorrect histories."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from jepsen.checkers.databases import check_databases
from jepsen.history import FAIL, INFO, OK, pair_events
from tests.tools.jepsen.history_builder import HistoryBuilder

Step = tuple[str, Any, Any] | tuple[str, Any, Any, str]  # f, request, result, and type if not ok
SMALL = 50_000


def create(result: Any = "done", kind: str = OK, *, if_absent: bool = False) -> Step:
    return "create", {"quota_bytes": 0, "if_absent": if_absent}, result, kind


def drop(result: Any = "done", kind: str = OK, *, if_exists: bool = False) -> Step:
    return "drop", {"if_exists": if_exists}, result, kind


def swap(value: int, result: Any, kind: str = OK) -> Step:
    return "swap", {"value": value}, result, kind


def read(result: Any) -> Step:
    return "read", {}, result


def listing(**quotas: int) -> Step:
    return "list", {}, quotas


LIMIT: Step = ("quota", {"quota_bytes": SMALL}, "done")


def history(*steps: Step) -> HistoryBuilder:
    """Return a history that creates ``d``, writes 1 to it, and then performs ``steps``."""
    log = HistoryBuilder()
    for f, request, result, *kind in (create(), swap(1, [None]), *steps):
        log.do(f, request, result, key=None if f == "list" else "d", kind=kind[0] if kind else OK)
    return log


CORRECT: dict[str, list[Step]] = {
    "a whole life": [
        create("exists"),
        create(if_absent=True),
        read([1]),
        ("grow", {}, "done"),
        LIMIT,
        listing(d=SMALL),
        ("grow", {}, "full"),
        swap(2, [1]),
        drop(),
        drop("missing"),
        drop(if_exists=True),
        listing(),
        read("missing"),
        swap(3, "missing"),
        create(),
        read([None]),
        listing(d=0),
    ],
    "an unknown drop happens late": [drop(None, INFO), read([1]), read("missing")],
    "an unknown write happens late": [swap(2, None, INFO), read([1]), swap(3, [2])],
    "an unknown write never happens": [swap(2, None, INFO), swap(3, [1]), read([3])],
}
INCORRECT: dict[str, list[Step]] = {
    "an acknowledged drop never happens": [drop(if_exists=True), read([1])],
    "an acknowledged create never happens": [drop(), create(if_absent=True), listing()],
    "a name is given twice": [create()],
    "an existing database is missing": [swap(2, "missing")],
    "a dropped database exists": [drop(), create("exists")],
    "a dropped database is listed": [drop(), listing(d=0)],
    "a database that was never created is listed": [listing(d=0, other=0)],
    "data of a dropped database": [drop(), create(), read([1])],
    "the quota of a dropped database": [LIMIT, drop(), create(), listing(d=SMALL)],
    "an acknowledged write is lost": [swap(2, [1]), swap(3, [1])],
    "a refused write happens": [swap(2, None, FAIL), read([2])],
    "a refused drop happens": [drop(None, FAIL), listing()],
    "an unknown drop happens twice": [drop(None, INFO), listing(), create(), listing()],
    "a quota is not listed": [LIMIT, listing(d=0)],
    "a quota is not enforced": [LIMIT, ("grow", {}, "done")],
    "no quota is enforced": [("grow", {}, "full")],
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_history_is_valid(name: str) -> None:
    assert check_databases(history(*CORRECT[name]).operations).valid is True


@pytest.mark.parametrize("name", INCORRECT)
def test_an_incorrect_history_is_a_violation(name: str) -> None:
    assert check_databases(history(*INCORRECT[name]).operations).kinds() == {"not linearizable"}


def test_a_read_that_overlaps_a_drop_may_come_before_it() -> None:
    *before, dropping, dropped, reading, was_read = history(drop(), read([1])).events
    events = [*before, dropping, reading, dropped, was_read]
    overlapping = [replace(event, index=index) for index, event in enumerate(events)]
    assert check_databases(pair_events(overlapping)).valid is True


@pytest.mark.parametrize("seed", range(5))
def test_lost_responses_do_not_make_a_correct_history_invalid(seed: int) -> None:
    random = Random(seed)
    steps = [
        (f, request, None, INFO) if random.random() < 0.4 else (f, request, result)
        for f, request, result, *_ in CORRECT["a whole life"]
    ]
    assert check_databases(history(*steps).operations).valid is True


def test_a_history_without_an_acknowledged_write_proves_nothing() -> None:
    assert check_databases([]).valid == "unknown"
