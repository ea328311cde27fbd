"""The limits of one user statement: applied to its connection before it runs, lifted afterwards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import apsw

from dqlite_py.sqlite.connections import STATEMENT_CACHE_SIZE
from dqlite_py.sqlite.supervisor import STATEMENT_SUPERVISOR, StatementDeadline, SupervisedStatement
from dqlite_py.user_sql import fts_snippets
from dqlite_py.user_sql.bounded_functions import LinearTimeStringFunctions
from dqlite_py.user_sql.django_functions import FunctionContext
from dqlite_py.user_sql.function_costs import (
    DEFAULT_LIMITS,
    MAX_PATTERN_BYTES,
    MAX_VALUE_BYTES,
    CostlyCalls,
    SchemaFunctionCosts,
    longest_token_bytes,
    possibly_costly_schema_objects,
    schema_text_bytes,
    value_size_bytes,
)
from dqlite_py.user_sql.nesting import SchemaDepthAnalyzer
from dqlite_py.user_sql.table_access import TableAccess

_LENGTH: Final = apsw.SQLITE_LIMIT_LENGTH
_PATTERN_LENGTH: Final = apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH
_MAX_CACHED_PROGRAM_BYTES: Final = 2 << 20  # per connection
# Measuring the cached programs is slow, so it is done only when they may have grown by this much.
_MAX_UNMEASURED_BYTES: Final = 512 << 10
_COMPILATION_BYTES: Final = 8 << 10  # the assumed minimum, because other threads also free memory


class ConnectionLimits:
    """Applies the resource limits of user statements to one connection, one statement at a time."""

    def __init__(self, connection: apsw.Connection, caller: FunctionContext) -> None:
        self._connection = connection
        self.functions = LinearTimeStringFunctions(connection, caller)
        self._has_snippet_check = False
        self._schema = SchemaFunctionCosts(())
        self._schema_token: int | None = None  # ``_schema`` is rebuilt when it changes
        self._schema_text_bytes = 0
        self._depth = SchemaDepthAnalyzer()
        self.too_deep_objects: frozenset[str] = frozenset()  # tables and views; see ``nesting``
        self._unmeasured_bytes = 0
        self._is_restricted = False
        self.supervised_statement: SupervisedStatement | None = None
        self.statement_limits = DEFAULT_LIMITS  # of the running or the last statement

    def refresh_schema(self, token: int) -> None:
        """Recompute the limits that the schema imposes on statements, if the schema has changed.

        ``token`` is a hash of the current schema. If the schema calls a built-in function in a way
        that could take quadratic time, a linear-time replacement is installed.
        """
        if token != self._schema_token:
            objects = list(possibly_costly_schema_objects(self._connection))
            self._schema = SchemaFunctionCosts(objects, self._schema)
            self.too_deep_objects = self._depth.find_too_deep(objects)
            self.functions.install(self._schema.replaced_functions)
            self._schema_text_bytes = schema_text_bytes(self._connection)
            self._schema_token = token

    def add_snippet_checks(self, sql: str) -> str:
        """Add a limit on the matches per row to calls of snippet() and highlight() in ``sql``.

        Both FTS5 functions take quadratic time. Call ``refresh_schema`` first.
        """
        checked = fts_snippets.add_match_count_checks(sql, self._schema.fts3_fts4_tables)
        if checked != sql and not self._has_snippet_check:
            fts_snippets.register_match_limit_function(self._connection)
            self._has_snippet_check = True
        return checked

    def begin(
        self, sql: str, runs: Sequence[Any], table_access: TableAccess, deadline: StatementDeadline | None
    ) -> bool:
        """Start enforcing the time, memory and value size limits of the statement ``sql``.

        Returns False if the statement must be compiled again instead of taken from the statement
        cache. That happens if the schema has slow function calls and has changed since the
        statement was compiled. The limits depend on which views and triggers the statement uses.
        SQLite would silently recompile a stale statement after its limits were chosen, perhaps with
        other views and triggers.
        """
        if not table_access.are_costly_calls_known:
            table_access.costly_calls, table_access.are_costly_calls_known = (CostlyCalls.find_in(sql), True)
        limits = DEFAULT_LIMITS
        if (calls := table_access.costly_calls) is not None:
            for parameters in runs or [()]:
                limits = limits.merge(calls.limits_for(parameters))
            self.functions.install(limits.replaced_functions)
        self.statement_limits = limits
        self.supervised_statement = STATEMENT_SUPERVISOR.start(self._connection, deadline)
        return not self._schema or table_access.schema_token == self._schema_token

    def supervise_internal_work(self, deadline: StatementDeadline | None) -> SupervisedStatement:
        """Apply the time and memory limits of user statements to internal SQL, until ``end``.

        This is for work on an untrusted file, as in a restore.
        """
        self.supervised_statement = STATEMENT_SUPERVISOR.start(self._connection, deadline)
        return self.supervised_statement

    def lower_length_limits_for_all_tables(self) -> None:
        """Lower SQLite's length limits so that any index or generated column is quick to compute.

        This is for operations that may evaluate the expressions of every table, such as an
        integrity check.
        """
        table_access = TableAccess()
        table_access.evaluates_any_table = True
        self.statement_limits = DEFAULT_LIMITS
        self.lower_length_limits(table_access)

    def lower_length_limits(self, table_access: TableAccess) -> None:
        """Lower SQLite's limits on value and LIKE pattern length for a statement about to run.

        The limits keep each function call short, because SQLite cannot interrupt a call. The
        statement must already be compiled.
        """
        if self._schema:
            table_access.schema_token = self._schema_token
            self.statement_limits = self._schema.limits_for(
                self.statement_limits, table_access.object_names, any_table=table_access.evaluates_any_table
            )
        limits, self._is_restricted = self.statement_limits, True
        self._connection.limit(_PATTERN_LENGTH, limits.max_pattern_bytes)
        if limits.max_value_bytes != MAX_VALUE_BYTES:
            self._connection.limit(_LENGTH, limits.max_value_bytes)

    def largest_constant_bytes(self, sql: str, runs: Sequence[Any], threshold_bytes: int) -> int:
        """Return the size in bytes of the statement's largest literal or bound parameter.

        Values below ``threshold_bytes`` may be ignored. The caller uses the size to refuse queries
        whose result rows could be huge. SQLite's heap limit does not catch those: a constant is in
        the heap only once, even if a row repeats it in many columns.
        """
        size_bytes = self.statement_limits.literal_bytes
        if 4 * len(sql) > threshold_bytes:
            size_bytes = max(size_bytes, longest_token_bytes(sql))
        for parameters in runs:
            for value in parameters.values() if isinstance(parameters, Mapping) else parameters:
                if isinstance(value, str | bytes) and 4 * len(value) > threshold_bytes:
                    size_bytes = max(size_bytes, value_size_bytes(value))
        return size_bytes

    def end(self) -> None:
        """Stop supervising the statement and restore the default limits. Idempotent."""
        if self.supervised_statement is not None:
            STATEMENT_SUPERVISOR.finish(self.supervised_statement)
            self.supervised_statement = None
        self.restore_length_limits()
        self.functions.end_statement()

    def restore_length_limits(self) -> None:
        """Restore the connection's ordinary length limits."""
        if self._is_restricted:
            self._is_restricted = False
            self._connection.limit(_PATTERN_LENGTH, MAX_PATTERN_BYTES)
            self._connection.limit(_LENGTH, MAX_VALUE_BYTES)

    def trim_caches(self, compiled_since_bytes: int | None) -> None:
        """Shrink the connection's caches after a statement if they use too much memory.

        The statement cache is emptied if its compiled statements are too large. The page cache is
        released if SQLite's heap is under pressure.

        ``compiled_since_bytes`` is the heap size before the statement, or None if the statement was
        not compiled. It is used to estimate how much the statement cache has grown.
        """
        if compiled_since_bytes is not None:
            grown_bytes = apsw.memory_used() - compiled_since_bytes
            self._unmeasured_bytes += max(_COMPILATION_BYTES, grown_bytes)
            if self._unmeasured_bytes > _MAX_UNMEASURED_BYTES:
                self._unmeasured_bytes = 0
                used_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0]
                if used_bytes > _MAX_CACHED_PROGRAM_BYTES:
                    STATEMENT_SUPERVISOR.retry_on_oom(self.evict_programs)
        if STATEMENT_SUPERVISOR.is_under_memory_pressure:
            self._connection.release_memory()

    def evict_programs(self) -> None:
        """Empty apsw's statement cache by running dummy statements; apsw has no call to clear it."""
        serial = self._connection.cache_stats()["misses"]
        for number in range(STATEMENT_CACHE_SIZE):
            self._connection.execute(f"SELECT {serial}, {number} LIMIT 0")

    def schema_bytes(self) -> int:
        """Return the size of the parsed schema, or of its SQL text if that is larger."""
        parsed_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)[0]
        return max(parsed_bytes, self._schema_text_bytes)
