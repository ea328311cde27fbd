"""Mutations of recorded histories that simulate the bugs of an incorrect store."""

from __future__ import annotations

import gzip
import json
import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from jepsen.history import FAIL, OK, Event, Operation, pair_events, parse_history

DATA = Path(__file__).with_name("data")
SAMPLES = 40
READS = ("read", "range", "list")
Mutation = Callable[[random.Random, list[Event]], list[Event] | None]
"""Returns the mutated history, or None if the mutation does not apply to it."""


def recorded_history(workload: str) -> list[Event]:
    """Return the start of a history recorded from real servers."""
    return list(parse_history(gzip.decompress((DATA / f"{workload}.jsonl.gz").read_bytes()).decode().split("\n")))


def changed(events: Sequence[Event], *edits: Event) -> list[Event]:
    """Return the history with ``edits`` replacing the events that have the same indexes."""
    by_index = {event.index: event for event in edits}
    return [by_index.get(event.index, event) for event in events]


def only_reads(operation: Operation) -> bool:
    if operation.f == "txn" and isinstance(operation.request, list):
        return all(name == "r" for name, _, _ in operation.request)
    return operation.f in READS


def stale_read(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Make a read repeat an old result although a newer one was returned in between."""
    groups: dict[str, list[Operation]] = {}
    for each in pair_events(events):
        if each.is_ok and only_reads(each) and not each.serializable:
            groups.setdefault(json.dumps([each.f, each.key, each.request]), []).append(each)
    places = []
    for group in groups.values():
        for _ in range(SAMPLES if len(group) > 2 else 0):
            old, between, new = sorted(rng.sample(group, 3), key=lambda each: each.start)
            apart = old.end < between.start and between.end < new.start
            if apart and old.response not in (between.response, new.response):
                places.append((old, new))
    if not places:
        return None
    old, new = rng.choice(places)
    assert old.completion is not None
    assert new.completion is not None
    spoilt = replace(new.completion, value=old.completion.value, extra=old.completion.extra)
    return changed(events, spoilt)


def refused_write(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Report a write as failed although other clients saw its effect."""
    shown = Counter(
        number
        for each in pair_events(events)
        if each.is_ok
        for number in set(re.findall(r"\b\d+\b", json.dumps(each.response)))
    )
    places = []
    for each in pair_events(events):
        if not each.is_ok or only_reads(each) or not each.extra.get("succeeded", True):
            continue
        value = written_value(each)
        if value is not None and shown[value] > 1:
            places.append(each)
    if not places:
        return None
    completion = rng.choice(places).completion
    assert completion is not None
    return changed(events, replace(completion, type=FAIL, value=None, extra={}))


def written_value(operation: Operation) -> str | None:
    """Return a number that appears in another response if and only if this write was seen."""
    request = operation.request
    if operation.f == "put":
        return str(operation.revision)
    if operation.f == "txn" and isinstance(request, list):
        return next((str(value) for name, _, value in request if name in ("append", "w")), None)
    return None


def lost_element(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Remove an element from a read although an earlier read returned it."""
    reads = [each for each in pair_events(events) if each.f == "read" and each.is_ok]
    places = [
        (new, element)
        for old in reads
        if isinstance(old.response, list)
        for new in reads
        if new.key == old.key and old.end < new.start and not new.serializable
        for element in old.response
        if element in new.response
    ]
    if not places:
        return None
    new, element = rng.choice(places)
    assert new.completion is not None
    return changed(events, replace(new.completion, value=[e for e in new.response if e != element]))


def revived_element(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Make a restored cluster return a write from after its recovery point."""
    cut = next(event for event in events if event.f == "cut")
    last = cut.value["detail"]["last"]
    gone = [
        each
        for each in pair_events(events)
        if each.f == "add" and each.is_ok and each.end < cut.index
        if each.extra["order"] > last[each.key]
    ]
    places = [
        (event, add.request)
        for add in gone
        for event in events
        if event.type == OK and event.f == "read" and event.key == add.key
        if event.index > cut.index
    ]
    if not places:
        return None
    event, element = rng.choice(places)
    return changed(events, replace(event, value=[*event.value, element]))


def torn_transaction(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Make a read see a large transaction without its last pages."""
    places = [
        event for event in events if event.type == OK and any(least != 0 for least, *_ in event.extra.get("marks", ()))
    ]
    if not places:
        return None
    event = rng.choice(places)
    marks = [[least - 1, *others] for least, *others in event.extra["marks"]]
    return changed(events, replace(event, extra={**event.extra, "marks": marks}))


def watch_response(
    rng: random.Random, events: list[Event], edit: Callable[[list[Any], int], None]
) -> list[Event] | None:
    """Edit the responses of a watch around an event that is neither its first nor its last."""
    places = []
    for event in events:
        if event.type == OK and event.f == "watch":
            rows = [i for i, r in enumerate(event.value["responses"]) if r["kind"] == "events"]
            places += [(event, row) for row in rows[1:-1] if row + 1 in rows]
    if not places:
        return None
    event, row = rng.choice(places)
    responses = list(event.value["responses"])
    edit(responses, row)
    return changed(events, replace(event, value={**event.value, "responses": responses}))


def dropped_response(rng: random.Random, events: list[Event]) -> list[Event] | None:
    return watch_response(rng, events, lambda responses, row: responses.pop(row))


def swapped_responses(rng: random.Random, events: list[Event]) -> list[Event] | None:
    def edit(responses: list[Any], row: int) -> None:
        responses[row : row + 2] = responses[row : row + 2][::-1]

    return watch_response(rng, events, edit)


def repeated_response(rng: random.Random, events: list[Event]) -> list[Event] | None:
    return watch_response(rng, events, lambda rs, row: rs.insert(row, rs[row]))


def vanished_key(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Make a leased key disappear although it is seen again later."""
    seen = [each for each in pair_events(events) if each.f == "observe" and each.is_ok and each.response]
    keys = {each.key for each in pair_events(events) if each.f == "put" and each.is_ok}
    places = [each for each in seen if each.key in keys and any(o.key == each.key and o.start > each.end for o in seen)]
    if not places:
        return None
    completion = rng.choice(places).completion
    assert completion is not None
    return changed(events, replace(completion, value=None))


def inverted_authorization(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Invert one authorization decision."""
    turned = {"done": "denied", "denied": "done"}
    places = [
        event
        for event in events
        if event.type == OK and event.f in ("read", "write") and event.value["outcome"] in turned
    ]
    if not places:
        return None
    event = rng.choice(places)
    outcome = turned[event.value["outcome"]]
    return changed(events, replace(event, value={"outcome": outcome}))


def open_fence(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Accept a fenced write after its lock was released."""
    given_up = {
        (event.value["lock_key"], event.value["token"]): event.index
        for event in events
        if event.type == OK and event.f == "release"
    }
    places = []
    for each in pair_events(events):
        if each.f == "fenced" and each.is_ok and not each.extra["succeeded"]:
            held = each.request["lock_key"], each.request["token"]
            if given_up.get(held, each.start) < each.start:
                places.append(each.completion)
    if not places:
        return None
    completion = rng.choice(places)
    assert completion is not None
    return changed(events, replace(completion, extra={**completion.extra, "succeeded": True}))


def shut_fence(rng: random.Random, events: list[Event]) -> list[Event] | None:
    """Reject a fenced write of the current lock holder."""
    places = [event for event in events if event.type == OK and event.f == "fenced" and event.extra["succeeded"]]
    if not places:
        return None
    event = rng.choice(places)
    return changed(events, replace(event, extra={**event.extra, "succeeded": False}))
