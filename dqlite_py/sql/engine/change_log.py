"""The change log: a hidden table that records changes to users' rows, in the same transaction.

The log is therefore replicated, rolled back and copied together with the rows, and any member can
read it. Each row of the table is a ``ChangeChunk`` of one transaction. A second, empty table
enables the log; its name ends with the number of bytes to retain.

SQLite's preupdate hook reports each row before it changes, including changes by triggers, foreign
keys and REPLACE. For tables with virtual generated columns the hook provides only rowids. Those
rows are read after the statement, and only the key of the old row is known. If a text is not valid
UTF-8 or the changes are too large, only the table's name is recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

import apsw
import msgpack

from dqlite_py.lib.sqltext import analyze, quote_identifier
from dqlite_py.sql.engine.extension_guard import extension_backing_tables
from dqlite_py.sql.engine.main_tables import list_main_tables

DEFAULT_RETENTION_BYTES: Final = 64 << 20  # for PRAGMA change_log = ON
MIN_RETENTION_BYTES: Final = 1 << 20
CHUNK_BYTES: Final = 32 << 10
MAX_CHANGE_BYTES: Final = 16 << 20  # for a larger row, only the table's name is recorded
MAX_STATEMENT_CHANGE_BYTES: Final = 32 << 20  # the same limit for all changes of one statement
# The preupdate hook is a compile-time option of SQLite.
HAS_PREUPDATE_HOOK: Final = hasattr(apsw.Connection, "preupdate_hook")

Row: TypeAlias = tuple[Any, ...]
InternalStatementScope: TypeAlias = Callable[[], AbstractContextManager[None]]

_CHANGE_BYTES: Final = 50  # Python's overhead for each buffered change
_ROW_BYTES: Final = 30  # overhead of each row in the log table
_MAX_BUFFERED_BYTES: Final = 1 << 20  # between two statements of a request
_MAX_TOUCHED_ROWS: Final = 100_000
_TRIM_BYTES: Final = 64 << 10  # the log is trimmed after this much growth
_ENTRY_BITS: Final = 20  # one Raft entry has fewer chunks than these bits can count
_LOG: Final = "_dqlite_changes"
_RETENTION_PREFIX: Final = "_dqlite_changes_kept_"
_INSERT: Final = f"INSERT INTO {_LOG} VALUES(?, ?, ?, ?)"
_SIZE: Final = "SELECT page_count * page_size FROM temp.pragma_page_count, temp.pragma_page_size"
_LAST: Final = f"SELECT position, end_bytes, ends FROM {_LOG} ORDER BY position DESC LIMIT 1"  # noqa: S608
_TRIM: Final = f"""DELETE FROM {_LOG} WHERE position <
    (SELECT position FROM {_LOG} WHERE end_bytes > ? ORDER BY position LIMIT 1)"""  # noqa: S608
_AFTER: Final = f"SELECT position, ends, data FROM {_LOG} WHERE position > ? ORDER BY position"  # noqa: S608
_BOUNDS: Final = f"SELECT (SELECT min(position) FROM {_LOG}), (SELECT max(position) FROM {_LOG})"  # noqa: S608
RETENTION_QUERY: Final = f"""SELECT
    coalesce(max(CAST(substr(name, {len(_RETENTION_PREFIX) + 1}) AS INTEGER)), 0)
    AS change_log FROM main.sqlite_schema WHERE name GLOB '{_RETENTION_PREFIX}*'"""  # noqa: S608
_OBJECTS: Final = """SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB '_dqlite_*'"""
_COLUMNS: Final = "SELECT name, hidden, pk FROM temp.pragma_table_xinfo(?, 'main') ORDER BY cid"
_KEY_INDEX: Final = "SELECT 1 FROM temp.pragma_index_list(?, 'main') WHERE origin = 'pk'"
_UNLOGGED: Final = ("sqlite_", "_dqlite_")  # prefixes of table names
_MAX_DIGITS: Final = 16
_WORDS: Final = {"off": 0, "no": 0, "false": 0, "on": DEFAULT_RETENTION_BYTES, "yes": DEFAULT_RETENTION_BYTES}
_ROWIDS: Final = ("rowid", "_rowid_", "oid")
_COMPUTED, _STORED = 2, 3  # virtual and stored generated columns, as `hidden` in pragma_table_xinfo


class LoggedTable:
    """A user table, with the columns that the change log records for its rows."""

    def __init__(self, name: str, columns: Sequence[tuple[str, int, int]], *, without_rowid: bool) -> None:
        """Determine which columns of the table ``name`` the change log records.

        ``columns`` has the ``name``, ``hidden`` and ``pk`` values of pragma_table_xinfo for each
        column.
        """
        self.name = name
        self.number = -1  # its position in the table list of the pending changes
        self.has_virtual_columns = any(hidden == _COMPUTED for _, hidden, _ in columns)
        shown = [at for at, one in enumerate(columns) if one[1] not in (_STORED, _COMPUTED)]
        self.columns = [columns[at][0] for at in shown]
        self.pick_values = None if len(shown) == len(columns) else _column_picker(shown)
        has_key = without_rowid or any(key for _, _, key in columns)
        taken = {column.lower() for column, _, _ in columns}
        free = [word for word in _ROWIDS if word not in taken]
        # An alias that no column shadows.
        self.rowid_name = "" if without_rowid or not free else free[0]
        self.has_key = has_key or not free
        if not self.has_key:
            self.columns.insert(0, self.rowid_name)

    def put_key_first(self, key: str) -> None:
        """Move the column ``key``, which is the rowid alias, to the front of the logged columns."""
        if self.has_key:
            self.columns.remove(key)
            self.columns.insert(0, key)

    def logged_row(self, rowid: int, values: Row) -> Row:
        """Return a row's values as the change log records them.

        Generated columns are omitted. If the table has no primary key, the rowid is put first.
        """
        if self.pick_values is not None:
            values = self.pick_values(values)
        return values if self.has_key else (rowid, *values)


def _column_picker(shown: Sequence[int]) -> Any:
    pick = itemgetter(*shown)
    return pick if len(shown) > 1 else lambda row: (pick(row),)


class ChangeChunk(NamedTuple):
    """One row of the change log: some or all of the changes of one transaction.

    ``data`` is a sequence of MessagePack values. The first is a list of tables, each as [name,
    columns]. Each further value is one of:

    - [table number, old row, new row]. Either row may be None. The old row may consist of only its
      key, which is then the first column.
    - ["schema", statement, names of the affected tables].
    - ["reread", table name].
    """

    position: int
    ends_transaction: bool
    data: bytes


class ChangeLog:
    """Records the row changes made through the writer connection. Writer thread only."""

    def __init__(
        self, connection: apsw.Connection, internal_statements: InternalStatementScope, schema_token: Callable[[], int]
    ) -> None:
        """Create the recorder of row changes for the writer ``connection``.

        Its own SQL runs inside the ``internal_statements`` context, so that the client's counters
        are not affected. ``schema_token`` returns a hash of the schema; the cached table
        definitions are reloaded when that hash changes.
        """
        self._connection: Any = connection  # its rows are untyped
        self._internal_statements = internal_statements
        self._schema_token = schema_token
        self._token: int | None = None
        self._retention_bytes = 0  # 0 if the log is disabled
        self._objects: dict[tuple[str, str], tuple[str, str]] = {}
        self._tables: dict[str, LoggedTable] = {}
        self._logged_tables: list[LoggedTable] = []
        self._changes: list[bytes] = []
        self._statement_start = 0  # number of pending changes when the current statement began
        self._size_bytes = 0
        self.grown_bytes = 0  # how much the log has enlarged the database in this transaction
        self.total_grown_bytes = 0  # in all transactions of this connection
        self._reread: set[str] = set()  # tables whose further row changes are not recorded
        # The row before an incremental blob write.
        self._blob: tuple[LoggedTable, int, Row] | None = None
        # For tables with virtual columns: the rowids that the current statement has changed, and
        # whether each row existed before.
        self._touched: dict[str, dict[int, bool]] = {}
        self._pack = msgpack.Packer().pack

    def begin(self, schema_token: int | None) -> bool:
        """Start recording row changes for a new request, and return whether the log is enabled.

        Changes that an earlier request left unwritten are discarded. ``schema_token`` is the hash of
        the current schema.
        """
        if self._changes:
            self._truncate(0)
        self._statement_start = 0
        self._touched.clear()
        if schema_token != self._token:
            self._refresh_schema()
        return self._retention_bytes > 0

    # --- recording rows ---------------------------------------------------------------------------
    def _on_preupdate(self, update: apsw.PreUpdate) -> None:
        """Record a row that is about to change. An exception in this hook fails the statement."""
        table = self._tables.get(update.table_name)
        if table is None or table.name in self._reread or update.database_name != "main":
            return
        if table.has_virtual_columns:
            self._touch(table, update)
            return
        try:
            old, new = update.old, update.new
        except UnicodeDecodeError:
            self._record_reread(table.name)
            return
        if update.blob_write >= 0 and old is not None:  # ``on_blob_written`` records the new row
            self._blob = table, update.rowid, table.logged_row(update.rowid, old)
        else:
            self._record_change(
                table,
                None if old is None else table.logged_row(update.rowid, old),
                None if new is None else table.logged_row(update.rowid_new, new),
            )

    def _touch(self, table: LoggedTable, update: apsw.PreUpdate) -> None:
        touched = self._touched.setdefault(table.name, {})
        touched.setdefault(update.rowid, update.opcode != apsw.SQLITE_INSERT)
        touched.setdefault(update.rowid_new, False)
        if not table.rowid_name or len(touched) > _MAX_TOUCHED_ROWS:
            del self._touched[table.name]
            self._record_reread(table.name)

    def _record_touched(self) -> None:
        """Read and record the rows that the statement changed in tables with virtual columns.

        For tables with virtual generated columns, SQLite's preupdate hook provides only the rowids.
        """
        touched, self._touched = self._touched, {}
        for name, rows in touched.items():
            table = self._tables.get(name)
            if table is None:  # the table was dropped
                continue
            exists = f"SELECT 1 FROM main.{quote_identifier(name)} WHERE {table.rowid_name} = ?"  # noqa: S608
            execute, remaining = self._connection.execute, []
            for rowid, existed in rows.items():
                if execute(exists, (rowid,)).fetchall():
                    remaining.append(rowid)
                # Deletions first, because other rows may now have their unique values.
                elif existed:
                    self._record_change(table, (rowid,), None)
            for rowid in remaining:
                self._record_current_rows(table, (rowid,) if rows[rowid] else None, rowid)

    def _record_change(self, table: LoggedTable, old: Row | None, new: Row | None) -> None:
        if table.number < 0:
            table.number = len(self._logged_tables)
            self._logged_tables.append(table)
        change = self._pack((table.number, old, new))
        if len(change) > MAX_CHANGE_BYTES:
            self._record_reread(table.name)
            return
        self._changes.append(change)
        self._size_bytes += len(change) + _CHANGE_BYTES
        if self._size_bytes > min(MAX_STATEMENT_CHANGE_BYTES, self._retention_bytes):
            names = self._reread.union(one.name for one in self._logged_tables)
            self._truncate(self._statement_start)
            for name in sorted(names):
                self._record_reread(name)

    def _record_reread(self, name: str) -> None:
        self._reread.add(name)
        self._changes.append(self._pack(("reread", name)))

    def _truncate(self, count: int) -> None:
        """Discard the buffered row changes after the first ``count``."""
        del self._changes[count:]
        self._size_bytes = sum(map(len, self._changes)) + _CHANGE_BYTES * count
        self._reread.clear()

    # --- statements -------------------------------------------------------------------------------
    @property
    def pending_count(self) -> int:
        """The number of recorded changes that are not yet written to the log table."""
        return len(self._changes)

    def rollback_to(self, count: int) -> None:
        """Discard the pending changes after the first ``count``, because they were rolled back."""
        if len(self._changes) > count:
            self._truncate(count)

    def on_blob_written(self) -> None:
        """Record the new row after an incremental blob write has completed."""
        if self._blob is not None:
            table, rowid, old = self._blob
            self._blob = None
            self._record_current_rows(table, old, rowid)

    def end_statement(self, sql: str, *, flush: bool) -> None:
        """Add a finished statement's schema changes and remaining row changes to the change log.

        The changes are buffered in memory. With ``flush``, the buffer is written to the log table
        now. Set ``flush`` if the next statement may be rolled back on its own.

        If ``sql`` is empty, no schema change is recorded. Use that after a rollback to a savepoint.
        """
        before = self._objects
        has_new_schema = self._refresh_schema() and self._objects != before
        if self._touched:
            self._record_touched()
        if has_new_schema and sql:
            self._record_schema(sql, before)
        if flush or self._size_bytes > _MAX_BUFFERED_BYTES:
            self.flush(ends_transaction=False)
        self._statement_start = len(self._changes)

    def _record_schema(self, sql: str, before: dict[tuple[str, str], tuple[str, str]]) -> None:
        changed = set(before.items()) ^ set(self._objects.items())
        tables = sorted({table for _, (table, _) in changed})
        created = ""
        if analyze(sql).words[:2] == ("create", "table"):
            created = next(name for kind, name in self._objects.keys() - before if kind == "table")
            sql = self._objects["table", created][1]  # the statement may be CREATE TABLE AS SELECT
        self._changes.append(self._pack(("schema", sql.strip(), tables)))
        if created in self._tables:
            self._record_current_rows(self._tables[created])

    def _record_current_rows(self, table: LoggedTable, old: Row | None = None, rowid: int | None = None) -> None:
        """Read rows from ``table``, and record them in the change log as new or updated rows.

        With ``rowid``, only that row is read, and ``old`` is recorded as its previous version.
        Otherwise all rows are read, as is needed for a newly created table.
        """
        columns = ", ".join(map(quote_identifier, table.columns))
        query = f"SELECT {columns} FROM main.{quote_identifier(table.name)}"  # noqa: S608
        if rowid is not None:
            query += f" WHERE {table.rowid_name} = ?"
        try:
            for row in self._connection.execute(query, None if rowid is None else (rowid,)):
                self._record_change(table, old, row)
                if table.name in self._reread:
                    return
        except UnicodeDecodeError:
            self._record_reread(table.name)

    def record_restore(self, replaced: ChangeLog) -> None:
        """Record in the change log, as one transaction, that the database was restored from a file.

        ``replaced`` is the change log of the database before the restore. The recorded transaction
        drops the old schema and creates the new one.

        The restored rows are not listed. Each table instead gets a "reread" record, which tells
        consumers to read the whole table again. Even consumers that ignore schema changes therefore
        notice the restore.
        """
        for (kind, name), (table, _) in reversed(replaced._objects.items()):
            sql = f"DROP {kind.upper()} IF EXISTS {quote_identifier(name)}"
            self._changes.append(self._pack(("schema", sql, [table])))
        tables_first = sorted(self._objects.items(), key=lambda item: item[0][0] != "table")
        self._changes += [self._pack(("schema", sql, [table])) for _, (table, sql) in tables_first]
        for name in self._tables:
            self._record_reread(name)
        self.flush(ends_transaction=True)

    def flush(self, *, ends_transaction: bool) -> None:
        """Write the pending changes to the log table, optionally marking the transaction's end."""
        if not self._changes and not ends_transaction:
            return
        with self._internal_statements():
            execute = self._connection.execute
            ((position, end_bytes, ended),) = execute(_LAST).fetchall()
            if ended:
                self.grown_bytes = 0
                if not self._changes:
                    return
            ((first_bytes,),) = execute(_SIZE).fetchall()
            before = end_bytes // _TRIM_BYTES
            chunks = self._chunks()
            data: bytes | None = next(chunks, self._pack([]))
            while data is not None:
                following = next(chunks, None)
                position, end_bytes = position + 1, end_bytes + len(data) + _ROW_BYTES
                execute(_INSERT, (position, end_bytes, ends_transaction and following is None, data))
                data = following
            if end_bytes // _TRIM_BYTES > before:
                execute(_TRIM, (end_bytes - self._retention_bytes,))
            ((last_bytes,),) = execute(_SIZE).fetchall()
            self.grown_bytes += last_bytes - first_bytes
            self.total_grown_bytes += last_bytes - first_bytes
        self._truncate(0)
        self._statement_start = 0
        for table in self._logged_tables:
            table.number = -1
        self._logged_tables.clear()

    def _chunks(self) -> Iterator[bytes]:
        """Yield the buffered changes in encoded chunks, one for each row of the change log table.

        Each chunk starts with the names and columns of all changed tables, so it can be decoded
        alone.
        """
        head = self._pack([(table.name, table.columns) for table in self._logged_tables])
        chunk, size_bytes = [head], 0
        for change in self._changes:
            if size_bytes > CHUNK_BYTES:
                yield b"".join(chunk)
                chunk, size_bytes = [head], 0
            chunk.append(change)
            size_bytes += len(change)
        if size_bytes:
            yield b"".join(chunk)

    # --- the schema -------------------------------------------------------------------------------
    def _refresh_schema(self) -> bool:
        """Reload the cached schema if it may have changed, and return whether it was reloaded."""
        execute = self._connection.execute
        token = self._schema_token()
        if token == self._token:
            return False
        self._token = None  # an error below must not leave a half-built cache valid
        ((retention_bytes,),) = execute(RETENTION_QUERY).fetchall()
        if bool(retention_bytes) != bool(self._retention_bytes):
            self._connection.preupdate_hook(self._on_preupdate if retention_bytes else None, id=_LOG)
            # Setting the authorizer makes SQLite recompile all statements. A DELETE that was
            # compiled without the hook would empty a whole table without reporting its rows.
            self._connection.authorizer = self._connection.authorizer
        self._retention_bytes = retention_bytes
        self._tables, self._objects = {}, {}
        if retention_bytes:
            self._load_tables()
        self._token = token
        return True

    def _load_tables(self) -> None:
        execute = self._connection.execute
        listed = sorted(list_main_tables(self._connection))
        backing = extension_backing_tables(self._connection)
        listed = [(name, "shadow" if name.lower() in backing else kind, without) for name, kind, without in listed]
        shadows = {name for name, kind, _ in listed if kind == "shadow"}
        for kind, name, table, sql in execute(_OBJECTS):
            if table not in shadows:
                self._objects[kind, name] = table, sql
        without_rowid = {
            name: without for name, kind, without in listed if kind == "table" and not name.startswith(_UNLOGGED)
        }
        columns = {name: execute(_COLUMNS, (name,)).fetchall() for name in without_rowid}
        self._tables = {
            name: LoggedTable(name, found, without_rowid=without_rowid[name]) for name, found in columns.items()
        }
        for name, table in self._tables.items():
            if table.has_virtual_columns and table.has_key:
                if execute(_KEY_INDEX, (name,)).fetchall():
                    table.rowid_name = ""  # the rowid is not the primary key
                elif table.rowid_name:
                    table.put_key_first(next(one for one, _, key in columns[name] if key))


