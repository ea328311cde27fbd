"""Queries that call the Python functions, aggregates and collations of an embedding application.

They run in the application's process, which also hosts the member. All of the application's
connections share the member's read connections, so the functions are installed for one query at a
time. SQLite cannot restore a built-in, so a function that replaces one is never installed here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import apsw

from dqlite_py.lib.sqltext.callees import BUILT_IN_COLLATIONS
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX
from dqlite_py.replica.sqlite.extensions import extensions_of
from dqlite_py.replica.sqlite.readers import run_in_read_transaction
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine import server_functions
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.client_functions import CallFailed, Kind, Method, Registration, define_function, is_built_in
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.direct_query import DirectQueryResult, fetch_direct_result
from dqlite_py.sql.engine.programs import NeedsCallbacks, RegisteredNames
from dqlite_py.sql.engine.statements import Parameters, Row, StatementRunner, never_late


class AppFunctions:
    """The registrations of one application connection, for one query."""

    def __init__(self, registrations: Sequence[Registration], call: Callable[[int, int, int, Any], Any]) -> None:
        """Take the registrations, and the function that runs them, as ``FunctionClient.call`` does."""
        self._registrations, self._run = registrations, call
        self._instances = count(1)
        self._error: Exception | None = None  # the first that a call has raised

    def run_query(
        self, connection: object, sql: str, parameters: Parameters, state: ConnectionState
    ) -> DirectQueryResult | Exception | None:
        """Run a query once on a read connection, outside of a transaction, with the functions installed.

        Returns its result, its StatementError, or the exception of a call. Returns None if it may need
        a function that replaces a built-in, or must run on the leader.
        """
        assert isinstance(connection, apsw.Connection)

        def query(connection: apsw.Connection) -> DirectQueryResult | None:
            with self._installed_on(connection) as remaining:
                runner = StatementRunner(connection, is_late=never_late, state=state, registered=remaining)
                return _collect(runner, sql, parameters)

        try:
            # The transaction keeps SQLite from parsing the schema with functions that may not fit it.
            result = run_in_read_transaction(connection, query)
        except NeedsCallbacks:
            return None
        except StatementError as error:
            return self._error or error
        return self._error or result  # SQLite cannot notice the failure of a collation

    @contextmanager
    def _installed_on(self, connection: apsw.Connection) -> Iterator[RegisteredNames | None]:
        """Install the registrations that can be removed again. Yield the names of the others, if there are any."""
        authorizer = Authorizer.for_connection(connection)
        of_extensions = {name for extension in extensions_of(connection).installed for name in extension.sql_names}
        others = {one.callee for one in self._registrations if one.callee.name in of_extensions or _is_permanent(one)}
        installed = {index: one for index, one in enumerate(self._registrations) if one.callee not in others}
        functions = frozenset(name for kind, name in others if kind == "function")
        collations = frozenset(name for kind, name in others if kind == "collation")
        try:
            self._install_collations(connection, {i: one for i, one in installed.items() if one.kind is Kind.COLLATION})
            for index, one in installed.items():
                if one.kind is not Kind.COLLATION:
                    define_function(connection, one, one.argument_count, partial(self._call, index), self._new_instance)
            yield RegisteredNames(functions, collations) if others else None
        finally:
            for one in installed.values():
                if one.kind is Kind.COLLATION:
                    connection.create_collation(one.name, None)
                    authorizer.table_access.callable_for = None  # the query may no longer compile
                else:
                    connection.create_scalar_function(one.name, None, one.argument_count)
            if any(one.callee.name in server_functions.FUNCTION_NAMES for one in installed.values()):
                server_functions.register_functions(connection, authorizer)

    def _install_collations(self, connection: apsw.Connection, collations: dict[int, Registration]) -> None:
        authorizer = Authorizer.for_connection(connection)
        authorizer.refresh_schema(connection)
        for index, one in collations.items():
            connection.create_collation(one.name, partial(self._compare, index))
        if any(one.callee.name in authorizer.known_collations() for one in collations.values()):
            # SQLite remembers that it could not use an index for lack of its collation.
            connection.execute("PRAGMA writable_schema=RESET")
            authorizer.refresh_schema(connection)  # before any function is installed

    def _new_instance(self) -> int:
        return next(self._instances)

    def _call(self, function: int, method: Method, instance: int, arguments: Sequence[Any]) -> Any:
        if self._error is None:
            try:
                return self._run(function, method, instance, arguments)
            except Exception as error:
                self._error = error
        if method is Method.FINALIZE or self._registrations[function].kind is Kind.COLLATION:
            return None
        raise CallFailed("a user-defined function has failed")

    def _compare(self, function: int, *texts: str) -> int:
        return self._call(function, Method.CALL, 0, texts) or 0


def _is_permanent(registration: Registration) -> bool:
    """Return whether a registration would displace something that the connection cannot get back."""
    callee = registration.callee
    if callee.kind == "collation":
        return callee in BUILT_IN_COLLATIONS or callee.name == "binary"
    if callee.name in server_functions.FUNCTION_NAMES and registration.argument_count < 0:
        return True  # SQLite would prefer the server's function, which has an exact number of arguments
    return callee.name.startswith(SERVER_TABLE_PREFIX) or is_built_in(callee.name)


def _collect(runner: StatementRunner, sql: str, parameters: Parameters) -> DirectQueryResult | None:
    """Run a query and fetch its rows. Return None if it must run on the leader. Raises like ``StatementRunner.run``."""
    results: list[DirectQueryResult] = []

    def fetch(columns: list[tuple[str, str]], rows: Iterable[Row]) -> None:
        if (fetched := fetch_direct_result(rows)) is None:
            raise runner.result_too_large_error()
        described = tuple((name, declared or None, None, None, None, None, None) for name, declared in columns)
        results.append(DirectQueryResult(described, fetched, None))

    runner.run(sql, [parameters], fetch)
    return None if runner.table_access(needs_program=False).uses_other_version_index else results[0]
