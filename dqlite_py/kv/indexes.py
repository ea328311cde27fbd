"""User-defined indexes on expressions of keys and values, for SQL queries over the keyspace.

The etcd API never uses them. An index is a table of (value, row id) that two triggers maintain, not
a native SQLite index on ``revisions``. Another SQLite version might evaluate an expression
differently. With a table that only loses an entry; a native index would be reported as corrupt,
which stops the member.

Only a small subset of SQL expressions is allowed, because every put evaluates them and a put must
never fail for that. All allowed functions accept any text, and JSON paths are applied only to valid
JSON. A value that is not JSON or lacks the field gives NULL.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from dqlite_py import sqltext
from dqlite_py.kv.store import first
from dqlite_py.replica.contract import Session
from dqlite_py.sqlite.statements import ERROR, FULL, StatementError

INDEXES_MAX: Final = 16  # each index slows down every put
SCANNED_BYTES_MAX = 1 << 30  # creating an index scans the database for seconds and blocks writes
_NAME: Final = r"(?P<name>[a-z_][a-z0-9_]{0,63})"
# These patterns match a lower-cased statement with single spaces between its tokens.
_CREATE: Final = re.compile(
    rf"create index (?P<lenient>if not exists )?{_NAME} on kv \( .+ \)", re.DOTALL
)
_DROP: Final = re.compile(rf"drop index (?P<lenient>if exists )?{_NAME}")
_USAGE: Final = (
    "SQL reads etcd's keyspace and changes only its indexes: CREATE INDEX name ON kv (expression), "
    "DROP INDEX name"
)

_LIST = "CREATE TABLE IF NOT EXISTS indexes(name TEXT PRIMARY KEY, expression TEXT) WITHOUT ROWID"
_TABLE = "CREATE TABLE {table}(value, id INTEGER, PRIMARY KEY(value, id)) WITHOUT ROWID"
# The limit keeps SQLite from evaluating the expression again for each use of its value.
_ENTRIES = """SELECT {kept}, id
    FROM (SELECT {expression} AS found, {source} LIMIT -1) WHERE found IS NOT NULL"""
# A put must never fail, so an unexpected existing entry is replaced.
_FILL = "INSERT OR REPLACE INTO {table} {entries}"
_PUT = "CREATE TRIGGER {table}_put AFTER INSERT ON revisions BEGIN {fill}; END"
_DELETE = """CREATE TRIGGER {table}_delete AFTER DELETE ON revisions BEGIN
    DELETE FROM {table} WHERE (value, id) IN ({entries}); END"""
_SIZE = """SELECT (page_count - freelist_count) * page_size
    FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""

