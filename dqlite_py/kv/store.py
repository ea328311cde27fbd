"""The tables of the etcd database: how keys are stored, found at a revision, and changed.

Every change of a key is one row of ``revisions``, with id ``main << 22 | sub << 1 | tombstone``: so
the primary key alone gives etcd's order of changes, a bound on the id selects the state at a
revision, and the index on the key (whose last column is implicitly the id) tells live keys from
deleted ones without reading a row.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from dqlite_py import errors
from dqlite_py.kv import leases
from dqlite_py.kv.commands import DELETE
from dqlite_py.pb import kv_pb2, rpc_pb2
from dqlite_py.replica.contract import Session

MAIN_SHIFT = 22
SUB_SHIFT = 1
TOMBSTONE = 1
SUB_LIMIT = 1 << (MAIN_SHIFT - SUB_SHIFT)
EVERYTHING = 1 << 62  # above the id of every row: no bound
FIRST_REVISION = 1  # etcd behaviour: an empty store is at revision 1, the first put makes 2
NEVER_COMPACTED = -1  # etcd behaviour: compaction at 0 succeeds once on a fresh store
FROM_KEY = b"\x00"  # etcd behaviour: as range_end it means "to the end of the key space"

# Names of rows in ``meta``.
REVISION_FLOOR = "revision_floor"  # the revision when last compacted; current is never below it
COMPACT_REVISION = "compact_revision"  # history below it may be deleted
COMPACT_STARTED = "compact_started"  # rows below it may be missing
COMPACT_CURSOR = "compact_cursor"  # row ids below it need no further look
COMPACT_FINISHED = "compact_finished"  # nothing is left to delete below it
COMPACTED_SINCE = "compacted_since/"  # and a compact revision: the one before it
COMPACTED_HASH = "compacted_hash/"  # and a compact revision: what HashKV answers there
DOWNGRADE_TARGET = "downgrade_target"  # see ``upkeep``; 0: none is under way

_TABLES = (
    """CREATE TABLE IF NOT EXISTS revisions(
        id INTEGER PRIMARY KEY,
        key BLOB NOT NULL,
        create_revision INTEGER NOT NULL,
        version INTEGER NOT NULL,
        lease INTEGER NOT NULL,
        value BLOB)""",
    "CREATE INDEX IF NOT EXISTS revisions_key ON revisions(key)",
    "CREATE TABLE IF NOT EXISTS meta(name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS leases(id INTEGER PRIMARY KEY, ttl_s INTEGER NOT NULL)",
    """CREATE TABLE IF NOT EXISTS lease_keys(
        lease INTEGER NOT NULL,
        key BLOB NOT NULL,
        PRIMARY KEY(lease, key)) WITHOUT ROWID""",
    # Member ids are unsigned 64-bit and SQLite integers signed: stored as eight bytes.
    """CREATE TABLE IF NOT EXISTS alarms(
        member_id BLOB NOT NULL,
        alarm INTEGER NOT NULL,
        PRIMARY KEY(member_id, alarm)) WITHOUT ROWID""",
)

_NEWEST = """SELECT id, create_revision, version, lease, {value} FROM revisions
    WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"""
_NEWEST_WITH_VALUE, _NEWEST = _NEWEST.format(value="value"), _NEWEST.format(value="NULL")

# The inner query walks the covering index in key order; the outer one looks up the rows in the
# order it is handed them. The value is the last column, so that a query without it does not touch
# overflow pages.
LIVE = """(SELECT key, MAX(id) AS id FROM revisions WHERE {interval} AND id<?
    GROUP BY key HAVING MAX(id)&1=0 ORDER BY key LIMIT ?)"""
_RANGE = """SELECT row.key, row.id, row.create_revision, row.version, row.lease, {value}
    FROM {live} AS live CROSS JOIN revisions AS row ON row.id=live.id"""
_COUNT = """SELECT COUNT(*) FROM (SELECT MAX(id) AS id FROM revisions
    WHERE {interval} AND id<? GROUP BY key) WHERE id&1=0"""


# How large rows are as fields of a RangeResponse, without reading large values: SQLite finds their
# length in the row's head. The LIMIT keeps it from putting the inner query's expressions into the
# outer one, where each would be computed many times. IN sorts the ids, so a page is read once for
# all of its rows.
_SIZES = """SELECT COUNT(*), TOTAL(1 + {varint} + size), MAX(key)
    FROM (SELECT row.key AS key, {size} AS size
    FROM revisions AS row WHERE row.id IN (SELECT id FROM {live}) LIMIT -1)"""
_GROWTH = """SELECT COUNT(*), TOTAL(CASE WHEN {interval} THEN (version=1) - (id&1) ELSE 0 END)
    FROM (SELECT id, key, version FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT ?)"""


def _varint(number: str) -> str:
    """Return SQL for the length of a positive number in protobuf's encoding."""
    steps = "".join(f" WHEN {number}<{1 << 7 * size} THEN {size}" for size in range(1, 9))
    return f"(CASE WHEN {number}<0 THEN 10{steps} ELSE 9 END)"


