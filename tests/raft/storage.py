"""A Raft log in memory; nothing survives the process."""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py.raft import ConfState, Entry, EntryUnavailable, HardState, LogCompacted, RaftInvariantBroken, Snapshot
from dqlite_py.raft.log import limit_size


class SnapshotOutOfDate(Exception):
    """The snapshot is older than the one that the storage already has."""


class MemoryStorage:
    """A LogReader that keeps everything in memory."""

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._snapshot = Snapshot(0, 0, ConfState())
        self._start = 0
        self._start_term = 0
        self._entries: list[Entry] = []

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state and the configuration of the snapshot."""
        return self._hard_state, self._snapshot.conf_state

    def first_index(self) -> int:
        """Return the first index held."""
        return self._start + 1

    def last_index(self) -> int:
        """Return the last index held."""
        return self._start + len(self._entries)

    def term(self, index: int) -> int:
        """Return the term at ``index``; raises Compacted or Unavailable."""
        if index < self._start:
            raise LogCompacted(f"index {index}")
        if index > self.last_index():
            raise EntryUnavailable(f"index {index}")
        if index == self._start:
            return self._start_term
        return self._entries[index - self._start - 1].term

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        """Return entries in [lo, hi) within ``max_bytes``; raises Compacted or Unavailable."""
        if lo <= self._start:
            raise LogCompacted(f"index {lo}")
        if hi > self.last_index() + 1:
            raise EntryUnavailable(f"index {hi - 1}")
        found = self._entries[lo - self._start - 1 : hi - self._start - 1]
        return limit_size(found, max_bytes)

    def snapshot(self, to: int = 0) -> Snapshot:
        """Return the snapshot last set."""
        return self._snapshot

    def set_hard_state(self, hard_state: HardState) -> None:
        """Replace the hard state."""
        self._hard_state = hard_state

    def append(self, entries: Sequence[Entry]) -> None:
        """Write entries, replacing those at and after the first one's index.

        Entries at or before the compacted position are skipped. Raises InvariantBroken on a gap.
        """
        entries = [entry for entry in entries if entry.index > self._start]
        if not entries:
            return
        offset = entries[0].index - self._start - 1
        if offset > len(self._entries):
            raise RaftInvariantBroken(f"gap before index {entries[0].index}")
        del self._entries[offset:]
        self._entries.extend(entries)

    def create_snapshot(self, index: int, conf_state: ConfState, data: bytes = b"") -> Snapshot:
        """Record a snapshot of the state at ``index`` and return it; entries stay.

        Raises SnapshotOutOfDate if one at or after ``index`` exists.
        """
        if index <= self._snapshot.index:
            raise SnapshotOutOfDate(f"index {index}")
        self._snapshot = Snapshot(index, self.term(index), conf_state, data)
        return self._snapshot

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole log by ``snapshot``; raises SnapshotOutOfDate if it is not newer."""
        if snapshot.index <= self._snapshot.index:
            raise SnapshotOutOfDate(f"index {snapshot.index}")
        self._snapshot = snapshot
        self._start, self._start_term = snapshot.index, snapshot.term
        self._entries.clear()

    def compact(self, index: int) -> None:
        """Forget entries up to and including ``index``; raises Compacted if already done."""
        if index <= self._start:
            raise LogCompacted(f"index {index}")
        term = self.term(index)
        del self._entries[: index - self._start]
        self._start, self._start_term = index, term
