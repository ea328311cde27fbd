"""User-defined indexes on expressions of keys and values, for SQL queries over the keyspace.

The etcd API never uses them. Each index is an ordinary table of (value, row id) that two triggers
maintain, not a native SQLite index. The reason is that another SQLite version might evaluate an
expression differently. SQLite would then report a native index as corrupt, which stops the member,
whereas a table merely misses an entry.

Only a small subset of SQL expressions is allowed, because every put evaluates them and an
evaluation error would make the put fail. All allowed functions accept any text, and JSON paths are
applied only to valid JSON. A value that is not JSON or lacks the field gives NULL.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from dqlite_py.etcd.kv.store import fetch_first_row
from dqlite_py.lib import sqltext
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ERROR, SQLITE_FULL, StatementError

MAX_INDEXES: Final = 16  # each index slows down every put
# Creating an index scans the database for seconds and blocks writes.
MAX_INDEXABLE_DB_BYTES = 1 << 30
_NAME: Final = r"(?P<name>[a-z_][a-z0-9_]{0,63})"
# These patterns match a lower-cased statement with single spaces between its tokens.
_CREATE: Final = re.compile(rf"create index (?P<lenient>if not exists )?{_NAME} on kv \( .+ \)", re.DOTALL)
_DROP: Final = re.compile(rf"drop index (?P<lenient>if exists )?{_NAME}")
_USAGE: Final = (
    "the database etcd is read-only in SQL, except for CREATE INDEX name ON kv (expression) and DROP INDEX name"
)

_CREATE_CATALOG_SQL = "CREATE TABLE IF NOT EXISTS indexes(name TEXT PRIMARY KEY, expression TEXT) WITHOUT ROWID"
_CREATE_TABLE_SQL = "CREATE TABLE {table}(value, id INTEGER, PRIMARY KEY(value, id)) WITHOUT ROWID"
# The limit keeps SQLite from evaluating the expression again for each use of its value.
_ENTRIES_SQL = """SELECT {kept}, id
    FROM (SELECT {expression} AS found, {source} LIMIT -1) WHERE found IS NOT NULL"""
# A put must never fail, so an unexpected existing entry is replaced.
_FILL_SQL = "INSERT OR REPLACE INTO {table} {entries}"
_INSERT_TRIGGER_SQL = "CREATE TRIGGER {table}_put AFTER INSERT ON revisions BEGIN {fill}; END"
_DELETE_TRIGGER_SQL = """CREATE TRIGGER {table}_delete AFTER DELETE ON revisions BEGIN
    DELETE FROM {table} WHERE (value, id) IN ({entries}); END"""
_USED_BYTES_SQL = """SELECT (page_count - freelist_count) * page_size
    FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""

INDEXABLE_COLUMNS: Final = ("key", "value", "json")
MAX_EXPRESSION_LENGTH: Final = 1000  # in characters; this also bounds the nesting depth
_FUNCTION_ARITY: Final = {  # minimum and maximum number of arguments
    "coalesce": (2, 8),
    "ifnull": (2, 2),
    "instr": (2, 2),
    "length": (1, 1),
    "lower": (1, 1),
    "ltrim": (1, 1),
    "nullif": (2, 2),
    "rtrim": (1, 1),
    "substr": (2, 3),
    "trim": (1, 1),
    "upper": (1, 1),
}
# SQLite parses a JSON path only as far as the value matches, so an error at the end of the path
# would surface in some later put. The path is therefore validated here.
_PATH: Final = re.compile(r"""'\$(\.[^."'\[\]\\]+|\."[^"'\\]+"|\[(#-)?[0-9]{1,9}\])+'""")
_FIELD: Final = re.compile(r"'[A-Za-z_][A-Za-z0-9_]*'")
_EXAMPLE: Final = "json_extract(value, '$.spec.nodeName')"


class ExpressionIndex(NamedTuple):
    """The definition of a user's index on the keyspace: its name and its SQL expression."""

    name: str
    expression: str

    @property
    def table_name(self) -> str:
        """The name of the table that stores this index as (indexed value, history row id) pairs."""
        return f"index_{self.name}"


class IndexStatement(NamedTuple):
    """A parsed CREATE INDEX or DROP INDEX statement.

    ``target`` is the index to create or drop. For DROP INDEX it has only a name, and its expression
    is empty.
    """

    target: ExpressionIndex
    is_conditional: bool  # the statement has IF NOT EXISTS or IF EXISTS

    @property
    def is_create(self) -> bool:
        """Whether the statement is CREATE INDEX rather than DROP INDEX."""
        return bool(self.target.expression)


