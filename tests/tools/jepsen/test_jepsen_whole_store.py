from __future__ import annotations

import gzip
import random
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from jepsen.checkers.whole_store import MAX_NARROW_DELAY_REVISIONS, check_store
from jepsen.history import FAIL, INFO, INVOKE, OK, Event, pair_events, parse_history
from tests.tools.jepsen.world import FaultRates, renumber, simulate, whole_store


def world(seed: int, count: int = 400, **weather: float) -> list[Event]:
    rng = random.Random(seed)
    return simulate(rng, whole_store(rng, count), weather=FaultRates(**weather))


def kv(key: str, value: str, mod: int, *, create: int | None = None, version: int = 1) -> Any:
    return {
        "key": key, "value": value, "create_revision": create or mod, "mod_revision": mod,
        "version": version, "lease": 0,
    }  # fmt: skip


class Log:
    """Builds a history one operation at a time."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def add(self, kind: str, process: int, op: dict[str, Any], value: Any = None, rev: int = 0):
        extra = {"revision": rev} if rev else {}
        index = len(self.events)
        self.events.append(Event(index, index, kind, process, op["op"], None, value, extra=extra))

    def put(self, process: int, key: str, value: str, rev: int, kind: str = OK) -> None:
        op = {"op": "put", "key": key, "value": value}
        self.add(INVOKE, process, op, op)
        response = {"succeeded": True, "responses": [{"prev_kv": None}]} if kind == OK else None
        self.add(kind, process, op, response, rev)

    def get(self, process: int, key: str, found: Any, rev: int) -> None:
        op = {"op": "range", "key": key}
        self.add(INVOKE, process, op, op)
        kvs = [] if found is None else [found]
        response = {"kvs": kvs, "count": len(kvs), "more": False}
        self.add(OK, process, op, {"succeeded": True, "responses": [response]}, rev)

    def kinds(self) -> set[str]:
        result = check_store(pair_events(self.events))
        assert result.undecided is None
        return result.kinds()


def unseen_write(log: Log, process: int, value: str, kind: str) -> None:
    op = {"op": "put", "key": "k", "value": value}
    log.add(kind, process, op, op if kind == INVOKE else None)


def local_get(log: Log, process: int, key: str, rev: int) -> None:
    op = {"op": "range", "key": key}
    log.add(INVOKE, process, op, op)
    log.events[-1] = replace(log.events[-1], extra={"serializable": True})
    response = {"kvs": [], "count": 0, "more": False}
    log.add(OK, process, op, {"succeeded": True, "responses": [response]}, rev)


def test_a_revision_in_a_local_read_was_requested_before_the_read_ended() -> None:
    # Revision 3 was never read. Two requests could have written it, but only one was early enough.
    # In a run of `kv` under `kill-majority`, the checker once chose the later one and rejected the
    # read.
    log = Log()
    log.put(0, "a", "1", 2)
    unseen_write(log, 1, "early", INVOKE)
    unseen_write(log, 1, "early", INFO)
    local_get(log, 2, "b", 3)
    unseen_write(log, 3, "late", INVOKE)
    unseen_write(log, 3, "late", INFO)
    log.put(0, "k", "2", 4)
    assert log.kinds() == set()


def test_a_local_read_of_a_revision_that_only_later_requests_could_make_is_found() -> None:
    log = Log()
    log.put(0, "a", "1", 2)
    local_get(log, 2, "b", 3)
    unseen_write(log, 3, "late", INVOKE)
    unseen_write(log, 3, "late", INFO)
    log.put(0, "k", "2", 4)
    assert log.kinds() == {"a revision nobody wrote"}


def test_reads_must_match_their_revision() -> None:
    log = Log()
    log.put(0, "a", "1", 2)
    log.get(1, "a", kv("a", "1", 2), 2)
    log.get(1, "b", None, 2)
    assert log.kinds() == set()
    log.get(1, "a", kv("a", "1", 2, version=2), 2)
    assert log.kinds() == {"wrong pair"}


def test_revisions_must_agree_with_real_time() -> None:
    log = Log()
    log.put(0, "a", "1", 3)
    log.put(0, "b", "1", 2)
    assert "real-time order" in log.kinds()


def test_a_read_at_an_old_revision_is_stale() -> None:
    log = Log()
    log.put(0, "a", "1", 2)
    log.get(1, "a", None, 1)
    assert log.kinds() == {"real-time order"}


def test_two_writes_cannot_have_one_revision() -> None:
    log = Log()
    log.put(0, "a", "1", 2)
    log.put(0, "b", "1", 2)
    assert "two writes at one revision" in log.kinds()


def test_an_unknown_write_explains_a_missing_revision_once() -> None:
    log = Log()
    log.put(0, "a", "1", 0, INFO)
    log.get(1, "a", kv("a", "1", 2), 2)
    assert log.kinds() == set()
    log.get(1, "a", kv("a", "1", 3, create=2, version=2), 3)
    assert log.kinds() == {"a revision nobody wrote"}


def test_a_write_that_was_refused_and_is_seen_was_not_aborted() -> None:
    log = Log()
    log.put(0, "a", "1", 0, FAIL)
    log.get(1, "a", kv("a", "1", 2), 2)
    assert log.kinds() == {"aborted write"}


def test_a_lost_write_is_found() -> None:
    log = Log()
    log.put(0, "a", "1", 2)
    log.put(0, "b", "1", 3)
    log.get(1, "a", None, 3)
    assert log.kinds() == {"wrong response"}


@pytest.mark.parametrize("seed", range(10))
def test_histories_of_a_correct_store_pass(seed: int) -> None:
    result = check_store(pair_events(world(seed, unknown=0.1)), time_limit_s=10)
    assert result.valid is True, result
    assert result.stats["revisions"] > 50


Mutation = Callable[[random.Random, list[Event]], list[Event]]


def successful(events: list[Event], f: str, *, nonempty: bool = False) -> list[int]:
    return [
        place
        for place, event in enumerate(events)
        if event.type == OK and event.f == f and (not nonempty or event.value["responses"][0].get("kvs"))
    ]


def older_value(rng: random.Random, events: list[Event]) -> list[Event]:
    place = rng.choice(successful(events, "range", nonempty=True))
    kvs = [dict(each) for each in events[place].value["responses"][0]["kvs"]]
    kvs[0]["value"] = "v0" if kvs[0]["value"] != "v0" else "v1"
    response = {**events[place].value["responses"][0], "kvs": kvs}
    value = {**events[place].value, "responses": [response]}
    return [*events[:place], replace(events[place], value=value), *events[place + 1 :]]


def stale_revision(rng: random.Random, events: list[Event]) -> list[Event]:
    """Replay an old response much later."""
    places = successful(events, "range")
    old = rng.choice(places[: len(places) // 3])
    wanted = next(e for e in reversed(events[:old]) if e.process == events[old].process)
    late = [replace(wanted, process=9_999), replace(events[old], process=9_999)]
    return renumber([*events, *late])


def lost_key(rng: random.Random, events: list[Event]) -> list[Event]:
    place = rng.choice(successful(events, "range", nonempty=True))
    response = events[place].value["responses"][0]
    kvs = response["kvs"][1:]
    value = {"succeeded": True, "responses": [{**response, "kvs": kvs, "count": len(kvs)}]}
    return [*events[:place], replace(events[place], value=value), *events[place + 1 :]]


def acknowledged_at_the_wrong_revision(rng: random.Random, events: list[Event]) -> list[Event]:
    one, two = sorted(rng.sample(successful(events, "put"), 2))
    swapped = list(events)
    swapped[one] = replace(events[one], extra=events[two].extra)
    swapped[two] = replace(events[two], extra=events[one].extra)
    return swapped


def refused_though_it_happened(rng: random.Random, events: list[Event]) -> list[Event]:
    place = rng.choice(successful(events, "put"))
    spoilt = replace(events[place], type=FAIL, value=None, extra={})
    return [*events[:place], spoilt, *events[place + 1 :]]


@pytest.mark.parametrize(
    "mutation", [older_value, stale_revision, lost_key, acknowledged_at_the_wrong_revision, refused_though_it_happened]
)
@pytest.mark.parametrize("seed", range(5))
def test_every_mutation_is_found(mutation: Mutation, seed: int) -> None:
    events = world(seed, 200, unknown=0.0)
    assert check_store(pair_events(events)).valid is True
    spoilt = mutation(random.Random(seed), events)
    assert check_store(pair_events(spoilt), time_limit_s=10).valid is False


@pytest.mark.parametrize("mutation", [older_value, stale_revision, lost_key])
@pytest.mark.parametrize("seed", range(4))
def test_mutations_do_not_hide_behind_unknown_writes(mutation: Mutation, seed: int) -> None:
    spoilt = mutation(random.Random(seed), world(seed, 200, unknown=0.1))
    assert check_store(pair_events(spoilt), time_limit_s=10).valid is not True


def test_five_thousand_operations_take_seconds() -> None:
    began_s = time.process_time()
    assert check_store(pair_events(world(3, 5_000, unknown=0.02))).valid is True
    assert time.process_time() - began_s < 15


def test_many_consecutive_writes_of_unknown_outcome_are_explained_in_few_steps() -> None:
    """In this recorded run, all of the revisions 1083 to 1093 were written without a response."""
    with gzip.open(Path(__file__).parent / "data/kv-unknown-writes.jsonl.gz", "rt") as lines:
        result = check_store(pair_events(parse_history(lines)))
    assert (result.undecided, result.kinds()) == (None, set())
    assert result.stats["steps"] < 2 * result.stats["revisions"]


def test_a_write_of_unknown_outcome_may_take_effect_much_later() -> None:
    log = Log()
    log.put(0, "k", "late", 0, INFO)
    late = 2 * MAX_NARROW_DELAY_REVISIONS
    for revision in range(2, late):
        log.put(1, "other", f"v{revision}", revision)
    log.put(1, "other", "last", late + 1)
    assert log.kinds() == set()
