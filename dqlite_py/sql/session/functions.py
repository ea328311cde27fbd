"""The Python functions, the authorizer and the limits of a connection.

While a connection has any, every statement carries them. The server asks SQLite whether the statement
can reach them, so the session never guesses where a function is needed.
"""

from __future__ import annotations

import inspect
import sqlite3
from collections.abc import Callable
from itertools import count
from operator import index
from sqlite3 import SQLITE_AUTH, SQLITE_DENY, SQLITE_LIMIT_SQL_LENGTH, SQLITE_OK
from typing import Any, Final

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext.callees import IRREPLACEABLE, Callee
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.function_calls import CallEvaluator, Implementation, run_authorizer

MAX_FUNCTIONS: Final = 500  # of one connection
MAX_NAME_BYTES: Final = 255  # SQLite's limit for a function
MAX_ARGUMENTS: Final = 127
_SAVEPOINT_OPERATIONS: Final = {"SAVEPOINT": "BEGIN", "RELEASE": "RELEASE", "ROLLBACK TO": "ROLLBACK"}


class ConnectionFunctions:
    """The Python functions, aggregates and collations that one connection has registered.

    - ``callbacks``: what a server needs to know of them, or None if there is nothing. A change replaces it.
    - ``is_needed``: something is registered, or a limit is lowered.
    - ``apply_to_all_statements``: a server needs the authorizer or the limits to run any statement.
    - ``were_sent``: a server may have installed some.
    """

    def __init__(self) -> None:
        self.registered: dict[tuple[Callee, int], Implementation] = {}  # by name and number of arguments
        self.authorizer: Implementation | None = None
        self.limits: dict[int, int] = {}  # those of SQLite's that the program has lowered, by category
        self.callbacks: sql_pb2.Callbacks | None = None
        self.is_needed = self.apply_to_all_statements = self.were_sent = False
        self.implementations: list[Implementation] = []  # in the order of ``callbacks``
        self._authorizer_numbers = count()
        self._evaluator: CallEvaluator | None = None  # of the running statement

    def register(
        self, kind: Any, name: object, argument_count: int, target: Any, *, deterministic: bool = False
    ) -> None:
        """Register the callable ``target`` as a ``sql_pb2.Function`` of ``kind``. None removes the registration."""
        what = "collation" if kind == sql_pb2.Function.COLLATION else "function"
        if not isinstance(name, str):
            raise TypeError(f"the name of a {what} must be a str, not {type(name).__name__}")
        if "\0" in name:
            raise ValueError("embedded null character")  # sqlite3's text
        if what == "collation" and not (target is None or callable(target)):
            raise TypeError("parameter must be callable")  # sqlite3's text
        if inspect.iscoroutinefunction(target):
            raise TypeError(f"cannot create the {what} {name}: it must be a plain function, not a coroutine function")
        key = Callee(what, sqltext.fold_case(name)), index(argument_count)
        is_full = len(self.registered) >= MAX_FUNCTIONS and target is not None and key not in self.registered
        if len(name.encode()) > MAX_NAME_BYTES or not -1 <= argument_count <= MAX_ARGUMENTS or is_full:
            error = exceptions.ProgrammingError if kind == sql_pb2.Function.WINDOW else exceptions.OperationalError
            raise error(
                f"cannot create the {what} {name}: a connection may have {MAX_FUNCTIONS} functions, each with -1 to "
                f"{MAX_ARGUMENTS} arguments and a name of at most {MAX_NAME_BYTES} bytes"
            )
        if target is None:
            self.registered.pop(key, None)
        elif key[0] not in IRREPLACEABLE:
            message = sql_pb2.Function(kind=kind, name=name, argument_count=key[1], deterministic=bool(deterministic))
            self.registered[key] = Implementation(message, target)
        else:
            raise exceptions.NotSupportedError(
                f"cannot replace the {what} {name}, which servers need: use another name"
            )
        self._on_change()

    def set_like(self, *, is_case_sensitive: bool) -> None:
        """Apply ``PRAGMA case_sensitive_like``. As in SQLite, it replaces like() by a non-deterministic function."""
        for argument_count in (2, 3):
            key = Callee("function", "like"), argument_count
            if is_case_sensitive:
                message = sql_pb2.Function(name="like", argument_count=argument_count, is_case_sensitive_like=True)
                self.registered[key] = Implementation(message, _refuse_like)
            elif key in self.registered and self.registered[key].message.is_case_sensitive_like:
                del self.registered[key]
        self._on_change()

    def set_authorizer(self, authorizer: Callable[..., Any] | None) -> None:
        """Set or remove the authorizer, which every statement then calls."""
        # A new name makes the server compile its cached statements again.
        message = sql_pb2.Function(
            kind=sql_pb2.Function.AUTHORIZER, name=f"authorizer {next(self._authorizer_numbers)}"
        )
        self.authorizer = None if authorizer is None else Implementation(message, authorizer)
        self._on_change()

    def set_limit(self, category: int, value: int | None) -> None:
        """Lower one of SQLite's limits, or restore it if ``value`` is None."""
        self.limits.pop(category, None)
        if value is not None:
            self.limits[category] = value
        self._on_change()

    def _on_change(self) -> None:
        implementations = [*self.registered.values(), *filter(None, [self.authorizer])]
        limits = {category: value for category, value in self.limits.items() if category != SQLITE_LIMIT_SQL_LENGTH}
        callbacks = sql_pb2.Callbacks(functions=[one.message for one in implementations], limits=limits)
        self.implementations, self.callbacks = implementations, callbacks if implementations or limits else None
        self.is_needed = bool(implementations or self.limits)
        self.apply_to_all_statements = self.authorizer is not None or bool(limits)

    def require_short(self, sql: str) -> None:
        """Raise DataError if a statement or a script exceeds the limit that the program has set."""
        max_bytes = self.limits.get(SQLITE_LIMIT_SQL_LENGTH)
        if max_bytes is not None and len(sql.encode(errors="replace")) > max_bytes:
            raise exceptions.DataError("query string is too large", *exceptions.TOOBIG_CODE_AND_NAME)  # sqlite3's text

    def authorize_emulated(self, analysis: sqltext.Analysis) -> bool:
        """Authorize transaction control or a pragma, which the driver or a server may run without SQLite.

        Return False if the statement must be ignored. Raises OperationalError if it is denied.
        """
        if self.authorizer is None or (operation := _emulated_operation(analysis)) is None:
            return True
        verdict = run_authorizer(self.authorizer.target, *operation, None, None)
        if verdict == SQLITE_DENY:
            raise exceptions.OperationalError("not authorized", SQLITE_AUTH, "SQLITE_AUTH")  # SQLite's text
        return verdict == SQLITE_OK

    def new_evaluator(self) -> CallEvaluator:
        """Return the evaluator for a statement that is about to be sent with callbacks."""
        self._evaluator = CallEvaluator(self.implementations, self.callbacks or sql_pb2.Callbacks())
        self.were_sent = True
        return self._evaluator

    def raise_if_caused(self, error: exceptions.Error) -> None:
        """Raise the failure of a function of the running statement, if ``error`` is the server's report of it."""
        if self._evaluator is not None:
            self._evaluator.raise_if_caused(error)

    def end_statement(self) -> None:
        """Release the aggregates and the exception of the statement that has ended."""
        self._evaluator = None


def _emulated_operation(analysis: sqltext.Analysis) -> tuple[int, str, str | None] | None:
    """Return the first arguments of the authorizer for transaction control or a pragma, else None."""
    if (pragma := analysis.pragma) is not None:
        return sqlite3.SQLITE_PRAGMA, pragma.name, pragma.value
    if (control := analysis.control) is None:
        return None
    if control.verb in _SAVEPOINT_OPERATIONS:
        return sqlite3.SQLITE_SAVEPOINT, _SAVEPOINT_OPERATIONS[control.verb], control.savepoint
    return sqlite3.SQLITE_TRANSACTION, control.verb, None


def _refuse_like(*_arguments: object) -> None:
    raise exceptions.InternalError("the server must compute the case-sensitive like() itself")
