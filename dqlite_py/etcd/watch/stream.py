"""One client's watch stream: its requests, its watchers, and its ordered queue of responses."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.revision_scan import READ_RETRY_DELAY_S
from dqlite_py.etcd.kv.store import OPEN_RANGE_END, TOMBSTONE_BIT
from dqlite_py.etcd.watch.bulk_history import SMALL_EVENT_BYTES, BulkEventChunk
from dqlite_py.etcd.watch.history import (
    CHUNK_BYTES,
    TRANSIENT_READ_ERRORS,
    EncodedEvent,
    EventChunk,
    WatchFilter,
    remove_prev_kv,
)
from dqlite_py.etcd.watch.large_revision import FRAGMENT_FIELD, LargeRevision
from dqlite_py.lib.http.grpc.messages import LazilyEncodedMessage
from dqlite_py.lib.http.grpc.service import DirectSend
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.pb import rpc_pb2 as rpc

MAX_QUEUED_RESPONSES = 1024
# Limit for responses sent together: one HTTP/2 frame, with gRPC prefixes.
SEND_BATCH_BYTES = 12 * 1024
WATCHER_OVERHEAD_BYTES = 1024  # estimated memory of a watcher without its keys

INVALID_WATCH_ID = -1
COMPACTED_CANCEL_REASON = "etcdserver: mvcc: required revision has been compacted"
EMPTY_RANGE_CANCEL_REASON = "mvcc: watcher range is empty"
DUPLICATE_ID_CANCEL_REASON = "mvcc: duplicate watch ID provided on the WatchStream"
TOO_MANY_WATCHERS_CANCEL_REASON = "rpc error: code = ResourceExhausted desc = etcdserver: too many requests"

# Sends one serialized response, or a list of them.
SendWatchResponses = Callable[[bytes | list[bytes] | LazilyEncodedMessage], Awaitable[None]]
# Returns a cancel reason if the client may not create the watcher, otherwise "".
AuthorizeWatch = Callable[[rpc.WatchCreateRequest], str]


def allow_all_watches(_request: rpc.WatchCreateRequest) -> str:
    """Permit every watch request. This is the default authorization callback.

    It returns an empty string, which means that there is no reason to cancel the watch.
    """
    return ""


@dataclass(slots=True)
class OutboxLimit:
    """The maximum size of each watch stream's queue of unsent responses.

    All streams share one instance, whose value is adjusted as streams open and close.
    """

    limit_bytes: int


class WatchOutbox:
    """The bounded FIFO queue of serialized responses of one watch stream.

    An empty queue accepts one response of any size. Responses to the client's own requests, such as
    creating a watcher, must not be dropped, so they may exceed the limit. To bound them, the stream
    waits until the queue has capacity before it handles the next request.
    """

    def __init__(self, limit: OutboxLimit) -> None:
        self._limit = limit
        self._queue: deque[Any] = deque()  # of bytes and LargeRevision
        self.queued_bytes = 0  # of the responses that the transport has not accepted yet
        self._full = False
        self._largest_rejected_bytes = 0  # since the outbox last had capacity
        # The send loop waits on this while the queue is empty.
        self._wake: asyncio.Future[None] | None = None
        self._capacity = asyncio.Event()
        self._capacity.set()
        self._failure: Exception | None = None
        self._sending: asyncio.Task[None] | None = None
        self._direct: DirectSend | None = None  # while the send loop runs on such a transport

    @property
    def has_capacity(self) -> bool:
        """Whether the queue accepts more responses.

        Once full, it must drain to half its limit first.
        """
        return not self._full

    def try_put(self, responses: Sequence[bytes | LargeRevision]) -> bool:
        """Queue all of ``responses`` and return True, or queue none if they do not fit."""
        size = len(responses[0]) if len(responses) == 1 else sum(map(len, responses))
        if self._full or (self._queue and self.queued_bytes + size > self._limit.limit_bytes):
            self._reject(size)
            return False
        self.put(responses, size)
        return True

    def require_room(self, size: int) -> None:
        """Count as full if ``size`` more bytes would not fit now, so that they are not read in vain."""
        if self._queue and self.queued_bytes + size > self._limit.limit_bytes:
            self._reject(size)

    def _reject(self, size: int) -> None:
        self._largest_rejected_bytes = max(self._largest_rejected_bytes, size)
        self._mark_full()

    def put(self, responses: Sequence[bytes | LargeRevision], size: int) -> None:
        """Queue responses that total ``size`` bytes, even if that exceeds the limit."""
        queue, wake = self._queue, self._wake
        if wake is not None and not queue:  # otherwise the queue is being sent, or will be
            if self._direct is not None:
                self._direct.call_before_write(self._send_directly)
            elif not wake.done():
                wake.set_result(None)
        queue += responses
        self.queued_bytes += size
        if self.queued_bytes >= self._limit.limit_bytes or len(queue) >= MAX_QUEUED_RESPONSES:
            self._mark_full()

    def fail(self, error: Exception) -> None:
        """End the watch stream with ``error``.

        The task that sends the stream's responses raises the error immediately, even if it is
        blocked on a slow client.
        """
        if self._failure is None:
            self._failure = error
            if self._sending is not None:
                self._sending.cancel()

    async def wait_for_capacity(self) -> None:
        """Wait until the watch stream's queue of unsent responses is no longer full."""
        await self._capacity.wait()

    async def send_loop(
        self, send: SendWatchResponses, drained: Callable[[], None], *, allow_lazy: bool = False
    ) -> None:
        """Send the watch stream's queued responses to the client in order, until cancelled.

        This must run in a task of its own. The callback ``drained`` is called whenever the queue
        was full and has capacity again. If ``fail`` is called with an error, this method raises
        that error. ``allow_lazy`` says whether ``send`` accepts a LazilyEncodedMessage.
        """
        self._sending, self._direct = asyncio.current_task(), send if isinstance(send, DirectSend) else None
        loop = asyncio.get_running_loop()
        queue = self._queue
        try:
            while self._failure is None:
                while queue:
                    # A response counts as queued until the transport has accepted it.
                    count, size = (1, len(queue[0])) if len(queue) == 1 else self._batch()
                    if type(queue[0]) is LargeRevision:
                        await queue[0].send(send, allow_lazy=allow_lazy)
                    else:
                        await send(queue[0] if count == 1 else list(islice(queue, count)))
                    for _ in range(count):
                        queue.popleft()
                    self.queued_bytes -= size
                    if self._full and self._reopen_if_drained():
                        drained()
                self._wake = loop.create_future()
                await self._wake
                self._wake = None
        except asyncio.CancelledError:
            if self._failure is None:
                raise
        finally:
            self._sending = self._direct = None
        raise self._failure

    def _send_directly(self) -> None:
        """Add small queued responses to the connection's next write, and wake the send loop for the rest."""
        queue, direct, wake = self._queue, self._direct, self._wake
        if direct is None or wake is None or wake.done():
            return
        while queue and not self._full:
            count, size = (1, len(queue[0])) if len(queue) == 1 else self._batch()
            is_small = size <= SEND_BATCH_BYTES and type(queue[0]) is not LargeRevision
            if not (is_small and direct.try_now(queue[0] if count == 1 else list(islice(queue, count)))):
                break
            for _ in range(count):
                queue.popleft()
            self.queued_bytes -= size
        if queue:
            wake.set_result(None)

    def _batch(self) -> tuple[int, int]:
        """Choose how many queued responses to send in the next write to the client.

        Returns a pair: the number of responses, which is at least one, and their total size in
        bytes.
        """
        count = size = 0
        for response in self._queue:
            if count and size + len(response) > SEND_BATCH_BYTES:
                break
            count += 1
            size += len(response)
        return count, size

    def _mark_full(self) -> None:
        self._full = True
        self._capacity.clear()

    def _reopen_if_drained(self) -> bool:
        """Let a full response queue accept responses again once it is about half empty.

        Returns whether the queue was reopened.
        """
        limit_bytes = self._limit.limit_bytes
        room_bytes = min(limit_bytes // 2, limit_bytes - self._largest_rejected_bytes)
        if not self._queue or (self.queued_bytes <= room_bytes and len(self._queue) <= MAX_QUEUED_RESPONSES // 2):
            self._full = False
            self._largest_rejected_bytes = 0
            self._capacity.set()
            return True
        return False


class Watcher:
    """One watch on a key or key range, within a client's stream.

    A watcher is *synced* while it receives new revisions as they are committed, and *unsynced*
    while it catches up from the database. It needs only ``next_revision`` to resume, so a slow
    watcher uses no extra memory.
    """

    __slots__ = (
        "encoded_id",
        "fragment_bytes",
        "has_small_events",
        "id",
        "is_idle",
        "is_synced",
        "next_revision",
        "progress_notify",
        "range_end",
        "response_cache_key",
        "start_revision",
        "stream",
        "watch_filter",
    )

    def __init__(
        self,
        stream: WatchStream,
        watch_id: int,
        request: rpc.WatchCreateRequest,
        next_revision: int,
        fragment_bytes: int,
    ) -> None:
        self.stream = stream
        self.id = watch_id
        self.encoded_id = rpc.WatchResponse(watch_id=watch_id).SerializeToString()
        self.watch_filter = filter_from_request(request)
        self.range_end = request.range_end
        self.start_revision = request.start_revision
        self.next_revision = next_revision
        self.progress_notify = request.progress_notify
        self.fragment_bytes = fragment_bytes if request.fragment else None
        # Watchers with the same cache key get identical bytes for the same header and events.
        self.response_cache_key: tuple[object, ...] = (
            watch_id,
            self.watch_filter.excluded_types,
            self.watch_filter.with_prev_kv,
            self.fragment_bytes,
        )
        self.is_synced = False
        self.is_idle = True  # no events were sent since the last periodic progress notification
        self.has_small_events = True  # on average, in the last chunk of past events

    @property
    def may_use_bulk(self) -> bool:
        """Whether SQLite can serialize the watcher's past events, and would probably be faster."""
        _, range_end, excluded_types, with_prev_kv = self.watch_filter
        is_plain = bool(range_end) and not excluded_types and not with_prev_kv and self.fragment_bytes is None
        return is_plain and self.has_small_events

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of the watcher, in bytes."""
        return WATCHER_OVERHEAD_BYTES + len(self.watch_filter.key) + len(self.range_end)

    @property
    def key(self) -> bytes:
        """The watched key, or the first key of the watched range."""
        return self.watch_filter.key

    def may_watch_between(self, lowest: bytes, highest: bytes) -> bool:
        """Return whether the watched range overlaps the keys from ``lowest`` to ``highest``, inclusive."""
        key, end = self.key, self.range_end
        return key <= highest and (key >= lowest or end == OPEN_RANGE_END or end > lowest)

    def build_responses(
        self, header: bytes, events: Sequence[EncodedEvent], *, has_prev_kv: bool
    ) -> list[bytes] | None:
        """Build the serialized WatchResponses that deliver ``events`` to this watcher, after its filter.

        ``header`` is already serialized. The result is normally one response, and none if the filter
        excludes all events. If the client enabled fragmentation, a large response is split into
        several. ``has_prev_kv`` says whether the events were read with previous values. The result is
        None if they were not, but the watcher needs them.
        """
        _, _, excluded_types, with_prev_kv = self.watch_filter
        fields = [field for row_id, _, field in events if row_id & TOMBSTONE_BIT not in excluded_types]
        if not fields:
            return []
        if with_prev_kv != has_prev_kv:
            if with_prev_kv:
                return None
            fields = list(map(remove_prev_kv, fields))
        if self.fragment_bytes is None:
            return [b"".join((header, self.encoded_id, *fields))]
        return fragment_response(header + self.encoded_id, fields, self.fragment_bytes)

    def build_past_responses(self, header: bytes, chunk: EventChunk | BulkEventChunk) -> tuple[list[bytes] | None, int]:
        """Return the responses for a chunk that was read with this watcher's filter, and their number of events."""
        if isinstance(chunk, BulkEventChunk):
            return [b"".join((header, self.encoded_id, chunk.data))] if chunk.data else [], chunk.event_count
        return self.build_responses(header, chunk.events, has_prev_kv=self.watch_filter.with_prev_kv), len(chunk.events)


def filter_from_request(request: rpc.WatchCreateRequest) -> WatchFilter:
    """Return the key range and the event options of a WatchCreateRequest."""
    return WatchFilter(
        key=request.key or b"\x00",  # etcd behaviour
        range_end=request.range_end,
        # The number of each filter equals the number of the event type that it excludes.
        excluded_types=frozenset(request.filters),
        with_prev_kv=request.prev_kv,
    )


def is_empty_range(watch_filter: WatchFilter) -> bool:
    """Return whether the watched range cannot contain any key."""
    end = watch_filter.range_end
    return end not in {b"", OPEN_RANGE_END} and watch_filter.key >= end


def fragment_response(prefix: bytes, events: Sequence[bytes], max_bytes: int) -> list[bytes]:
    """Build a serialized WatchResponse from ``events``, split into fragments if it is too large.

    Each fragment is smaller than ``max_bytes``, unless it has only one event: an event is never
    split (etcd behaviour). All responses but the last have the ``fragment`` flag set.

    ``prefix`` is the serialized header and watch id. Each response is built by appending serialized
    events to it, which works because a protobuf message is the concatenation of its fields.
    """
    size = len(prefix) + sum(map(len, events))
    if size < max_bytes or len(events) < 2:
        return [prefix + b"".join(events)]
    parts: list[list[bytes]] = [[]]
    empty = size = len(prefix) + len(FRAGMENT_FIELD)
    for event in events:
        if parts[-1] and size + len(event) >= max_bytes:
            parts.append([])
            size = empty
        parts[-1].append(event)
        size += len(event)
    responses = [prefix + b"".join(part) for part in parts]
    return [response + FRAGMENT_FIELD for response in responses[:-1]] + responses[-1:]


class WatchHubInterface(Protocol):
    """The interface that a watch stream needs from ``WatchHub``, the distributor of watch events.

    The methods are documented in full on ``WatchHub``.
    """

    machine: EtcdStateMachine
    outbox_limit: OutboxLimit
    delivered_revision: int
    fragment_bytes: int
    max_watchers_bytes: int
    watchers_bytes: int
    events_total: int

    def encoded_header(self, revision: int) -> bytes:
        """Return this member's response header, encoded as a WatchResponse field."""

    async def read_events(
        self, watch_filter: WatchFilter, first: int, last: int, max_bytes: int, *, may_use_bulk: bool
    ) -> EventChunk | BulkEventChunk:
        """Read one chunk of the events from revision ``first`` to ``last``."""

    def queue_large_revision(self, watcher: Watcher, revision: int, *, is_catching_up: bool) -> bool:
        """Queue a placeholder for a watcher's events of a large revision; return whether it fits."""

    def add_synced(self, watcher: Watcher) -> None:
        """Start to deliver new revisions to a watcher that has caught up."""

    def remove_synced(self, watcher: Watcher) -> None:
        """Stop delivering new revisions to a watcher."""

    def schedule_catch_up(self, stream: WatchStream) -> None:
        """Queue a stream so that a worker task sends past events to one of its lagging watchers."""

    def request_progress(self, stream: WatchStream) -> None:
        """Respond to a client's progress request once all events committed so far are delivered."""


class WatchStream:
    """The server side of one client's Watch call, which can have many watchers.

    All responses go through one bounded queue, the outbox, which keeps them in order. A watcher
    whose event does not fit in the outbox stops receiving new events and becomes *unsynced*. Worker
    tasks then send it the missed events from the database, one chunk at a time, whenever the outbox
    has capacity.
    """

    def __init__(self, hub: WatchHubInterface, authorize: AuthorizeWatch) -> None:
        self._hub = hub
        self._authorize = authorize
        self.outbox = WatchOutbox(hub.outbox_limit)
        self._watchers: dict[int, Watcher] = {}
        self._unsynced: dict[Watcher, None] = {}  # an ordered set: the order in which they catch up
        client = CURRENT_CLIENT.get()
        self._client = client if isinstance(client, ClientState) else ClientState()
        self._next_id = 0
        self._scheduled = False  # the stream is queued for, or being served by, a catch-up worker

    # --- client requests --------------------------------------------------------------------------
    async def serve(
        self, requests: AsyncIterator[rpc.WatchRequest], send: SendWatchResponses, *, allow_lazy: bool
    ) -> None:
        """Handle ``requests`` and send responses until cancelled or failed.

        The stream stays open after the client has finished sending requests.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.outbox.send_loop(send, self._schedule, allow_lazy=allow_lazy))
                async for request in requests:
                    await self.outbox.wait_for_capacity()
                    self._handle(request)
        except BaseExceptionGroup as failures:
            raise failures.exceptions[0] from None
        finally:
            self._client.forget_stream_callback(self._schedule)
            for watcher in list(self._watchers.values()):
                self._remove_watcher(watcher)

    def _handle(self, request: rpc.WatchRequest) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create(request.create_request)
            case "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            case "progress_request":
                self._hub.request_progress(self)
            case None:
                pass  # etcd behaviour: ignored

    def _create(self, request: rpc.WatchCreateRequest) -> None:
        reason = self._rejection_reason(request)
        if reason:
            self._respond(INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=reason)
            return
        watch_id = request.watch_id or self._free_id()
        start = request.start_revision or self._hub.machine.revision + 1
        watcher = Watcher(self, watch_id, request, start, self._hub.fragment_bytes)
        self._watchers[watch_id] = watcher
        self._hub.watchers_bytes += watcher.size_bytes
        self._respond(watch_id, created=True)
        if start < self._hub.machine.compact_revision:
            self._cancel_compacted(watcher)
        elif start > self._hub.delivered_revision:
            self._hub.add_synced(watcher)
        else:
            self.add_unsynced(watcher)

    def _rejection_reason(self, request: rpc.WatchCreateRequest) -> str:
        if request.start_revision < 0:  # etcd reports this before any other fault of the request
            return COMPACTED_CANCEL_REASON
        reason = self._authorize(request)
        if reason:
            return reason
        if is_empty_range(filter_from_request(request)):
            return EMPTY_RANGE_CANCEL_REASON
        if request.watch_id and request.watch_id in self._watchers:
            return DUPLICATE_ID_CANCEL_REASON
        if self._hub.watchers_bytes >= self._hub.max_watchers_bytes:
            return TOO_MANY_WATCHERS_CANCEL_REASON
        return ""

    def _free_id(self) -> int:
        while self._next_id in self._watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watcher = self._watchers.get(watch_id)
        if watcher is not None:
            self._remove_watcher(watcher)
            self._respond(watch_id, canceled=True)

    def _respond(self, watch_id: int, **fields: bool | str) -> None:
        header = self._hub.encoded_header(self._hub.machine.revision)
        message = rpc.WatchResponse(watch_id=watch_id, **fields)  # type: ignore[arg-type]
        self._put(header + message.SerializeToString())

    def _put(self, response: bytes) -> None:
        self.outbox.put([response], len(response))

    def reauthorize_watchers(self) -> None:
        """Cancel the watchers whose key range the client is no longer permitted to read."""
        for watcher in list(self._watchers.values()):
            wanted = rpc.WatchCreateRequest(key=watcher.key, range_end=watcher.range_end)
            reason = self._authorize(wanted)
            if reason:
                self._remove_watcher(watcher)
                self._respond(watcher.id, canceled=True, cancel_reason=reason)

    # --- used by the hub --------------------------------------------------------------------------

    @property
    def unsynced_count(self) -> int:
        """The number of this stream's watchers that are still catching up."""
        return len(self._unsynced)

    def add_unsynced(self, watcher: Watcher) -> None:
        """Schedule ``watcher`` to catch up by reading past events from the database.

        The watcher must not be receiving new events as they are committed.
        """
        self._unsynced[watcher] = None
        self._schedule()

    def send_requested_progress(self) -> None:
        """Send the progress notification that the client of this watch stream has requested.

        Nothing is sent if any watcher of the stream is still catching up on past events (etcd
        behaviour).
        """
        delivered = self._hub.delivered_revision
        watchers = self._watchers.values()
        if watchers and all(w.is_synced and w.start_revision <= delivered for w in watchers):
            message = rpc.WatchResponse(watch_id=INVALID_WATCH_ID)
            self._put(self._hub.encoded_header(delivered) + message.SerializeToString())

    def send_periodic_progress(self) -> None:
        """Send a progress notification to each idle watcher that set ``progress_notify``.

        Watchers that are still catching up on past events are skipped.
        """
        delivered = self._hub.delivered_revision
        for watcher in self._watchers.values():
            if not watcher.progress_notify or not watcher.is_synced:
                continue
            if watcher.is_idle and watcher.start_revision <= delivered and self.outbox.has_capacity:
                self._put(self._hub.encoded_header(delivered) + watcher.encoded_id)
            watcher.is_idle = True

    async def catch_up(self) -> None:
        """Send one chunk of past events to one of this stream's lagging watchers.

        The watcher that has waited longest is chosen. A worker task calls this method when it takes
        the stream from its work queue. The stream is queued again only after the call, so calls for
        one stream never overlap.
        """
        try:
            await self._catch_up_one_watcher()
        except Exception as error:  # ends the stream; ``serve`` raises the error
            self.outbox.fail(error)
        self._scheduled = False
        self._schedule()

    async def _catch_up_one_watcher(self) -> None:
        if not self._unsynced or not self.outbox.has_capacity or self._client.streams_paused:
            return
        watcher = next(iter(self._unsynced))
        if watcher.next_revision < self._hub.machine.compact_revision:
            self._cancel_compacted(watcher)
        elif watcher.next_revision <= self._hub.delivered_revision:
            await self._send_next_chunk(watcher)
        if watcher in self._unsynced and watcher.next_revision > self._hub.delivered_revision:
            del self._unsynced[watcher]
            self._hub.add_synced(watcher)

    async def _send_next_chunk(self, watcher: Watcher) -> None:
        hub, first = self._hub, watcher.next_revision
        # Read no more than the outbox can hold.
        max_bytes = min(CHUNK_BYTES, hub.outbox_limit.limit_bytes)
        try:
            chunk = await hub.read_events(
                watcher.watch_filter, first, hub.delivered_revision, max_bytes, may_use_bulk=watcher.may_use_bulk
            )
        except TRANSIENT_READ_ERRORS:
            if first >= hub.machine.compact_revision:
                await asyncio.sleep(READ_RETRY_DELAY_S)
            return
        if watcher not in self._unsynced:
            return  # the watcher was cancelled during the read
        responses, event_count = watcher.build_past_responses(hub.encoded_header(hub.machine.revision), chunk)
        next_revision, is_next_large = chunk.next_revision, isinstance(chunk, EventChunk) and chunk.is_next_large
        if responses:
            if not self.outbox.try_put(responses):
                return
            size_bytes = sum(map(len, responses))
            watcher.is_idle, watcher.has_small_events = False, size_bytes < event_count * SMALL_EVENT_BYTES
            hub.events_total += event_count
            if size_bytes >= max_bytes and not is_next_large:
                self.outbox.require_room(size_bytes)  # the next chunk is probably as large
        if is_next_large and hub.queue_large_revision(watcher, next_revision, is_catching_up=True):
            next_revision += 1
        watcher.next_revision = next_revision
        # Move the watcher to the end, so that unsynced watchers are served round-robin.
        del self._unsynced[watcher]
        self._unsynced[watcher] = None

    def _cancel_compacted(self, watcher: Watcher) -> None:
        self._remove_watcher(watcher)
        message = rpc.WatchResponse(
            watch_id=watcher.id, canceled=True, compact_revision=self._hub.machine.compact_revision
        )
        self._put(self._hub.encoded_header(0) + message.SerializeToString())

    def _remove_watcher(self, watcher: Watcher) -> None:
        del self._watchers[watcher.id]
        self._hub.watchers_bytes -= watcher.size_bytes
        self._unsynced.pop(watcher, None)
        if watcher.is_synced:
            self._hub.remove_synced(watcher)

    def _schedule(self) -> None:
        if not self._unsynced or self._scheduled or not self.outbox.has_capacity:
            return
        if self._client.streams_paused:  # each stream would get its own copy of the events
            self._client.call_when_streams_resume(self._schedule)
        else:
            self._scheduled = True
            self._hub.schedule_catch_up(self)
