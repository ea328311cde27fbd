"""The watch hub, which delivers committed changes to all watchers on one member.

The hub reads each new revision from the database once, finds the watchers whose ranges match, and
queues responses on their streams. If a stream's queue is full, its watcher becomes unsynced and
later catches up from the database. A slow client therefore delays no other client, and memory does
not grow with its lag.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

from dqlite_py.errors import ServerStopped
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.store import FROM_KEY, NEVER_COMPACTED
from dqlite_py.loop.askers import ASKER
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import ReplicaPort, Session
from dqlite_py.seams import Random
from dqlite_py.watch.history import (
    CHUNK_BYTES,
    HEADER,
    RETRY_S,
    TRANSIENT,
    Change,
    Chunk,
    History,
    Interest,
    Told,
    field,
    read_chunk,
    read_told,
)
from dqlite_py.watch.spans import Span, SpanIndex
from dqlite_py.watch.stream import (
    Refusal,
    Send,
    Share,
    Watcher,
    WatchStream,
    nothing_refused,
)

T = TypeVar("T")

INLINE_REVISIONS = 32  # fewer revisions than this are read on the event loop
JITTER = 0.1  # fraction of the progress interval (etcd behaviour)
TICKS = 16  # slots per progress interval; the streams of one slot are notified together
STREAMS_PER_STEP = 64  # streams notified before yielding to the event loop


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """Memory limits and intervals of the watch service. Defaults are etcd's where etcd has one."""

    progress_interval_s: float = 600.0
    fragment_bytes: int = 1_572_864 + 512 * 1024
    queued_bytes: int = 64 * 1024 * 1024  # total for all streams, divided evenly among them
    stream_min_bytes: int = 4 * 1024
    stream_max_bytes: int = 4 * 1024 * 1024
    watchers_bytes: int = 256 * 1024 * 1024  # total for all streams; further watchers are refused
    catch_up_workers: int = 4