COLUMNS: Final = ("key", "value", "json")
LENGTH_MAX: Final = 1000  # in characters; this also bounds the nesting depth
_ARGUMENTS: Final = {  # minimum and maximum number of arguments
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


class Index(NamedTuple):
    """The definition of a user's index on the keyspace: its name and its SQL expression."""

    name: str
    expression: str

    @property
    def table(self) -> str:
        """The name of the table that maps the index's values to row ids of ``revisions``."""
        return f"index_{self.name}"


class Change(NamedTuple):
    """A parsed CREATE INDEX or DROP INDEX statement. For DROP the target's expression is empty."""

    wanted: Index
    lenient: bool  # the statement has IF NOT EXISTS or IF EXISTS

    @property
    def creates(self) -> bool:
        """Whether the statement is CREATE INDEX rather than DROP INDEX."""
        return bool(self.wanted.expression)


def parse(sql: str) -> Change:
    """Parse a CREATE INDEX or DROP INDEX statement. Raises StatementError for anything else."""
    words = [word for word in sqltext.tokens(sql) if word.group() != ";"]
    statement = " ".join(word.group().lower() for word in words)
    if made := _CREATE.fullmatch(statement):
        opening = words[8 if made["lenient"] else 5]
        expression = sql[opening.end() : words[-1].start()].strip()
        evaluated(expression, "row")
        return Change(Index(made["name"], expression), bool(made["lenient"]))
    if dropped := _DROP.fullmatch(statement):
        return Change(Index(dropped["name"], ""), bool(dropped["lenient"]))
    raise refusal(_USAGE)


def load(session: Session) -> list[Index]:
    """Return the user-defined indexes on the keyspace, ordered by name."""
    if first(session, "SELECT 1 FROM sqlite_schema WHERE name='indexes'") is None:
        return []
    query = "SELECT name, expression FROM indexes ORDER BY name"
    return [Index(*row) for row in session.execute(query)]


def execute(session: Session, sql: str) -> None:
    """Execute CREATE INDEX or DROP INDEX within the caller's transaction.

    Any StatementError is raised before the database is changed.
    """
    change = parse(sql)
    index, present = change.wanted, load(session)
    exists = any(one.name == index.name for one in present)
    if change.creates:
        if exists:
            if not change.lenient:
                raise refusal(f"index {index.name} already exists")
            return
        _require_room(session, len(present))
        _create(session, index)
    elif exists:
        _drop(session, index)
    elif not change.lenient:
        raise refusal(f"no such index: {index.name}")


def _require_room(session: Session, count: int) -> None:
    if count >= INDEXES_MAX:
        message = f"etcd's keyspace may have {INDEXES_MAX} indexes"
        raise StatementError(code=FULL, message=message, statement=0, offset=-1)
    size = first(session, _SIZE)
    assert size is not None
    if size[0] > SCANNED_BYTES_MAX:
        message = f"an index can be made while etcd's database has up to {SCANNED_BYTES_MAX} bytes"
        raise StatementError(code=FULL, message=message, statement=0, offset=-1)


def _create(session: Session, index: Index) -> None:
    table = index.table

    def entries(row: str, source: str) -> str:
        expression = evaluated(index.expression, row)
        return _ENTRIES.format(kept=kept("found"), expression=expression, source=source)

    every = entries("revisions", "id FROM revisions") + " ORDER BY 1, 2"
    for statement in (
        _LIST,
        _TABLE.format(table=table),
        _FILL.format(table=table, entries=every),
        _PUT.format(table=table, fill=_FILL.format(table=table, entries=entries("NEW", "NEW.id"))),
        _DELETE.format(table=table, entries=entries("OLD", "OLD.id")),
    ):
        list(session.execute(statement))
    list(session.execute("INSERT INTO indexes VALUES(?, ?)", index))


def _drop(session: Session, index: Index) -> None:
    for statement in (
        f"DROP TRIGGER {index.table}_put",
        f"DROP TRIGGER {index.table}_delete",
        f"DROP TABLE {index.table}",
    ):
        list(session.execute(statement))
    list(session.execute("DELETE FROM indexes WHERE name=?", (index.name,)))


# --- expressions ----------------------------------------------------------------------------------
def refusal(message: str) -> StatementError:
    """Build a StatementError that refers to the whole statement, not to a position in it."""
    return StatementError(code=ERROR, message=message, statement=0, offset=-1)


def evaluated(expression: str, row: str) -> str:
    """Translate a user's index expression into SQL over a row of ``revisions`` named ``row``.

    Raises StatementError if the expression is not allowed in an index.
    """
    if len(expression) > LENGTH_MAX:
        raise refusal(f"an indexed expression has up to {LENGTH_MAX} characters")
    words = [found.group() for found in sqltext.tokens(expression)]
    if len(words) < 2 or not any(word.lower() in COLUMNS for word in words):
        raise refusal(f"an index is on an expression of key or value, such as {_EXAMPLE}")
    reader = _Reader(words, row)
    sql = reader.term()
    if reader.rest:
        raise refusal(f"{reader.rest[0]} can not stand there in an indexed expression")
    return sql


def kept(value: str) -> str:
    """Return SQL that converts ``value`` to its stored form in an index.

    Text is stored as a BLOB, which sorts the same way, because Python cannot read invalid UTF-8 as
    text.
    """
    return f"CASE typeof({value}) WHEN 'text' THEN CAST({value} AS BLOB) ELSE {value} END"


class _Reader:
    """A recursive-descent parser that validates an index expression and translates it to SQL."""

    def __init__(self, words: list[str], row: str) -> None:
        self.rest = words
        self._text = {name: f"CAST({row}.{name} AS TEXT)" for name in ("key", "value")}

    def term(self) -> str:
        """Consume a literal, column, JSON field access or function call, and return its SQL."""
        word = self._take()
        name = word.lower()
        if word[0] == "'" and word.isprintable() and word.count("'") % 2 == 0:
            return word
        if word == "-" or _is_number(word):
            return word if word != "-" else f"-{self._take_number()}"
        if name in ("value", "json") and self.rest[:3] == ["-", ">", ">"]:
            del self.rest[:3]
            return self._field("{} ->> {}", self._take(), _PATH, _FIELD)
        if name in self._text:
            return self._text[name]
        if self.rest[:1] == ["("]:
            if name == "json_extract":
                return self._json_extract()
            if name in _ARGUMENTS:
                return self._function(name)
        raise refusal(
            f"{word} can not stand in an indexed expression: it may have key, value, json, "
            f"numbers, texts, ->>, json_extract and {', '.join(_ARGUMENTS)}"
        )

    def _function(self, name: str) -> str:
        arguments = []
        while self._take() in ("(", ","):
            arguments.append(self.term())
            if self.rest[:1] not in ([","], [")"]):
                raise refusal(f"{name}() lacks a comma or its end")
        least, most = _ARGUMENTS[name]
        if not least <= len(arguments) <= most:
            raise refusal(f"wrong number of arguments to function {name}()")
        if name == "instr" and arguments[1][0] != "'":
            # Searching one long value in another would be too slow.
            raise refusal("instr() takes a text to look for here")
        return f"{name}({', '.join(arguments)})"

    def _json_extract(self) -> str:
        words = [word.lower() for word in self.rest[:3]]
        if words not in (["(", "value", ","], ["(", "json", ","]) or self.rest[4:5] != [")"]:
            raise refusal(f"json_extract() takes value or json and one path here: {_EXAMPLE}")
        path = self.rest[3]
        del self.rest[:5]
        return self._field("json_extract({}, {})", path, _PATH)

    def _field(self, form: str, path: str, *allowed: re.Pattern[str]) -> str:
        if not path.isprintable() or not any(one.fullmatch(path) for one in allowed):
            raise refusal(f"{path} is not a path to a field, such as '$.spec.nodeName'")
        text = self._text["value"]
        return f"CASE WHEN json_valid({text}) THEN {form.format(text, path)} END"

    def _take(self) -> str:
        if not self.rest:
            raise refusal("the indexed expression is incomplete")
        return self.rest.pop(0)

    def _take_number(self) -> str:
        number = self._take()
        if not _is_number(number):
            raise refusal("a minus stands before a number only in an indexed expression")
        return number


def _is_number(word: str) -> bool:
    return word.isascii() and word.isdigit()
