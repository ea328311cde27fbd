"""History marks, which show whether two backups come from the same Raft log.

If a data directory is replaced by an older copy, the cluster keeps its id and reuses log indexes,
and possibly terms. An entry with a reliable commit time is different: a leader creates it once, on
one log prefix. Its checksum therefore identifies the whole history that leads to it.

The *mark* at an index is the CRC-32 of the last entry with data at or before that index. Entries
without data are skipped, because they are identical in every history. Different marks always mean
different histories. The lowest bit is replaced by whether the entry has a reliable commit time,
because only then do equal marks prove the same history.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.lib.crc32 import crc32
from dqlite_py.raft import Entry, EntryKind, LogCompacted
from dqlite_py.replica.core import entries

UNKNOWN_MARK: Final = 0
_MAX_SKIPPED_ENTRIES: Final = 1000  # the log is read on the event loop


class HistoryMismatch(SnapshotRefused):
    """Two backups of one cluster id come from different Raft logs."""


class WriteChain:
    """Checks that each transaction was made on its database's previous write.

    Every entry names that write, so this check also works without marks.
    """

    def __init__(self, start_index: int) -> None:
        """Prepare to check the entries after ``start_index``, in order."""
        self._start_index = start_index
        self._last_write: dict[int, int] = {}  # by database id

    def add(self, index: int, content: entries.EntryContent | None) -> None:
        """Check the next entry. Raises HistoryMismatch."""
        if isinstance(content, entries.TransactionPartEntry) and content.number + 1 == content.total:
            content = content.content
        if not isinstance(content, entries.FramesEntry):
            return
        database, previous = content.database_id, content.previous_index
        last = self._last_write.get(database)
        if previous and (previous > max(self._start_index, database) if last is None else previous != last):
            raise HistoryMismatch(reason=f"entry {index} was made on another version of entry {previous}")
        self._last_write[database] = index


class AppliedLog(Protocol):
    """The part of a replica that reads its log."""

    def applied_entries_after(self, index: int, max_bytes: int, /) -> Sequence[Entry]:
        """See ``Replica.applied_entries_after``."""


def mark_of(data: bytes) -> int:
    """Return the mark after an entry with this data."""
    stamp = entries.stamp_of(data)
    return crc32(data) & ~1 | (stamp is not None and stamp.is_reliable)


def marks_prove_same(first: int, second: int) -> bool:
    """Return whether two marks at the same index prove that their histories are the same."""
    return first == second and bool(first & 1)


def marks_differ(first: int, second: int) -> bool:
    """Return whether two marks at the same index prove that their histories differ."""
    return UNKNOWN_MARK not in (first, second) and first != second


def applied_entry(log: AppliedLog, index: int) -> Entry | None:
    """Return an applied entry, or None if the log does not have it yet, or no longer."""
    try:
        return next(iter(log.applied_entries_after(index - 1, 1)), None) if index > 0 else None
    except LogCompacted:
        return None


def mark_in_log(log: AppliedLog, index: int) -> int:
    """Return the mark at an applied index. It is unknown if the log no longer has the entry."""
    for earlier in range(index, index - _MAX_SKIPPED_ENTRIES, -1):
        entry = applied_entry(log, earlier)
        if entry is None:
            break
        if entry.kind is EntryKind.NORMAL and entry.data:
            return mark_of(entry.data)
    return UNKNOWN_MARK


def fingerprint_in_log(log: AppliedLog, index: int) -> tuple[int, int]:
    """Return the term and the CRC of an applied entry; zeros if the log does not have it."""
    entry = applied_entry(log, index)
    return (0, 0) if entry is None else (entry.term, crc32(entry.data if entry.kind is EntryKind.NORMAL else b""))
