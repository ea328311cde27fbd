"""The function like() for a client that has set ``PRAGMA case_sensitive_like``.

The pragma itself must not run on a connection to a database. It would apply to the server's own statements too,
and even after it is turned off, SQLite refuses LIKE in that connection's indexes and generated columns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import apsw

_QUERIES: Final = {2: "SELECT like(?, ?)", 3: "SELECT like(?, ?, ?)"}


def define_like(
    connection: apsw.Connection, argument_count: int, is_case_sensitive: Callable[[], bool] | None = None
) -> None:
    """Replace like() by a function that SQLite computes on an empty database. By default, it equals the built-in."""
    cursors = [apsw.Connection(":memory:").cursor() for _ in range(2)]  # they are closed with the function
    cursors[True].execute("PRAGMA case_sensitive_like = ON")
    query, choose = _QUERIES[argument_count], is_case_sensitive or bool

    def like(*arguments: Any) -> Any:
        return cursors[choose()].execute(query, arguments).get

    flags = apsw.SQLITE_INNOCUOUS | (0 if is_case_sensitive else apsw.SQLITE_DETERMINISTIC)
    connection.create_scalar_function("like", like, argument_count, flags=flags)
