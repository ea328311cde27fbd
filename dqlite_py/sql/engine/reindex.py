"""Detection and rebuilding of indexes whose content depends on the SQLite version.

SQLite 3.53 converts 0.1 + 0.2 to a text with 17 digits, and 3.51 to one with 15. An index on such
an expression is correct for only one version: another version cannot find the entry of a row that
it deletes, and reports the database as malformed.

Only leaders produce pages. Each leader stamps its SQLite version into the schema, as the name of an
empty table. Before its first write, a leader with another version checks the indexes that may
differ and rebuilds those that do. A member whose version differs from the stamp leaves queries that
use such an index to the leader.

An expression is version-independent if it cannot convert between numbers and texts.

An index also differs from its table if a client wrote it with its own version of a built-in, such
as lower() or NOCASE. That index is correct for that client, and is kept. No table is ever written.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.lib.sqltext.date_modifiers import ModifierKind
from dqlite_py.lib.sqltext.lexer import any_case
from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from dqlite_py.replica.sqlite.extensions import extensions_of
from dqlite_py.replica.sqlite.writers import schema_source
from dqlite_py.sql.engine.programs import (
    COMPILE_ERRORS,
    INLINE_FUNCTIONS,
    OPEN_OPCODES,
    ProgramReader,
    list_instructions,
)
from dqlite_py.sql.engine.schema_identity import SchemaHasher
from dqlite_py.sql.engine.zone_modifiers import find_schema_modifiers

Connection: TypeAlias = Any  # an apsw connection; its rows are untyped

VERSION_STAMP_PREFIX: Final = "_dqlite_sqlite_"
# For all indexes of a database, which must fit in one transaction.
MAX_REINDEX_BYTES: Final = 32 << 20
_INDEXES: Final = """
    SELECT i.rowid, CAST(coalesce(i.sql, i.name) AS BLOB), CAST(t.sql AS BLOB) FROM sqlite_schema i
    JOIN sqlite_schema t ON t.type = 'table' AND t.name = i.tbl_name
    WHERE i.type = 'index' AND i.name NOT GLOB '_dqlite_*'"""
_IF_COMPUTED: Final = """
    SELECT i.name, i.tbl_name, i.rootpage, i.sql FROM sqlite_schema i WHERE i.rowid = ? AND (
        EXISTS (SELECT 1 FROM temp.pragma_index_xinfo(i.name, 'main') WHERE cid = -2)
        OR EXISTS (SELECT 1 FROM temp.pragma_index_list(i.tbl_name, 'main') l WHERE l.name = i.name AND partial)
        OR EXISTS (SELECT 1 FROM temp.pragma_index_xinfo(i.name, 'main') x
            JOIN temp.pragma_table_xinfo(i.tbl_name, 'main') c ON c.cid = x.cid WHERE c.hidden IN (2, 3)))"""
# The indexes on ordinary columns in the schema that each connection has last examined, as hashes of their
# own and their tables' definitions. The verdict depends on nothing else.
_PLAIN_INDEXES: Final[WeakKeyDictionary[apsw.Connection, set[int]]] = WeakKeyDictionary()
_STAMPS: Final = f"SELECT name FROM sqlite_schema WHERE name GLOB '{VERSION_STAMP_PREFIX}*'"  # noqa: S608
_VIRTUAL: Final = "SELECT CAST(name AS BLOB) FROM {} WHERE type = 'table' AND rootpage = 0"
# A trigger may call changes() directly or through a view.
_CALLS_CHANGES: Final = f"""SELECT 1 FROM {{}}
    WHERE type IN ('trigger', 'view') AND sql GLOB '{any_case("*changes*")}' LIMIT 1"""  # noqa: S608
_MENTIONS_FAIL: Final = f"SELECT 1 FROM {{}} WHERE sql GLOB '{any_case('*fail*')}' LIMIT 1"  # noqa: S608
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
MAX_PROBLEMS: Final = 100  # PRAGMA integrity_check reports no more for one table
# EXPLAIN shows a function as "lower(1)", a collation as "NOCASE-8", and those of a key as "k(2,-NOCASE,B)".
_CALLEE_OPERAND: Final = re.compile(r"k\(\d+,(?P<key>.*)\)|(?P<function>.+)\(-?\d+\)|(?P<collation>.+)-(?:8|16[LB]E)")
_BINARY: Final = frozenset(("", "b", "binary"))
_DEFINITIONS: Final = """SELECT s.sql FROM sqlite_schema i, sqlite_schema s
    WHERE i.type = 'index' AND i.name = ? AND s.sql NOT NULL AND (s.rowid = i.rowid OR s.name = i.tbl_name
        AND EXISTS (SELECT 1 FROM temp.pragma_table_xinfo(i.tbl_name, 'main') WHERE hidden = 2))"""
_ROW_POSITION: Final = re.compile(r"\brow (\d+)")  # the integrity check counts rows in their stored order
# Whether a value is or contains a number with more digits than all SQLite versions convert alike.
_HAS_LONG_NUMBER: Final = (
    "CASE typeof({0}) WHEN 'real' THEN {0} <> CAST(printf('%.15g', {0}) AS REAL) "
    f"WHEN 'text' THEN {{0}} GLOB '*.{'[0-9]' * 10}*' ELSE 0 END"
)


class VersionDependentIndex(NamedTuple):
    """An index whose content may depend on the SQLite version.

    ``inputs`` names the columns from which its entries may be computed.
    """

    name: str
    table: str
    root_page: int
    sql: str
    inputs: tuple[str, ...]


def version_dependent_indexes(session: Connection) -> list[VersionDependentIndex]:
    """Return the indexes whose content may depend on the SQLite version."""
    indexes = []
    for name, table, root_page, sql in _computed_indexes(session):
        columns = session.execute(_COLUMNS, (table,)).fetchall()
        generated = {column.lower() for column, _, hidden in columns if hidden in (2, 3)}
        texts = {column.lower(): _is_text(kind) for column, kind, _ in columns}
        words = [one.group().strip('"`[]').lower() for one in sqltext.tokens(sql or "")]
        uses_generated = not sql or not generated.isdisjoint(words)
        if not uses_generated and _is_version_independent(words[words.index("on") + 2 :], texts):
            continue
        inputs = tuple(column for column, _, _ in columns if uses_generated or column.lower() in words)
        indexes.append(VersionDependentIndex(name, table, root_page, sql, inputs))
    return indexes


def _computed_indexes(session: Connection) -> list[tuple[str, str, int, str]]:
    """Return the name, table, root page and SQL of each index with an expression, a condition or a generated column."""
    known, plain, computed = _PLAIN_INDEXES.get(session, ()), set(), []
    with closing(session.execute(_INDEXES)) as indexes:  # while it is open, the inner queries see the same schema
        for rowid, sql, table_sql in indexes:
            key = hash((sql, table_sql))
            if key not in known and (rows := session.execute(_IF_COMPUTED, (rowid,)).fetchall()):
                computed += rows
            else:
                plain.add(key)
    _PLAIN_INDEXES[session] = plain
    return computed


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


def index_callees(session: Connection, index: str) -> set[str]:
    """Return the functions and collations, except BINARY, on which the entries of an index may depend.

    The names are in lower case. Raises apsw.SQLError if the connection lacks one of them.
    """
    names: set[str] = set()
    for _, opcode, _, _, _, operand, *_ in session.execute(
        f"EXPLAIN REINDEX main.{quote_identifier(index)}"
    ).fetchall():
        if opcode != "String8" and (found := _CALLEE_OPERAND.fullmatch(str(operand))):
            names.update(name.removeprefix("-") for name in found[found.lastgroup or 0].lower().split(","))
    for (sql,) in session.execute(_DEFINITIONS, (index,)).fetchall():
        names |= INLINE_FUNCTIONS.intersection(word.strip('"`[]').lower() for word in sqltext.token_texts(sql))
    return names - _BINARY


def is_about(problem: str, name: str) -> bool:
    """Return whether a line of SQLite's integrity check reports the entries of this index or WITHOUT ROWID table."""
    return problem.endswith((f" index {name}", f" order for {name}")) or problem.startswith(f"index {name} ")


