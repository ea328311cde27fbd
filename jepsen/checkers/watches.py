"""Checks that watches are ordered, unique, atomic, complete, resumable and bookmarkable.

It also checks ``prev_kv``. The expected events come from a replay of all writes (see
whole_store.py), which uses the watch events as evidence. If the replay fails, that failure is
reported, and the union of all delivered events takes its place. The watchers are then at least
checked against each other.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jepsen.checkers.evidence import watch_events
from jepsen.checkers.result import Result, truncate
from jepsen.checkers.whole_store import StoreReplay
from jepsen.history import NEMESIS, NEVER, Event, Operation
from jepsen.model.store import Change, KeyValue, StoreModel, in_range

EventKey = tuple[int, str]
"""The revision and the key, which together identify a watch event."""


@dataclass(slots=True)
class ExpectedEvents:
    """The events that a watch should deliver, in order, with each key's pair before and after."""

    order: list[EventKey] = field(default_factory=list)
    changes: dict[EventKey, Change] = field(default_factory=dict)
    positions: dict[EventKey, int] = field(default_factory=dict)
    """The position of each event within its revision, if known."""
    has_previous_pairs: bool = True

    def between(self, low: int, high: int) -> list[EventKey]:
        """Return the events with low <= revision <= high."""
        start = bisect_left(self.order, (low, ""))
        return self.order[start : bisect_right(self.order, (high + 1, ""))]


def expected_from_store(store: StoreModel) -> ExpectedEvents:
    """Return the events of a replayed store. Within a revision they follow the order of the ops."""
    truth = ExpectedEvents()
    for revision in sorted(store.changes):
        for place, change in enumerate(store.changes[revision]):
            truth.positions[revision, change.key] = place
            truth.order.append((revision, change.key))
            truth.changes[revision, change.key] = change
    truth.order.sort()
    return truth


def expected_from_watchers(watches: Iterable[Operation]) -> ExpectedEvents:
    """Return the union of the events that all watches delivered."""
    truth = ExpectedEvents(has_previous_pairs=False)
    for watch in watches:
        for event in watch_events(watch):
            key = _event_key(event)
            truth.changes.setdefault(key, _change(event))
    truth.order = sorted(truth.changes)
    return truth


def check_watches(
    operations: Sequence[Operation], events: Iterable[Event] = (), *, time_limit_s: float = 60.0
) -> Result:
    """Check the writes of a history, and every watch against them.

    ``events`` is the complete history, which includes the compactions that a nemesis requested.
    """
    began_s = time.monotonic()
    replay = StoreReplay(operations, time_limit_s=time_limit_s)
    result = replay.run()
    result.checker = "watch"
    watches = [each for each in operations if each.f == "watch" and each.response is not None]
    truth = expected_from_store(replay.store) if replay.complete else expected_from_watchers(watches)
    compactions = find_compactions(operations, events)
    delivered = 0
    for watch in watches:
        checked = WatchChecker(watch, truth, compactions, result)
        checked.check()
        delivered += checked.delivered
    result.operations += len(watches)
    result.stats.update(watches=len(watches), events=delivered, replayed=replay.complete)
    result.seconds = time.monotonic() - began_s
    return result


def find_compactions(operations: Iterable[Operation], events: Iterable[Event]) -> list[tuple[int, int]]:
    """Return (history index, revision) for every requested compaction."""
    by_clients = [(each.start, int(each.request)) for each in operations if each.f == "compact"]
    by_faults = [
        (event.index, int(event.value["detail"]))
        for event in events
        if event.process == NEMESIS and event.f == "compact"
    ]
    return by_clients + by_faults


