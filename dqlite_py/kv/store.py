"""The SQLite schema of the etcd keyspace, and the queries that read and write keys.

Every change of a key is one row of ``revisions``, with the id ``main << 22 | sub << 1 |
tombstone``, where main and sub are etcd's main and sub revision. This has three consequences:

- The primary key alone gives etcd's order of changes.
- An upper bound on the id selects the state at a revision.
- The index on ``key``, whose implicit last column is the id, distinguishes live keys from deleted
  ones without reading the table.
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
EVERYTHING = 1 << 62  # a row id bound that includes every row
FIRST_REVISION = 1  # etcd behaviour: an empty store is at revision 1, so the first put creates 2
NEVER_COMPACTED = -1  # etcd behaviour: a new store accepts one compaction at revision 0
FROM_KEY = b"\x00"  # etcd behaviour: as range_end it means "to the end of the key space"

# Names of the rows in the ``meta`` table.
# The current revision at the last compaction; a lower bound for it.
REVISION_FLOOR = "revision_floor"
COMPACT_REVISION = "compact_revision"  # reads below this revision are refused
COMPACT_STARTED = "compact_started"  # rows below this revision may be missing
COMPACT_CURSOR = "compact_cursor"  # compaction has examined all rows below this id
COMPACT_FINISHED = "compact_finished"  # all obsolete rows below this revision are deleted
# Followed by a compact revision; holds the previous compact revision.
COMPACTED_SINCE = "compacted_since/"
COMPACTED_HASH = "compacted_hash/"  # followed by a compact revision; holds its HashKV result
DOWNGRADE_TARGET = "downgrade_target"  # see ``maintenance``; 0 if no downgrade is in progress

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
    # Member ids are unsigned 64-bit integers and SQLite's are signed, so they are stored as BLOBs.
    """CREATE TABLE IF NOT EXISTS alarms(
        member_id BLOB NOT NULL,
        alarm INTEGER NOT NULL,
        PRIMARY KEY(member_id, alarm)) WITHOUT ROWID""",
)

_NEWEST = """SELECT id, create_revision, version, lease, {value} FROM revisions
    WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"""
_NEWEST_WITH_VALUE, _NEWEST = _NEWEST.format(value="value"), _NEWEST.format(value="NULL")

# The inner query scans the covering index in key order, and the outer query looks up the rows in
# that order. The value is the last column, so a query without it does not read overflow pages.
LIVE = """(SELECT key, MAX(id) AS id FROM revisions WHERE {interval} AND id<?
    GROUP BY key HAVING MAX(id)&1=0 ORDER BY key LIMIT ?)"""
_RANGE = """SELECT row.key, row.id, row.create_revision, row.version, row.lease, {value}
    FROM {live} AS live CROSS JOIN revisions AS row ON row.id=live.id"""
_COUNT = """SELECT COUNT(*) FROM (SELECT MAX(id) AS id FROM revisions
    WHERE {interval} AND id<? GROUP BY key) WHERE id&1=0"""


# Computes the size of rows as fields of a RangeResponse. Large values are not read, because SQLite
# finds their length in the record header. The LIMIT keeps SQLite from flattening the subquery,
# which would evaluate its expressions many times. IN sorts the ids, so each page is read only once.
_SIZES = """SELECT COUNT(*), TOTAL(1 + {varint} + size), MAX(key)
    FROM (SELECT row.key AS key, {size} AS size
    FROM revisions AS row WHERE row.id IN (SELECT id FROM {live}) LIMIT -1)"""
_GROWTH = """SELECT COUNT(*), TOTAL(CASE WHEN {interval} THEN (version=1) - (id&1) ELSE 0 END)
    FROM (SELECT id, key, version FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT ?)"""


def _varint(number: str) -> str:
    """Return SQL for the length in bytes of a number encoded as a protobuf varint."""
    steps = "".join(f" WHEN {number}<{1 << 7 * size} THEN {size}" for size in range(1, 9))
    return f"(CASE WHEN {number}<0 THEN 10{steps} ELSE 9 END)"


def pair_size(value_length: str) -> str:
    """Return SQL for the encoded size of a KeyValue. Protobuf omits fields that are empty or 0."""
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
    """Pack a main revision, a sub revision and the tombstone flag into a row id."""
    return main << MAIN_SHIFT | sub << SUB_SHIFT | tombstone


def bound(revision: int) -> int:
    """Return the first row id after ``revision``: rows with smaller ids form the state at it."""
    return (revision + 1) << MAIN_SHIFT


# --- schema and the meta table --------------------------------------------------------------------
def create(session: Session) -> None:
    """Create the keyspace's tables if they are missing, within the caller's transaction."""
    for statement in _TABLES:
        list(session.execute(statement))


def exists(session: Session) -> bool:
    """Return whether the keyspace's tables exist. A new member has none until its first entry."""
    query = "SELECT 1 FROM sqlite_schema WHERE type='table' AND name='alarms'"
    return first(session, query) is not None


def first(session: Session, statement: str, bindings: Sequence[Any] = ()) -> tuple[Any, ...] | None:
    """Run a query to completion and return its first row, or None if it has no rows."""
    rows = list(session.execute(statement, bindings))
    return rows[0] if rows else None