# --- on the leader --------------------------------------------------------------------------------
def write_version_stamp(session: Connection, *, is_checked: bool = True) -> None:
    """Record this SQLite version in the schema if the content of any SQL index depends on it.

    The version is stored as the name of an empty table, and records of other versions are removed.
    Outdated indexes must already have been rebuilt. Otherwise pass ``is_checked=False``, which leaves no
    record, so that no member trusts those indexes and the next leader checks them.
    """
    current = [name for (name,) in session.execute(_STAMPS)]
    wanted = [version_stamp(session)] if is_checked and version_dependent_indexes(session) else []
    if current != wanted:
        for name in current:
            session.execute(f"DROP TABLE {quote_identifier(name)}")
        for name in wanted:
            session.execute(f"CREATE TABLE {quote_identifier(name)}(empty)")


def has_current_version_stamp(session: Connection) -> bool:
    """Return whether the schema records that this SQLite version built the database's indexes."""
    return [name for (name,) in session.execute(_STAMPS)] == [version_stamp(session)]


def version_stamp(session: Connection) -> str:
    """Return the stamp of this SQLite version and its extensions, whose functions an index may call."""
    return VERSION_STAMP_PREFIX + SQLITE_VERSION + extensions_of(session).version_suffix


class UnrepairedIndex(NamedTuple):
    """An index that may not match its table and was not rebuilt, with the SQL that creates it."""

    index_name: str
    reason: str
    sql: str
    is_dropped: bool = False