def pair_size(value_length: str) -> str:
    """Return SQL for the length of a KeyValue; fields that are empty or 0 are left out."""
    blobs = [
        f"(CASE {one} WHEN 0 THEN 0 ELSE 1 + {_varint(one)} + {one} END)"
        for one in ("length(row.key)", value_length)
    ]
    numbers = [
        f"(CASE {one} WHEN 0 THEN 0 ELSE 1 + {_varint(one)} END)"
        for one in ("row.create_revision", f"(row.id>>{MAIN_SHIFT})", "row.version", "row.lease")
    ]
    return " + ".join((*blobs, *numbers))


BETWEEN, FROM = "key>=? AND key<?", "key>=?"
_CHANGED = " AND key IN (SELECT key FROM revisions WHERE id>=? AND id<?)"
_RANGES = {
    (interval, with_value): _RANGE.format(
        live=LIVE.format(interval=interval), value="row.value" if with_value else "NULL"
    )
    for interval in (BETWEEN, FROM)
    for with_value in (True, False)
}
_MEASURES = {
    (interval, with_value): _SIZES.format(
        live=LIVE.format(interval=interval),
        varint=_varint("size"),
        size=pair_size("ifnull(length(row.value), 0)" if with_value else "0"),
    )
    for interval in (BETWEEN, FROM, BETWEEN + _CHANGED, FROM + _CHANGED)
    for with_value in (True, False)
}
_GROWTHS = {interval: _GROWTH.format(interval=interval) for interval in (BETWEEN, FROM)}
_COUNTS = {interval: _COUNT.format(interval=interval) for interval in (BETWEEN, FROM)}
_BEHIND = "SELECT key FROM revisions WHERE {interval} ORDER BY key LIMIT 1 OFFSET ?"
_AS_MANY = "SELECT COUNT(*)=? FROM {live}"
_INSERT = """INSERT INTO revisions(id, key, create_revision, version, lease, value)
    VALUES(?, ?, ?, ?, ?, ?)"""

_FORGET_OLDEST = """DELETE FROM meta WHERE name>=?1 AND name<=(
    SELECT name FROM meta WHERE name>=?1 AND name<?2 ORDER BY name DESC LIMIT 1 OFFSET ?3)"""
_COMPACTIONS_REMEMBERED: Final = 10  # etcd behaviour

_KEYS_REMEMBERED: Final = 16_384
_KEY_REMEMBERED_BYTES: Final = 512


# --- revisions and row ids ------------------------------------------------------------------------
def row_id(main: int, sub: int, tombstone: int) -> int:
    """Pack a revision into a row id."""
    return main << MAIN_SHIFT | sub << SUB_SHIFT | tombstone


def bound(revision: int) -> int:
    """Return the first id above every row of ``revision``: ``id < bound`` is the state at it."""
    return (revision + 1) << MAIN_SHIFT


# --- the tables and their numbers -----------------------------------------------------------------
def create(session: Session) -> None:
    """Create the tables that are absent, within the caller's transaction."""
    for statement in _TABLES:
        list(session.execute(statement))


def exists(session: Session) -> bool:
    """Tell whether the tables are there (a new member has none until the first entry)."""
    query = "SELECT 1 FROM sqlite_schema WHERE type='table' AND name='alarms'"
    return first(session, query) is not None


def first(session: Session, statement: str, bindings: Sequence[Any] = ()) -> tuple[Any, ...] | None:
    """Run a query of at most one row to its end; return the row or None."""
    rows = list(session.execute(statement, bindings))
    return rows[0] if rows else None


