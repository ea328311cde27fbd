"""A list-based fake store, and watch clients that record their responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from dqlite_py.errors import Compacted
from dqlite_py.etcd.kv.revision_scan import RowSpan
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, row_id
from dqlite_py.etcd.watch.history import EncodedEvent, WatchFilter
from dqlite_py.etcd.watch.hub import WatchHub
from dqlite_py.etcd.watch.stream import AuthorizeWatch, allow_all_watches
from dqlite_py.lib.http.grpc.service import as_message_list
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.replica import FakeReplica


@dataclass(frozen=True)
class FakeChange:
    """The change of one key at one revision, as the fake store records it."""

    revision: int
    key: bytes
    value: bytes | None  # None: deleted
    create_revision: int
    version: int
    replaced: FakeChange | None

    @property
    def is_delete(self) -> bool:
        return self.value is None


@dataclass
class FakeStore:
    """Implements Committed and HistoryReader over a list of every change ever made."""

    revision: int = 1
    compact_revision: int = -1
    compact_started: int = -1  # rows below it are gone
    all_changes: list[FakeChange] = field(default_factory=list)
    latest: dict[bytes, FakeChange] = field(default_factory=dict)
    listeners: list[Callable[[int], None]] = field(default_factory=list)
    reads: int = 0

    def commit(self, *writes: tuple[bytes, bytes | None]) -> int:
        """Commit several writes as one revision (value None deletes), and notify the listeners."""
        self.revision += 1
        for key, value in writes:
            before = self.latest.get(key)
            live = before is not None and not before.is_delete
            if value is None:
                assert live
                change = FakeChange(self.revision, key, None, 0, 0, before)
            elif live:
                assert before is not None
                version = before.version + 1
                created = before.create_revision
                change = FakeChange(self.revision, key, value, created, version, before)
            else:
                change = FakeChange(self.revision, key, value, self.revision, 1, None)
            self.latest[key] = change
            self.all_changes.append(change)
        for listener in self.listeners:
            listener(self.revision)
        return self.revision

    def compact(self, revision: int, *, rows: bool = True) -> None:
        """Compact the history below ``revision``. Without ``rows``, the old rows stay readable."""
        assert revision <= self.revision
        self.compact_revision = max(self.compact_revision, revision)
        if rows:
            self.compact_started = self.compact_revision

    def oldest_complete_revision(self, session: Any, first: int) -> int:
        if first < self.compact_started:
            raise Compacted
        return self.compact_started

    def read_events(self, session: Any, wanted: WatchFilter, span: RowSpan, floor: int) -> Iterator[EncodedEvent]:
        rows = self._rows(span.first_id >> MAIN_REVISION_SHIFT, (span.end_id >> MAIN_REVISION_SHIFT) - 1)
        return (
            encoded(number, change, floor if wanted.with_prev_kv else change.revision)
            for number, change in rows
            if inside(change.key, wanted.key, wanted.range_end) and change.is_delete not in wanted.excluded_types
        )

    def read_changed_keys(self, session: Any, first: int, last: int) -> list[tuple[int, bytes]]:
        return [(number, change.key) for number, change in self._rows(first, last)]

    def read_events_in_bulk(self, *_: object) -> None:
        """Decline, as SQLite does for unusual rows."""

    def read_events_by_id(self, session: Any, row_ids: list[int], prev_kv_floor: int) -> list[EncodedEvent]:
        changes = [self.all_changes[(number & (1 << MAIN_REVISION_SHIFT) - 1) >> 1] for number in row_ids]
        return [encoded(*row, prev_kv_floor) for row in zip(row_ids, changes, strict=True)]

    def _rows(self, first: int, last: int) -> list[tuple[int, FakeChange]]:
        """Return the changes of some revisions with their row ids, whose sub revision is the position in the list."""
        assert last <= self.revision
        assert first >= self.compact_started
        self.reads += 1
        return [
            (row_id(change.revision, position, change.is_delete), change)
            for position, change in enumerate(self.all_changes)
            if first <= change.revision <= last
        ]

    def has_many_rows(self, session: Any, first: int, last: int) -> bool:
        return False


def inside(key: bytes, first: bytes, end: bytes) -> bool:
    """Return whether a key is in an interval given as in a range request."""
    if not end:
        return key == first
    return key >= first and (end == b"\x00" or key < end)


def encoded(number: int, change: FakeChange, prev_kv_floor: int) -> EncodedEvent:
    event = kv_pb2.Event(type="DELETE" if change.is_delete else "PUT", kv=key_value(change))
    if change.replaced is not None and change.revision > prev_kv_floor:
        event.prev_kv.CopyFrom(key_value(change.replaced))
    return number, change.key, rpc.WatchResponse(events=[event]).SerializeToString()


def key_value(change: FakeChange) -> kv_pb2.KeyValue:
    return kv_pb2.KeyValue(
        key=change.key,
        value=change.value,
        mod_revision=change.revision,
        create_revision=change.create_revision,
        version=change.version,
    )


class SlowReplica(FakeReplica):
    """A fake replica whose reads are delayed both before and after the query."""

    def __init__(self, delay_s: Callable[[], float] = lambda: 0.001) -> None:
        super().__init__()
        self.delay_s = delay_s
        self.errors: list[Exception] = []  # raised by the next reads, one each

    def read_inline(self, query: Callable[[Any], Any], *, is_one_statement: bool = False) -> Any:
        if self.errors:
            raise self.errors.pop()
        return query(self.session)

    async def read(self, query: Callable[[Any], Any]) -> Any:
        await asyncio.sleep(self.delay_s())
        if self.errors:
            raise self.errors.pop()
        result = query(self.session)
        await asyncio.sleep(self.delay_s())
        return result


class WatchClient:
    """The client of one watch stream. It records what it receives in ``responses``."""

    def __init__(
        self, hub: WatchHub, *, delay_s: Callable[[], float] = lambda: 0.0, refusal: AuthorizeWatch = allow_all_watches
    ) -> None:
        self._requests: asyncio.Queue[rpc.WatchRequest | None] = asyncio.Queue()
        self._delay_s = delay_s
        self._hub = hub
        self._refusal = refusal
        self.responses: list[rpc.WatchResponse] = []
        self.raw: list[bytes] = []
        self.open = asyncio.Event()  # cleared: the client reads nothing
        self.open.set()
        self._arrived = asyncio.Condition()

    async def run(self) -> None:
        await self._hub.watch(self._incoming(), self._send, self._refusal)

    async def _incoming(self) -> AsyncIterator[rpc.WatchRequest]:
        while (request := await self._requests.get()) is not None:
            yield request

    async def _send(self, sent: bytes | list[bytes]) -> None:
        for data in as_message_list(sent):
            await self._receive(data)

    async def _receive(self, data: bytes) -> None:
        await self.open.wait()
        await asyncio.sleep(self._delay_s())
        async with self._arrived:
            self.raw.append(data)
            self.responses.append(rpc.WatchResponse.FromString(data))
            self._arrived.notify_all()

    def create(self, key: bytes, range_end: bytes = b"", **fields: Any) -> None:
        request = rpc.WatchCreateRequest(key=key, range_end=range_end, **fields)
        self._requests.put_nowait(rpc.WatchRequest(create_request=request))

    def cancel(self, watch_id: int) -> None:
        request = rpc.WatchCancelRequest(watch_id=watch_id)
        self._requests.put_nowait(rpc.WatchRequest(cancel_request=request))

    def request_progress(self) -> None:
        request = rpc.WatchProgressRequest()
        self._requests.put_nowait(rpc.WatchRequest(progress_request=request))

    def finish_requests(self) -> None:
        self._requests.put_nowait(None)

    async def received(self, count: int) -> list[rpc.WatchResponse]:
        """Wait until there are at least ``count`` responses, and return all of them."""
        async with self._arrived:
            await self._arrived.wait_for(lambda: len(self.responses) >= count)
        return self.responses

    def events(self, watch_id: int = 0) -> list[tuple[int, bytes, bytes | None]]:
        """Return a watcher's events as (revision, key, value), with None for a deletion."""
        return [
            (event.kv.mod_revision, event.kv.key, None if event.type else event.kv.value)
            for response in self.responses
            if response.watch_id == watch_id
            for event in response.events
        ]
