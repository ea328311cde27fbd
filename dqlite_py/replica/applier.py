"""Committed entries become state: frames are injected, databases created, members changed.

Entries are applied strictly in log order, by one task. A batch that this member executed as leader
is already in the virtual WAL and costs nothing here; everything else is injected on the database's
writer worker, many entries in one job. No SQL runs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from dqlite_py.errors import CorruptFile, InvariantBroken
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import (
    Entry,
    EntryKind,
    Message,
    RawNode,
    Role,
)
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

_AGAIN_BYTES: Final = 1 << 20  # of the log, read at a time


class Applier:
    """Applies what the core says is committed. Event loop only."""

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
        # Term, index and database of what this member executed and proposed, in that order.
        self.executed: deque[tuple[int, int, HostedDatabase]] = deque()
        self._wake = asyncio.Event()
        self._busy = False
        self._idle = asyncio.Event()
        self._idle.set()

    def connect(self, driver: Driver, leadership: Leadership, checkpointer: Checkpointer) -> None:
        """Name those who go on once something is applied."""
        self._driver = driver
        self._leadership = leadership
        self._checkpointer = checkpointer

    def committed(self, term: int, index: int) -> bool:
        """As leader of ``term`` this member knows that all up to ``index`` may be applied.

        What it executed is in place already, and clients wait for no more than that: they are
        answered before the core hands the entries over. Not so if an entry of another kind comes
        first, or somebody stands between two entries. Returns whether anything was answered.
        """
        executed, applied = self.executed, self._applied
        if not executed or self._busy or self._queue or applied.lock.locked():
            return False
        began_s, before = self._clock.now_s(), applied.index
        while executed:
            term_then, position, hosted = executed[0]
            if term_then == term and position > applied.index:  # else it is over, or applied
                if position > index or position != applied.index + 1:
                    break
                if not self._take_executed(hosted, term, position):
                    break
            executed.popleft()
        if applied.index == before:
            return False
        self._timed(self._clock.now_s() - began_s, before + 1, applied.index - before)
        if self._raw.stable_commit < applied.index:
            # The core hands them over once this disk has them. Until then only this sees that the
            # virtual WALs grow.
            self._checkpointer.poke()
        return True

    def _take_executed(self, hosted: HostedDatabase, term: int, index: int) -> bool:
        """Show and answer the batch at (term, index), if this member executed it as leader."""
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
        """Apply committed entries soon; the core bounds how many may be outstanding."""
        self._leadership.stamper.committed(message.entries)
        applied = self._applied
        busy = self._busy or self._queue or applied.lock.locked()
        if not busy and message.entries[-1].index <= applied.index:
            self._respond(message)
            if self._changes.replayed:
                self._checkpointer.poke()
            if self._leadership.resting:
                self._leadership.check()
            return
        self._queue.append(message)
        self._idle.clear()
        self._wake.set()

    def _respond(self, message: Message) -> None:
        """Tell the core that ``message``'s entries are applied."""
        for response in message.responses:
            self._raw.step(response)
        self._driver.kick()

    async def idle(self) -> None:
        """Return when everything submitted so far is applied."""
        await self._idle.wait()

    async def run(self) -> None:
        """Apply until cancelled; any error means that this replica must stop."""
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
        """Entries were applied: checkpoint if due, and do not outrun the memory limit."""
        await self._changes.check_replayed()
        if self._changes.replayed:
            self._checkpointer.poke()
        self._leadership.check()
        if not self._databases.room.is_set() and self._raw.role is not Role.LEADER:
            # Not on a leader: there a snapshot's checkpoint waits for entries to be applied, and
            # the pipeline holds back new ones instead.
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
        """Hold a follower's entry back while its pages would exceed the limit for a full disk."""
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
        """Apply the entry at ``position`` and those like it behind; return the next position."""
        entry = entries[position]
        if entry.index <= self._applied.index:
            return position + 1  # a snapshot installed meanwhile covers it
        if entry.kind is not EntryKind.NORMAL:
            # Durably known as committed before it takes effect: who restarts without knowing would
            # count on members that have gone for good.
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
        if content is None:  # a new leader's: nobody will end what others have begun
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
        if hosted is not None:
            await hosted.forget_unfinished()
        return await self._inject(entries, position, content)

    async def bring_up(self, hosted: HostedDatabase, first: int) -> None:
        """Put in place what the log has from ``first`` on for a database whose file is new here.

        Everybody else is further on already; the caller holds the lock.
        """
        number = hosted.record.creation_index
        first = max(first, self._storage.first_index())  # parts before it came with a snapshot
        while first <= self._applied.index:
            run = self._storage.entries(first, self._applied.index + 1, _AGAIN_BYTES)
            for entry in run:
                if entry.kind is not EntryKind.NORMAL:
                    continue
                if entry.data and codec.database_of(entry.data) != number:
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
        if index > self._applied.index:  # else it is for a database that is being brought up
            self._applied.advance(index)

    async def _part(self, entry: Entry, part: PartEntry) -> None:
        """Put some pages of a transaction in place, or show all of them with the last.

        The log is kept from the first part on until a file has all of them. So whoever starts
        again finds them there, wherever its base is.
        """
        hosted = self._databases.created_at(part.content.database)
        if hosted is None:
            raise InvariantBroken(detail=f"entry {entry.index} is for a database that is no more")
        if part.number == 0:
            await hosted.forget_unfinished()
            hosted.unfinished = [] if part.total else None
        unfinished, index = hosted.unfinished, entry.index
        if unfinished is not None and len(unfinished) != part.number:
            raise InvariantBroken(detail=f"entry {index} is not the next part of a transaction")
        if part.number + 1 >= part.total:
            if part.total and index > hosted.base:
                await self._last_part(hosted, entry, part)
            elif part.total:
                hosted.passed_over(index, part.content)
            hosted.unfinished = None
            self._advance(index)
            return
        if unfinished is not None:  # else the log begins behind the first: the file has all of it
            unfinished.append(index)
            # Not what this member has executed, or is about to take back.
            if index > hosted.base and not (hosted.db.speculative or hosted.rolling_back):
                await self._put_ahead(hosted, unfinished)
        self._advance(index)

    async def _last_part(self, hosted: HostedDatabase, entry: Entry, part: PartEntry) -> None:
        if hosted.unfinished is None:
            raise CorruptFile(
                path=hosted.db.path,
                detail=f"it lacks the transaction that ends with entry {entry.index}, and the log "
                "begins within that: they are copies of different times",
            )
        await self._inject([entry], 0, part.content)
        self._checkpointer.want()

    async def _put_ahead(self, hosted: HostedDatabase, unfinished: list[int]) -> None:
        """Put in place what has come of a transaction, mostly its newest part alone."""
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
        if hosted is None:
            raise InvariantBroken(
                detail=f"entry {entries[position].index} is for database {first.database}, "
                "which does not exist here"
            )
        self._leadership.stop_speculation(hosted)
        self.executed.clear()  # of a leadership that is over: they keep databases in memory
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
        """Return the run of consecutive frame entries of one database, each checked (rule 1)."""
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
                    # Replay begins at the file's base; the log has been cut behind a newer one.
                    raise CorruptFile(
                        path=hosted.db.path,
                        detail=f"it ends with entry {previous}, and the log goes on from "
                        f"{content.previous}: they are copies of different times",
                    )
                hosted.check(entry.index, content, entry.term, previous)
                previous = entry.index
            run.append((entry, content))
            held_bytes += work_bytes(content.frames)
            if held_bytes > self._run_bytes_max:  # deltas are small, and what they make is not
                break
        return run
