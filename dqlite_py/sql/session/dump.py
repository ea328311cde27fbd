"""SQL dumps: the statements that recreate a database, for ``.dump`` and ``iterdump()``.

A dump preserves rowids, because full-text indexes and applications refer to them. A virtual table
is normally dumped as INSERT statements into that table. Some virtual tables, such as contentless
full-text indexes, cannot be reproduced that way. The dump then writes their shadow tables directly,
as the ``sqlite3`` shell does. Such a dump can be loaded by SQLite itself or through the HTTP
endpoint /db/load, but not through this driver or its SQL shell.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import chain, pairwise, zip_longest
from pathlib import Path
from sqlite3 import SQLITE_TOOBIG
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import quote_identifier, token_texts
from dqlite_py.lib.sqltext.lexer import TOKEN
from dqlite_py.sql.session.exceptions import DatabaseError, DataError, ProgrammingError
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.values import UnadaptedValue

Row = tuple[Any, ...]
QueryFunction = Callable[[str, Row], Iterable[Row]]
"""A function that runs a statement with parameters on the database and returns unconverted rows."""

FOREIGN_KEYS_OFF: Final = "PRAGMA foreign_keys=OFF;"  # a table may precede one that it refers to
BEGIN: Final = "BEGIN TRANSACTION;"
COMMIT: Final = "COMMIT;"

# One INSERT holds many rows, because each statement has a fixed cost when it is loaded.
_STATEMENT_BYTES: Final = 64 << 10
_PAGE_ROWS: Final = 1024
_MAX_COLUMNS: Final = 2000  # SQLite's limit, which also applies to a SELECT and to VALUES
_ROWID_NAMES: Final = ("rowid", "_rowid_", "oid")
_VOCABULARIES: Final = {"fts5": "fts5vocab({}, instance)", "fts4": "fts4aux({})"}
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")

_OBJECTS: Final = """
    SELECT type, name, tbl_name, sql, type = 'table' AND rootpage = 0 FROM sqlite_schema
    WHERE sql NOT NULL AND name NOT LIKE 'sqlite~_%' ESCAPE '~'
    AND tbl_name NOT LIKE '~_dqlite~_%' ESCAPE '~' ORDER BY type <> 'table', rowid
"""
_HAS_FOREIGN_KEYS: Final = """
    SELECT 1 FROM sqlite_schema AS s, pragma_foreign_key_list(s.name) WHERE s.type = 'table' LIMIT 1
