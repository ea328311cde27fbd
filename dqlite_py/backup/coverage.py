"""Assignment of commit times to log entries, and division of the log into segments. No I/O.

An entry's commit time is the timestamp that the leader gave it. Timestamps are not enough in two
cases: an idle period, in which no entry proves that nothing was committed, and entries without a
reliable timestamp, such as those of an older leader. Both use *samples*: a member records the time,
waits for a read barrier, and records its applied index.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

from dqlite_py.backup.segments import Batch, Change, Period, to_ms
from dqlite_py.crc32 import crc32
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica import entries

SEGMENT_BYTES: Final = 16 << 20
# An entry without a reliable stamp gets a time only between two samples that are this close. A
# time that goes back by no more than this is skew between clocks, not a step.
PRECISION_S: Final = 2.0
_ENTRY_OVERHEAD_BYTES: Final = 256  # in memory; bounds the number of small entries in a segment
_SAMPLES_MAX: Final = 8192


class Sample(NamedTuple):
    """The applied index after one read barrier, with the reliable cluster times around it."""

    applied: int
    seen_s: float  # every entry up to ``applied_index`` had been committed by then
    confirmed_s: float  # no later entry had been committed by then
    steps: int  # times are comparable only while this count stays the same


class Samples:
    """The recent samples of one member, at most one per applied index and clock step."""

    def __init__(self) -> None:
        self._samples: list[Sample] = []

    def add(self, sample: Sample) -> None:
        """Record a sample; its index must not be lower than that of the previous one."""
        samples = self._samples
        if samples and (samples[-1].applied, samples[-1].steps) == (sample.applied, sample.steps):
            samples[-1] = samples[-1]._replace(confirmed_s=sample.confirmed_s)
            return
        if len(samples) >= _SAMPLES_MAX:
            del samples[: _SAMPLES_MAX // 2]
        samples.append(sample)

    def following(self, index: int) -> list[Sample]:
        """Return the samples with exactly this index, or else the first with a higher one."""
        start = bisect_left(self._samples, index, key=lambda sample: sample.applied)
        end = bisect_right(self._samples, index, key=lambda sample: sample.applied)
        return self._samples[start : max(end, start + 1)]

    def estimate(self, index: int) -> tuple[float, int] | None:
        """Return an entry's estimated commit time and the clock's step count; None if unknown."""
        position = bisect_left(self._samples, index, key=lambda sample: sample.applied)
        if not 0 < position < len(self._samples):
            return None
        before, after = self._samples[position - 1 : position + 1]
        if before.steps != after.steps or after.seen_s - before.confirmed_s > PRECISION_S:
            return None
        return (before.confirmed_s + after.seen_s) / 2, after.steps


class SegmentBuilder:
    """Turns the entries after one index into batches, each of which covers at most one period.

    Consecutive batches cover adjoining periods, unless the clock was stepped or the time of an
    entry is unknown. No batch covers the time in between, so a rewind to it is refused.
    """

    def __init__(
        self, samples: Samples, last: int, term: int, until_ms: int | None, crc: int = 0
    ) -> None:
        """Continue after the entry at index ``last``, which has the given term and CRC.

        ``until_ms`` is the end of the period that is already covered, if there is one.
        """
        self._crc = crc
        self._samples = samples
        self.last = last
        self._term = term
        self._first = last + 1
        self._period = None if until_ms is None else Period(until_ms, until_ms)
        self._has_news = False
        self._steps: int | None = None
        self._changes: list[Change] = []
        self._size_bytes = 0
        self.complete: list[Batch] = []  # the caller removes each batch once it is stored

    @property
    def stored(self) -> int:
        """The last index before the entries that this builder still holds."""
        return (self.complete[0].first if self.complete else self._first) - 1

    def add(self, entry: Entry) -> None:
        """Append the next entry of the log."""
        assert entry.index == self.last + 1
        data = entry.data if entry.kind is EntryKind.NORMAL else None
        if data:
            self._advance_to_commit_of(entry)
        unix_s = None if self._period is None else self._period.until_ms / 1000
        self._changes.append(Change(entry.index, entry.term, unix_s, data))
        self.last, self._term, self._has_news = entry.index, entry.term, True
        self._size_bytes += len(data or b"") + _ENTRY_OVERHEAD_BYTES
        if self._size_bytes >= SEGMENT_BYTES:
            self.cut()

    def confirm(self, sample: Sample) -> None:
        """Extend the covered period by a sample whose index is that of the last entry."""
        assert sample.applied == self.last
        self._advance(sample.confirmed_s, self._is_stepped(sample.steps))
        self._has_news = True

    def cut(self) -> None:
        """Complete the current batch, if it has entries or extends the covered period."""
        if self._has_news:
            if self._changes:
                self._crc = crc32(self._changes[-1].data or b"")
            self.complete.append(
                Batch(self._first, self.last, self._term, self._period, self._changes, self._crc)
            )
        self._first, self._changes, self._size_bytes = self.last + 1, [], 0
        self._has_news = False
        if self._period is not None:
            self._period = Period(self._period.until_ms, self._period.until_ms)

    def _advance_to_commit_of(self, entry: Entry) -> None:
        stamp = entries.stamp_of(entry.data)
        if stamp is not None and stamp.is_reliable:
            unix_s = stamp.unix_s
            steps = [sample.steps for sample in self._samples.following(entry.index)[:1]]
            if self._period is not None and not stamp.is_stepped and steps == [self._steps]:
                # The clock has not moved, so an earlier stamp means that the commit was slow.
                unix_s = max(unix_s, self._period.until_ms / 1000)
            self._advance(unix_s, stamp.is_stepped)
        elif (estimate := self._samples.estimate(entry.index)) is not None:
            self._advance(estimate[0], self._is_stepped(estimate[1]))
        else:
            self._end_period()

    def _is_stepped(self, steps: int) -> bool:
        previous, self._steps = self._steps, steps
        return previous not in (None, steps)

    def _advance(self, unix_s: float, is_stepped: bool) -> None:
        unix_ms = max(1, to_ms(unix_s))
        if self._period is not None and (
            is_stepped or unix_ms < self._period.until_ms - to_ms(PRECISION_S)
        ):
            self._end_period()
        from_ms, until_ms = self._period or (unix_ms, unix_ms)
        self._period = Period(from_ms, max(until_ms, unix_ms))

    def _end_period(self) -> None:
        if self._period is None:
            return
        # The idle time up to a step must be covered too, or a repeated time would go unnoticed.
        from_ms, until_ms = self._period
        for sample in self._samples.following(self.last):
            is_continuous = (
                to_ms(sample.seen_s - PRECISION_S) <= until_ms < to_ms(sample.confirmed_s)
            )
            if sample.applied == self.last and is_continuous:
                self._period, self._has_news = Period(from_ms, to_ms(sample.confirmed_s)), True
                break
        self.cut()
        self._period = None
