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
from itertools import count, islice
from typing import Any, Final, NamedTuple

from dqlite_py import errors
from dqlite_py.etcd.kv import leases
from dqlite_py.etcd.kv.commands import DELETE_OP_MARKER
from dqlite_py.pb import kv_pb2, rpc_pb2
from dqlite_py.replica.contract import SqlConnection

MAIN_REVISION_SHIFT = 22
SUB_REVISION_SHIFT = 1
TOMBSTONE_BIT = 1
SUB_REVISION_LIMIT = 1 << (MAIN_REVISION_SHIFT - SUB_REVISION_SHIFT)
UNBOUNDED_ID = 1 << 62  # a row id bound that includes every row
FIRST_REVISION = 1  # etcd behaviour: an empty store is at revision 1, so the first put creates 2
NEVER_COMPACTED = -1  # etcd behaviour: a new store accepts one compaction at revision 0
OPEN_RANGE_END = b"\x00"  # etcd behaviour: as range_end it means "to the end of the key space"

# Names of the rows in the ``meta`` table.
# The current revision at the last compaction; a lower bound for it.
META_REVISION_FLOOR = "revision_floor"
META_COMPACT_REVISION = "compact_revision"  # reads below this revision are refused
META_COMPACT_STARTED = "compact_started"  # rows below this revision may be missing
META_COMPACT_CURSOR = "compact_cursor"  # compaction has examined all rows below this id
META_COMPACT_FINISHED = "compact_finished"  # all obsolete rows below this revision are deleted
# Followed by a compact revision; holds the previous compact revision.
PREVIOUS_COMPACTION_PREFIX = "compacted_since/"
# Followed by a compact revision; holds its HashKV result.
COMPACTION_HASH_PREFIX = "compacted_hash/"
META_DOWNGRADE_TARGET = "downgrade_target"  # see ``maintenance``; 0 if no downgrade is in progress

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
LIVE_KEYS_SQL = """(SELECT key, MAX(id) AS id FROM revisions WHERE {interval} AND id<?
    GROUP BY key HAVING MAX(id)&1=0 ORDER BY key LIMIT ?)"""
_RANGE = """SELECT row.key, row.id, row.create_revision, row.version, row.lease, {value}
    FROM {live} AS live CROSS JOIN revisions AS row ON row.id=live.id"""
_COUNT = """SELECT COUNT(*) FROM (SELECT MAX(id) AS id FROM revisions
    WHERE {interval} AND id<? GROUP BY key) WHERE id&1=0"""


# Computes the size of rows as fields of a RangeResponse. Large values are not read, because SQLite
# finds their length in the record header. Each LIMIT keeps SQLite from flattening a subquery,
# which would evaluate its expressions many times. IN sorts the ids, so each page is read only once.
_SIZES = """SELECT COUNT(*), TOTAL({field} + size), MAX(key) FROM (SELECT key, {size} AS size
    FROM (SELECT key, length(key) AS key_bytes, {value_bytes} AS value_bytes, create_revision,
        id>>{shift} AS mod_revision, version, lease
    FROM revisions WHERE id IN (SELECT id FROM {live}) LIMIT -1) LIMIT -1)"""
_GROWTH = """SELECT COUNT(*), TOTAL(CASE WHEN {interval} THEN (version=1) - (id&1) ELSE 0 END)
    FROM (SELECT id, key, version FROM revisions WHERE id>=? AND id<? ORDER BY id LIMIT ?)"""


def _field_size_sql(number: str) -> str:
    """Return SQL for the size of a protobuf tag and the varint ``number``. Protobuf omits both for 0."""
    steps = "".join(f" WHEN {number}<{1 << 7 * size} THEN {1 + size}" for size in range(1, 9))
    return f"(CASE WHEN {number}<=0 THEN 11*({number}<0){steps} ELSE 10 END)"