"""
# Text and blobs are fetched as bytes with a type letter in front, because quote() cuts text at a
# NUL and text need not be valid UTF-8. Older versions of quote() write infinity as a name.
_VALUE: Final = """CASE typeof({0}) WHEN 'text' THEN CAST('t' || {0} AS BLOB)
    WHEN 'blob' THEN CAST('b' || {0} AS BLOB) WHEN 'real' THEN
    CASE {0} + 0 WHEN 9e999 THEN '9e999' WHEN -9e999 THEN '-9e999' ELSE quote({0}) END
    ELSE quote({0}) END"""


class _SchemaObject(NamedTuple):
    """A row of sqlite_schema: a table, index, view or trigger."""

    kind: str
    name: str
    table: str
    sql: str
    is_virtual: bool


class _Layout(NamedTuple):
    """The columns of a table that a dump reads and writes; all names are quoted."""

    table: str
    columns: list[str]
    rowid: str = ""  # the name under which the rowid can be read, if there is one
    has_hidden_rowid: bool = False  # no column holds the rowid
    is_virtual: bool = False
    rowids: str = ""  # a query for the rowids to dump; empty for all


def dump_file(path: str, names: Sequence[str] = (), *, with_dependents: bool = False) -> Iterator[str]:
    """Yield the SQL statements that recreate the database file at ``path``.

    The file must not change meanwhile. ``names`` and ``with_dependents`` select the objects, as in
    ``dump_statements``. Raises DatabaseError if SQLite cannot read the file.
    """
    with open_file_query_function(path) as query:
        yield from dump_statements(query, names, with_dependents=with_dependents)


def open_database_read_only(path: str) -> apsw.Connection:
    """Open a database file read-only with apsw, because Python's ``sqlite3`` may be too old to
    parse the file's schema.
    """
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(f"{Path(path).absolute().as_uri()}?immutable=1", flags)
    connection.collation_needed(_add_collation)
    return connection


@contextmanager
def open_file_query_function(path: str) -> Iterator[QueryFunction]:
    """Open a database file, and yield a function that runs SQL queries on it.

    Raises DatabaseError if SQLite cannot read the file.
    """
    try:
        with closing(open_database_read_only(path)) as connection:
            yield connection.execute
    except apsw.Error as error:
        raise DatabaseError(f"cannot dump the database: {error}") from error


def _add_collation(connection: apsw.Connection, name: str) -> None:
    """Register a placeholder for a collation that the schema names but this process lacks.

    SQLite can then open the tables. A dump only scans them, so the placeholder is never called.
    """
    connection.create_collation(name, lambda left, right: (left > right) - (left < right))


def session_query_function(session: Session, run: Callable[[Any], Any]) -> QueryFunction:
    """Return a function that runs SQL queries through a driver session, so that they see its
    uncommitted rows.
    """

    def query(sql: str, parameters: Row) -> Iterator[Row]:
        own = tuple(map(UnadaptedValue, parameters))  # the program's adapters must not change them
        with closing(run(session.execute(sql, own))) as rows:
            while page := run(rows.fetch(_PAGE_ROWS)):
                yield from page

    return query


def dump_statements(query: QueryFunction, names: Sequence[str] = (), *, with_dependents: bool = False) -> Iterator[str]:
    """Yield the statements that recreate a database, each with its semicolon.

    They form one transaction, so a truncated dump lacks its COMMIT and loads nothing.

    ``names`` restricts the dump to some objects; each is a name or else a LIKE pattern. If
    ``with_dependents`` is set, tables come with their indexes and triggers, and a name that matches
    nothing raises ProgrammingError.
    """
    schema = [_SchemaObject._make(row) for row in query(_OBJECTS, ())]
    chosen = _select_objects(query, schema, names, with_dependents=with_dependents) if names else schema
    virtual = {entry.name: _VirtualTable(query, entry) for entry in chosen if entry.is_virtual}
    shadows = {name for table in virtual.values() for name in table.shadows}
    needs_sqlite = not all(table.can_be_refilled for table in virtual.values())
    if needs_sqlite or any(query(_HAS_FOREIGN_KEYS, ())):
        yield FOREIGN_KEYS_OFF
    yield BEGIN  # after these two lines, the sqlite3 shell allows writes to the schema
    tables = [entry for entry in chosen if entry.kind == "table" and entry.name not in shadows]
    for entry in tables:
        yield from virtual[entry.name].dump(schema) if entry.is_virtual else _table(query, entry)
    yield from _sequences(query, tables, all_tables=not names)
    if not names:
        yield from _header_fields(query)
    yield from (_add_semicolon(entry.sql) for entry in chosen if entry.kind != "table")
    if not names:
        yield from _statistics(query)
    yield COMMIT


def schema_names_matching(query: QueryFunction, pattern: str) -> list[str]:
    """Return the names in the schema that match a LIKE pattern."""
    return [row[0] for row in query("SELECT name FROM sqlite_schema WHERE name LIKE ?", (pattern,))]


def _select_objects(
    query: QueryFunction, schema: list[_SchemaObject], names: Sequence[str], *, with_dependents: bool
) -> list[_SchemaObject]:
    existing = {sqltext.fold_case(entry.name) for entry in schema}
    wanted: set[str] = set()
    for name in names:
        matches = [name] if sqltext.fold_case(name) in existing else schema_names_matching(query, name)
        if with_dependents and not matches:
            raise ProgrammingError(f"cannot dump {name!r}: no table matches this name or pattern")
        wanted.update(map(sqltext.fold_case, matches))
    return [entry for entry in schema if sqltext.fold_case(entry.table if with_dependents else entry.name) in wanted]


def _add_semicolon(sql: str) -> str:
    """Terminate an SQL statement with a semicolon, outside of any trailing comment.

    The stored SQL of a view or an index may end in a comment, which would swallow the semicolon.
    """
    *_, last = (token.group() for token in TOKEN.finditer(sql))
    if last.startswith("--"):
        return f"{sql}\n;"
    is_open_comment = last.startswith("/*") and not last[2:].endswith("*/")
    return f"{sql} */;" if is_open_comment else f"{sql};"


def _sequences(query: QueryFunction, tables: list[_SchemaObject], *, all_tables: bool) -> Iterator[str]:
    """Yield the statements that restore the AUTOINCREMENT counters of ``tables``.

    Nothing is yielded if no table uses AUTOINCREMENT, because sqlite_sequence may then not exist.
    """
    names = [entry.name for entry in tables if "AUTOINCREMENT" in map(str.upper, token_texts(entry.sql))]
    if not names:
        return
    where = "" if all_tables else f" WHERE name IN ({','.join(map(_text, names))})"
    yield f"DELETE FROM sqlite_sequence{where};"  # noqa: S608
    yield from _internal_table_inserts(query, "sqlite_sequence", ("name", "seq"), where)


def _statistics(query: QueryFunction) -> Iterator[str]:
    """Yield the statements that restore the query planner's statistics in sqlite_stat1.

    sqlite_stat4 is left out, because most builds of SQLite lack it.
    """
    if schema_names_matching(query, "sqlite_stat1"):
        yield "ANALYZE sqlite_schema;"  # creates the table
        where = " WHERE tbl NOT GLOB '_dqlite_*'"
        yield from _internal_table_inserts(query, "sqlite_stat1", ("tbl", "idx", "stat"), where)


def _header_fields(query: QueryFunction) -> Iterator[str]:
    for pragma in ("application_id", "user_version"):
        ((value,),) = query(f"PRAGMA {pragma}", ())
        if value:
            yield f"PRAGMA {pragma}={value};"


def _internal_table_inserts(query: QueryFunction, table: str, columns: Sequence[str], where: str) -> Iterator[str]:
    """Yield INSERT statements that recreate rows of an internal table, such as sqlite_sequence.

    ``where`` is the WHERE clause that selects the rows.
    """
    values = ",".join(map(_VALUE.format, columns))
    rows = query(f"SELECT {values} FROM {table}{where}", ())  # noqa: S608
    yield from _batches(quote_identifier(table), list(map(quote_identifier, columns)), rows)


# --- ordinary tables ------------------------------------------------------------------------------
def _table(query: QueryFunction, entry: _SchemaObject) -> Iterator[str]:
    yield _add_semicolon(entry.sql)
    yield from _inserts(query, _layout(query, entry.name))


def _layout(query: QueryFunction, name: str, *, is_virtual: bool = False) -> _Layout:
    info = list(query("SELECT name, hidden, pk FROM pragma_table_xinfo(?)", (name,)))
    columns = [quote_identifier(column) for column, hidden, _ in info if not hidden]
    free = [word for word in _ROWID_NAMES if all(word != row[0].lower() for row in info)]
    without_rowid = any(row[4] for row in query(f"PRAGMA table_list({quote_identifier(name)})", ()))
    if without_rowid or not free or len(columns) == _MAX_COLUMNS:
        return _Layout(quote_identifier(name), columns, is_virtual=is_virtual)
    key_index = any(query("SELECT 1 FROM pragma_index_list(?) WHERE origin = 'pk'", (name,)))
    is_hidden = key_index or not any(in_key for _, _, in_key in info)
    return _Layout(quote_identifier(name), columns, free[0], is_hidden, is_virtual)


def _inserts(query: QueryFunction, layout: _Layout) -> Iterator[str]:
    """Yield the INSERT statements that recreate a table's rows with their original rowids.

    If the table has no column for its rowid, the statements omit the rowids as long as these are
    consecutive from 1, because SQLite then assigns the same numbers. After the first gap, and for a
    virtual table, the rowids are written explicitly.
    """
    rows = _scan(query, layout)
    if not layout.has_hidden_rowid:
        yield from _batches(layout.table, layout.columns, (row[bool(layout.rowid) :] for row in rows))
        return
    after_gap: list[Row] = []

    def consecutive() -> Iterator[Row]:
        for expected, row in enumerate(rows, 1):
            if row[0] != expected:
                after_gap.append(row)
                return
            yield row[1:]

    if not layout.is_virtual:
        yield from _batches(layout.table, layout.columns, consecutive())
    yield from _batches(layout.table, [layout.rowid, *layout.columns], chain(after_gap, rows))


def _scan(query: QueryFunction, layout: _Layout) -> Iterator[Row]:
    """Yield all rows of a table, each preceded by its rowid if that can be read.

    Inside a transaction, the server limits the size of a result. If that limit is hit, the scan
    continues page by page.
    """
    limit, count, last = -1, 0, None
    while True:
        before = count
        try:
            for row in query(*_page(layout, limit, count, last)):
                count, last = count + 1, row[0]
                yield row
        except DataError as error:
            if error.sqlite_errorcode != SQLITE_TOOBIG or limit == 1:
                raise
            limit = _PAGE_ROWS if limit < 0 else max(1, limit // 4)
            continue
        if limit < 0 or count - before < limit:
            return
        limit += limit // 4 + 1


def _page(layout: _Layout, limit: int, count: int, last: Any) -> tuple[str, Row]:
    """Return the SELECT statement and its parameters for the next page of a table scan.

    The page has at most ``limit`` rows. ``count`` rows have been read so far, and ``last`` is the
    rowid of the last one.
    """
    values, rowid = ",".join(map(_VALUE.format, layout.columns)), layout.rowid
    source = layout.table if layout.is_virtual else f"{layout.table} NOT INDEXED"
    if not rowid:
        return f"SELECT {values} FROM {source} LIMIT ? OFFSET ?", (limit, count)  # noqa: S608
    where, after = (f"WHERE {rowid} > ?", (last,)) if count else ("WHERE 1", ())
    if layout.rowids:
        where += f" AND +{rowid} IN ({layout.rowids})"
    sql = f"SELECT {rowid}, {values} FROM {source} {where} ORDER BY {rowid} LIMIT ?"  # noqa: S608
    return sql, (*after, limit)


def _batches(table: str, columns: Sequence[str], rows: Iterable[Row]) -> Iterator[str]:
    head = f"INSERT INTO {table}({','.join(columns)}) VALUES"
    batch: list[str] = []
    size = 0
    for row in rows:
        if size > _STATEMENT_BYTES:
            yield f"{head}{','.join(batch)};"
            batch, size = [], 0
        values = ",".join(map(_literal, row))
        batch.append(f"({values})")
        size += len(values)
    if batch:
        yield f"{head}{','.join(batch)};"


def _literal(value: str | bytes | int) -> str:
    """Convert a value that the dump has fetched from a table into an SQL literal.

    An integer is a rowid, and a string is already a literal (a number or NULL). Both are used
    unchanged. Text and blobs both arrive as bytes, with a first byte that says which of the two
    they are.
    """
    if not isinstance(value, bytes):
        return str(value)
    data = value[1:]
    if value.startswith(b"b"):
        return f"X'{data.hex().upper()}'"
    text = data.decode(errors="replace")
    if _CONTROL.search(text) or text.encode() != data:
        return f"CAST(X'{data.hex().upper()}' AS TEXT)"
    if "\r" not in text:
        return _text(text)
    # Shells and editors translate line ends, so a carriage return must not appear in the dump.
    marker, number = "\\r", 0
    while marker in text:
        number = 2 * number + 1
        marker = f"(\\r{number})"
    marked = text.replace("\r", marker)
    return f"replace({_text(marked)},'{marker}',char(13))"


def _text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


# --- virtual tables -------------------------------------------------------------------------------
class _VirtualTable:
    """A virtual table, such as a full-text index, that is being written to an SQL dump.

    To learn which shadow tables hold its data, the class creates the same virtual table in a
    temporary database.
    """

    def __init__(self, query: QueryFunction, entry: _SchemaObject) -> None:
        self._query = query
        self._entry = entry
        words = [word.strip("'\"`[]").lower() for word in token_texts(entry.sql)]
        self._words = words[words.index("using") + 1 :]
        self._module = self._words[0]
        self.shadows: set[str] = set()
        try:
            with closing(self._create_in_scratch()) as scratch:
                self.shadows = set(_table_names(scratch)) - {entry.name}
        except apsw.SQLError:  # an unknown module or tokenizer, or it needs another table
            self.can_be_refilled = False
            self.shadows = self._declared_shadows()
            return
        if self._module == "fts3":  # FTS3 creates its _stat table on demand
            self.shadows |= self._declared_shadows() & {f"{entry.name}_stat"}
        self.can_be_refilled = self._option("content") is None or self._index_follows_content()

    def dump(self, schema: list[_SchemaObject]) -> Iterator[str]:
        """Yield the statements that create and fill the table."""
        entry = self._entry
        if self.can_be_refilled:
            yield _add_semicolon(entry.sql)
            yield from self._refill()
            return
        name, sql = _text(entry.name), _text(entry.sql)
        yield "PRAGMA writable_schema=ON;"
        yield f"INSERT INTO sqlite_master VALUES('table',{name},{name},0,{sql});"
        for shadow in schema:
            if shadow.name in self.shadows:
                yield from _table(self._query, shadow)
        yield "PRAGMA writable_schema=RESET;"

    def _refill(self) -> Iterator[str]:
        if not self.shadows:  # a view of another table's data, such as fts5vocab
            return
        name = self._entry.name
        if self._module == "fts5":
            settings = f"""SELECT quote(k), quote(v) FROM {quote_identifier(f"{name}_config")}
                WHERE k <> 'version'"""  # noqa: S608
            yield from _batches(quote_identifier(name), [quote_identifier(name), "rank"], self._query(settings, ()))
        layout = _layout(self._query, name, is_virtual=True)
        if self._option("languageid") is not None:
            hidden = "SELECT name FROM pragma_table_xinfo(?) ORDER BY cid DESC LIMIT 1"
            layout.columns.extend(quote_identifier(row[0]) for row in self._query(hidden, (name,)))
        if self._option("content") is not None and f"{name}_docsize" in self.shadows:
            # The index may cover only some rows of its external content.
            docsize = quote_identifier(f"{name}_docsize")
            layout = layout._replace(rowids=f"SELECT rowid FROM {docsize}")  # noqa: S608
        yield from _inserts(self._query, layout)

    def _option(self, name: str) -> str | None:
        """Return the value of a ``name=value`` argument in the CREATE VIRTUAL TABLE statement, or
        None.

        Abbreviated names match too, because FTS5 accepts them.
        """
        for (key, sign), (_, value) in pairwise(pairwise(self._words)):
            if key and sign == "=" and name.startswith(key):
                return value
        return None

    def _declared_shadows(self) -> set[str]:
        """Return the names of this virtual table's shadow tables, as ``PRAGMA table_list`` reports
        them.
        """
        rows = self._query("SELECT name FROM pragma_table_list WHERE type = 'shadow'", ())
        return {name for (name,) in rows if name.rpartition("_")[0] == self._entry.name}

    def _create_in_scratch(self) -> apsw.Connection:
        scratch = apsw.Connection("")  # a temporary file, deleted on close
        try:
            scratch.execute("BEGIN")
            scratch.execute(self._entry.sql)
        except BaseException:
            scratch.close()
            raise
        return scratch

    def _index_follows_content(self) -> bool:
        """Return whether this external-content full-text index can be rebuilt from its content
        table.

        The check rebuilds the index in a temporary database, and compares its terms with those of
        the original.
        """
        if self._module not in _VOCABULARIES or not self._option("content"):
            return False
        with closing(self._create_in_scratch()) as refilled, closing(self._create_in_scratch()) as copied:
            try:
                for sql in self._refill():
                    refilled.execute(sql)
            except (apsw.Error, DatabaseError):  # copying the shadow tables needs no content
                return False
            for shadow in self.shadows:
                copied.execute(f"DELETE FROM {quote_identifier(shadow)}")  # noqa: S608
                for sql in _inserts(self._query, _layout(self._query, shadow)):
                    copied.execute(sql)
            terms = zip_longest(self._terms(refilled), self._terms(copied))
            return all(left == right for left, right in terms)

    def _terms(self, scratch: apsw.Connection) -> Iterable[Row]:
        vocabulary = _VOCABULARIES[self._module].format(quote_identifier(self._entry.name))
        scratch.execute(f"COMMIT; CREATE VIRTUAL TABLE _dqlite_terms USING {vocabulary}")
        columns = [row[1] for row in scratch.execute("PRAGMA table_info(_dqlite_terms)")]
        values = ",".join(f"CAST({quote_identifier(str(column))} AS BLOB)" for column in columns)
        return scratch.execute(f"SELECT {values} FROM _dqlite_terms")  # noqa: S608


def _table_names(scratch: apsw.Connection) -> list[str]:
    rows = scratch.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
    return [str(name) for (name,) in rows]
