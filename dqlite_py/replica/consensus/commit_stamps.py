"""Commit time stamps, which the leader adds to entries (invariant "monotonic commit time")."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.consensus.cluster_time import CLOCK_TOLERANCE_S, ClusterTimeReading
from dqlite_py.replica.core import entries as codec
from dqlite_py.replica.core.catalog import Catalog, CatalogVersion, StampState
from dqlite_py.replica.core.format_gate import LogFormatGate


class CommitStamper:
    """Stamps a leader's entries, and tracks the committed stamps on every server.

    Proposed stamps are tentative: each term continues from the last committed stamp. Event loop
    only.
    """

    def __init__(self, read_time: Callable[[], ClusterTimeReading], window_s: float, start: CatalogVersion) -> None:
        """``start`` is the catalog at the log's start; ``window_s`` is the downgrade window."""
        self.format_gate = LogFormatGate(window_s)
        self._read_time = read_time
        self._steps = 0  # jumps of the cluster time, as of the last reading
        self._committed_steps = 0  # the jumps that a committed stamp reflects
        self._proposed_steps = 0
        self._proposed_us = 0
        self._before = 0, 0  # the two values above, saved for ``undo_stamp``
        self.reset(start)

    def reset(self, start: CatalogVersion) -> None:
        """Continue from the beginning of the log, or from a snapshot that replaced the log."""
        state = start.catalog.stamp_state
        self._index = start.index  # the last committed entry that was observed
        self._committed_us = 0 if state is None else state.last_stamp_us
        self._stamped_index = start.index  # of the last stamped entry, or later
        covers_members = state is not None and state.all_members_support
        self._added_index = -1 if covers_members else start.index  # the last addition of a member
        self.format_gate.is_format_in_use |= state is not None

    @property
    def all_members_read_stamps(self) -> bool:
        """Whether an entry was stamped after the last member was added.

        That proves that all members read stamps, even those that are unreachable now.
        """
        return self._stamped_index > self._added_index

    def member_added(self, index: int) -> None:
        """Record that the entry at ``index`` added a member, whose version is unknown."""
        self._added_index = index

    def observe_committed(self, entries: Sequence[Entry]) -> None:
        """Record the last stamp among consecutive committed entries."""
        for entry in reversed(entries):
            if entry.index <= self._index:
                break
            stamp = codec.stamp_of(entry.data) if entry.kind is EntryKind.NORMAL else None
            if stamp is not None:
                self._committed_us, self._stamped_index = _microseconds(stamp.unix_s), entry.index
                self.format_gate.is_format_in_use = True
                if self._steps != self._committed_steps:
                    self._settle_steps(stamp)
                break
        self._index = max(self._index, entries[-1].index)

    def _settle_steps(self, stamp: codec.CommitStamp) -> None:
        """Treat local clock steps as marked if ``stamp`` was made after them by another leader."""
        reading = self.read_time()
        is_current = abs(stamp.unix_s - reading.unix_s) <= CLOCK_TOLERANCE_S / 2
        if stamp.is_reliable and reading.is_reliable and is_current:
            self._committed_steps = reading.clock_steps

    def read_time(self) -> ClusterTimeReading:
        """Return the cluster time. Every member calls this on each tick, to notice steps."""
        reading = self._read_time()
        self._steps = reading.clock_steps
        return reading

    def term_started(self) -> None:
        """Continue from the last committed stamp: all entries of earlier terms are applied."""
        self._proposed_us, self._proposed_steps = self._committed_us, self._committed_steps

    def stamp(self, data: bytes) -> bytes:
        """Return entry data with the next stamp; unchanged if it is empty or the gate is closed.

        The caller must append the result to the log, or call ``undo_stamp``.
        """
        self._before = self._proposed_us, self._proposed_steps
        if not (data and self.format_gate.is_open):
            return data
        reading = self.read_time()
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

    def with_stamp_state(self, catalog: Catalog) -> Catalog:
        """Return ``catalog`` with the current stamp state, for a manifest or a snapshot.

        The state may be newer than the catalog. That is harmless, because a member applies all
        entries in between before it leads.
        """
        state = StampState(self._committed_us, self.all_members_read_stamps)
        return replace(catalog, stamp_state=state if self.format_gate.is_format_in_use else None)


def _microseconds(unix_s: float) -> int:
    return max(0, round(unix_s * 1e6))