_KEY_VALUE_SIZE = "key_bytes + value_bytes + " + " + ".join(
    map(_field_size_sql, ("key_bytes", "value_bytes", "create_revision", "mod_revision", "version", "lease"))
)
BOUNDED_RANGE_SQL, OPEN_RANGE_SQL = "key>=? AND key<?", "key>=?"
_CHANGED = " AND key IN (SELECT key FROM revisions WHERE id>=? AND id<?)"
_RANGES = {
    (interval, with_value): _RANGE.format(
        live=LIVE_KEYS_SQL.format(interval=interval), value="row.value" if with_value else "NULL"
    )
    for interval in (BOUNDED_RANGE_SQL, OPEN_RANGE_SQL)
    for with_value in (True, False)
}
_MEASURES = {
    (interval, with_value): _SIZES.format(
        live=LIVE_KEYS_SQL.format(interval=interval),
        field=_field_size_sql("size"),
        size=_KEY_VALUE_SIZE,
        value_bytes="ifnull(length(value), 0)" if with_value else "0",
        shift=MAIN_REVISION_SHIFT,
    )
    for interval in (BOUNDED_RANGE_SQL, OPEN_RANGE_SQL, BOUNDED_RANGE_SQL + _CHANGED, OPEN_RANGE_SQL + _CHANGED)
    for with_value in (True, False)
}
_GROWTHS = {interval: _GROWTH.format(interval=interval) for interval in (BOUNDED_RANGE_SQL, OPEN_RANGE_SQL)}
_COUNTS = {interval: _COUNT.format(interval=interval) for interval in (BOUNDED_RANGE_SQL, OPEN_RANGE_SQL)}
_NTH_KEY_SQL = "SELECT key FROM revisions WHERE {interval} ORDER BY key LIMIT 1 OFFSET ?"
_HAS_MIN_KEYS_SQL = "SELECT COUNT(*)=? FROM {live}"
_INSERT = """INSERT INTO revisions(id, key, create_revision, version, lease, value)
    VALUES(?, ?, ?, ?, ?, ?)"""
# One row per statement: a statement that inserts several rows needs a journal file, and so disk space.
_INSERT_TOMBSTONE = "INSERT INTO revisions(id, key, create_revision, version, lease) VALUES(?, ?, 0, 0, 0)"

_DELETE_OLD_RECORDS_SQL = """DELETE FROM meta WHERE name>=?1 AND name<=(
    SELECT name FROM meta WHERE name>=?1 AND name<?2 ORDER BY name DESC LIMIT 1 OFFSET ?3)"""
_MAX_COMPACTION_RECORDS: Final = 10  # etcd behaviour

# A range is deleted in batches of this size, so that its keys are never all in memory.
_DELETE_BATCH_KEYS: Final = 1000
_DELETE_BATCH_BYTES: Final = 1 << 20
MAX_PREV_KVS_BYTES: Final = 4 << 20  # that the leader returns for one ``commands.PrevKvCommand``
_UNLIMITED_BYTES: Final = 1 << 62
_PREV_KV_OVERHEAD_BYTES: Final = 100  # the memory of a KeyValue without its key and value

_MAX_CACHED_KEYS: Final = 16_384
_MAX_CACHED_KEY_BYTES: Final = 512


# --- revisions and row ids ------------------------------------------------------------------------
def row_id(main: int, sub: int, tombstone: int) -> int:
    """Pack a main revision, a sub revision and the tombstone flag into a row id."""
    return main << MAIN_REVISION_SHIFT | sub << SUB_REVISION_SHIFT | tombstone


def first_row_id_after_revision(revision: int) -> int:
    """Return the lowest row id that a change after ``revision`` can have.

    The history rows with smaller ids make up the store's state at ``revision``.
    """
    return (revision + 1) << MAIN_REVISION_SHIFT


# --- schema and the meta table --------------------------------------------------------------------
def create_tables(session: SqlConnection) -> None:
    """Create the keyspace's tables if they are missing, within the caller's transaction."""
    for statement in _TABLES:
        list(session.execute(statement))


def has_tables(session: SqlConnection) -> bool:
    """Return whether the keyspace's tables exist.

    A new member has none until it applies a log entry.
    """
    query = "SELECT 1 FROM sqlite_schema WHERE type='table' AND name='alarms'"
    return fetch_first_row(session, query) is not None


def fetch_first_row(session: SqlConnection, statement: str, bindings: Sequence[Any] = ()) -> tuple[Any, ...] | None:
    """Run a query to completion and return its first row, or None if it has no rows."""
    rows = list(session.execute(statement, bindings))
    return rows[0] if rows else None


def _fetch_only_row(session: SqlConnection, statement: str, bindings: Sequence[Any]) -> tuple[Any, ...]:
    """Run a query that returns exactly one row, and return that row."""
    (row,) = session.execute(statement, bindings)
    return row


def get_meta(session: SqlConnection, name: str, default: int) -> int:
    """Return a value from the ``meta`` table, or ``default`` if it was never set."""
    rows = list(session.execute("SELECT value FROM meta WHERE name=?", (name,)))
    return int(rows[0][0]) if rows else default


