"""Execution of users' SQL statements within resource limits, with SQLite's own error codes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from functools import partial
from itertools import chain, islice
from sys import getsizeof
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from dqlite_py.errors import RequestRefused
from dqlite_py.records import dataclass
from dqlite_py.sqlite.columns import described, description_of, named, see_schema_for
from dqlite_py.sqlite.connection_state import ConnectionState
from dqlite_py.sqlite.connections import without_views
from dqlite_py.sqlite.excerpts import without_checks
from dqlite_py.sqlite.guard import (
    NO_SAVEPOINTS,
    OURS,
    SQLITES,
    USERS,
    Guard,
    as_meant_here,
    without_ours,
)
from dqlite_py.sqlite.haste import INLINE_BYTES, INLINE_VALUES, Haste
from dqlite_py.sqlite.integrity import is_structure_sound
from dqlite_py.sqlite.nesting import is_compound, is_too_deep, names_any
from dqlite_py.sqlite.parameters import Positional
from dqlite_py.sqlite.supervisor import SUPERVISOR, Deadline, Execution, StopReason, roll_back
from dqlite_py.sqlite.touched import NONE, Tables, Touched
from dqlite_py.sqltext import statement_pattern
from dqlite_py.vfs.sums import DamagedPageError

Value: TypeAlias = int | float | str | bytes | None
Parameters: TypeAlias = Sequence[Value] | Mapping[str, Value]
Row: TypeAlias = tuple[Value, ...]
# Receives the columns and a lazy iterator of rows, so only one row needs to be in memory.
Take: TypeAlias = Callable[[list[tuple[str, str]], Iterable[Row]], None]

BUSY_SNAPSHOT: Final = apsw.SQLITE_BUSY_SNAPSHOT
ERROR: Final = apsw.SQLITE_ERROR
FULL: Final = apsw.SQLITE_FULL
INTERNAL: Final = apsw.SQLITE_INTERNAL
TOO_LARGE: Final = apsw.SQLITE_TOOBIG
MISUSE: Final = apsw.SQLITE_MISUSE
INTERRUPTED: Final = apsw.SQLITE_INTERRUPT
NO_MEMORY: Final = apsw.SQLITE_NOMEM
ENDED: Final = apsw.SQLITE_ABORT_ROLLBACK
# Statements that report how many rows they changed.
_COUNTED: Final = statement_pattern(r"(?:insert|update|delete|replace|with)\b")
_VACUUMS: Final = statement_pattern(r"vacuum\b")
_SEVERAL: Final = "more than one statement: each goes in a string of its own"
_VACUUM_INTO: Final = (
    "VACUUM INTO would write a file on the server: .backup FILE in 'dqlite-py sql', or backup() of "
    "a connection, writes one where you are"
)
_SIZED: Final = (str, bytes)
_REFUSALS: Final = (apsw.Error, ValueError, KeyError, MemoryError, OverflowError, RecursionError)
_DROPS: Final = statement_pattern(r"drop\s+table\b")
_DROPS_ANY: Final = statement_pattern(r"drop\b")
_STATEMENT_TOO_DEEP: Final = "the subqueries of the statement are nested too deeply: split it"
_SCHEMA_TOO_DEEP: Final = (
    "the views, triggers or generated columns of the schema are nested too deeply: drop some"
)
_DEFERS: Final = "defer_foreign_keys"
_SHADOW: Final = """SELECT 1 FROM pragma_table_list
    WHERE schema = 'main' AND type = 'shadow' AND name = ? COLLATE NOCASE"""
_LOOK_STEPS: Final = 20_000  # SQLite VM steps (a few ms) between two checks of the clock
_LONG_TEXT_CHARACTERS: Final = 64 << 10  # analyzing it takes milliseconds in Python
_MESSAGE_CHARACTERS_MAX: Final = 64 << 10
_DEFERRED_KEYS: Final = apsw.SQLITE_DBSTATUS_DEFERRED_FKS
# A statement never causes these errors. It can cause corruption of a virtual table, and
# SQLITE_FULL: a transaction writes no file, but a table can run out of rowids.
_NOT_THE_STATEMENTS = (apsw.IOError, apsw.CantOpenError, apsw.NotADBError)


class StatementError(RequestRefused):
    """SQLite rejected a user's statement, or its result exceeds a limit.

    ``code`` is SQLite's extended result code. ``offset`` is the position of the error in the
    statement, in characters, or -1 if it is unknown.
    """

    FIELDS = ("code", "message", "statement", "offset")
    code: int
    message: str
    statement: int  # its index in the request, from 0
    offset: int

    @property
    def name(self) -> str:
        """The name of the result code, such as SQLITE_CONSTRAINT_UNIQUE."""
        names = apsw.mapping_extended_result_codes, apsw.mapping_result_codes
        return str(
            next((known[self.code] for known in names if self.code in known), "SQLITE_ERROR")
        )


@dataclass(slots=True)
class Result:
    """The columns, rows and counters of one statement, over all of its parameter sets."""

    columns: list[tuple[str, str]] = field(default_factory=list)  # name, declared type or ""
    rows: list[Row] = field(default_factory=list)
    rows_affected: int = 0
    changes: int = 0  # of the last parameter set
    total_changes: int = 0  # including changes by triggers and foreign key actions
    last_insert_rowid: int = 0
    writes: bool = False
    tables: Tables = NONE  # may include more than were really changed


class Statements:
    """Runs the statements of one request on one connection, inside a transaction."""

    def __init__(
        self,
        connection: object,
        *,
        is_late: Callable[[], bool],
        result_bytes_max: int,
        savepoints: bool = False,
        go_on: bool = False,
        shows_rows: bool = True,
        state: ConnectionState | None = None,
        may_write: bool = False,
        deadline: Deadline | None = None,
    ) -> None:
        """``connection`` is a connection of a ``Database``.

        Without ``may_return_rows``, statements that return rows are refused. ``savepoints`` allows
        the user's own savepoints. With ``savepoints`` or ``continue_on_error``, a failed statement
        is rolled back alone. ``state`` is the client's connection state; without it the previous
        state stays in effect. With ``may_write``, changes are recorded in the change log if it is
        enabled.

        SQLite calls ``is_late`` between steps to check for a timeout, and the watchdog thread
        checks ``deadline``.
        """
        assert isinstance(connection, apsw.Connection)
        self._connection = connection
        self._guard = Guard.of(connection)
        self._guard.savepoints = savepoints
        if state is not None:
            self._guard.state.put(state)
        self._log = self._guard.log_of(connection) if may_write else None
        self._unwritten = 0  # pending changes that a failure does not roll back
        self._goes_on, self._undoes_each = go_on, go_on or savepoints
        self._shows_rows = shows_rows
        self._is_late = is_late
        self.room_bytes = result_bytes_max
        self._is_plain: bool | None = None  # None until something is written
        self._number = self._questions = 0  # the call count is that at the start of the statement
        self._ahead = 0  # characters that a rewrite inserted before the statement
        self._late = self._defers_keys = False
        self._knows_schema = False  # the authorizer's cached schema is current
        self._inside = self._between_runs = False  # each run may have its own savepoint
        self._deadline, self._may_write = deadline, may_write
        # State of the running or the last statement:
        self._execution: Execution | None = None
        self._positional: Positional | None = None
        self._schema_bytes: int | None = None  # the size before it, if it changes the schema
        self._has_large_constants = False
        self._rejected_sql = ""  # the text that SQLite saw, if it failed with SQLITE_ERROR
        self.failed_halfway = False  # the last statement failed, but its changed rows remain

    def run(
        self,
        sql: str,
        runs: Sequence[Parameters] = (),
        take: Take | None = None,
    ) -> Result:
        """Run one statement once for each parameter set in ``runs``, or once without parameters.

        If ``consume`` is given, it receives the rows of each run and must limit their total size,
        and the result has no rows. Raises StatementError, or apsw.Error for a failure that the
        statement did not cause.
        """
        if self._log is None:
            return self._run_here(sql, runs, take)
        stays, done = self._undoes_each, False
        try:
            result = self._run_here(sql, runs, take)
            done = True
        finally:
            if (done or stays) and self._connection.in_transaction:
                # Rolling back to one is not a schema change.
                takes_back = self._guard.touched.is_savepoint
                self._log.ran("" if takes_back else sql, stays=stays)
                self._unwritten = self._log.count
        return result

    def _run_here(self, sql: str, runs: Sequence[Parameters], take: Take | None) -> Result:
        """Rewrite the statement for a replicated database, and run it."""
        if self._guard.state.drops_alone and self._guard.state.keys_hold and _DROPS.match(sql):
            self._guard.state.enforce_keys(False)
            try:
                return self._run(sql, runs, take)
            finally:
                self._guard.state.enforce_keys(True)
        if _DEFERS in sql.lower():
            self._defers_keys = True
        meant = as_meant_here(sql)
        self._ahead = len(meant) - len(sql)
        return self._run(meant, runs, take)

    def _run(self, sql: str, runs: Sequence[Parameters], take: Take | None) -> Result:
        connection, guard, result = self._connection, self._guard, Result()
        counts = _COUNTED.match(sql) is not None
        start, questions = guard.state.total_changes(), guard.questions
        connection.set_progress_handler(self._stops, _LOOK_STEPS, id=self)
        guard.stops = self._stops
        cursor = connection.cursor()
        self._execution = self._positional = self._schema_bytes = None
        start_bytes = apsw.memory_used()
        try:
            self._admit(sql)
            sql = guard.limits.with_checks(sql)
            self._positional = Positional.of(sql, self._stops)
            if self._positional is not None:
                sql, runs = self._positional.sql, self._by_position(self._positional, runs)
            self._execute(cursor, sql, runs, take, result, counts=counts)
        except BaseException as error:
            guard.limits.end()
            self._rejected_sql = sql if isinstance(error, apsw.SQLError) else ""
            if counts and result.writes:
                self._count_failed(start)
            self._undo(cursor, error)
            self.failed_halfway = guard.state.total_changes() != start
            refused = self._refusal(sql, error) if isinstance(error, _REFUSALS) else error
            self._number += self._goes_on
            try:
                if refused is error:
                    raise
                raise refused from error
            finally:
                # A reference cycle with its traceback would retain the statement and its rows.
                del refused
        finally:
            guard.end()
            connection.set_progress_handler(None, id=self)
            guard.limits.end()
            guard.limits.trim_caches(start_bytes if guard.questions != questions else None)
        if result.writes:
            result.tables = self.touched().writes
            self._is_plain = result.tables is not None and self._is_plain is not False
        result.total_changes = guard.state.total_changes() - start
        result.last_insert_rowid = connection.last_insert_rowid()
        self._number += 1
        return result

    def _by_position(self, positional: Positional, runs: Sequence[Parameters]) -> list[Parameters]:
        try:
            return [positional.values(parameters) for parameters in runs or [()]]
        except ValueError as error:
            raise self._error(apsw.SQLITE_RANGE, f"parameters do not fit: {error}") from error

    def _execute(
        self,
        cursor: apsw.Cursor,
        sql: str,
        runs: Sequence[Parameters],
        take: Take | None,
        result: Result,
        *,
        counts: bool,
    ) -> None:
        """Compile the statement under its limits, and run it for each set of parameters."""
        guard = self._guard
        guard.begin(sql, runs[0] if runs else ())
        can_cache = guard.limits.begin(sql, runs, guard.touched, self._deadline)
        self._execution = guard.limits.execution
        cursor.exec_trace = self._examines(result, runs)
        for parameters in runs or [()]:
            guard.compiles_again()
            rows = cursor.execute(sql, parameters or None, prepare_flags=USERS, can_cache=can_cache)
            if result.columns and guard.questions != self._questions:
                result.columns = self._columns_now(sql, parameters)
                self._questions = guard.questions
            if take is None:
                for row in rows:
                    self._weigh(row)
                    result.rows.append(row)
            else:
                take(result.columns, self._within_row_limit(rows))
            if self._execution is not None and self._execution.stop_reason is not None:
                # Under the lowered length limit, printf() of older SQLites returns NULL silently.
                raise apsw.InterruptError("interrupted")
            if counts and result.writes:
                self._count(result)
            if self._schema_bytes is not None:
                self._require_small_schema(self._schema_bytes)
            if self._goes_on:  # each run acts as a transaction of its own
                self._require_keys()
            if self._inside:
                self._leave()  # virtual tables flush their rows here, which SQLite counts
            else:
                cursor.exec_trace = None  # the remaining runs use the same statement

    def _admit(self, sql: str) -> None:
        """Raise StatementError if the statement must not even be compiled."""
        if SUPERVISOR.preempts:
            raise self._out_of_memory()
        if len(sql) > _LONG_TEXT_CHARACTERS and self._stops():  # this call waits for a time slice
            raise apsw.InterruptError("interrupted")
        if not self._knows_schema:
            self._guard.see_schema(self._connection)
            self._knows_schema = True
        if is_too_deep(sql):
            raise self._error(apsw.SQLITE_TOOBIG, _STATEMENT_TOO_DEEP)
        too_deep = self._guard.limits.too_deep  # only an earlier release can have created these
        if too_deep and not _DROPS_ANY.match(sql) and names_any(sql, too_deep):
            raise self._error(apsw.SQLITE_TOOBIG, _SCHEMA_TOO_DEEP)

    def _within_row_limit(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows; raise StatementError before one that is too large to be encoded."""
        row_bytes_max, heap_bytes = SUPERVISOR.row_bytes_max, apsw.memory_used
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
            f"a row of the result can exceed {SUPERVISOR.row_bytes_max >> 20} MiB: select fewer "
            "columns, or read large values in parts with substr()"
        )
        return self._error(apsw.SQLITE_TOOBIG, message)

    def _require_narrow_rows(
        self, sql: str, runs: Sequence[Parameters], cursor: apsw.Cursor
    ) -> None:
        """Refuse a query that could return one large constant in each of many columns."""
        columns = len(cursor.description)
        column_bytes = SUPERVISOR.row_bytes_max // columns
        constant_bytes = self._guard.limits.constant_bytes(sql, runs, column_bytes)
        self._has_large_constants = constant_bytes > column_bytes
        if constant_bytes * columns <= SUPERVISOR.budget_bytes:
            return
        # A column of a table is no constant. Of a compound, SQLite describes only one term.
        if not (self._guard.limits.allowance.literal_bytes or is_compound(sql)):
            columns = sum(table is None for _, _, _, table, _ in cursor.description_full)
        if constant_bytes * columns > SUPERVISOR.budget_bytes:
            raise self._row_too_large()

    def _require_small_schema(self, before_bytes: int) -> None:
        """Refuse a statement that has made the schema too large or too deep."""
        self._guard.limits.lift()
        too_deep_before = self._guard.limits.too_deep
        self._guard.see_schema(self._connection)
        bytes_max = SUPERVISOR.schema_bytes_max
        if self._guard.limits.schema_bytes() > max(bytes_max, before_bytes):
            message = (
                f"the schema would take more than {bytes_max >> 20} MiB of memory: drop tables, "
                "views or triggers, or raise --sql-memory-limit"
            )
            raise self._error(apsw.SQLITE_TOOBIG, message)
        if not self._guard.limits.too_deep <= too_deep_before:
            raise self._error(apsw.SQLITE_TOOBIG, _SCHEMA_TOO_DEEP)

    def _columns_now(self, sql: str, parameters: Parameters) -> list[tuple[str, str]]:
        qualified = self._guard.state.qualify_columns
        return self._named(described(self._connection, sql, parameters, USERS, qualified=qualified))

    def _named(self, description: Any) -> list[tuple[str, str]]:
        return [(self._original(name), declared) for name, declared in named(description)]

    def _original(self, text: str) -> str:
        """Undo the rewrites in a part of the statement, to show it as the user wrote it."""
        return without_checks(text if self._positional is None else self._positional.original(text))

    def _count(self, result: Result) -> None:
        result.changes = self._connection.changes()
        result.rows_affected += result.changes
        self._guard.state.counted(result.changes)

    def _count_failed(self, start: int) -> None:
        """Record the changes of a failed statement. ``start`` is the total of changes before it.

        If the statement never ran, for example because its table is gone, SQLite still reports the
        changes of another client's statement.
        """
        changes = self._connection.changes()
        if not changes or self._guard.state.total_changes() != start:
            self._guard.state.counted(changes)

    def compiles(self, sql: str) -> bool:
        """Return False if ``sql``, which just failed, is a write that SQLite cannot compile."""
        if not _COUNTED.match(sql) or not self._rejected_sql:
            return True  # a pragma can take effect when compiled, and no limit applies here
        try:
            described(self._connection, self._rejected_sql, (), USERS)
        except apsw.SQLError:
            return False
        except (apsw.BindingsError, ValueError):
            pass  # SQLite accepts the statement; only its parameters or its text are wrong
        return True

    def touched(self) -> Touched:
        """Return the tables that the current or last statement uses, once it has started."""
        return self._guard.settled(self._connection)

    def write_blob(self, table: str, column: str, rowid: int, offset: int, data: bytes) -> None:
        """Overwrite part of an existing blob. Raises like ``run``.

        SQLite does not call the authorizer for blob writes. It would even allow overwriting the
        schema, after which no member could open the database, so this method checks the table
        itself.
        """
        for reserved in (OURS, SQLITES):
            if table.lower().startswith(reserved):
                raise self._error(apsw.SQLITE_AUTH, f"tables named {reserved}... are the server's")
        if self._is_shadow(table):  # damage to a shadow table would surface only at COMMIT
            raise self._error(apsw.SQLITE_AUTH, f"{table} belongs to a virtual table")
        try:
            with self._connection.blob_open("main", table, column, rowid, True) as blob:
                blob.seek(offset)
                blob.write(data)
        except (apsw.Error, ValueError, OverflowError) as error:
            raise self._refusal("", error) from error
        if self._log is not None:
            self._log.blob_written()
            self._log.ran("", stays=True)

    def _is_shadow(self, table: str) -> bool:
        self._guard.see_schema(self._connection)
        if not self._guard.has_virtual_tables or "_" not in table:
            return False
        with without_views(self._connection):
            return bool(self._connection.execute(_SHADOW, (table,)).fetchall())

    def end(self) -> int:
        """Finish the request by running the work that SQLite would defer to COMMIT.

        A failure at COMMIT could not be attributed to one request of the batch. This checks
        deferred foreign keys, and uses a savepoint to make virtual tables flush their buffers.
        Returns the number of rows that they wrote, which SQLite includes in the total changes.
        """
        before = self._connection.total_changes()
        if not self._is_plain:
            try:
                for statement in ("SAVEPOINT ended", "RELEASE ended"):
                    self._connection.execute(statement)
            except apsw.Error as error:
                raise self._refusal("", error) from error
        written = self._connection.total_changes() - before
        self._require_keys()
        if self._log is not None:
            self._log.write(ends=True)
        return written

    def _require_keys(self) -> None:
        """Raise StatementError for a violated deferred foreign key, without waiting for COMMIT."""
        if self._connection.status(_DEFERRED_KEYS)[0]:
            raise self._error(apsw.SQLITE_CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed")

    @property
    def may_go_on(self) -> bool:
        """Whether the last failed statement left the transaction open, without partial changes."""
        return not self.failed_halfway and self._connection.in_transaction

    @property
    def log_bytes(self) -> int:
        """How much the change log has enlarged the database. Valid after ``end``."""
        return 0 if self._log is None else self._log.grown_bytes

    def forget_settings(self) -> None:
        """Reset ``defer_foreign_keys``, so it does not affect later requests in the same batch.

        The pragma runs only if this request may have set it, because it makes SQLite recompile all
        statements.
        """
        if self._defers_keys:
            self._connection.execute("PRAGMA defer_foreign_keys=0")

    def _examines(
        self, result: Result, runs: Sequence[Parameters]
    ) -> Callable[[apsw.Cursor, str, Any], bool]:
        """Return an exec tracer that allows only one statement, and describes it in ``result``.

        In an interactive transaction each run that writes gets a savepoint, so that it can be
        rolled back alone.
        """
        found = False

        def begins(cursor: apsw.Cursor, sql: str, _bindings: Any) -> bool:
            nonlocal found
            if not cursor.has_vdbe:
                return True  # a comment
            if found and not self._between_runs:
                raise self._error(apsw.SQLITE_MISUSE, _SEVERAL)
            found, self._between_runs = True, False
            self._questions = self._guard.questions
            self._guard.compiles_again()
            # The statement may be cached from an interactive transaction, so SQLite skips the
            # authorizer.
            if self._guard.touched.is_savepoint and not self._guard.savepoints:
                raise self._error(apsw.SQLITE_AUTH, NO_SAVEPOINTS)
            if cursor.description and not self._shows_rows:
                raise self._error(apsw.SQLITE_AUTH, "rows are for users who may read the database")
            if self._undoes_each and not cursor.is_readonly:
                self._ours("SAVEPOINT statement")
                self._inside = True
            result.writes |= not cursor.is_readonly
            if not cursor.is_readonly:
                self._guard.tell_triggers()
            if self._guard.touched.changes_schema:
                self._schema_bytes = self._guard.limits.schema_bytes()
            self._guard.limits.restrict(self._guard.touched)
            # Other statements may change the schema; no other client can.
            if not _COUNTED.match(sql):
                self._knows_schema = False
            if cursor.description:
                qualified = self._guard.state.qualify_columns
                result.columns = self._named(description_of(cursor, qualified=qualified))
                if cursor.is_readonly:  # the rows of RETURNING are copied within SQLite
                    self._require_narrow_rows(sql, runs, cursor)
            return True

        return begins

    def _ours(self, text: str, parameters: Parameters = ()) -> list[Row]:
        """Run one of the server's statements with the authorizer disabled."""
        was_on, self._guard.on = self._guard.on, False
        try:
            return self._connection.execute(text, parameters).fetchall()
        finally:
            self._guard.on = was_on

    def _leave(self) -> None:
        """Release the savepoint of one run, keeping its changes."""
        self._inside, self._between_runs = False, True
        if self._connection.in_transaction:
            self._ours("RELEASE statement")
        if self._log is not None:
            self._unwritten = self._log.count

    def _undo(self, cursor: apsw.Cursor, error: BaseException) -> None:
        """Close the cursor of a failed run, and roll back its changes.

        The exception would otherwise keep the statement active, which retains its snapshot and
        prevents savepoints. SQLite does not know that the server refused the rows, so the savepoint
        is rolled back here. After a constraint violation SQLite has already applied the conflict
        clause, and OR FAIL keeps earlier rows. It does not report which rows, so with the change
        log enabled none are kept.
        """
        cursor.close(True)
        if self._log is not None:
            self._log.undone(self._unwritten)
        if self._inside:
            is_undone = isinstance(error, apsw.ConstraintError) and self._log is None
            if self._connection.in_transaction and not is_undone:
                SUPERVISOR.retrying(partial(self._ours, "ROLLBACK TO statement"))
            self._leave()

    def _weigh(self, row: Row) -> None:
        self.room_bytes -= _row_bytes(row)
        if self.room_bytes < 0:
            raise self.too_large()

    def too_large(self) -> StatementError:
        """Return the error for a result that exceeds the size limit."""
        return self._error(apsw.SQLITE_TOOBIG, "the result is too large: ask for fewer rows")

    def _stops(self) -> bool:
        self._late = self._late or self._is_late()
        return self._late or (self._execution is not None and SUPERVISOR.must_stop(self._execution))

    def _out_of_memory(self) -> StatementError:
        message = (
            "the statement needs too much memory: all SQL statements on this server share "
            f"{SUPERVISOR.budget_bytes >> 20} MiB (--sql-memory-limit)"
        )
        return self._error(apsw.SQLITE_NOMEM, message)

    def _error(self, code: int, message: str, at: int = -1) -> StatementError:
        message = message[:_MESSAGE_CHARACTERS_MAX]  # it can quote a value of any size
        return StatementError(code=code, message=message, statement=self._number, offset=at)

    def _refusal(self, sql: str, error: Exception) -> Exception:
        """Return the exception to raise for an error that occurred while running a statement."""
        if isinstance(error, apsw.BindingsError):
            said = " ".join(str(error).partition("  Current offset")[0].split())
            return self._error(apsw.SQLITE_RANGE, f"parameters do not fit: {said}")
        if isinstance(error, KeyError):
            why = f"parameters do not fit: there is no value for :{error.args[0]}"
            return self._error(apsw.SQLITE_RANGE, why)
        # The lowered limits of a stopped statement can cause any error.
        reason = None if self._execution is None else self._execution.stop_reason
        if reason is StopReason.MEMORY or isinstance(error, MemoryError | apsw.NoMemError):
            return self._out_of_memory()
        if reason is StopReason.TIME or (self._late and isinstance(error, apsw.InterruptError)):
            return self._error(apsw.SQLITE_INTERRUPT, "interrupted: the statement took too long")
        if not isinstance(error, apsw.Error):  # a NUL in the text, or a text that is not UTF-8
            return self._error(apsw.SQLITE_MISUSE, str(error))
        if getattr(error, "extendedresult", None) == apsw.SQLITE_CORRUPT:
            return self._inconsistency(error)
        return self._sqlite_refusal(sql, error) if is_the_statements(error) else error

    def _inconsistency(self, error: apsw.Error) -> Exception:
        """Return the exception to raise for SQLITE_CORRUPT: ``error`` itself if the file is
        damaged.

        Users can make an index disagree with its table, for example by adding a column. That is the
        same on every member, so a repair from another member's file would not help.
        """
        if isinstance(error, DamagedPageError):
            return error
        self._guard.on = False
        try:
            if not is_structure_sound(self._connection):
                return error
        except apsw.InterruptError:
            if not self._late:
                raise
        if self._may_write:
            roll_back(self._connection)  # SQLite would refuse all further writes in it
        message = f"{error}: run PRAGMA integrity_check, and REINDEX the indexes that it names"
        return self._error(apsw.SQLITE_CORRUPT, message)

    def _sqlite_refusal(self, sql: str, error: apsw.Error) -> StatementError:
        """Return SQLite's error with its message and offset mapped to the user's original text."""
        code: int = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
        at: int = getattr(error, "error_offset", -1)
        original = self._original
        if at > 0:  # SQLite counts bytes
            at = max(-1, len(original(sql.encode()[:at].decode(errors="ignore"))) - self._ahead)
        if isinstance(error, apsw.TooBigError):
            return self._error(apsw.SQLITE_TOOBIG, self._guard.limits.allowance.explain(str(error)))
        if isinstance(error, apsw.AuthError):
            return self._error(code, self._guard.refusal or str(error), at)
        # SQLite's text implies it could work elsewhere.
        if _VACUUMS.match(sql) and "within a transaction" in str(error):
            return self._error(code, _VACUUM_INTO, at)
        return self._error(code, self._guard.limits.allowance.explain(original(str(error))), at)


def _row_bytes(row: Row) -> int:
    size_bytes = 16
    for value in row:
        size_bytes += len(value) if isinstance(value, _SIZED) else 8
    return size_bytes


def is_the_statements(error: apsw.Error) -> bool:
    """Return whether the statement itself caused ``error``, not the disk, file or an interrupt."""
    code: int = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
    others = (*_NOT_THE_STATEMENTS, apsw.InterruptError)
    return not isinstance(error, others) and code != apsw.SQLITE_CORRUPT


# --- direct reads on the caller's thread ----------------------------------------------------------
ROOM_BYTES: Final = 16 << 20  # measured as Python objects; larger results are streamed
_PIECE_ROWS: Final = 1000
ANYBODYS: Final = ConnectionState()


class Found(NamedTuple):
    """The complete result of a direct query, with its columns as a PEP 249 description."""

    columns: tuple[tuple[str, str | None, None, None, None, None, None], ...]
    rows: list[Row]
    reads: Tables


class _Only:
    """An exec tracer that allows only one statement, and records its columns."""

    __slots__ = ("_guard", "columns", "questions")

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self.columns: Any = None
        self.questions = guard.questions  # when the statement began

    def __call__(self, cursor: apsw.Cursor, _sql: str, _bindings: Any) -> bool:
        if not cursor.has_vdbe:
            return True  # a comment
        if self.columns is not None:
            return False
        self.columns, self.questions = cursor.description, self._guard.questions
        return True


def look(
    connection: object,
    sql: str,
    parameters: Parameters,
    state: ConnectionState = ANYBODYS,
    *,
    is_late: Callable[[], bool] | None = None,
) -> Found | None:
    """Run one query on the caller's thread, on a read-only connection outside of a transaction.

    Returns None if the statement is rejected, must run on the leader, or has too large a result.
    Raises apsw.Error for a failure that the statement did not cause.

    With ``is_late``, the inline limits apply: the query is interrupted after a few steps or when
    ``is_late`` returns True, and the connection refuses large values from then on.
    """
    assert isinstance(connection, apsw.Connection)
    guard = Guard.of(connection)
    if is_late is None:
        guard.state.put(state)
        return _look(connection, guard, sql, parameters, None)
    guard.haste = guard.haste or Haste(connection, guard, guard.limits.functions)
    guard.haste.begin(state, is_late)
    execution = SUPERVISOR.start(connection, guard.haste)
    try:
        return _look(connection, guard, sql, parameters, execution)
    finally:
        SUPERVISOR.finish(execution)
        guard.limits.functions.end_statement()
        guard.limits.trim_caches(None)


def _look(
    connection: apsw.Connection,
    guard: Guard,
    sql: str,
    parameters: Parameters,
    inline: Execution | None,
) -> Found | None:
    only = _Only(guard)
    cursor = connection.cursor()
    cursor.exec_trace = only
    meant = without_ours(sql)
    try:
        see_schema_for(connection, meant)
        guard.begin(meant, parameters)
        cursor.execute(meant, parameters or None, prepare_flags=USERS)
        if inline is None:
            rows = _fetch(cursor, _PIECE_ROWS, ROOM_BYTES)
        else:
            chunk_rows = INLINE_VALUES // len(only.columns or " ")
            rows = _fetch(cursor, chunk_rows, INLINE_BYTES) if chunk_rows else None
        if guard.questions != only.questions:
            only.columns = described(connection, meant, parameters, USERS)
        if rows is None or guard.settled(connection).needs_leader:
            cursor.close(True)
            return None
    except BaseException as error:
        cursor.close(True)  # or the traceback would keep the read transaction open
        was_stopped = inline is not None and inline.stop_reason is not None
        is_foreign = isinstance(error, apsw.Error) and not (was_stopped or is_the_statements(error))
        if is_foreign or not isinstance(error, (*_REFUSALS, TypeError)):
            raise
        return None
    finally:
        guard.on = False
    return Found(only.columns or (), rows, guard.touched.reads)


def refusal(
    connection: object, sql: str, parameters: Parameters, state: ConnectionState
) -> StatementError | None:
    """Run a query for which ``run_direct_query`` returned None, and return its error, if any."""
    asked = Statements(connection, is_late=bool, result_bytes_max=0, state=state)

    # The same limit as ``run_direct_query``.
    def weigh(_columns: object, rows: Iterable[Row]) -> None:
        if _fetch(iter(rows), _PIECE_ROWS, ROOM_BYTES) is None:
            raise asked.too_large()

    try:
        asked.run(sql, [parameters], weigh)
    except StatementError as error:
        return error
    return None


def _fetch(cursor: Iterator[Row], chunk_rows: int, room_bytes: int) -> list[Row] | None:
    """Return all rows, or None if they fill a chunk and take more than ``max_bytes``."""
    rows = chunk = list(islice(cursor, chunk_rows))
    if len(rows) < chunk_rows:
        return rows
    while chunk:
        room_bytes -= sum(map(getsizeof, chain(chunk, chain.from_iterable(chunk))))
        if room_bytes < 0:
            return None
        chunk = list(islice(cursor, chunk_rows))
        rows += chunk
    return rows