def _only(session: Session, statement: str, bindings: Sequence[Any]) -> tuple[Any, ...]:
    """Run a query that returns exactly one row, and return that row."""
    (row,) = session.execute(statement, bindings)
    return row


def get_meta(session: Session, name: str, default: int) -> int:
    """Return a value from the ``meta`` table, or ``default`` if it was never set."""
    rows = list(session.execute("SELECT value FROM meta WHERE name=?", (name,)))
    return int(rows[0][0]) if rows else default


def set_meta(session: Session, name: str, value: int) -> None:
    """Insert or replace a value in the ``meta`` table."""
    list(session.execute("INSERT OR REPLACE INTO meta(name, value) VALUES(?, ?)", (name, value)))


def remember_compaction(session: Session, name: str, revision: int, value: int) -> None:
    """Store a value for one compact revision under the prefix ``name`` in the ``meta`` table.

    Only the values of the ten latest compact revisions are kept.
    """
    set_meta(session, of_compaction(name, revision), value)
    end = name[:-1] + chr(ord(name[-1]) + 1)
    list(session.execute(_FORGET_OLDEST, (name, end, _COMPACTIONS_REMEMBERED)))


def of_compaction(name: str, revision: int) -> str:
    """Return the name of the ``meta`` row for one compact revision under the prefix ``name``."""
    return f"{name}{revision:020}"


def current_revision(session: Session) -> int:
    """Return the store's latest revision that is visible in ``session``."""
    floor = get_meta(session, REVISION_FLOOR, FIRST_REVISION)
    newest = first(session, "SELECT id FROM revisions ORDER BY id DESC LIMIT 1")
    return floor if newest is None else max(floor, newest[0] >> MAIN_SHIFT)


