"""The watch hub, which delivers committed changes to all watchers on one member.

The hub reads each new revision from the database once, normally in the call that applies it. It finds
the watchers whose ranges match, and queues responses on their streams. If a stream's queue is full,
the hub stops sending new events to the affected watcher. That watcher is then *unsynced*, and later
catches up from the database. A slow client therefore delays no other client, and memory does not
grow with its lag.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

from dqlite_py.errors import DqliteError, ServerStopped
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.revision_scan import READ_RETRY_DELAY_S
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, NEVER_COMPACTED, OPEN_RANGE_END
from dqlite_py.etcd.watch.bulk_history import BulkEventChunk, read_bulk_event_chunk
from dqlite_py.etcd.watch.history import (
    CHUNK_BYTES,
    NO_PREV_KV,
    TRANSIENT_READ_ERRORS,
    EncodedEvent,
    EventChunk,
    HistoryReader,
    WatchFilter,
    read_event_chunk,
    read_watched_chunk,
)
from dqlite_py.etcd.watch.large_revision import LargeRevision
from dqlite_py.etcd.watch.stream import (
    AuthorizeWatch,
    OutboxLimit,
    SendWatchResponses,
    Watcher,
    WatchStream,
    allow_all_watches,
)
from dqlite_py.etcd.watch.watcher_index import WatcherGroup, WatcherIndex
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from dqlite_py.lib.seams import Random
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

MAX_INLINE_REVISIONS = 64  # fewer revisions than this are read on the event loop
MAX_INLINE_BACKLOG = 128  # fewer undelivered revisions than this are read there in several steps
MAX_DIRECT_EVENTS = 256  # after so many, the task takes over once, so a long run of entries cannot block the loop
MIN_LARGE_CHUNK_BYTES = 32 * 1024  # read at a time from a large revision, however many streams there are
PROGRESS_JITTER = 0.1  # fraction of the progress interval (etcd behaviour)
PROGRESS_SLOTS = 8  # slots per progress interval; the streams of one slot are notified together
STREAMS_PER_YIELD = 64  # streams notified before yielding to the event loop
_ALL_KEYS = WatchFilter(OPEN_RANGE_END, OPEN_RANGE_END, with_prev_kv=True)


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """Memory limits and intervals of the watch service.

    Settings that also exist in etcd have the same defaults as there.
    """

    progress_interval_s: float = 600.0
    fragment_bytes: int = 1_572_864 + 512 * 1024
    max_queued_bytes: int = 64 * 1024 * 1024  # total for all streams, divided evenly among them
    stream_min_bytes: int = 4 * 1024
    stream_max_bytes: int = 4 * 1024 * 1024
    # Total for all streams; further watchers are refused.
    max_watchers_bytes: int = 256 * 1024 * 1024
    catch_up_workers: int = 4


class WatchHub:
    """Delivers events to all watch streams of one member.

    Events and periodic progress notifications are sent only while a task executes ``run``.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdStateMachine,
        history: HistoryReader,
        limits: WatchLimits,
        random: Random,
    ) -> None:
        self._replica = replica
        self.machine = machine
        self._history = history
        self.limits = limits
        self._random = random
        self._index: WatcherIndex[Watcher] = WatcherIndex()
        self._prev_kv_watchers = 0  # number of synced watchers that want previous values
        self._streams: dict[WatchStream, None] = {}
        self._progress_slots: list[dict[WatchStream, None]] = [{} for _ in range(PROGRESS_SLOTS)]
        self._current_slot = 0  # the slot that was notified last
        # Stream -> revision that must be delivered first.
        self._progress_requests: dict[WatchStream, int] = {}
        # Synced watchers have been sent all events up to here.
        self.delivered_revision = machine.revision
        self._new_revision = asyncio.Event()
        self._is_idle = False  # every committed revision has been delivered, and the task waits
        self._max_direct_total = 0  # the value of ``events_total`` at which the task takes over
        # Streams that wait for a catch-up worker, each at most once.
        self._ready: deque[WatchStream] = deque()
        self._work = asyncio.Semaphore(0)  # counts the entries of ``_ready``
        self._header = rpc.WatchResponse()  # has no other field
        self._stopped = False
        # Cleared from a change of permissions until all watchers are checked again.
        self._authorized = asyncio.Event()
        self._authorized.set()
        self._auth_changes = 0
        # Shared by the outboxes of all streams.
        self.outbox_limit = OutboxLimit(limits.stream_max_bytes)
        self.fragment_bytes = limits.fragment_bytes
        self.max_watchers_bytes = limits.max_watchers_bytes
        self.watchers_bytes = 0  # estimated memory of the watchers of all streams
        self.events_total = 0
        self.unsynced_total = 0

    # --- used by the server -----------------------------------------------------------------------
    def on_revision(self, revision: int) -> None:
        """Deliver the events up to the newly committed ``revision``, or wake the task that does.

        Call it on the event loop, when the state machine has adopted the revision. It never raises
        the error of a read. Several revisions are delivered at once, so that their events share the
        writes of their responses. A single one follows its response, whose client is waiting.
        """
        if self._is_idle and not self._index.watcher_count and not self._progress_requests:
            self.delivered_revision = revision
        elif self._is_idle and revision == self.delivered_revision + 1:
            asyncio.get_running_loop().call_soon(self._deliver_after_responses)
        else:
            self._deliver(revision)

    def _deliver_after_responses(self) -> None:
        if self.delivered_revision < self.machine.revision:
            self._deliver(self.machine.revision)

    def _deliver(self, revision: int) -> None:
        if self._is_idle:
            if not self._index.watcher_count:
                self.delivered_revision = revision
            elif self._authorized.is_set() and self.events_total < self._max_direct_total:
                self._dispatch_directly(self.delivered_revision + 1, revision)
            if self._progress_requests:
                self._send_requested_progress()
            if self.delivered_revision == revision:
                return
        self._is_idle = False
        self._new_revision.set()

    async def run(self) -> None:
        """Deliver events until cancelled, then end every open stream with ServerStopped."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._dispatch_loop())
                group.create_task(self._progress_loop())
                for _ in range(self.limits.catch_up_workers):
                    group.create_task(self._catch_up_loop())
        finally:
            self._stopped = True
            for stream in self._streams:
                stream.outbox.fail(ServerStopped())

    async def watch(
        self,
        requests: AsyncIterator[rpc.WatchRequest],
        send: SendWatchResponses,
        authorize: AuthorizeWatch = allow_all_watches,
        *,
        allow_lazy: bool = False,
    ) -> None:
        """Serve one client's watch stream, and pass its serialized WatchResponses to ``send``.

        The callback ``send`` gets the responses in order, singly or as a list. It returns when the
        transport has accepted them. A slow transport delays only its own stream. With
        ``allow_lazy``, the response for a large revision may be a LazilyEncodedMessage.

        The callback ``authorize`` is called before a watcher is created. It refuses the watcher by
        returning a non-empty string, which the client gets as the cancel reason (etcd behaviour).

        Raises ServerStopped when the hub stops. Errors of database reads propagate.
        """
        if self._stopped:
            raise ServerStopped
        stream = WatchStream(self, authorize)
        self._streams[stream] = None
        self._update_outbox_limit()
        # So that the first notification is a full interval away.
        slot = self._progress_slots[self._current_slot]
        slot[stream] = None
        try:
            await stream.serve(requests, send, allow_lazy=allow_lazy)
        finally:
            del self._streams[stream], slot[stream]
            self._update_outbox_limit()
            self._progress_requests.pop(stream, None)

    def _update_outbox_limit(self) -> None:
        limits = self.limits
        share = limits.max_queued_bytes // max(1, len(self._streams))
        self.outbox_limit.limit_bytes = min(limits.stream_max_bytes, max(limits.stream_min_bytes, share))

    def pause_for_auth_change(self) -> None:
        """Pause the delivery of watch events because users or roles have changed.

        Delivery resumes when ``reauthorize_watchers`` has checked the watchers' permissions again.
        """
        self._auth_changes += 1
        self._authorized.clear()

    async def reauthorize_watchers(self) -> None:
        """Cancel the watchers that have lost their permission, then resume delivering events.

        This is stricter than etcd, which checks permissions only when a watcher is created.
        """
        changes = self._auth_changes
        for stream in list(self._streams):
            stream.reauthorize_watchers()
            await asyncio.sleep(0)
        if changes == self._auth_changes:
            self._authorized.set()

    async def _wait_until_authorized(self) -> None:
        # A loop: the event may be cleared again before this task runs.
        while not self._authorized.is_set():
            await self._authorized.wait()

    @property
    def stream_count(self) -> int:
        """The number of open watch streams."""
        return len(self._streams)

    @property
    def synced_count(self) -> int:
        """The number of synced watchers, which receive new revisions as they are committed."""
        return self._index.watcher_count

    @property
    def unsynced_count(self) -> int:
        """The number of unsynced watchers, which are catching up from the database."""
        return sum(stream.unsynced_count for stream in self._streams)

    @property
    def queued_bytes(self) -> int:
        """The total size of the responses that all streams have queued for their transports."""
        return sum(stream.outbox.queued_bytes for stream in self._streams)

    # --- used by streams --------------------------------------------------------------------------
    def encoded_header(self, revision: int) -> bytes:
        """Return a response header with ``revision``, serialized as a field of a WatchResponse."""
        head = self._header.header
        if not head.member_id:
            head.cluster_id, head.member_id = self._replica.cluster_id, self._replica.member_id
        head.revision, head.raft_term = revision, self._replica.term
        return self._header.SerializeToString()

    async def read_events(
        self, watch_filter: WatchFilter, first: int, last: int, max_bytes: int, *, may_use_bulk: bool
    ) -> EventChunk | BulkEventChunk:
        """Read about ``max_bytes`` of events from the revisions ``first`` to ``last``, for a lagging watcher.

        A read of only a few revisions runs directly on the event loop, so no new revision can
        arrive during the read. Without this, a lagging watcher might never catch up under constant
        writes.

        Events at or below the compact revision have no previous value (``prev_kv``).
        """
        machine = self.machine

        def query(session: SqlConnection) -> EventChunk | BulkEventChunk:
            span = (first, last)
            if may_use_bulk and (bulk := read_bulk_event_chunk(session, self._history, watch_filter, span, max_bytes)):
                return bulk
            return read_event_chunk(session, self._history, watch_filter, span, max_bytes, machine.compact_revision)

        has_many_rows = partial(self._history.has_many_rows, first=first, last=last)
        if last - first < MAX_INLINE_REVISIONS and not self._replica.read_inline(has_many_rows):
            return self._replica.read_inline(query)
        return await self._replica.read(query)

    def queue_large_revision(self, watcher: Watcher, revision: int, *, is_catching_up: bool) -> bool:
        """Queue a placeholder for a watcher's events of a large revision; return whether it fits in the outbox."""
        watch_filter = watcher.watch_filter
        if is_catching_up and revision <= self.machine.compact_revision:
            watch_filter = watch_filter._replace(with_prev_kv=False)
        header = self.encoded_header(self.machine.revision if is_catching_up else revision)
        placeholder = LargeRevision(
            self._replica,
            self._history,
            watch_filter,
            revision,
            prefix=header + watcher.encoded_id,
            chunk_bytes=max(MIN_LARGE_CHUNK_BYTES, min(CHUNK_BYTES, self.outbox_limit.limit_bytes) // 2),
            fragment_bytes=watcher.fragment_bytes,
            on_sent=partial(self._count_sent_events, watcher),
        )
        return watcher.stream.outbox.try_put([placeholder])

    def _count_sent_events(self, watcher: Watcher, events: int) -> None:
        watcher.is_idle = False
        self.events_total += events

    def add_synced(self, watcher: Watcher) -> None:
        """Start delivering new revisions to ``watcher``, which must have caught up completely."""
        assert watcher.next_revision > self.delivered_revision
        assert not watcher.is_synced
        watcher.is_synced = True
        self._prev_kv_watchers += watcher.watch_filter.with_prev_kv
        self._index.add(watcher.key, watcher.range_end, watcher)
        self._replica.set_has_watchers(True)

    def remove_synced(self, watcher: Watcher) -> None:
        """Stop delivering newly committed revisions to a watcher that fell behind or was removed."""
        watcher.is_synced = False
        self._prev_kv_watchers -= watcher.watch_filter.with_prev_kv
        self._index.remove(watcher.key, watcher.range_end, watcher)
        self._replica.set_has_watchers(self._index.watcher_count > 0)

    def schedule_catch_up(self, stream: WatchStream) -> None:
        """Queue ``stream`` so that a worker task sends past events to one of its lagging watchers."""
        self._ready.append(stream)
        self._work.release()

    def request_progress(self, stream: WatchStream) -> None:
        """Handle a client's progress request on ``stream``.

        The stream responds once the events up to the store's current revision have been delivered.
        """
        if self.delivered_revision == self.machine.revision:
            stream.send_requested_progress()
        else:
            self._progress_requests.setdefault(stream, self.machine.revision)

    # --- delivering new revisions -----------------------------------------------------------------
    def _dispatch_directly(self, first: int, last: int) -> None:
        """Deliver one chunk of the revisions ``first`` to ``last`` if that is quick and needs no transaction.

        Compaction deletes only rows below the committed compact revision, which cannot advance during
        this call. The rows of later revisions, and their previous values, are therefore all there.
        """
        if last - first >= MAX_INLINE_REVISIONS or first <= self.machine.compact_revision:
            return
        floor = NEVER_COMPACTED if self._prev_kv_watchers else NO_PREV_KV
        query = partial(read_watched_chunk, self._history, self._index.groups_for_key, first, last, floor)
        try:
            chunk = self._replica.read_inline(query, is_one_statement=True)
        except DqliteError:
            return  # the task repeats the read, and handles its error
        self._dispatch_chunk(chunk, has_prev_kv=floor != NO_PREV_KV)

    async def _dispatch_loop(self) -> None:
        while True:
            while self.delivered_revision < self.machine.revision:
                if not self._authorized.is_set():
                    await self._wait_until_authorized()
                await self._dispatch_next_chunk()
                if self._progress_requests:
                    self._send_requested_progress()
                if self.delivered_revision < self.machine.revision:
                    await asyncio.sleep(0)
            self._new_revision.clear()
            self._is_idle, self._max_direct_total = True, self.events_total + MAX_DIRECT_EVENTS
            await self._new_revision.wait()

    def _send_requested_progress(self) -> None:
        # Runs after every chunk, because under constant writes the hub may never become idle.
        wanted = self._progress_requests
        for stream in [one for one, revision in wanted.items() if revision <= self.delivered_revision]:
            del wanted[stream]
            stream.send_requested_progress()

    async def _dispatch_next_chunk(self) -> None:
        first, last = self.delivered_revision + 1, self.machine.revision
        if not self._index.watcher_count:
            self.delivered_revision = last
            return
        has_prev_kv = self._prev_kv_watchers > 0
        try:
            chunk = await self._read_new_events(first, last, NEVER_COMPACTED if has_prev_kv else NO_PREV_KV)
        except TRANSIENT_READ_ERRORS:
            chunk = None
        if chunk is not None:
            # The chunk was read completely, so it is valid even if it has been compacted since.
            self._dispatch_chunk(chunk, has_prev_kv=has_prev_kv)
            if chunk.is_next_large:
                await self._dispatch_large_revision(chunk.next_revision)
        elif first < self.machine.compact_revision:
            self._mark_all_unsynced(first, last)
        else:
            await asyncio.sleep(READ_RETRY_DELAY_S)

    async def _read_new_events(self, first: int, last: int, prev_kv_floor: int) -> EventChunk:
        """Read the next chunk of the revisions ``first`` to ``last`` for the synced watchers.

        The events have previous values as long as those rows exist, because etcd delivers events
        before it compacts.

        A read on the event loop skips the keys that have no watcher on this member. A read on a
        thread cannot, because watchers may be added before it returns.
        """
        history = self._history
        if last - first >= MAX_INLINE_BACKLOG:
            return await self._replica.read(
                lambda session: read_event_chunk(session, history, _ALL_KEYS, (first, last), CHUNK_BYTES, prev_kv_floor)
            )
        last = min(last, first + MAX_INLINE_REVISIONS - 1)

        def query(session: SqlConnection) -> EventChunk:
            floor = max(prev_kv_floor, history.oldest_complete_revision(session, first))
            return read_watched_chunk(history, self._index.groups_for_key, first, last, floor, session)

        return self._replica.read_inline(query)

    def _dispatch_chunk(self, chunk: EventChunk, *, has_prev_kv: bool) -> None:
        """Queue one response for each revision of ``chunk`` and each watcher that it concerns."""
        hits: dict[tuple[int, WatcherGroup[Watcher]], list[EncodedEvent]] = {}  # in the order of revisions
        for event in chunk.events:
            for group in self._index.groups_for_key(event[1]):
                hits.setdefault((event[0] >> MAIN_REVISION_SHIFT, group), []).append(event)
        for (revision, group), events in hits.items():
            header = self.encoded_header(revision)
            shared: dict[tuple[object, ...], list[bytes] | None] = {}
            for watcher in list(group.watchers):
                if watcher.next_revision > revision:
                    continue
                shape = watcher.response_cache_key
                if shape not in shared:
                    shared[shape] = watcher.build_responses(header, events, has_prev_kv=has_prev_kv)
                responses = shared[shape]
                if responses is None or (responses and not watcher.stream.outbox.try_put(responses)):
                    self._mark_unsynced(watcher, revision)
                elif responses:
                    watcher.is_idle = False
                    self.events_total += len(events)
        self.delivered_revision = chunk.next_revision - 1

    async def _dispatch_large_revision(self, revision: int) -> None:
        """Queue a placeholder for each watcher that a large revision may concern.

        After a failed read this does nothing, and the next chunk ends before the same revision.
        """
        try:
            bounds = await self._replica.read(partial(self._history.changed_key_bounds, revision=revision))
        except TRANSIENT_READ_ERRORS:
            await asyncio.sleep(READ_RETRY_DELAY_S)
            return
        for watcher in self._index.watchers():
            is_concerned = watcher.next_revision <= revision and watcher.may_watch_between(*bounds)
            if is_concerned and not self.queue_large_revision(watcher, revision, is_catching_up=False):
                self._mark_unsynced(watcher, revision)
        self.delivered_revision = revision

    def _mark_unsynced(self, watcher: Watcher, revision: int) -> None:
        watcher.next_revision = max(watcher.next_revision, revision)
        self.unsynced_total += 1
        self.remove_synced(watcher)
        watcher.stream.add_unsynced(watcher)

    def _mark_all_unsynced(self, first: int, last: int) -> None:
        # A compaction or an installed snapshot has removed history that was not delivered yet.
        for watcher in self._index.watchers():
            if watcher.next_revision <= last:
                self._mark_unsynced(watcher, first)
        self.delivered_revision = last

    # --- other tasks ------------------------------------------------------------------------------
    async def _catch_up_loop(self) -> None:
        # Schedule these long reads as a separate client, to protect short reads.
        CURRENT_CLIENT.set(self)
        while True:
            await self._work.acquire()
            await self._wait_until_authorized()
            await self._ready.popleft().catch_up()

    async def _progress_loop(self) -> None:
        interval_s = self.limits.progress_interval_s / PROGRESS_SLOTS
        while True:
            await asyncio.sleep(interval_s * (1 + PROGRESS_JITTER * self._random.random()))
            self._current_slot = (self._current_slot + 1) % PROGRESS_SLOTS
            slot = self._progress_slots[self._current_slot]
            for number, stream in enumerate(list(slot), 1):
                if stream in slot:
                    stream.send_periodic_progress()
                if number % STREAMS_PER_YIELD == 0:
                    await asyncio.sleep(0)
