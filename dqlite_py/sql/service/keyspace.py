"""Read-only SQL tables over etcd's keys, leases and members.

The tables show only committed data that the caller may read. Keys and values are text if they are
valid UTF-8, and blobs otherwise. The column ``json`` holds the value if that is a JSON object or
array.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, TypeVar

from dqlite_py.errors import Compacted, FutureRevision, ReadInterrupted
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.kv import indexes, leases, store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.indexes import ExpressionIndex, compile_index_expression, sql_to_normalize_indexed_value
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, TOMBSTONE_BIT, RevisionView
from dqlite_py.lib.loop.tenants import Tenant, charged_to
from dqlite_py.lib.system.time_slices import wait_for_slice
from dqlite_py.pb import sql_pb2
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.replica.sqlite.readers import current_cancellation
from dqlite_py.sql.engine.statements import Row, Value
from dqlite_py.sql.engine.virtual_tables import TableScanRequest, VirtualTableSource

T = TypeVar("T")
KEYSPACE_DATABASE: Final = "etcd"  # the database name under which clients query these tables
KeyReadPredicate = Callable[[bytes], bool]

_JSON_STARTS = (b"{", b"[")
_CONTENT_COLUMNS = ("key", "value", "json")
_VERSION_COLUMNS = ("create_revision", "version", "lease")
_MEMBER_COLUMNS = ("id", "name", "peer_urls", "client_urls", "is_learner", "is_leader")
_FIELDS = "row.key, row.id, row.create_revision, row.version, row.lease"
_LIVE = """SELECT {fields} FROM (SELECT MAX(id) AS newest FROM revisions
    WHERE id < ?1 AND {interval} GROUP BY key HAVING MAX(id) & 1 = 0) AS live
    CROSS JOIN revisions AS row ON row.id = live.newest"""
_HISTORY = "SELECT {fields} FROM revisions AS row WHERE id < ?1 AND {interval}"
_INDEXED = """SELECT {fields} FROM {index} AS entry CROSS JOIN revisions AS row ON row.id = entry.id
    WHERE entry.id < ?1 AND {terms}"""
_IS_LIVE = """ AND entry.id & 1 = 0 AND NOT EXISTS(SELECT 1 FROM revisions AS newer
    WHERE newer.key = row.key AND newer.id > row.id AND newer.id < ?1)"""


class KeyspaceTables:
    """The runner of SQL queries over the committed state of etcd's keyspace on this member."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)

    async def read(
        self, query: Callable[[Mapping[str, VirtualTableSource]], T], state: AuthState, caller: Caller | None
    ) -> tuple[T, int]:
        """Call ``query`` with virtual tables over the etcd data that the caller may read.

        Return a pair: the result of ``query``, and the etcd revision that it saw. Raises
        RequestTimeout, or Compacted or FutureRevision if the SQL function ``kv_at`` is called with
        a revision that is out of range.
        """
        state.require_user(caller)
        tenant = Tenant(caller.name if caller else "", KEYSPACE_DATABASE)

        def may_read(key: bytes) -> bool:
            try:
                state.require_read(caller, key, b"")
            except PermissionDenied:
                return False
            return True

        def run(view: RevisionView) -> tuple[T, int]:
            allowed = None if state.is_root_or_auth_disabled(caller) else may_read
            present = indexes.load_indexes(view.session)
            members = list(_member_rows(self._replica))  # the same for every scan of the query
            tables: dict[str, VirtualTableSource] = {
                "kv": _KeysTable(view, allowed, present, tenant),
                "kv_at": _KeysAtTable(view, allowed, present, tenant),
                "kv_history": _HistoryTable(view, allowed, present, tenant),
                "indexes": _PlainTable(("name", "expression"), lambda: present),
                "leases": _PlainTable(("id", "ttl_s"), lambda: _lease_rows(view, allowed)),
                "members": _PlainTable(_MEMBER_COLUMNS, lambda: members),
            }
            return query(tables), view.revision

        with charged_to(tenant):  # selects the reader threads that etcd's API does not use
            return await self._reader.read(run, inline=False, gated=True)

    async def execute_index_statement(self, sql: str, caller: Caller | None) -> int:
        """Run CREATE INDEX or DROP INDEX on the SQL table that exposes etcd's keys.

        Return the current etcd revision; the statement does not create a new one. Raises
        StatementError for any other kind of statement, and an AuthRefusal unless the caller is
        root. It may also raise NoSpace or OutcomeUnknown.
        """
        kind = KvCommandKind.CREATE_INDEX if indexes.parse_index_statement(sql).is_create else KvCommandKind.DROP_INDEX
        command = KvCommand(kind, sql_pb2.Statement(sql=sql), caller=caller)
        response: sql_pb2.ExecuteResponse = await self._replica.write(command)
        return response.version


