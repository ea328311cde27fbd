"""SQL functions, aggregates and collations that run in the client of the current statement.

SQLite cannot fully remove a function: the name stays allocated, and a built-in that it has replaced
never returns. A connection on which a client's functions were installed must therefore never serve
another client. The same applies to a client's authorizer and limits, which are installed with them.

The server's own statements still share the connection. If the client has replaced a built-in
that they call, they get the built-in's result, so no client can observe or steer them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from enum import IntEnum
from functools import lru_cache, partial
from itertools import count
from traceback import clear_frames
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import callees
from dqlite_py.lib.sqltext.callees import Callee
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.replica.sqlite.supervisor import roll_back_transaction
from dqlite_py.replica.sqlite.writers import is_private
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.programs import MAX_NAME_BYTES, OPERATOR_FUNCTIONS, functions_in_definition, lower_case_words
from dqlite_py.vfs.checksums import DamagedPageError

MAX_FUNCTIONS: Final = 1000  # that one transaction or query may install
MAX_ARGUMENTS: Final = 127
# The limits that a client may lower. The others would also stop the rollback of a failed statement.
LIMITS: Final = (
    apsw.SQLITE_LIMIT_LENGTH, apsw.SQLITE_LIMIT_COLUMN, apsw.SQLITE_LIMIT_EXPR_DEPTH,
    apsw.SQLITE_LIMIT_COMPOUND_SELECT, apsw.SQLITE_LIMIT_FUNCTION_ARG, apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH,
    apsw.SQLITE_LIMIT_VARIABLE_NUMBER, apsw.SQLITE_LIMIT_TRIGGER_DEPTH,
)  # fmt: skip
_UNGUARDED: Final = nullcontext()
_DEFINITIONS: Final = """SELECT type, CAST(tbl_name AS BLOB), CAST(sql AS BLOB) FROM {}
    WHERE type IN ('table', 'index') AND rootpage AND sql NOT NULL"""
_SCHEMA_TABLES: Final = ("sqlite_master", "sqlite_temp_master")
_CANNOT_IGNORE: Final = "the authorizer returned SQLITE_IGNORE for a part of {}: return SQLITE_OK or SQLITE_DENY"
_Definition: TypeAlias = tuple[str, bytes, bytes]  # the schema table, and the SQL of a table and of it or its index


class Kind(IntEnum):
    """The kinds of registrations, numbered as in the protocol."""

    SCALAR = 0
    AGGREGATE = 1
    WINDOW = 2
    COLLATION = 3
    AUTHORIZER = 4


class Method(IntEnum):
    """The kinds of callback that a client runs, numbered as in the protocol."""

    CALL = 0
    STEP = 1
    INVERSE = 2
    VALUE = 3
    FINALIZE = 4


_LIKE_SIGNATURES: Final = ((Kind.SCALAR, "like", 2), (Kind.SCALAR, "like", 3))


class Registration(NamedTuple):
    """One function or collation of a client."""

    kind: Kind
    name: str
    argument_count: int  # -1 for any number
    is_deterministic: bool
    is_case_sensitive_like: bool = False  # the server computes it

    @property
    def callee(self) -> Callee:
        """The name under which SQLite finds it."""
        return Callee("collation" if self.kind is Kind.COLLATION else "function", sqltext.fold_case(self.name))


class CallFailed(apsw.SQLError):
    """The client's function has failed, or has not returned in time."""


class ArgumentsTooLarge(apsw.TooBigError):
    """The arguments of a call are too large to send to the client."""

    extendedresult = apsw.SQLITE_TOOBIG  # apsw sets this only on the errors that it raises itself


class CallInterrupted(apsw.InterruptError):
    """The statement had to end while it waited for the client."""


class FunctionClient(Protocol):
    """The client that runs the functions of one statement."""

    def call(self, function: int, method: Method, instance: int, arguments: Sequence[Any]) -> Any:
        """Run the registration with the index ``function``, and return its result.

        ``instance`` identifies the state of an aggregate. Raises one of the three errors above.
        """


