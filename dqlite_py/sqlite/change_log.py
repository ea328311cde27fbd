"""Changes of users' rows, written down in a table of ours beside them, in the same transaction.

So what is told of them is replicated, rolled back and copied with the rows themselves, and any
member can read it. A row of the table is a piece of one transaction: see ``Piece``. An empty table
whose name ends with a number says that changes are written down, and how many bytes of them stay.

SQLite tells of each row before it changes (its preupdate hook), those of triggers, foreign keys and
REPLACE among them. Where a table has columns that are computed when they are read, it tells rowids
alone: then rows are read when their statement has ended, and what they were before is not known but
for the key. Of texts that are not UTF-8, or too much, all that is written down is the table's name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

import apsw
import msgpack

from dqlite_py.sqlite.connections import without_views
from dqlite_py.sqltext import BLANKS, quoted, statement_pattern

KEPT_BYTES: Final = 64 << 20  # unless somebody says otherwise
KEPT_BYTES_MIN: Final = 1 << 20
PIECE_BYTES: Final = 32 << 10
CHANGE_BYTES_MAX: Final = 16 << 20  # of one row; longer ones are told of as their table alone
STATEMENT_BYTES_MAX: Final = 32 << 20  # of all that one statement changes, likewise
CAN_TELL: Final = hasattr(apsw.Connection, "preupdate_hook")  # not with every build of SQLite

Row: TypeAlias = tuple[Any, ...]
Unseen: TypeAlias = Callable[[], AbstractContextManager[None]]

_CHANGE_BYTES: Final = 50  # that Python needs for one besides
_ROW_BYTES: Final = 30  # of the log, besides its data
_HELD_BYTES: Final = 1 << 20  # in memory from one statement of a request to the next
_TOUCHED_MAX: Final = 100_000
_TRIM_BYTES: Final = 64 << 10  # which come before old ones go
_ENTRY_BITS: Final = 20  # no entry of the replicated log has more pieces than these can count
_LOG: Final = "_dqlite_changes"
_KEPT: Final = "_dqlite_changes_kept_"
_INSERT: Final = f"INSERT INTO {_LOG} VALUES(?, ?, ?, ?)"
_SIZE: Final = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
_LAST: Final = f"SELECT position, end_bytes, ends FROM {_LOG} ORDER BY position DESC LIMIT 1"  # noqa: S608
_TRIM: Final = f"""DELETE FROM {_LOG} WHERE position <
    (SELECT position FROM {_LOG} WHERE end_bytes > ? ORDER BY position LIMIT 1)"""  # noqa: S608
_AFTER: Final = f"SELECT position, ends, data FROM {_LOG} WHERE position > ? ORDER BY position"  # noqa: S608
_ENDS: Final = f"SELECT (SELECT min(position) FROM {_LOG}), (SELECT max(position) FROM {_LOG})"  # noqa: S608
ASKS: Final = f"""SELECT coalesce(max(CAST(substr(name, {len(_KEPT) + 1}) AS INTEGER)), 0)
    AS change_log FROM main.sqlite_schema WHERE name GLOB '{_KEPT}*'"""  # noqa: S608
_OBJECTS: Final = """SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB '_dqlite_*'"""
_COLUMNS: Final = """SELECT t.name, t.wr, c.name, c.hidden, c.pk
    FROM pragma_table_list t JOIN pragma_table_xinfo(t.name) c
    WHERE t.schema = 'main' AND t.type = 'table' AND t.name NOT GLOB 'sqlite_*'
    AND t.name NOT GLOB '_dqlite_*' ORDER BY t.name, c.cid"""
_KEY_INDEX: Final = "SELECT 1 FROM pragma_index_list(?) WHERE origin = 'pk'"
_SHADOWS: Final = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'"
_CREATES: Final = statement_pattern(rf"create{BLANKS}table\b")
_SWITCH: Final = statement_pattern(
    r"pragma\s+(?:main\s*\.\s*)?"
    r"change_log\s*(?:=\s*|\(\s*)['\"]?(\w+)['\"]?\s*+\)?[\s;]*"
)
_DIGITS_MAX: Final = 16
_WORDS: Final = {"off": 0, "no": 0, "false": 0, "on": KEPT_BYTES, "yes": KEPT_BYTES}
_ROWIDS: Final = ("rowid", "_rowid_", "oid")
_COMPUTED, _STORED = 2, 3  # when read, when written: pragma_table_xinfo's column `hidden`


class Table:
    """A table of users, as its rows are told of."""

    __slots__ = ("columns", "has_key", "is_computed", "name", "number", "rowid", "values")

    def __init__(
        self, name: str, columns: Sequence[tuple[str, int, int]], *, without_rowid: bool
    ) -> None:
        """``columns`` are names, with what SQLite says of how they are hidden, and of the key."""
        self.name = name
        self.number = -1  # among those of which the present statements tell
        self.is_computed = any(hidden == _COMPUTED for _, hidden, _ in columns)
        shown = [at for at, one in enumerate(columns) if one[1] not in (_STORED, _COMPUTED)]
        self.columns = [columns[at][0] for at in shown]
        self.values = None if len(shown) == len(columns) else _picked(shown)
        has_key = without_rowid or any(key for _, _, key in columns)
        taken = {column.lower() for column, _, _ in columns}
        free = [word for word in _ROWIDS if word not in taken]
        self.rowid = "" if without_rowid or not free else free[0]  # what it is called here
        self.has_key = has_key or not free
        if not self.has_key:
            self.columns.insert(0, self.rowid)

    def put_key_first(self, key: str) -> None:
        """Tell the column that is the rowid before the others."""
        if self.has_key:
            self.columns.remove(key)
            self.columns.insert(0, key)

    def row(self, rowid: int, found: Row) -> Row:
        """Return what is told of a row."""
        if self.values is not None:
            found = self.values(found)
        return found if self.has_key else (rowid, *found)


def _picked(shown: Sequence[int]) -> Any:
    pick = itemgetter(*shown)
    return pick if len(shown) > 1 else lambda row: (pick(row),)


class Piece(NamedTuple):
    """Changes of one transaction, or some of them.

    ``data`` is MessagePack: a list of tables as [name, columns]; then for each change the number of
    its table, the old row and the new one, either may be None, the old one may have its key alone,
    which is the first column then; or the texts "schema", a statement
    and the names of the tables that it is about; or "reread" and a table's name.
    """

    position: int
    ends: bool  # the transaction
    data: bytes


class ChangeLog:
    """Writes down what is changed through one connection, the writer's. Its thread only."""

    def __init__(
        self, connection: apsw.Connection, unseen: Unseen, schema_token: Callable[[], int]
    ) -> None:
        """The server's own statements run within ``unseen``.

        The cached tables are rebuilt whenever ``schema_token`` changes; see ``schema_identity``.
        """
        self._connection: Any = connection  # whose rows have any type
        self._unseen = unseen
        self._schema_token = schema_token
        self._token: int | None = None
        self._kept_bytes = 0  # 0: nothing is written down
        self._objects: dict[tuple[str, str], tuple[str, str]] = {}
        self._tables: dict[str, Table] = {}
        self._told: list[Table] = []
        self._changes: list[bytes] = []
        self._begun = 0  # how many there were when the present statement began
        self._size_bytes = 0
        self.grown_bytes = 0  # by which the log has made the database larger, in this transaction
        self._reread: set[str] = set()  # tables of which nothing more is told
        self._blob: tuple[Table, int, Row] | None = None  # a row before a part of it changes
        # Rowids that the present statement has touched in tables whose rows SQLite does not tell,
        # with whether there was a row before.
        self._touched: dict[str, dict[int, bool]] = {}
        self._pack = msgpack.Packer().pack

    def begin(self) -> bool:
        """Forget what was not written down; tell whether changes are to be."""
        if self._changes:
            self._forget(0)
        self._begun = 0
        self._touched.clear()
        self._look()
        return self._kept_bytes > 0

    # --- what SQLite tells ------------------------------------------------------------------------
    def _note(self, update: apsw.PreUpdate) -> None:
        """(hook) A row is about to change. What is raised here ends its statement."""
        table = self._tables.get(update.table_name)
        if table is None or table.name in self._reread:
            return
        if table.is_computed:
            self._touch(table, update)
            return
        try:
            old, new = update.old, update.new
        except UnicodeDecodeError:
            self._tell_reread(table.name)
            return
        if update.blob_write >= 0 and old is not None:  # the rest is told by ``blob_written``
            self._blob = table, update.rowid, table.row(update.rowid, old)
        else:
            self._tell(
                table,
                None if old is None else table.row(update.rowid, old),
                None if new is None else table.row(update.rowid_new, new),
            )

    def _touch(self, table: Table, update: apsw.PreUpdate) -> None:
        touched = self._touched.setdefault(table.name, {})
        touched.setdefault(update.rowid, update.opcode != apsw.SQLITE_INSERT)
        touched.setdefault(update.rowid_new, False)
        if not table.rowid or len(touched) > _TOUCHED_MAX:
            del self._touched[table.name]
            self._tell_reread(table.name)

    def _tell_touched(self) -> None:
        """Tell the rows as the statement has left them."""
        touched, self._touched = self._touched, {}
        for name, rows in touched.items():
            table = self._tables.get(name)
            if table is None:  # it went with them
                continue
            exists = f"SELECT 1 FROM main.{quoted(name)} WHERE {table.rowid} = ?"  # noqa: S608
            execute, left = self._connection.execute, []
            for rowid, was_there in rows.items():
                if execute(exists, (rowid,)).fetchall():
                    left.append(rowid)
                elif was_there:  # these first: others may have taken their unique values
                    self._tell(table, (rowid,), None)
            for rowid in left:
                self._tell_as_is(table, (rowid,) if rows[rowid] else None, rowid)

    def _tell(self, table: Table, old: Row | None, new: Row | None) -> None:
        if table.number < 0:
            table.number = len(self._told)
            self._told.append(table)
        change = self._pack((table.number, old, new))
        if len(change) > CHANGE_BYTES_MAX:
            self._tell_reread(table.name)
            return
        self._changes.append(change)
        self._size_bytes += len(change) + _CHANGE_BYTES
        if self._size_bytes > min(STATEMENT_BYTES_MAX, self._kept_bytes):
            names = self._reread.union(one.name for one in self._told)
            self._forget(self._begun)
            for name in sorted(names):
                self._tell_reread(name)

    def _tell_reread(self, name: str) -> None:
        self._reread.add(name)
        self._changes.append(self._pack(("reread", name)))

    def _forget(self, count: int) -> None:
        """Only the first ``count`` changes have happened."""
        del self._changes[count:]
        self._size_bytes = sum(map(len, self._changes)) + _CHANGE_BYTES * count
        self._reread.clear()

    # --- statements -------------------------------------------------------------------------------
    @property
    def count(self) -> int:
        """How many changes are not written down yet."""
        return len(self._changes)

    def undone(self, count: int) -> None:
        """All changes but the first ``count`` were taken back."""
        if len(self._changes) > count:
            self._forget(count)

    def blob_written(self) -> None:
        """A part of a blob was overwritten, and is there now."""
        if self._blob is not None:
            table, rowid, old = self._blob
            self._blob = None
            self._tell_as_is(table, old, rowid)

    def ran(self, sql: str, *, stays: bool) -> None:
        """A statement has ended. With ``stays`` the next one may be undone without it.

        ``sql`` is empty if it can not have changed the schema but back to what it was.
        """
        before = self._objects
        has_new_schema = self._look() and self._objects != before
        if self._touched:
            self._tell_touched()
        if has_new_schema and sql:
            self._tell_schema(sql, before)
        if stays or self._size_bytes > _HELD_BYTES:
            self.write(ends=False)
        self._begun = len(self._changes)

    def _tell_schema(self, sql: str, before: dict[tuple[str, str], tuple[str, str]]) -> None:
        changed = set(before.items()) ^ set(self._objects.items())
        tables = sorted({table for _, (table, _) in changed})
        made = ""
        if _CREATES.match(sql):
            made = next(name for kind, name in self._objects.keys() - before if kind == "table")
            sql = self._objects["table", made][1]  # it may have been made of a query
        self._changes.append(self._pack(("schema", sql.strip(), tables)))
        if made in self._tables:
            self._tell_as_is(self._tables[made])

    def _tell_as_is(self, table: Table, old: Row | None = None, rowid: int | None = None) -> None:
        """Tell of a row as it is in its table, or of all rows of a new one."""
        columns = ", ".join(map(quoted, table.columns))
        query = f"SELECT {columns} FROM main.{quoted(table.name)}"  # noqa: S608
        if rowid is not None:
            query += f" WHERE {table.rowid} = ?"
        try:
            for row in self._connection.execute(query, None if rowid is None else (rowid,)):
                self._tell(table, old, row)
                if table.name in self._reread:
                    return
        except UnicodeDecodeError:
            self._tell_reread(table.name)

    def write_restore(self, replaced: ChangeLog) -> None:
        """Record, as one transaction, that this database replaces the one of ``replaced``.

        The old schema is dropped and the new one created. Rows are not listed: every table gets a
        "reread", which also reaches consumers that ignore schema changes.
        """
        for (kind, name), (table, _) in reversed(replaced._objects.items()):
            sql = f"DROP {kind.upper()} IF EXISTS {quoted(name)}"
            self._changes.append(self._pack(("schema", sql, [table])))
        tables_first = sorted(self._objects.items(), key=lambda item: item[0][0] != "table")
        self._changes += [self._pack(("schema", sql, [table])) for _, (table, sql) in tables_first]
        for name in self._tables:
            self._tell_reread(name)
        self.write(ends=True)

    def write(self, *, ends: bool) -> None:
        """Write the changes down; ``ends`` says that their transaction ends with them."""
        if not self._changes and not ends:
            return
        with self._unseen():
            execute = self._connection.execute
            ((position, end_bytes, ended),) = execute(_LAST).fetchall()
            if ended:
                self.grown_bytes = 0
                if not self._changes:
                    return
            ((first_bytes,),) = execute(_SIZE).fetchall()
            before = end_bytes // _TRIM_BYTES
            pieces = self._pieces()
            data: bytes | None = next(pieces, self._pack([]))
            while data is not None:
                following = next(pieces, None)
                position, end_bytes = position + 1, end_bytes + len(data) + _ROW_BYTES
                execute(_INSERT, (position, end_bytes, ends and following is None, data))
                data = following
            if end_bytes // _TRIM_BYTES > before:
                execute(_TRIM, (end_bytes - self._kept_bytes,))
            ((last_bytes,),) = execute(_SIZE).fetchall()
            self.grown_bytes += last_bytes - first_bytes
        self._forget(0)
        self._begun = 0
        for table in self._told:
            table.number = -1
        self._told.clear()

    def _pieces(self) -> Iterator[bytes]:
        """Yield the changes in pieces, each with all tables."""
        head = self._pack([(table.name, table.columns) for table in self._told])
        piece, size_bytes = [head], 0
        for change in self._changes:
            if size_bytes > PIECE_BYTES:
                yield b"".join(piece)
                piece, size_bytes = [head], 0
            piece.append(change)
            size_bytes += len(change)
        if size_bytes:
            yield b"".join(piece)

    # --- the schema -------------------------------------------------------------------------------
    def _look(self) -> bool:
        """Know the schema as it is; tell whether it may have changed."""
        execute = self._connection.execute
        token = self._schema_token()
        if token == self._token:
            return False
        self._token = None  # an error below must not leave a half-built cache valid
        ((kept_bytes,),) = execute(ASKS).fetchall()
        if bool(kept_bytes) != bool(self._kept_bytes):
            self._connection.preupdate_hook(self._note if kept_bytes else None, id=_LOG)
            # SQLite compiles all statements anew then. One that was compiled without the hook would
            # empty a whole table without telling of its rows.
            self._connection.authorizer = self._connection.authorizer
        self._kept_bytes = kept_bytes
        self._tables, self._objects = {}, {}
        if kept_bytes:
            with without_views(self._connection):
                self._learn()
        self._token = token
        return True

    def _learn(self) -> None:
        execute = self._connection.execute
        shadows = {name for (name,) in execute(_SHADOWS)}
        for kind, name, table, sql in execute(_OBJECTS):
            if table not in shadows:
                self._objects[kind, name] = table, sql
        columns: dict[str, list[tuple[str, int, int]]] = {}
        without_rowid = {}
        for table, without, *column in execute(_COLUMNS):
            columns.setdefault(table, []).append(tuple(column))
            without_rowid[table] = bool(without)
        self._tables = {
            name: Table(name, found, without_rowid=without_rowid[name])
            for name, found in columns.items()
        }
        for name, table in self._tables.items():
            if table.is_computed and table.has_key:
                if execute(_KEY_INDEX, (name,)).fetchall():
                    table.rowid = ""  # is not the key
                elif table.rowid:
                    table.put_key_first(next(one for one, _, key in columns[name] if key))


