"""The write side of the Raft log. It runs on one thread, with one write and one sync per call."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from dqlite_py.errors import DiskFailed, DiskFull, InvariantBroken, classify_disk_error
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import Entry, HardState
from dqlite_py.replica.journal.erasure import erase_batch
from dqlite_py.replica.journal.recovery import LogSegment, RecoveredLog, segment_path
from dqlite_py.replica.journal.segment import (
    FIRST_BATCH_OFFSET,
    EntryLocation,
    SegmentHeader,
    checksum_seed,
    encode_batch,
    max_batch_bytes,
)
from dqlite_py.replica.journal.spare_segments import SpareSegmentPool

# Entries never use the last 1/256 of a segment. When no new segment can be created, that space
# still takes the commit index, which a checkpoint needs before it can compact the log.
_HARD_STATE_SPACE_DIVISOR: Final = 256


@dataclass(frozen=True, slots=True)
class LogStorageLimits:
    """Size settings of the Raft log, in bytes.

    Log segment files are normally filled with zeros in advance, ``zeroing_step_bytes`` at a time.
    If none is ready, the writer must wait while one is zeroed, so that segment is small:
    ``first_segment_bytes``. ``reserve_bytes`` is the disk space that is set aside for use when the
    disk is full; see ``reserve.py``.
    """

    segment_bytes: int = 16 << 20
    first_segment_bytes: int = 1 << 20
    zeroing_step_bytes: int = 1 << 20
    cache_bytes: int = 4 << 20
    reserve_bytes: int = 32 << 20


class AppendBatch(NamedTuple):
    """The entries and hard state that one Raft append asks the log to store.

    The first entry replaces all entries at its index and after it. ``must_sync`` is false if only
    the commit index changed.
    """

    entries: Sequence[Entry] = ()
    hard_state: HardState | None = None
    must_sync: bool = True


class LogWriteResult(NamedTuple):
    """The result of one write to the Raft log: the entries written and their file locations.

    Pass the results to ``RaftStorage.publish`` in write order, to make the entries readable.
    ``started_segment`` is true if the write started a new segment file. If nothing had to be
    written, ``written_bytes`` is 0 and ``synced`` is false.
    """

    segment: LogSegment
    entries: Sequence[Entry]
    locations: Sequence[EntryLocation]
    hard_state: HardState | None
    started_segment: bool
    written_bytes: int
    synced: bool


class LogWriter:
    """Appends batches of Raft entries to the log's segment files.

    All methods block and must run on the same thread.

    After a DiskFailed, every later call fails too. The state of the file after a failed sync is
    unknown, and a second sync that succeeds does not prove that the data was written.

    A call that raises DiskFull has no effect, and the writer stays usable. Before its next write,
    the writer durably erases whatever the failed call left. After a crash in between, the failed
    batch is complete, torn or absent, like any batch that was not acknowledged.
    """

    def __init__(
        self, disk: Disk, directory: str, limits: LogStorageLimits, spares: SpareSegmentPool, recovered: RecoveredLog
    ) -> None:
        segments = recovered.segments
        self._disk = disk
        self._directory = directory
        self._limits = limits
        self._spares = spares
        self._segments = list(segments)
        self._seed = checksum_seed(segments[-1].header.sequence) if segments else 0
        self._end = recovered.end_offset
        self._last_index, self._last_term = recovered.index.last, recovered.index.last_term
        self._hard_state = recovered.hard_state
        self._pending_hard_state: HardState | None = None
        self._ends_with_entries = bool(segments)
        self._failure: DiskFailed | None = None
        self._torn_end = 0  # a failed write may have left bytes from ``_end`` up to this offset
        self._obsolete_paths: list[str] = []  # files whose removal is not durable yet
        self.bytes_written = 0  # total for ``write`` calls

    @property
    def bytes_to_preallocate(self) -> int:
        """The bytes that the log must still allocate to have two segments' worth of unused space.

        The log preallocates its segment files, so the free disk space drops by a whole segment at a
        time. Free disk space minus this value drops smoothly as entries are written. Thread-safe.
        """
        unused_bytes = max(0, self._segments[-1].header.length - self._end)
        return max(0, 2 * self._limits.segment_bytes - unused_bytes - self._spares.allocated_bytes)

    def write(self, batches: Sequence[AppendBatch]) -> LogWriteResult:
        """Durably append the Raft entries and hard state of all ``batches``, in one write.

        If only the commit index changed, it is kept in memory and stored with the next write.
        Losing a commit index in a crash is harmless. Writing it without a sync would break a rule
        that recovery relies on: every batch on disk is synced before the next one is written.
        """
        if self._failure is not None:
            raise self._failure
        entries: list[Entry] = []
        must_write, unwritten = False, self._pending_hard_state
        for batch in batches:
            entries += batch.entries
            must_write = must_write or batch.must_sync
            if batch.hard_state is not None:
                self._pending_hard_state = _merge_hard_states(
                    self._pending_hard_state or self._hard_state, batch.hard_state
                )
        if not entries and not must_write:
            return LogWriteResult(self._segments[-1], (), (), self._pending_hard_state, False, 0, False)
        try:
            result = self._append(entries, self._pending_hard_state)
        except DiskFull:
            # The new commit index may cover entries that were not written.
            self._pending_hard_state = unwritten
            raise
        self.bytes_written += result.written_bytes
        return result

    def store_hard_state(self, hard_state: HardState) -> LogWriteResult:
        """Durably append ``hard_state``. The stored term and commit index never decrease."""
        return self.write((AppendBatch(hard_state=hard_state),))

    def store_commit_index(self, commit: int) -> LogWriteResult:
        """Durably store the commit index ``commit``, unless the stored one is already as high."""
        self._require_healthy()
        if commit <= self._hard_state.commit:
            return LogWriteResult(self._segments[-1], (), (), None, False, 0, False)
        current = self._pending_hard_state or self._hard_state
        return self.store_hard_state(HardState(current.term, current.vote, commit))

    def drop_segments_through(self, index: int) -> tuple[list[int], str | None]:
        """Remove the oldest segments that contain no entry after ``index``.

        Segments are removed oldest first with a directory sync after each, so a crash leaves no
        gap. The newest segment is never removed. If even a removal fails for lack of space, a later
        call removes the remaining segments.

        Returns the sequence numbers of the removed segments, and the new path of a segment that was
        renamed for reuse as a spare, if any.
        """
        self._require_healthy()
        dropped: list[int] = []
        reusable = None
        with suppress(DiskFull):
            self._clean_up()
            while len(self._segments) > 1 and self._segments[0].max_index <= index:
                oldest = self._segments.pop(0)
                dropped.append(oldest.header.sequence)
                self._obsolete_paths.append(oldest.path)
                renamed = None if reusable else self._rename_for_reuse(oldest.path)
                self._clean_up()
                reusable = reusable or renamed
        return dropped, reusable

    def _rename_for_reuse(self, path: str) -> str | None:
        try:
            new_path = self._spares.path_to_recycle_into()
            if new_path is not None:
                self._disk.rename(path, new_path)
        except OSError as error:
            raise self._fail(path, error) from error
        return new_path

    def _clean_up(self) -> None:
        """Durably erase the remains of a failed write, and remove obsolete segment files."""
        try:
            if self._torn_end:
                erase_batch(self._segments[-1].file, self._end, self._torn_end)
                self._torn_end = 0
            if self._obsolete_paths:
                for path in self._obsolete_paths:
                    with suppress(FileNotFoundError):  # renamed, or removed by an earlier attempt
                        self._disk.unlink(path)
                self._disk.sync_dir(self._directory)
                self._obsolete_paths.clear()
        except OSError as error:
            raise self._fail(self._directory, error) from error

    def start_empty_log_after(self, index: int, term: int) -> LogWriteResult:
        """Durably start an empty log whose first entry will be ``index + 1``.

        The header of the new segment marks all earlier segments as obsolete before they are
        removed.
        """
        self._require_healthy()
        current = self._pending_hard_state or self._hard_state
        hard_state = HardState(current.term, current.vote, max(current.commit, index))
        self._clean_up()
        result = self._begin_segment((), hard_state, restarts_at=(index, term))
        self._last_index, self._last_term = index, term
        *old, newest = self._segments
        self._segments = [newest]
        self._obsolete_paths += [segment.path for segment in old]
        with suppress(DiskFull):  # the next call removes them before it does anything else
            self._clean_up()
        return result

    def close(self, commit: int = 0) -> None:
        """Finish the Raft log at shutdown by appending an empty batch with the latest commit index.

        The stored commit index is raised to ``commit``, whose entry must be in the log.

        At the next start, this batch proves that all earlier batches were completely written. It is
        omitted if the log already ends with such a batch, after a disk failure, or if the disk is
        full.
        """
        current = self._pending_hard_state or self._hard_state
        if commit > current.commit:
            self._pending_hard_state = HardState(current.term, current.vote, commit)
        needs_final_batch = self._ends_with_entries or self._pending_hard_state is not None
        if needs_final_batch and self._failure is None:
            with suppress(DiskFull):  # the next start then recovers as after a crash
                self._append((), self._pending_hard_state)

    def _append(self, entries: Sequence[Entry], hard_state: HardState | None) -> LogWriteResult:
        self._validate_append(entries, hard_state)
        if self._torn_end or self._obsolete_paths:
            self._clean_up()
        segment = self._segments[-1]
        data, placements = encode_batch(self._seed, self._end, hard_state, entries)
        length = segment.header.length
        if self._end + len(data) > (length - length // _HARD_STATE_SPACE_DIVISOR if entries else length):
            return self._begin_segment(entries, hard_state)
        try:
            segment.file.pwrite(data, self._end)
            segment.file.fdatasync()
        except OSError as error:
            self._torn_end = self._end + len(data)
            raise self._fail(segment.path, error) from error
        self._end += len(data)
        self._record_append(segment, entries, hard_state)
        return LogWriteResult(segment, entries, placements, hard_state, False, len(data), True)

    def _begin_segment(
        self, entries: Sequence[Entry], hard_state: HardState | None, *, restarts_at: tuple[int, int] | None = None
    ) -> LogWriteResult:
        """Start a new log segment, with ``entries`` and the hard state as its first batch.

        The data is written to a preallocated file and synced before that file gets a segment's
        name.
        """
        repeated = hard_state or self._hard_state
        needed = FIRST_BATCH_OFFSET + max_batch_bytes(entries)
        needed += needed // (_HARD_STATE_SPACE_DIVISOR - 1)
        spare = self._spares.take((needed + 511) & ~511, self._limits.first_segment_bytes)
        before = self._segments[-1].header.sequence if self._segments else 0
        last_index, last_term = restarts_at or (self._last_index, self._last_term)
        header = SegmentHeader(before + 1, last_index + 1, last_term, self._end, spare.length, restarts_at is not None)
        seed = checksum_seed(before + 1)
        data, placements = encode_batch(seed, FIRST_BATCH_OFFSET, repeated, entries)
        path = segment_path(self._directory, before + 1)
        try:
            spare.file.pwrite(header.encode() + data, 0)
            spare.file.fdatasync()
            self._disk.rename(spare.path, path)
            self._disk.sync_dir(self._directory)
        except OSError as error:
            spare.file.close()
            self._obsolete_paths += [spare.path, path]  # the rename may or may not have happened
            raise self._fail(path, error) from error
        segment = LogSegment(header, path, spare.file)
        self._segments.append(segment)
        self._seed = seed
        self._end = FIRST_BATCH_OFFSET + len(data)
        self._record_append(segment, entries, repeated)
        written = FIRST_BATCH_OFFSET + len(data)
        return LogWriteResult(segment, entries, placements, repeated, True, written, True)

    def _record_append(self, segment: LogSegment, entries: Sequence[Entry], hard_state: HardState | None) -> None:
        if hard_state is not None:
            self._hard_state = hard_state
            self._pending_hard_state = None
        self._ends_with_entries = bool(entries)
        if entries:
            last = entries[-1]
            self._last_index, self._last_term = last.index, last.term
            # An entry may replace earlier ones, so the last is not always the highest.
            for entry in entries:
                segment.max_index = max(segment.max_index, entry.index)

    def _validate_append(self, entries: Sequence[Entry], hard_state: HardState | None) -> None:
        """Raise InvariantBroken if this append would make the Raft log inconsistent.

        The entries must not leave a gap or replace a committed entry. The commit index must not be
        beyond the last entry.
        """
        last = self._last_index
        commit = self._hard_state.commit
        for entry in entries:
            if not commit < entry.index <= last + 1:
                raise InvariantBroken(
                    detail=f"cannot append entry {entry.index} to a log with last index {last} and commit index "
                    f"{commit}"
                )
            last = entry.index
        if hard_state is not None and hard_state.commit > last:
            raise InvariantBroken(detail=f"commit index {hard_state.commit} is beyond the last entry {last}")

    def _require_healthy(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _fail(self, path: str, error: OSError) -> DiskFailed:
        failure = classify_disk_error(path, error)
        if not isinstance(failure, DiskFull):
            self._failure = failure
        return failure


def _merge_hard_states(current: HardState, new: HardState) -> HardState:
    """Return the Raft hard state that results from applying ``new`` on top of ``current``.

    The term and the commit index never decrease, and a vote is kept for the rest of its term.
    Raises InvariantBroken for a second, different vote in the same term.
    """
    commit = max(current.commit, new.commit)
    if new.term < current.term or (new.term == current.term and new.vote == 0):
        return HardState(current.term, current.vote, commit)
    if new.term == current.term and current.vote not in (0, new.vote):
        raise InvariantBroken(detail=f"attempt to vote twice in term {new.term}")
    return HardState(new.term, new.vote, commit)
