"""Fast path for a watcher that catches up on many small events: SQLite serializes them together."""

from __future__ import annotations

from typing import NamedTuple

from dqlite_py.etcd.kv.revision_scan import RowSpan
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT
from dqlite_py.etcd.watch.history import (
    MAX_REVISION_BYTES,
    REVISIONS_PER_CHUNK,
    REVISIONS_PER_SCAN,
    HistoryReader,
    WatchFilter,
)
from dqlite_py.replica.contract import SqlConnection

SMALL_EVENT_BYTES = 1024  # protobuf serializes larger events faster, because SQLite copies each value repeatedly
FIRST_BULK_EVENTS = 64  # events in the first query, before their size is known
MAX_BULK_EVENTS = 256


class BulkEventChunk(NamedTuple):
    """The events of consecutive whole revisions, serialized together as fields of a WatchResponse."""

    event_count: int
    data: bytes
    next_revision: int


def read_bulk_event_chunk(
    session: SqlConnection, history: HistoryReader, watch_filter: WatchFilter, span: tuple[int, int], max_bytes: int
) -> BulkEventChunk | None:
    """Like ``read_event_chunk``, for a key range without filters or previous values.

    Returns None if a row is too large or unusual for SQLite to serialize, or if a revision is too large.
    """
    first, end = span[0], min(span[1] + 1, span[0] + REVISIONS_PER_SCAN)
    history.oldest_complete_revision(session, first)
    next_id, end_id = first << MAIN_REVISION_SHIFT, end << MAIN_REVISION_SHIFT
    parts: list[bytes] = []
    events = size_bytes = revisions = 0
    limit = min(FIRST_BULK_EVENTS, max_bytes // SMALL_EVENT_BYTES + 1)
    while next_id < end_id:
        encoded = history.read_events_in_bulk(session, watch_filter, RowSpan(next_id, end_id), limit)
        if encoded is None or size_bytes > max_bytes + MAX_REVISION_BYTES:
            return None
        parts.append(encoded.data)
        events += encoded.row_count
        size_bytes += len(encoded.data)
        reached = (encoded.next_id - 1) >> MAIN_REVISION_SHIFT
        revisions += min(encoded.row_count, reached - (next_id >> MAIN_REVISION_SHIFT) + 1)
        next_id = encoded.next_id
        if size_bytes >= max_bytes or revisions >= REVISIONS_PER_CHUNK:
            end_id = min(end_id, (reached + 1) << MAIN_REVISION_SHIFT)  # a revision is never split
            limit = MAX_BULK_EVENTS
        elif events:
            fitting = (max_bytes - size_bytes) * events // size_bytes + 1
            limit = min(MAX_BULK_EVENTS, fitting, REVISIONS_PER_CHUNK - revisions)
    return BulkEventChunk(events, b"".join(parts), end_id >> MAIN_REVISION_SHIFT)
