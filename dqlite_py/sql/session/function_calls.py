"""Running a connection's Python functions for a server, with the conversions and errors of sqlite3."""

from __future__ import annotations

from _sqlite3 import SQLITE_DENY, SQLITE_ERROR, SQLITE_IGNORE, SQLITE_OK
from _sqlite3 import Connection as SqliteConnection  # ``dqlite-py run`` replaces the one in sqlite3
from _sqlite3 import Error as SqliteError
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from operator import index
from typing import Any, Final, NamedTuple

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.values import INTEGER_MAX, INTEGER_MIN, decode_row

Call = sql_pb2.FunctionCall

MAX_RESULT_BYTES: Final = 1 << 20  # servers refuse requests above 1.5 MiB by default
FAILED_MESSAGE: Final = "user-defined function raised exception"  # sqlite3's text
_METHOD_NAMES: Final[dict[int, str]] = {
    Call.STEP: "step",
    Call.INVERSE: "inverse",
    Call.VALUE: "value",
    Call.FINALIZE: "finalize",
}


class Implementation(NamedTuple):
    """A registration: its description for servers, and its function or class."""

    message: sql_pb2.Function
    target: Callable[..., Any]


class CallEvaluator:
    """Runs the calls of one statement."""

    def __init__(self, implementations: Sequence[Implementation], callbacks: sql_pb2.Callbacks) -> None:
        self._callbacks = callbacks
        self._implementations = implementations
        self._aggregates: dict[int, Any] = {}
        self._windows: set[int] = set()  # the aggregates that are used with OVER
        self._message = ""  # for an exception in the code that is running
        self._error: Exception | None = None

    def request(self, statement: sql_pb2.Statement, state: sql_pb2.Connection | None) -> sql_pb2.TransactRequest:
        """Return the request that starts the statement."""
        execute = sql_pb2.TransactRequest.ExecuteWithCallbacks(statement=statement, callbacks=self._callbacks)
        return sql_pb2.TransactRequest(execute_with_callbacks=execute, connection=state)

    def evaluate(self, calls: sql_pb2.FunctionCalls) -> sql_pb2.FunctionResult:
        """Run the calls in order, and return the result of the last one, or the first failure.

        An exception such as KeyboardInterrupt is not a failure of the function, and propagates.
        """
        result = sql_pb2.FunctionResult()
        for call in calls.calls:
            try:
                _encode_result(
                    result.value, self._run(call.function, call.method, call.instance, decode_row(call.arguments))
                )
            except Exception as error:
                if self._record_failure(error, call.function, call.method, call.instance):
                    return sql_pb2.FunctionResult(failed=True)
        return result

    def call(self, function: int, method: int, instance: int, arguments: Any) -> object:
        """Run one call for SQLite in this process. Return its value, or raise the error of the statement."""
        try:
            return _to_sql_value(self._run(function, method, instance, arguments))
        except Exception as error:
            if not self._record_failure(error, function, method, instance):
                return None
        raise self._take_error()

    def _record_failure(self, error: Exception, function: int, method: int, instance: int) -> bool:
        """Report the exception of a call, and return whether it fails the statement."""
        report_callback_error(error, self._implementations[function].target)
        if method == Call.FINALIZE and instance in self._windows:
            return False  # SQLite only releases a window there, and ignores the error
        self._error = _statement_error(error, self._message)
        self._error.__cause__ = error
        return True

    def _run(self, function: int, method: int, instance: int, arguments: Any) -> object:
        implementation = self._implementations[function]
        if method != Call.CALL:
            return self._run_method(implementation.target, method, instance, arguments)
        if implementation.message.kind == sql_pb2.Function.AUTHORIZER:
            return run_authorizer(implementation.target, *arguments)
        if implementation.message.kind != sql_pb2.Function.COLLATION:
            self._message = FAILED_MESSAGE
            return implementation.target(*arguments)
        self._message = "user-defined collation raised exception"
        return collation_order(implementation.target(*arguments))

    def _run_method(self, aggregate_class: Callable[..., Any], method: int, instance: int, arguments: Any) -> object:
        if method in {Call.VALUE, Call.INVERSE}:
            self._windows.add(instance)
        if instance not in self._aggregates:
            if method != Call.STEP:
                return None  # as in sqlite3, an aggregate without rows is NULL
            self._message = "user-defined aggregate's '__init__' method raised error"
            self._aggregates[instance] = aggregate_class()
        aggregate, name = self._aggregates[instance], _METHOD_NAMES[method]
        if method == Call.FINALIZE:
            del self._aggregates[instance]
        self._message = f"user-defined aggregate's '{name}' method not defined"
        bound = getattr(aggregate, name)
        self._message = f"user-defined aggregate's '{name}' method raised error"
        value = bound(*arguments)
        if method == Call.VALUE:
            self._message = "unable to set result from user-defined aggregate's 'value' method"
        return value if method in {Call.VALUE, Call.FINALIZE} else None

    def raise_if_caused(self, error: exceptions.Error) -> None:
        """Raise the failure of a function, if ``error`` is the server's report of it."""
        if self._error is not None and error.sqlite_errorcode == SQLITE_ERROR:
            raise self._take_error()

    def _take_error(self) -> Exception:
        error, self._error = self._error, None  # no frame of its traceback may refer to it
        assert error is not None
        return error


