"""Runs statements on an empty database in memory, to find errors before a database is created."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Final

import apsw

from dqlite_py.sqlite.connection_state import ConnectionState
from dqlite_py.sqlite.statements import ANYBODYS, Parameters, StatementError, Statements

# A newer server might know a function or a module, but nothing of a database that is empty.
_IN_VAIN: Final = re.compile(
    r"syntax error|unrecognized token|incomplete input|^no such (?:table|column):|already exists"
    r"|constraint failed|has no column named|values for \d+ columns|readonly database"
)


def refusal_by_new(
    said: Iterable[tuple[str, Sequence[Parameters]]],
    is_late: Callable[[], bool],
    state: ConnectionState = ANYBODYS,
    *,
    only_reads: bool = False,
) -> StatementError | None:
    """Return why a new database refuses one of several statements; None if it may take them all.

    They run on one in memory, until ``is_late`` tells that this takes too long.
    """
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(f"PRAGMA query_only = {only_reads:d}; BEGIN")
        asked = Statements(connection, is_late=is_late, result_bytes_max=0, state=state)
        try:
            for sql, runs in said:
                asked.run(sql, runs, take=lambda _columns, _rows: None)
                if is_late():
                    return None
            asked.end()
        except StatementError as error:
            return error if _IN_VAIN.search(error.message) else None
        except apsw.Error:  # none of the statements', and the server will see
            return None
    return None
