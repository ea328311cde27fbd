"""Checks of the statements that a session executes itself."""

from __future__ import annotations

from dqlite_py.session.exceptions import Error, ProgrammingError, generic_sqlite_error
from dqlite_py.sqltext import TransactionControl, analyze


def require_single_statement(sql: str) -> None:
    """Raise ProgrammingError if ``sql`` has several statements."""
    if not analyze(sql).is_single:
        raise ProgrammingError("You can only execute one statement at a time.")  # sqlite3's text


def raise_if_several_statements(sql: str, error: Error) -> None:
    """Raise sqlite3's ProgrammingError if a server has refused ``sql`` because it has several statements."""
    if error.sqlite_errorcode in {1, 21, 23}:
        require_single_statement(sql)


def parse_transaction_control_or_raise(sql: str) -> TransactionControl:
    """Parse a statement such as BEGIN. Raises ProgrammingError for several statements, or OperationalError."""
    require_single_statement(sql)
    if (control := analyze(sql).control) is None:
        raise generic_sqlite_error(f"syntax error in {sql.strip():.100}")
    return control
