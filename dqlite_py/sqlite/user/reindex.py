"""Detection and rebuilding of indexes whose content depends on the SQLite version.

SQLite 3.53 converts 0.1 + 0.2 to a text with 17 digits, and 3.51 to one with 15. An index on such
an expression is correct for only one version: another version cannot find the entry of a row that
it deletes, and reports the database as malformed.

Only leaders produce pages. Each leader stamps its SQLite version into the schema, as the name of an
empty table. Before its first write, a leader with another version checks the indexes that may
differ and rebuilds those that do. A member whose version differs from the stamp leaves queries that
use such an index to the leader.

An expression is version-independent if it cannot convert between numbers and texts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from dqlite_py import sqltext
from dqlite_py.sqlite.connections import SQLITE_VERSION, views_disabled
from dqlite_py.sqlite.extensions import extensions_of
from dqlite_py.sqlite.writers import schema_source
from dqlite_py.sqltext import quote_identifier

Connection: TypeAlias = Any  # an apsw connection; its rows are untyped

VERSION_STAMP_PREFIX: Final = "_dqlite_sqlite_"
# For all indexes of a database, which must fit in one transaction.
MAX_REINDEX_BYTES: Final = 32 << 20
_INDEXES: Final = """
    SELECT i.name, i.tbl_name, i.rootpage, i.sql, t.sql FROM sqlite_schema i
    JOIN sqlite_schema t ON t.type = 'table' AND t.name = i.tbl_name
    WHERE i.type = 'index' AND i.name NOT GLOB '_dqlite_*' AND (
        EXISTS (SELECT 1 FROM temp.pragma_index_xinfo(i.name, 'main') WHERE cid = -2)
        OR EXISTS (SELECT 1 FROM temp.pragma_index_list(i.tbl_name, 'main') l WHERE l.name = i.name AND partial)
        OR EXISTS (SELECT 1 FROM temp.pragma_index_xinfo(i.name, 'main') x
            JOIN temp.pragma_table_xinfo(i.tbl_name, 'main') c ON c.cid = x.cid WHERE c.hidden IN (2, 3)))"""
_STAMPS: Final = f"SELECT name FROM sqlite_schema WHERE name GLOB '{VERSION_STAMP_PREFIX}*'"  # noqa: S608
_VIRTUAL: Final = "SELECT 1 FROM {} WHERE sql LIKE 'create virtual%' LIMIT 1"
# A trigger may call changes() directly or through a view.
_CALLS_CHANGES: Final = """SELECT 1 FROM {}
    WHERE type IN ('trigger', 'view') AND sql LIKE '%changes%' LIMIT 1"""
_COLUMNS: Final = "SELECT name, type, hidden FROM temp.pragma_table_xinfo(?, 'main')"
_COMPARES: Final = frozenset(("=", "<", ">", "is", "not"))
_PLAIN: Final = _COMPARES | frozenset(
    (
        "(", ")", ",", "!", "null", "and", "or", "where", "asc", "desc",
        "collate", "nocase", "binary", "rtrim",
    )
)  # fmt: skip
_TEXT_FUNCTIONS: Final = frozenset(
    (
        "lower", "upper", "trim", "ltrim", "rtrim", "length",
        "coalesce", "ifnull", "nullif",
    )
)  # fmt: skip
_MAX_PROBLEMS: Final = 100  # SQLite reports no more for one table, even if there are more
_MISSING_CALLEE_ERRORS: Final = ("no such function", "unknown function", "no such collation")
_OPENS: Final = ("OpenRead", "OpenWrite", "ReopenIdx")


class VersionDependentIndex(NamedTuple):
    """An index whose content may depend on the SQLite version.

    ``stored_columns`` has the name and expression of the stored generated columns that it may use.
    """

    name: str
    table: str
    root_page: int
    sql: str
    stored_columns: tuple[tuple[str, str], ...]


def version_dependent_indexes(session: Connection) -> list[VersionDependentIndex]:
    """Return the indexes whose content may depend on the SQLite version."""
    indexes = []
    for name, table, root_page, sql, table_sql in session.execute(_INDEXES).fetchall():
        columns = session.execute(_COLUMNS, (table,)).fetchall()
        generated = {column.lower() for column, _, hidden in columns if hidden in (2, 3)}
        texts = {column.lower(): _is_text(kind) for column, kind, _ in columns}
        words = [one.group().strip('"`[]').lower() for one in sqltext.tokens(sql or "")]
        uses_generated = not sql or not generated.isdisjoint(words)
        if not uses_generated and _is_version_independent(words[words.index("on") + 2 :], texts):
            continue
        stored = [column for column, _, hidden in columns if hidden == 3 and uses_generated]
        terms = tuple((column, _generated_expression(table_sql, column)) for column in stored)
        indexes.append(VersionDependentIndex(name, table, root_page, sql, terms))
    return indexes


def _is_text(kind: str) -> bool:
    """Return whether a column of this declared type has text affinity."""
    kind = kind.upper()
    return "INT" not in kind and any(part in kind for part in ("CHAR", "CLOB", "TEXT"))


def _is_version_independent(words: Sequence[str], texts: Mapping[str, bool]) -> bool:
    """Return whether all SQLite versions compute the same value for the expression ``words``."""
    only_texts = all(texts.get(word, True) for word in words)
    for at, word in enumerate(words):
        following = words[at + 1] if at + 1 < len(words) else ""
        # A function call, even if a column has the same name.
        if following == "(" and word not in _PLAIN:
            if not _is_call_on_texts(words[at:], texts):
                return False
            continue
        is_text = word[:1] == "'"
        is_constant = word.isdecimal() or (is_text and (only_texts or not _has_digit(word)))
        if not (word in texts or word in _PLAIN or is_constant):
            return False
        # Comparing two columns may convert the value of one to the affinity of the other.
        if word in _COMPARES and not only_texts and (following in texts or following == "("):
            return False
    return True


def _is_call_on_texts(words: Sequence[str], texts: Mapping[str, bool]) -> bool:
    """Return whether the tokens ``words`` begin with a call such as lower() on text values only.

    Such a call converts no number to text, so all SQLite versions give the same result.
    """
    if words[0] not in _TEXT_FUNCTIONS:
        return False
    end = next((at for at, word in enumerate(words) if word == ")"), len(words))
    return all(texts.get(word, True) for word in words[1:end]) and "(" not in words[2:end]


def _has_digit(word: str) -> bool:
    return any(map(str.isdecimal, word))


def _generated_expression(table_sql: str, column: str) -> str:
    """Return the expression of a generated column from its CREATE TABLE statement."""
    depth, begins, is_column = 0, -1, False
    before = ""
    for token in sqltext.tokens(table_sql):
        word = token.group()
        if depth == 1 and before in ("(", ","):
            is_column = word.strip('"`[]').lower() == column.lower()
        if word == "(":
            depth += 1
            if depth == 2 and is_column and before.lower() == "as":
                begins = token.end()
        elif word == ")":
            depth -= 1
            if depth == 1 and begins >= 0:
                return table_sql[begins : token.start()]
        before = word
    return "NULL"


# --- on the leader --------------------------------------------------------------------------------
def write_version_stamp(session: Connection) -> None:
    """Record this SQLite version in the schema if the content of any SQL index depends on it.

    The version is stored as the name of an empty table, and records of other versions are removed.
    All indexes must already be correct for this version.
    """
    current = [name for (name,) in session.execute(_STAMPS)]
    wanted = [_version_stamp(session)] if version_dependent_indexes(session) else []
    if current != wanted:
        for name in current:
            session.execute(f"DROP TABLE {quote_identifier(name)}")
        for name in wanted:
            session.execute(f"CREATE TABLE {quote_identifier(name)}(empty)")


def has_current_version_stamp(session: Connection) -> bool:
    """Return whether the schema records that this SQLite version built the database's indexes."""
    return [name for (name,) in session.execute(_STAMPS)] == [_version_stamp(session)]


