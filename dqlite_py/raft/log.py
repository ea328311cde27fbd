"""The Raft log of one member: the stable part in storage and the unstable tail in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from dqlite_py.raft.config import LogReader
from dqlite_py.raft.errors import EntryUnavailable, LogCompacted, RaftInvariantBroken
from dqlite_py.raft.messages import ENTRY_OVERHEAD_BYTES, NO_LIMIT, Entry, EntryKind, Snapshot, entries_size_bytes

_SCAN_BYTES = 1 << 20


def _no_trace(_description: str, **_fields: object) -> None:
    """Discard a trace event."""


class RaftLog:
    """The entries of a member's log, and its commit and apply positions.

    Invariant: applied <= applying <= committed <= last. ``applying`` is the last index handed to
    the application, and ``applied`` the last one that it reported as done. ``committed`` never
    decreases, and no entry at or below it is ever replaced. ``last`` and ``last_term`` describe the
    last entry, whether or not it is durable.

    ``unstable`` has the entries from ``offset`` on, which may follow a received ``snapshot``.
    Entries before ``offset_in_progress`` have been handed out for writing. They are not handed out
    again, and stay in memory until their write is reported. An entry can be replaced while an older
    write for the same index is in progress, so a report counts only if the term matches too.
    Otherwise this ABA race would lose the newer entry.
    """

    def __init__(
        self,
        storage: LogReader,
        max_applying_bytes: int = NO_LIMIT,
        trace: Callable[..., None] = _no_trace,
        may_apply_unstable: Callable[[Entry], bool] | None = None,
    ) -> None:
        start, last = storage.first_index() - 1, storage.last_index()
        self.storage = storage
        self.committed = self.applying = self.applied = start
        self.last = last
        self.last_term = storage.term(last)
        self.unstable: list[Entry] = []
        self.offset = self.offset_in_progress = last + 1
        self.snapshot: Snapshot | None = None
        self.snapshot_in_progress = False
        self._max_applying_bytes = max_applying_bytes
        self._applying_bytes = 0
        self.is_applying_paused = False
        self._trace = trace
        self._may_apply_unstable = may_apply_unstable

    # --- lookups ----------------------------------------------------------------------------------
    def first_index(self) -> int:
        """Return the first index whose entry is available."""
        return self.storage.first_index() if self.snapshot is None else self.offset

    def last_index(self) -> int:
        """Return the index of the last entry, whether or not it is durable."""
        return self.last

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``.

        Raises LogCompacted before ``first_index() - 1``, and EntryUnavailable after ``last``.
        """
        if index == self.last:
            return self.last_term
        if index >= self.offset:
            if index > self.last:
                raise EntryUnavailable(f"index {index}")
            return self.unstable[index - self.offset].term
        if self.snapshot is None:
            return self.storage.term(index)
        if index != self.snapshot.index:  # pragma: no cover - defensive
            raise LogCompacted(f"index {index}")
        return self.snapshot.term

    def term_or_zero(self, index: int) -> int:
        """Return the term of the entry at ``index``, or 0 if the log does not have it."""
        try:
            return self.term(index)
        except (LogCompacted, EntryUnavailable):
            return 0

    def matches_term(self, index: int, term: int) -> bool:
        """Return whether the log has an entry of ``term`` at ``index`` (dissertation 3.5)."""
        if index == self.last:
            return term == self.last_term
        try:
            return self.term(index) == term
        except (LogCompacted, EntryUnavailable):
            return False

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Return whether a log ending at (index, term) is at least as up to date as this one.

        See dissertation section 3.6.1.
        """
        return (term, index) >= (self.last_term, self.last)

    def contradicts_committed(self, index: int, term: int) -> bool:
        """Return whether an entry of ``term`` at ``index`` conflicts with the committed entries.

        Of the compacted entries, only the term of the last one is known. Terms never decrease along
        a log, so a higher term at an earlier index is also a conflict.
        """
        if index > self.committed:
            return False
        start = self.first_index() - 1
        return self.term(index) != term if index >= start else term > self.term(start)

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Search backwards from ``index`` for the last entry whose term is at most ``term``.

        Returns that entry's index and term; the term is 0 if it is unknown. After a rejected
        append, the leader and the follower use this to skip a whole conflicting term in one round
        trip.
        """
        while index > 0:
            try:
                own = self.term(index)
            except (LogCompacted, EntryUnavailable):
                return index, 0
            if own <= term:
                return index, own
            index -= 1
        return 0, 0

    def entries(self, lo: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from ``lo`` on that fit in ``max_bytes``, but at least one if any
        exist.

        Raises LogCompacted.
        """
        return self.slice(lo, self.last + 1, max_bytes) if lo <= self.last else ()

    def slice(self, lo: int, hi: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from index ``lo`` up to but excluding ``hi`` that fit in
        ``max_bytes``, but at least one.

        Raises LogCompacted.
        """
        offset = self.offset
        if lo >= offset:
            return tuple(limit_size(self.unstable[lo - offset : hi - offset], max_bytes))
        if self.snapshot is not None:  # pragma: no cover - defensive
            raise LogCompacted(f"index {lo}")
        stable = tuple(self.storage.entries(lo, min(hi, offset), max_bytes))
        if hi <= offset or len(stable) < offset - lo:
            return stable
        left_bytes = max_bytes - entries_size_bytes(stable)
        rest = limit_size(self.unstable[: hi - offset], left_bytes)
        return stable + tuple(rest) if entries_size_bytes(rest) <= left_bytes else stable

    def newest_snapshot(self, to: int) -> Snapshot:
        """Return the newest snapshot for member ``to``; raises SnapshotTemporarilyUnavailable."""
        return self.snapshot or self.storage.snapshot(to)

    # --- appending --------------------------------------------------------------------------------
    def append(self, entries: Sequence[Entry]) -> None:
        """Append ``entries``, replacing any existing entries from the first one's index on.

        Raises RaftInvariantBroken if that index is at or below the commit index, or leaves a gap.
        """
        start = entries[0].index
        if start <= self.committed:
            raise RaftInvariantBroken(f"append at {start} is not after the commit index {self.committed}")
        if start == self.last + 1:
            self.unstable.extend(entries)
        elif start > self.last:
            raise RaftInvariantBroken(f"gap between log end {self.last} and appended index {start}")
        elif start <= self.offset:
            self._trace("replace the unstable entries", index=start)
            self.unstable = list(entries)
            self.offset = self.offset_in_progress = start
        else:
            self._trace("truncate the unstable entries", index=start)
            self.unstable[start - self.offset :] = entries
            self.offset_in_progress = min(self.offset_in_progress, start)
        self.last, self.last_term = entries[-1].index, entries[-1].term

    def try_append(self, index: int, term: int, entries: tuple[Entry, ...], commit: int) -> int | None:
        """Append a leader's entries that follow (index, term), and return the index of the last
        one.

        Returns None if the log has no entry of ``term`` at ``index``. Existing entries are replaced
        only from the first conflict on (dissertation figure 3.1, AppendEntries 3-5). Raises
        RaftInvariantBroken if the conflict is at or below the commit index.
        """
        if not self.matches_term(index, term):
            return None
        last_new = index + len(entries)
        if index == self.last:  # the common case
            if entries:
                self.append(entries)
        else:
            known = self._count_known(entries)
            if known < len(entries):
                self.append(entries[known:])
        if commit > self.committed:
            self.commit_to(min(commit, last_new))
        return last_new

    def _count_known(self, entries: tuple[Entry, ...]) -> int:
        """Return the length of the prefix of ``entries`` that is already in the log."""
        for count, entry in enumerate(entries):
            if not self.matches_term(entry.index, entry.term):
                if entry.index <= self.last:
                    self._trace("found conflict", index=entry.index, new_term=entry.term,
                               existing_term=self.term_or_zero(entry.index))  # fmt: skip
                return count
        return len(entries)

    def commit_to(self, index: int) -> None:
        """Advance the commit index. Raises RaftInvariantBroken if ``index`` is beyond the log."""
        if index > self.last:
            raise RaftInvariantBroken(f"commit index {index} is beyond the last index {self.last}: log lost?")
        self.committed = max(self.committed, index)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by ``snapshot``, which is committed by definition."""
        self._trace("starts to restore snapshot", log=self, snapshot=snapshot)
        self.committed = self.last = snapshot.index
        self.last_term = snapshot.term
        self.unstable = []
        self.offset = self.offset_in_progress = snapshot.index + 1
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    # --- writing ------------------------------------------------------------------------------
    def take_unstable_for_write(self) -> tuple[tuple[Entry, ...], Snapshot | None]:
        """Return the entries and snapshot that still need writing, and mark them as in progress."""
        entries: tuple[Entry, ...] = ()
        if self.last >= self.offset_in_progress:
            entries = tuple(self.unstable[self.offset_in_progress - self.offset :])
            self.offset_in_progress = self.last + 1
        if self.snapshot is None or self.snapshot_in_progress:
            return entries, None
        self.snapshot_in_progress = True
        return entries, self.snapshot

    def stable_to(self, index: int, term: int) -> None:
        """Record that the entries up to ``index`` are durable, and drop them from the in-memory
        tail of the log.

        Nothing happens if the entry at ``index`` no longer has ``term``, because it was replaced
        during the write.
        """
        count = index + 1 - self.offset
        unstable = self.unstable
        held_term = unstable[count - 1].term if 0 < count <= len(unstable) else 0
        if not held_term or held_term != term:
            description = "mismatched in unstable log" if held_term else "missing from unstable log"
            self._trace(description, index=index, stable_term=term, held_term=held_term)
            return
        del unstable[:count]
        self.offset = index + 1
        self.offset_in_progress = max(self.offset_in_progress, self.offset)

    def stable_snapshot_to(self, index: int) -> None:
        """Record that the snapshot at ``index`` is durable, and drop it from memory unless a newer
        one has replaced it.
        """
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    # --- applying -----------------------------------------------------------------------------
    def max_appliable(self) -> int:
        """Return the last index that is committed, and either durable here or allowed by ``may_apply_unstable``."""
        if self.committed < self.offset:
            return self.committed
        index, may_apply = max(self.applying, self.offset - 1), self._may_apply_unstable
        while may_apply and index < self.committed and may_apply(self.unstable[index + 1 - self.offset]):
            index += 1
        return index

    def next_committed(self) -> tuple[Entry, ...]:
        """Return the next committed entries to apply, if any, and mark them as being applied.

        The total size of the entries being applied is limited, so some may be left for a later
        call. See ``max_appliable`` for entries that are not yet durable on this member.
        """
        limit = 0 if self.is_applying_paused else self.max_appliable()
        if self.snapshot is not None or self.applying >= limit:
            return ()
        left_bytes = self._max_applying_bytes - self._applying_bytes
        entries = self.slice(self.applying + 1, limit + 1, left_bytes)
        self.applying = entries[-1].index
        self._applying_bytes += entries_size_bytes(entries)
        self.is_applying_paused = self._applying_bytes >= self._max_applying_bytes or self.applying < limit
        return entries

    def applied_to(self, index: int, done_bytes: int) -> None:
        """Record that the application has applied the log up to ``index``.

        ``done_bytes`` is the size of those entries, which no longer counts against the limit on
        bytes being applied. Raises RaftInvariantBroken if ``index`` is below the applied index or
        above the commit index.
        """
        if not self.applied <= index <= self.committed:
            raise RaftInvariantBroken(f"applied {index} is outside [{self.applied}, commit {self.committed}]")
        self._applying_bytes = max(0, self._applying_bytes - done_bytes)
        self.applied = index
        self.applying = max(self.applying, index)
        self.is_applying_paused = self._applying_bytes >= self._max_applying_bytes

    def has_unapplied_conf_change(self) -> bool:
        """Return whether a membership change is committed but not applied."""
        lo = self.applied + 1
        if self.snapshot is not None:  # pragma: no cover - concurrent snapshot
            lo = max(lo, self.snapshot.index + 1)
        return any(self._conf_changes(lo, self.committed + 1))

    def uncommitted_conf_changes(self) -> list[Entry]:
        """Return the membership changes after the commit index, oldest first."""
        return list(self._conf_changes(self.committed + 1, self.last + 1))

    def _conf_changes(self, lo: int, hi: int) -> Iterator[Entry]:
        while lo < hi:
            entries = self.slice(lo, hi, _SCAN_BYTES)
            yield from (entry for entry in entries if entry.kind is not EntryKind.NORMAL)
            lo += len(entries)


def limit_size(entries: Sequence[Entry], max_bytes: int) -> Sequence[Entry]:
    """Return the longest prefix within ``max_bytes``, but at least one entry if there is one."""
    if max_bytes >= NO_LIMIT:
        return entries
    total = 0
    for count, entry in enumerate(entries):
        total += len(entry.data) + ENTRY_OVERHEAD_BYTES
        if total > max_bytes and count:
            return entries[:count]
    return entries