def _only(session: Session, statement: str, bindings: Sequence[Any]) -> tuple[Any, ...]:
    """Run a query that always has one row."""
    (row,) = session.execute(statement, bindings)
    return row


def get_meta(session: Session, name: str, default: int) -> int:
    """Return a value of ``meta``, or ``default`` if it was never set."""
    rows = list(session.execute("SELECT value FROM meta WHERE name=?", (name,)))
    return int(rows[0][0]) if rows else default


def set_meta(session: Session, name: str, value: int) -> None:
    """Set a value of ``meta``."""
    list(session.execute("INSERT OR REPLACE INTO meta(name, value) VALUES(?, ?)", (name, value)))


def remember_compaction(session: Session, name: str, revision: int, value: int) -> None:
    """Set what ``name`` says of a compact revision, and forget it of old ones."""
    set_meta(session, of_compaction(name, revision), value)
    end = name[:-1] + chr(ord(name[-1]) + 1)
    list(session.execute(_FORGET_OLDEST, (name, end, _COMPACTIONS_REMEMBERED)))


def of_compaction(name: str, revision: int) -> str:
    """Return the name in ``meta`` of what is known of one compact revision."""
    return f"{name}{revision:020}"


def current_revision(session: Session) -> int:
    """Return the store's revision as far as this session can see."""
    floor = get_meta(session, REVISION_FLOOR, FIRST_REVISION)
    newest = first(session, "SELECT id FROM revisions ORDER BY id DESC LIMIT 1")
    return floor if newest is None else max(floor, newest[0] >> MAIN_SHIFT)


# --- reading keys ---------------------------------------------------------------------------------
class Row(NamedTuple):
    """A live key at some revision; ``value`` is None if it was not asked for."""

    key: bytes
    id: int
    create_revision: int
    version: int
    lease: int
    value: bytes | None

    @property
    def mod_revision(self) -> int:
        """The revision of the key's latest change."""
        return self.id >> MAIN_SHIFT