def _version_stamp(session: Connection) -> str:
    """Return the stamp of this SQLite version and its extensions, whose functions an index may call."""
    return VERSION_STAMP_PREFIX + SQLITE_VERSION + extensions_of(session).version_suffix


class DroppedIndex(NamedTuple):
    """An index that was dropped because it could not be rebuilt, with the SQL to recreate it."""

    index_name: str
    reason: str
    sql: str


def rebuild_stale_indexes(session: Connection) -> list[DroppedIndex]:
    """Rebuild the SQL indexes whose entries differ from what this SQLite version computes.

    The version is then recorded in the schema. An index that cannot be rebuilt is dropped. Returns
    the dropped indexes.
    """
    by_table: dict[str, list[VersionDependentIndex]] = {}
    for index in version_dependent_indexes(session):
        by_table.setdefault(index.table, []).append(index)
    dropped: list[DroppedIndex] = []
    left_bytes = MAX_REINDEX_BYTES
    for table, indexes in by_table.items():
        check = f"PRAGMA integrity_check({quote_identifier(table)})"
        try:
            problems = [str(row[0]).rpartition(" index ")[2] for row in session.execute(check)]
        except (apsw.SQLError, apsw.TooBigError):
            continue  # the table needs a collation or a function that only a client has
        for index in list(indexes):
            if index.name not in problems and len(problems) < _MAX_PROBLEMS:
                continue
            left_bytes -= _size(session, index.name)
            if reason := _reindex(session, index, fits=left_bytes >= 0):
                dropped.append(_drop(session, index, reason))
                indexes.remove(index)
        # This must come after the rebuild, because an update must find the row in every index.
        used_bytes, reason = _recompute_stored_columns(session, table, indexes, left_bytes)
        left_bytes -= used_bytes
        if reason:
            dropped += [_drop(session, index, reason) for index in indexes]
    write_version_stamp(session)
    return dropped