# --- configuring and reading the log --------------------------------------------------------------
def change_log_setting(sql: str) -> str | None:
    """Return the value that ``sql`` sets if it is ``PRAGMA change_log``, else None."""
    pragma = analyze(sql).pragma
    return pragma.value if pragma is not None and pragma.name == "change_log" and pragma.is_on_main else None


def parse_retention_pragma(sql: str) -> int | None:
    """Return the retention in bytes that a ``PRAGMA change_log`` sets; None for other statements.

    Raises ValueError, with a message for the user, if the value is invalid or unsupported.
    """
    if (setting := change_log_setting(sql)) is None:
        return None
    word = setting.lower()
    retention_bytes = int(word) if word.isdecimal() and len(word) < _MAX_DIGITS else _WORDS.get(word, -1)
    if retention_bytes and retention_bytes < MIN_RETENTION_BYTES:
        raise ValueError(
            f"PRAGMA change_log must be ON, OFF, or the number of bytes to retain (at least {MIN_RETENTION_BYTES})"
        )
    if retention_bytes and not HAS_PREUPDATE_HOOK:
        raise ValueError(
            "cannot enable PRAGMA change_log: the leader's apsw was built without the preupdate hook. "
            "Install the apsw wheel from PyPI on every server"
        )
    return retention_bytes


