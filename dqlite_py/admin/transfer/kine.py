"""Conversion between kine's table, in which k3s stores Kubernetes' data, and etcd's data model.

A row is one change of one key, and its id is the revision. The table differs from etcd's model in
these ways:

- The ``lease`` column is a TTL in seconds for that key alone. On import, keys with the same TTL
  share leases.
- Key versions are not stored. The import counts them, starting at 2 if a key's creation was
  compacted.
- The row named ``compact_rev_key`` is not a key: its ``prev_revision`` column is the compact
  revision.
- kube-apiserver also writes an etcd key named ``compact_rev_key``. kine stores that key as
  ``compact_rev_key_apiserver``, with the value ``VERSION|VALUE``.
- Rows named ``gap-N`` fill ids that no change has.

Source: the behaviour of k3s-io/kine 0.17.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple, Protocol

import apsw

from dqlite_py.admin.transfer import keyspace
from dqlite_py.admin.transfer.keyspace import KeyChange, KeyspaceSummary, ProgressCallback, TransferRefused
from dqlite_py.etcd.kv import leases, store

COMPACT_MARKER_KEY: Final = b"compact_rev_key"
APISERVER_COMPACT_KEY: Final = b"compact_rev_key_apiserver"
# Returns the row count, the current revision and the compact revision.
REVISIONS_QUERY: Final = """SELECT COUNT(*), MAX(id),
    (SELECT MAX(prev_revision) FROM kine WHERE name='compact_rev_key') FROM kine"""
_GAP: Final = b"gap-"
_LEASE_KEYS: Final = 1000  # as many as kube-apiserver attaches to one lease
_FIRST_LEASE: Final = int.from_bytes(b"kine") << 32  # shows operators where the leases came from


class KineRow(NamedTuple):
    """A row of kine's table, without the redundant column ``old_value``."""

    id: int
    name: bytes
    created: int
    deleted: int
    create_revision: int
    prev_revision: int
    lease: int
    value: bytes | None

    @property
    def is_key_change(self) -> bool:
        """Whether the row is a change of a key, rather than kine's own bookkeeping."""
        is_gap = self.deleted and not self.prev_revision and self.name.startswith(_GAP)
        return not is_gap and self.name != COMPACT_MARKER_KEY


COLUMNS: Final = (*KineRow._fields, "old_value")


class KineTable(Protocol):
    """A consistent read view of kine's table, in any of its backends."""

    name: str  # for messages
    row_count: int
    revision: int
    compact_revision: int

    def read(self) -> Iterator[KineRow]:
        """Yield the rows in order of id."""


def require_known_columns(name: str, columns: Collection[str]) -> None:
    """Raise TransferRefused unless the table has exactly kine's known columns."""
    if strange := set(columns) ^ set(COLUMNS):
        raise TransferRefused(
            reason=f"{name}: the table kine has an unknown layout; missing or unexpected columns: "
            + ", ".join(sorted(strange))
        )


# --- import ---------------------------------------------------------------------------------------
def import_table(table: KineTable, session: apsw.Connection, on_progress: ProgressCallback) -> KeyspaceSummary:
    """Copy kine's table into the empty database ``session``, as etcd keys with their history.

    The stored changes are then read back and compared with the table, so ``on_progress`` counts
    each row twice.
    """
    if not 0 <= table.compact_revision <= table.revision < keyspace.REVISION_LIMIT:
        raise TransferRefused(
            reason=f"{table.name} has invalid revisions: current revision {table.revision}, compact revision "
            f"{table.compact_revision}"
        )
    keyspace.insert_changes(session, _RowConverter(table, session).convert(), on_progress)
    keyspace.verify_changes(session, _RowConverter(table, session).convert(), on_progress)
    return keyspace.finish_import(session, table.revision, table.compact_revision)