# --- reading keys ---------------------------------------------------------------------------------
class Row(NamedTuple):
    """A live key as of some revision. ``value`` is None if the query did not fetch values."""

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
    """A cache of the latest row, without its value, of recently written keys; saves a put a lookup.

    The cache is part of the writer's speculative state. It is updated with each row written, and
    any rollback of rows must call ``rollback_to``. Compaction does not affect it, because
    compaction never deletes the latest row of a live key. When the cache is full, the keys inserted
    first are evicted.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changes = 0

    def note(self, row: Row) -> None:
        """Cache ``row``, which has just been written as the latest row of its key."""
        self.changes += 1
        key = row.key
        if key not in self:
            if len(key) > _KEY_REMEMBERED_BYTES:
                return
            if len(self) >= _KEYS_REMEMBERED:
                # Evict in bulk: finding a dict's first key has to skip all previously deleted
                # entries.
                for oldest in tuple(islice(self, max(1, _KEYS_REMEMBERED // 8))):
                    del self[oldest]
        self[key] = row

    def forget(self, key: bytes) -> None:
        """Remove a deleted key from the cache."""
        self.changes += 1
        self.pop(key, None)

    def back_to(self, changes: int) -> None:
        """Roll ``change_count`` back, and clear the cache if any row was written since then."""
        if changes != self.changes:
            self.clear()
            self.changes = changes


class View(NamedTuple):
    """A database session together with the revision at which a request sees the store.

    Only rows below ``id_bound`` are visible. ``revision`` is reported in response headers, and
    ``compact_revision`` is the oldest revision that can be requested. Readers are bounded by the
    committed revision, so they never see speculation. The leader's writer uses ``UNBOUNDED_ID`` and
    its ``latest_rows`` cache.
    """

    session: Session
    bound: int
    revision: int
    compact_revision: int
    newest: NewestRows | None = None


def find(session: Session, key: bytes, bound: int, *, with_value: bool) -> Row | None:
    """Return the row of ``key`` as of row id ``bound``, or None if the key is absent or deleted."""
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
    """Return the live keys of a range as of row id ``bound``, lazily and in key order.

    ``range_end`` is as in etcd: empty selects the single key, one zero byte means no upper limit,
    and anything else is an exclusive end. A negative ``limit`` means no limit. The caller must
    exhaust or drop the iterator before it writes.
    """
    if not range_end:
        row = find(session, key, bound, with_value=with_value)
        return () if row is None or limit == 0 else (row,)
    interval, bindings = between(key, range_end)
    statement = _RANGES[interval, with_value]
    return map(Row._make, session.execute(statement, (*bindings, bound, limit)))


def count(session: Session, key: bytes, range_end: bytes, bound: int) -> int:
    """Count the live keys in a range as of row id ``bound``, using only the index."""
    if not range_end:
        return 0 if find(session, key, bound, with_value=False) is None else 1
    interval, bindings = between(key, range_end)
    return int(_only(session, _COUNTS[interval], (*bindings, bound))[0])


def has_as_many(session: Session, key: bytes, range_end: bytes, bound: int, keys: int) -> bool:
    """Return whether a range has at least ``keys`` live keys, without counting any further."""
    interval, bindings = between(key, range_end)
    statement = _AS_MANY.format(live=LIVE.format(interval=interval))
    return bool(_only(session, statement, (keys, *bindings, bound, keys))[0])


def key_behind(session: Session, key: bytes, range_end: bytes, changes: int) -> bytes | None:
    """Return the key that lies ``changes`` history rows after ``key`` in the key index.

    Returns None if the range ends before that.
    """
    interval, bindings = between(key + b"\0", range_end)
    found = first(session, _BEHIND.format(interval=interval), (*bindings, changes - 1))
    return None if found is None else found[0]


def growth(
    session: Session, key: bytes, range_end: bytes, first: int, last: int, most_rows: int
) -> int | None:
    """Return by how much a range's number of live keys changed between row ids ``first`` and
    ``last``.

    Returns None if there are more than ``max_rows`` rows in between. None of them may have been
    compacted.
    """
    interval, bindings = between(key, range_end)
    row = _only(session, _GROWTHS[interval], (*bindings, first, last, most_rows + 1))
    return None if row[0] > most_rows else int(row[1])


class Measured(NamedTuple):
    """The number of keys in a range and their total size as fields of a RangeResponse."""

    keys: int
    size_bytes: int
    last: bytes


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
    """Return the encoded size of the rows that ``select_range`` would return.

    If ``changed``, a half-open range of row ids, is given, only keys with a change in it are
    measured.
    """
    interval, bindings = between(key, range_end)
    if changed is not None:
        interval, bindings = interval + _CHANGED, (*bindings, *changed)
    row = _only(session, _MEASURES[interval, with_value], (*bindings, bound, limit))
    return Measured(row[0], int(row[1]), row[2] or b"")


def between(key: bytes, range_end: bytes) -> tuple[str, tuple[Any, ...]]:
    """Return the SQL condition that selects a key range, and the parameters to bind to it."""
    return (FROM, (key,)) if range_end == FROM_KEY else (BETWEEN, (key, range_end))


def key_value(row: Row) -> kv_pb2.KeyValue:
    """Convert a row to a KeyValue message."""
    return kv_pb2.KeyValue(
        key=row.key,
        create_revision=row.create_revision,
        mod_revision=row.id >> MAIN_SHIFT,
        version=row.version,
        lease=row.lease,
        value=row.value or b"",
    )


# --- writing keys ---------------------------------------------------------------------------------
class Changes:
    """Puts and deletes keys on the leader, before they are committed. Only for the writer thread.

    All changes of one request share a main revision and get consecutive sub revisions. A request
    that changes nothing does not create a revision.
    """

    __slots__ = ("_main", "_next_sub", "newest", "operations", "revision")

    def __init__(self) -> None:
        self.revision = FIRST_REVISION  # includes all changes made so far
        self.newest = NewestRows()
        self.operations: list[int] = []  # of the current batch; see ``commands.count_operations``
        self._main = self.revision + 1  # main revision of the current request
        self._next_sub = 0

    def reset(self, revision: int) -> None:
        """Discard all speculative state and continue from tables that are at ``revision``."""
        self.revision = revision
        self.newest.clear()
        self.operations = []

    def begin(self) -> None:
        """Start a new request, whose changes get the next main revision."""
        self._main = self.revision + 1
        self._next_sub = 0

    def put(
        self,
        session: Session,
        request: rpc_pb2.PutRequest,
        response: rpc_pb2.PutResponse | None = None,
    ) -> rpc_pb2.PutResponse:
        """Execute a PutRequest and return ``response``. In its header only the revision is set.

        Raises LeaseNotFound, or KeyNotFound for ``ignore_value`` or ``ignore_lease`` on an absent
        key. Nothing has been changed in either case.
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
                if lease and not leases.takes_keys(session, lease):  # etcd checks the lease first
                    raise errors.LeaseNotFound
                raise errors.KeyNotFound
        response.header.revision = self.write(session, key, value, lease)
        return response

    def write(self, session: Session, key: bytes, value: bytes, lease: int) -> int:
        """Write a new version of one key and return the revision.

        A ``lease`` of 0 detaches the key from its previous lease (etcd behaviour). Raises
        LeaseNotFound before anything is changed.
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
        """Delete the keys of a range in key order. The response header has only the revision."""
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
        """Delete a lease and, in key order, the keys attached to it. Raises LeaseNotFound.

        All keys are deleted in one revision. A lease without keys creates no revision (etcd
        behaviour).
        """
        if not leases.exists(session, lease):
            raise errors.LeaseNotFound
        self._delete_attached(session, leases.keys(session, lease))
        leases.remove(session, lease)

    def revoke_some(self, session: Session, lease: int) -> None:
        """Mark a lease as expired and delete as many of its keys as safely fit in one log entry.

        After this no key can be attached to the lease and no leader renews it. Raises
        LeaseNotFound.
        """
        if not leases.exists(session, lease):
            raise errors.LeaseNotFound
        leases.begin_end(session, lease)
        self._delete_attached(session, leases.first_keys(session, lease))

    def _delete_attached(self, session: Session, keys: Iterable[bytes]) -> None:
        found = [find(session, key, EVERYTHING, with_value=False) for key in keys]
        rows = [row for row in found if row is not None]
        # Each key counts as a separate delete request in the metrics (etcd behaviour).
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
