"""A model of a watch stream, which checks each response against the store's history."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from dqlite_py.etcd.watch.stream import COMPACTED_CANCEL_REASON, DUPLICATE_ID_CANCEL_REASON, EMPTY_RANGE_CANCEL_REASON
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.watching import FakeChange, FakeStore, inside

NO_PUT, NO_DELETE = rpc.WatchCreateRequest.NOPUT, rpc.WatchCreateRequest.NODELETE


@dataclass
class WatcherModel:
    """One watcher from its creation to its end."""

    fields: dict[str, Any]
    start: int
    expected: list[FakeChange]
    given: int = 0  # how many of ``expected`` have arrived
    in_fragments: bool = False

    @property
    def last(self) -> int:
        """The revision of the last event received, or the one before the start revision."""
        return self.expected[self.given - 1].revision if self.given else self.start - 1


@dataclass
class StreamModel:
    """The model of one watch stream: its pending create requests and its active watchers."""

    store: FakeStore
    pending_creates: deque[dict[str, Any]] = field(default_factory=deque)
    active: dict[int, WatcherModel] = field(default_factory=dict)
    events: int = 0
    progress: int = 0
    _next_id: int = 0

    def check(self, responses: list[rpc.WatchResponse], *, complete: bool) -> None:
        """Check all responses of a stream. With ``complete``, no event may be missing."""
        for response in responses:
            self._judge(response)
        if complete:
            assert not self.pending_creates
            for watch_id, one in self.active.items():
                assert one.given == len(one.expected), (watch_id, one.expected[one.given])
                assert not one.in_fragments

    def _judge(self, response: rpc.WatchResponse) -> None:
        if response.created:
            self._created(response)
        elif response.canceled:
            self._cancelled(response)
        elif response.events:
            self._delivered(response)
        else:
            self._progressed(response)

    def _created(self, response: rpc.WatchResponse) -> None:
        fields = self.pending_creates.popleft()
        reason = self._refusal(fields)
        assert response.cancel_reason == reason
        assert response.canceled == bool(reason)
        if reason:
            assert response.watch_id == -1
            return
        assert response.watch_id == (fields.get("watch_id") or self._free_id())
        start = fields.get("start_revision") or response.header.revision + 1
        filters = fields.get("filters", ())
        expected = [
            change
            for change in self.store.all_changes
            if change.revision >= start
            and inside(change.key, fields["key"], fields.get("range_end", b""))
            and (NO_DELETE if change.is_delete else NO_PUT) not in filters
        ]
        self.active[response.watch_id] = WatcherModel(fields, start, expected)

    def _refusal(self, fields: dict[str, Any]) -> str:
        end = fields.get("range_end", b"")
        if fields.get("start_revision", 0) < 0:
            return COMPACTED_CANCEL_REASON
        if end not in {b"", b"\0"} and fields["key"] >= end:
            return EMPTY_RANGE_CANCEL_REASON
        if fields.get("watch_id") and fields["watch_id"] in self.active:
            return DUPLICATE_ID_CANCEL_REASON
        return ""

    def _free_id(self) -> int:
        while self._next_id in self.active:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancelled(self, response: rpc.WatchResponse) -> None:
        one = self.active.pop(response.watch_id)
        assert not one.in_fragments
        assert not response.events
        if response.compact_revision:
            assert response.header.revision == 0
            assert response.compact_revision > max(one.start, one.last + 1)
        assert not response.cancel_reason

    def _delivered(self, response: rpc.WatchResponse) -> None:
        one = self.active[response.watch_id]
        size = len(response.events)
        before, changes = one.last, one.expected[one.given : one.given + size]
        assert len(changes) == size, "more events than there were changes"
        if not one.in_fragments:
            assert changes[0].revision > before, "a revision was split"
        for event, change in zip(response.events, changes, strict=True):
            self._same(event, change, one.fields)
        assert response.header.revision >= changes[-1].revision
        assert one.fields.get("fragment") or not response.fragment
        one.given += size
        one.in_fragments = response.fragment
        if not response.fragment and one.given < len(one.expected):
            assert one.expected[one.given].revision > one.last, "a revision was split"
        self.events += size

    def _same(self, event: Any, change: FakeChange, fields: dict[str, Any]) -> None:
        found = (event.kv.mod_revision, event.kv.key, bool(event.type), event.kv.value)
        assert found == (change.revision, change.key, change.is_delete, change.value or b"")
        replaced = change.replaced
        if event.HasField("prev_kv"):
            assert fields.get("prev_kv")
            assert replaced is not None
            assert (event.prev_kv.mod_revision, event.prev_kv.value) == (replaced.revision, replaced.value)
        elif fields.get("prev_kv"):
            assert replaced is None or change.revision <= self.store.compact_revision

    def _progressed(self, response: rpc.WatchResponse) -> None:
        revision = response.header.revision
        assert response.compact_revision == 0 < revision
        if response.watch_id == -1:
            assert self.active
            notified = list(self.active.values())
        else:
            notified = [self.active[response.watch_id]]
            assert notified[0].fields.get("progress_notify")
        for one in notified:
            assert revision >= one.fields.get("start_revision", 0)
            assert not one.in_fragments
            owed = one.expected[one.given :]
            assert not owed or owed[0].revision > revision, "progress overtook an event"
        self.progress += 1