def set_meta(session: SqlConnection, name: str, value: int) -> None:
    """Insert or replace a value in the ``meta`` table."""
    list(session.execute("INSERT OR REPLACE INTO meta(name, value) VALUES(?, ?)", (name, value)))


def set_compaction_meta(session: SqlConnection, name: str, revision: int, value: int) -> None:
    """Store a value that belongs to one compaction, such as its checksum, in the ``meta`` table.

    The row's name is the prefix ``name`` followed by the compact revision. For each prefix, only
    the values of the ten latest compactions are kept.
    """
    set_meta(session, compaction_meta_name(name, revision), value)
    end = name[:-1] + chr(ord(name[-1]) + 1)
    list(session.execute(_DELETE_OLD_RECORDS_SQL, (name, end, _MAX_COMPACTION_RECORDS)))


def compaction_meta_name(name: str, revision: int) -> str:
    """Return the name of a ``meta`` table row that belongs to one compaction.

    The name is the prefix ``name`` followed by the zero-padded compact revision.
    """
    return f"{name}{revision:020}"


def current_revision(session: SqlConnection) -> int:
    """Return the store's latest revision that is visible in ``session``."""
    floor = get_meta(session, META_REVISION_FLOOR, FIRST_REVISION)
    newest = fetch_first_row(session, "SELECT id FROM revisions ORDER BY id DESC LIMIT 1")
    return floor if newest is None else max(floor, newest[0] >> MAIN_REVISION_SHIFT)


# --- reading keys ---------------------------------------------------------------------------------
class KeyRow(NamedTuple):
    """One version of a key, as read from the history.

    ``value`` is None if the query omitted values.
    """

    key: bytes
    id: int
    create_revision: int
    version: int
    lease: int
    value: bytes | None

    @property
    def mod_revision(self) -> int:
        """The revision of the key's latest change."""
        return self.id >> MAIN_REVISION_SHIFT