def _drop(session: Connection, index: VersionDependentIndex, reason: str) -> DroppedIndex:
    if index.sql:  # otherwise it belongs to a constraint and cannot be dropped
        session.execute(f"DROP INDEX {quote_identifier(index.name)}")
    return DroppedIndex(index.name, reason, index.sql)


def _size(session: Connection, name: str) -> int:
    query = "SELECT sum(pgsize) FROM temp.dbstat WHERE name = ? AND aggregate = 1"
    return int(session.execute(query, (name,)).fetchall()[0][0] or 0)


def _sizes(session: Connection, table: str) -> tuple[int, int]:
    """Return a pair: the size of ``table`` with its indexes, and the cost of updating one row.

    Both are in bytes. The cost assumes that an update rewrites one page of the table and one page
    of each index.
    """
    names = "SELECT name FROM sqlite_schema WHERE tbl_name = ? AND rootpage"
    btrees = [name for (name,) in session.execute(names, (table,))]
    ((page_bytes,),) = session.execute("PRAGMA page_size")
    return sum(_size(session, name) for name in btrees), len(btrees) * page_bytes


def _reindex(session: Connection, index: VersionDependentIndex, *, fits: bool) -> str:
    """Rebuild an index. Return the reason if that fails, otherwise an empty string."""
    if not fits:
        return "the index is too large to rebuild automatically"
    try:
        session.execute(f"REINDEX {quote_identifier(index.name)}")
    except (apsw.ConstraintError, apsw.SQLError) as error:
        return str(error)
    return ""


