"""Supervision of the server's own checks, which may evaluate users' expressions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import apsw

from dqlite_py.replica.sqlite.connections import is_out_of_memory
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, request_error
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR, StatementDeadline

T = TypeVar("T")

StartDeadline = Callable[[float, Callable[[], bool]], StatementDeadline | None]
"""Starts a limit of so many CPU seconds for the calling thread. The limit also ends once the function returns True."""

_TOO_EXPENSIVE: Final = "the check of the database exceeds the time or memory limit for SQL statements"


def no_deadline(_limit_s: float, _must_end: Callable[[], bool]) -> None:
    """Start no time limit, as on virtual time."""


def run_supervised(
    query: Callable[[Any], T],
    start_deadline: StartDeadline,
    limit_s: float,
    must_end: Callable[[], bool],
    connection: Any,
) -> T:
    """(on a worker thread) Run ``query`` within the memory budget of users' statements.

    The watchdog ends it after ``limit_s`` of CPU time, when ``must_end`` returns True, or when its read
    is cancelled. At a limit, this raises StatementError. It never reports a lack of memory as such,
    because ``retry_on_oom`` would then run the query again without a limit.
    """
    deadline = start_deadline(limit_s, must_end)
    with STATEMENT_SUPERVISOR.supervise(connection, deadline, "PRAGMA integrity_check") as execution:
        try:
            result = query(connection)
        except (apsw.Error, MemoryError) as error:
            if not (execution.stop_reason or isinstance(error, MemoryError) or is_out_of_memory(error)):
                raise
        else:
            if execution.stop_reason is None:  # otherwise the result may describe the interruption
                return result
    raise request_error(SQLITE_INTERRUPT, _TOO_EXPENSIVE)
