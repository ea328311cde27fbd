"""SQL functions, aggregates and collations that an embedding application defines in Python.

They run in the application's process, which also hosts the member. All of the application's
connections share the member's read connections, so the functions are installed for one query at a
time.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from typing import Any, Final

import apsw

from dqlite_py.sqlite.user import django_functions
from dqlite_py.sqlite.user.authorizer import Authorizer

SQL_VALUE_TYPES: Final = (int, float, str, bytes, type(None))
# Installs if the flag is true, otherwise removes.
FunctionInstaller = Callable[[apsw.Connection, bool], None]


def _require_value(value: object) -> None:
    """Raise TypeError or BufferError if SQLite cannot store ``value``. Any buffer is a blob."""
    if isinstance(value, SQL_VALUE_TYPES):
        return
    try:
        with memoryview(value) as view:  # type: ignore[arg-type]
            is_contiguous = view.c_contiguous
    except TypeError:
        kind = type(value).__name__
        raise TypeError(f"a user-defined function cannot return a value of type {kind}") from None
    if not is_contiguous:
        raise BufferError("a user-defined function cannot return a non-contiguous buffer")


class AppFunctions:
    """The Python functions, aggregates and collations of one application connection.

    ``error`` is the exception that one of them raised during the last query.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()  # in lower case
        self.error: Exception | None = None
        self._installers: dict[tuple[str, str, int], FunctionInstaller] = {}

    def set_function(self, name: str, count: int, function: Any, *, deterministic: bool) -> None:
        """Define a scalar function of ``count`` arguments (-1 for any number). None removes it."""

        def install(connection: apsw.Connection, is_installed: bool) -> None:
            made = self._capturing_errors(function, returns_value=True) if is_installed else None
            connection.create_scalar_function(name, made, count, deterministic=deterministic)

        self._store(("function", name.lower(), count), None if function is None else install)

    def set_aggregate(self, name: str, count: int, kind: Any) -> None:
        """Define an aggregate from a class with ``step`` and ``finalize``. None removes it."""

        def create() -> Any:
            return self._aggregate_callbacks(self._capturing_errors(kind)())

        def install(connection: apsw.Connection, is_installed: bool) -> None:
            connection.create_aggregate_function(name, create if is_installed else None, count)

        self._store(("aggregate", name.lower(), count), None if kind is None else install)

    def set_window_function(self, name: str, count: int, kind: Any) -> None:
        """Define a window function from an aggregate class with ``value`` and ``inverse``.

        None removes it.
        """

        def create() -> Any:
            instance = self._capturing_errors(kind)()
            return (
                *self._aggregate_callbacks(instance),
                self._capturing_errors(lambda _: instance.value(), returns_value=True),
                self._capturing_errors(lambda _, *row: instance.inverse(*row)),
            )

        def install(connection: apsw.Connection, is_installed: bool) -> None:
            connection.create_window_function(name, create if is_installed else None, count)

        self._store(("aggregate", name.lower(), count), None if kind is None else install)

    def _aggregate_callbacks(self, instance: Any) -> tuple[Any, ...]:
        return (
            None,
            self._capturing_errors(lambda _, *row: instance.step(*row)),
            self._capturing_errors(lambda _: instance.finalize(), returns_value=True),
        )

    def set_collation(self, name: str, order: Any) -> None:
        """Define a collation from a function that compares two texts. None removes it."""

        def install(connection: apsw.Connection, is_installed: bool) -> None:
            connection.create_collation(name, self._capturing_errors(order) if is_installed else None)

        self._store(("collation", name.lower(), 0), None if order is None else install)

    def _store(self, key: tuple[str, str, int], install: FunctionInstaller | None) -> None:
        if install is None:
            self._installers.pop(key, None)
        else:
            self._installers[key] = install
        self.names = {name for _, name, _ in self._installers}

    def _capturing_errors(self, function: Any, *, returns_value: bool = False) -> Callable[..., Any]:
        """Wrap an application function so that its exception is saved and fails only the query."""

        def called(*values: Any) -> Any:
            try:
                result = function(*values)
                if returns_value:
                    _require_value(result)
                return result
            except Exception as error:
                self.error = error
                raise ValueError("a user-defined function raised an exception") from error

        return called

    @contextmanager
    def installed_on(self, connection: object, except_for: Container[str] = ()) -> Iterator[None]:
        """Install the definitions on a read connection for the duration of the ``with`` block.

        ``except_for`` must name the built-ins of SQLite among them, because SQLite cannot restore one.
        """
        assert isinstance(connection, apsw.Connection)
        self.error = None
        installers = [install for (_, name, _), install in self._installers.items() if name not in except_for]
        try:
            for install in installers:
                install(connection, True)
            yield
        finally:
            for install in installers:
                install(connection, False)
            # Restore the server's functions that the application's had replaced.
            if not django_functions.FUNCTION_NAMES.isdisjoint(self.names):
                django_functions.register_functions(connection, Authorizer.for_connection(connection))
