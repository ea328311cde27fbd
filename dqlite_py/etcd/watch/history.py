"""Reads watch events from the key history, in revision order, and encodes them as protobuf."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from dqlite_py.errors import Compacted
from dqlite_py.etcd.kv import bulk_encoding, store
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.range_encoding import ROW_OVERHEAD_BYTES
from dqlite_py.etcd.kv.revision_scan import RETRIABLE_READ_ERRORS, RowSpan
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, OPEN_RANGE_END, TOMBSTONE_BIT, UNBOUNDED_ID
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import SqlConnection

REVISIONS_PER_CHUNK = 1000  # etcd behaviour: distinct revisions in one catch-up response
CHUNK_BYTES = 1024 * 1024  # a chunk ends with the revision that exceeds this size
REVISIONS_PER_SCAN = 10_000  # limit for one read, however few revisions match the watch

# A revision with more events or bytes is never read at once; see ``large_revision``.
MAX_REVISION_EVENTS = 4096
MAX_REVISION_BYTES = 4 * 1024 * 1024
MAX_INLINE_ROWS = 4 * MAX_REVISION_EVENTS  # that a catch-up read on the event loop may examine

NO_PREV_KV = UNBOUNDED_ID  # as a ``prev_kv_floor``, it is above every revision

# Compacted is transient while a snapshot is installed that the state machine has not seen yet.
TRANSIENT_READ_ERRORS = (Compacted, *RETRIABLE_READ_ERRORS)

_REVISION = f"(new.id>>{MAIN_REVISION_SHIFT})"
_COLUMNS = "SELECT new.id, new.key, new.create_revision, new.version, new.lease, new.value"
# Selects changes together with the versions that they replace. ?1 is the ``prev_kv_floor``.
_WITH_PREV_KV = f"""{_COLUMNS}, old.id, old.create_revision, old.version, old.lease, old.value
    FROM {{}} LEFT JOIN revisions AS old ON old.id=CASE
        WHEN {_REVISION}>?1 AND {_REVISION}!=new.create_revision
        THEN (SELECT id FROM revisions WHERE key=new.key AND id<{_REVISION}<<{MAIN_REVISION_SHIFT}
            ORDER BY id DESC LIMIT 1)
        END AND NOT old.id&{TOMBSTONE_BIT} {{}}"""  # noqa: S608 (built from constants)


def _event_statements(source: str, condition: str = "") -> tuple[str, str]:
    """Return the statements that select some changes, without and with their previous values."""
    return f"{_COLUMNS}, NULL FROM {source} {condition}", _WITH_PREV_KV.format(source, condition)


_EVENTS_BY_ID = _event_statements("json_each(?2) AS wanted CROSS JOIN revisions AS new ON new.id=wanted.value")
# ?4 has a bit for each wanted type of event.
_OF_SPAN = f"WHERE new.id>=?2 AND new.id<?3 AND ?4>>(new.id&{TOMBSTONE_BIT})&1"
# The unary plus keeps SQLite from choosing the index on keys, which would sort every match.
_EVENTS_OF_KEY, _EVENTS_OF_RANGE, _EVENTS_OF_OPEN_RANGE = (
    _event_statements("revisions AS new", f"{_OF_SPAN} AND {keys} ORDER BY new.id")
    for keys in ("new.key=?5", "+new.key>=?5 AND +new.key<?6", "+new.key>=?5")
)
_CHANGED_KEYS = "SELECT id, key FROM revisions WHERE id>=? AND id<? ORDER BY id"
# Seeks the last row of each revision, whose sub revision is the number of rows before it.
_ROW_COUNT = f"""WITH RECURSIVE last(id) AS (SELECT MAX(id) FROM revisions WHERE id<?2 UNION ALL
    SELECT (SELECT MAX(id) FROM revisions WHERE id<last.id>>{MAIN_REVISION_SHIFT}<<{MAIN_REVISION_SHIFT})
    FROM last WHERE id>=?1)
    SELECT TOTAL((id>>{store.SUB_REVISION_SHIFT})%{store.SUB_REVISION_LIMIT}+1) FROM last WHERE id>=?1"""  # noqa: S608
_KEY_BOUNDS = "SELECT MIN(+key), MAX(+key) FROM revisions WHERE id>=? AND id<?"

# A change of one key: its row id, its key, and its event, serialized as a field of a WatchResponse. The
# TOMBSTONE_BIT of the row id equals the type of the event.
EncodedEvent = tuple[int, bytes, bytes]
assert kv_pb2.Event.DELETE == TOMBSTONE_BIT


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
    """Queries the key history that has not been compacted. It is stateless and thread-safe.

    The rows that a method is asked for must have been committed on this member before the session's
    transaction began, and the caller must know that compaction has deleted none of them.
    """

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
        self, session: SqlConnection, watch_filter: WatchFilter, span: RowSpan, prev_kv_floor: int
    ) -> Iterable[EncodedEvent]:
        """Lazily return the events among the history rows ``span`` that pass the filter, in order.

        If the filter asks for it, an event above the revision ``prev_kv_floor`` includes the version
        that its key had before that revision, unless compaction has deleted it.
        """
        key, range_end, excluded_types, with_prev_kv = watch_filter
        types = sum(1 << one for one in (kv_pb2.Event.PUT, kv_pb2.Event.DELETE) if one not in excluded_types)
        bindings = (prev_kv_floor if with_prev_kv else NO_PREV_KV, *span, types, key)
        if range_end and range_end != OPEN_RANGE_END:
            return _encode_events(session, _EVENTS_OF_RANGE, (*bindings, range_end))
        return _encode_events(session, _EVENTS_OF_OPEN_RANGE if range_end else _EVENTS_OF_KEY, bindings)

    def read_events_in_bulk(
        self, session: SqlConnection, watch_filter: WatchFilter, span: RowSpan, limit: int
    ) -> EncodedHistoryRows | None:
        """Have SQLite serialize the first ``limit`` events of the filter's key range; return None if it cannot."""
        interval = watch_filter.key, watch_filter.range_end
        return bulk_encoding.encode_watch_events(session, interval, *span, limit=limit)

    def read_events_by_id(
        self, session: SqlConnection, row_ids: list[int], prev_kv_floor: int
    ) -> Iterable[EncodedEvent]:
        """Lazily return the events of the given history rows, in that order; see ``read_events``."""
        return _encode_events(session, _EVENTS_BY_ID, (prev_kv_floor, str(row_ids)))

    def read_changed_keys(self, session: SqlConnection, first: int, last: int) -> Iterable[tuple[int, bytes]]:
        """Lazily return the row id and the key of each change from revision ``first`` to ``last``, in order."""
        return session.execute(_CHANGED_KEYS, (first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT))

    def has_many_rows(self, session: SqlConnection, first: int, last: int) -> bool:
        """Return whether the revisions ``first`` to ``last`` have too many changes for a read on the event loop."""
        ((rows,),) = session.execute(_ROW_COUNT, (first << MAIN_REVISION_SHIFT, (last + 1) << MAIN_REVISION_SHIFT))
        return bool(rows > MAX_INLINE_ROWS)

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
        size_bytes = 0
        for row_id, _, field in self.read_events(session, watch_filter, span, 0):
            size_bytes += len(field)
            if fields and size_bytes >= max_bytes:
                return EncodedHistoryRows(len(fields), b"".join(fields), row_id)
            fields.append(field)
        return EncodedHistoryRows(len(fields), b"".join(fields), span.end_id)


