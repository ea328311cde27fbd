"""Assignment of commit times to log entries, and division of the log into segments. No I/O.

An entry's commit time is the timestamp that the leader gave it. Timestamps are not enough in two
cases: an idle period, in which no entry proves that nothing was committed, and entries without a
reliable timestamp, such as those of an older leader. Both use *samples*: a member records the time,
waits for a read barrier, and records its applied index.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

from dqlite_py.backup.formats.history import UNKNOWN_MARK, mark_of
from dqlite_py.backup.formats.segments import ArchivedEntry, SegmentBatch, TimePeriod, to_ms
from dqlite_py.lib.crc32 import crc32
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core import entries

TARGET_SEGMENT_BYTES: Final = 16 << 20
# An entry without a reliable stamp gets a time only between two samples that are this close. A
# time that goes back by no more than this is skew between clocks, not a step.
COMMIT_TIME_PRECISION_S: Final = 2.0
_ENTRY_OVERHEAD_BYTES: Final = 256  # in memory; bounds the number of small entries in a segment
_MAX_SAMPLES: Final = 8192


class CommitSample(NamedTuple):
    """An observation that a log index was the newest committed one at a certain time.

    A member waits for a linearizable read barrier and then notes its applied index. It also notes
    the time just before and just after the barrier.
    """

    applied_index: int
    committed_by_s: float  # every entry up to ``applied_index`` had been committed by then
    still_newest_at_s: float  # no later entry had been committed by then
    clock_steps: int  # times are comparable only while this count stays the same


class CommitSamples:
    """One member's recent observations of its applied log index over time, used to date log
    entries.

    There is one sample per index, or several if the clock jumped while the index stayed the same.
    """

    def __init__(self) -> None:
        self._samples: list[CommitSample] = []

    def add(self, sample: CommitSample) -> None:
        """Record a sample; its applied index must not be lower than that of the previous one."""
        samples = self._samples
        if samples and (samples[-1].applied_index, samples[-1].clock_steps) == (
            sample.applied_index,
            sample.clock_steps,
        ):
            samples[-1] = samples[-1]._replace(still_newest_at_s=sample.still_newest_at_s)
            return
        if len(samples) >= _MAX_SAMPLES:
            del samples[: _MAX_SAMPLES // 2]
        samples.append(sample)

    def at_or_after(self, index: int) -> list[CommitSample]:
        """Return the samples whose applied index is ``index``; if there are none, the first sample
        with a higher index.
        """
        start = bisect_left(self._samples, index, key=lambda sample: sample.applied_index)
        end = bisect_right(self._samples, index, key=lambda sample: sample.applied_index)
        return self._samples[start : max(end, start + 1)]

    def estimate_commit_time(self, index: int) -> tuple[float, int] | None:
        """Estimate when the log entry at ``index`` was committed, from the samples before and after
        it.

        Returns a pair: the Unix time, and the number of clock jumps seen until then. Returns None
        if the samples allow no precise estimate.
        """
        position = bisect_left(self._samples, index, key=lambda sample: sample.applied_index)
        if not 0 < position < len(self._samples):
            return None
        before, after = self._samples[position - 1 : position + 1]
        if (
            before.clock_steps != after.clock_steps
            or after.committed_by_s - before.still_newest_at_s > COMMIT_TIME_PRECISION_S
        ):
            return None
        return (before.still_newest_at_s + after.committed_by_s) / 2, after.clock_steps


class SegmentBuilder:
    """Groups consecutive log entries into batches for upload to the backup archive.

    Each batch becomes one file (a segment). A batch also records the time period within which its
    entries allow point-in-time recovery. Normally each period begins where the previous one ends. A
    gap remains if the clock jumped or if an entry's commit time is unknown. A restore to a time in
    such a gap is refused.
    """

    def __init__(
        self, samples: CommitSamples, last: int, term: int, until_ms: int | None, crc: int = 0, mark: int = UNKNOWN_MARK
    ) -> None:
        """Create a builder whose first log entry will have the index ``last + 1``.

        ``term``, ``crc`` and ``mark`` are the term, checksum and history mark of the entry at
        ``last``. ``until_ms`` is the time up to which the archive is already complete, or None if
        that is unknown. The first batch covers the time from ``until_ms`` on.
        """
        self._crc, self._mark = crc, mark
        self._samples = samples
        self.last_index = last
        self._term = term
        self._first = last + 1
        self._period = None if until_ms is None else TimePeriod(until_ms, until_ms)
        self._is_dirty = False
        self._steps: int | None = None
        self._changes: list[ArchivedEntry] = []
        self._size_bytes = 0
        self.target_bytes = TARGET_SEGMENT_BYTES  # a batch of this size is finished
        self.finished_batches: list[SegmentBatch] = []  # the caller removes each once it is stored

    @property
    def uploaded_through_index(self) -> int:
        """The log index up to which this builder has nothing left to upload."""
        return (self.finished_batches[0].first_index if self.finished_batches else self._first) - 1

    def add(self, entry: Entry) -> None:
        """Append the next entry of the log."""
        assert entry.index == self.last_index + 1
        data = entry.data if entry.kind is EntryKind.NORMAL else None
        if data:
            self._advance_to_commit_of(entry)
        unix_s = None if self._period is None else self._period.until_ms / 1000
        self._changes.append(ArchivedEntry(entry.index, entry.term, unix_s, data))
        self.last_index, self._term, self._is_dirty = entry.index, entry.term, True
        self._size_bytes += len(data or b"") + _ENTRY_OVERHEAD_BYTES
        if self._size_bytes >= self.target_bytes:
            self.finish_batch()

    def record_idle_until(self, sample: CommitSample) -> None:
        """Record that the cluster was idle from the last added log entry until ``sample``.

        This extends the time period that the current batch of entries can restore. The sample's
        applied index must be that of the last entry added.
        """
        assert sample.applied_index == self.last_index
        self._advance(sample.still_newest_at_s, self._is_stepped(sample.clock_steps))
        self._is_dirty = True

    def finish_batch(self) -> None:
        """Move the current batch to ``finished_batches`` and start a new one.

        A batch that adds neither log entries nor time to the archive is dropped.
        """
        if self._is_dirty:
            if self._changes:
                self._crc = crc32(self._changes[-1].data or b"")
            previous_mark = self._mark
            if data := next((change.data for change in reversed(self._changes) if change.data), None):
                self._mark = mark_of(data)
            content = self._first, self.last_index, self._term, self._period, self._changes
            self.finished_batches.append(SegmentBatch(*content, self._crc, previous_mark, self._mark))
        self._first, self._changes, self._size_bytes = self.last_index + 1, [], 0
        self._is_dirty = False
        if self._period is not None:
            self._period = TimePeriod(self._period.until_ms, self._period.until_ms)

    def _advance_to_commit_of(self, entry: Entry) -> None:
        stamp = entries.stamp_of(entry.data)
        if stamp is not None and stamp.is_reliable:
            unix_s = stamp.unix_s
            steps = [sample.clock_steps for sample in self._samples.at_or_after(entry.index)[:1]]
            if self._period is not None and not stamp.follows_clock_step and steps == [self._steps]:
                # The clock has not moved, so an earlier stamp means that the commit was slow.
                unix_s = max(unix_s, self._period.until_ms / 1000)
            self._advance(unix_s, stamp.follows_clock_step)
        elif (estimate := self._samples.estimate_commit_time(entry.index)) is not None:
            self._advance(estimate[0], self._is_stepped(estimate[1]))
        else:
            self._end_period()

    def _is_stepped(self, steps: int) -> bool:
        previous, self._steps = self._steps, steps
        return previous not in (None, steps)

    def _advance(self, unix_s: float, is_stepped: bool) -> None:
        unix_ms = max(1, to_ms(unix_s))
        if self._period is not None and (
            is_stepped or unix_ms < self._period.until_ms - to_ms(COMMIT_TIME_PRECISION_S)
        ):
            self._end_period()
        from_ms, until_ms = self._period or (unix_ms, unix_ms)
        self._period = TimePeriod(from_ms, max(until_ms, unix_ms))

    def _end_period(self) -> None:
        if self._period is None:
            return
        # The idle time up to a step must be covered too, or a repeated time would go unnoticed.
        from_ms, until_ms = self._period
        for sample in self._samples.at_or_after(self.last_index):
            is_continuous = (
                to_ms(sample.committed_by_s - COMMIT_TIME_PRECISION_S) <= until_ms < to_ms(sample.still_newest_at_s)
            )
            if sample.applied_index == self.last_index and is_continuous:
                self._period, self._is_dirty = (TimePeriod(from_ms, to_ms(sample.still_newest_at_s)), True)
                break
        self.finish_batch()
        self._period = None