def parse_index_statement(sql: str) -> IndexStatement:
    """Parse a CREATE INDEX or DROP INDEX statement. Raises StatementError for anything else."""
    words = [word for word in sqltext.tokens(sql) if word.group() != ";"]
    statement = " ".join(word.group().lower() for word in words)
    if made := _CREATE.fullmatch(statement):
        opening = words[8 if made["lenient"] else 5]
        expression = sql[opening.end() : words[-1].start()].strip()
        compile_index_expression(expression, "row")
        return IndexStatement(ExpressionIndex(made["name"], expression), bool(made["lenient"]))
    if dropped := _DROP.fullmatch(statement):
        return IndexStatement(ExpressionIndex(dropped["name"], ""), bool(dropped["lenient"]))
    raise statement_error(_USAGE)


def load_indexes(session: SqlConnection) -> list[ExpressionIndex]:
    """Return the user-defined indexes on the keyspace, ordered by name."""
    if fetch_first_row(session, "SELECT 1 FROM sqlite_schema WHERE name='indexes'") is None:
        return []
    query = "SELECT name, expression FROM indexes ORDER BY name"
    return [ExpressionIndex(*row) for row in session.execute(query)]


def execute_index_statement(session: SqlConnection, sql: str) -> None:
    """Execute CREATE INDEX or DROP INDEX within the caller's transaction.

    Any StatementError is raised before the database is changed.
    """
    change = parse_index_statement(sql)
    index, present = change.target, load_indexes(session)
    exists = any(one.name == index.name for one in present)
    if change.is_create:
        if exists:
            if not change.is_conditional:
                raise statement_error(f"index {index.name} already exists")
            return
        _check_limits(session, len(present))
        _create(session, index)
    elif exists:
        _drop(session, index)
    elif not change.is_conditional:
        raise statement_error(f"no such index: {index.name}")


def _check_limits(session: SqlConnection, count: int) -> None:
    if count >= MAX_INDEXES:
        message = f"the database etcd is limited to {MAX_INDEXES} indexes: drop one first"
        raise statement_error(message, SQLITE_FULL)
    size = fetch_first_row(session, _USED_BYTES_SQL)
    assert size is not None
    if size[0] > MAX_INDEXABLE_DB_BYTES:
        message = f"cannot create an index: the database etcd is larger than {MAX_INDEXABLE_DB_BYTES} bytes"
        raise statement_error(message, SQLITE_FULL)


def _create(session: SqlConnection, index: ExpressionIndex) -> None:
    table = index.table_name

    def entries(row: str, source: str) -> str:
        expression = compile_index_expression(index.expression, row)
        return _ENTRIES_SQL.format(kept=sql_to_normalize_indexed_value("found"), expression=expression, source=source)

    every = entries("revisions", "id FROM revisions") + " ORDER BY 1, 2"
    for statement in (
        _CREATE_CATALOG_SQL,
        _CREATE_TABLE_SQL.format(table=table),
        _FILL_SQL.format(table=table, entries=every),
        _INSERT_TRIGGER_SQL.format(table=table, fill=_FILL_SQL.format(table=table, entries=entries("NEW", "NEW.id"))),
        _DELETE_TRIGGER_SQL.format(table=table, entries=entries("OLD", "OLD.id")),
    ):
        list(session.execute(statement))
    list(session.execute("INSERT INTO indexes VALUES(?, ?)", index))


def _drop(session: SqlConnection, index: ExpressionIndex) -> None:
    for statement in (
        f"DROP TRIGGER {index.table_name}_put",
        f"DROP TRIGGER {index.table_name}_delete",
        f"DROP TABLE {index.table_name}",
    ):
        list(session.execute(statement))
    list(session.execute("DELETE FROM indexes WHERE name=?", (index.name,)))


# --- expressions ----------------------------------------------------------------------------------
def statement_error(message: str, code: int = SQLITE_ERROR) -> StatementError:
    """Build a StatementError that refers to the whole statement, not to a position in it."""
    return StatementError(code=code, message=message, statement=0, offset=-1)