def _recompute_stored_columns(
    session: Connection, table: str, indexes: Sequence[VersionDependentIndex], max_bytes: int
) -> tuple[int, str]:
    """Update the rows whose stored generated columns are wrong for this SQLite version.

    Otherwise the next UPDATE of such a row would recompute the column, and an index on it could
    become wrong. Returns a pair: an upper bound for the bytes changed, and the reason for a failure
    (empty on success).
    """
    stored = next((index.stored_columns for index in indexes if index.stored_columns), ())
    if not stored:
        return 0, ""
    where = " OR ".join(f"{quote_identifier(column)} IS NOT ({term})" for column, term in stored)
    query = f"SELECT count(*) FROM {quote_identifier(table)} WHERE "  # noqa: S608
    try:
        ((rows,),) = session.execute(query + where)
    except apsw.SQLError as error:
        if str(error).startswith(_MISSING_CALLEE_ERRORS):
            return 0, ""  # only a client can compute the values, and its indexes match the stored ones
        where = "1"  # the definition was not parsed correctly, so any row may differ
        ((rows,),) = session.execute(query + where)
    all_bytes, row_bytes = _sizes(session, table)
    size_bytes = min(all_bytes, rows * row_bytes)
    if size_bytes > max_bytes:
        return 0, "the stored generated columns are too large to recompute automatically"
    with views_disabled(session):
        ((without_rowid,),) = session.execute(
            "SELECT wr FROM temp.pragma_table_list WHERE schema = 'main' AND name = ?", (table,)
        )
    key = "rowid"
    if without_rowid:
        ((key,),) = session.execute("SELECT name FROM temp.pragma_table_info(?) WHERE pk = 1", (table,))
    session.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    try:
        same = f"{quote_identifier(key)} = {quote_identifier(key)}"
        session.execute(f"UPDATE {quote_identifier(table)} SET {same} WHERE {where}")  # noqa: S608
    except (apsw.ConstraintError, apsw.SQLError) as error:
        return 0, "" if str(error).startswith(_MISSING_CALLEE_ERRORS) else str(error)
    finally:
        session.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
    return size_bytes, ""


# --- on any member --------------------------------------------------------------------------------
class SchemaCache:
    """Facts about a connection's schema, cached until the schema changes."""

    __slots__ = ("_schema_token", "_token", "_unverified_root_pages", "has_virtual_tables", "may_call_changes")

    def __init__(self, schema_token: Callable[[], int]) -> None:
        """Create an empty cache, which is rebuilt whenever the schema changes.

        ``schema_token`` returns a hash of the connection's current schema.
        """
        self._schema_token = schema_token
        self._token: int | None = None
        self._unverified_root_pages: frozenset[int] = frozenset()
        self.has_virtual_tables = False  # these access other tables without the authorizer
        self.may_call_changes = False  # possibly from inside a trigger

    def refresh(self, session: Connection) -> int:
        """Update the cache to the schema that the connection ``session`` sees; return its hash."""
        token = self._schema_token()
        if token != self._token:
            self._token = None  # an error below must not leave a half-built cache valid
            source = schema_source(session)
            self.has_virtual_tables = bool(session.execute(_VIRTUAL.format(source)).fetchall())
            self.may_call_changes = bool(session.execute(_CALLS_CHANGES.format(source)).fetchall())
            self._unverified_root_pages = frozenset(
                ()
                if has_current_version_stamp(session)
                else (one.root_page for one in version_dependent_indexes(session))
            )
            self._token = token
        return token

    def uses_other_version_index(self, session: Connection, sql: str, parameters: Any) -> bool:
        """Return whether a query uses a SQL index that may be wrong for this SQLite version.

        An index may be wrong if another SQLite version built it and its expression can give
        different results in different versions. Such a query must run on the leader, which rebuilds
        wrong indexes for its own version.
        """
        if not self._unverified_root_pages:
            return False
        try:
            plan: Iterable[Any] = session.execute(f"EXPLAIN {sql}", parameters or None).fetchall()
        except (apsw.Error, ValueError, KeyError, TypeError):
            return False  # the statement will fail when it runs
        return any(row[1] in _OPENS and row[3] in self._unverified_root_pages for row in plan)
