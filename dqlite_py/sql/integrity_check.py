"""SQLite's integrity check as a supervised statement, because it evaluates users' expressions."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from dqlite_py.sql.limits import CpuDeadline
from dqlite_py.sqlite.integrity import database_problems
from dqlite_py.sqlite.supervisor import STATEMENT_SUPERVISOR


def supervised_problems(must_end: Callable[[], bool], connection: Any) -> list[str]:
    """(on a reader thread) Return the integrity problems of a database.

    The check has no time limit. The watchdog ends it when ``must_end`` returns True or its read is cancelled.
    """
    deadline = CpuDeadline(0, math.inf, has_ended=must_end)
    deadline.start()
    execution = STATEMENT_SUPERVISOR.start(connection, deadline, "PRAGMA integrity_check")
    try:
        return database_problems(connection)
    finally:
        STATEMENT_SUPERVISOR.finish(execution)
