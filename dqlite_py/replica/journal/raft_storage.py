"""The Raft log on disk. A worker thread writes it, and the Raft core reads it on the event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from dqlite_py.errors import CorruptFile, DiskFailed, classify_disk_error
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import ConfState, Entry, EntryUnavailable, HardState, LogCompacted
from dqlite_py.raft.messages import ENTRY_OVERHEAD_BYTES
from dqlite_py.replica.journal.log_writer import LogStorageLimits, LogWriter, LogWriteResult
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.recovery import LogSegment, RecoveredLog, recover, repair_tail
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.segment import RECORD_HEADER_BYTES, EntryLocationTable, checksum_seed, decode_entry
from dqlite_py.replica.journal.spare_segments import SpareSegmentPool

_SCAN_BYTES: Final = 8 << 20  # read at a time by ``entries_from``


@dataclass(frozen=True, slots=True)
class LogCompactionResult:
    """The result of compacting the Raft log on the worker thread: the segments it removed.

    The event loop passes it to ``RaftStorage.publish_compact`` to update its in-memory state.
    """

    manifest: LogManifest
    dropped_sequences: Sequence[int]
    reusable_path: str | None = None  # the new path of a dropped segment that will become a spare


@dataclass(frozen=True, slots=True)
class LogResetResult:
    """The new, empty Raft log that the worker thread started when installing a snapshot.

    The event loop passes it to ``RaftStorage.publish_install`` to switch to that log.
    """

    manifest: LogManifest
    result: LogWriteResult


class EntryCache:
    """A cache of the most recent contiguous log entries, limited in bytes."""

    _OVERHEAD_BYTES = 160  # a Python entry, its bytes object and its slot in the table

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._entries: dict[int, Entry] = {}
        self._first = 0
        self._next = 0
        self._bytes = 0

    def add(self, entries: Iterable[Entry]) -> None:
        """Add entries in log order. An entry replaces the cached entries from its index on."""
        cached = self._entries
        for entry in entries:
            index = entry.index
            if index != self._next:
                self._truncate_at(index)
            cached[index] = entry
            self._next = index + 1
            self._bytes += len(entry.data) + self._OVERHEAD_BYTES
        while self._bytes > self._limit_bytes and self._first < self._next:
            self._remove(self._first)
            self._first += 1

    def drop_prefix(self, index: int) -> None:
        """Evict the entries up to and including ``index``."""
        while self._first <= index and self._first < self._next:
            self._remove(self._first)
            self._first += 1

    def clear(self) -> None:
        """Evict all entries."""
        self._entries.clear()
        self._first = self._next = self._bytes = 0

    def get(self, index: int) -> Entry | None:
        """Return the entry at ``index``, or ``None`` if it is not cached."""
        return self._entries.get(index)

    def _truncate_at(self, index: int) -> None:
        if not self._first <= index <= self._next:
            self.clear()
        while self._next > index and self._next > self._first:
            self._next -= 1
            self._remove(self._next)
        if self._first == self._next:
            self._first = self._next = index

    def _remove(self, index: int) -> None:
        self._bytes -= len(self._entries.pop(index).data) + self._OVERHEAD_BYTES


class RaftStorage:
    """The Raft log in segment files. It implements ``LogReader`` except for snapshots.

    A worker thread writes the log, and the event loop reads it. The worker's methods block and must
    not run concurrently with each other. The event loop sees a write only after passing its result
    to one of the ``publish`` methods, which must happen in the order of the writes.

    The worker methods ``write``, ``store_hard_state`` and ``store_commit_index`` are those of
    ``LogWriter``. ``prepare_spare`` preallocates the next segment file and may run on a third
    thread.
    """

    def __init__(
        self,
        manifest: LogManifest,
        limits: LogStorageLimits,
        recovered: RecoveredLog,
        writer: LogWriter,
        spares: SpareSegmentPool,
        reserve: DiskReserve,
    ) -> None:
        self._manifest = manifest
        self._index = recovered.index
        self._hard_state = recovered.hard_state
        self._readers = {segment.header.sequence: segment for segment in recovered.segments}
        self._cache = EntryCache(limits.cache_bytes)
        self._writer = writer
        self._spares = spares
        self.reserve = reserve
        self.torn_tail_bytes = recovered.torn_tail_bytes
        self.write = writer.write
        self.store_hard_state = writer.store_hard_state
        self.store_commit_index = writer.store_commit_index
        self.prepare_spare, self.has_spare = spares.zero_next_chunk, spares.has_spare
        self.pause_preallocation, self.resume_preallocation = spares.pause, spares.resume
        self._unrepaired: RecoveredLog | None = recovered

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        manifest: LogManifest,
        limits: LogStorageLimits | None = None,
        *,
        create: bool = True,
        repair: bool = True,
    ) -> RaftStorage:
        """Recover the Raft log in ``directory`` and open it. This call blocks.

        ``manifest`` describes the latest snapshot, and entries up to its index count as compacted.
        If the log does not reach that index or has another term there, the process crashed while
        installing a snapshot from the leader. The log is then replaced with an empty one that
        starts after the snapshot. The term and vote are kept.

        Pass ``create=False`` once the member has joined a cluster. A directory without segments is
        then refused, because the term and vote are lost.

        A caller that may still refuse the start passes ``repair=False``, and calls ``repair``
        before it acts on an entry or writes to the log.

        Raises CorruptFile (DamagedTail if only the last batch is affected), NewerFormat or
        DiskFailed, and leaves the files unchanged in these cases.
        """
        limits = limits or LogStorageLimits()
        reserve = DiskReserve(disk, directory, limits.reserve_bytes)
        try:
            disk.mkdir(directory)
            recovered = recover(reserve.disk, directory)
        except OSError as error:
            raise classify_disk_error(directory, error) from error
        if recovered is None and not create:
            raise CorruptFile(path=directory, detail="the segments of the Raft log are missing")
        try:
            keep = recovered is not None and _continues_manifest(directory, recovered, manifest)
        except CorruptFile:
            for segment in recovered.segments if recovered else ():
                segment.file.close()
            raise
        if recovered is None:
            recovered = RecoveredLog([], EntryLocationTable(0, 0), HardState(), 0, 0)
        spares = SpareSegmentPool(disk, reserve, directory, limits.segment_bytes, limits.zeroing_step_bytes)
        if recovered.spare_path is not None:
            spares.add_for_recycling(recovered.spare_path)
        writer = LogWriter(reserve.disk, directory, limits, spares, recovered)
        storage = cls(manifest, limits, recovered, writer, spares, reserve)
        if repair or not keep:
            storage.repair()
        if keep:
            storage._start_after_manifest()
        else:
            storage.publish_install(storage.install(manifest))()
        return storage

    def repair(self) -> None:
        """Make all that ``open`` has read durable, and erase a torn write. Worker thread only; raises DiskFailed."""
        if self._unrepaired is not None:
            repair_tail(self._unrepaired)
            self._unrepaired = None

    def _start_after_manifest(self) -> None:
        """Treat the entries up to the snapshot's index as compacted and committed."""
        manifest, state = self._manifest, self._hard_state
        self._index.drop_prefix(manifest.index, manifest.term)
        self._hard_state = HardState(state.term, state.vote, max(state.commit, manifest.index))

    @property
    def bytes_written(self) -> int:
        """The number of bytes that ``write`` has written since the log was opened."""
        return self._writer.bytes_written

    @property
    def bytes_to_preallocate(self) -> int:
        """The bytes that the log must still allocate to have two segments' worth of unused space.

        The log preallocates its segment files, so the free disk space drops by a whole segment at a
        time. Free disk space minus this value drops smoothly as entries are written. Thread-safe.
        """
        return self._writer.bytes_to_preallocate

    # --- event loop: reads by the Raft core -------------------------------------------------------
    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the latest stored hard state, and the Raft configuration at the start of the log."""
        return self._hard_state, self._manifest.conf_state

    def first_index(self) -> int:
        """Return the first index that ``entries`` can return."""
        return self._index.start + 1

    def last_index(self) -> int:
        """Return the index of the last readable entry, or ``first_index() - 1`` if there is none."""
        return self._index.last

    def term(self, index: int) -> int:
        """Return the term at ``index`` in [first_index - 1, last_index], in constant time.

        Raises LogCompacted or EntryUnavailable outside that range.
        """
        return self._index.term(index)

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries in [lo, hi) that fit in ``max_bytes``, but at least one.

        Entries that are not cached are read from disk and verified, which blocks. Raises
        LogCompacted, EntryUnavailable, CorruptFile or DiskFailed.
        """
        if lo <= self._index.start:
            raise LogCompacted(f"index {lo}")
        if hi > self._index.last + 1:
            raise EntryUnavailable(f"index {hi - 1}")
        entries: list[Entry] = []
        total = 0
        get = self._cache.get
        for index in range(lo, hi):
            if total + self._index.stored_bytes(index) * 255 // 256 > max_bytes and entries:
                break
            entry = get(index) or self._read(index)
            total += len(entry.data) + ENTRY_OVERHEAD_BYTES
            if total > max_bytes and entries:
                break
            entries.append(entry)
        return entries

    def entries_from(self, first: int) -> Iterator[Entry]:
        """Yield the entries from index ``first`` to the end of the log. Blocks, and raises as ``entries`` does."""
        while first <= self._index.last:
            batch = self.entries(first, self._index.last + 1, _SCAN_BYTES)
            yield from batch
            first += len(batch)

    def last_index_to_compact(self, end: int, max_entries: int, max_bytes: int) -> int:
        """Return the last log index to compact away, so that only a limited tail remains.

        The tail of entries ends at index ``end``. It is as long as possible, but has at most
        ``max_entries`` entries and ``max_bytes`` bytes.
        """
        index, size = end, 0
        lowest = max(self._index.start, end - max_entries)
        while index > lowest:
            size += self._index.stored_bytes(index)
            if size > max_bytes:
                break
            index -= 1
        return index

    def last_index_of_older_segments(self) -> int:
        """Return the highest index in any segment but the newest, or 0. Compacting beyond it frees no space."""
        newest = max(self._readers)
        return max((each.max_index for sequence, each in self._readers.items() if sequence != newest), default=0)

    # --- worker thread ----------------------------------------------------------------------------
    def compact(self, manifest: LogManifest) -> LogCompactionResult:
        """Delete the log segments that the snapshot in ``manifest`` covers completely.

        Worker thread only. ``manifest`` must already be stored. Raises DiskFailed.
        """
        return LogCompactionResult(manifest, *self._writer.drop_segments_through(manifest.index))

    def install(self, manifest: LogManifest) -> LogResetResult:
        """Durably replace the log with an empty one that starts after the snapshot in ``manifest``.

        The term and vote are kept. Worker thread only. ``manifest`` must already be stored. Raises
        DiskFailed.
        """
        return LogResetResult(manifest, self._writer.start_empty_log_after(manifest.index, manifest.term))

    def close(self, commit: int = 0) -> None:
        """Store the commit index, raised to ``commit``, and close all files. Worker thread only; raises DiskFailed."""
        try:
            self._writer.close(commit)
        finally:
            self._spares.close()
            for segment in self._readers.values():
                segment.file.close()
            self._readers.clear()

    # --- event loop: publishing the worker's results ----------------------------------------------
    def evict_cached(self, index: int) -> None:
        """Free the cached entries up to ``index``. They can still be read from disk."""
        self._cache.drop_prefix(index)

    def publish(self, result: LogWriteResult) -> None:
        """Make the entries of a finished log write readable on the event loop.

        Call this before reporting the entries to the Raft core as durable.
        """
        if result.started_segment:
            self._readers[result.segment.header.sequence] = result.segment
        sequence = result.segment.header.sequence
        for placement in result.locations:
            self._index.add_entry(sequence, placement)
        self._cache.add(result.entries)
        if result.hard_state is not None:
            self._hard_state = result.hard_state

    def publish_compact(self, compaction: LogCompactionResult) -> Callable[[], None]:
        """Remove compacted entries from memory, and return a function that closes their files.

        Run that function on a worker thread. The files are already unlinked, so closing them frees
        their blocks, which can take tenths of a second on a busy disk.
        """
        manifest = compaction.manifest
        self._index.drop_prefix(manifest.index, manifest.term)
        self._cache.drop_prefix(manifest.index)
        self._manifest = manifest
        # Only now is it certain that no entry is read from that file.
        if compaction.reusable_path is not None:
            self._spares.add_for_recycling(compaction.reusable_path)
        return partial(_close_segments, [self._readers.pop(sequence) for sequence in compaction.dropped_sequences])

    def publish_install(self, installation: LogResetResult) -> Callable[[], None]:
        """Switch reads to the new, empty log that was started when a snapshot was installed.

        Returns a function that closes the old segment files. Run it on a worker thread.
        """
        manifest, result = installation.manifest, installation.result
        old = list(self._readers.values())
        self._readers.clear()
        self._cache.clear()
        self._index = EntryLocationTable(manifest.index, manifest.term)
        self._manifest = manifest
        self.publish(result)
        return partial(_close_segments, old)

    def _read(self, index: int) -> Entry:
        sequence, placement = self._index.locate(index)
        segment = self._readers[sequence]
        length = RECORD_HEADER_BYTES + placement.stored_bytes
        try:
            data = segment.file.pread(length, placement.offset)
        except OSError as error:
            raise DiskFailed(path=segment.path, detail=str(error)) from error
        entry = None
        if len(data) == length:
            entry = decode_entry(data, placement.offset, checksum_seed(sequence), placement)
        if entry is None:
            raise CorruptFile(path=segment.path, detail=f"entry {index} is damaged")
        return entry


def _close_segments(segments: Iterable[LogSegment]) -> None:
    for segment in segments:
        segment.file.close()


def _continues_manifest(directory: str, recovered: RecoveredLog, manifest: LogManifest) -> bool:
    """Return whether the recovered log contains the last index and term of a snapshot.

    ``manifest`` describes the snapshot. If the result is False, the log must be replaced with an
    empty one. Raises CorruptFile if committed entries are missing or contradict the manifest.
    """
    index, commit = recovered.index, recovered.hard_state.commit
    if commit > index.last:
        raise CorruptFile(
            path=directory, detail=f"entries up to {commit} were committed, but the log ends at entry {index.last}"
        )
    if manifest.index < index.start:
        raise CorruptFile(
            path=directory,
            detail=f"the log starts at entry {index.start + 1}, but the manifest ends at entry {manifest.index}",
        )
    if manifest.index <= index.last and index.term(manifest.index) == manifest.term:
        return True
    if manifest.index <= commit:
        raise CorruptFile(path=directory, detail=f"the committed entry {manifest.index} does not match the manifest")
    return False