class _RowConverter:
    """Converts the rows of kine's table to changes of etcd keys.

    kine stores no key versions, so each version is derived from the key's previous change. That
    change is looked up in the output database if it is not cached, which bounds memory use.
    """

    def __init__(self, table: KineTable, session: apsw.Connection) -> None:
        self._table = table
        self._session = session
        self._newest = store.LatestRowCache()
        # By TTL: the current lease, and its key count.
        self._leases: dict[int, tuple[int, int]] = {}
        self._granted = 0

    def convert(self) -> Iterator[KeyChange]:
        """Yield an etcd key change for each row of kine's table, except for bookkeeping rows.

        Leases are created in the output database for the rows that have a TTL.
        """
        for row in self._table.read():
            if row.is_key_change:
                yield self._change(row)

    def _change(self, row: KineRow) -> KeyChange:
        if row.deleted:
            self._newest.invalidate(row.name)
            change_id = store.row_id(row.id, 0, store.TOMBSTONE_BIT)
            return KeyChange(change_id, _key(row.name), 0, 0, 0, None)
        change_id, key, value = store.row_id(row.id, 0, 0), _key(row.name), row.value or b""
        if row.created:
            created, version = row.id, 1
        else:
            before = self._newest.get(row.name) or store.find_latest_key_row(
                self._session, key, change_id, with_value=False
            )
            created = row.create_revision or (before.create_revision if before else row.id)
            version = before.version + 1 if before else 2
        if row.name == APISERVER_COMPACT_KEY:
            version, value = _split_version(value)
        lease = self._lease(row.lease) if row.lease > 0 else 0
        self._newest.record(store.KeyRow(row.name, change_id, created, version, lease, None))
        return KeyChange(change_id, key, created, version, lease, value)

    def _lease(self, ttl_s: int) -> int:
        lease, keys = self._leases.get(ttl_s, (0, _LEASE_KEYS))
        if keys == _LEASE_KEYS:
            self._granted += 1
            lease, keys = _FIRST_LEASE + self._granted, 0
            if not leases.lease_exists(self._session, lease):
                leases.insert_lease(self._session, lease, ttl_s)
        self._leases[ttl_s] = lease, keys + 1
        return lease


def _key(name: bytes) -> bytes:
    return COMPACT_MARKER_KEY if name == APISERVER_COMPACT_KEY else name


def _split_version(stored: bytes) -> tuple[int, bytes]:
    """Decode the value that kine stores for the etcd key ``compact_rev_key``.

    kube-apiserver uses this key to coordinate compactions. kine (k3s's etcd emulation) stores the
    key's etcd version and its value together, as ``VERSION|VALUE``. Return the pair (version,
    value). Older kine releases stored only ``VERSION``, and the returned value is then "0".
    """
    version, bar, value = stored.partition(b"|")
    return int(version) if version.isdigit() else 0, value if bar else b"0"


# --- export ---------------------------------------------------------------------------------------
_TOGETHER: Final = """SELECT id >> :shift AS main FROM revisions
    GROUP BY main HAVING COUNT(*) > 1 ORDER BY main DESC LIMIT 1"""
_NOT_FIRST: Final = """SELECT id FROM revisions AS one WHERE EXISTS (SELECT 1 FROM revisions
    WHERE id >= one.id >> :shift << :shift AND id < one.id) ORDER BY id"""
_FREE: Final = """SELECT main + 1 FROM (SELECT 0 AS main UNION ALL
    SELECT id >> :shift FROM revisions) AS taken WHERE NOT EXISTS (SELECT 1 FROM revisions
    WHERE id >= (main + 1) << :shift AND id < (main + 2) << :shift) ORDER BY main LIMIT 1"""
_SHIFT: Final = {"shift": store.MAIN_REVISION_SHIFT}
_BEFORE: Final = """SELECT id, create_revision, version, value FROM revisions
    WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"""


class ExportedRow(NamedTuple):
    """A row to be written to kine's table: a ``KineRow`` and the key's previous value."""

    row: KineRow
    old_value: bytes | None