def collation_order(result: Any) -> int:
    """Return -1, 0 or 1 for the result of a collation. As in sqlite3, one that is no integer means equal."""
    try:
        order = index(result)
    except TypeError:
        return 0
    return (order > 0) - (order < 0)


def run_authorizer(authorizer: Callable[..., Any], *arguments: object) -> int:
    """Return an authorizer's verdict. An exception or an invalid result denies the operation."""
    try:
        verdict = authorizer(*arguments)
    except Exception as error:
        report_callback_error(error, authorizer)
        return SQLITE_DENY
    return int(verdict) if isinstance(verdict, int) and verdict in {SQLITE_OK, SQLITE_IGNORE} else SQLITE_DENY


def _encode_result(message: sql_pb2.Value, result: object) -> None:
    value = _to_sql_value(result)
    if value is None:
        message.Clear()
    elif isinstance(value, int):
        message.integer = value
    elif isinstance(value, float):
        message.real = value
    else:
        data = value.encode() if isinstance(value, str) else value
        if len(data) > MAX_RESULT_BYTES:
            raise OverflowError(f"the result of a user-defined function cannot exceed {MAX_RESULT_BYTES >> 20} MiB")
        setattr(message, "text" if isinstance(value, str) else "blob", data)


def _to_sql_value(value: object) -> int | float | str | bytes | None:
    """Convert the result of a function. As in sqlite3, no adapter applies, and any buffer is a blob."""
    if isinstance(value, int):
        if not INTEGER_MIN <= value <= INTEGER_MAX:
            raise OverflowError("Python int too large to convert to SQLite INTEGER")
        return int.__int__(value)
    if isinstance(value, str):
        return value if value.isascii() else value.encode().decode()  # a lone surrogate raises
    return value if value is None or isinstance(value, float) else _to_bytes(value)


def _to_bytes(value: Any) -> bytes:
    try:
        view = memoryview(value)
    except TypeError:
        raise TypeError(f"a user-defined function cannot return a value of type {type(value).__name__}") from None
    if not view.c_contiguous:
        raise BufferError("the buffer that a user-defined function has returned is not contiguous")
    return view.tobytes()


def _statement_error(error: Exception, message: str) -> Exception:
    """Return the exception that sqlite3 raises for a statement whose function has raised ``error``."""
    if isinstance(error, MemoryError):
        return MemoryError()
    if isinstance(error, OverflowError):
        return exceptions.DataError("string or blob too big", *exceptions.TOOBIG_CODE_AND_NAME)
    return exceptions.generic_sqlite_error(message)


def report_callback_error(error: Exception, callback: object) -> None:
    """Pass a callback's exception to ``sys.unraisablehook`` if ``enable_callback_tracebacks`` is on.

    Only sqlite3 knows that setting, so the exception is raised again within one of its callbacks.
    """

    def fail() -> None:
        raise error

    fail.__name__ = fail.__qualname__ = getattr(callback, "__name__", "callback")
    with closing(SqliteConnection(":memory:")) as connection, suppress(SqliteError, MemoryError):
        connection.create_function("fail", 0, fail)
        connection.execute("SELECT fail()")
