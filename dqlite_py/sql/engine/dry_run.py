"""Dry runs of statements on an empty in-memory database.

They find errors in the statements before a real database is created to run them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Final

import apsw

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.connection_state import DEFAULT_CONNECTION_STATE, ConnectionState
from dqlite_py.sql.engine.statements import Parameters, StatementRunner

# The errors that any server would report. A newer server might know more functions or modules.
_CERTAIN_FAILURES: Final = re.compile(
    r"syntax error|unrecognized token|incomplete input|^no such (?:table|column):|already exists"
    r"|constraint failed|has no column named|values for \d+ columns|readonly database"
)


def dry_run_on_empty_database(
    statements: Iterable[tuple[str, Sequence[Parameters]]],
    is_late: Callable[[], bool],
    state: ConnectionState = DEFAULT_CONNECTION_STATE,
    *,
    read_only: bool = False,
) -> StatementError | None:
    """Run ``statements`` on an empty in-memory database, and return the first error.

    Only errors that every server version would report are returned. Returns None if there is no
    such error, or if the timeout check ``is_late`` returns True first.
    """
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(f"PRAGMA query_only = {read_only:d}; BEGIN")
        runner = StatementRunner(connection, is_late=is_late, state=state)
        try:
            for sql, runs in statements:
                runner.run(sql, runs, consume=lambda _columns, _rows: None)
                if is_late():
                    return None
            runner.end()
        except StatementError as error:
            return error if _CERTAIN_FAILURES.search(error.message) else None
        except apsw.Error:  # not caused by a statement, so leave the decision to the server
            return None
    return None
