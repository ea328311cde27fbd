"""Evidence about individual revisions of the store, collected from a history.

Every key-value pair that a client receives names the revision that wrote it. Reads, previous pairs
and watch events therefore reveal what happened at revisions whose writers never got a response.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

from jepsen.history import Operation
from jepsen.model.store import Change, KeyValue, StoreModel, in_range, txn_of

_mod_revision_of = attrgetter("mod_revision")


class WatchObservation:
    """The keys that one watch saw change, which is complete from its first to its last revision."""

    def __init__(self, watch: Operation) -> None:
        request: Mapping[str, Any] = watch.request
        self._range = request["key"], request.get("range_end")
        self._filters = request.get("filters") or ()
        self._seen: dict[int, set[str]] = {}
        for event in watch_events(watch):
            self._seen.setdefault(event["kv"]["mod_revision"], set()).add(event["kv"]["key"])
        self.first = int(request.get("start_revision") or 0) or min(self._seen, default=0)
        self.last = max(self._seen, default=0)

    def allows(self, revision: int, changes: Iterable[Change]) -> bool:
        """Return whether ``changes`` can be all changes of a revision, given this watch."""
        if not self.first <= revision <= self.last:
            return True
        shown = {
            each.key
            for each in changes
            if in_range(each.key, *self._range)
            and f"no{'delete' if each.after is None else 'put'}" not in self._filters
        }
        return shown == self._seen.get(revision, set())


class Evidence:
    """The pairs observed at each revision, and the revision ranges without a write to a key."""

    def __init__(self) -> None:
        self.watches: list[WatchObservation] = []
        self.puts: dict[int, dict[str, KeyValue]] = {}
        self.deletes: dict[int, set[str]] = {}
        self._unchanged_spans: dict[str, list[tuple[int, int]]] = {}
        self._pairs_by_key: dict[str, list[KeyValue]] = {}
        self._sorted = True

    def record_pair(self, fields: Mapping[str, Any], at: int, *, with_value: bool = True) -> None:
        """Record that a key-value object was the newest version of its key at revision ``at``."""
        if with_value:
            pair = KeyValue.from_json(fields)
            self.puts.setdefault(pair.mod_revision, {})[pair.key] = pair
            self._pairs_by_key.setdefault(pair.key, []).append(pair)
        self._unchanged_spans.setdefault(fields["key"], []).append((at, fields["mod_revision"]))
        self._sorted = False

    def record_event(self, event: Mapping[str, Any]) -> None:
        """Record one watch event."""
        fields = event["kv"]
        if event["type"] == "delete":
            self.deletes.setdefault(fields["mod_revision"], set()).add(fields["key"])
        else:
            self.record_pair(fields, fields["mod_revision"])

    def allows(self, revision: int, changes: Sequence[Change]) -> bool:
        """Return whether making ``changes`` at ``revision`` is consistent with all observations."""
        return all(self._allows_write(change.key, revision) for change in changes) and all(
            watch.allows(revision, changes) for watch in self.watches
        )

    def can_follow(self, store: StoreModel) -> bool:
        """Return whether the next observed version of each key can still result from this store.

        A pair's creation revision and version expose a wrong guess long before the replay reaches
        that pair, which keeps the search through consecutive writes of unknown outcome short.
        """
        self._sort()
        revision = store.revision
        for key, pairs in self._pairs_by_key.items():
            place = bisect_right(pairs, revision, key=_mod_revision_of)
            if place == len(pairs) or (later := pairs[place]).create_revision > revision:
                continue
            now = store.get(key)
            if now is None or now.create_revision != later.create_revision:
                return False
            if not 0 < later.version - now.version <= later.mod_revision - revision:
                return False
        return True

    def _sort(self) -> None:
        if not self._sorted:
            for spans in self._unchanged_spans.values():
                spans.sort()
            for pairs in self._pairs_by_key.values():
                pairs.sort(key=_mod_revision_of)
            self._sorted = True

    def _allows_write(self, key: str, revision: int) -> bool:
        self._sort()
        spans = self._unchanged_spans.get(key, [])
        place = bisect_left(spans, (revision, 0))
        return place == len(spans) or spans[place][1] >= revision

    @property
    def last_revision(self) -> int:
        """The newest revision for which there is any evidence."""
        return max((*self.puts, *self.deletes), default=0)


def collect_evidence(operations: Iterable[Operation]) -> Evidence:
    """Return the evidence in the responses to key-value operations and in watch events."""
    evidence = Evidence()
    for operation in operations:
        if operation.f == "watch":
            for event in watch_events(operation):
                evidence.record_event(event)
            evidence.watches.append(WatchObservation(operation))
        elif operation.is_ok and operation.f != "compact":
            _collect_response(operation, evidence)
    return evidence


def watch_events(operation: Operation) -> Iterator[Mapping[str, Any]]:
    """Yield all events that a watch delivered."""
    for response in (operation.response or {}).get("responses", ()):
        yield from response.get("events", ())


def _collect_response(operation: Operation, evidence: Evidence) -> None:
    revision = operation.revision
    if revision is None:
        return
    txn = txn_of(operation)
    ops = txn.success if operation.response.get("succeeded", True) else txn.failure
    # Inside a transaction that writes, a read may come before or after the write.
    before = revision - 1 if any(op["op"] != "range" for op in ops) else revision
    for op, response in zip(ops, operation.response["responses"], strict=False):
        if op["op"] == "range":
            for fields in response.get("kvs") or ():
                at = op.get("revision") or max(before, fields["mod_revision"])
                evidence.record_pair(fields, at, with_value=not op.get("keys_only"))
            continue
        previous = response.get("prev_kvs") or [response.get("prev_kv")]
        for fields in previous:
            if fields is not None and in_range(fields["key"], op["key"], op.get("range_end")):
                evidence.record_pair(fields, max(before, fields["mod_revision"]))
