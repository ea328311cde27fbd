"""Puts the limits of one user statement in force on its connection, and lifts them afterwards."""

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
_CACHED_PROGRAMS_BYTES_MAX: Final = 2 << 20  # of one connection
# Measuring the cached programs takes time, so it is done only when they may have grown by much.
_UNMEASURED_BYTES_MAX: Final = 512 << 10
_COMPILATION_BYTES: Final = 8 << 10  # assumed at least, because other threads free memory too


class ConnectionLimits:
    """The limits on one connection, for one statement at a time."""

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
        """Return the text to run for a statement, once the schema is known; see ``excerpts``."""
        checked = excerpts.with_checks(sql, self._schema.older_fts_tables)
        if checked != sql and not self._checks_excerpts:
            excerpts.register(self._connection)
            self._checks_excerpts = True
        return checked

    def begin(
        self, sql: str, runs: Sequence[Any], touched: Touched, deadline: Deadline | None
    ) -> bool:
        """Start to supervise a statement. Return whether a cached program may be used for it.

        One that was compiled for another schema may not, if the schema has costly calls: SQLite
        would recompile it, with other views and triggers, after the limits have been chosen.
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
        """Supervise the server's own work on a foreign file, such as a restore, until ``end``."""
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
        """Return the size of the statement's largest literal or parameter, if over ``worth_bytes``.

        SQLite does not copy a constant for each column that returns it, so its heap limit does not
        bound such a row.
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
        """Stop supervising, and lift the limits. Idempotent."""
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
        """Bound what the connection retains after a statement.

        ``compiled_since_bytes`` is the size of the heap before the statement, if it was compiled.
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
        """Push everything out of apsw's statement cache, which has no call to empty it."""
        serial = self._connection.cache_stats()["misses"]
        for number in range(STATEMENT_CACHE):
            self._connection.execute(f"SELECT {serial}, {number} LIMIT 0")

    def schema_bytes(self) -> int:
        """Return the size of the parsed schema, or of its text when last seen if that is more."""
        parsed_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)[0]
        return max(parsed_bytes, self._schema_text_bytes)
