"""SQL functions, aggregates and collations that an embedding application defines in Python.

They run in the application's process, which also hosts the member. All of the application's
connections share the member's read connections, so the functions are installed for one query at a
time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import apsw

from dqlite_py.sqlite import functions
from dqlite_py.sqlite.guard import Guard

VALUES: Final = (int, float, str, bytes, type(None))
Lend = Callable[[apsw.Connection, bool], None]  # installs if the flag is true, otherwise removes


def _require_value(found: object) -> None:
    """Raise TypeError or BufferError if SQLite cannot store ``value``. Any buffer is a blob."""
    if isinstance(found, VALUES):
        return
    try:
        with memoryview(found) as view:  # type: ignore[arg-type]
            is_whole = view.c_contiguous
    except TypeError:
        kind = type(found).__name__
        raise TypeError(f"a function in SQL can not return {kind!r}") from None
    if not is_whole:
        raise BufferError("a function in SQL can not return a buffer with gaps")


class Lending:
    """The Python functions, aggregates and collations of one application connection.

    ``error`` is the exception that one of them raised during the last query.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()  # in lower case
        self.error: Exception | None = None
        self._lends: dict[tuple[str, str, int], Lend] = {}

    def function(self, name: str, count: int, function: Any, *, deterministic: bool) -> None:
        """Define a scalar function of ``count`` arguments (-1 for any number). None removes it."""

        def lend(connection: apsw.Connection, there: bool) -> None:
            made = self._guarded(function, answers=True) if there else None
            connection.create_scalar_function(name, made, count, deterministic=deterministic)

        self._keep(("function", name.lower(), count), None if function is None else lend)

    def aggregate(self, name: str, count: int, kind: Any) -> None:
        """Define an aggregate from a class with ``step`` and ``finalize``. None removes it."""

        def begun() -> Any:
            return self._steps(self._guarded(kind)())

        def lend(connection: apsw.Connection, there: bool) -> None:
            connection.create_aggregate_function(name, begun if there else None, count)

        self._keep(("aggregate", name.lower(), count), None if kind is None else lend)

    def window(self, name: str, count: int, kind: Any) -> None:
        """Define a window function from an aggregate class with ``value`` and ``inverse``.

        None removes it.
        """

        def begun() -> Any:
            one = self._guarded(kind)()
            return (
                *self._steps(one),
                self._guarded(lambda _: one.value(), answers=True),
                self._guarded(lambda _, *row: one.inverse(*row)),
            )

        def lend(connection: apsw.Connection, there: bool) -> None:
            connection.create_window_function(name, begun if there else None, count)

        self._keep(("aggregate", name.lower(), count), None if kind is None else lend)

    def _steps(self, one: Any) -> tuple[Any, ...]:
        return (
            None,
            self._guarded(lambda _, *row: one.step(*row)),
            self._guarded(lambda _: one.finalize(), answers=True),
        )

    def collation(self, name: str, order: Any) -> None:
        """Define a collation from a function that compares two texts. None removes it."""

        def lend(connection: apsw.Connection, there: bool) -> None:
            connection.create_collation(name, self._guarded(order) if there else None)

        self._keep(("collation", name.lower(), 0), None if order is None else lend)

    def _keep(self, key: tuple[str, str, int], lend: Lend | None) -> None:
        if lend is None:
            self._lends.pop(key, None)
        else:
            self._lends[key] = lend
        self.names = {name for _, name, _ in self._lends}

    def _guarded(self, function: Any, *, answers: bool = False) -> Callable[..., Any]:
        """Wrap an application function so that its exception is saved and fails only the query."""

        def called(*values: Any) -> Any:
            try:
                found = function(*values)
                if answers:
                    _require_value(found)
                return found
            except Exception as error:
                self.error = error
                raise ValueError("a function of the program has failed") from error

        return called

    @contextmanager
    def lent(self, connection: object) -> Iterator[None]:
        """Install all definitions on a read connection for the duration of the ``with`` block."""
        assert isinstance(connection, apsw.Connection)
        self.error = None
        lends = list(self._lends.values())
        try:
            for lend in lends:
                lend(connection, True)
            yield
        finally:
            for lend in lends:
                lend(connection, False)
            # They replaced some of the server's functions.
            if not functions.NAMES.isdisjoint(self.names):
                functions.register(connection, Guard.of(connection))
