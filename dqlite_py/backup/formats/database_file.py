"""Blocking operations on a private copy of one SQL database, which no server has open."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from itertools import islice
from typing import Any, Final, TypeVar

import apsw

from dqlite_py.lib.sqltext import Pragma, analyze
from dqlite_py.lib.sqltext.lexer import TOKEN_PATTERN
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ERROR, StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.sql.engine.authorizer import MAX_STATEMENT_BYTES, Authorizer
from dqlite_py.sql.engine.connection_limits import MAX_VALUE_BYTES, schema_text_bytes
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.statements import StatementRunner
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits

T = TypeVar("T")

MAX_DUMP_STATEMENT_BYTES: Final = 2 * MAX_VALUE_BYTES + (1 << 20)  # the largest row, in hexadecimal
_PROGRESS_STEPS: Final = 20_000
_TOO_EXPENSIVE: Final = "the operation exceeds the time or memory limit: download the database file instead"
_TOKEN_BYTES: Final = 64  # of memory, about, to analyze one token of a statement


class SupervisedConnection:
    """A SQLite connection with the CPU and memory limits that apply to users' statements.

    The limits are needed because reading a database may evaluate views that users defined.
    """

    tenant = ""  # its statements are never abandoned

    def __init__(self, connect: Callable[[], apsw.Connection], is_cancelled: Callable[[], bool]) -> None:
        self._connect = connect
        self._is_cancelled = is_cancelled
        self._connection: apsw.Connection | None = None
        self._work = CpuDeadline(0, SqlTimeLimits().write_cpu_s)

    def run(self, step: Callable[[], T]) -> T:
        """Call ``step``, which uses this connection, under the CPU and memory limits of one SQL
        statement.

        Returns the result of ``step``. Raises StatementError.
        """
        execution = None
        try:
            self._connection = self._connection or self._connect()
            self._work.start()
            with STATEMENT_SUPERVISOR.supervise(self._connection, self) as execution:
                return step()
        except (MemoryError, apsw.NoMemError):
            raise _too_big(_TOO_EXPENSIVE) from None
        except apsw.Error as error:
            raise _statement_error(error) from error
        finally:
            if execution is not None and execution.stop_reason is not None:  # it can show as any error, or as none
                raise _too_big(_TOO_EXPENSIVE)

    def query(self, sql: str, parameters: tuple[Any, ...]) -> Iterable[tuple[Any, ...]]:
        """Execute an SQL statement and return its rows.

        Call this only from a function that was passed to ``run``.
        """
        assert self._connection is not None
        return self._connection.execute(sql, parameters)

    def is_overdue(self) -> bool:
        """Return whether the running SQL was cancelled or has used up its CPU time.

        The watchdog thread calls this.
        """
        return self._is_cancelled() or self._work.is_overdue()

    def page_faults(self) -> int:
        """Return how many new pages of memory the thread that runs the SQL has touched.

        The watchdog thread calls this.
        """
        return self._work.page_faults()

    def close(self) -> None:
        """Close the connection. No call of ``run`` may be in progress."""
        if self._connection is not None:
            self._connection.close(True)


def vacuum_into(source: str, target: str, is_cancelled: Callable[[], bool]) -> None:
    """Write a compact copy of ``source`` with the same rowids. Raises StatementError."""
    try:
        with closing(apsw.Connection(source)) as connection:
            # Registers the functions that indexes and constraints may use.
            Authorizer.for_connection(connection)
            connection.set_progress_handler(is_cancelled, _PROGRESS_STEPS)
            connection.execute("PRAGMA synchronous=OFF")
            connection.execute("VACUUM INTO ?", (target,))
    except apsw.Error as error:
        raise _statement_error(error) from error


def apply_dump(
    path: str, dump: Iterable[str], state: ConnectionState, growth_bytes_max: int, is_cancelled: Callable[[], bool]
) -> None:
    """Run the statements of an SQL dump on a database file.

    Raises StatementError; the file is then useless.

    The statements are authorized like those on a replicated database, with two exceptions. They may
    write to the schema table and to shadow tables, as ``sqlite3 .dump`` does for virtual tables.
    They may also be longer.
    """
    try:
        with closing(apsw.Connection(path)) as connection:
            connection.execute("PRAGMA synchronous=OFF; PRAGMA journal_mode=DELETE").fetchall()
            pages = connection.pragma("page_count")
            pages += growth_bytes_max // connection.pragma("page_size")
            connection.pragma("max_page_count", pages)
            Authorizer.for_connection(connection).state.apply(state)
            connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, MAX_DUMP_STATEMENT_BYTES)
            connection.execute("BEGIN")
            for sql in dump:
                if is_cancelled():
                    raise apsw.InterruptError("interrupted")
                _apply(connection, sql, is_cancelled)
            connection.execute("COMMIT")
    except apsw.Error as error:
        raise _statement_error(error) from error


def writable_schema_pragma(sql: str) -> Pragma | None:
    """Return the pragma if ``sql`` sets ``writable_schema``, as dumps with virtual tables do."""
    pragma = analyze(sql).pragma
    return pragma if pragma is not None and pragma.name == "writable_schema" and pragma.value is not None else None


def _apply(connection: apsw.Connection, sql: str, is_cancelled: Callable[[], bool]) -> None:
    if (pragma := writable_schema_pragma(sql)) is not None:
        connection.pragma("writable_schema", pragma.value)  # RESET also reloads the schema
        _load_schema(connection)
        return
    tokens_max = STATEMENT_SUPERVISOR.budget_bytes // _TOKEN_BYTES
    if len(sql) > MAX_STATEMENT_BYTES and any(islice(TOKEN_PATTERN.finditer(sql), tokens_max, None)):
        raise _too_big(f"a statement has more than {tokens_max} tokens: split it")
    statements = StatementRunner(connection, is_late=is_cancelled, savepoints=True)
    try:
        statements.run(sql, (), _discard)
        touched = statements.table_access()
    finally:
        # Only the garbage collector frees an Authorizer.
        Authorizer.for_connection(connection).sql = ""
    if touched.is_savepoint or "sqlite_master" in touched.object_names:
        _load_schema(connection)


def _load_schema(connection: apsw.Connection) -> None:
    """Load the database's schema, and raise StatementError if it is too large or too deeply nested.

    An SQL dump may have written definitions directly into the schema table, where nothing has
    checked them.
    """
    guard = Authorizer.for_connection(connection)
    try:
        with STATEMENT_SUPERVISOR.supervise(connection, None):
            if schema_text_bytes(connection) > STATEMENT_SUPERVISOR.max_schema_bytes:
                raise _too_big(f"the schema is larger than {STATEMENT_SUPERVISOR.max_schema_bytes >> 20} MiB")
            guard.refresh_schema(connection)
    except MemoryError:
        raise _too_big("the schema needs too much memory") from None
    if guard.limits.too_deep_objects:
        raise _too_big("the views, triggers or generated columns are nested too deeply")


def _too_big(message: str) -> StatementError:
    return StatementError(code=apsw.SQLITE_TOOBIG, message=message, statement=0, offset=-1)


def _discard(_columns: object, rows: Iterable[object]) -> None:
    for _ in rows:
        pass


def _statement_error(error: apsw.Error) -> StatementError:
    code = getattr(error, "extendedresult", SQLITE_ERROR)
    return StatementError(code=code, message=str(error), statement=0, offset=-1)
