from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from jepsen.checkers.watches import check_watches
from jepsen.history import INFO, INVOKE, OK, Event, pair_events
from tests.tools.jepsen.history_builder import HistoryBuilder
from tests.tools.jepsen.world import FaultRates, ReferenceStore, renumber, simulate, whole_store

Response = dict[str, Any]


def world(seed: int, count: int = 200, unknown: float = 0.05) -> tuple[list[Event], ReferenceStore]:
    """Return a history of writes, and the store that produced it."""
    rng = random.Random(seed)
    requests = whole_store(rng, count)
    events = simulate(rng, requests, weather=FaultRates(unknown=unknown))
    return events, store_behind(seed, count, unknown)


def store_behind(seed: int, count: int, unknown: float) -> ReferenceStore:
    """Repeat the same simulation and return its store."""
    rng = random.Random(seed)
    made: list[ReferenceStore] = []
    original = ReferenceStore.__init__

    def remember(store: ReferenceStore) -> None:
        original(store)
        made.append(store)

    ReferenceStore.__init__ = remember  # type: ignore[method-assign]
    try:
        simulate(rng, whole_store(rng, count), weather=FaultRates(unknown=unknown))
    finally:
        ReferenceStore.__init__ = original  # type: ignore[method-assign]
    return made[0]


def responses(store: ReferenceStore, start: int, end: int, key: str, range_end: str | None) -> list[Response]:
    """Return the responses of a correct watch between two revisions, with progress notices."""
    found: list[Response] = [{"kind": "created", "revision": store.revision, "events": [], "compact_revision": 0}]
    for revision in range(start, end + 1):
        events = [
            event
            for event in store.events
            if event["kv"]["mod_revision"] == revision
            and (event["kv"]["key"] == key or (range_end and key <= event["kv"]["key"] < range_end))
        ]
        if events:
            found.append(response("events", revision, events))
        if revision % 10 == 0:
            found.append(response("progress", revision, []))
    return found


def response(kind: str, revision: int, events: list[Any]) -> Response:
    return {"kind": kind, "revision": revision, "events": events, "compact_revision": 0}


def watch(
    events: list[Event], received: list[Response], start: int, key: str = "k", end: str | None = "l",
    *, prev_kv: bool = True, name: str = "w", extra: dict[str, Any] | None = None,
) -> list[Event]:  # fmt: skip
    request = {
        "watcher": name, "key": key, "range_end": end, "start_revision": start, "prev_kv": prev_kv,
        "progress_notify": True, "filters": [],
    }  # fmt: skip
    value = {**request, "responses": received}
    who = 90_000 + len(events)
    began = Event(0, 0, INVOKE, who, "watch", None, request, "n1")
    ended = Event(0, 0, OK, who, "watch", None, value, "n1", extra=extra or {})
    return renumber([*events, began, ended])


def kinds(events: list[Event]) -> set[str]:
    return check_watches(pair_events(events)).kinds()


@pytest.mark.parametrize("seed", range(4))
def test_watches_of_a_correct_store_pass(seed: int) -> None:
    events, store = world(seed)
    middle = store.revision // 2
    events = watch(events, responses(store, 2, middle, "k", "l"), 2)
    events = watch(events, responses(store, middle + 1, store.revision, "k", "l"), middle + 1)
    one = responses(store, 2, store.revision, "k3", None)
    events = watch(events, one, 2, "k3", None, extra={"until": store.revision})
    result = check_watches(pair_events(events))
    assert result.valid is True, result
    assert result.stats["events"] > 100
    assert result.stats["replayed"]


def rows(received: list[Response], kind: str = "events") -> list[int]:
    return [place for place, each in enumerate(received) if each["kind"] == kind]