def set_retention(session: Any, retention_bytes: int, newest: int) -> None:
    """Set how many bytes of row changes the change log retains. 0 disables and deletes the log.

    ``newest`` is the index of the last Raft entry. A new change log starts its sequence numbers
    (positions) from that index, so they keep increasing even if the log is disabled and enabled
    again.
    """
    execute = session.execute
    for (name,) in execute("SELECT name FROM sqlite_schema WHERE name GLOB ?", (f"{_RETENTION_PREFIX}*",)).fetchall():
        execute(f"DROP TABLE {name}")
    if not retention_bytes:
        execute(f"DROP TABLE IF EXISTS {_LOG}")
        return
    execute(
        f"CREATE TABLE IF NOT EXISTS {_LOG}(position INTEGER PRIMARY KEY, "
        "end_bytes INTEGER NOT NULL, ends INTEGER NOT NULL, data BLOB NOT NULL)"
    )
    execute(f"CREATE TABLE {_RETENTION_PREFIX}{retention_bytes}(empty)")
    if last := execute(_LAST).fetchall():
        # Trim now: the next write adds before it trims, which a database over its quota cannot.
        ((_, end_bytes, _),) = last
        execute(_TRIM, (end_bytes - retention_bytes,))
    else:
        execute(_INSERT, (newest << _ENTRY_BITS, 0, 1, msgpack.packb([])))


def reset_log(session: Any) -> None:
    """Empty the change log, because the database was changed without recording the changes.

    Positions skip ahead, so every consumer learns that it has missed changes.
    """
    if bounds := retained_position_range(session):
        session.execute(f"DELETE FROM {_LOG}")  # noqa: S608
        session.execute(_INSERT, (bounds[1] + 2, 0, 1, msgpack.packb([])))


def retained_position_range(session: Any) -> tuple[int, int] | None:
    """Return the first and last retained position of the change log; None if it is disabled."""
    if not session.execute(RETENTION_QUERY).fetchall()[0][0]:
        return None
    ((first_position, last),) = session.execute(_BOUNDS).fetchall()
    return first_position, last


def read_chunks_after(session: Any, position: int, max_bytes: int) -> list[ChangeChunk]:
    """Return the change log chunks after ``position``, until they add up to ``max_bytes``.

    At least one chunk is returned if there is any.
    """
    chunks = []
    for number, is_last, data in session.execute(_AFTER, (position,)):
        chunks.append(ChangeChunk(number, bool(is_last), data))
        max_bytes -= len(data)
        if max_bytes <= 0:
            break
    return chunks