class ClientFunctions:
    """The functions that one client has installed on a connection. Only the connection's thread uses it."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._authorizer = Authorizer.for_connection(connection)
        # Not the table pragma_function_list, which a user's table or view can shadow.
        functions = tuple(connection.execute("PRAGMA function_list"))
        self._server_callees, self._server_argument_counts = _index_server_functions(functions)
        self._indexes: dict[Registration, int] = {}  # the installed registrations, with their positions
        self._installations = 0
        self._replaced: set[Callee] = set()  # every built-in that was ever replaced here
        self._restricted: set[str] = set()  # the functions that the statement may not add to a definition
        self._definitions: set[_Definition] = set()  # before the statement
        self._is_changing_schema = False
        self._client: FunctionClient | None = None
        self._instances = count(1)
        self._collation_error: apsw.Error | None = None
        self._call_error: apsw.Error | None = None  # the first of the statement
        self._client_authorizer: Registration | None = None
        self._limits: Mapping[int, int] = {}
        self._default_limits = {limit: connection.limit(limit) for limit in LIMITS}

    @classmethod
    def for_connection(cls, connection: object) -> ClientFunctions:
        """Return the functions of a connection, which serves no other client from now on."""
        assert isinstance(connection, apsw.Connection)
        authorizer = Authorizer.for_connection(connection)
        if not isinstance(authorizer.client_functions, ClientFunctions):
            authorizer.client_functions = cls(connection)
        return authorizer.client_functions

    @property
    def should_stop(self) -> Callable[[], bool]:
        """The check of whether the running statement must end. It waits for a time slice."""
        return self._authorizer.should_stop

    @contextmanager
    def calling(
        self, registrations: Sequence[Registration], limits: Mapping[int, int], client: FunctionClient
    ) -> Iterator[None]:
        """Let the statement in the ``with`` block call these functions, and no others, in ``client``.

        ``limits`` lowers SQLite's limits for it. Raises StatementError for an invalid registration or limit.
        """
        if any(limit not in LIMITS for limit in limits):
            raise _statement_error(apsw.SQLITE_MISUSE, f"a client can lower only the limits {sorted(LIMITS)}")
        self._install(registrations)
        self._client, self._instances, self._limits = client, count(1), limits
        self._client_authorizer = next((one for one in registrations if one.kind is Kind.AUTHORIZER), None)
        try:
            yield
        finally:
            self._client, self._limits, self._client_authorizer = None, {}, None
            if self._call_error is not None:
                # Its frames have the call's arguments, which would wait for a garbage collection.
                clear_frames(self._call_error.__traceback__)
                self._call_error = None

    def lower_limits(self) -> None:
        """Apply the client's limits until ``restore_limits``, where they are below the current ones."""
        for limit, value in self._limits.items():
            self._connection.limit(limit, min(value, self._connection.limit(limit)))

    def restore_limits(self) -> None:
        """Lift the client's limits, which do not apply to the server's own statements."""
        for limit in self._limits:
            self._connection.limit(limit, self._default_limits[limit])

    def authorize(self, operation: int, first: str | None, *details: str | None) -> int:
        """Return the verdict of the client's authorizer on an operation that the server allows.

        SQLite and extensions maintain their own tables with nested statements, which the authorizer
        sees too. Skipping a part of one would damage the database, so there SQLITE_IGNORE denies.
        """
        if self._client_authorizer is None:
            return apsw.SQLITE_OK
        try:
            verdict = self._call(self._client_authorizer, Method.CALL, 0, (operation, first, *details))
        except apsw.Error as error:
            self._authorizer.denial_reason = str(error)
            return apsw.SQLITE_DENY
        if type(verdict) is not int or verdict not in {apsw.SQLITE_OK, apsw.SQLITE_IGNORE}:
            return apsw.SQLITE_DENY
        self._is_changing_schema |= operation == apsw.SQLITE_ALTER_TABLE or (
            operation in {apsw.SQLITE_INSERT, apsw.SQLITE_DELETE} and first in _SCHEMA_TABLES
        )
        if verdict == apsw.SQLITE_IGNORE and (
            self._is_changing_schema or self._authorizer.extensions.may_be_internal(operation, first or "")
        ):
            what = "a schema change" if self._is_changing_schema else "a statement that an extension may have run"
            self._authorizer.denial_reason = _CANNOT_IGNORE.format(what)
            return apsw.SQLITE_DENY
        return verdict

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Keep the client's functions from harming the member during the job in the ``with`` block.

        SQLite reports a malformed schema if a function does not fit its use in an index, and a
        malformed database if its results are inconsistent. Neither means that the file is damaged,
        so such an error only rolls back the transaction, and is raised as a StatementError.
        """
        try:
            self._begin_job()
            yield
        except (apsw.CorruptError, apsw.SQLError, apsw.TooBigError) as error:
            if isinstance(error, DamagedPageError):
                raise
            roll_back_transaction(self._connection)
            raise _statement_error(getattr(error, "extendedresult", apsw.SQLITE_ERROR), str(error)) from error
        except StatementError as error:
            if self._collation_error is None or error.code & 0xFF != apsw.SQLITE_CONSTRAINT:
                raise
            # The conflict is an artefact, but SQLite has already applied the conflict clause.
            roll_back_transaction(self._connection)
            raise _statement_error(apsw.SQLITE_ERROR, str(self._collation_error)) from error

    def _begin_job(self) -> None:
        self._collation_error, self._is_changing_schema = None, False
        self._restrict_functions()

    def _restrict_functions(self) -> None:
        """Choose the functions that another connection may define differently, and note where they may be used."""
        restricted = self._replaced
        if self._authorizer.extensions.lacking():  # the names of such an extension's functions are unknown
            restricted = restricted | {registration.callee for registration in self._indexes}
        self._restricted = {callee.name for callee in restricted if callee.kind == "function"}
        self._definitions = self._read_definitions()

    def check_statement(self) -> None:
        """Raise apsw.Error if the statement that has just run must be undone.

        That is so if a collation has failed, which SQLite cannot notice. It is also so if a table
        or an index now uses a replaced function: the built-in may not be allowed there, and no
        other connection could then load the schema.
        """
        if self._collation_error is not None:
            raise self._collation_error
        if self._authorizer.table_access.changes_schema:
            self.restore_limits()
            was_enabled, self._authorizer.enabled = self._authorizer.enabled, False
            try:
                old, new = self._definitions, self._read_definitions()
            finally:
                self._authorizer.enabled = was_enabled
            for name in self._count_restricted_calls(new - old) - self._count_restricted_calls(old - new):
                reason = (
                    "this connection has replaced the server's function of that name: register yours under another name"
                    if Callee("function", name) in self._replaced
                    else "it may be a function of an extension that the leader lacks. Start all servers with the same "
                    "--sql-extension"
                )
                raise apsw.SQLError(f"a table or an index cannot use {name}(), because {reason}")

    def _read_definitions(self) -> set[_Definition]:
        """Return the definitions of all tables and indexes, if any function is restricted.

        Temporary ones count too, because a connection without the client's functions may restore them.
        """
        definitions: set[_Definition] = set()
        for schema in _SCHEMA_TABLES if is_private(self._connection) else _SCHEMA_TABLES[:1]:
            rows: Any = self._connection.execute(_DEFINITIONS.format(schema)).fetchall() if self._restricted else ()
            tables = {name.lower(): (schema, sql) for kind, name, sql in rows if kind == "table"}
            definitions.update((*tables.get(name.lower(), (schema, b"")), sql) for _, name, sql in rows)
        return definitions

    def _count_restricted_calls(self, definitions: Iterable[_Definition]) -> Counter[str]:
        calls: Counter[str] = Counter()
        for _, *definition in definitions:
            table, sql = (text.decode(errors="replace") for text in definition)
            if mentioned := self._restricted.intersection((*lower_case_words(sql), *OPERATOR_FUNCTIONS)):
                called = functions_in_definition(table, sql)
                calls.update(mentioned if called is None else filter(mentioned.__contains__, called))
        return calls

    # --- installing -------------------------------------------------------------------------------
    def _install(self, registrations: Sequence[Registration]) -> None:
        indexes = {registration: index for index, registration in enumerate(registrations)}
        if indexes.keys() != self._indexes.keys():
            added = [registration for registration in indexes if registration not in self._indexes]
            self._installations += len(added)
            if self._installations > MAX_FUNCTIONS:
                message = f"a transaction cannot use more than {MAX_FUNCTIONS} registrations of functions"
                raise _statement_error(apsw.SQLITE_TOOBIG, message)
            for registration in added:
                _require_valid(registration)
            if any(one.is_case_sensitive_like for one in self._indexes.keys() ^ indexes.keys()):
                self._set_like(is_case_sensitive=any(one.is_case_sensitive_like for one in indexes))
            for registration in self._indexes.keys() - indexes.keys():
                self._remove(registration)
            # One for any number of arguments must not displace one for an exact number.
            for registration in sorted(indexes, key=lambda registration: registration.argument_count):
                self._define(registration)
            self._connection.authorizer = self._authorizer  # this makes SQLite recompile cached statements
            if any(one.kind is Kind.COLLATION or one.is_case_sensitive_like for one in added):
                # SQLite remembers that it could not use an index for lack of its collation. And only while it
                # loads the schema does it refuse an index that a case-sensitive LIKE would make inconsistent.
                self._connection.execute("PRAGMA writable_schema=RESET")
            self._indexes = indexes
            self._restrict_functions()
        self._indexes = indexes

    def _set_like(self, *, is_case_sensitive: bool) -> None:
        """Run ``PRAGMA case_sensitive_like``. It also applies to the server's statements, so they use GLOB."""
        # This raises if a statement is running. The pragma would ignore that, and alter every connection's built-in.
        for _, name, argument_count in _LIKE_SIGNATURES:
            self._connection.create_scalar_function(name, None, argument_count)
        self._connection.execute(f"PRAGMA case_sensitive_like = {is_case_sensitive}", can_cache=False)

    def _argument_counts(self, registration: Registration) -> set[int]:
        """Return the numbers of arguments for which a function must be defined, so that the server's never runs."""
        if registration.argument_count >= 0:
            return {registration.argument_count}
        return {-1, *self._server_argument_counts.get(registration.callee.name, ())}

    def _remove(self, registration: Registration) -> None:
        """Remove a registration. The server's own statements may still need a replaced built-in."""
        if registration.callee in self._server_callees:
            return  # ``_call`` refuses it to users
        if registration.kind is Kind.AUTHORIZER:
            return
        if registration.kind is Kind.COLLATION:
            self._connection.create_collation(registration.name, None)
        else:
            self._connection.create_scalar_function(registration.name, None, registration.argument_count)

    def _define(self, registration: Registration) -> None:
        connection, name, callee = self._connection, registration.name, registration.callee
        if registration.kind is Kind.AUTHORIZER:
            return  # the server's authorizer calls it
        if registration.is_case_sensitive_like:
            return  # ``_set_like`` has defined it
        if callee in self._server_callees or (callee.kind == "function" and is_built_in(callee.name)):
            self._replaced.add(callee)
        if registration.kind is Kind.COLLATION:
            connection.create_collation(name, partial(self._compare, registration))
            return
        for argument_count in self._argument_counts(registration):
            define_function(
                connection, registration, argument_count, partial(self._call_function, registration), self._new_instance
            )

    # --- called by SQLite -------------------------------------------------------------------------
    def _is_server_statement(self, registration: Registration) -> bool:
        """Return whether one of the server's own statements is calling a built-in that the client has replaced."""
        return not self._authorizer.enabled and registration.callee in self._replaced

    def _call(self, registration: Registration, method: Method, instance: int, arguments: Sequence[Any]) -> Any:
        index = self._indexes.get(registration)
        if self._client is None or index is None or self._is_server_statement(registration):
            raise apsw.SQLError(f"{registration.name} is not available to this statement: register it again")
        try:
            return self._client.call(index, method, instance, arguments)
        except apsw.Error as error:
            self._call_error = self._call_error or error
            raise

    def _call_function(
        self, registration: Registration, method: Method, instance: int, arguments: Sequence[Any]
    ) -> Any:
        if method is Method.CALL and self._is_server_statement(registration):
            call = f"{sqltext.quote_identifier(registration.name)}({', '.join('?' * len(arguments))})"
            return _evaluate(call, arguments)
        return self._call(registration, method, instance, arguments)

    def _compare(self, registration: Registration, *texts: str) -> int:
        if self._is_server_statement(registration):
            collation = f"COLLATE {registration.callee.name}"
            return int(_evaluate(f"(?1 > ?2 {collation}) - (?1 < ?2 {collation})", texts))
        if self._collation_error is None:
            try:
                order = self._call(registration, Method.CALL, 0, texts)
            except apsw.Error as error:
                self._collation_error = error
            else:
                return (order > 0) - (order < 0) if isinstance(order, int) else 0
        return 0

    def _new_instance(self) -> int:
        return next(self._instances)