class NewestRows(dict[bytes, Row]):
    """The newest rows, without values, of keys written lately: the next write need not look.

    Part of the writer's speculative state: it changes with each row written, and whatever undoes
    rows must go ``back_to`` before them. Compaction does not matter to it, because that never
    removes a live newest row. Bounded: the keys remembered longest are forgotten first.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changes = 0

    def note(self, row: Row) -> None:
        """``row`` has been written as the newest of its key."""
        self.changes += 1
        key = row.key
        if key not in self:
            if len(key) > _KEY_REMEMBERED_BYTES:
                return
            if len(self) >= _KEYS_REMEMBERED:
                # Many at once: a dict finds its first key by passing all that were deleted.
                for oldest in tuple(islice(self, max(1, _KEYS_REMEMBERED // 8))):
                    del self[oldest]
        self[key] = row

    def forget(self, key: bytes) -> None:
        """``key`` has been deleted."""
        self.changes += 1
        self.pop(key, None)

    def back_to(self, changes: int) -> None:
        """All since ``changes`` stood there is undone: forget every key, if there was anything."""
        if changes != self.changes:
            self.clear()
            self.changes = changes


class View(NamedTuple):
    """The store as a request sees it: its state at one revision.

    ``bound`` limits row ids, ``revision`` is what headers report, and ``compact_revision`` is the
    oldest revision that may still be asked for. Readers are bound by the committed revision, so
    that they never see speculation; the leader's writer has ``EVERYTHING`` and its ``newest`` rows.
    """

    session: Session
    bound: int
    revision: int
    compact_revision: int
    newest: NewestRows | None = None


def find(session: Session, key: bytes, bound: int, *, with_value: bool) -> Row | None:
    """Return ``key`` as of ``bound``, or None if it is absent or deleted there."""
    rows = list(session.execute(_NEWEST_WITH_VALUE if with_value else _NEWEST, (key, bound)))
    return None if not rows or rows[0][0] & TOMBSTONE else Row(key, *rows[0])


def select(
    session: Session,
    key: bytes,
    range_end: bytes,
    bound: int,
    *,
    limit: int = -1,
    with_value: bool,
) -> Iterable[Row]:
    """Return the live keys of an interval as of ``bound``, lazily and in key order.

    ``range_end`` follows etcd: empty means the single key, one zero byte means no end, anything
    else is exclusive. ``limit`` below zero means all. The caller must use up or drop the result
    before it writes.
    """
    if not range_end:
        row = find(session, key, bound, with_value=with_value)
        return () if row is None or limit == 0 else (row,)
    interval, bindings = between(key, range_end)
    statement = _RANGES[interval, with_value]
    return map(Row._make, session.execute(statement, (*bindings, bound, limit)))


def count(session: Session, key: bytes, range_end: bytes, bound: int) -> int:
    """Return how many live keys an interval holds as of ``bound``, reading only the index."""
    if not range_end:
        return 0 if find(session, key, bound, with_value=False) is None else 1
    interval, bindings = between(key, range_end)
    return int(_only(session, _COUNTS[interval], (*bindings, bound))[0])


def has_as_many(session: Session, key: bytes, range_end: bytes, bound: int, keys: int) -> bool:
    """Tell whether an interval holds so many live keys, or more, which are not counted."""
    interval, bindings = between(key, range_end)
    statement = _AS_MANY.format(live=LIVE.format(interval=interval))
    return bool(_only(session, statement, (keys, *bindings, bound, keys))[0])


def key_behind(session: Session, key: bytes, range_end: bytes, changes: int) -> bytes | None:
    """Return the key so many changes of others behind one, if an interval goes on that long."""
    interval, bindings = between(key + b"\0", range_end)
    found = first(session, _BEHIND.format(interval=interval), (*bindings, changes - 1))
    return None if found is None else found[0]


def growth(
    session: Session, key: bytes, range_end: bytes, first: int, last: int, most_rows: int
) -> int | None:
    """Return how many more live keys an interval has as of id ``last`` than as of ``first``.

    None if more than ``most_rows`` changes lie between. The history there must be whole.
    """
    interval, bindings = between(key, range_end)
    row = _only(session, _GROWTHS[interval], (*bindings, first, last, most_rows + 1))
    return None if row[0] > most_rows else int(row[1])


class Measured(NamedTuple):
    """How much some keys are as fields of a RangeResponse."""

    keys: int
    size_bytes: int
    last: bytes  # of these keys


def measure(
    session: Session,
    key: bytes,
    range_end: bytes,
    bound: int,
    *,
    limit: int = -1,
    with_value: bool,
    changed: tuple[int, int] | None = None,
) -> Measured:
    """Return the encoded size of what ``select`` finds in an interval.

    With ``changed`` only keys count that have a change from its first id on and before its second.
    """
    interval, bindings = between(key, range_end)
    if changed is not None:
        interval, bindings = interval + _CHANGED, (*bindings, *changed)
    row = _only(session, _MEASURES[interval, with_value], (*bindings, bound, limit))
    return Measured(row[0], int(row[1]), row[2] or b"")


def between(key: bytes, range_end: bytes) -> tuple[str, tuple[Any, ...]]:
    """Return an interval's condition, ``BETWEEN`` or ``FROM``, and what is bound to it."""
    return (FROM, (key,)) if range_end == FROM_KEY else (BETWEEN, (key, range_end))


def key_value(row: Row) -> kv_pb2.KeyValue:
    """Return ``row`` as the API's message."""
    return kv_pb2.KeyValue(
        key=row.key,
        create_revision=row.create_revision,
        mod_revision=row.id >> MAIN_SHIFT,
        version=row.version,
        lease=row.lease,
        value=row.value or b"",
    )