def rebuild_stale_indexes(session: Connection) -> list[UnrepairedIndex]:
    """Rebuild the SQL indexes that another SQLite version has filled differently, and record this version.

    An index that cannot be rebuilt is dropped, unless it enforces a constraint. Returns the indexes
    that were dropped, or kept although they may not match their tables.
    """
    unrepaired = []
    left_bytes = MAX_REINDEX_BYTES
    for index, is_outdated in mismatched_indexes(session):
        if not is_outdated:
            reason = "a client may have written it with its own version of a built-in function or collation"
            unrepaired.append(UnrepairedIndex(index.name, reason, index.sql))
            continue
        left_bytes -= _size(session, index.name)
        if reason := _reindex(session, index, fits=left_bytes >= 0):
            is_dropped = bool(index.sql) and not index.sql.startswith("CREATE UNIQUE")  # SQLite normalizes these words
            if is_dropped:
                session.execute(f"DROP INDEX {quote_identifier(index.name)}")
            unrepaired.append(UnrepairedIndex(index.name, reason, index.sql, is_dropped))
    write_version_stamp(session)
    return unrepaired


def mismatched_indexes(session: Connection) -> Iterator[tuple[VersionDependentIndex, bool]]:
    """Yield each version-dependent index that may not match its table, and whether another version explains that.

    The caller rebuilds an index before it takes the next, so that its problems do not hide those of others.
    """
    by_table: dict[str, list[VersionDependentIndex]] = {}
    for index in version_dependent_indexes(session):
        by_table.setdefault(index.table, []).append(index)
    for table in by_table:
        while pending := by_table[table]:
            try:
                problems = [
                    str(row[0]) for row in session.execute(f"PRAGMA integrity_check({quote_identifier(table)})")
                ]
            except (apsw.SQLError, apsw.TooBigError):
                break  # the table needs a collation or a function that only a client has
            found = [index for index in pending if any(is_about(problem, index.name) for problem in problems)]
            if len(problems) < MAX_PROBLEMS:
                pending = found  # the report is complete
            found = found or pending
            by_table[table] = [index for index in pending if index not in found]
            for index in found:
                yield index, _is_outdated(session, index, [one for one in problems if is_about(one, index.name)])


def _is_outdated(session: Connection, index: VersionDependentIndex, problems: Sequence[str]) -> bool:
    """Return whether another version of SQLite or of an extension explains the ``problems`` of an index.

    If the index uses a built-in that a client can replace, each reported row must have a number that
    versions convert differently.
    """
    of_extensions = (extension.sql_names for extension in extensions_of(session).installed)
    if not index_callees(session, index.name).difference(*of_extensions):
        return True
    positions = [found[1] for problem in problems if (found := _ROW_POSITION.search(problem))]
    has_number = " OR ".join(_HAS_LONG_NUMBER.format(quote_identifier(column)) for column in index.inputs) or "0"
    query = f"""SELECT min(has_number) FROM (SELECT row_number() OVER () AS position, {has_number} AS has_number
        FROM {quote_identifier(index.table)} NOT INDEXED) WHERE position IN ({", ".join(positions)})"""  # noqa: S608
    try:
        return bool(session.execute(query).fetchall()[0][0])
    except (apsw.SQLError, apsw.TooBigError):
        return False  # the query exceeds one of SQLite's limits


