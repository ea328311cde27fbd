"""History marks, which show whether two backups come from the same Raft log.

If a data directory is replaced by an older copy, the cluster keeps its id and reuses log indexes,
and possibly terms. An entry with a reliable commit time is different: a leader creates it once, on
one log prefix. Its checksum therefore identifies the whole history that leads to it.

The *mark* at an index is the CRC-32 of the last entry with data at or before that index. Entries
without data are skipped, because they are identical in every history.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from dqlite_py.crc32 import crc32
from dqlite_py.raft import Entry, EntryKind, LogCompacted
from dqlite_py.replica.core import entries

UNKNOWN_MARK: Final = 0
_MAX_SKIPPED_ENTRIES: Final = 1000  # the log is read on the event loop


class AppliedLog(Protocol):
    """The part of a replica that reads its log."""

    def applied_entries_after(self, index: int, max_bytes: int, /) -> Sequence[Entry]:
        """See ``Replica.applied_entries_after``."""


def mark_of(data: bytes) -> int:
    """Return the mark after an entry with this data. It is unknown without a reliable commit time."""
    stamp = entries.stamp_of(data)
    return crc32(data) if stamp is not None and stamp.is_reliable else UNKNOWN_MARK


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