# --- changing keys --------------------------------------------------------------------------------
class Changes:
    """Changes keys for the leader's writer, ahead of commitment. Writer thread only.

    All changes of one request share a main revision and are numbered in the order made. Without a
    change there is no new revision.
    """

    __slots__ = ("_main", "_next_sub", "newest", "operations", "revision")

    def __init__(self) -> None:
        self.revision = FIRST_REVISION  # with the changes made so far
        self.newest = NewestRows()
        self.operations: list[int] = []  # of this batch, see ``commands.summed``
        self._main = self.revision + 1  # of the request under way
        self._next_sub = 0

    def reset(self, revision: int) -> None:
        """Begin again on tables that are at ``revision``."""
        self.revision = revision
        self.newest.clear()
        self.operations = []

    def begin(self) -> None:
        """Begin a request."""
        self._main = self.revision + 1
        self._next_sub = 0

    def put(
        self,
        session: Session,
        request: rpc_pb2.PutRequest,
        response: rpc_pb2.PutResponse | None = None,
    ) -> rpc_pb2.PutResponse:
        """Put one key and return ``response``, in which only the header's revision is set.

        Raises KeyNotFound (``ignore_value`` or ``ignore_lease`` on an absent key) or LeaseNotFound,
        before anything is changed.
        """
        key, value, lease = request.key, request.value, request.lease
        response = rpc_pb2.PutResponse() if response is None else response
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            previous = find(session, key, EVERYTHING, with_value=True)
            if previous is not None:
                value = previous.value or b"" if request.ignore_value else value
                lease = previous.lease if request.ignore_lease else lease
                if request.prev_kv:
                    response.prev_kv.CopyFrom(key_value(previous))
            elif request.ignore_value or request.ignore_lease:
                if lease and not leases.takes_keys(session, lease):  # etcd looks at that first
                    raise errors.LeaseNotFound
                raise errors.KeyNotFound
        response.header.revision = self.write(session, key, value, lease)
        return response

    def write(self, session: Session, key: bytes, value: bytes, lease: int) -> int:
        """Put one key and return the revision; raises LeaseNotFound before anything is changed.

        Without a lease (0) the key is detached from the one it had (etcd behaviour).
        """
        previous = self.newest.get(key) or find(session, key, EVERYTHING, with_value=False)
        if previous is None:
            before, created, version = 0, self._main, 1
        else:
            before, created = previous.lease, previous.create_revision
            version = previous.version + 1
        if lease != before:
            if lease and not leases.takes_keys(session, lease):
                raise errors.LeaseNotFound
            leases.move(session, key, before, lease)
        self.operations.append(len(key) + len(value))
        self._change(session, 0, key, created, version, lease, value)
        return self.revision

    def delete_range(
        self, session: Session, request: rpc_pb2.DeleteRangeRequest
    ) -> rpc_pb2.DeleteRangeResponse:
        """Delete an interval in key order; only the header's revision is set."""
        key, end = request.key, request.range_end
        limit = SUB_LIMIT + 1  # one row too many makes the request fail instead of being skipped
        rows = list(select(session, key, end, EVERYTHING, limit=limit, with_value=request.prev_kv))
        self.operations.append(DELETE)
        self._delete(session, rows)
        response = rpc_pb2.DeleteRangeResponse(deleted=len(rows))
        response.header.revision = self.revision
        if request.prev_kv:
            response.prev_kvs.extend(map(key_value, rows))
        return response

    def revoke(self, session: Session, lease: int) -> None:
        """Delete the keys attached to ``lease``, in key order, and forget the lease.

        Raises LeaseNotFound. One revision for all keys, none if there are none (etcd behaviour).
        """
        if not leases.exists(session, lease):
            raise errors.LeaseNotFound
        self._delete_attached(session, leases.keys(session, lease))
        leases.remove(session, lease)

    def revoke_some(self, session: Session, lease: int) -> None:
        """Begin to end ``lease``: delete its first keys, so few that an entry of the log has room.

        Raises LeaseNotFound. From now on the lease takes no keys, and no leader renews it.
        """
        if not leases.exists(session, lease):
            raise errors.LeaseNotFound
        leases.begin_end(session, lease)
        self._delete_attached(session, leases.first_keys(session, lease))

    def _delete_attached(self, session: Session, keys: Iterable[bytes]) -> None:
        found = [find(session, key, EVERYTHING, with_value=False) for key in keys]
        rows = [row for row in found if row is not None]
        # Each counts as a request of its own (etcd behaviour).
        self.operations.extend([DELETE] * len(rows))
        self._delete(session, rows)

    def _delete(self, session: Session, rows: Iterable[Row]) -> None:
        for row in rows:
            if row.lease:
                leases.move(session, row.key, row.lease, 0)
            self._change(session, TOMBSTONE, row.key, 0, 0, 0, None)

    def _change(
        self,
        session: Session,
        tombstone: int,
        key: bytes,
        created: int,
        version: int,
        lease: int,
        value: bytes | None,
    ) -> None:
        sub = self._next_sub
        if sub >= SUB_LIMIT:
            raise errors.RequestTooLarge
        self._next_sub = sub + 1
        self.revision = self._main
        number = row_id(self._main, sub, tombstone)
        list(session.execute(_INSERT, (number, key, created, version, lease, value)))
        if tombstone:
            self.newest.forget(key)
        else:
            self.newest.note(Row(key, number, created, version, lease, None))
