"""Reads watch events from the key history, in revision order, and encodes them as protobuf."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, NamedTuple

from dqlite_py.errors import Compacted
from dqlite_py.etcd.kv import bulk_encoding, store
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.range_encoding import (
    ROW_OVERHEAD_BYTES,
    VARINT_TABLE,
    VARINT_TABLE_SIZE,
    encode_key_value,
    encode_varint,
    field_header,
)
from dqlite_py.etcd.kv.revision_scan import RETRIABLE_READ_ERRORS, RowSpan
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, OPEN_RANGE_END, TOMBSTONE_BIT
from dqlite_py.pb import kv_pb2
from dqlite_py.replica.contract import SqlConnection

REVISIONS_PER_CHUNK = 1000  # etcd behaviour: distinct revisions in one catch-up response
CHUNK_BYTES = 1024 * 1024  # a chunk ends with the revision that exceeds this size
REVISIONS_PER_SCAN = 10_000  # limit for one read, however few revisions match the watch
FIRST_BULK_EVENTS = 64  # events in the first bulk query, before their size is known
MAX_BULK_EVENTS = 256
ASSUMED_EVENT_BYTES = 1024  # size estimate for the first bulk query

# A revision with more events or bytes is never read at once; see ``large_revision``.
MAX_REVISION_EVENTS = 4096
MAX_REVISION_BYTES = 4 * 1024 * 1024
MAX_INLINE_ROWS = 4 * MAX_REVISION_EVENTS  # that a catch-up read on the event loop may examine

# Compacted is transient while a snapshot is installed that the state machine has not seen yet.
TRANSIENT_READ_ERRORS = (Compacted, *RETRIABLE_READ_ERRORS)

_COLUMNS = "SELECT id, key, create_revision, version, lease, value FROM revisions"
_ALL = f"{_COLUMNS} WHERE id>=? AND id<? ORDER BY id"
_ONE_KEY = f"{_COLUMNS} WHERE key=? AND id>=? AND id<? ORDER BY id"
# The unary plus keeps SQLite from choosing the index on keys, which would sort every match.
_BETWEEN = f"{_COLUMNS} WHERE id>=? AND id<? AND +key>=? AND +key<? ORDER BY id"
_FROM = f"{_COLUMNS} WHERE id>=? AND id<? AND +key>=? ORDER BY id"
_PREVIOUS = f"{_COLUMNS} WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"
_ONE_ROW = f"{_COLUMNS} WHERE id=?"
_NTH_ROW = "SELECT 1 FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT 1 OFFSET ?"
_KEY_BOUNDS = "SELECT MIN(+key), MAX(+key) FROM revisions WHERE id>=? AND id<?"
# A value of this size is about to spill into overflow pages, which ``length`` does not read.
LARGE_VALUE_BYTES = 4000
_ALL_WITHOUT_LARGE_VALUES = (
    "SELECT id, key, create_revision, version, lease, CASE WHEN length(value)<? THEN value END"
    " FROM revisions WHERE id>=? AND id<? ORDER BY id"
)
_FIRST_KEY = b"\x00"

_new = tuple.__new__  # creates a named tuple in half the time of its constructor
PUT_EVENT, DELETE_EVENT = int(kv_pb2.Event.PUT), int(kv_pb2.Event.DELETE)
HEADER_TAG = b"\x0a"  # tag of field 1 of a WatchResponse
_EVENT_TAG = b"\x5a"  # tag of field 11 of a WatchResponse
_DELETE_TYPE_FIELD = b"\x08\x01"  # field 1 of an Event, the type, which is omitted for a put
_KV_TAG = b"\x12"  # tag of field 2 of an Event
_PREV_KV_TAG = b"\x1a"  # tag of field 3 of an Event


class StoredEvent(NamedTuple):
    """One change of a key as read from the history, with its KeyValue already serialized."""

    key: bytes
    revision: int
    create_revision: int
    type: int
    encoded_kv: bytes


class WatchFilter(NamedTuple):
    """The options that select a watcher's events and their content.

    They are the key range, the event types to leave out, and whether events include the key's
    previous value.
    """

    key: bytes
    range_end: bytes
    excluded_types: frozenset[int] = frozenset()
    with_prev_kv: bool = False


class HistoryReader:
    """Queries the key history that has not been compacted. It is stateless and thread-safe."""

    def oldest_complete_revision(self, session: SqlConnection, first: int) -> int:
        """Return the oldest revision from which on compaction has deleted no history rows.

        ``first`` is the revision at which the caller wants to start reading. Raises Compacted if
        ``first`` is older than the result.

        The result stays valid until the read transaction of ``session`` ends, because compaction
        updates this revision in the same transaction that deletes the rows.
        """
        started = store.get_meta(session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED)
        if first < started:
            raise Compacted
        return started

    def read_events(
        self, session: SqlConnection, key: bytes, range_end: bytes, first: int, last: int
    ) -> Iterable[StoredEvent]:
        """Lazily return the events of a key range from revision ``first`` to ``last``, in order.

        Both ends are inclusive. ``last`` must have been committed on this member before the
        session's transaction began, and the caller must have checked ``oldest_complete_revision``.
        ``range_end`` is as in a range request. The KeyValue of a delete event has only the key and
        the revision.
        """
        start, end = first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT
        return map(_stored_event, _select_rows(session, key, range_end, start, end))

    def has_many_rows(self, session: SqlConnection, first: int, last: int) -> bool:
        """Return whether the revisions ``first`` to ``last`` have too many changes for a read on the event loop."""
        bindings = (first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT, MAX_INLINE_ROWS)
        return store.fetch_first_row(session, _NTH_ROW, bindings) is not None

    def changed_key_bounds(self, session: SqlConnection, revision: int) -> tuple[bytes, bytes]:
        """Return the lowest and the highest key that a revision has changed. Raises Compacted."""
        self.oldest_complete_revision(session, revision)
        bindings = (revision << MAIN_REVISION_SHIFT, (revision + 1) << MAIN_REVISION_SHIFT)
        ((lowest, highest),) = session.execute(_KEY_BOUNDS, bindings)
        return lowest, highest

    def read_events_of_span(
        self, watch_filter: WatchFilter, max_bytes: int, span: RowSpan, session: SqlConnection
    ) -> EncodedHistoryRows:
        """Serialize the first events among the history rows ``span`` as WatchResponse fields.

        The result is smaller than ``max_bytes``, unless it is a single event.
        """
        fields: list[bytes] = []
        events = size_bytes = 0
        (next_id, end_id), (key, range_end, excluded_types, with_prev_kv) = span, watch_filter
        while range_end and not (excluded_types or with_prev_kv) and next_id < end_id:
            bulk = self.read_encoded_events(session, watch_filter, next_id, end_id, MAX_BULK_EVENTS)
            if bulk is None or size_bytes + len(bulk.data) >= max_bytes:
                break
            fields.append(bulk.data)
            events, size_bytes, next_id = events + bulk.row_count, size_bytes + len(bulk.data), bulk.next_id
        if fields:
            return EncodedHistoryRows(events, b"".join(fields), next_id)
        for row in _select_rows(session, key, range_end, next_id, end_id):
            if (DELETE_EVENT if row[0] & TOMBSTONE_BIT else PUT_EVENT) not in excluded_types:
                field = self._encode_row(session, row, with_prev_kv=with_prev_kv)
                size_bytes += len(field)
                if fields and size_bytes >= max_bytes:
                    return EncodedHistoryRows(len(fields), b"".join(fields), row[0])
                fields.append(field)
        return EncodedHistoryRows(len(fields), b"".join(fields), end_id)

    def _encode_row(self, session: SqlConnection, row: tuple[Any, ...], *, with_prev_kv: bool) -> bytes:
        key, revision, created, kind, encoded = _stored_event(row)
        previous = self.previous_key_value(session, key, revision) if with_prev_kv and created != revision else None
        return encode_event(kind, encoded, previous)

    def read_watched_events(
        self, session: SqlConnection, is_watched: Callable[[bytes], object], first: int, last: int
    ) -> Iterator[StoredEvent]:
        """Yield the events of all keys from revision ``first`` to ``last``; see ``read_events``.

        If a key fails the test ``is_watched``, its event has an empty ``encoded_kv``, and its value
        is not read if it is large.
        """
        bindings = (LARGE_VALUE_BYTES, first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT)
        for row in session.execute(_ALL_WITHOUT_LARGE_VALUES, bindings):
            row_id, key, _, _, _, value = row
            if not is_watched(key):
                yield _new(StoredEvent, (key, row_id >> MAIN_REVISION_SHIFT, 0, PUT_EVENT, b""))
            elif value is not None or row_id & TOMBSTONE_BIT:
                yield _stored_event(row)
            else:
                (whole_row,) = session.execute(_ONE_ROW, (row_id,))
                yield _stored_event(whole_row)

    def read_encoded_events(
        self, session: SqlConnection, watch_filter: WatchFilter, first_id: int, end_id: int, limit: int
    ) -> EncodedHistoryRows | None:
        """Have SQLite serialize up to ``limit`` watch events of a key range, and return them.

        The events are the history rows from ``first_id`` up to, but not including, ``end_id``.
        Returns None if a row is too large or unusual for SQLite to serialize; the caller then uses
        ``read_events``.
        """
        return bulk_encoding.encode_watch_events(
            session, (watch_filter.key, watch_filter.range_end), first_id, end_id, limit=limit
        )

    def previous_key_value(self, session: SqlConnection, key: bytes, revision: int) -> bytes | None:
        """Return the serialized KeyValue of ``key`` just before ``revision``, or None if the key was absent.

        The result is also None if compaction has deleted that version (etcd behaviour).
        """
        row = store.fetch_first_row(session, _PREVIOUS, (key, revision << MAIN_REVISION_SHIFT))
        if row is None or row[0] & TOMBSTONE_BIT:
            return None
        return _stored_event(row).encoded_kv


def _select_rows(
    session: SqlConnection, key: bytes, range_end: bytes, first_id: int, end_id: int
) -> Iterable[tuple[Any, ...]]:
    """Lazily return the history rows of a key range from ``first_id`` up to, but not including, ``end_id``."""
    if not range_end:
        return session.execute(_ONE_KEY, (key, first_id, end_id))
    if range_end != OPEN_RANGE_END:
        return session.execute(_BETWEEN, (first_id, end_id, key, range_end))
    if key <= _FIRST_KEY:
        return session.execute(_ALL, (first_id, end_id))
    return session.execute(_FROM, (first_id, end_id, key))


def _stored_event(row: tuple[Any, ...]) -> StoredEvent:
    row_id, key, create_revision, version, lease, value = row
    main = row_id >> MAIN_REVISION_SHIFT
    if row_id & TOMBSTONE_BIT:
        deleted = kv_pb2.KeyValue(key=key, mod_revision=main).SerializeToString()
        return StoredEvent(key, main, 0, DELETE_EVENT, deleted)
    encoded = encode_key_value(key, create_revision, main, version, lease, value)
    return _new(StoredEvent, (key, main, create_revision, PUT_EVENT, encoded))


def encode_message_field(tag: bytes, data: bytes) -> bytes:
    """Wrap a serialized message as a protobuf field: the tag, the length as a varint, the bytes.

    This is done by hand because protobuf copies a message to nest it, which costs several times as
    much.
    """
    return tag + encode_varint(len(data)) + data


@cache
def _put_event_prefixes() -> tuple[bytes, ...]:
    """Build a lookup table of the protobuf bytes that precede the KeyValue in a put event.

    The table is indexed by the size of the serialized KeyValue.
    """
    return tuple(
        field_header(_EVENT_TAG, 1 + len(length) + size_bytes) + _KV_TAG + length
        for size_bytes, length in enumerate(VARINT_TABLE)
    )


def encode_event(kind: int, encoded: bytes, previous: bytes | None = None) -> bytes:
    """Serialize one watch event as an ``events`` field of a WatchResponse.

    ``encoded`` is the event's serialized KeyValue, and ``previous`` is the key's previous
    one, if any. Their bytes are copied only once.
    """
    size_bytes = len(encoded)
    if kind == PUT_EVENT and not previous and size_bytes < VARINT_TABLE_SIZE:  # the common case
        return _put_event_prefixes()[size_bytes] + encoded
    head = _KV_TAG + encode_varint(size_bytes)
    if kind == DELETE_EVENT:
        head = _DELETE_TYPE_FIELD + head
    middle, previous = (_PREV_KV_TAG + encode_varint(len(previous)), previous) if previous else (b"", b"")
    length = encode_varint(len(head) + size_bytes + len(middle) + len(previous))
    return b"".join((_EVENT_TAG, length, head, encoded, middle, previous))


class EncodedEvent(NamedTuple):
    """One event, serialized once as a WatchResponse field and shared by all watchers."""

    revision: int
    key: bytes
    type: int
    without_prev_kv: bytes
    with_prev_kv: bytes | None  # None unless previous values were requested


class EventChunk(NamedTuple):
    """A batch of watch events: the events of one or more consecutive revisions.

    A revision is never split between batches. The next batch starts at ``next_revision``.
    With ``is_next_large``, that revision is too large for a batch, and needs a ``LargeRevision``.
    """

    events: list[EncodedEvent]
    next_revision: int
    is_next_large: bool = False


def read_event_chunk(
    session: SqlConnection,
    history: HistoryReader,
    watch_filter: WatchFilter,
    span: tuple[int, int],
    max_bytes: int,
    prev_kv_floor: int,
    *,
    is_watched: Callable[[bytes], object] | None = None,
) -> EventChunk:
    """Read about ``max_bytes`` of watch events from the key history.

    ``span`` is the first and the last revision to read. A revision is never split, so the result
    can exceed ``max_bytes`` by one revision, but it ends before a large one. Events at or below the
    revision ``prev_kv_floor`` do not include the key's previous value. Raises Compacted if the first
    revision has been compacted.

    If given, the test ``is_watched`` selects the keys instead of the filter's range. The other keys
    count toward ``max_bytes`` without their values.
    """
    first, last = span[0], min(span[1], span[0] + REVISIONS_PER_SCAN - 1)
    prev_kv_floor = max(prev_kv_floor, history.oldest_complete_revision(session, first))
    changes: list[EncodedEvent] = []
    revisions = size = current = rows = earlier_events = earlier_size = 0
    # No variable may refer to the iterator: a traceback would keep its read transaction open.
    for key, revision, created, kind, encoded in (
        history.read_events(session, watch_filter.key, watch_filter.range_end, first, last)
        if is_watched is None
        else history.read_watched_events(session, is_watched, first, last)
    ):
        if revision != current:
            if revisions >= REVISIONS_PER_CHUNK or size >= max_bytes:
                return EventChunk(changes, revision)
            revisions += 1
            current, rows, earlier_events, earlier_size = revision, 0, len(changes), size
        elif (rows := rows + 1) >= MAX_REVISION_EVENTS or size - earlier_size > MAX_REVISION_BYTES:
            return EventChunk(changes[:earlier_events], revision, is_next_large=True)
        if kind in watch_filter.excluded_types:
            continue
        if not encoded:
            size += len(key) + ROW_OVERHEAD_BYTES
            continue
        plain = encode_event(kind, encoded)
        full = plain if watch_filter.with_prev_kv else None
        if watch_filter.with_prev_kv and created != revision > prev_kv_floor:
            previous = history.previous_key_value(session, key, revision)
            if previous is not None:
                full = encode_event(kind, encoded, previous)
        changes.append(_new(EncodedEvent, (revision, key, kind, plain, full)))
        size += len(full or plain)
    return EventChunk(changes, last + 1)


# --- bulk reads for watchers that are catching up -------------------------------------------------
class BulkEventChunk(NamedTuple):
    """The watch events of consecutive whole revisions, serialized as WatchResponse fields.

    ``next_revision`` and ``is_next_large`` are as in ``EventChunk``.
    """

    event_count: int
    data: bytes
    next_revision: int
    is_next_large: bool = False


def read_bulk_event_chunk(
    session: SqlConnection, history: HistoryReader, watch_filter: WatchFilter, span: tuple[int, int], max_bytes: int
) -> BulkEventChunk:
    """Read about ``max_bytes`` of watch events from the revisions ``span``, as one byte string.

    This is the fast path for a watcher of a key range that uses no filters, previous values or
    fragments. Where possible SQLite serializes the events, which takes half the time and releases
    the GIL. A revision is never split.
    """
    first, last = span[0], min(span[1], span[0] + REVISIONS_PER_SCAN - 1)
    history.oldest_complete_revision(session, first)
    next_id, end_id = first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT
    parts: list[bytes] = []
    events, size, revisions = 0, 0, 0
    limit = min(FIRST_BULK_EVENTS, max_bytes // ASSUMED_EVENT_BYTES + 1)
    while next_id < end_id:
        encoded = history.read_encoded_events(session, watch_filter, next_id, end_id, limit)
        if encoded is None or size > max_bytes + MAX_REVISION_BYTES:
            chunk = read_event_chunk(session, history, watch_filter, span, max_bytes, first)
            plain = [change.without_prev_kv for change in chunk.events]
            return BulkEventChunk(len(plain), b"".join(plain), chunk.next_revision, chunk.is_next_large)
        parts.append(encoded.data)
        events += encoded.row_count
        size += len(encoded.data)
        # The revision of the last event read.
        reached = (encoded.next_id - 1) >> MAIN_REVISION_SHIFT
        revisions += min(encoded.row_count, reached - (next_id >> MAIN_REVISION_SHIFT) + 1)
        next_id = encoded.next_id
        if size >= max_bytes or revisions >= REVISIONS_PER_CHUNK:
            # Finish this revision, which must not be split.
            end_id = min(end_id, (reached + 1) << MAIN_REVISION_SHIFT)
            limit = MAX_BULK_EVENTS
        elif events:
            fitting = (max_bytes - size) * events // size + 1
            limit = min(MAX_BULK_EVENTS, fitting, REVISIONS_PER_CHUNK - revisions)
    return BulkEventChunk(events, b"".join(parts), end_id >> MAIN_REVISION_SHIFT)