def compile_index_expression(expression: str, row: str) -> str:
    """Translate the expression of a user's CREATE INDEX into SQL over a row of the key history.

    ``row`` is the name by which the SQL refers to that row, such as ``NEW`` in a trigger. Raises
    StatementError if the expression is not allowed in an index.
    """
    if len(expression) > MAX_EXPRESSION_LENGTH:
        raise statement_error(f"an indexed expression is limited to {MAX_EXPRESSION_LENGTH} characters")
    words = [found.group() for found in sqltext.tokens(expression)]
    if len(words) < 2 or not any(word.lower() in INDEXABLE_COLUMNS for word in words):
        raise statement_error(f"an index must be on an expression of key or value, such as {_EXAMPLE}")
    reader = _ExpressionParser(words, row)
    sql = reader.parse_term()
    if reader.tokens:
        raise statement_error(f"unexpected {reader.tokens[0]} in the indexed expression")
    return sql


def sql_to_normalize_indexed_value(value: str) -> str:
    """Return SQL that converts ``value`` to the form in which a user-defined index stores it.

    Text is cast to a BLOB, because it may be invalid UTF-8, which Python cannot read as text. The
    BLOBs sort in the same order as the text.
    """
    return f"CASE typeof({value}) WHEN 'text' THEN CAST({value} AS BLOB) ELSE {value} END"


class _ExpressionParser:
    """A recursive-descent parser that validates an index expression and translates it to SQL."""

    def __init__(self, words: list[str], row: str) -> None:
        self.tokens = words
        self._text = {name: f"CAST({row}.{name} AS TEXT)" for name in ("key", "value")}

    def parse_term(self) -> str:
        """Consume a literal, column, JSON field access or function call, and return its SQL."""
        word = self._take()
        name = word.lower()
        if word[0] == "'" and word.isprintable() and word.count("'") % 2 == 0:
            return word
        if word == "-" or _is_number(word):
            return word if word != "-" else f"-{self._take_number()}"
        if name in ("value", "json") and self.tokens[:3] == ["-", ">", ">"]:
            del self.tokens[:3]
            return self._field("{} ->> {}", self._take(), _PATH, _FIELD)
        if name in self._text:
            return self._text[name]
        if self.tokens[:1] == ["("]:
            if name == "json_extract":
                return self._json_extract()
            if name in _FUNCTION_ARITY:
                return self._function(name)
        raise statement_error(
            f"{word} is not allowed in an indexed expression: use key, value, json, numbers, strings, ->>, "
            f"json_extract and {', '.join(_FUNCTION_ARITY)}"
        )

    def _function(self, name: str) -> str:
        arguments = []
        while self._take() in ("(", ","):
            arguments.append(self.parse_term())
            if self.tokens[:1] not in ([","], [")"]):
                raise statement_error(f"expected a comma or a closing parenthesis in {name}()")
        least, most = _FUNCTION_ARITY[name]
        if not least <= len(arguments) <= most:
            raise statement_error(f"wrong number of arguments to function {name}()")
        if name == "instr" and arguments[1][0] != "'":
            # Searching one long value in another would be too slow.
            raise statement_error("in an indexed expression, the second argument of instr() must be a string literal")
        return f"{name}({', '.join(arguments)})"

    def _json_extract(self) -> str:
        words = [word.lower() for word in self.tokens[:3]]
        if words not in (["(", "value", ","], ["(", "json", ","]) or self.tokens[4:5] != [")"]:
            raise statement_error(
                f"in an indexed expression, json_extract() takes value or json and one path: {_EXAMPLE}"
            )
        path = self.tokens[3]
        del self.tokens[:5]
        return self._field("json_extract({}, {})", path, _PATH)

    def _field(self, form: str, path: str, *allowed: re.Pattern[str]) -> str:
        if not path.isprintable() or not any(one.fullmatch(path) for one in allowed):
            raise statement_error(f"{path} is not a path to a field, such as '$.spec.nodeName'")
        text = self._text["value"]
        return f"CASE WHEN json_valid({text}) THEN {form.format(text, path)} END"

    def _take(self) -> str:
        if not self.tokens:
            raise statement_error("the indexed expression is incomplete")
        return self.tokens.pop(0)

    def _take_number(self) -> str:
        number = self._take()
        if not _is_number(number):
            raise statement_error("in an indexed expression, a minus sign must be followed by a number")
        return number


def _is_number(word: str) -> bool:
    return word.isascii() and word.isdigit()