class WatchHub:
    """Delivers events to all watch streams of one member.

    ``run`` must be running for events and periodic progress notifications to be sent.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdMachine,
        history: History,
        limits: WatchLimits,
        random: Random,
    ) -> None:
        self._replica = replica
        self.machine = machine
        self._history = history
        self.limits = limits
        self._random = random
        self._index: SpanIndex[Watcher] = SpanIndex()
        self._previous_wanted = 0  # number of synced watchers that want previous values
        self._streams: dict[WatchStream, None] = {}
        self._parts: list[dict[WatchStream, None]] = [{} for _ in range(TICKS)]
        self._ticked = 0  # the slot that was notified last
        # Stream -> revision that must be delivered first.
        self._progress_wanted: dict[WatchStream, int] = {}
        self.delivered = machine.revision  # synced watchers have been sent all events up to here
        self._news = asyncio.Event()
        self._resting = False  # every committed revision has been delivered
        # Streams that wait for a catch-up worker, each at most once.
        self._ready: deque[WatchStream] = deque()
        self._work = asyncio.Semaphore(0)  # counts the entries of ``_ready``
        self._head = rpc.ResponseHeader()
        self._header = b""  # ``_head``, serialized as a field of a WatchResponse
        self._stopped = False
        # Cleared from a change of permissions until all watchers are checked again.
        self._judged = asyncio.Event()
        self._judged.set()
        self._changes_of_rights = 0
        self.share = Share(limits.stream_max_bytes)  # shared by the outboxes of all streams
        self.fragment_bytes = limits.fragment_bytes
        self.most_watchers_bytes = limits.watchers_bytes
        self.watchers_bytes = 0  # estimated memory of the watchers of all streams
        self.events_total = 0
        self.left_behind_total = 0

    # --- used by the server -----------------------------------------------------------------------
    def advanced(self, _revision: int) -> None:
        """Notify the hub that the committed revision has advanced. Call it on the event loop."""
        if self._resting and not self._index.size and not self._progress_wanted:
            self.delivered = self.machine.revision  # no watchers, so do not wake the task
        else:
            self._news.set()

    async def run(self) -> None:
        """Deliver events until cancelled, then end every open stream with ServerStopped."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._distribute_news())
                group.create_task(self._tick())
                for _ in range(self.limits.catch_up_workers):
                    group.create_task(self._catch_up())
        finally:
            self._stopped = True
            for stream in self._streams:
                stream.fail(ServerStopped())

    async def watch(
        self,
        requests: AsyncIterator[rpc.WatchRequest],
        send: Send,
        refusal: Refusal = nothing_refused,
    ) -> None:
        """Serve one client's watch stream, passing serialized WatchResponses to ``send`` in order.

        ``send`` gets one response or a list, and returns when the transport has accepted them; a
        slow transport delays only its own stream. ``authorize`` is called before a watcher is
        created. If it returns a non-empty string, the client gets that as the cancel reason (etcd
        behaviour). Raises ServerStopped when the hub stops, or the replica's error if a read fails.
        """
        if self._stopped:
            raise ServerStopped
        stream = WatchStream(self, refusal)
        self._streams[stream] = None
        self._divide()
        part = self._parts[self._ticked]  # so that the first notification is a full interval away
        part[stream] = None
        try:
            await stream.serve(requests, send)
        finally:
            del self._streams[stream], part[stream]
            self._divide()
            self._progress_wanted.pop(stream, None)

    def _divide(self) -> None:
        limits = self.limits
        share = limits.queued_bytes // max(1, len(self._streams))
        self.share.limit_bytes = min(limits.stream_max_bytes, max(limits.stream_min_bytes, share))

    def hold(self) -> None:
        """Stop delivering events after a change of permissions, until watchers are reauthorized."""
        self._changes_of_rights += 1
        self._judged.clear()

    async def judge_again(self) -> None:
        """Cancel the watchers that have lost their permission, then resume delivering events.

        etcd checks permissions only when a watcher is created.
        """
        changes = self._changes_of_rights
        for stream in list(self._streams):
            stream.judge_again()
            await asyncio.sleep(0)
        if changes == self._changes_of_rights:
            self._judged.set()

    async def _all_judged(self) -> None:
        # A loop: the event may be cleared again before this task runs.
        while not self._judged.is_set():
            await self._judged.wait()

    @property
    def stream_count(self) -> int:
        """The number of open watch streams."""
        return len(self._streams)

    @property
    def synced_count(self) -> int:
        """The number of synced watchers, which receive new revisions as they are committed."""
        return self._index.size

    @property
    def behind_count(self) -> int:
        """The number of unsynced watchers, which are catching up from the database."""
        return sum(stream.behind_count for stream in self._streams)

    @property
    def queued_bytes(self) -> int:
        """The total size of the responses that all streams have queued for their transports."""
        return sum(stream.queued_bytes for stream in self._streams)

    # --- used by streams --------------------------------------------------------------------------
    def header(self, revision: int) -> bytes:
        """Return this member's response header for ``revision`` as a WatchResponse field."""
        head, term = self._head, self._replica.term
        if not self._header or head.revision != revision or head.raft_term != term:
            if not head.member_id:
                head.cluster_id, head.member_id = self._replica.cluster_id, self._replica.member_id
            head.revision, head.raft_term = revision, term
            self._header = field(HEADER, head.SerializeToString())
        return self._header

    async def read(
        self, interest: Interest, first: int, last: int, most_bytes: int, *, past: bool
    ) -> Chunk:
        """Read the events of revisions ``first`` to ``last``, until the chunk is full.

        The last few revisions are read on the event loop. During a read on a thread, more revisions
        would be delivered to the synced watchers, so under constant writes an unsynced watcher
        would never catch up.

        With ``catching_up``, previous values from below the compact revision are omitted even if
        their rows still exist. Synced watchers get them as long as the rows exist, because etcd
        delivers events before it compacts.
        """
        machine = self.machine

        def query(session: Session) -> Chunk:
            told_from = machine.compact_revision if past else NEVER_COMPACTED
            span = (first, last)
            return read_chunk(session, self._history, interest, span, most_bytes, told_from)

        return await self._read(query, last - first)

    async def read_told(self, interest: Interest, first: int, last: int, most_bytes: int) -> Told:
        """Read events like ``read_events`` for an unsynced watcher, encoded as one byte string."""

        def query(session: Session) -> Told:
            return read_told(session, self._history, interest, (first, last), most_bytes)

        return await self._read(query, last - first)

    async def _read(self, query: Callable[[Session], T], revisions: int) -> T:
        if revisions < INLINE_REVISIONS:
            return self._replica.read_now(query)
        return await self._replica.read(query)

    def attach(self, watcher: Watcher) -> None:
        """Start delivering new revisions to ``watcher``, which must have caught up completely."""
        assert watcher.next_revision > self.delivered
        assert not watcher.synced
        watcher.synced = True
        self._previous_wanted += watcher.interest.previous
        self._index.add(watcher.key, watcher.range_end, watcher)

    def detach(self, watcher: Watcher) -> None:
        """Stop delivering new revisions to a synced watcher."""
        watcher.synced = False
        self._previous_wanted -= watcher.interest.previous
        self._index.remove(watcher.key, watcher.range_end, watcher)

    def schedule(self, stream: WatchStream) -> None:
        """Queue ``stream`` for one call of its ``catch_up`` method by a worker task."""
        self._ready.append(stream)
        self._work.release()

    def want_progress(self, stream: WatchStream) -> None:
        """Make ``stream`` send a progress response as soon as the current revision is delivered."""
        if self.delivered == self.machine.revision:
            stream.answer_progress()
        else:
            self._progress_wanted.setdefault(stream, self.machine.revision)

    # --- tasks ---------------------------------------------------------------------------------
    async def _distribute_news(self) -> None:
        while True:
            while self.delivered < self.machine.revision:
                if not self._judged.is_set():
                    await self._all_judged()
                await self._distribute()
                if self._progress_wanted:
                    self._answer_progress()
                await asyncio.sleep(0)
            self._news.clear()
            self._resting = True
            await self._news.wait()
            self._resting = False

    def _answer_progress(self) -> None:
        # Runs after every chunk, because under constant writes the hub may never become idle.
        wanted = self._progress_wanted
        for stream in [one for one, revision in wanted.items() if revision <= self.delivered]:
            del wanted[stream]
            stream.answer_progress()

    async def _distribute(self) -> None:
        first, last = self.delivered + 1, self.machine.revision
        if not self._index.size:
            self.delivered = last
            return
        try:
            interest = Interest(FROM_KEY, FROM_KEY, previous=self._previous_wanted > 0)
            chunk = await self.read(interest, first, last, CHUNK_BYTES, past=False)
        except TRANSIENT:
            chunk = None
        if chunk is not None:
            # The chunk was read completely, so it is valid even if it has been compacted since.
            self._hand_out(chunk)
        elif first < self.machine.compact_revision:
            self._leave_all_behind(first, last)
        else:
            await asyncio.sleep(RETRY_S)

    def _hand_out(self, chunk: Chunk) -> None:
        changes = chunk.changes
        start = 0
        while start < len(changes):
            revision = changes[start].revision
            end = start + 1
            while end < len(changes) and changes[end].revision == revision:
                end += 1
            self._hand_out_revision(revision, changes[start:end])
            start = end
        self.delivered = chunk.next_revision - 1

    def _hand_out_revision(self, revision: int, changes: list[Change]) -> None:
        hits: dict[Span[Watcher], list[Change]] = {}
        for change in changes:
            for span in self._index.matching(change.key):
                hits.setdefault(span, []).append(change)
        header = self.header(revision) if hits else b""
        for span, hit in hits.items():
            shared: dict[tuple[object, ...], list[bytes] | None] = {}
            for watcher in list(span.watchers):
                if watcher.next_revision <= revision:
                    self._hand_to(watcher, revision, header, hit, shared)

    def _hand_to(
        self,
        watcher: Watcher,
        revision: int,
        header: bytes,
        changes: list[Change],
        shared: dict[tuple[object, ...], list[bytes] | None],
    ) -> None:
        shape = watcher.shape
        if shape not in shared:
            events = watcher.select(changes)
            whole = watcher.responses(header, events) if events else []
            shared[shape] = None if events is None else whole
        responses = shared[shape]
        if responses is None or (responses and not watcher.stream.outbox.offer(responses)):
            self._leave_behind(watcher, revision)
            return
        if responses:
            watcher.idle = False
            self.events_total += len(changes)

    def _leave_behind(self, watcher: Watcher, revision: int) -> None:
        watcher.next_revision = max(watcher.next_revision, revision)
        self.left_behind_total += 1
        self.detach(watcher)
        watcher.stream.leave_behind(watcher)

    def _leave_all_behind(self, first: int, last: int) -> None:
        # A compaction or an installed snapshot has removed history that was not delivered yet.
        for watcher in self._index.watchers():
            if watcher.next_revision <= last:
                self._leave_behind(watcher, first)
        self.delivered = last

    async def _catch_up(self) -> None:
        ASKER.set(self)  # schedule these long reads as a separate client, to protect short reads
        while True:
            await self._work.acquire()
            await self._all_judged()
            await self._ready.popleft().catch_up()

    async def _tick(self) -> None:
        interval_s = self.limits.progress_interval_s / TICKS
        while True:
            await asyncio.sleep(interval_s * (1 + JITTER * self._random.random()))
            self._ticked = (self._ticked + 1) % TICKS
            part = self._parts[self._ticked]
            for number, stream in enumerate(list(part), 1):
                if stream in part:
                    stream.tick_progress()
                if number % STREAMS_PER_STEP == 0:
                    await asyncio.sleep(0)
