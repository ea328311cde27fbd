"""The limits of one user statement: applied to its connection before it runs, lifted afterwards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import apsw

from dqlite_py.sqlite import excerpts
from dqlite_py.sqlite.bounded_functions import BoundedFunctions
from dqlite_py.sqlite.connections import STATEMENT_CACHE
from dqlite_py.sqlite.costs import (
    PATTERN_BYTES_MAX,
    UNRESTRICTED,
    VALUE_BYTES_MAX,
    CostlyCalls,
    SchemaCosts,
    longest_literal,
    schema_objects,
    schema_text_bytes,
    value_size,
)
from dqlite_py.sqlite.functions import Caller
from dqlite_py.sqlite.nesting import SchemaDepth
from dqlite_py.sqlite.supervisor import SUPERVISOR, Deadline, Execution
from dqlite_py.sqlite.touched import Touched

_LENGTH: Final = apsw.SQLITE_LIMIT_LENGTH
_PATTERN_LENGTH: Final = apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH
_CACHED_PROGRAMS_BYTES_MAX: Final = 2 << 20  # per connection
# Measuring the cached programs is slow, so it is done only when they may have grown by this much.
_UNMEASURED_BYTES_MAX: Final = 512 << 10
_COMPILATION_BYTES: Final = 8 << 10  # the assumed minimum, because other threads also free memory


class ConnectionLimits:
    """Applies the resource limits of user statements to one connection, one statement at a time."""

    def __init__(self, connection: apsw.Connection, caller: Caller) -> None:
        self._connection = connection
        self.functions = BoundedFunctions(connection, caller)
        self._checks_excerpts = False
        self._schema = SchemaCosts(())
        self._schema_token: int | None = None  # ``_schema`` is rebuilt when it changes
        self._schema_text_bytes = 0
        self._depth = SchemaDepth()
        self.too_deep: frozenset[str] = frozenset()  # tables and views; see ``nesting``
        self._unmeasured_bytes = 0
        self._is_restricted = False
        self.execution: Execution | None = None
        self.allowance = UNRESTRICTED  # of the running or the last statement

    def see_schema(self, token: int) -> None:
        """Analyze the schema if it has changed, and replace the functions that it needs."""
        if token != self._schema_token:
            objects = list(schema_objects(self._connection))
            self._schema = SchemaCosts(objects, self._schema)
            self.too_deep = self._depth.too_deep(objects)
            self.functions.install(self._schema.replaced)
            self._schema_text_bytes = schema_text_bytes(self._connection)
            self._schema_token = token

    def with_checks(self, sql: str) -> str:
        """Return ``sql`` with the checks of ``fts_snippets``. Refresh the schema first."""
        checked = excerpts.with_checks(sql, self._schema.older_fts_tables)
        if checked != sql and not self._checks_excerpts:
            excerpts.register(self._connection)
            self._checks_excerpts = True
        return checked

    def begin(
        self, sql: str, runs: Sequence[Any], touched: Touched, deadline: Deadline | None
    ) -> bool:
        """Start supervising a statement, and return whether a cached program may be used for it.

        If the schema has costly calls, a program that was compiled for another schema must not be
        used. SQLite would recompile it with different views and triggers after the limits were
        chosen.
        """
        if not touched.is_analyzed:
            touched.costly_calls, touched.is_analyzed = CostlyCalls.of(sql), True
        allowance = UNRESTRICTED
        if (calls := touched.costly_calls) is not None:
            for parameters in runs or [()]:
                allowance = allowance.joined(calls.allowance(parameters))
            self.functions.install(allowance.replaced)
        self.allowance = allowance
        self.execution = SUPERVISOR.start(self._connection, deadline)
        return not self._schema or touched.schema_token == self._schema_token

    def supervise_checks(self, deadline: Deadline | None) -> Execution:
        """Supervise the server's own work on an untrusted file, as in a restore, until ``end``."""
        self.execution = SUPERVISOR.start(self._connection, deadline)
        return self.execution

    def restrict_to_tables(self) -> None:
        """Lower the length limits for statements that compute any index or generated column."""
        touched = Touched()
        touched.evaluates_any_table = True
        self.allowance = UNRESTRICTED
        self.restrict(touched)

    def restrict(self, touched: Touched) -> None:
        """Lower the length limits for a statement that is compiled and about to run."""
        if self._schema:
            touched.schema_token = self._schema_token
            self.allowance = self._schema.allowance(
                self.allowance, touched.names, any_table=touched.evaluates_any_table
            )
        allowance, self._is_restricted = self.allowance, True
        self._connection.limit(_PATTERN_LENGTH, allowance.pattern_bytes)
        if allowance.value_bytes != VALUE_BYTES_MAX:
            self._connection.limit(_LENGTH, allowance.value_bytes)

    def constant_bytes(self, sql: str, runs: Sequence[Any], worth_bytes: int) -> int:
        """Return the size of the statement's largest literal or parameter.

        Values below ``threshold_bytes`` may be ignored. SQLite does not copy a constant for each
        column that returns it, so its heap limit does not bound the size of such a row.
        """
        size_bytes = self.allowance.literal_bytes
        if 4 * len(sql) > worth_bytes:
            size_bytes = max(size_bytes, longest_literal(sql))
        for parameters in runs:
            for value in parameters.values() if isinstance(parameters, Mapping) else parameters:
                if isinstance(value, str | bytes) and 4 * len(value) > worth_bytes:
                    size_bytes = max(size_bytes, value_size(value))
        return size_bytes

    def end(self) -> None:
        """Stop supervising the statement and restore the default limits. Idempotent."""
        if self.execution is not None:
            SUPERVISOR.finish(self.execution)
            self.execution = None
        self.lift()
        self.functions.end_statement()

    def lift(self) -> None:
        """Restore the connection's ordinary length limits."""
        if self._is_restricted:
            self._is_restricted = False
            self._connection.limit(_PATTERN_LENGTH, PATTERN_BYTES_MAX)
            self._connection.limit(_LENGTH, VALUE_BYTES_MAX)

    def trim_caches(self, compiled_since_bytes: int | None) -> None:
        """Limit the memory that the connection's caches retain after a statement.

        ``compiled_since_bytes`` is the heap size before the statement, or None if the statement was
        not compiled.
        """
        if compiled_since_bytes is not None:
            grown_bytes = apsw.memory_used() - compiled_since_bytes
            self._unmeasured_bytes += max(_COMPILATION_BYTES, grown_bytes)
            if self._unmeasured_bytes > _UNMEASURED_BYTES_MAX:
                self._unmeasured_bytes = 0
                used_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0]
                if used_bytes > _CACHED_PROGRAMS_BYTES_MAX:
                    SUPERVISOR.retrying(self._evict_programs)
        if SUPERVISOR.is_under_pressure:
            self._connection.release_memory()

    def _evict_programs(self) -> None:
        """Flush apsw's statement cache by running new statements; apsw has no call for that."""
        serial = self._connection.cache_stats()["misses"]
        for number in range(STATEMENT_CACHE):
            self._connection.execute(f"SELECT {serial}, {number} LIMIT 0")

    def schema_bytes(self) -> int:
        """Return the size of the parsed schema, or of its SQL text if that is larger."""
        parsed_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)[0]
        return max(parsed_bytes, self._schema_text_bytes)
