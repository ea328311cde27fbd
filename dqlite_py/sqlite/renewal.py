"""Indexes that another version of SQLite would fill otherwise, and what is done about them.

SQLite 3.53 writes 0.1 + 0.2 as text with 17 digits, 3.51 with 15. So an index on such an expression
is right for one version only: another one does not find a row that it is to delete, and calls the
database malformed. Pages are made by leaders alone. Each leaves its version in the schema, as the
name of an empty table. A leader of another version looks through the indexes that may differ
before its first write, and fills those anew that do. Whoever reads with another version than that
leaves queries that use such an index to the leader.

An expression is beyond doubt if it can not turn a number into a text, or a text into a number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from dqlite_py import sqltext
from dqlite_py.sqlite.connections import SQLITE_VERSION, without_views
from dqlite_py.sqltext import quoted

Connection: TypeAlias = Any  # of apsw, whose rows have any type

STAMP: Final = "_dqlite_sqlite_"
RENEWED_BYTES_MAX: Final = 32 << 20  # of all indexes of a database: a transaction has to hold them
_INDEXES: Final = """
    SELECT i.name, i.tbl_name, i.rootpage, i.sql, t.sql FROM sqlite_schema i
    JOIN sqlite_schema t ON t.type = 'table' AND t.name = i.tbl_name
    WHERE i.type = 'index' AND i.name NOT GLOB '_dqlite_*' AND (
        EXISTS (SELECT 1 FROM pragma_index_xinfo(i.name) WHERE cid = -2)
        OR EXISTS (SELECT 1 FROM pragma_index_list(i.tbl_name) l WHERE l.name = i.name AND partial)
        OR EXISTS (SELECT 1 FROM pragma_index_xinfo(i.name) x
            JOIN pragma_table_xinfo(i.tbl_name) c ON c.cid = x.cid WHERE c.hidden IN (2, 3)))"""
_STAMPS: Final = f"SELECT name FROM sqlite_schema WHERE name GLOB '{STAMP}*'"  # noqa: S608
_VIRTUAL: Final = "SELECT 1 FROM sqlite_schema WHERE sql LIKE 'create virtual%' LIMIT 1"
# Triggers may ask what changes() tells, or by a view.
_ASKS_CHANGES: Final = """SELECT 1 FROM sqlite_schema
    WHERE type IN ('trigger', 'view') AND sql LIKE '%changes%' LIMIT 1"""
_COLUMNS: Final = "SELECT name, type, hidden FROM pragma_table_xinfo(?)"
_COMPARES: Final = frozenset(("=", "<", ">", "is", "not"))
_PLAIN: Final = _COMPARES | frozenset(
    (
        "(", ")", ",", "!", "null", "and", "or", "where", "asc", "desc",
        "collate", "nocase", "binary", "rtrim",
    )
)  # fmt: skip
_OF_TEXTS: Final = frozenset(
    (
        "lower", "upper", "trim", "ltrim", "rtrim", "length",
        "coalesce", "ifnull", "nullif",
    )
)  # fmt: skip
_PROBLEMS_MAX: Final = 100  # that SQLite tells of a table; there may be more
_OPENS: Final = ("OpenRead", "OpenWrite", "ReopenIdx")


class Doubtful(NamedTuple):
    """An index that depends on the version; ``stored`` are generated columns with their terms."""

    name: str
    table: str
    root_page: int
    sql: str
    stored: tuple[tuple[str, str], ...]


def doubtful(session: Connection) -> list[Doubtful]:
    """Return the indexes that may depend on the version of SQLite."""
    found = []
    for name, table, root_page, sql, table_sql in session.execute(_INDEXES).fetchall():
        columns = session.execute(_COLUMNS, (table,)).fetchall()
        made = {column.lower() for column, _, hidden in columns if hidden in (2, 3)}
        texts = {column.lower(): _is_text(kind) for column, kind, _ in columns}
        words = [one.group().strip('"`[]').lower() for one in sqltext.tokens(sql or "")]
        uses_generated = not sql or not made.isdisjoint(words)
        if not uses_generated and _is_sure(words[words.index("on") + 2 :], texts):
            continue
        stored = [column for column, _, hidden in columns if hidden == 3 and uses_generated]
        terms = tuple((column, _term(table_sql, column)) for column in stored)
        found.append(Doubtful(name, table, root_page, sql, terms))
    return found


def _is_text(kind: str) -> bool:
    """Tell whether a column of this declared type keeps numbers as texts."""
    kind = kind.upper()
    return "INT" not in kind and any(part in kind for part in ("CHAR", "CLOB", "TEXT"))


def _is_sure(words: Sequence[str], texts: Mapping[str, bool]) -> bool:
    """Tell whether every version of SQLite finds the same value for these words."""
    only_texts = all(texts.get(word, True) for word in words)
    for at, word in enumerate(words):
        following = words[at + 1] if at + 1 < len(words) else ""
        if following == "(" and word not in _PLAIN:  # a function; a column may have its name
            if not _takes_texts(words[at:], texts):
                return False
            continue
        is_text = word[:1] == "'"
        is_constant = word.isdecimal() or (is_text and (only_texts or not _has_digit(word)))
        if not (word in texts or word in _PLAIN or is_constant):
            return False
        # Columns that are compared with each other may turn each other's values.
        if word in _COMPARES and not only_texts and (following in texts or following == "("):
            return False
    return True


def _takes_texts(words: Sequence[str], texts: Mapping[str, bool]) -> bool:
    """Tell whether they begin with a function of texts, which gets nothing else."""
    if words[0] not in _OF_TEXTS:
        return False
    end = next((at for at, word in enumerate(words) if word == ")"), len(words))
    return all(texts.get(word, True) for word in words[1:end]) and "(" not in words[2:end]


def _has_digit(word: str) -> bool:
    return any(map(str.isdecimal, word))


def _term(table_sql: str, column: str) -> str:
    """Return the expression of a generated column, in the text that made its table."""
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
def stamp(session: Connection) -> None:
    """Leave this version in the schema if an index depends on it; all of them are right by it."""
    found = [name for (name,) in session.execute(_STAMPS)]
    wanted = [STAMP + SQLITE_VERSION] if doubtful(session) else []
    if found != wanted:
        for name in found:
            session.execute(f"DROP TABLE {quoted(name)}")
        for name in wanted:
            session.execute(f"CREATE TABLE {quoted(name)}(empty)")


def is_stamped(session: Connection) -> bool:
    """Tell whether this version has left its name, and no other."""
    return [name for (name,) in session.execute(_STAMPS)] == [STAMP + SQLITE_VERSION]


class Dropped(NamedTuple):
    """An index that could not be made right, and how to make it again."""

    index_name: str
    reason: str
    sql: str


def renew(session: Connection) -> list[Dropped]:
    """Make each index right by this version: as it is, filled anew, or dropped if that fails."""
    by_table: dict[str, list[Doubtful]] = {}
    for index in doubtful(session):
        by_table.setdefault(index.table, []).append(index)
    dropped: list[Dropped] = []
    left_bytes = RENEWED_BYTES_MAX
    for table, indexes in by_table.items():
        check = f"PRAGMA integrity_check({quoted(table)})"
        try:
            found = [str(row[0]).rpartition(" index ")[2] for row in session.execute(check)]
        except (apsw.SQLError, apsw.TooBigError):
            continue  # a restored table can need a collation or a function that the server lacks
        for index in list(indexes):
            if index.name not in found and len(found) < _PROBLEMS_MAX:
                continue
            left_bytes -= _size(session, index.name)
            if reason := _fill(session, index, fits=left_bytes >= 0):
                dropped.append(_drop(session, index, reason))
                indexes.remove(index)
        # Only now: to change a row is to find it in each index.
        used_bytes, reason = _compute_again(session, table, indexes, left_bytes)
        left_bytes -= used_bytes
        if reason:
            dropped += [_drop(session, index, reason) for index in indexes]
    stamp(session)
    return dropped


def _drop(session: Connection, index: Doubtful, reason: str) -> Dropped:
    if index.sql:  # else it belongs to the table
        session.execute(f"DROP INDEX {quoted(index.name)}")
    return Dropped(index.name, reason, index.sql)


def _size(session: Connection, name: str) -> int:
    query = "SELECT sum(pgsize) FROM dbstat WHERE name = ? AND aggregate = 1"
    return int(session.execute(query, (name,)).fetchall()[0][0] or 0)


def _sizes(session: Connection, table: str) -> tuple[int, int]:
    """Return the bytes of a table with its indexes, and those that one row may touch."""
    names = "SELECT name FROM sqlite_schema WHERE tbl_name = ? AND rootpage"
    found = [name for (name,) in session.execute(names, (table,))]
    ((page_bytes,),) = session.execute("PRAGMA page_size")
    return sum(_size(session, name) for name in found), len(found) * page_bytes


def _fill(session: Connection, index: Doubtful, *, fits: bool) -> str:
    """Fill an index anew; return why that can not be."""
    if not fits:
        return "it is too large to be filled anew on the way"
    try:
        session.execute(f"REINDEX {quoted(index.name)}")
    except (apsw.ConstraintError, apsw.SQLError) as error:
        return str(error)
    return ""


def _compute_again(
    session: Connection, table: str, indexes: Sequence[Doubtful], most_bytes: int
) -> tuple[int, str]:
    """Write the rows again whose stored columns hold what this version would not compute.

    Else an index that is right on them would not be after the next change of another column.
    Returns how much that may have changed, and why it can not be.
    """
    stored = next((index.stored for index in indexes if index.stored), ())
    if not stored:
        return 0, ""
    where = " OR ".join(f"{quoted(column)} IS NOT ({term})" for column, term in stored)
    query = f"SELECT count(*) FROM {quoted(table)} WHERE "  # noqa: S608
    try:
        ((rows,),) = session.execute(query + where)
    except apsw.SQLError:  # a definition that we do not understand: any row may
        where = "1"
        ((rows,),) = session.execute(query + where)
    all_bytes, one_bytes = _sizes(session, table)
    size_bytes = min(all_bytes, rows * one_bytes)
    if size_bytes > most_bytes:
        return 0, "columns that are stored are too many to be computed anew on the way"
    with without_views(session):
        ((without_rowid,),) = session.execute(
            "SELECT wr FROM pragma_table_list WHERE schema = 'main' AND name = ?", (table,)
        )
    key = "rowid"
    if without_rowid:
        ((key,),) = session.execute("SELECT name FROM pragma_table_info(?) WHERE pk = 1", (table,))
    session.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    try:
        same = f"{quoted(key)} = {quoted(key)}"
        session.execute(f"UPDATE {quoted(table)} SET {same} WHERE {where}")  # noqa: S608
    except (apsw.ConstraintError, apsw.SQLError) as error:
        return 0, str(error)
    finally:
        session.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
    return size_bytes, ""


# --- on whoever reads -----------------------------------------------------------------------------
class Schema:
    """What a connection knows of the schema, as long as that stays as it is."""

    __slots__ = ("_doubtful_pages", "_schema_token", "_token", "asks_changes", "has_virtual")

    def __init__(self, schema_token: Callable[[], int]) -> None:
        """The cache is rebuilt whenever ``schema_token`` changes; see ``schema_identity``."""
        self._schema_token = schema_token
        self._token: int | None = None
        self._doubtful_pages: frozenset[int] = frozenset()
        self.has_virtual = False  # tables, which read and write others by themselves
        self.asks_changes = False  # within a trigger, perhaps

    def look(self, session: Connection) -> int:
        """Know the schema as the session's transaction sees it; return its token."""
        token = self._schema_token()
        if token != self._token:
            self._token = None  # an error below must not leave a half-built cache valid
            self.has_virtual = bool(session.execute(_VIRTUAL).fetchall())
            self.asks_changes = bool(session.execute(_ASKS_CHANGES).fetchall())
            self._doubtful_pages = frozenset(
                () if is_stamped(session) else (one.root_page for one in doubtful(session))
            )
            self._token = token
        return token

    def needs_leader(self, session: Connection, sql: str, parameters: Any) -> bool:
        """Tell whether a statement uses an index that another version of SQLite has filled."""
        if not self._doubtful_pages:
            return False
        try:
            plan: Iterable[Any] = session.execute(f"EXPLAIN {sql}", parameters or None).fetchall()
        except (apsw.Error, ValueError, KeyError, TypeError):
            return False  # it fails when it is run
        return any(row[1] in _OPENS and row[3] in self._doubtful_pages for row in plan)
