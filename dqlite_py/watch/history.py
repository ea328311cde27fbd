"""Reads watch events from the key history, in revision order, and encodes them as protobuf."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, NamedTuple

from dqlite_py.errors import (
    Compacted,
    NoLeader,
    ReadInterrupted,
    ReadOvertaken,
    TooManyRequests,
)
from dqlite_py.kv import plain_rows, store
from dqlite_py.kv.encoded import SHORT, SHORT_LIMIT, headed, pair
from dqlite_py.kv.plain_rows import Changes
from dqlite_py.kv.store import FROM_KEY, MAIN_SHIFT, TOMBSTONE
from dqlite_py.pb import kv_pb2
from dqlite_py.replica.contract import Session

REVISIONS_PER_CHUNK = 1000  # etcd behaviour: distinct revisions in one catch-up response
CHUNK_BYTES = 1024 * 1024  # a chunk ends with the revision that exceeds this size
REVISIONS_PER_SCAN = 10_000  # limit for one read, however few revisions match the watch
FIRST_TOGETHER = 64  # events in the first bulk query, before their size is known
MOST_TOGETHER = 256
USUAL_BYTES = 1024  # size estimate for the first bulk query

# Errors after which a retry may succeed: the database is being rolled back, is being replaced by a
# snapshot that the state machine has not seen yet, or is overloaded.
TRANSIENT = (Compacted, NoLeader, ReadInterrupted, ReadOvertaken, TooManyRequests)
RETRY_S = 0.01

_COLUMNS = "SELECT id, key, create_revision, version, lease, value FROM revisions"
_ALL = f"{_COLUMNS} WHERE id>=? AND id<? ORDER BY id"
_ONE_KEY = f"{_COLUMNS} WHERE key=? AND id>=? AND id<? ORDER BY id"
# The unary plus keeps SQLite from choosing the index on keys, which would sort every match.
_BETWEEN = f"{_COLUMNS} WHERE id>=? AND id<? AND +key>=? AND +key<? ORDER BY id"
_FROM = f"{_COLUMNS} WHERE id>=? AND id<? AND +key>=? ORDER BY id"
_PREVIOUS = f"{_COLUMNS} WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"
_FIRST_KEY = b"\x00"

_new = tuple.__new__  # creates a named tuple in half the time of its constructor
PUT, DELETE = int(kv_pb2.Event.PUT), int(kv_pb2.Event.DELETE)
HEADER = b"\x0a"  # tag of field 1 of a WatchResponse
_EVENT = b"\x5a"  # tag of field 11 of a WatchResponse
_DELETION = b"\x08\x01"  # field 1 of an Event, the type, which is omitted for a put
_KV = b"\x12"  # tag of field 2 of an Event
_PREV_KV = b"\x1a"  # tag of field 3 of an Event


class Stored(NamedTuple):
    """One change of a key as read from the history, with its KeyValue already serialized."""

    key: bytes
    revision: int
    create_revision: int
    type: int
    pair: bytes


class Interest(NamedTuple):
    """The events that a watcher wants: a key range, excluded event types, and previous values."""

    key: bytes
    range_end: bytes
    left_out: frozenset[int] = frozenset()
    previous: bool = False


class History:
    """Queries the key history that has not been compacted. It is stateless and thread-safe."""

    def floor(self, session: Session, first: int) -> int:
        """Return the revision below which compaction may have deleted rows in this session's
        snapshot.

        Raises Compacted if ``first``, the revision at which the caller wants to start, is below it.
        Compaction advances this value in the same transaction that deletes rows, so the result
        holds for the rest of the read transaction.
        """
        started = store.get_meta(session, store.COMPACT_STARTED, store.NEVER_COMPACTED)
        if first < started:
            raise Compacted
        return started

    def changes(
        self, session: Session, key: bytes, range_end: bytes, first: int, last: int
    ) -> Iterable[Stored]:
        """Return the events of a key range from revision ``first`` to ``last``, lazily and in
        order.

        Both ends are inclusive. ``last`` must have been committed on this member before the
        session's transaction began, and the caller must have checked ``oldest_complete_revision``.
        ``range_end`` is as in a range request. The KeyValue of a delete event has only the key and
        the revision.
        """
        start, end = first << MAIN_SHIFT, (last + 1) << MAIN_SHIFT
        if not range_end:
            return map(_stored, session.execute(_ONE_KEY, (key, start, end)))
        if range_end != FROM_KEY:
            return map(_stored, session.execute(_BETWEEN, (start, end, key, range_end)))
        if key <= _FIRST_KEY:
            return map(_stored, session.execute(_ALL, (start, end)))
        return map(_stored, session.execute(_FROM, (start, end, key)))

    def encoded(
        self, session: Session, interest: Interest, first_id: int, end_id: int, limit: int
    ) -> Changes | None:
        """Return a key range's next events between two row ids, encoded in bulk by SQLite.

        Returns None if a row is too large or unusual for that; the caller then uses
        ``read_events``.
        """
        return plain_rows.events(
            session, (interest.key, interest.range_end), first_id, end_id, limit=limit
        )

    def previous(self, session: Session, key: bytes, revision: int) -> kv_pb2.KeyValue | None:
        """Return the KeyValue of ``key`` just before ``revision``, or None if the key was absent.

        The result is also None if compaction has deleted that version (etcd behaviour).
        """
        row = store.first(session, _PREVIOUS, (key, revision << MAIN_SHIFT))
        if row is None or row[0] & TOMBSTONE:
            return None
        return kv_pb2.KeyValue.FromString(_stored(row).pair)


def _stored(row: tuple[Any, ...]) -> Stored:
    row_id, key, create_revision, version, lease, value = row
    main = row_id >> MAIN_SHIFT
    if row_id & TOMBSTONE:
        deleted = kv_pb2.KeyValue(key=key, mod_revision=main).SerializeToString()
        return Stored(key, main, 0, DELETE, deleted)
    encoded = pair(key, create_revision, main, version, lease, value)
    return _new(Stored, (key, main, create_revision, PUT, encoded))


def field(tag: bytes, data: bytes) -> bytes:
    """Wrap a serialized message as a protobuf field: the tag, the length as a varint, the bytes.

    This is done by hand because protobuf copies a message to nest it, which costs several times as
    much.
    """
    return headed(tag, len(data)) + data


@cache
def _put_heads() -> tuple[bytes, ...]:
    """Build a table of the bytes that precede the KeyValue in a put event, indexed by its size."""
    return tuple(
        headed(_EVENT, 1 + len(length) + size_bytes) + _KV + length
        for size_bytes, length in enumerate(SHORT)
    )


def _event(kind: int, encoded: bytes, previous: bytes = b"") -> bytes:
    """Wrap a serialized KeyValue as an ``events`` field of a WatchResponse, with a single copy."""
    size_bytes = len(encoded)
    if kind == PUT and not previous and size_bytes < SHORT_LIMIT:  # the common case
        return _put_heads()[size_bytes] + encoded
    head = headed(_KV, size_bytes)
    if kind == DELETE:
        head = _DELETION + head
    return b"".join(
        (headed(_EVENT, len(head) + size_bytes + len(previous)), head, encoded, previous)
    )


class Change(NamedTuple):
    """One event, serialized once as a WatchResponse field and shared by all watchers."""

    revision: int
    key: bytes
    type: int
    plain: bytes
    full: bytes | None  # None unless previous values were requested


class Chunk(NamedTuple):
    """The events of consecutive complete revisions. The next read starts at ``next_revision``."""

    changes: list[Change]
    next_revision: int


def read_chunk(
    session: Session,
    history: History,
    interest: Interest,
    span: tuple[int, int],
    most_bytes: int,
    told_from: int,
) -> Chunk:
    """Read the events of the inclusive revision range ``span``, until the chunk is full.

    A revision is never split, so the chunk can exceed ``max_bytes`` by one revision. Events at or
    below ``prev_kv_floor`` get no previous value. Raises Compacted if the start of the range has
    been compacted.
    """
    first, last = span[0], min(span[1], span[0] + REVISIONS_PER_SCAN - 1)
    told_from = max(told_from, history.floor(session, first))
    changes: list[Change] = []
    revisions, size, current = 0, 0, 0
    for stored in history.changes(session, interest.key, interest.range_end, first, last):
        key, revision, created, kind, encoded = stored
        if revision != current:
            if revisions >= REVISIONS_PER_CHUNK or size >= most_bytes:
                return Chunk(changes, revision)
            revisions += 1
            current = revision
        if kind in interest.left_out:
            continue
        plain = _event(kind, encoded)
        full = plain if interest.previous else None
        if interest.previous and created != revision > told_from:
            found = history.previous(session, key, revision)
            if found is not None:
                full = _event(kind, encoded, field(_PREV_KV, found.SerializeToString()))
        changes.append(_new(Change, (revision, key, kind, plain, full)))
        size += len(full or plain)
    return Chunk(changes, last + 1)


# --- bulk reads for watchers that are catching up -------------------------------------------------
class Told(NamedTuple):
    """Like ``EventChunk``, but with all events in one byte string of WatchResponse fields."""

    events: int
    fields: bytes
    next_revision: int


def read_told(
    session: Session, history: History, interest: Interest, span: tuple[int, int], most_bytes: int
) -> Told:
    """Read a chunk like ``read_event_chunk``, for a range watcher without filters or options.

    Where possible SQLite encodes the events, which takes half the time and releases the GIL.
    """
    first, last = span[0], min(span[1], span[0] + REVISIONS_PER_SCAN - 1)
    history.floor(session, first)
    next_id, end_id = first << MAIN_SHIFT, (last + 1) << MAIN_SHIFT
    parts: list[bytes] = []
    events, size, revisions = 0, 0, 0
    limit = min(FIRST_TOGETHER, most_bytes // USUAL_BYTES + 1)
    while next_id < end_id:
        found = history.encoded(session, interest, next_id, end_id, limit)
        if found is None:
            chunk = read_chunk(session, history, interest, span, most_bytes, first)
            plain = [change.plain for change in chunk.changes]
            return Told(len(plain), b"".join(plain), chunk.next_revision)
        parts.append(found.data)
        events += found.rows
        size += len(found.data)
        reached = (found.next_id - 1) >> MAIN_SHIFT  # the revision of the last event read
        revisions += min(found.rows, reached - (next_id >> MAIN_SHIFT) + 1)
        next_id = found.next_id
        if size >= most_bytes or revisions >= REVISIONS_PER_CHUNK:
            # Finish this revision, which must not be split.
            end_id = min(end_id, (reached + 1) << MAIN_SHIFT)
            limit = MOST_TOGETHER
        elif events:
            fitting = (most_bytes - size) * events // size + 1
            limit = min(MOST_TOGETHER, fitting, REVISIONS_PER_CHUNK - revisions)
    return Told(events, b"".join(parts), end_id >> MAIN_SHIFT)