def _size(session: Connection, name: str) -> int:
    query = "SELECT sum(pgsize) FROM temp.dbstat WHERE name = ? AND aggregate = 1"
    return int(session.execute(query, (name,)).fetchall()[0][0] or 0)


def _reindex(session: Connection, index: VersionDependentIndex, *, fits: bool) -> str:
    """Rebuild an index. Return the reason if that fails, otherwise an empty string."""
    if not fits:
        return "the index is too large to rebuild automatically"
    try:
        session.execute(f"REINDEX main.{quote_identifier(index.name)}")
    except (apsw.ConstraintError, apsw.SQLError) as error:
        return str(error)
    return ""


# --- on any member --------------------------------------------------------------------------------
class SchemaCache:
    """Facts about a connection's schema, cached until the schema changes."""

    def __init__(self, hasher: SchemaHasher) -> None:
        self._hasher = hasher
        self._special_hash: int | None = None
        self.token: int | None = None  # of the schema at the last refresh
        self._programs: ProgramReader | None = None
        self._unverified_root_pages: frozenset[int] = frozenset()
        self._zone_modifiers: dict[str, ModifierKind] | None = None
        self.virtual_tables: frozenset[str] = frozenset()  # in lower case; they access others without the authorizer
        self.may_call_changes = False  # possibly from inside a trigger
        self.mentions_fail = False  # a definition may have the conflict clause FAIL

    def refresh(self, session: Connection) -> int:
        """Update the cache to the schema that the connection ``session`` sees; return its hash."""
        token = self._hasher.current_hash()
        if token != self.token:
            self.token = self._programs = None  # an error below must not leave a half-built cache valid
            if self._hasher.special_hash != self._special_hash:
                self._examine_special_objects(session)
            self.token = token
        return token

    def _examine_special_objects(self, session: Connection) -> None:
        self._special_hash = self._zone_modifiers = None
        source = schema_source(session)
        names: Any = session.execute(_VIRTUAL.format(source)).fetchall()
        self.virtual_tables = frozenset(name.decode(errors="replace").lower() for (name,) in names)
        self.may_call_changes = bool(session.execute(_CALLS_CHANGES.format(source)).fetchall())
        self.mentions_fail = bool(session.execute(_MENTIONS_FAIL.format(source)).fetchall())
        self._unverified_root_pages = frozenset(
            () if has_current_version_stamp(session) else (one.root_page for one in version_dependent_indexes(session))
        )
        self._special_hash = self._hasher.special_hash

    def programs(self, session: Connection) -> ProgramReader:
        """Return the reader of compiled programs for the schema. Call ``refresh`` first."""
        self._programs = self._programs or ProgramReader(session)
        return self._programs

    def zone_modifiers(self, session: Connection) -> dict[str, ModifierKind]:
        """Return the objects that may use the time zone. Call ``refresh`` first."""
        if self._zone_modifiers is None:
            self._zone_modifiers = find_schema_modifiers(session, schema_source(session))
        return self._zone_modifiers

    def uses_other_version_index(self, session: Connection, sql: str, parameters: Any) -> bool:
        """Return whether a query uses a SQL index that may be wrong for this SQLite version.

        An index may be wrong if another SQLite version built it and its expression can give
        different results in different versions. Such a query must run on the leader, which rebuilds
        wrong indexes for its own version.
        """
        if not self._unverified_root_pages:
            return False
        if (analysis := sqltext.analyze(sql)).first_word in {"PRAGMA", "EXPLAIN"}:  # compiling a pragma may run it
            return analysis.pragma is not None and analysis.pragma.name.endswith("_check")
        try:
            plan = list_instructions(session, sql, parameters)
            return any(row[1] in OPEN_OPCODES and row[3] in self._unverified_root_pages for row in plan)
        except COMPILE_ERRORS:
            return False  # the statement will fail when it runs
