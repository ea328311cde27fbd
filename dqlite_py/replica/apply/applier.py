"""Application of committed log entries to the local databases and to the list of members and databases.

Entries are applied strictly in log order. A batch of writes that this member executed as leader is
already in the database's virtual (in-memory) WAL and needs no further work. The page images of other
writes are appended to that WAL, many entries at a time. Small writes are applied as they arrive. One
task applies whatever must wait for a thread, a lock or the disk. Applying never runs SQL.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Final

from dqlite_py.errors import CorruptFile, InvariantBroken
from dqlite_py.raft import Entry, EntryKind, RawNode, Role
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.apply.state_changes import CatalogChangeApplier
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core import entries as codec
from dqlite_py.replica.core.entries import (
    CreateDatabaseEntry,
    DropDatabaseEntry,
    EntryContent,
    FramesEntry,
    TransactionPartEntry,
)
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import SPACE_RETRY_S
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.storage.partial_transactions import read_transaction_part
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.vfs.frames import decode_cost_bytes

_NORMAL: Final = EntryKind.NORMAL
_REPLAY_READ_BYTES: Final = 1 << 20  # read from the log at a time by ``replay_into``

_Run = list[tuple[int, FramesEntry]]  # consecutive writes to one database, with their log indexes


class EntryApplier:
    """Applies the entries that the Raft core reports as committed. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        databases: DatabaseSet,
        changes: CatalogChangeApplier,
        raft: RawNode,
        storage: RaftStorage,
    ) -> None:
        self._databases = databases
        self._applied = env.applied
        self._changes = changes
        self._raft = raft
        self._storage = storage
        self._clock = env.clock
        self._counters = env.counters
        self._run_entries_max = env.limits.max_apply_batch_entries
        self._run_bytes_max = env.limits.max_applying_bytes
        self._slow_s = env.limits.slow_apply_s
        self._warn = env.log_warning
        self._inline_bytes_max = env.limits.max_inline_job_bytes
        self._failure: Exception | None = None
        self._queue: list[Entry] = []
        # The term, index and database of each batch that this member executed and proposed.
        self.own_proposals: deque[tuple[int, int, HostedDatabase]] = deque()
        self._wake = asyncio.Event()
        self._busy = True  # entries are being applied, or ``run`` is not running
        self._idle = asyncio.Event()
        self._idle.set()

    def set_components(self, driver: RaftDriver, leadership: Leadership, checkpointer: Checkpointer) -> None:
        """Set the components that are notified after entries have been applied."""
        self._driver = driver
        self._leadership = leadership
        self._checkpointer = checkpointer

    def apply_own_proposals(self, term: int, index: int) -> None:
        """Apply the write batches that this leader executed itself, up to the commit ``index``.

        The pages are already in the in-memory WAL, so clients get their results before the Raft core
        delivers the committed entries. The method stops at any other kind of entry. It does nothing
        while another task holds the apply lock, which serializes the applying of entries.
        """
        executed, applied = self.own_proposals, self._applied
        if not executed or self._busy or self._queue or applied.lock.locked():
            return
        began_s, before = self._clock.now_s(), applied.index
        while executed:
            term_then, position, hosted = executed[0]
            if term_then == term and position > applied.index:  # otherwise the item is obsolete
                if position > index or position != applied.index + 1:
                    break
                if not self._commit_own_batch(hosted, term, position):
                    break
            executed.popleft()
        if applied.index == before:
            return
        self._record_duration(self._clock.now_s() - began_s, before + 1, applied.index - before)
        self._checkpointer.request_if_due()

    def _commit_own_batch(self, hosted: HostedDatabase, term: int, index: int) -> bool:
        """Mark the write batch of the log entry (term, index) as committed, and respond to its clients.

        Returns False, and does nothing, unless this member executed that batch itself as leader.
        """
        batch = hosted.commit_speculative_batch(term, index)
        if batch is None:
            return False
        self._applied.advance(index)
        hosted.machine.on_applied(index, batch.metadata)
        batch.on_commit(batch)
        if hosted.db.has_overflow_frames:
            self._checkpointer.request_checkpoint()
        return True

    def submit(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries, now if nothing needs a wait. The Raft core limits how many are outstanding."""
        self._leadership.stamper.observe_committed(entries)
        if not (self._busy or self._queue or self._applied.lock.locked()):
            self._busy = True  # a callback that waited for these entries may submit further ones
            try:
                if count := self._apply_at_once(entries):
                    self._driver.report_applied(entries[:count])
                    if self._leadership.stopped_pipelines:
                        self._leadership.react_to_role_change()
            except Exception as error:  # the caller may be a client's request, so ``run`` raises it
                self._failure = error
                self._wake.set()
                return
            self._busy = False
            self._queue[:0] = entries[count:]
        else:
            self._queue += entries
        if self._queue:
            self._idle.clear()
            self._wake.set()

    def _apply_at_once(self, entries: Sequence[Entry]) -> int:
        """Apply the leading entries for which ``_apply`` would not wait, and return their number."""
        entry, applied, databases = entries[0], self._applied, self._databases
        if entries[-1].index <= applied.index:  # this leader's own writes
            return len(entries)
        if entry.kind is not _NORMAL or entry.index <= applied.index or not self._changes.has_replayed:
            return 0
        if databases.discarded_for or self._checkpointer.lacks_space or not databases.wal_capacity.is_set():
            return 0
        first = codec.decode(entry.data)
        if not isinstance(first, FramesEntry) or self._leadership.term or self._raft.role is Role.LEADER:
            return 0
        hosted = databases.find_by_creation_index(first.database_id)
        if hosted is None or not hosted.may_inject_inline:
            return 0
        began_s = self._clock.now_s()
        run, cost_bytes = self._collect_run(entries, 0, hosted, first)
        if cost_bytes > self._inline_bytes_max:
            return 0
        if needed := self._begin_run(hosted, run):
            hosted.record_injection(needed, hosted.writer.run_inline(partial(hosted.append_to_wal, needed)))
        self._end_run(hosted, run, is_open=True)
        self._record_duration(self._clock.now_s() - began_s, entry.index, len(run))
        self._checkpointer.request_if_due()
        return len(run)

    async def wait_idle(self) -> None:
        """Wait until all entries submitted so far are applied."""
        await self._idle.wait()

    async def run(self) -> None:
        """Apply the entries that must wait for something, until cancelled. Any error must stop the replica."""
        try:
            while self._failure is None:
                self._busy = True
                while self._queue:
                    entries, self._queue = self._queue, []
                    await self._apply(entries)
                    self._driver.report_applied(entries)
                self._busy = False
                self._idle.set()
                self._wake.clear()
                await self._wake.wait()
            raise self._failure
        finally:
            self._busy = True

    async def request_checkpoint_and_throttle(self) -> None:
        """After applying entries, request a checkpoint if one is due, and apply backpressure.

        A follower waits here while the in-memory WALs are at their size limit. The method also ends
        the start-up replay once that is complete, and lets a new leader start its write pipelines.
        """
        await self._changes.finish_replay_if_done()
        if self._changes.has_replayed:
            self._checkpointer.request_if_due()
        self._leadership.react_to_role_change()
        if not self._databases.wal_capacity.is_set() and self._raft.role is not Role.LEADER:
            # A leader must not wait here, because a snapshot's checkpoint waits for entries to be
            # applied. Its pipelines hold back new batches instead.
            await self._checkpointer.wait_for_wal_capacity()

    async def _apply(self, entries: Sequence[Entry]) -> None:
        position = 0
        while position < len(entries):
            if self._checkpointer.lacks_space:
                await self._wait_for_memory(entries[position])
            async with self._applied.lock:
                began_s, first = self._clock.now_s(), position
                position = await self._apply_run(entries, position)
                self._record_duration(self._clock.now_s() - began_s, entries[first].index, position - first)
            await self.request_checkpoint_and_throttle()

    async def _wait_for_memory(self, entry: Entry) -> None:
        """On a follower with a full disk, wait until the pages of ``entry`` fit within the WALs' memory limit."""
        content = codec.decode(entry.data) if entry.kind is EntryKind.NORMAL else None
        while isinstance(content, FramesEntry) and self._raft.role is not Role.LEADER:
            if self._checkpointer.has_wal_capacity_for(self._databases.find_by_creation_index(content.database_id)):
                return
            await asyncio.sleep(SPACE_RETRY_S)

    def _record_duration(self, taken_s: float, index: int, count: int) -> None:
        self._counters.apply_s.observe(taken_s)
        if taken_s > self._slow_s:
            self._counters.slow_applies += 1
            fields = {"taken_s": round(taken_s, 3), "index": index, "entries": count}
            self._warn("applying log entries took too long", fields)

    async def _apply_run(self, entries: Sequence[Entry], position: int) -> int:
        """Apply ``entries[position]``, together with directly following writes to the same database.

        Returns the position of the next entry to apply.
        """
        entry = entries[position]
        if entry.index <= self._applied.index:
            return position + 1  # a snapshot that was installed meanwhile covers it
        if self._databases.discarded_for:
            return len(entries)  # the snapshot that replaces the databases will cover them
        if entry.kind is not EntryKind.NORMAL:
            # The commit must be durable before the change takes effect. Otherwise this member could
            # restart without knowing of it, and depend on members that have been removed.
            await self._driver.persist_commit_index_retrying(entry.index)
            self._changes.apply_conf_change(entry)
            self._applied.advance(entry.index)
            return position + 1
        hosted = self._databases.find_by_creation_index(codec.database_id_of(entry.data))
        if hosted is not None and hosted.speculation and self._commit_own_batch(hosted, entry.term, entry.index):
            return position + 1
        content = codec.decode(entry.data)
        if isinstance(content, TransactionPartEntry):
            await self._apply_part(entry, content)
            return position + 1
        if isinstance(content, FramesEntry):
            if hosted is not None:  # pragma: no branch - concurrent drop
                await hosted.discard_partial_transaction()
            return await self._inject(entries, position, content)
        if content is None:  # a new leader's no-op aborts all partial transactions
            for each in self._databases.hosted:
                await each.discard_partial_transaction()
        elif isinstance(content, CreateDatabaseEntry):
            await self._changes.create_database(entry.index, content)
        elif isinstance(content, DropDatabaseEntry):
            self._changes.drop_database(entry.index, content)
        else:
            self._changes.set_quota(entry.index, content)
        self._applied.advance(entry.index)
        return position + 1

    async def replace_database(self, hosted: HostedDatabase, path: str, base: BaseIndex, checksums: array[int]) -> None:
        """Replace a damaged database by the file at ``path``, and open the new file for SQL.

        The log is replayed into the new file first. The caller must hold the checkpointer's lock,
        and the lock that serializes the applying of entries. The commit index on disk must already
        be at least the applied index.
        """
        self._leadership.detach_for_repair(hosted)
        await hosted.close()
        stamp = datetime.fromtimestamp(self._clock.wall_s(), UTC).strftime("%Y%m%dT%H%M%SZ")
        fresh = await self._databases.replace_damaged_file(hosted, path, base, checksums, stamp)
        await self.replay_into(fresh, hosted.damage.retain_log_from)
        # Any proposals of this member were executed on the old file, so wait for them.
        await self._changes.open_database(fresh, self._raft.last_index)

    async def replay_into(self, hosted: HostedDatabase, first: int) -> None:
        """Replay the log from index ``first`` into one database whose file was just repaired.

        The other databases have already applied these entries. The caller holds the apply lock.
        """
        number = hosted.record.creation_index
        first = max(first, self._storage.first_index())  # earlier parts came in a snapshot
        while first <= self._applied.index:
            run = self._storage.entries(first, self._applied.index + 1, _REPLAY_READ_BYTES)
            for entry in run:
                if entry.kind is not EntryKind.NORMAL:  # pragma: no cover - interleaved entries
                    continue
                # Not covered: interleaved entries.
                if entry.data and codec.database_id_of(entry.data) != number:  # pragma: no cover
                    continue
                content = codec.decode(entry.data)
                if isinstance(content, TransactionPartEntry):
                    await self._apply_part(entry, content)
                    continue
                await hosted.discard_partial_transaction()
                if isinstance(content, FramesEntry):
                    await self._inject([entry], 0, content)
            first = run[-1].index + 1

    def _advance(self, index: int) -> None:
        if index > self._applied.index:  # false during ``replay_into``
            self._applied.advance(index)

    async def _apply_part(self, entry: Entry, part: TransactionPartEntry) -> None:
        """Apply one entry of a transaction that spans several log entries (parts).

        The last part makes all pages of the transaction visible. The log is retained from the first
        part on, until the database file contains the whole transaction. A restart therefore finds
        every part, even if a checkpoint ran between two parts.
        """
        hosted = self._databases.find_by_creation_index(part.content.database_id)
        if hosted is None and not part.total:  # a stored log can have an abort after the drop
            self._advance(entry.index)
            return
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(detail=f"entry {entry.index} is for a dropped database")
        if part.number == 0:
            await hosted.discard_partial_transaction()
            hosted.partial_indexes = [] if part.total else None
        unfinished, index = hosted.partial_indexes, entry.index
        # Not covered: inconsistent log.
        if unfinished is not None and len(unfinished) != part.number:  # pragma: no cover
            raise InvariantBroken(detail=f"entry {index} is not the next part of a transaction")
        if part.number + 1 >= part.total:
            if part.total and index > hosted.base_index:
                await self._apply_last_part(hosted, entry, part)
            elif part.total:
                hosted.skip_checkpointed_entry(index, part.content)
            hosted.partial_indexes = None
            self._advance(index)
            return
        if unfinished is not None:  # otherwise the first part is trimmed, and the file has them all
            unfinished.append(index)
            # Skip pages that this member executed itself or is about to roll back.
            if index > hosted.base_index and not (hosted.db.has_uncommitted_frames or hosted.is_rolling_back):
                await self._inject_parts(hosted, unfinished)
        self._advance(index)

    async def _apply_last_part(self, hosted: HostedDatabase, entry: Entry, part: TransactionPartEntry) -> None:
        if hosted.partial_indexes is None:  # pragma: no cover - inconsistent log
            raise CorruptFile(
                path=hosted.db.path,
                detail=f"it lacks the transaction that ends at entry {entry.index}, and the Raft log starts inside "
                "that transaction; the database file and the log were copied at different times",
            )
        await self._inject([entry], 0, part.content)
        self._checkpointer.request_checkpoint()

    async def _inject_parts(self, hosted: HostedDatabase, unfinished: list[int]) -> None:
        """Append the missing pages of a large, incomplete transaction to the in-memory WAL.

        The transaction spans several log entries, called parts. ``unfinished`` has the log indexes
        of the parts so far. Usually the WAL lacks only the newest part.
        """
        while (number := hosted.db.staged_batches) < len(unfinished):
            await self._databases.wait_for_wal_spill_space()
            data = read_transaction_part(unfinished[number], hosted.snapshot_parts, self._storage)
            part = codec.decode(data)
            assert isinstance(part, TransactionPartEntry)
            await hosted.inject_transaction_part(part.content.frames)

    async def _inject(self, entries: Sequence[Entry], position: int, first: FramesEntry) -> int:
        hosted = self._databases.find_by_creation_index(first.database_id)
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(
                detail=f"entry {entries[position].index} is for database {first.database_id}, which does not exist here"
            )
        self._leadership.roll_back_before_foreign_entries(hosted)
        if hosted.is_rolling_back:
            await hosted.wait_for_rollback()
        run, cost_bytes = self._collect_run(entries, position, hosted, first)
        is_open, needed = hosted.is_open, self._begin_run(hosted, run)
        if hosted.partial_indexes is not None:
            await self._inject_parts(hosted, hosted.partial_indexes)
        if needed:
            job, writer = partial(hosted.append_to_wal, needed), hosted.writer
            is_inline = cost_bytes <= self._inline_bytes_max and writer.may_run_inline
            hosted.record_injection(needed, writer.run_inline(job) if is_inline else await writer.run(job))
        self._end_run(hosted, run, is_open=is_open)
        return position + len(run)

    def _begin_run(self, hosted: HostedDatabase, run: _Run) -> _Run:
        """Return the writes of ``run`` that the database file lacks, and announce them to the state machine."""
        self.own_proposals.clear()  # these are from an earlier term and keep databases in memory
        needed = run if run[0][0] > hosted.base_index else [one for one in run if one[0] > hosted.base_index]
        if hosted.is_open:
            for _, content in needed:
                hosted.machine.before_apply(content.metadata)
        return needed

    def _end_run(self, hosted: HostedDatabase, run: _Run, *, is_open: bool) -> None:
        for index, content in run:
            self._advance(index)
            if index <= hosted.base_index:
                hosted.skip_checkpointed_entry(index, content)
            elif is_open:
                hosted.machine.on_applied(index, content.metadata)

    def _collect_run(
        self, entries: Sequence[Entry], position: int, hosted: HostedDatabase, first: FramesEntry
    ) -> tuple[_Run, int]:
        """Return the consecutive writes to one database from ``position`` on, and their cost in bytes.

        ``hosted`` is that database. Each entry names the write that its pages build on. The method
        checks that this is the database's preceding write (invariant "exact prefix").
        """
        run: _Run = []
        content: EntryContent | None = first
        previous, held_bytes = hosted.last_write_index, 0
        for entry in entries[position : position + self._run_entries_max]:
            if entry is not entries[position]:
                if entry.kind is not EntryKind.NORMAL:
                    break
                content = codec.decode(entry.data)
            if not isinstance(content, FramesEntry):
                break
            if content.database_id != hosted.record.creation_index:
                break
            if entry.index > hosted.base_index:
                if content.previous_index > previous and not hosted.is_open:
                    # Replay starts at the file's base, but the log was trimmed for a newer base.
                    raise CorruptFile(
                        path=hosted.db.path,
                        detail=f"it ends at entry {previous}, but the Raft log continues from entry "
                        f"{content.previous_index}; the database file and the log were copied at different "
                        "times",
                    )
                hosted.verify_entry_follows_state(entry.index, content, entry.term, previous)
                previous = entry.index
            run.append((entry.index, content))
            held_bytes += decode_cost_bytes(content.frames)
            if held_bytes > self._run_bytes_max:  # small deltas can expand to many full pages
                break
        return run, held_bytes
