"""Time and size limits for SQL that runs inline on the event loop.

A statement that these limits refuse runs on a thread instead, so they never change a result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NoReturn, Protocol

import apsw

from dqlite_py.sqlite import bounded_functions
from dqlite_py.sqlite.connection_state import DATA_VERSION, ConnectionState, StateInForce

STEPS: Final = 1000  # SQLite VM steps between two checks of the clock
LOOKS_MAX: Final = 11  # half a millisecond, unless a step is slow
# Reading or processing one value is a single step however long it takes, so values must be small.
VALUE_BYTES: Final = 64 << 10
PATTERN_BYTES: Final = 64
INLINE_VALUES: Final = 128  # fetched before the size of the result is checked
INLINE_BYTES: Final = 1 << 20  # measured as Python objects
_PROGRAM_STEPS_MAX: Final = 4000
_WATCHDOG_CHECKS_MAX: Final = 2  # the first check can come right after the statement has begun
_REFUSED_FUNCTIONS: Final = ("json_patch", "jsonb_patch")
# One step of a full-text or geometric query can take any time.
_KEPT_MODULES: Final = (DATA_VERSION, "json_each", "json_tree")
# These would return different results without views and modules, or with replaced functions.
REFUSED_PRAGMAS: Final = frozenset(
    ("function_list", "integrity_check", "module_list", "quick_check", "table_list")
)


class Guarded(Protocol):
    """The part of a connection's ``Authorizer`` that the inline limits use."""

    on: bool  # true while a user's statement runs
    state: StateInForce


class Haste:
    """Time and size limits for the connection that runs queries inline on the event loop.

    Once they are installed, the connection permanently refuses large values, views and most virtual
    tables.
    """

    def __init__(
        self,
        connection: apsw.Connection,
        guard: Guarded,
        functions: bounded_functions.BoundedFunctions,
    ) -> None:
        self._guard = guard
        self._looks = self._watchdog_checks = 0
        self._is_late: Callable[[], bool] = bool
        self._held: ConnectionState | None = None
        connection.limit(apsw.SQLITE_LIMIT_LENGTH, VALUE_BYTES)
        connection.limit(apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, PATTERN_BYTES)
        connection.limit(apsw.SQLITE_LIMIT_VDBE_OP, _PROGRAM_STEPS_MAX)
        # A view can be redefined to expand exponentially after its query has proved to be short.
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)
        connection.drop_modules(_KEPT_MODULES)
        functions.install(bounded_functions.NAMES)
        for name in _REFUSED_FUNCTIONS:
            connection.create_scalar_function(name, _refuse, 2, flags=bounded_functions.FLAGS)
        connection.set_progress_handler(self._is_long, STEPS, id=Haste)

    def begin(self, state: ConnectionState, is_late: Callable[[], bool]) -> None:
        """Start a statement with the client's ``state``.

        It is interrupted once ``is_late`` is true.
        """
        self._looks, self._watchdog_checks, self._is_late = 0, 0, is_late
        if state is not self._held:
            self._guard.state.put(state)
            self._held = state

    def _is_long(self) -> bool:
        """Return whether to interrupt the statement. This is SQLite's progress handler."""
        self._looks += 1
        return self._guard.on and (self._looks > LOOKS_MAX or self._is_late())

    def is_overdue(self) -> bool:
        """Count a watchdog check, and return whether the statement has run for a whole period."""
        self._watchdog_checks += 1
        return self._watchdog_checks >= _WATCHDOG_CHECKS_MAX

    def page_faults(self) -> int:
        """Return 0 to the watchdog: an inline statement ends before it can use much memory."""
        return 0


def _refuse(*_values: object) -> NoReturn:
    raise apsw.SQLError("not on this connection")
