"""Application of committed log entries to the local databases and catalog.

One task applies entries strictly in log order. A batch that this member executed as leader is
already in the virtual WAL and needs no further work. For all other entries, the database's writer
thread injects the page images, many entries per job. Applying never runs SQL.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from dqlite_py.errors import CorruptFile, InvariantBroken
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import Entry, EntryKind, Message, RawNode, Role
from dqlite_py.replica import entries as codec
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.entries import (
    Content,
    CreateEntry,
    DropEntry,
    FramesEntry,
    PartEntry,
    QuotaEntry,
)
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.full_disk import SPACE_RETRY_S
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.replica.unfinished import part_at
from dqlite_py.vfs.frames import has_deltas, work_bytes

_AGAIN_BYTES: Final = 1 << 20  # read from the log at a time by ``replay_into``


class Applier:
    """Applies the entries that the Raft core reports as committed. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        databases: DatabaseSet,
        changes: StateChanges,
        raw: RawNode,
        storage: RaftStorage,
    ) -> None:
        self._databases = databases
        self._applied = env.applied
        self._changes = changes
        self._raw = raw
        self._storage = storage
        self._clock = env.clock
        self._counters = env.counters
        self._run_entries_max = env.limits.apply_batch_entries_max
        self._run_bytes_max = env.limits.applying_bytes_max
        self._slow_s = env.limits.slow_apply_s
        self._report = env.warn
        self._queue: deque[Message] = deque()
        # The term, index and database of each batch that this member executed and proposed.
        self.executed: deque[tuple[int, int, HostedDatabase]] = deque()
        self._wake = asyncio.Event()
        self._busy = False
        self._idle = asyncio.Event()
        self._idle.set()

    def connect(self, driver: Driver, leadership: Leadership, checkpointer: Checkpointer) -> None:
        """Set the components that are notified after entries have been applied."""
        self._driver = driver
        self._leadership = leadership
        self._checkpointer = checkpointer

    def committed(self, term: int, index: int) -> bool:
        """Apply this leader's own batches up to the commit ``index``; return whether there were
        any.

        This is the fast path of a write. The pages are already in the virtual WAL, so clients get
        their results before the Raft core delivers the committed entries. It stops at any other
        kind of entry, and does nothing while another task holds the apply lock.
        """
        executed, applied = self.executed, self._applied
        if not executed or self._busy or self._queue or applied.lock.locked():
            return False
        began_s, before = self._clock.now_s(), applied.index
        while executed:
            term_then, position, hosted = executed[0]
            if term_then == term and position > applied.index:  # otherwise the item is obsolete
                if position > index or position != applied.index + 1:
                    break
                if not self._take_executed(hosted, term, position):
                    break
            executed.popleft()
        if applied.index == before:
            return False
        self._timed(self._clock.now_s() - began_s, before + 1, applied.index - before)
        if self._raw.stable_commit < applied.index:
            # The core delivers these entries only when the local log has them. Until then, this is
            # the only place that notices the growth of the virtual WALs.
            self._checkpointer.poke()
        return True

    def _take_executed(self, hosted: HostedDatabase, term: int, index: int) -> bool:
        """Commit the batch at (term, index) if this member executed it; return whether it did."""
        batch = hosted.take_speculated(term, index)
        if batch is None:
            return False
        self._applied.advance(index)
        hosted.machine.applied(index, batch.note)
        batch.committed(batch)
        if hosted.db.overflows:
            self._checkpointer.want()
        return True

    def submit(self, message: Message) -> None:
        """Queue committed entries for applying. The Raft core limits how many are outstanding."""
        self._leadership.stamper.committed(message.entries)
        applied = self._applied
        busy = self._busy or self._queue or applied.lock.locked()
        if not busy and message.entries[-1].index <= applied.index:
            self._respond(message)
            if self._changes.replayed:  # pragma: no branch - defensive
                self._checkpointer.poke()
            if self._leadership.resting:
                self._leadership.check()
            return
        self._queue.append(message)
        self._idle.clear()
        self._wake.set()

    def _respond(self, message: Message) -> None:
        """Report to the Raft core that the entries of ``message`` are applied."""
        for response in message.responses:
            self._raw.step(response)
        self._driver.kick()

    async def idle(self) -> None:
        """Wait until all entries submitted so far are applied."""
        await self._idle.wait()

    async def run(self) -> None:
        """Apply entries until cancelled. Any error must stop the replica."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            self._busy = True
            while self._queue:
                messages = list(self._queue)
                self._queue.clear()
                await self._apply([entry for each in messages for entry in each.entries])
                for message in messages:
                    self._respond(message)
            self._busy = False
            self._idle.set()

    async def progressed(self) -> None:
        """Request a checkpoint if one is due, and wait if the virtual WALs are at their limit."""
        await self._changes.check_replayed()
        if self._changes.replayed:
            self._checkpointer.poke()
        self._leadership.check()
        if not self._databases.room.is_set() and self._raw.role is not Role.LEADER:
            # A leader must not wait here, because a snapshot's checkpoint waits for entries to be
            # applied. Its pipelines hold back new batches instead.
            await self._checkpointer.room_to_apply()

    async def _apply(self, entries: Sequence[Entry]) -> None:
        position = 0
        while position < len(entries):
            if self._checkpointer.lacks_space:
                await self._wait_for_memory(entries[position])
            async with self._applied.lock:
                began_s, first = self._clock.now_s(), position
                position = await self._apply_run(entries, position)
                self._timed(self._clock.now_s() - began_s, entries[first].index, position - first)
            await self.progressed()

    async def _wait_for_memory(self, entry: Entry) -> None:
        """Delay a follower's entry while the disk is full and its pages do not fit in memory."""
        content = codec.decode(entry.data) if entry.kind is EntryKind.NORMAL else None
        while isinstance(content, FramesEntry) and self._raw.role is not Role.LEADER:
            if self._checkpointer.has_memory_for(self._databases.created_at(content.database)):
                return
            await asyncio.sleep(SPACE_RETRY_S)

    def _timed(self, taken_s: float, index: int, count: int) -> None:
        self._counters.apply_s.observe(taken_s)
        if taken_s > self._slow_s:
            self._counters.slow_applies += 1
            fields = {"taken_s": round(taken_s, 3), "index": index, "entries": count}
            self._report("applying entries took long", fields)

    async def _apply_run(self, entries: Sequence[Entry], position: int) -> int:
        """Apply the entry at ``position``, plus following ones that can share its job.

        Returns the position of the next entry to apply.
        """
        entry = entries[position]
        if entry.index <= self._applied.index:
            return position + 1  # a snapshot that was installed meanwhile covers it
        if entry.kind is not EntryKind.NORMAL:
            # The commit must be durable before the change takes effect. Otherwise this member could
            # restart without knowing of it, and depend on members that have been removed.
            await self._driver.make_commit_durable(entry.index)
            self._changes.conf_change(entry)
            self._applied.advance(entry.index)
            return position + 1
        hosted = self._databases.created_at(codec.database_of(entry.data))
        if (
            hosted is not None
            and hosted.speculation
            and self._take_executed(hosted, entry.term, entry.index)
        ):
            return position + 1
        content = codec.decode(entry.data)
        if isinstance(content, PartEntry):
            await self._part(entry, content)
            return position + 1
        if content is None:  # a new leader's no-op aborts all partial transactions
            for each in self._databases.hosted:
                await each.forget_unfinished()
            self._applied.advance(entry.index)
            return position + 1
        if isinstance(content, CreateEntry):
            await self._changes.create(entry.index, content)
            self._applied.advance(entry.index)
            return position + 1
        if isinstance(content, DropEntry):
            self._changes.drop(entry.index, content)
            self._applied.advance(entry.index)
            return position + 1
        if isinstance(content, QuotaEntry):
            self._changes.set_quota(entry.index, content)
            self._applied.advance(entry.index)
            return position + 1
        if hosted is not None:  # pragma: no branch - concurrent drop
            await hosted.forget_unfinished()
        return await self._inject(entries, position, content)

    async def bring_up(self, hosted: HostedDatabase, first: int) -> None:
        """Replay the log from index ``first`` into one database whose file was just repaired.

        The other databases have already applied these entries. The caller holds the apply lock.
        """
        number = hosted.record.creation_index
        first = max(first, self._storage.first_index())  # earlier parts came in a snapshot
        while first <= self._applied.index:
            run = self._storage.entries(first, self._applied.index + 1, _AGAIN_BYTES)
            for entry in run:
                if entry.kind is not EntryKind.NORMAL:  # pragma: no cover - interleaved entries
                    continue
                # Not covered: interleaved entries.
                if entry.data and codec.database_of(entry.data) != number:  # pragma: no cover
                    continue
                content = codec.decode(entry.data)
                if isinstance(content, PartEntry):
                    await self._part(entry, content)
                    continue
                await hosted.forget_unfinished()
                if isinstance(content, FramesEntry):
                    await self._inject([entry], 0, content)
            first = run[-1].index + 1

    def _advance(self, index: int) -> None:
        if index > self._applied.index:  # false during ``replay_into``
            self._applied.advance(index)

    async def _part(self, entry: Entry, part: PartEntry) -> None:
        """Apply one part of a multi-part transaction. The last part makes all its pages visible.

        The log is retained from the first part until the database file contains the whole
        transaction, so a restart finds every part regardless of the database's base.
        """
        hosted = self._databases.created_at(part.content.database)
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(detail=f"entry {entry.index} is for a database that is no more")
        if part.number == 0:
            await hosted.forget_unfinished()
            hosted.unfinished = [] if part.total else None
        unfinished, index = hosted.unfinished, entry.index
        # Not covered: inconsistent log.
        if unfinished is not None and len(unfinished) != part.number:  # pragma: no cover
            raise InvariantBroken(detail=f"entry {index} is not the next part of a transaction")
        if part.number + 1 >= part.total:
            if part.total and index > hosted.base:
                await self._last_part(hosted, entry, part)
            elif part.total:
                hosted.passed_over(index, part.content)
            hosted.unfinished = None
            self._advance(index)
            return
        if unfinished is not None:  # otherwise the first part is trimmed, and the file has them all
            unfinished.append(index)
            # Skip pages that this member executed itself or is about to roll back.
            if index > hosted.base and not (hosted.db.speculative or hosted.rolling_back):
                await self._put_ahead(hosted, unfinished)
        self._advance(index)

    async def _last_part(self, hosted: HostedDatabase, entry: Entry, part: PartEntry) -> None:
        if hosted.unfinished is None:  # pragma: no cover - inconsistent log
            raise CorruptFile(
                path=hosted.db.path,
                detail=f"it lacks the transaction that ends with entry {entry.index}, and the log "
                "begins within that: they are copies of different times",
            )
        await self._inject([entry], 0, part.content)
        self._checkpointer.want()

    async def _put_ahead(self, hosted: HostedDatabase, unfinished: list[int]) -> None:
        """Inject the parts of a transaction that are not in the WAL yet, usually the newest."""
        while (number := hosted.db.batches_ahead) < len(unfinished):
            await self._databases.room_for_parts()
            data = part_at(unfinished[number], hosted.received, self._storage)
            part = codec.decode(data)
            assert isinstance(part, PartEntry)
            await hosted.inject_ahead(part.content.frames)

    async def _inject(
        self,
        entries: Sequence[Entry],
        position: int,
        first: FramesEntry,
    ) -> int:
        hosted = self._databases.created_at(first.database)
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(
                detail=f"entry {entries[position].index} is for database {first.database}, "
                "which does not exist here"
            )
        self._leadership.stop_speculation(hosted)
        self.executed.clear()  # these are from an earlier term and keep databases in memory
        if hosted.rolling_back:
            await hosted.rolled_back()
        if has_deltas(first.frames):
            self._leadership.deltas_gate.has_begun = True
        run = self._collect(entries, position, hosted, first)
        needed = [(entry.index, content) for entry, content in run if entry.index > hosted.base]
        if hosted.sql_open:
            for _, content in needed:
                hosted.machine.before_apply(content.note)
        if hosted.unfinished is not None:
            await self._put_ahead(hosted, hosted.unfinished)
        if needed:
            await hosted.inject(needed)
        for entry, content in run:
            self._advance(entry.index)
            if entry.index <= hosted.base:
                hosted.passed_over(entry.index, content)
            elif hosted.sql_open:
                hosted.machine.applied(entry.index, content.note)
        return position + len(run)

    def _collect(
        self,
        entries: Sequence[Entry],
        position: int,
        hosted: HostedDatabase,
        first: FramesEntry,
    ) -> list[tuple[Entry, FramesEntry]]:
        """Return the consecutive frames entries of one database, starting at ``position``.

        Each entry is verified against its predecessor (invariant "exact prefix").
        """
        run: list[tuple[Entry, FramesEntry]] = []
        content: Content | None = first
        previous, held_bytes = hosted.last_frames, 0
        for entry in entries[position : position + self._run_entries_max]:
            if entry is not entries[position]:
                if entry.kind is not EntryKind.NORMAL:
                    break
                content = codec.decode(entry.data)
            if not isinstance(content, FramesEntry):
                break
            if content.database != hosted.record.creation_index:
                break
            if entry.index > hosted.base:
                if not hosted.sql_open and content.previous > previous:
                    # Replay starts at the file's base, but the log was trimmed for a newer base.
                    raise CorruptFile(
                        path=hosted.db.path,
                        detail=f"it ends with entry {previous}, and the log goes on from "
                        f"{content.previous}: they are copies of different times",
                    )
                hosted.check(entry.index, content, entry.term, previous)
                previous = entry.index
            run.append((entry, content))
            held_bytes += work_bytes(content.frames)
            if held_bytes > self._run_bytes_max:  # small deltas can expand to many full pages
                break
        return run