@lru_cache(4)  # the function is pure, and connections differ only in their extensions
def _index_server_functions(rows: tuple[Any, ...]) -> tuple[frozenset[Callee], Mapping[str, Set[int]]]:
    """Return the server's callees, and the argument counts of the functions that are not SQLite's own."""
    functions = (Callee("function", sqltext.fold_case(row[0])) for row in rows)
    argument_counts: dict[str, set[int]] = {}
    for name, is_of_sqlite, _, _, argument_count, _ in rows:
        if not is_of_sqlite:
            argument_counts.setdefault(sqltext.fold_case(name), set()).add(argument_count)
    return frozenset((*callees.BUILT_IN_COLLATIONS, *functions)), argument_counts


def define_function(
    connection: apsw.Connection,
    registration: Registration,
    argument_count: int,
    call: Callable[[Method, int, Sequence[Any]], Any],
    new_instance: Callable[[], int],
) -> None:
    """Define a scalar, aggregate or window function that passes its method, instance and arguments to ``call``."""

    def callback(method: Method) -> Callable[..., Any]:
        return lambda instance, *arguments: call(method, instance, arguments)

    def new_aggregate() -> Any:
        """Return the context and the callbacks of a new aggregate, in the order that apsw expects."""
        methods = [Method.STEP, Method.FINALIZE]
        if registration.kind is Kind.WINDOW:
            methods += [Method.VALUE, Method.INVERSE]
        return new_instance(), *map(callback, methods)

    # As in sqlite3, a schema may use the function. It can harm only the client that runs it.
    flags = apsw.SQLITE_INNOCUOUS | (apsw.SQLITE_DETERMINISTIC if registration.is_deterministic else 0)
    if registration.kind is Kind.SCALAR:
        connection.create_scalar_function(
            registration.name, partial(callback(Method.CALL), 0), argument_count, flags=flags
        )
    elif registration.kind is Kind.AGGREGATE:
        connection.create_aggregate_function(registration.name, new_aggregate, argument_count, flags=flags)
    else:
        connection.create_window_function(registration.name, new_aggregate, argument_count, flags=flags)


