"""Commit time stamps, which the leader adds to entries (invariant "monotonic commit time")."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.consensus.cluster_time import CLOCK_TOLERANCE_S, ClusterTimeReading
from dqlite_py.replica.core import entries as codec
from dqlite_py.replica.core.catalog import Catalog, CatalogVersion, StampState


class CommitStamper:
    """Adds a timestamp to each log entry that a leader proposes.

    On every server it also tracks the last committed timestamp. A new leader continues from that
    one, because timestamps that were only proposed may be lost. Event loop only.
    """

    def __init__(self, read_time: Callable[[], ClusterTimeReading], start: CatalogVersion) -> None:
        """Create a stamper that continues from ``start``, the cluster's state at the beginning of the log."""
        self._read_time = read_time
        self._steps = 0  # jumps of the cluster time, as of the last reading
        self._committed_steps = 0  # the jumps that a committed stamp reflects
        self._proposed_steps = 0
        self._proposed_us = 0
        self._before = 0, 0  # the two values above, saved for ``undo_stamp``
        self.reset(start)

    def reset(self, start: CatalogVersion) -> None:
        """Reload the last committed timestamp from ``start``, the state at the log's beginning or in a snapshot."""
        state = start.catalog.stamp_state
        self._index = start.index  # the last committed entry that was observed
        self._committed_us = 0 if state is None else state.last_stamp_us

    @property
    def last_commit(self) -> tuple[int, float]:
        """The last committed index, which may not be applied yet, and its Unix time, or 0 if there is none."""
        return self._index, self._committed_us / 1e6

    def observe_committed(self, entries: Sequence[Entry]) -> None:
        """Record the timestamp of the newest entry that has one among these consecutive committed entries."""
        for entry in reversed(entries):
            if entry.index <= self._index:
                break
            stamp = codec.stamp_of(entry.data) if entry.kind is EntryKind.NORMAL else None
            if stamp is not None:
                self._committed_us = _microseconds(stamp.unix_s)
                if self._steps != self._committed_steps:
                    self._settle_steps(stamp)
                break
        self._index = max(self._index, entries[-1].index)

    def _settle_steps(self, stamp: codec.CommitStamp) -> None:
        """Record that the log already reflects all past jumps of the cluster's wall-clock time.

        The first commit timestamp after a jump carries a flag. If the committed ``stamp`` matches
        the current time, its leader has already seen every jump. This member must then not flag
        those jumps again when it leads. Any other ``stamp`` has no effect.
        """
        reading = self.read_cluster_time()
        is_current = abs(stamp.unix_s - reading.unix_s) <= CLOCK_TOLERANCE_S / 2
        if stamp.is_reliable and reading.is_reliable and is_current:
            self._committed_steps = reading.clock_steps

    def read_cluster_time(self) -> ClusterTimeReading:
        """Return the cluster time.

        Every member calls this once a second, so that it notices when that time jumps.
        """
        reading = self._read_time()
        self._steps = reading.clock_steps
        return reading

    def term_started(self) -> None:
        """Make the timestamps of this leader's new term continue from the last committed timestamp.

        Call this once all entries of earlier terms are applied.
        """
        self._proposed_us, self._proposed_steps = self._committed_us, self._committed_steps

    def stamp(self, data: bytes) -> bytes:
        """Return the data of a log entry with the current cluster time prepended.

        ``data`` must not be empty. The caller must append the result to the log, or call ``undo_stamp``.
        """
        self._before = self._proposed_us, self._proposed_steps
        reading = self.read_cluster_time()
        is_stepped = False
        if reading.is_reliable:
            now_us = _microseconds(reading.unix_s)
            is_back = now_us < self._proposed_us - _microseconds(CLOCK_TOLERANCE_S)
            is_stepped = is_back or reading.clock_steps != self._proposed_steps
            self._proposed_us = now_us if is_back else max(now_us, self._proposed_us)
            self._proposed_steps = reading.clock_steps
        return codec.with_stamp(data, self._proposed_us, reading.is_reliable, is_stepped)

    def undo_stamp(self) -> None:
        """Undo the last call of ``stamp``, because the entry was not appended."""
        self._proposed_us, self._proposed_steps = self._before

    def catalog_with_last_stamp(self, catalog: Catalog) -> Catalog:
        """Return a copy of ``catalog`` that includes the last commit timestamp.

        The catalog is the list of members and databases at one log index. The copy is stored on
        disk with the start of the log, or sent in a snapshot. The timestamp may come from an entry
        after the catalog's index. That is harmless, because a member applies all entries up to that
        one before it leads.
        """
        state = StampState(self._committed_us, all_members_support=True)
        return replace(catalog, stamp_state=state if self._committed_us else None)


def _microseconds(unix_s: float) -> int:
    return max(0, round(unix_s * 1e6))
