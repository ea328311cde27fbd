"""The fast path for a single query, which runs on the caller's thread without a transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from sys import getsizeof
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.lib.sqltext import MAX_CACHED_SQL_CHARS, analyze
from dqlite_py.replica.sqlite.supervisor import (
    STATEMENT_SUPERVISOR,
    SupervisedStatement,
)
from dqlite_py.sql.engine.authorizer import (
    USER_STATEMENT_FLAG,
    Authorizer,
    exposes_rowid,
    hide_server_tables,
)
from dqlite_py.sql.engine.columns import (
    describe_statement,
)
from dqlite_py.sql.engine.connection_state import DEFAULT_CONNECTION_STATE, ConnectionState
from dqlite_py.sql.engine.error_translation import (
    TRANSLATED_ERRORS,
    is_caused_by_statement,
)
from dqlite_py.sql.engine.inline_limits import MAX_INLINE_COLUMNS, MAX_INLINE_RESULT_BYTES, InlineLimits
from dqlite_py.sql.engine.programs import RegisteredNames
from dqlite_py.sql.engine.statements import Parameters, Row
from dqlite_py.sql.engine.table_access import MAX_CACHED_STATEMENTS, TableSet
from dqlite_py.sql.engine.zone_modifiers import check_computed_modifiers

MAX_DIRECT_RESULT_BYTES: Final = 16 << 20  # measured as Python objects; larger results are streamed
_ROW_OVERHEAD_BYTES: Final = 64


class DirectQueryResult(NamedTuple):
    """The complete result of a query that ran on the caller's thread (``run_direct_query``).

    ``columns`` has the format of PEP 249's ``cursor.description``. Only an inline query
    determines its ``read_tables``.
    """

    columns: tuple[tuple[str, str | None, None, None, None, None, None], ...]
    rows: list[Row]
    read_tables: TableSet


class _SingleStatementTracer:
    """An apsw callback that stops a SQL text after its first statement, and records the columns."""

    __slots__ = ("_authorizer", "authorizer_calls", "columns")

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self.columns: Any = None
        self.authorizer_calls = authorizer.call_count  # when the statement began

    def __call__(self, cursor: apsw.Cursor, _sql: str, _bindings: Any) -> bool:
        if not cursor.has_vdbe:
            return True  # a comment
        if self.columns is not None:
            return False
        self.columns, self.authorizer_calls = cursor.description, self._authorizer.call_count
        return True


def run_direct_query(
    connection: object,
    sql: str,
    parameters: Parameters,
    state: ConnectionState = DEFAULT_CONNECTION_STATE,
    *,
    registered: RegisteredNames | None = None,
) -> DirectQueryResult | None:
    """Run one query on the caller's thread, on a read-only connection outside of a transaction.

    Returns None if the statement is rejected, must run on the leader, or has too large a result.
    Raises apsw.Error for a failure that the statement did not cause, and NeedsCallbacks if the query
    may need one of the ``registered`` functions, which are not installed.
    """
    assert isinstance(connection, apsw.Connection)
    authorizer = Authorizer.for_connection(connection)
    authorizer.state.apply(state)
    return _run_direct_query(connection, authorizer, sql, parameters, None, registered)


class InlineBatch:
    """Queries that run back to back on the event loop, and are registered with the watchdog once.

    Each query has its own limits: it is interrupted after a small number of SQLite's VM steps or when
    ``is_late`` returns True. The connection refuses large values from then on. The caller must ``close``
    the batch, and must not continue it once ``execution.stop_reason`` is set.
    """

    __slots__ = ("_authorizer", "_connection", "_is_late", "_limits", "execution")

    def __init__(self, connection: object, is_late: Callable[[], bool]) -> None:
        assert isinstance(connection, apsw.Connection)
        self._connection, self._is_late = connection, is_late
        self._authorizer = authorizer = Authorizer.for_connection(connection)
        self._limits = authorizer.inline_limits = authorizer.inline_limits or InlineLimits(connection, authorizer)
        self._limits.watchdog_checks = 0
        self.execution = STATEMENT_SUPERVISOR.supervise(connection, self._limits)

    def run(
        self, sql: str, parameters: Parameters, state: ConnectionState, registered: RegisteredNames | None
    ) -> DirectQueryResult | None:
        """Run a query like ``run_direct_query``. The result is also None if a limit has stopped the query."""
        self._limits.begin(state, self._is_late)
        return _run_direct_query(self._connection, self._authorizer, sql, parameters, self.execution, registered)

    def close(self) -> None:
        """End the supervision."""
        STATEMENT_SUPERVISOR.finish(self.execution)
        self._authorizer.limits.trim_caches(None)


def _plan(sql: str, is_in_other_zone: bool) -> tuple[str, bool] | None:
    """Return the text that SQLite runs for a query, and whether it may come from the statement cache.

    Pragmas and EXPLAIN may not, because they do not check the version of the schema. Return None if
    ``StatementRunner`` must run the query, because it also compiles the user's own text.
    """
    rewritten = hide_server_tables(sql)
    if (rewritten != sql and exposes_rowid(sql)) or (is_in_other_zone and check_computed_modifiers(sql) != sql):
        return None
    return rewritten, analyze(rewritten).first_word not in {"PRAGMA", "EXPLAIN"}


_plan_cached: Final = lru_cache(MAX_CACHED_STATEMENTS)(_plan)  # a plan depends on nothing else


def _run_direct_query(
    connection: apsw.Connection,
    authorizer: Authorizer,
    sql: str,
    parameters: Parameters,
    inline: SupervisedStatement | None,
    registered: RegisteredNames | None,
) -> DirectQueryResult | None:
    plan = (_plan_cached if len(sql) <= MAX_CACHED_SQL_CHARS else _plan)(sql, authorizer.state.is_in_other_zone)
    if plan is None:
        return None
    (rewritten, can_cache), tracer, cursor = plan, _SingleStatementTracer(authorizer), connection.cursor()
    cursor.exec_trace = tracer
    try:
        if not can_cache:
            connection.execute("SELECT 1 FROM sqlite_schema LIMIT 0")  # reloads a changed schema
        authorizer.begin(rewritten, parameters)
        if registered is not None:
            authorizer.require_unaffected_by(registered)
        cursor.execute(rewritten, parameters or None, prepare_flags=USER_STATEMENT_FLAG, can_cache=can_cache)
        access = authorizer.table_access
        is_zone_free = access.is_final and access.zone_use is None and access.zone_use_for == access.compiled_for
        if authorizer.state.is_in_other_zone and not is_zone_free:
            # Only the first step reveals a schema change. The query's open cursor now holds that schema.
            authorizer.final_table_access(connection, needs_program=False)
            authorizer.refuse_zone_modifiers((parameters,))
        is_too_wide = inline is not None and len(tracer.columns or ()) > MAX_INLINE_COLUMNS
        rows = None if is_too_wide else fetch_direct_result(cursor, None if inline is None else MAX_INLINE_RESULT_BYTES)
        if authorizer.call_count != tracer.authorizer_calls:
            tracer.columns = describe_statement(connection, rewritten, parameters, USER_STATEMENT_FLAG)
        touched = authorizer.final_table_access(connection, needs_program=inline is not None)
        # Without a transaction, the query may have run on a newer schema than its verdict is for.
        is_verdict_stale = registered is not None and touched.callable_for != touched.compiled_for
        if authorizer.extensions.modules:
            authorizer.refresh_schema(connection)
            rows = None if authorizer.extensions.access_denial(touched.object_names, is_write=False) else rows
        if rows is None or touched.uses_other_version_index or is_verdict_stale:
            cursor.close(True)
            return None
    except BaseException as error:
        cursor.close(True)  # or the traceback would keep the read transaction open
        if not _is_failure_of_query(error, inline):
            raise
        return None
    finally:
        authorizer.enabled = False
    return DirectQueryResult(tracer.columns or (), rows, touched.read_tables if touched.has_program else None)


def _is_failure_of_query(error: BaseException, inline: SupervisedStatement | None) -> bool:
    """Return whether the query or one of its limits has caused ``error``."""
    was_stopped = inline is not None and (inline.stop_reason is not None or isinstance(error, apsw.InterruptError))
    is_foreign = isinstance(error, apsw.Error) and not (was_stopped or is_caused_by_statement(error))
    return not is_foreign and isinstance(error, (*TRANSLATED_ERRORS, TypeError))


def fetch_direct_result(cursor: Iterable[Row], max_bytes: int | None = None) -> list[Row] | None:
    """Fetch all rows of ``cursor``, or return None as soon as they take more than ``max_bytes`` of memory.

    The default is MAX_DIRECT_RESULT_BYTES.
    """
    rows, remaining_bytes = [], max_bytes or MAX_DIRECT_RESULT_BYTES
    for row in cursor:
        remaining_bytes -= sum(map(getsizeof, row), _ROW_OVERHEAD_BYTES)
        if remaining_bytes < 0:
            return None
        rows.append(row)
    return rows
