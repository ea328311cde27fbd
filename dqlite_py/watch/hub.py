"""Hands the store's changes to everyone who watches, on any member (etcd behaviour).

The hub reads each new revision once from the database, finds the watchers whose interval it
touches, and queues the response on their streams. A watcher whose stream has no room is detached
and catches up from the database later, so nobody waits for the slowest client and memory does not
grow with lag.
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

INLINE_REVISIONS = 32  # so few new revisions are read on the event loop
JITTER = 0.1  # of the progress interval (etcd behaviour)
TICKS = 16  # parts of the progress interval; streams of one part are notified together
STREAMS_PER_STEP = 64  # notified without letting others run


@dataclass(frozen=True, slots=True)
class WatchLimits:
    """Bounds and intervals of watching; the defaults are etcd's where etcd has one."""

    progress_interval_s: float = 600.0
    fragment_bytes: int = 1_572_864 + 512 * 1024
    queued_bytes: int = 64 * 1024 * 1024  # over all streams, divided among them
    stream_min_bytes: int = 4 * 1024
    stream_max_bytes: int = 4 * 1024 * 1024
    watchers_bytes: int = 256 * 1024 * 1024  # over all streams; more watchers are refused
    catch_up_workers: int = 4


class WatchHub:
    """One per member. ``run`` must be running for anything but answers to be sent."""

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
        self._previous_wanted = 0  # synced watchers that want previous pairs
        self._streams: dict[WatchStream, None] = {}
        self._parts: list[dict[WatchStream, None]] = [{} for _ in range(TICKS)]
        self._ticked = 0  # the part notified last
        self._progress_wanted: dict[WatchStream, int] = {}  # once this revision is delivered
        self.delivered = machine.revision  # attached watchers have been given all up to this
        self._news = asyncio.Event()
        self._resting = False  # all is delivered
        self._ready: deque[WatchStream] = deque()  # each stream at most once
        self._work = asyncio.Semaphore(0)  # counts ``_ready``
        self._head = rpc.ResponseHeader()
        self._header = b""  # serialised, as a field of a WatchResponse
        self._stopped = False
        self._judged = asyncio.Event()  # every watcher, since rights have last changed
        self._judged.set()
        self._changes_of_rights = 0
        self.share = Share(limits.stream_max_bytes)  # of each stream
        self.fragment_bytes = limits.fragment_bytes
        self.most_watchers_bytes = limits.watchers_bytes
        self.watchers_bytes = 0  # of all streams' watchers
        self.events_total = 0
        self.left_behind_total = 0

    # --- what the server uses ------------------------------------------------------------------
    def advanced(self, _revision: int) -> None:
        """The store's committed revision has moved; event loop only."""
        if self._resting and not self._index.size and not self._progress_wanted:
            self.delivered = self.machine.revision  # nobody to tell: no need for a task
        else:
            self._news.set()

    async def run(self) -> None:
        """Distribute changes until cancelled; then every open stream ends with ServerStopped."""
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
        """Serve one client's stream; ``send`` takes serialised WatchResponses, in order.

        It is given one, or a list of several, and returns when the transport has taken them: a slow
        one delays only its own stream. ``refusal`` is asked before a watcher is created; a reason
        that is not empty is told to the client as the cancel reason (etcd behaviour). Raises
        ServerStopped when the hub stops, or what the replica raised while reading.
        """
        if self._stopped:
            raise ServerStopped
        stream = WatchStream(self, refusal)
        self._streams[stream] = None
        self._divide()
        part = self._parts[self._ticked]  # its first notification is a whole interval away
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
        """Rights have changed: hand out nothing newer until `judge_again` has ended."""
        self._changes_of_rights += 1
        self._judged.clear()

    async def judge_again(self) -> None:
        """Cancel the watchers that would be refused now, with the reason (better than etcd)."""
        changes = self._changes_of_rights
        for stream in list(self._streams):
            stream.judge_again()
            await asyncio.sleep(0)
        if changes == self._changes_of_rights:
            self._judged.set()

    async def _all_judged(self) -> None:
        while not self._judged.is_set():  # again: it may be cleared before the waiter runs
            await self._judged.wait()

    @property
    def stream_count(self) -> int:
        """Open streams."""
        return len(self._streams)

    @property
    def synced_count(self) -> int:
        """Watchers that get new revisions as they come."""
        return self._index.size

    @property
    def behind_count(self) -> int:
        """Watchers that are catching up."""
        return sum(stream.behind_count for stream in self._streams)

    @property
    def queued_bytes(self) -> int:
        """Bytes of responses that the transport has not taken yet, over all streams."""
        return sum(stream.queued_bytes for stream in self._streams)

    # --- what streams use ----------------------------------------------------------------------
    def header(self, revision: int) -> bytes:
        """Return a response header of this member as a field of a WatchResponse."""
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
        """Read the changes of revisions ``first`` to ``last`` until the chunk is full.

        The last few revisions are read on the event loop: during a read elsewhere new ones would be
        delivered to the others, and under constant writes a watcher would never catch up. With
        ``past`` it is for one who was behind, who is not told what a key was below the compact
        revision, even if it is there. From those who are up to date a compaction takes nothing as
        long as its rows are there (etcd behaviour: it hands out events before it compacts).
        """
        machine = self.machine

        def query(session: Session) -> Chunk:
            told_from = machine.compact_revision if past else NEVER_COMPACTED
            span = (first, last)
            return read_chunk(session, self._history, interest, span, most_bytes, told_from)

        return await self._read(query, last - first)

    async def read_told(self, interest: Interest, first: int, last: int, most_bytes: int) -> Told:
        """Like ``read`` for one who was behind: see ``history.read_told``."""

        def query(session: Session) -> Told:
            return read_told(session, self._history, interest, (first, last), most_bytes)

        return await self._read(query, last - first)

    async def _read(self, query: Callable[[Session], T], revisions: int) -> T:
        if revisions < INLINE_REVISIONS:
            return self._replica.read_now(query)
        return await self._replica.read(query)

    def attach(self, watcher: Watcher) -> None:
        """Give ``watcher`` new revisions as they come; it must be owed none already delivered."""
        assert watcher.next_revision > self.delivered
        assert not watcher.synced
        watcher.synced = True
        self._previous_wanted += watcher.interest.previous
        self._index.add(watcher.key, watcher.range_end, watcher)

    def detach(self, watcher: Watcher) -> None:
        """Give ``watcher`` nothing any more."""
        watcher.synced = False
        self._previous_wanted -= watcher.interest.previous
        self._index.remove(watcher.key, watcher.range_end, watcher)

    def schedule(self, stream: WatchStream) -> None:
        """Let a worker call ``stream.catch_up`` once, after those already waiting."""
        self._ready.append(stream)
        self._work.release()

    def want_progress(self, stream: WatchStream) -> None:
        """Call ``stream.answer_progress`` as soon as the revision of now is delivered."""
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
        # Not only when nothing is left to deliver, which may never be under constant writes.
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
            # Read whole, so it counts even if compaction has overtaken it meanwhile.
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
        # Compaction, or a snapshot installed here, took history that had not been handed out.
        for watcher in self._index.watchers():
            if watcher.next_revision <= last:
                self._leave_behind(watcher, first)
        self.delivered = last

    async def _catch_up(self) -> None:
        ASKER.set(self)  # history takes long to read, and the server's short reads must not pay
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