def split_multi_key_revisions(session: apsw.Connection) -> int:
    """Rewrite etcd's key history so that each revision changes only one key, as kine requires.

    Return the resulting compact revision. There are two cases:

    - A revision deleted several keys, as when a lease expires. The history is compacted up to and
      including that revision.
    - A revision put several keys, which Kubernetes never does. All history is compacted. One put
      keeps its revision, and each of the others gets a new revision after the current one.
    """
    if store.find_latest_key_row(session, APISERVER_COMPACT_KEY, store.UNBOUNDED_ID, with_value=False) is not None:
        raise TransferRefused(
            reason=f"cannot export the key {APISERVER_COMPACT_KEY.decode()}, because kine reserves it: delete the "
            "key and save a new snapshot"
        )
    compact_revision = max(0, store.get_meta(session, store.META_COMPACT_REVISION, 0))
    compact_revision = max(compact_revision, _first(session, _TOGETHER))
    # The newest change may be compacted away, and the revision must not decrease.
    store.set_meta(session, store.META_REVISION_FLOOR, store.current_revision(session))
    _compact(session, compact_revision)
    if _first(session, _TOGETHER):
        compact_revision = store.current_revision(session)
        _compact(session, compact_revision)
        with session:
            others = [row[0] for row in session.execute(_NOT_FIRST, _SHIFT)]
            for main, change_id in enumerate(others, compact_revision + 1):
                moved = store.row_id(main, 0, 0)
                session.execute("UPDATE revisions SET id=? WHERE id=?", (moved, change_id))
    return compact_revision


def _first(session: apsw.Connection, query: str) -> int:
    """Run an SQL query that selects a revision, and return its first result, or 0 if there is none."""
    row = next(session.execute(query, _SHIFT), None)
    return 0 if row is None else int(row[0])


def _compact(session: apsw.Connection, compact_revision: int) -> None:
    keyspace.compact(session, compact_revision)
    with session:  # kine keeps no deletion at the compact revision either
        session.execute(
            "DELETE FROM revisions WHERE id<? AND id&1", (store.first_row_id_after_revision(compact_revision),)
        )


def export_rows(session: apsw.Connection, compact_revision: int) -> Iterator[ExportedRow]:
    """Yield the rows of a kine table that holds the etcd keys in ``session``.

    The first row is kine's ``compact_rev_key``, which records the compact revision. One row per key
    change follows. ``split_multi_key_revisions`` must have run before, so that each revision has only one
    change.
    """
    newest = _first(session, _FREE)
    yield ExportedRow(KineRow(newest, COMPACT_MARKER_KEY, 1, 0, 0, compact_revision, 0, b""), None)
    ttls = dict(keyspace.read_leases(session))
    for change in keyspace.read_changes(session):
        written = _export_row(session, change, ttls)
        newest = max(newest, written.row.id)
        yield written
    revision = store.current_revision(session)
    if newest < revision:  # the newest id is the current revision
        yield ExportedRow(KineRow(revision, _GAP + b"%d" % revision, 0, 1, 0, 0, 0, None), None)


def _export_row(session: apsw.Connection, change: KeyChange, ttls: dict[int, int]) -> ExportedRow:
    main, name, value = change.id >> store.MAIN_REVISION_SHIFT, change.key, change.value
    earlier = store.fetch_first_row(session, _BEFORE, (name, change.id))
    before, created_before, version_before, old_value = earlier or (0, 0, 0, None)
    before >>= store.MAIN_REVISION_SHIFT
    if name == COMPACT_MARKER_KEY:
        name = APISERVER_COMPACT_KEY
        value = _prefix_version(change.version, value)
        old_value = _prefix_version(version_before, old_value)
    if change.id & store.TOMBSTONE_BIT:
        return ExportedRow(KineRow(main, name, 0, 1, created_before, before, 0, None), old_value)
    is_new = change.create_revision == main
    created, ttl_s = 0 if is_new else change.create_revision, ttls.get(change.lease, 0)
    row = KineRow(main, name, int(is_new), 0, created, before, ttl_s, value)
    return ExportedRow(row, old_value)


def _prefix_version(version: int, value: bytes | None) -> bytes | None:
    return None if value is None else b"%d|%s" % (version, value)
