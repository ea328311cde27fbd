"""Work on a private copy of one SQL database, which no server has open. Everything here blocks."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Final

import apsw

from dqlite_py.sqlite.columns import BLANK
from dqlite_py.sqlite.connection_state import ConnectionState
from dqlite_py.sqlite.costs import VALUE_BYTES_MAX
from dqlite_py.sqlite.guard import Guard
from dqlite_py.sqlite.statements import ERROR, StatementError, Statements

STATEMENT_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX + (1 << 20)  # the largest row, in hexadecimal
WRITABLE_SCHEMA: Final = re.compile(
    rf"{BLANK}pragma\s+writable_schema\s*=\s*(\w+)\s*;?", re.IGNORECASE | re.DOTALL
)
_PROGRESS_STEPS: Final = 20_000


def vacuum_into(source: str, target: str, is_cancelled: Callable[[], bool]) -> None:
    """Write a compact copy of ``source`` with the same rowids. Raises StatementError."""
    try:
        with closing(apsw.Connection(source)) as connection:
            Guard.of(connection)  # registers the functions that indexes and constraints may use
            connection.set_progress_handler(is_cancelled, _PROGRESS_STEPS)
            connection.execute("PRAGMA synchronous=OFF")
            connection.execute("VACUUM INTO ?", (target,))
    except apsw.Error as error:
        raise _statement_error(error) from error


def apply_dump(
    path: str,
    dump: Iterable[str],
    state: ConnectionState,
    growth_bytes_max: int,
    is_cancelled: Callable[[], bool],
) -> None:
    """Run the statements of a dump on the file. Raises StatementError; the file is then useless.

    The authorizer of replicated databases applies. Unlike there, the dump may write to the schema
    and to shadow tables, as ``sqlite3 .dump`` does for virtual tables, and statements may be long.
    """
    try:
        with closing(apsw.Connection(path)) as connection:
            connection.execute("PRAGMA synchronous=OFF; PRAGMA journal_mode=DELETE").fetchall()
            pages = connection.pragma("page_count")
            pages += growth_bytes_max // connection.pragma("page_size")
            connection.pragma("max_page_count", pages)
            Guard.of(connection).state.put(state)
            connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, STATEMENT_BYTES_MAX)
            connection.execute("BEGIN")
            for sql in dump:
                if is_cancelled():
                    raise apsw.InterruptError("interrupted")
                _apply(connection, sql, is_cancelled)
            connection.execute("COMMIT")
    except apsw.Error as error:
        raise _statement_error(error) from error


def _apply(connection: apsw.Connection, sql: str, is_cancelled: Callable[[], bool]) -> None:
    if pragma := WRITABLE_SCHEMA.fullmatch(sql):
        connection.execute(f"PRAGMA writable_schema={pragma[1]}")
        return
    statements = Statements(connection, is_late=is_cancelled, result_bytes_max=0, savepoints=True)
    statements.run(sql, take=_discard)


def _discard(_columns: object, rows: Iterable[object]) -> None:
    for _ in rows:
        pass


def _statement_error(error: apsw.Error) -> StatementError:
    code = getattr(error, "extendedresult", ERROR)
    return StatementError(code=code, message=str(error), statement=0, offset=-1)
