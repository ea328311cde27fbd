"""The columns of a statement, which SQLite may compile anew when it has begun to run."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import apsw

from dqlite_py.sqltext import statement_pattern

_PRAGMA: Final = statement_pattern(r"pragma\b")


def described(
    connection: apsw.Connection, sql: str, parameters: Any, flags: int, *, qualified: bool = False
) -> Any:
    """Return a statement's columns as the schema is now, as PEP 249 describes them.

    This compiles the statement without running it. It bypasses the statement cache, because a
    cached copy keeps the columns of an earlier schema until it runs.
    """
    found: list[Any] = []

    def describe(cursor: apsw.Cursor, _sql: str, _bindings: Any) -> bool:
        if not cursor.has_vdbe:
            return True  # a comment or an empty statement
        found.append(description_of(cursor, qualified=qualified))
        return False

    cursor = connection.cursor()
    cursor.exec_trace = describe
    with suppress(apsw.ExecTraceAbort):
        cursor.execute(sql, parameters or None, prepare_flags=flags, can_cache=False)
    return found[0]


def description_of(cursor: apsw.Cursor, *, qualified: bool) -> Any:
    """Return a cursor's columns. If ``qualified``, those of a table are named table.column."""
    if not qualified:
        return cursor.description
    return [
        (f"{table}.{name}" if table else name, declared)
        for name, declared, _database, table, _origin in cursor.description_full
    ]


def named(description: Any) -> list[tuple[str, str]]:
    """Return names and declared types of what a cursor or ``described`` tells."""
    return [(one[0], one[1] or "") for one in description]


def see_schema_for(connection: apsw.Connection, sql: str) -> None:
    """Let SQLite know the schema as it is, if ``sql`` is a pragma.

    Of a table that it does not know a pragma tells nothing, without a look whether another
    connection has made it meanwhile. Reads in a transaction have begun with such a look.
    """
    if _PRAGMA.match(sql):
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 0")