def middle_of(places: list[int]) -> int:
    return places[len(places) // 2]


def swap(received: list[Response]) -> None:
    place = next(p for p in rows(received) if p > 20 and received[p + 1]["kind"] == "events")
    received[place : place + 2] = received[place : place + 2][::-1]


def drop(received: list[Response]) -> None:
    del received[middle_of(rows(received))]


def repeat(received: list[Response]) -> None:
    place = middle_of(rows(received))
    received.insert(place, received[place])


def split(received: list[Response]) -> None:
    place = next(place for place in rows(received) if len(received[place]["events"]) > 1)
    first, *others = received[place]["events"]
    halves = [{**received[place], "events": half} for half in ([first], others)]
    received[place : place + 1] = halves


def turn_around(received: list[Response]) -> None:
    place = next(place for place in rows(received) if len(received[place]["events"]) > 1)
    received[place] = {**received[place], "events": received[place]["events"][::-1]}


def promise_too_much(received: list[Response]) -> None:
    place = middle_of(rows(received))
    revision = received[place]["revision"]
    received.insert(place, response("progress", revision, []))


def with_previous(received: list[Response]) -> tuple[int, dict[str, Any]]:
    return next(
        (place, received[place]["events"][0]) for place in rows(received) if received[place]["events"][0]["prev_kv"]
    )


def lose_previous(received: list[Response]) -> None:
    place, event = with_previous(received)
    received[place]["events"] = [{**event, "prev_kv": None}, *received[place]["events"][1:]]


def wrong_previous(received: list[Response]) -> None:
    place, event = with_previous(received)
    wrong = {**event["prev_kv"], "value": "other"}
    received[place]["events"] = [{**event, "prev_kv": wrong}, *received[place]["events"][1:]]


def before_the_start(received: list[Response]) -> None:
    event = {"type": "delete", "kv": {"key": "k0", "mod_revision": 1}, "prev_kv": None}
    received.insert(1, response("events", 1, [event]))


def invent(received: list[Response]) -> None:
    place = middle_of(rows(received))
    event = received[place]["events"][0]
    kv = {"key": "kx", "mod_revision": event["kv"]["mod_revision"]}
    events = [*received[place]["events"], {"type": "delete", "kv": kv, "prev_kv": None}]
    received[place] = {**received[place], "events": events}


def cancel_for_nothing(received: list[Response]) -> None:
    received.append({**response("canceled", 0, []), "compact_revision": 7})


def talk_after_the_end(received: list[Response]) -> None:
    received.insert(3, response("canceled", 0, []))


@pytest.mark.parametrize(
    ("mutation", "kind"),
    [
        (swap, "not ordered"),
        (turn_around, "not ordered"),
        (drop, "not complete"),
        (repeat, "not unique"),
        (split, "not atomic"),
        (promise_too_much, "not bookmarkable"),
        (lose_previous, "prev_kv missing"),
        (wrong_previous, "wrong prev_kv"),
        (before_the_start, "not resumable"),
        (invent, "event that did not happen"),
        (cancel_for_nothing, "canceled for a compaction"),
        (talk_after_the_end, "response after cancel"),
    ],
)
@pytest.mark.parametrize("seed", range(2))
def test_each_watch_anomaly_is_reported_by_kind(
    mutation: Callable[[list[Response]], None], kind: str, seed: int
) -> None:
    events, store = world(seed, 120, unknown=0.0)
    received = responses(store, 2, store.revision, "k", "l")
    mutation(received)
    assert kind in kinds(watch(events, received, 2))


def test_an_event_that_no_watcher_saw_is_reported_missing() -> None:
    events, store = world(1, 120, unknown=0.0)
    received = responses(store, 2, store.revision, "k", "l")
    drop(received)
    events = watch(watch(events, received, 2), received, 2)
    assert kinds(events) == {"not complete"}


def test_a_watch_must_reach_the_revision_that_the_client_waited_for() -> None:
    events, store = world(2, 120, unknown=0.0)
    received = responses(store, 2, store.revision - 20, "k", "l")
    assert kinds(watch(events, received, 2)) == set()
    late = watch(events, received, 2, extra={"until": store.revision})
    assert kinds(late) == {"not complete"}


def test_a_compaction_excuses_a_missing_previous_pair() -> None:
    events, store = world(0, 120, unknown=0.0)
    received = responses(store, 2, store.revision, "k", "l")
    lose_previous(received)
    template = Event(0, 0, INVOKE, -2, "compact", None, store.revision, "n1")
    compaction = [template, replace(template, type=OK, extra={"revision": store.revision})]
    assert kinds(watch(renumber([*events, *compaction]), received, 2)) == set()


def test_watchers_are_compared_with_each_other_if_the_replay_fails() -> None:
    events, store = world(1, 120, unknown=0.0)
    place = next(i for i, e in enumerate(events) if e.type == OK and e.f == "put")
    events[place] = replace(events[place], extra={"revision": store.revision + 50})
    received = responses(store, 2, store.revision, "k", "l")
    short = responses(store, 2, store.revision, "k", "l")
    drop(short)
    assert "not complete" in kinds(watch(watch(events, received, 2), short, 2))


def test_watch_events_identify_a_deletion_of_unknown_outcome() -> None:
    # Only the watch events show which deletion created which revision. In a run of `watch` under
    # `partition-leader`, the checker once took the later deletion for the earlier revision.
    log = HistoryBuilder()

    def put(key: str, value: str, revision: int) -> None:
        done = {"succeeded": True, "responses": [{"prev_kv": None}]}
        log.do("put", {"op": "put", "key": key, "value": value}, done, revision=revision)

    def event(kind: str, key: str, at: int, value: str = "", created: int = 0) -> dict[str, Any]:
        fields = {"create_revision": created, "version": int(created > 0), "lease": 0}
        return {"type": kind, "kv": {"key": key, "value": value, "mod_revision": at, **fields}}

    put("a", "1", 2)
    put("b", "1", 3)
    log.do("delete", {"op": "delete", "key": "a"}, kind=INFO)
    log.do("delete", {"op": "delete", "key": "a", "range_end": "c"}, kind=INFO)
    put("a", "2", 5)
    put("c", "1", 7)
    received = [response("created", 7, []), response("events", 4, [event("delete", "a", 4)])]
    received.append(response("events", 5, [event("put", "a", 5, "2", 5)]))
    received.append(response("events", 6, [event("delete", "a", 6), event("delete", "b", 6)]))
    received.append(response("events", 7, [event("put", "c", 7, "1", 7)]))
    events = watch(log.events, received, 4, "a", "d", prev_kv=False)
    assert kinds(events) == set()


@pytest.mark.parametrize("watched", [("w", "x"), ("w0", "w2")])
def test_missing_watch_events_identify_a_write_of_unknown_outcome(watched: tuple[str, str]) -> None:
    """Of two possible deletions, the single-key one happened: no other key had an event."""
    log = HistoryBuilder()

    def put(key: str, value: str, revision: int) -> dict[str, Any]:
        done = {"succeeded": True, "responses": [{"prev_kv": None}]}
        log.do("put", {"op": "put", "key": key, "value": value}, done, key=key, revision=revision)
        kv = {"key": key, "value": value, "create_revision": revision, "mod_revision": revision}
        return {"type": "put", "kv": {**kv, "version": 1, "lease": 0}, "prev_kv": None}

    first, second = put("w0", "a", 2), put("w3", "b", 3)
    log.do("delete", {"op": "delete", "key": "w3"}, kind=INFO)
    log.do("delete", {"op": "delete", "key": "w0", "range_end": "x"}, kind=INFO)
    last = put("w1", "c", 5)
    gone = {**second["kv"], "value": "", "create_revision": 0, "mod_revision": 4, "version": 0}
    events = [first, second, {"type": "delete", "kv": gone, "prev_kv": None}, last]
    key, end = watched
    seen = [event for event in events if key <= event["kv"]["key"] < end]
    request = {"watcher": "a", "key": key, "range_end": end, "start_revision": 2}
    received = [response("created", 5, []), response("events", 5, seen)]
    log.do("watch", request, {**request, "responses": received}, until=5)
    assert kinds(log.events) == set()
