"""The result columns of a statement, which can change when SQLite recompiles it as it runs."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import apsw

# Makes a statement return its result columns without running. It is not valid SQL otherwise.
DESCRIBE_PREFIX: Final = "EXPLAIN COLUMNS "


def describe_statement(
    connection: apsw.Connection, sql: str, parameters: Any, flags: int, *, qualified: bool = False
) -> Any:
    """Return a statement's result columns for the current schema, in the format of PEP 249.

    This compiles the statement without running it. It bypasses the statement cache, because a
    cached statement keeps the columns of an earlier schema until it runs.
    """
    descriptions: list[Any] = []

    def describe(cursor: apsw.Cursor, _sql: str, _bindings: Any) -> bool:
        if not cursor.has_vdbe:
            return True  # a comment or an empty statement
        descriptions.append(describe_cursor(cursor, qualified=qualified))
        return False

    cursor = connection.cursor()
    cursor.exec_trace = describe
    with suppress(apsw.ExecTraceAbort):
        cursor.execute(sql, parameters or None, prepare_flags=flags, can_cache=False)
    return descriptions[0] if descriptions else ()


def describe_cursor(cursor: apsw.Cursor, *, qualified: bool) -> Any:
    """Return a cursor's result columns, with names like "table.column" if ``qualified``."""
    if not qualified:
        return cursor.description
    return [
        (f"{table}.{name}" if table else name, declared)
        for name, declared, _database, table, _origin in cursor.description_full
    ]


def names_and_types(description: Any) -> list[tuple[str, str]]:
    """Return the name and declared type of each column in a PEP 249 description."""
    return [(one[0], one[1] or "") for one in description]
