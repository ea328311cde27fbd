"""SQLite's integrity check, for schemas that may need a collation or function that we lack."""

from __future__ import annotations

from typing import Any

import apsw

from dqlite_py.sqlite.renewal import quoted


def table_problems(connection: Any, table: str) -> list[str] | None:
    """Return what is wrong with a table and its indexes; None if SQLite cannot check them."""
    try:
        return _problems(connection, f"PRAGMA integrity_check({quoted(table)})")
    except (apsw.SQLError, apsw.TooBigError):
        return None
    except apsw.CorruptError as error:
        if not _is_of_virtual_table(error):
            raise
        return [f"{table}: {error}"]


def database_problems(connection: Any) -> list[str]:
    """Return what is wrong with a database, leaving out tables that SQLite cannot check."""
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
    return [str(problem) for (problem,) in connection.execute(pragma) if problem != "ok"]