class WatchChecker:
    """Checks the responses of one watch."""

    def __init__(
        self, watch: Operation, truth: ExpectedEvents, compactions: Sequence[tuple[int, int]], result: Result
    ) -> None:
        self._watch = watch
        self._request: Mapping[str, Any] = watch.request
        self._expected = truth
        self._result = result
        end = watch.completion.index if watch.completion is not None else NEVER
        self._compacted = max((revision for start, revision in compactions if start < end), default=0)
        self._start = int(self._request.get("start_revision") or 0)
        self._seen: list[EventKey] = []
        self._unique: set[EventKey] = set()
        self._bookmark = 0
        self._created_at: int | None = None
        self.delivered = 0

    def check(self) -> None:
        """Check each response, then check that no expected event is missing."""
        canceled = False
        for response in self._watch.response.get("responses", ()):
            kind = response["kind"]
            if canceled:
                self._report("response after cancel", str(response))
            if kind == "created":
                if self._created_at is not None:
                    self._report("created twice", "")
                self._created_at = response["revision"]
            elif kind == "events":
                self._check_events(response)
            elif kind == "progress":
                self._check_progress(response)
            canceled = canceled or kind == "canceled"
            self._check_cancel(response)
        self._check_complete()

    def _check_events(self, response: Mapping[str, Any]) -> None:
        if self._created_at is None:
            self._report("events before created", truncate(response))
        events = response["events"]
        if events and self._seen and _revision(events[0]) == self._seen[-1][0]:
            text = f"revision {self._seen[-1][0]} is in two responses"
            self._report("not atomic", text)
        for event in events:
            key = _event_key(event)
            self.delivered += 1
            if self._seen and self._comes_before(key, self._seen[-1]):
                self._report("not ordered", f"{key} after {self._seen[-1]}")
            if key in self._unique:
                self._report("not unique", f"{key} twice")
            if key[0] <= self._bookmark:
                text = f"{key} after a progress notice of {self._bookmark}"
                self._report("not bookmarkable", text)
            if key[0] < self._start:
                self._report("not resumable", f"{key} although the watch starts at {self._start}")
            if key[0] > response["revision"]:
                text = f"{key} in a response of revision {response['revision']}"
                self._report("event from the future", text)
            self._check_event(key, event)
            self._seen.append(key)
            self._unique.add(key)

    def _comes_before(self, key: EventKey, other: EventKey) -> bool:
        if key[0] != other[0]:
            return key[0] < other[0]
        places = self._expected.positions
        return places.get(key, 0) < places.get(other, 0)

    def _check_event(self, key: EventKey, event: Mapping[str, Any]) -> None:
        request = self._request
        if not in_range(key[1], request["key"], request.get("range_end")):
            self._report("outside of the range", str(key))
        if f"no{event['type']}" in (request.get("filters") or ()):
            self._report("not filtered", str(key))
        true = self._expected.changes.get(key)
        if true is None:
            self._report("event that did not happen", truncate(event))
            return
        deleted = event["type"] == "delete"
        shown = None if deleted else KeyValue.from_json(event["kv"])
        if shown != true.after:
            self._report("wrong event", f"{truncate(event)} instead of {true.after}")
        if self._expected.has_previous_pairs:
            self._check_previous(key, event, true.before)

    def _check_previous(self, key: EventKey, event: Mapping[str, Any], before: KeyValue | None) -> None:
        shown = event.get("prev_kv")
        if not self._request.get("prev_kv"):
            if shown is not None:
                self._report("prev_kv not asked for", truncate(event))
            return
        if shown is None:
            # A compaction may have removed the previous pair.
            if before is not None and self._compacted < key[0] - 1:
                self._report("prev_kv missing", f"{key}: {before}")
        elif before is None or KeyValue.from_json(shown) != before:
            self._report("wrong prev_kv", f"{key}: {truncate(shown)} instead of {before}")

    def _check_progress(self, response: Mapping[str, Any]) -> None:
        revision = response["revision"]
        if self._seen and revision < self._seen[-1][0]:
            self._report("not bookmarkable", f"progress {revision} after {self._seen[-1]}")
        if revision < self._bookmark:
            self._report("not bookmarkable", f"progress {revision} after {self._bookmark}")
        if revision < self._start - 1:
            self._report("not bookmarkable", f"progress {revision} before {self._start}")
        self._bookmark = max(self._bookmark, revision)

    def _check_cancel(self, response: Mapping[str, Any]) -> None:
        compacted = response.get("compact_revision") or 0
        if response["kind"] != "canceled" or not compacted:
            return
        expected = max([self._start, *(revision + 1 for revision, _ in self._seen[-1:])])
        if compacted > self._compacted:
            text = f"of {compacted}, but no client compacted above {self._compacted}"
            self._report("canceled for a compaction", text)
        elif expected >= compacted:
            text = f"of {compacted}, but it had come to {expected}"
            self._report("canceled for a compaction", text)

    def _check_complete(self) -> None:
        """Check that the watch delivered every matching event up to its last revision."""
        low = self._start or self._implicit_start()
        until = int(self._watch.extra.get("until") or 0)
        high = max([self._bookmark, until, *(revision for revision, _ in self._seen[-1:])])
        if low is None or high < low:
            return
        expected = [key for key in self._expected.between(low, high) if self._matches(key)]
        missing = [key for key in expected if key not in self._unique]
        if missing:
            text = f"{len(missing)} events between {low} and {high} did not come: "
            self._report("not complete", text + truncate(missing))

    def _implicit_start(self) -> int | None:
        """Infer the start revision of a watch from its creation or its first event."""
        if self._created_at is None:
            return None
        first = [revision for revision, _ in self._seen[:1]]
        return min([self._created_at + 1, *first])

    def _matches(self, key: EventKey) -> bool:
        request = self._request
        if not in_range(key[1], request["key"], request.get("range_end")):
            return False
        kind = "delete" if self._expected.changes[key].after is None else "put"
        return f"no{kind}" not in (request.get("filters") or ())

    def _report(self, kind: str, text: str) -> None:
        watcher = f"{self._request.get('watcher')} on {self._watch.node} from {self._start}"
        self._result.add(kind, f"{watcher}: {text}", self._watch)


def _revision(event: Mapping[str, Any]) -> int:
    return int(event["kv"]["mod_revision"])


def _event_key(event: Mapping[str, Any]) -> EventKey:
    return _revision(event), event["kv"]["key"]


def _change(event: Mapping[str, Any]) -> Change:
    after = None if event["type"] == "delete" else KeyValue.from_json(event["kv"])
    return Change(event["kv"]["key"], after, None)
