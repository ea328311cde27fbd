"""The SQL driver's sessions for a member that is embedded in the application's process.

The synchronous session runs most reads in the calling thread. The asyncio session passes every
statement to the member.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import CancelledError
from functools import partial
from typing import Any, Final

from dqlite_py import sqltext
from dqlite_py.embedded.thread import MemberThread
from dqlite_py.embedded.transport import AsyncInProcessTransport, InProcessTransport
from dqlite_py.errors import DqliteError
from dqlite_py.session.exceptions import from_statement_error, generic_sqlite_error, interrupted_error
from dqlite_py.session.failover import FailoverClient
from dqlite_py.session.rows import ResultSet
from dqlite_py.session.session import DriverSession, ParameterValues
from dqlite_py.session.settings import Settings
from dqlite_py.session.values import UnadaptedValue, apply_adapter, has_adapter
from dqlite_py.sql.values import decode_connection_state, encode_error
from dqlite_py.sqlite.user.app_functions import AppFunctions
from dqlite_py.sqlite.user.django_functions import FUNCTION_NAMES
from dqlite_py.sqlite.user.statements import (
    DEFAULT_CONNECTION_STATE,
    DirectQueryResult,
    StatementError,
    rerun_query_to_get_error,
    run_direct_query,
)

MAX_APP_FUNCTION_ATTEMPTS: Final = 5  # for a query with Python functions, before it uses callbacks
DIRECT_READ_LEVELS: Final = ("local", "linearizable")
# Types that SQLite binds directly. The driver converts or refuses all others.
NATIVE_VALUE_TYPES: Final = frozenset((int, float, str, bytes, type(None)))
NATIVE_CONTAINER_TYPES: Final = frozenset((tuple, list, dict))


class _NeedsCallbacks(Exception):
    """A query names a Python function that replaces one of SQLite's built-ins."""


class InProcessSession(DriverSession):
    """A SQL driver session on an embedded member, which runs most queries in the calling thread.

    Writes, transactions and the remaining queries are passed to the member's own thread.
    """

    def __init__(self, settings: Settings, member: MemberThread) -> None:
        super().__init__(settings, FailoverClient(settings, lambda _address: InProcessTransport(member)))
        self._name = settings.database
        self._member = member
        self._read = member.databases.read_on_caller_thread
        self.app_functions = AppFunctions()
        self.functions.allows_built_ins = True

    async def execute(self, sql: str, values: ParameterValues, consistency: str | None = None) -> ResultSet:
        """Run one SQL statement and return its result.

        A read-only statement outside a transaction runs in the calling thread if possible. Any
        other statement is passed to the member's thread.
        """
        level = consistency or self.settings.consistency
        if not (
            type(values) in NATIVE_CONTAINER_TYPES
            and level in DIRECT_READ_LEVELS
            and self._can_read_directly(sql, level)
        ):
            return await super().execute(sql, values, consistency)
        types = _value_types(values)
        if not NATIVE_VALUE_TYPES.issuperset(types):
            return await super().execute(sql, values, consistency)
        bound = values
        if any(map(has_adapter, types)):
            bound = _convert_parameters(apply_adapter, sql, values)
            values, types = _convert_parameters(UnadaptedValue, sql, bound), _value_types(bound)
        if NATIVE_VALUE_TYPES.issuperset(types) and (level == "local" or self._try_read_barrier()):
            before = self.servers.interruptions
            try:
                result = await self._read_directly(sql, bound)
            except _NeedsCallbacks:
                return await self._query_with_replaced_built_ins(sql, values, consistency)
            if result is not None:
                self.trace(sql, values)
                return ResultSet.from_local_rows(result.columns, result.rows)
            if self.servers.interruptions != before:
                raise interrupted_error()
        return await super().execute(sql, values, consistency)

    async def _query_with_replaced_built_ins(
        self, sql: str, values: ParameterValues, consistency: str | None
    ) -> ResultSet:
        """Run a query on a connection of its own, because a pooled one would lose the built-ins for good."""
        functions = self.functions
        try:
            functions.is_active, functions.allows_built_ins = True, False
            return await super().execute(sql, values, consistency)
        finally:
            functions.is_active, functions.allows_built_ins = False, True

    async def _read_directly(self, sql: str, values: ParameterValues) -> DirectQueryResult | None:
        """Run a query in the calling thread, with the SQL functions that the application has
        defined in Python.

        Returns None if the query could not run here; the caller then passes it to the member's
        thread.
        """
        names = self.app_functions.names
        message = self.session_state.state_for_query(sql)  # a view may read the counters
        connection_state = DEFAULT_CONNECTION_STATE if message is None else decode_connection_state(message)
        if not names or names.isdisjoint(map(str.lower, sqltext.token_texts(sql))):
            return self._read(self._name, partial(run_direct_query, sql=sql, parameters=values, state=connection_state))

        built_ins = await self.functions.replaced_names() - FUNCTION_NAMES
        if not (built_ins & names).isdisjoint(map(str.lower, sqltext.token_texts(sql))):
            raise _NeedsCallbacks

        def with_functions(connection: object) -> DirectQueryResult | StatementError | None:
            with self.app_functions.installed_on(connection, built_ins):
                result = run_direct_query(connection, sql, values, connection_state)
                if result is not None or self.app_functions.error is not None:
                    return result
                # No server could report this error.
                return rerun_query_to_get_error(connection, sql, values, connection_state)

        for _ in range(MAX_APP_FUNCTION_ATTEMPTS):
            result = self._read(self._name, with_functions)
            if isinstance(result, StatementError):
                raise from_statement_error(encode_error(result))
            if result is not None:
                return result
            if self.app_functions.error is not None:
                text = "user-defined function raised exception"
                raise generic_sqlite_error(text) from self.app_functions.error
            # The database is closed, or a write is uncommitted. A read through the member waits for
            # both.
            (await super().execute("SELECT 1", ())).close()
        return None

    def _can_read_directly(self, sql: str, level: str) -> bool:
        if self.closed or self.in_transaction or self._commit_failure or self._member.is_in_forked_child:
            return False
        if self.functions.is_active or (self.temporary_tables.hold_id and self.uses_temporary(sql)):
            return False
        if not self.autocommit:
            if self.isolation_level == "IMMEDIATE":
                return False
            if self.isolation_level == "SERIALIZABLE" and level == "linearizable":
                return False  # the next transaction must know which version was read
        return sqltext.analyze(sql).is_query and not sqltext.analyze(sql).mentions_pragma

    def _try_read_barrier(self) -> bool:
        """Block until all acknowledged writes are visible on this member.

        Return False on failure.
        """
        try:
            self._member.submit(self._member.read_barrier()).result()
        except (DqliteError, CancelledError):
            return False  # the regular path reports the error
        return True


def _value_types(values: ParameterValues) -> set[type]:
    return set(map(type, values.values() if type(values) is dict else values))


def _convert_parameters(convert: Callable[[Any], Any], sql: str, values: ParameterValues) -> ParameterValues:
    """Return the parameters that ``sql`` uses, each passed through ``convert``."""
    if not isinstance(values, dict):
        return [convert(value) for value in values]
    names = sqltext.analyze(sql).parameter_keys
    return {name: convert(values[name]) for name in names if name in values}


def open_async_session(settings: Settings, member: MemberThread) -> DriverSession:
    """Return an asyncio session on an embedded member.

    Its statements run on the member's threads, so they never block the application's event loop.
    """
    return DriverSession(settings, FailoverClient(settings, lambda _address: AsyncInProcessTransport(member)))