class LatestRowCache(dict[bytes, KeyRow]):
    """A cache of the latest row of each recently written key. It saves one database lookup per put.

    Rows are cached without their values. The leader's writer thread updates the cache with every
    row that it writes, before the row is committed, so any rollback of rows must call
    ``rollback_to``. Compaction does not affect the cache, because it never deletes the latest row
    of a live key. When the cache is full, the keys inserted first are evicted.
    """

    def __init__(self) -> None:
        super().__init__()
        self.change_count = 0

    def record(self, row: KeyRow) -> None:
        """Cache ``row``, which has just been written as the latest row of its key."""
        self.change_count += 1
        key = row.key
        if key not in self:
            if len(key) > _MAX_CACHED_KEY_BYTES:
                return
            if len(self) >= _MAX_CACHED_KEYS:
                # Evict in bulk: finding a dict's first key has to skip all previously deleted
                # entries.
                for oldest in tuple(islice(self, max(1, _MAX_CACHED_KEYS // 8))):
                    del self[oldest]
        self[key] = row

    def invalidate(self, key: bytes) -> None:
        """Remove a deleted key from the cache."""
        self.change_count += 1
        self.pop(key, None)

    def rollback_to(self, changes: int) -> None:
        """Update the cache of latest rows after the database has been rolled back.

        The cache counts writes in ``change_count``. ``changes`` is the value that this counter had
        at the rollback point. If the counter has advanced since then, the cache may hold rows that
        no longer exist, so it is cleared. The counter is then reset to ``changes``.
        """
        if changes != self.change_count:
            self.clear()
            self.change_count = changes


class RevisionView(NamedTuple):
    """A database connection, together with the revision at which a request sees the store.

    Only history rows with ids below ``id_bound`` are visible. ``revision`` is reported in response
    headers, and ``compact_revision`` is the oldest revision that can be requested.

    A view for a read ends at the committed revision, so it never includes uncommitted writes. A
    view for a write on the leader includes all rows. It also has ``latest_rows``, a cache of
    recently written keys.
    """

    session: SqlConnection
    id_bound: int
    revision: int
    compact_revision: int
    latest_rows: LatestRowCache | None = None


def find_latest_key_row(session: SqlConnection, key: bytes, bound: int, *, with_value: bool) -> KeyRow | None:
    """Return the newest history row of ``key`` among the rows with ids below ``bound``.

    Returns None if there is no such row or it is a tombstone.
    """
    rows = list(session.execute(_NEWEST_WITH_VALUE if with_value else _NEWEST, (key, bound)))
    return None if not rows or rows[0][0] & TOMBSTONE_BIT else KeyRow(key, *rows[0])


def select_range(
    session: SqlConnection, key: bytes, range_end: bytes, bound: int, *, limit: int = -1, with_value: bool
) -> Iterable[KeyRow]:
    """Return the newest row of each key in a range, lazily and in key order, omitting deleted keys.

    Only history rows with ids below ``bound`` are considered, which selects a revision.
    ``range_end`` is as in etcd: empty selects the single key, one zero byte means no upper limit,
    and anything else is an exclusive end. A negative ``limit`` means no limit. The caller must
    exhaust or drop the iterator before it writes.
    """
    if not range_end:
        row = find_latest_key_row(session, key, bound, with_value=with_value)
        return () if row is None or limit == 0 else (row,)
    interval, bindings = range_condition(key, range_end)
    statement = _RANGES[interval, with_value]
    return map(KeyRow._make, session.execute(statement, (*bindings, bound, limit)))


def count_keys(session: SqlConnection, key: bytes, range_end: bytes, bound: int) -> int:
    """Count the keys that exist in a range, considering only history rows with ids below ``bound``.

    The query reads only the SQL index on keys, not the table.
    """
    if not range_end:
        return 0 if find_latest_key_row(session, key, bound, with_value=False) is None else 1
    interval, bindings = range_condition(key, range_end)
    return int(_fetch_only_row(session, _COUNTS[interval], (*bindings, bound))[0])


def has_min_keys(session: SqlConnection, key: bytes, range_end: bytes, bound: int, keys: int) -> bool:
    """Return whether a range has at least ``keys`` live keys, without counting any further."""
    interval, bindings = range_condition(key, range_end)
    statement = _HAS_MIN_KEYS_SQL.format(live=LIVE_KEYS_SQL.format(interval=interval))
    return bool(_fetch_only_row(session, statement, (keys, *bindings, bound, keys))[0])


def key_after_skipping_rows(session: SqlConnection, key: bytes, range_end: bytes, changes: int) -> bytes | None:
    """Return the key that lies a given number of history rows after ``key``, in key order.

    ``changes`` is that number of rows. Every stored version of a key counts as one row. Returns
    None if fewer rows remain before ``range_end``.
    """
    interval, bindings = range_condition(key + b"\0", range_end)
    row = fetch_first_row(session, _NTH_KEY_SQL.format(interval=interval), (*bindings, changes - 1))
    return None if row is None else row[0]


def key_count_delta(
    session: SqlConnection, key: bytes, range_end: bytes, first: int, last: int, max_rows: int
) -> int | None:
    """Return the net change in the number of keys in a key range between two revisions.

    The changes counted are the history rows with ids from ``first`` up to, but not including,
    ``last``. The caller must ensure that compaction has deleted none of them. Returns None if there
    are more than ``max_rows`` such rows.
    """
    interval, bindings = range_condition(key, range_end)
    row = _fetch_only_row(session, _GROWTHS[interval], (*bindings, first, last, max_rows + 1))
    return None if row[0] > max_rows else int(row[1])


class EncodedRangeSize(NamedTuple):
    """The number of keys in a range, the bytes they take in a RangeResponse, and the last key."""

    key_count: int
    size_bytes: int
    last_key: bytes


def encoded_range_size(
    session: SqlConnection,
    key: bytes,
    range_end: bytes,
    bound: int,
    *,
    limit: int = -1,
    with_value: bool,
    changed: tuple[int, int] | None = None,
) -> EncodedRangeSize:
    """Return the number of keys in a range, and the bytes they would take in a RangeResponse.

    Only history rows with ids below ``bound`` are considered. ``changed`` is an optional pair of
    row ids, a start and an exclusive end. If it is given, only keys that have a row between these
    ids are measured.
    """
    interval, bindings = range_condition(key, range_end)
    if changed is not None:
        interval, bindings = interval + _CHANGED, (*bindings, *changed)
    row = _fetch_only_row(session, _MEASURES[interval, with_value], (*bindings, bound, limit))
    return EncodedRangeSize(row[0], int(row[1]), row[2] or b"")


def range_condition(key: bytes, range_end: bytes) -> tuple[str, tuple[Any, ...]]:
    """Return the SQL condition that selects a key range, and the parameters to bind to it."""
    return (OPEN_RANGE_SQL, (key,)) if range_end == OPEN_RANGE_END else (BOUNDED_RANGE_SQL, (key, range_end))


def to_key_value(row: KeyRow) -> kv_pb2.KeyValue:
    """Convert a row to a KeyValue message."""
    return kv_pb2.KeyValue(
        key=row.key,
        create_revision=row.create_revision,
        mod_revision=row.id >> MAIN_REVISION_SHIFT,
        version=row.version,
        lease=row.lease,
        value=row.value or b"",
    )


# --- writing keys ---------------------------------------------------------------------------------
class KeyWriter:
    """Puts and deletes keys on the leader, before they are committed. Only for the writer thread.

    All changes of one request share a main revision and get consecutive sub revisions. A request
    that changes nothing does not create a revision.
    """

    __slots__ = ("_main", "_next_sub", "latest_rows", "operations", "prev_kvs_left_bytes", "revision")

    def __init__(self) -> None:
        self.revision = FIRST_REVISION  # includes all changes made so far
        self.latest_rows = LatestRowCache()
        self.operations: list[int] = []  # of the current batch; see ``commands.count_operations``
        self._main = self.revision + 1  # main revision of the current request
        self._next_sub = 0
        # A deletion whose previous values exceed what is left for the current request returns none.
        self.prev_kvs_left_bytes = _UNLIMITED_BYTES

    def reset(self, revision: int) -> None:
        """Discard cached rows and pending operation counts, and resume writing after ``revision``.

        ``revision`` must be the current revision of the database.
        """
        self.revision = revision
        self.latest_rows.clear()
        self.operations = []

    def begin_request(self) -> None:
        """Start a new request, whose changes get the next main revision."""
        self._main = self.revision + 1
        self._next_sub = 0
        self.prev_kvs_left_bytes = _UNLIMITED_BYTES

    def put(
        self, session: SqlConnection, request: rpc_pb2.PutRequest, response: rpc_pb2.PutResponse | None = None
    ) -> rpc_pb2.PutResponse:
        """Execute a PutRequest and return its response, in whose header only the revision is set.

        If ``response`` is given, that message is filled in. Raises LeaseNotFound, or KeyNotFound
        for ``ignore_value`` or ``ignore_lease`` on an absent key. Nothing has been changed in
        either case.
        """
        key, value, lease = request.key, request.value, request.lease
        response = rpc_pb2.PutResponse() if response is None else response
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            previous = find_latest_key_row(session, key, UNBOUNDED_ID, with_value=True)
            if previous is not None:
                value = previous.value or b"" if request.ignore_value else value
                lease = previous.lease if request.ignore_lease else lease
                if request.prev_kv:
                    response.prev_kv.CopyFrom(to_key_value(previous))
            elif request.ignore_value or request.ignore_lease:
                if lease and not leases.can_attach_keys(session, lease):
                    # etcd checks the lease first.
                    raise errors.LeaseNotFound
                raise errors.KeyNotFound
        response.header.revision = self.write_key(session, key, value, lease, self.latest_row(session, key))
        return response

    def latest_row(self, session: SqlConnection, key: bytes) -> KeyRow | None:
        """Return the latest row of a key without its value, even if uncommitted, or None if the key is absent."""
        return self.latest_rows.get(key) or find_latest_key_row(session, key, UNBOUNDED_ID, with_value=False)

    def write_key(self, session: SqlConnection, key: bytes, value: bytes, lease: int, previous: KeyRow | None) -> int:
        """Write a new version of a key whose ``latest_row`` is ``previous``, and return the revision.

        A ``lease`` of 0 detaches the key from its previous lease (etcd behaviour). Raises
        LeaseNotFound before anything is changed.
        """
        if previous is None:
            before, created, version = 0, self._main, 1
        else:
            before, created = previous.lease, previous.create_revision
            version = previous.version + 1
        if lease != before:
            if lease and not leases.can_attach_keys(session, lease):
                raise errors.LeaseNotFound
            leases.move_key_between_leases(session, key, before, lease)
        self.operations.append(len(key) + len(value))
        sub = self._next_sub
        if sub >= SUB_REVISION_LIMIT:
            raise errors.RequestTooLarge
        self._next_sub = sub + 1
        self.revision = self._main
        number = self._main << MAIN_REVISION_SHIFT | sub << SUB_REVISION_SHIFT
        list(session.execute(_INSERT, (number, key, created, version, lease, value)))
        self.latest_rows.record(tuple.__new__(KeyRow, (key, number, created, version, lease, None)))
        return self.revision

    def delete_range(self, session: SqlConnection, request: rpc_pb2.DeleteRangeRequest) -> rpc_pb2.DeleteRangeResponse:
        """Delete the keys of a range in key order, and return the DeleteRangeResponse.

        In the response header only the revision is set. Raises RequestTooLarge if the revision
        cannot hold that many changes.
        """
        start, end, with_value = request.key, request.range_end, request.prev_kv
        deleted, has_more = 0, True
        previous: list[KeyRow] = []
        while has_more:
            rows, size_bytes = _next_rows_to_delete(session, start, end, with_value=with_value)
            has_more = bool(end) and (len(rows) == _DELETE_BATCH_KEYS or size_bytes > _DELETE_BATCH_BYTES)
            if has_more and not deleted and has_min_keys(session, start, end, UNBOUNDED_ID, self._too_many):
                raise errors.RequestTooLarge
            if not rows:
                break
            self._insert_tombstones(session, [row.key for row in rows])
            if attachments := [(row.lease, row.key) for row in rows if row.lease]:
                leases.detach_keys(session, attachments)
            deleted += len(rows)
            start = rows[-1].key + b"\0"
            if with_value:
                self.prev_kvs_left_bytes -= size_bytes + _PREV_KV_OVERHEAD_BYTES * len(rows)
                with_value = self.prev_kvs_left_bytes >= 0
                previous += rows
        self.operations.append(DELETE_OP_MARKER)
        response = rpc_pb2.DeleteRangeResponse(deleted=deleted)
        response.header.revision = self.revision
        if with_value:
            response.prev_kvs.extend(map(to_key_value, previous))
        return response

    def revoke_lease(self, session: SqlConnection, lease: int) -> None:
        """Delete a lease and, in key order, the keys attached to it.

        All keys are deleted in one revision. A lease without keys creates no revision (etcd
        behaviour). Raises LeaseNotFound, or RequestTooLarge if a revision cannot hold that many
        changes.
        """
        if not leases.lease_exists(session, lease):
            raise errors.LeaseNotFound
        if leases.lease_has_keys(session, lease, self._too_many):
            raise errors.RequestTooLarge
        for keys in leases.batches_of_lease_keys(session, lease):
            self._delete_attached(session, keys)
        leases.delete_lease(session, lease)

    def revoke_lease_partially(self, session: SqlConnection, lease: int) -> None:
        """Mark a lease as expired and delete as many of its keys as safely fit in one log entry.

        After this no key can be attached to the lease and no leader renews it. Raises
        LeaseNotFound.
        """
        if not leases.lease_exists(session, lease):
            raise errors.LeaseNotFound
        leases.mark_expired(session, lease)
        if keys := next(leases.batches_of_lease_keys(session, lease), None):
            self._delete_attached(session, keys)
            leases.detach_keys(session, [(lease, key) for key in keys])

    @property
    def _too_many(self) -> int:
        """The lowest number of further changes that the current revision cannot hold."""
        return SUB_REVISION_LIMIT - self._next_sub + 1

    def _delete_attached(self, session: SqlConnection, keys: Sequence[bytes]) -> None:
        # Each key counts as a separate delete request in the metrics (etcd behaviour).
        self.operations.extend([DELETE_OP_MARKER] * len(keys))
        self._insert_tombstones(session, keys)

    def _insert_tombstones(self, session: SqlConnection, keys: Sequence[bytes]) -> None:
        """Record the deletion of ``keys``, which must exist. The caller detaches them from their leases."""
        if len(keys) >= self._too_many:
            raise errors.RequestTooLarge
        row_ids = count(row_id(self._main, self._next_sub, TOMBSTONE_BIT), 1 << SUB_REVISION_SHIFT)
        self._next_sub += len(keys)
        self.revision = self._main
        for key in keys:
            self.latest_rows.invalidate(key)
        session.executemany(_INSERT_TOMBSTONE, zip(row_ids, keys, strict=False))


def _next_rows_to_delete(
    session: SqlConnection, key: bytes, range_end: bytes, *, with_value: bool
) -> tuple[list[KeyRow], int]:
    """Return the first batch of live keys of a range, and the total size of their keys and values."""
    rows: list[KeyRow] = []
    size_bytes = 0
    for row in select_range(session, key, range_end, UNBOUNDED_ID, limit=_DELETE_BATCH_KEYS, with_value=with_value):
        rows.append(row)
        size_bytes += len(row.key) + len(row.value or b"")
        if size_bytes > _DELETE_BATCH_BYTES:
            break
    return rows, size_bytes
