"""SQLite's integrity check, adapted to schemas that need an unknown collation or function."""

from __future__ import annotations

from typing import Any, Final

import apsw

from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.replica.sqlite.connections import schema_distrusted

STRUCTURAL_PROBLEM_PREFIX: Final = "*** in database"  # starts SQLite's report of damaged pages


def table_problems(connection: Any, table: str) -> list[str] | None:
    """Return the integrity problems of a table and its indexes, or None if it is uncheckable."""
    try:
        return _problems(connection, f"PRAGMA integrity_check({quote_identifier(table)})")
    except (apsw.SQLError, apsw.TooBigError):
        return None
    except apsw.CorruptError as error:
        if not _is_of_virtual_table(error):
            raise
        return [f"{table}: {error}"]


def database_problems(connection: Any) -> list[str]:
    """Return the integrity problems of a database, skipping tables that SQLite cannot check."""
    try:
        return _problems(connection, "PRAGMA integrity_check")
    except (apsw.SQLError, apsw.CorruptError) as error:
        if isinstance(error, apsw.CorruptError) and not _is_of_virtual_table(error):
            raise
        query = "SELECT name FROM sqlite_schema WHERE type = 'table'"
        tables = [name for (name,) in connection.execute(query)]
        return [problem for name in tables for problem in table_problems(connection, name) or ()]


def _is_of_virtual_table(error: apsw.CorruptError) -> bool:
    return getattr(error, "extendedresult", None) == apsw.SQLITE_CORRUPT_VTAB


def _problems(connection: Any, pragma: str) -> list[str]:
    with schema_distrusted(connection):
        return [str(problem) for (problem,) in connection.execute(pragma) if problem != "ok"]