# --- whoever asks -------------------------------------------------------------------------------
def is_switch(sql: str) -> bool:
    """Tell whether a statement wants changes kept, or none."""
    return _SWITCH.fullmatch(sql) is not None


def wanted(sql: str) -> int | None:
    """Return how many bytes of changes a statement wants kept; None if it is about something else.

    Raises ValueError, with what it should say.
    """
    found = _SWITCH.fullmatch(sql)
    if found is None:
        return None
    word = found[1].lower()
    kept_bytes = int(word) if word.isdecimal() and len(word) < _DIGITS_MAX else _WORDS.get(word, -1)
    if kept_bytes and kept_bytes < KEPT_BYTES_MIN:
        raise ValueError(
            f"PRAGMA change_log is ON, OFF, or how many bytes to keep, {KEPT_BYTES_MIN} at least"
        )
    if kept_bytes and not CAN_TELL:
        raise ValueError("the leader's apsw can not tell of changes: install its wheel from PyPI")
    return kept_bytes


def switch(session: Any, kept_bytes: int, newest: int) -> None:
    """Keep so many bytes of changes from now on, 0 for none; ``newest`` is the log's last entry.

    Positions only grow, though the log may begin anew: they begin with the entry's index.
    """
    execute = session.execute
    for (name,) in execute(
        "SELECT name FROM sqlite_schema WHERE name GLOB ?", (f"{_KEPT}*",)
    ).fetchall():
        execute(f"DROP TABLE {name}")
    if not kept_bytes:
        execute(f"DROP TABLE IF EXISTS {_LOG}")
        return
    execute(
        f"CREATE TABLE IF NOT EXISTS {_LOG}(position INTEGER PRIMARY KEY, "
        "end_bytes INTEGER NOT NULL, ends INTEGER NOT NULL, data BLOB NOT NULL)"
    )
    execute(f"CREATE TABLE {_KEPT}{kept_bytes}(empty)")
    if last := execute(_LAST).fetchall():
        # Trim now: the next write adds before it trims, which a database over its quota cannot.
        ((_, end_bytes, _),) = last
        execute(_TRIM, (end_bytes - kept_bytes,))
    else:
        execute(_INSERT, (newest << _ENTRY_BITS, 0, 1, msgpack.packb([])))


def begin_anew(session: Any) -> None:
    """Forget all that is kept, because something was changed since that nobody wrote down.

    Whoever followed is told so: its position is no longer one behind which everything is kept.
    """
    if found := ends(session):
        session.execute(f"DELETE FROM {_LOG}")  # noqa: S608
        session.execute(_INSERT, (found[1] + 2, 0, 1, msgpack.packb([])))


def ends(session: Any) -> tuple[int, int] | None:
    """Return the first and the last position that is kept, None if nothing is written down."""
    if not session.execute(ASKS).fetchall()[0][0]:
        return None
    ((first, last),) = session.execute(_ENDS).fetchall()
    return first, last


def after(session: Any, position: int, most_bytes: int) -> list[Piece]:
    """Return what was written down behind a position; at least one piece if there is any."""
    found = []
    for number, is_last, data in session.execute(_AFTER, (position,)):
        found.append(Piece(number, bool(is_last), data))
        most_bytes -= len(data)
        if most_bytes <= 0:
            break
    return found