def _encode_events(
    session: SqlConnection, statements: tuple[str, str], bindings: Sequence[object]
) -> Iterator[EncodedEvent]:
    """Run one of the ``_event_statements``, and yield an event for each row. The first binding is the floor.

    All rows pass through one message, because creating a message costs more than filling it. The
    message keeps the memory of every value until the iterator is dropped, so the caller must limit
    the total size of the events that it takes.
    """
    response = rpc.WatchResponse()
    event = response.events.add()
    new, old, serialize, event_type = event.kv, None, response.SerializeToString, 0
    for row in session.execute(statements[bindings[0] != NO_PREV_KV], bindings):
        row_id, key, new.create_revision, new.version, new.lease, value, old_id = row[:7]
        new.key, new.mod_revision, new.value = key, row_id >> MAIN_REVISION_SHIFT, value or b""
        if event_type != row_id & TOMBSTONE_BIT:
            event.type = event_type = row_id & TOMBSTONE_BIT
        if old_id is not None:
            old = event.prev_kv
            old.key, old.mod_revision = key, old_id >> MAIN_REVISION_SHIFT
            old.create_revision, old.version, old.lease, old.value = row[7:]
        elif old is not None:
            event.ClearField("prev_kv")
            old = None
        yield row_id, key, serialize()