class _KeysTable:
    """The table ``kv``: the live keys at the committed revision."""

    columns: tuple[str, ...] = (*_CONTENT_COLUMNS, "create_revision", "mod_revision", "version", "lease")
    parameters: tuple[str, ...] = ()
    keyed = True
    _statement = _LIVE
    _indexed = _INDEXED + _IS_LIVE

    def __init__(
        self, view: RevisionView, may_read: KeyReadPredicate | None, present: Iterable[ExpressionIndex], tenant: Tenant
    ) -> None:
        self._view = view
        self._tenant = tenant
        self._may_read = may_read
        self.indexes: Mapping[str, str] = {index.table_name: index.expression for index in present}

    def rows(self, wanted: TableScanRequest) -> Iterator[Row]:
        """Yield a row for each matching key that the caller may read, in order."""
        return self._scan(wanted, self._view.id_bound)

    def _scan(self, wanted: TableScanRequest, bound: int) -> Iterator[Row]:
        sql, bindings = self._select(wanted)
        may_read, with_json = self._may_read, "json" in wanted.columns
        stop, tenant = current_cancellation(), self._tenant.name
        for key, number, created, version, lease, value, *index_values in self._view.session.execute(
            sql, (bound, *bindings)
        ):
            # These rows are produced in Python, so SQLite's progress handler runs too rarely.
            wait_for_slice(tenant)
            if stop.should_stop():
                raise ReadInterrupted
            if may_read is None or may_read(key):
                json_text = _json(value) if with_json else None
                metadata = self._metadata(number, created, version, lease)
                yield (_text(key), _text(value), json_text, *metadata, *map(_indexed_text, index_values))

    def _select(self, wanted: TableScanRequest) -> tuple[str, list[Value]]:
        """Translate a scan of this virtual table into a SELECT on the stored etcd keys.

        Return the SQL and all its parameters except the first. The caller supplies the first
        parameter: an upper bound on the row IDs of the internal table ``revisions``. That bound
        determines the etcd revision that the scan sees.
        """
        needs_value = not wanted.columns.isdisjoint(("value", "json"))
        fields = [_FIELDS, "row.value" if needs_value else "NULL"]
        for index, expression in self.indexes.items():
            if index == wanted.index_name:
                fields.append("entry.value")
            else:
                needed = index in wanted.columns
                fields.append(
                    sql_to_normalize_indexed_value(compile_index_expression(expression, "row")) if needed else "NULL"
                )
        listed = ", ".join(fields)
        if wanted.index_name:
            # The index stores text as bytes, so a comparison with a blob is left to SQLite.
            terms = [(term, value) for term, value in wanted.index_constraints if not isinstance(value, bytes)]
            every = " AND ".join(["TRUE", *(f"entry.value {term} ?" for term, _ in terms)])
            sql = self._indexed.format(fields=listed, index=wanted.index_name, terms=every)
            return sql, [v.encode() if isinstance(v, str) else v for _, v in terms]
        if wanted.end_key is None:
            return self._statement.format(fields=listed, interval="key >= ?"), [wanted.start_key]
        interval = "key >= ? AND key < ?"
        return self._statement.format(fields=listed, interval=interval), [wanted.start_key, wanted.end_key]

    def _metadata(self, number: int, created: int, version: int, lease: int) -> Row:
        return created, number >> MAIN_REVISION_SHIFT, version, lease


class _KeysAtTable(_KeysTable):
    """The table-valued function ``kv_at``: the live keys at a given revision."""

    parameters: tuple[str, ...] = ("revision",)

    def rows(self, wanted: TableScanRequest) -> Iterator[Row]:
        """Yield the keys at the requested revision. Raises Compacted or FutureRevision."""
        (revision,) = wanted.arguments
        if not isinstance(revision, int) or revision > self._view.revision:
            raise FutureRevision
        if revision < self._view.compact_revision:
            raise Compacted
        return self._scan(wanted, store.first_row_id_after_revision(revision))


class _HistoryTable(_KeysTable):
    """The table ``kv_history``: every change of a key that has not been compacted."""

    columns: tuple[str, ...] = (*_CONTENT_COLUMNS, "revision", "deleted", *_VERSION_COLUMNS)
    _statement = _HISTORY
    _indexed = _INDEXED

    def _metadata(self, number: int, created: int, version: int, lease: int) -> Row:
        deleted = number & TOMBSTONE_BIT
        return number >> MAIN_REVISION_SHIFT, deleted, created, version, lease


class _PlainTable:
    """A simple virtual table, such as ``members``, whose every scan returns all rows from
    ``read_rows``.
    """

    parameters: tuple[str, ...] = ()
    keyed = False
    indexes: Mapping[str, str] = MappingProxyType({})

    def __init__(self, columns: tuple[str, ...], read_rows: Callable[[], Iterable[Row]]) -> None:
        self.columns = columns
        self._read_rows = read_rows

    def rows(self, _wanted: TableScanRequest) -> Iterator[Row]:
        """Yield all rows."""
        yield from self._read_rows()


def _lease_rows(view: RevisionView, may_read: KeyReadPredicate | None) -> Iterator[Row]:
    """Yield the rows of the table ``leases``: the leases whose keys the caller may read.

    A row shows the granted TTL, because only the leader knows the remaining time.
    """
    for lease, ttl_s in leases.load_leases(view.session):
        if may_read is None or all(map(may_read, leases.keys_of_lease(view.session, lease))):
            yield lease, ttl_s


def _member_rows(replica: ReplicaPort) -> Iterator[Row]:
    """Yield the rows of the table ``members``. IDs are hexadecimal, as etcdctl shows them."""
    leader_id = replica.leader_id
    for member in replica.members():
        urls = ",".join(member.peer_urls), ",".join(member.client_urls)
        roles = int(member.is_learner), int(member.id == leader_id)
        yield f"{member.id:x}", member.name, *urls, *roles


def _text(value: bytes | None) -> Value:
    """Return a key or value as text if it is valid UTF-8, and unchanged otherwise."""
    if value is None:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


def _indexed_text(value: Value) -> Value:
    """Convert a value from an SQL index on etcd's keyspace to a column value.

    Such indexes store text as bytes, so bytes are decoded.
    """
    return value.decode(errors="replace") if isinstance(value, bytes) else value


def _json(value: bytes | None) -> Value:
    """Return the value as text if it is a JSON object or array, and None otherwise."""
    if value is None or value.lstrip()[:1] not in _JSON_STARTS:
        return None
    try:
        text = value.decode()  # json.loads would also accept UTF-16, but SQLite would not
        parsed: Any = json.loads(text)
    except (ValueError, RecursionError):  # not JSON, or nested too deeply
        return None
    return text if isinstance(parsed, dict | list) else None
