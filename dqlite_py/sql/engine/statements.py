"""Execution of users' SQL statements within resource limits, with SQLite's own error codes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from dqlite_py.lib.sqltext import DML_VERBS, MAX_CACHED_SQL_CHARS, analyze, fold_case
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.replica.sqlite.statement_errors import ChangeCounters, StatementError, statement_error
from dqlite_py.replica.sqlite.supervisor import (
    STATEMENT_SUPERVISOR,
    StatementDeadline,
    SupervisedStatement,
    ThreadAbandoned,
    roll_back_transaction,
)
from dqlite_py.sql.engine import optimize
from dqlite_py.sql.engine.authorizer import (
    NO_SAVEPOINTS_MESSAGE,
    SQLITE_TABLE_PREFIX,
    USER_STATEMENT_FLAG,
    Authorizer,
    exposes_rowid,
    is_natural_join,
    rewrite_for_replication,
)
from dqlite_py.sql.engine.columns import (
    DESCRIBE_PREFIX,
    describe_cursor,
    describe_statement,
    names_and_types,
)
from dqlite_py.sql.engine.connection_limits import largest_constant_bytes
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.error_translation import (
    TRANSLATED_ERRORS,
    FailedStatement,
    out_of_memory_error,
)
from dqlite_py.sql.engine.main_tables import list_main_tables
from dqlite_py.sql.engine.nesting import has_compound_select, is_too_deep, mentions_any_name
from dqlite_py.sql.engine.programs import RegisteredNames
from dqlite_py.sql.engine.reserved_names import RESERVED_MESSAGE
from dqlite_py.sql.engine.schema_trust import may_store_expressions
from dqlite_py.sql.engine.table_access import MAX_CACHED_STATEMENTS, NO_TABLES, TableAccess, TableSet
from dqlite_py.sql.engine.zone_modifiers import check_computed_modifiers

Value: TypeAlias = int | float | str | bytes | None
Parameters: TypeAlias = Sequence[Value] | Mapping[str, Value]
Row: TypeAlias = tuple[Value, ...]
# Receives the columns and a lazy iterator of rows, so only one row needs to be in memory.
RowConsumer: TypeAlias = Callable[[list[tuple[str, str]], Iterable[Row]], None]
# Receives ``rows_affected``, ``total_changes`` and ``last_insert_rowid`` of one statement.
CounterConsumer: TypeAlias = Callable[[int, int, int], None]

# Statements that report how many rows they changed.
_COUNTED: Final = DML_VERBS | {"WITH"}
_SEVERAL: Final = "more than one statement in a string: send each statement separately"
_SIZED: Final = (str, bytes)
_STATEMENT_TOO_DEEP: Final = "the subqueries of the statement are nested too deeply: split it"
_SCHEMA_TOO_DEEP: Final = (
    "the views, triggers or generated columns of the schema are nested too deeply: drop or simplify some of them"
)
_SHADOWS_NOT_RENAMED: Final = (
    "cannot rename the virtual table, because its extension does not rename the shadow tables: "
    "create a new table, and copy the rows"
)
_NATURAL_ROWID: Final = (
    "a query of sqlite_master cannot have both the rowid and a NATURAL join: name the joined columns with USING"
)
_DEFERS: Final = "defer_foreign_keys"
_PROGRESS_CHECK_STEPS: Final = 20_000  # SQLite VM steps (a few ms) between two checks of the clock
_LONG_TEXT_CHARACTERS: Final = 64 << 10  # analyzing it takes milliseconds in Python
_MAX_VALUES_BOUND_BY_NAME: Final = 200
_DEFERRED_KEYS: Final = apsw.SQLITE_DBSTATUS_DEFERRED_FKS
MAX_ABANDONED_STATEMENTS: Final = 8  # of one user on one member; each has a thread
MAX_ABANDONED_REPEATS: Final = 2  # with the same text, so that a client's retries do not use up that share


@dataclass(slots=True)
class ExecutionResult(ChangeCounters):
    """The columns and counters of one statement, over all of its parameter sets."""

    columns: list[tuple[str, str]] = field(default_factory=list)  # name, declared type or ""
    may_have_written: bool = False
    written_tables: TableSet = NO_TABLES  # may include more than were really changed


_Execute: TypeAlias = Callable[[apsw.Cursor, str, Sequence[Parameters], ExecutionResult], None]


class _Plan(NamedTuple):
    """How to run a statement, as far as its text determines that."""

    sql: str  # rewritten for a replicated database
    prefix_chars: int  # that the rewrite has inserted before the statement
    original: str  # the user's text, if its errors and column names may differ from those of ``sql``
    refusal: str
    only_describes: bool
    counts_changes: bool
    drops_table: bool
    may_defer_keys: bool
    may_store_expressions: bool
    first_word: str
    optimize_mask: int | None  # as the user has given it, if the statement is PRAGMA optimize


def _plan(text: str, is_in_other_zone: bool) -> _Plan:
    sql = text.removeprefix(DESCRIBE_PREFIX)
    checked = check_computed_modifiers(sql) if is_in_other_zone else sql
    rewritten, analysis = rewrite_for_replication(checked), analyze(sql)
    has_rowid = rewritten != checked and exposes_rowid(sql)
    return _Plan(
        rewritten,
        prefix_chars=len(rewritten) - len(sql),
        original=sql if has_rowid or checked != sql else "",
        refusal=_NATURAL_ROWID if has_rowid and is_natural_join(sql) else "",
        only_describes=len(sql) < len(text),
        counts_changes=analyze(rewritten).first_word in _COUNTED,
        drops_table=analysis.first_word == "DROP" and analysis.words[1:2] == ("table",),
        may_defer_keys=_DEFERS in sql.lower(),
        may_store_expressions=may_store_expressions(analysis),
        first_word=analysis.first_word,
        optimize_mask=None if analysis.first_word != "PRAGMA" else optimize.mask_of(analysis.pragma),
    )


_plan_cached: Final = lru_cache(MAX_CACHED_STATEMENTS)(_plan)  # a plan depends on nothing else


def never_late() -> bool:
    """Return False. This is ``is_late`` for work without a time limit."""
    return False


class StatementRunner:
    """Runs the statements of one request on one connection, inside a transaction."""

    _plan: _Plan  # of the running or the last statement

    def __init__(
        self,
        connection: object,
        *,
        is_late: Callable[[], bool],
        savepoints: bool = False,
        continue_on_error: bool = False,
        may_return_rows: bool = True,
        state: ConnectionState | None = None,
        may_write: bool = False,
        deadline: StatementDeadline | None = None,
        registered: RegisteredNames | None = None,
    ) -> None:
        """Prepare to run one request's statements on the apsw ``connection``.

        Without ``may_return_rows``, statements that return rows are refused. ``savepoints`` allows
        the user's own savepoints. With ``savepoints`` or ``continue_on_error``, a failed statement
        is rolled back alone. ``state`` has the client's pragma settings and counters; without it
        the previous ones stay in effect. With ``may_write``, row changes are recorded in the
        database's change log if that is enabled. ``registered`` has the client's functions that are
        not installed: ``run`` raises NeedsCallbacks for a statement that may need one.

        SQLite calls ``is_late`` between steps to check for a timeout, and the watchdog thread
        checks ``deadline``.
        """
        assert isinstance(connection, apsw.Connection)
        self._connection = connection
        self._authorizer = Authorizer.for_connection(connection)
        self._authorizer.allows_savepoints = savepoints
        if state is not None:
            self._authorizer.state.apply(state)
        self._log = self._authorizer.begin_change_log(connection) if may_write else None
        self._flushed_row_count = 0  # that virtual tables have written between statements; the next result counts them
        self._kept_change_count = 0  # pending changes that a failure does not roll back
        self._continues_on_error, self._undoes_each = (continue_on_error, continue_on_error or savepoints)
        self._may_return_rows = may_return_rows
        self._is_late = is_late
        self._wrote_only_ordinary_tables: bool | None = None  # None until something is written
        # The call count is that at the start of the statement.
        self._number = self._authorizer_calls = 0
        self._prefix_chars = 0  # characters that a rewrite inserted before the statement
        self._late = self._defers_keys = False
        self._is_schema_fresh = may_write  # the authorizer's cached schema is current
        self._in_savepoint = self._between_runs = False  # each run may have its own savepoint
        self._deadline, self._may_write, self._registered = deadline, may_write, registered
        # State of the running or the last statement:
        self._execution: SupervisedStatement | None = None
        self._schema_bytes: int | None = None  # the size before it, if it changes the schema
        self._has_large_constants = False
        self._original_columns: list[tuple[str, str]] = []
        self._skips_savepoints = False  # for its later runs, so only SQLite undoes one that fails
        self._rejected_sql = ""  # the text that SQLite saw, if it failed with SQLITE_ERROR
        self.failed_halfway = False  # the last statement failed, but its changed rows may remain

    def run(self, sql: str, runs: Sequence[Parameters], consume: RowConsumer) -> ExecutionResult:
        """Run one statement once for each parameter set in ``runs``, or once without parameters.

        ``consume`` receives the rows of each run, and must limit their total size. Raises StatementError,
        or apsw.Error for a failure that the statement did not cause.
        """
        if self._log is None:
            return self._rewrite_and_run(sql, runs, consume)
        flush, done = self._undoes_each, False
        try:
            result = self._rewrite_and_run(sql, runs, consume)
            done = True
        finally:
            if (done or flush) and self._connection.in_transaction:
                # A rollback to a savepoint is not recorded as a schema change.
                is_savepoint = self._authorizer.table_access.is_savepoint
                self._log.end_statement("" if is_savepoint else sql, flush=flush)
                self._kept_change_count = self._log.pending_count
        return result

    def can_repeat(self, result: ExecutionResult) -> bool:
        """Return whether the statement that has just run with this result needs no checks between further runs.

        That holds for a write to ordinary tables that returns no rows, unless anything observes its single runs.
        """
        authorizer = self._authorizer
        is_plain = self._plan.counts_changes and result.may_have_written and not result.columns
        is_observed = self._log is not None or self._continues_on_error or authorizer.client_functions is not None
        if not is_plain or is_observed or authorizer.table_access.zone_use is not None:
            return False
        has_few_names = len(analyze(self._plan.sql).parameters.names) <= _MAX_VALUES_BOUND_BY_NAME
        return has_few_names and self.table_access(needs_program=False).written_tables is not None

    def run_again(self, runs: Sequence[Parameters], report: CounterConsumer) -> ExecutionResult:
        """Run the last statement, which ``can_repeat``, as a further statement of the request for each of ``runs``.

        Return the result of all of them together. Raises like ``run``.
        """
        return self._run(self._plan.sql, runs, partial(self._execute_again, report), counts=True)

    def _rewrite_and_run(self, sql: str, runs: Sequence[Parameters], consume: RowConsumer) -> ExecutionResult:
        """Rewrite the statement for a replicated database, and run it."""
        state = self._authorizer.state
        plan = (_plan_cached if len(sql) <= MAX_CACHED_SQL_CHARS else _plan)(sql, state.is_in_other_zone)
        self._plan, self._prefix_chars = plan, plan.prefix_chars
        self._defers_keys |= plan.may_defer_keys
        execute = partial(self._execute, consume)
        if not (plan.drops_table and state.drops_without_cascade and state.enforces_foreign_keys):
            return self._run(plan.sql, runs, execute, counts=plan.counts_changes)
        state.set_foreign_keys(False)
        try:
            return self._run(plan.sql, runs, execute, counts=plan.counts_changes)
        finally:
            state.set_foreign_keys(True)

    def _run(self, sql: str, runs: Sequence[Parameters], execute: _Execute, *, counts: bool) -> ExecutionResult:
        connection, authorizer, result = self._connection, self._authorizer, ExecutionResult()
        start, calls_before = authorizer.state.total_changes(), authorizer.call_count
        connection.set_progress_handler(self._should_stop, _PROGRESS_CHECK_STEPS, id=self)
        authorizer.should_stop = self._should_stop
        cursor = connection.cursor()
        self._execution = self._schema_bytes = None
        self._skips_savepoints = False
        start_bytes = apsw.memory_used()
        try:
            self._admit(sql)
            if (mask := self._plan.optimize_mask) is not None:
                authorizer.unanalyzed_tables = optimize.skipped_tables(connection, mask)
            with STATEMENT_SUPERVISOR.supervise(connection, self._deadline, sql, self._number) as self._execution:
                execute(cursor, sql, runs, result)
        except ThreadAbandoned:
            cursor.close(True)
            raise
        except BaseException as error:
            start += result.total_changes  # of the statements that ``run_again`` has reported
            self._rejected_sql = sql if isinstance(error, apsw.SQLError) else ""
            if counts and result.may_have_written:
                self._count_failed(start)
            self._undo(cursor, error)
            self.failed_halfway = self._may_have_kept_rows(error, start)
            refused = self._translate_error(sql, error) if isinstance(error, TRANSLATED_ERRORS) else error
            if isinstance(refused, StatementError) and result.may_have_written:
                refused.counters = self._counters_since(start)
                refused.reason = Reason.FAILED_HALFWAY if self.failed_halfway else Reason.NO_REASON
            self._number += self._continues_on_error
            try:
                if refused is error:
                    raise
                raise refused from error
            finally:
                # A reference cycle with its traceback would retain the statement and its rows.
                del refused
        finally:
            authorizer.end()
            connection.set_progress_handler(None, id=self)
            authorizer.limits.trim_caches(start_bytes if authorizer.call_count != calls_before else None)
        return self._complete(result, start, counts=counts)

    def _complete(self, result: ExecutionResult, start: int, *, counts: bool) -> ExecutionResult:
        """Add the counters and written tables of a successful statement, before which total_changes() was ``start``."""
        state = self._authorizer.state
        result.total_changes = state.total_changes() - start
        result.last_insert_rowid = self._connection.last_insert_rowid()
        if result.total_changes and not counts:  # as by CREATE VIRTUAL TABLE, or DROP TABLE with foreign keys
            result.changes = self._connection.changes()
            state.record_changed_row_count(result.changes)
        if result.may_have_written:
            # If the two counts are equal, SQLite has changed only the table that the statement names.
            result.written_tables = self._written_tables(needs_program=result.total_changes != result.rows_affected)
        result.total_changes += self._flushed_row_count
        self._flushed_row_count = 0
        self._number += 1
        return result

    def _may_have_kept_rows(self, error: BaseException, start: int) -> bool:
        """Return whether a failed statement, before which total_changes() was ``start``, may have left changes."""
        is_counted = self._authorizer.state.total_changes() != start
        if isinstance(error, apsw.ConstraintError):
            return is_counted or self._authorizer.may_keep_uncounted_rows
        return is_counted or self._skips_savepoints

    def _written_tables(self, *, needs_program: bool) -> TableSet:
        tables = self.table_access(needs_program=needs_program).written_tables
        self._wrote_only_ordinary_tables = tables is not None and self._wrote_only_ordinary_tables is not False
        return tables

    def tables_written_despite(self, error: StatementError) -> TableSet:
        """Return the tables in which the last statement may have left changes, although it failed with ``error``.

        After OR FAIL or RAISE(FAIL), SQLite can keep rows that none of its counters includes.
        """
        may_keep_rows = error.counters is not None and error.code & 0xFF == apsw.SQLITE_CONSTRAINT
        if self._connection.in_transaction and (may_keep_rows or self.failed_halfway):
            return self._written_tables(needs_program=True)
        return NO_TABLES

    def _counters_since(self, start: int) -> ChangeCounters:
        """Return the client's counters after a failed statement, before which total_changes() was ``start``."""
        state, rowid = self._authorizer.state, self._connection.last_insert_rowid()
        return ChangeCounters(
            changes=state.changes, total_changes=state.total_changes() - start, last_insert_rowid=rowid
        )

    def _by_position(self, sql: str, runs: Sequence[Any]) -> Sequence[Parameters]:
        """Return ``runs`` with lists in place of mappings.

        apsw holds the GIL while it asks SQLite for the name of each parameter, which takes quadratic time.
        """
        names = analyze(sql).parameters.in_order()
        keys = [name[1:] for name in names if name]
        if len(keys) < len(names):
            message = "cannot bind parameters: the values are named, but the statement has an unnamed parameter"
            raise self._error(apsw.SQLITE_RANGE, message)
        return [[values[key] for key in keys] if isinstance(values, Mapping) else values for values in runs]

    def _execute(
        self, consume: RowConsumer, cursor: apsw.Cursor, sql: str, runs: Sequence[Parameters], result: ExecutionResult
    ) -> None:
        """Compile the statement under its limits, and run it for each set of parameters."""
        authorizer, counts = self._authorizer, self._plan.counts_changes
        if len(sql) > 2 * _MAX_VALUES_BOUND_BY_NAME and any(map(_has_many_names, runs)):
            runs = self._by_position(sql, runs)
        self._begin(sql, runs)
        if self._plan.only_describes:
            self._describe(sql, runs[0] if runs else (), consume, result)
            return
        cursor.exec_trace = self._make_tracer(result, runs)
        for number, parameters in enumerate(runs or [()]):
            if number == 1 and self.can_repeat(result):
                self._skips_savepoints = self._undoes_each
                self._repeat(cursor, sql, runs[1:], result)
                return
            authorizer.reset_compiled_write_count()
            if authorizer.client_functions is not None:
                authorizer.client_functions.lower_limits()
            # SQLite does not recompile EXPLAIN after a schema change.
            can_cache = authorizer.may_use_cached_program and self._plan.first_word != "EXPLAIN"
            rows = cursor.execute(sql, parameters or None, prepare_flags=USER_STATEMENT_FLAG, can_cache=can_cache)
            if result.columns and authorizer.call_count != self._authorizer_calls:
                result.columns = self._columns_now(sql, parameters)
                self._authorizer_calls = authorizer.call_count
            if self._plan.original:
                result.columns = self._original_columns
            if result.columns or not counts:  # otherwise the statement has already ended
                self._take_rows(rows, consume, result, is_bulk=len(runs) > 1)
            if self._execution is not None and self._execution.stop_reason is not None:
                raise apsw.InterruptError("interrupted")  # SQLite can finish a statement without noticing
            if authorizer.client_functions is not None:
                authorizer.client_functions.check_statement()
            if counts and result.may_have_written:
                self._count(result)
            if self._schema_bytes is not None:
                self._check_schema_change(sql, self._schema_bytes)
            elif result.may_have_written and authorizer.table_access.changes_schema:
                self._check_schema_change(sql, 0)  # FTS3 creates a shadow table when it first needs it
            if authorizer.has_analyzed and self._may_write and self._plan.first_word != "EXPLAIN":
                self._publish_statistics(result)
            if self._continues_on_error:  # each run acts as a transaction of its own
                self._require_foreign_keys()
            if self._in_savepoint:
                self._release_savepoint()  # SQLite counts the rows that virtual tables flush here
            else:
                cursor.exec_trace = None  # the remaining runs use the same statement

    def _execute_again(
        self,
        report: CounterConsumer,
        cursor: apsw.Cursor,
        sql: str,
        runs: Sequence[Parameters],
        result: ExecutionResult,
    ) -> None:
        connection, execution = self._connection, self._execution
        assert execution is not None
        self._authorizer.begin(sql, runs[0])
        self._authorizer.set_changes_counter_for_triggers()
        start, result.may_have_written = connection.total_changes(), True

        def end_statement() -> None:
            total = connection.total_changes() - start
            report(result.changes, total - result.total_changes, connection.last_insert_rowid())
            result.total_changes = total
            execution.number = self._number = self._number + 1

        self._repeat(cursor, sql, runs, result, end_statement)
        self._number -= 1  # ``_complete`` counts the last one

    def _repeat(
        self,
        cursor: apsw.Cursor,
        sql: str,
        runs: Sequence[Parameters],
        result: ExecutionResult,
        after_run: Callable[[], object] = bool,
    ) -> None:
        """Run a statement that ``can_repeat`` for each set of parameters. As in SQLite, a run has no savepoint."""
        authorizer, execution = self._authorizer, self._execution
        assert execution is not None

        def counted() -> Iterator[Parameters]:
            for parameters in runs:
                authorizer.reset_compiled_write_count()
                yield parameters  # apsw completes this run before it takes the next set
                if execution.stop_reason is not None:
                    raise apsw.InterruptError("interrupted")
                self._count(result)
                after_run()

        cursor.exec_trace, can_cache = None, authorizer.may_use_cached_program
        cursor.executemany(sql, counted(), prepare_flags=USER_STATEMENT_FLAG, can_cache=can_cache)

    def _begin(self, sql: str, runs: Sequence[Parameters]) -> None:
        """Enable the authorizer, and refuse a statement that needs the client's functions or its time zone."""
        authorizer = self._authorizer
        authorizer.has_analyzed = self._plan.first_word == "ANALYZE"
        authorizer.begin(sql, runs[0] if runs else ())
        if self._registered is not None:
            authorizer.require_unaffected_by(self._registered)
        if self._plan.original:
            self._compile_original(runs[0] if runs else ())
        if authorizer.state.is_in_other_zone and not self._plan.only_describes:
            authorizer.refuse_zone_modifiers(runs)

    def _compile_original(self, parameters: Parameters) -> None:
        """Raise the error that SQLite has for the user's own text, and record the columns of that text."""
        try:
            self._original_columns = self._columns_now(self._plan.original, parameters)
        except apsw.SQLError as error:
            failed = FailedStatement(self._authorizer, self._plan.original, self._number, 0, None, self._late)
            raise failed.translate(error) from error
        if self._plan.refusal:
            raise self._error(apsw.SQLITE_ERROR, self._plan.refusal)
        self._authorizer.reset_compiled_write_count()

    def _publish_statistics(self, result: ExecutionResult) -> None:
        """Change the schema's version, which makes every connection on every member load the statistics."""
        result.may_have_written = True
        self._run_internal(f"CREATE VIEW IF NOT EXISTS main.{SERVER_TABLE_PREFIX}analyzed AS SELECT 1")
        self._run_internal(f"DROP VIEW main.{SERVER_TABLE_PREFIX}analyzed")

    def _take_rows(self, rows: Iterable[Row], consume: RowConsumer, result: ExecutionResult, *, is_bulk: bool) -> None:
        if self._plan.first_word == "VACUUM":  # its substitute yields an empty row for each page
            deque(rows, maxlen=0)
        elif self._plan.optimize_mask is not None:
            consume(result.columns, optimize.without_tables(rows, self._authorizer.unanalyzed_tables))
        elif result.columns or not is_bulk:
            consume(result.columns, self._within_row_limit(rows))
        else:  # a call for each parameter set would double the time of a bulk write
            deque(rows, maxlen=0)

    def _describe(self, sql: str, parameters: Parameters, consume: RowConsumer, result: ExecutionResult) -> None:
        """Compile the statement for its result columns, without running it."""
        if not self._may_return_rows:
            raise self._error(apsw.SQLITE_AUTH, "cannot describe a statement without read permission on the database")
        self._authorizer.reset_compiled_write_count()
        result.columns = self._columns_now(self._plan.original or sql, parameters)
        consume(result.columns, ())

    def _admit(self, sql: str) -> None:
        """Raise StatementError if the statement must be refused before SQLite compiles it.

        The reasons are a lack of memory or of threads, and nesting so deep that it could overflow the stack.
        """
        if STATEMENT_SUPERVISOR.is_stopping_all_statements:
            raise out_of_memory_error(self._number)
        if STATEMENT_SUPERVISOR.abandoned and self._deadline is not None:
            self._require_thread_share(self._deadline.tenant, sql)
        # Analyzing a long text is slow, so check first. ``_should_stop`` also waits for a time
        # slice.
        if len(sql) > _LONG_TEXT_CHARACTERS and self._should_stop():
            raise apsw.InterruptError("interrupted")
        if not self._is_schema_fresh:
            self._authorizer.refresh_schema(self._connection)
            self._is_schema_fresh = True
        is_trusted = self._authorizer.may_trust_schema and not self._plan.may_store_expressions
        if is_trusted != self._authorizer.trusts_schema:
            self._authorizer.set_schema_trust(is_trusted)
        if is_too_deep(sql):
            raise self._error(apsw.SQLITE_TOOBIG, _STATEMENT_TOO_DEEP)
        # A stored schema may have tables or views that are nested more deeply than new ones can be.
        too_deep = self._authorizer.limits.too_deep_objects
        if too_deep and analyze(sql).first_word != "DROP" and mentions_any_name(sql, too_deep):
            raise self._error(apsw.SQLITE_TOOBIG, _SCHEMA_TOO_DEEP)

    def _require_thread_share(self, tenant: str, sql: str) -> None:
        texts = STATEMENT_SUPERVISOR.abandoned_texts(tenant)
        if len(texts) >= MAX_ABANDONED_STATEMENTS or texts.count(sql) >= MAX_ABANDONED_REPEATS:
            message = (
                f"{len(texts)} statements of {tenant} have timed out but cannot be stopped, and still use this "
                "server's CPU: wait until they have ended, or restart the server"
            )
            raise self._error(apsw.SQLITE_INTERRUPT, message)

    def _within_row_limit(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows; raise StatementError before one that is too large to be encoded."""
        row_bytes_max, heap_bytes = STATEMENT_SUPERVISOR.max_row_bytes, apsw.memory_used
        # While a row is current, its values are in SQLite's heap, except for constants.
        small_heap_bytes = 0 if self._has_large_constants else row_bytes_max
        for row in rows:
            if heap_bytes() > small_heap_bytes and _row_bytes(row) > row_bytes_max:
                del row  # the traceback would keep it
                raise self._row_too_large()
            yield row
            del row  # so that two large rows are never in memory together

    def _row_too_large(self) -> StatementError:
        message = (
            f"a row of the result can exceed {STATEMENT_SUPERVISOR.max_row_bytes >> 20} MiB: "
            "select fewer columns, or read large values in parts with substr()"
        )
        return self._error(apsw.SQLITE_TOOBIG, message)

    def _require_narrow_rows(self, sql: str, runs: Sequence[Parameters], cursor: apsw.Cursor) -> None:
        """Raise StatementError if a single result row of the query could exceed the memory budget.

        A query can produce such a row by repeating a large literal or parameter in many columns.
        """
        columns = len(cursor.description)
        column_bytes = STATEMENT_SUPERVISOR.max_row_bytes // columns
        literal_bytes = self._authorizer.limits.longest_literal_bytes(self._authorizer.table_access.object_names)
        constant_bytes = max(literal_bytes, largest_constant_bytes(sql, runs, column_bytes))
        self._has_large_constants = constant_bytes > column_bytes
        if constant_bytes * columns <= STATEMENT_SUPERVISOR.budget_bytes:
            return
        # A column of a table is no constant. Of a compound, SQLite describes only one term.
        if not (literal_bytes or has_compound_select(sql)):
            columns = sum(table is None for _, _, _, table, _ in cursor.description_full)
        if constant_bytes * columns > STATEMENT_SUPERVISOR.budget_bytes:
            raise self._row_too_large()

    def _check_schema_change(self, sql: str, before_bytes: int) -> None:
        """Refuse a new schema that exceeds a limit, uses a reserved name or an extension that some member lacks, or
        breaks its table.
        """
        guard = self._authorizer.extensions
        before_token, before_missing = guard.schema_token, guard.missing_backing_tables
        before_names = self._authorizer.reserved_names
        self._require_small_schema(before_bytes)
        if added := self._authorizer.reserved_names.added_since(before_names):
            raise self._error(apsw.SQLITE_AUTH, f"cannot create {added}: {RESERVED_MESSAGE}. Choose another name")
        if guard.schema_token != before_token and (reason := guard.schema_denial(sql)):
            raise self._error(apsw.SQLITE_ERROR, reason)
        if not guard.missing_backing_tables <= before_missing:
            raise self._error(apsw.SQLITE_ERROR, _SHADOWS_NOT_RENAMED)

    def _require_small_schema(self, before_bytes: int) -> None:
        """Refuse a statement that has made the schema too large or too deep."""
        too_deep_before = self._authorizer.limits.too_deep_objects
        self._authorizer.refresh_schema(self._connection)
        bytes_max = STATEMENT_SUPERVISOR.max_schema_bytes
        if self._authorizer.limits.schema_bytes() > max(bytes_max, before_bytes):
            message = (
                f"the schema would take more than {bytes_max >> 20} MiB of memory: drop tables, "
                "views or triggers, or raise --sql-memory-limit"
            )
            raise self._error(apsw.SQLITE_TOOBIG, message)
        if not self._authorizer.limits.too_deep_objects <= too_deep_before:
            raise self._error(apsw.SQLITE_TOOBIG, _SCHEMA_TOO_DEEP)

    def _columns_now(self, sql: str, parameters: Parameters) -> list[tuple[str, str]]:
        qualified = self._authorizer.state.qualify_columns
        return names_and_types(
            describe_statement(self._connection, sql, parameters, USER_STATEMENT_FLAG, qualified=qualified)
        )

    def _count(self, result: ExecutionResult) -> None:
        result.changes = self._connection.changes()
        result.rows_affected += result.changes
        self._authorizer.state.record_changed_row_count(result.changes)

    def _count_failed(self, start: int) -> None:
        """Update the client's changes() count after a failed statement.

        Clients share the connection. If the statement never ran, for example because its table is
        gone, SQLite's count still belongs to another client's statement and must be ignored. To
        detect that case, the client's total_changes() is compared with ``start``, its value before
        the statement.
        """
        changes = self._connection.changes()
        if not changes or self._authorizer.state.total_changes() != start:
            self._authorizer.state.record_changed_row_count(changes)

    def last_statement_compiles(self, sql: str) -> bool:
        """Return whether the write statement ``sql``, which just failed, can at least be compiled.

        This distinguishes a compile error, such as a missing table, from an error at run time. Only
        statements that begin with INSERT, UPDATE, DELETE, REPLACE or WITH are checked. For all
        others the result is True.
        """
        if analyze(sql).first_word not in _COUNTED or not self._rejected_sql:
            return True  # a pragma can take effect when compiled, and no limit applies here
        try:
            describe_statement(self._connection, self._rejected_sql, (), USER_STATEMENT_FLAG)
        except apsw.SQLError:
            return False
        except (apsw.BindingsError, ValueError):
            pass  # SQLite accepts the statement; only its parameters or its text are wrong
        return True

    def table_access(self, *, needs_program: bool = True) -> TableAccess:
        """Return the tables that the current or last statement uses, once it has started."""
        return self._authorizer.final_table_access(self._connection, needs_program=needs_program)

    def write_blob(self, table: str, column: str, rowid: int, offset: int, data: bytes) -> None:
        """Overwrite part of an existing blob. Raises like ``run``.

        SQLite does not call the authorizer for blob writes. It would even allow overwriting the
        schema, after which no member could open the database, so this method checks the table
        itself.
        """
        for reserved in (SERVER_TABLE_PREFIX, SQLITE_TABLE_PREFIX):
            if table.lower().startswith(reserved):
                raise self._error(
                    apsw.SQLITE_AUTH, f"table names that begin with {reserved} are reserved for the server"
                )
        if self._is_shadow(table):  # damage to a shadow table would surface only at COMMIT
            raise self._error(apsw.SQLITE_AUTH, f"cannot write to {table}: it is a shadow table of a virtual table")
        try:
            with self._connection.blob_open("main", table, column, rowid, True) as blob:
                blob.seek(offset)
                blob.write(data)
        except (apsw.Error, ValueError, OverflowError) as error:
            raise self._translate_error("", error) from error
        if self._log is not None:
            self._log.on_blob_written()
            self._log.end_statement("", flush=True)

    def _is_shadow(self, table: str) -> bool:
        self._authorizer.refresh_schema(self._connection)
        if not self._authorizer.has_virtual_tables or "_" not in table:
            return False
        if table.lower() in self._authorizer.extensions.protected:
            return True
        shadows = (name for name, kind, _ in list_main_tables(self._connection) if kind == "shadow")
        return fold_case(table) in map(fold_case, shadows)

    def end(self) -> int:
        """Finish the request by running the work that SQLite would defer to COMMIT.

        Several requests share one transaction, so a failure at COMMIT could not be attributed to
        one of them. This method checks deferred foreign keys. It also makes virtual tables flush
        their buffers.

        Returns the number of rows that the virtual tables wrote, which SQLite includes in
        total_changes().
        """
        before = self._connection.total_changes()
        if self._authorizer.has_virtual_tables or not self._wrote_only_ordinary_tables:
            self.flush_virtual_tables()
        written = self._connection.total_changes() - before + self._flushed_row_count
        self._require_foreign_keys()
        if self._log is not None:
            self._log.flush(ends_transaction=True)
        return written

    def store_buffered_writes(self) -> None:
        """Make the size of the database reflect all statements so far. Raises like ``run``."""
        if self._authorizer.has_virtual_tables:
            before = self._connection.total_changes()
            self.flush_virtual_tables()
            self._flushed_row_count += self._connection.total_changes() - before

    def flush_virtual_tables(self) -> None:
        """Make SQLite's virtual tables store their buffered writes, by opening a savepoint. Raises like ``run``."""
        if not self._authorizer.has_virtual_tables:
            self._execution = None
            self._open_and_release_savepoint()
            return
        # A user's index on a shadow table can make this as slow as any statement.
        connection = self._connection
        with STATEMENT_SUPERVISOR.supervise(connection, self._deadline, "COMMIT", self._number) as self._execution:
            self._open_and_release_savepoint()

    def _open_and_release_savepoint(self) -> None:
        try:
            for statement in ("SAVEPOINT ended", "RELEASE ended"):
                self._connection.execute(statement)
        except (apsw.Error, MemoryError) as error:
            raise self._translate_error("", error) from error

    def _require_foreign_keys(self) -> None:
        """Raise StatementError for a violated deferred foreign key, without waiting for COMMIT."""
        if self._connection.status(_DEFERRED_KEYS)[0]:
            raise self._error(apsw.SQLITE_CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed")

    @property
    def can_continue_after_error(self) -> bool:
        """Whether the last failed statement left the transaction open, without partial changes."""
        return not self.failed_halfway and self._connection.in_transaction

    @property
    def logs_changes(self) -> bool:
        """Whether the request's changes are recorded in the change log."""
        return self._log is not None

    @property
    def change_log_growth_bytes(self) -> int:
        """How much the change log has enlarged the database. Valid after ``end``."""
        return 0 if self._log is None else self._log.grown_bytes

    @property
    def total_change_log_growth_bytes(self) -> int:
        """A counter of the change log's growth that is valid at any time, because no transaction resets it."""
        return 0 if self._log is None else self._log.total_grown_bytes

    def reset_transaction_pragmas(self) -> None:
        """Reset ``defer_foreign_keys``, so it does not affect later requests in the same batch.

        The pragma runs only if this request may have set it, because it makes SQLite recompile all
        statements.
        """
        if self._defers_keys:
            self._connection.execute("PRAGMA defer_foreign_keys=0")

    def _make_tracer(
        self, result: ExecutionResult, runs: Sequence[Parameters]
    ) -> Callable[[apsw.Cursor, str, Any], bool]:
        """Return the callback that apsw calls between compiling a statement and running it.

        The callback refuses a text with more than one statement, and stores the columns in
        ``result``. In an interactive transaction it opens a savepoint for each execution that
        writes, so that the execution can be rolled back alone.
        """
        has_statement = False

        def trace(cursor: apsw.Cursor, sql: str, _bindings: Any) -> bool:
            nonlocal has_statement
            if not cursor.has_vdbe:
                return True  # a comment
            if has_statement and not self._between_runs:
                raise self._error(apsw.SQLITE_MISUSE, _SEVERAL)
            has_statement, self._between_runs = True, False
            self._authorizer_calls = self._authorizer.call_count
            self._authorizer.reset_compiled_write_count()
            # The statement may be cached from an interactive transaction, so SQLite skips the
            # authorizer.
            if self._authorizer.table_access.is_savepoint and not self._authorizer.allows_savepoints:
                raise self._error(apsw.SQLITE_AUTH, NO_SAVEPOINTS_MESSAGE)
            if cursor.description and not self._may_return_rows:
                raise self._error(
                    apsw.SQLITE_AUTH, "the statement returns rows, but this user has no read permission on the database"
                )
            guard = self._authorizer.extensions
            if guard.modules and (
                reason := guard.access_denial(
                    self._authorizer.table_access.object_names, is_write=not cursor.is_readonly
                )
            ):
                raise self._error(apsw.SQLITE_ERROR, reason)
            if self._undoes_each and not cursor.is_readonly:
                self._run_internal("SAVEPOINT statement")
                self._in_savepoint = True
            result.may_have_written |= not cursor.is_readonly
            if not cursor.is_readonly:
                self._authorizer.set_changes_counter_for_triggers()
            if self._authorizer.table_access.changes_schema:
                self._schema_bytes = self._authorizer.limits.schema_bytes()
            if self._authorizer.client_functions is not None:
                self._authorizer.client_functions.lower_limits()
            # Other statements may change the schema; no other client can.
            if not self._plan.counts_changes:
                self._is_schema_fresh = False
            if cursor.description:
                qualified = self._authorizer.state.qualify_columns
                result.columns = names_and_types(describe_cursor(cursor, qualified=qualified))
                if cursor.is_readonly:  # the rows of RETURNING are copied within SQLite
                    self._require_narrow_rows(sql, runs, cursor)
            return True

        return trace

    def _run_internal(self, text: str, parameters: Parameters = ()) -> list[Row]:
        """Run an internal SQL statement with the authorizer disabled, and return its rows."""
        was_on, self._authorizer.enabled = self._authorizer.enabled, False
        try:
            return self._connection.execute(text, parameters).fetchall()
        finally:
            self._authorizer.enabled = was_on

    def _release_savepoint(self) -> None:
        """Release the savepoint around one execution of a statement, keeping its changes."""
        self._in_savepoint, self._between_runs = False, True
        if self._connection.in_transaction:
            self._run_internal("RELEASE statement")
        if self._log is not None:
            self._kept_change_count = self._log.pending_count

    def _undo(self, cursor: apsw.Cursor, error: BaseException) -> None:
        """Close the cursor of a failed statement, and roll back the statement's changes.

        An open cursor would keep its snapshot and prevent savepoints. If the server itself raised
        the error, SQLite has undone nothing, so the statement's savepoint is rolled back here.

        After a constraint violation, SQLite has already applied the conflict clause, and OR FAIL
        keeps the earlier rows. But SQLite does not report which rows it kept, so all are rolled
        back if the change log is enabled.
        """
        cursor.close(True)
        if self._log is not None:
            self._log.rollback_to(self._kept_change_count)
        if self._in_savepoint:
            is_undone = isinstance(error, apsw.ConstraintError) and self._log is None
            if self._connection.in_transaction and not is_undone:
                STATEMENT_SUPERVISOR.retry_on_oom(partial(self._run_internal, "ROLLBACK TO statement"))
            self._release_savepoint()

    def result_too_large_error(self) -> StatementError:
        """Return the error for a result that exceeds the size limit."""
        return self._error(apsw.SQLITE_TOOBIG, "the result is too large: select fewer rows")

    def _should_stop(self) -> bool:
        self._late = self._late or self._is_late()
        return self._late or (self._execution is not None and STATEMENT_SUPERVISOR.must_stop(self._execution))

    def _error(self, code: int, message: str) -> StatementError:
        return statement_error(self._number, code, message)

    def _translate_error(self, sql: str, error: Exception) -> Exception:
        """Return the exception to raise for an error that occurred while running a statement."""
        reason = None if self._execution is None else self._execution.stop_reason
        failed = FailedStatement(self._authorizer, sql, self._number, self._prefix_chars, reason, self._late)
        translated = failed.translate(error)
        if self._may_write and isinstance(translated, StatementError) and translated.code == apsw.SQLITE_CORRUPT:
            self._authorizer.enabled = False
            roll_back_transaction(self._connection)  # SQLite would refuse all further writes in it
        return translated


def _has_many_names(parameters: Parameters) -> bool:
    return len(parameters) > _MAX_VALUES_BOUND_BY_NAME and isinstance(parameters, Mapping)


def _row_bytes(row: Row) -> int:
    size_bytes = 16
    for value in row:
        size_bytes += len(value) if isinstance(value, _SIZED) else 8
    return size_bytes