def remove_prev_kv(field: bytes) -> bytes:
    """Return a serialized event without its previous value."""
    response = rpc.WatchResponse.FromString(field)
    response.events[0].ClearField("prev_kv")
    return response.SerializeToString()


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
) -> EventChunk:
    """Read about ``max_bytes`` of a watcher's events, in a read transaction.

    ``span`` is the first and the last revision to read. A revision is never split, so the result
    can exceed ``max_bytes`` by one revision, but it ends before a large one. Events at or below the
    revision ``prev_kv_floor`` do not include the key's previous value. Raises Compacted if the first
    revision has been compacted.
    """
    first, end = span[0], min(span[1] + 1, span[0] + REVISIONS_PER_SCAN)
    floor = max(prev_kv_floor, history.oldest_complete_revision(session, first))
    rows = RowSpan(first << MAIN_REVISION_SHIFT, end << MAIN_REVISION_SHIFT)
    return _take_chunk(history.read_events(session, watch_filter, rows, floor), end, max_bytes)


def read_watched_chunk(
    history: HistoryReader,
    is_watched: Callable[[bytes], object],
    first: int,
    last: int,
    prev_kv_floor: int,
    session: SqlConnection,
) -> EventChunk:
    """Read one chunk of the events from revision ``first`` to ``last`` whose keys pass the test ``is_watched``.

    One statement reads the keys, and a second one the watched events, if there are any. The other keys
    count toward the limits of a chunk without their values. See ``HistoryReader`` for the preconditions.
    """
    row_ids: list[int] = []
    end, size_bytes = last + 1, 0
    for count, (row_id, key) in enumerate(history.read_changed_keys(session, first, last)):
        if count >= MAX_REVISION_EVENTS or size_bytes > CHUNK_BYTES:
            revision = row_id >> MAIN_REVISION_SHIFT
            if revision > first:
                end = revision
                row_ids = [one for one in row_ids if one >> MAIN_REVISION_SHIFT < end]
                break
            if count >= MAX_REVISION_EVENTS or size_bytes > MAX_REVISION_BYTES:
                return EventChunk([], first, is_next_large=True)
        size_bytes += len(key) + ROW_OVERHEAD_BYTES
        if is_watched(key):
            row_ids.append(row_id)
    if not row_ids:
        return EventChunk([], end)
    return _take_chunk(history.read_events_by_id(session, row_ids, prev_kv_floor), end, CHUNK_BYTES)


def _take_chunk(events: Iterable[EncodedEvent], end: int, max_bytes: int) -> EventChunk:
    """Return the first whole revisions of ``events``, which are all events before the revision ``end``."""
    taken: list[EncodedEvent] = []
    revisions = size_bytes = current = earlier_events = earlier_bytes = 0
    try:
        for event in events:
            revision = event[0] >> MAIN_REVISION_SHIFT
            if revision != current:
                if revisions >= REVISIONS_PER_CHUNK or size_bytes >= max_bytes:
                    return EventChunk(taken, revision)
                revisions += 1
                current, earlier_events, earlier_bytes = revision, len(taken), size_bytes
            elif len(taken) - earlier_events >= MAX_REVISION_EVENTS or size_bytes - earlier_bytes > MAX_REVISION_BYTES:
                return EventChunk(taken[:earlier_events], revision, is_next_large=True)
            taken.append(event)
            size_bytes += len(event[2])
    finally:
        del events  # otherwise a traceback would keep its read transaction open
    return EventChunk(taken, end)