def guarded(connection: object) -> AbstractContextManager[None]:
    """Return ``ClientFunctions.guarding`` if the connection has a client's functions, or else a null context."""
    assert isinstance(connection, apsw.Connection)
    functions = Authorizer.for_connection(connection).client_functions
    return functions.guarding() if isinstance(functions, ClientFunctions) else _UNGUARDED


def has_client_functions(connection: object) -> bool:
    """Return whether a client's functions have been installed on the connection."""
    assert isinstance(connection, apsw.Connection)
    return Authorizer.for_connection(connection).client_functions is not None


def _require_valid(registration: Registration) -> None:
    name, callee = registration.name, registration.callee
    if len(name.encode()) > MAX_NAME_BYTES or "\0" in name:
        reason = f"a name has at most {MAX_NAME_BYTES} bytes and no null character"
    elif not -1 <= registration.argument_count <= MAX_ARGUMENTS:
        reason = f"the number of arguments must be -1 to {MAX_ARGUMENTS}"
    elif registration.is_case_sensitive_like and registration[:3] not in _LIKE_SIGNATURES:
        reason = "only the scalar function like, with 2 or 3 arguments, can be the case-sensitive LIKE"
    elif callee in callees.IRREPLACEABLE or callee.name.startswith(SERVER_TABLE_PREFIX):
        reason = "the name is reserved for the server"
    else:
        return
    raise _statement_error(apsw.SQLITE_MISUSE, f"cannot register the {callee.kind} {name[:MAX_NAME_BYTES]!r}: {reason}")


@lru_cache(MAX_FUNCTIONS)
def is_built_in(name: str) -> bool:
    """Return whether SQLite has a function of this name, even an internal one that it does not list.

    An internal function shows itself only by an error about the number of its arguments.
    """
    try:
        _evaluate(f"{sqltext.quote_identifier(name)}()", ())
    except apsw.SQLError as error:
        return not str(error).startswith("no such function")
    return True


def _evaluate(expression: str, parameters: Sequence[Any]) -> Any:
    """Return the value of an expression, on a connection that has only SQLite's built-ins."""
    with closing(apsw.Connection(":memory:")) as connection:
        return connection.execute(f"SELECT {expression}", parameters).fetchall()[0][0]


def _statement_error(code: int, message: str) -> StatementError:
    return StatementError(code=code, message=message, statement=0, offset=-1)
