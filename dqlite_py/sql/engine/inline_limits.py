"""Time and size limits for SQL that runs inline on the event loop.

A statement that these limits refuse runs on a thread instead, so they never change a result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NoReturn, Protocol

import apsw

from dqlite_py.sql.engine.connection_state import DATA_VERSION_TABLE, ConnectionState, ConnectionStateEmulator

PROGRESS_CHECK_STEPS: Final = 1000  # SQLite VM steps between two checks of the clock
MAX_PROGRESS_CHECKS: Final = 11  # half a millisecond, unless a step is slow
# Reading or processing one value is a single step however long it takes, so values must be small.
MAX_INLINE_VALUE_BYTES: Final = 64 << 10
MAX_INLINE_PATTERN_BYTES: Final = 32
MAX_INLINE_COLUMNS: Final = 128  # a whole row is fetched before its size is checked
MAX_INLINE_RESULT_BYTES: Final = 1 << 20  # measured as Python objects
# SQLite cannot interrupt an expression, so a query must be small too.
_MAX_PROGRAM_STEPS: Final = 1000
MAX_INLINE_CALLS: Final = 32
_MAX_WATCHDOG_CHECKS: Final = 2  # the first check can come right after the statement has begun
# With their numbers of arguments. Each takes quadratic time, which is seconds even for small values.
_REFUSED_FUNCTIONS: Final = {
    "geopoly_overlap": 2, "geopoly_within": 2, "instr": 2, "json_patch": 2, "jsonb_patch": 2, "ltrim": 2,
    "replace": 3, "rtrim": 2, "trim": 2, "unhex": 2,
}  # fmt: skip
# One step of a full-text or geometric query can take any time.
_ALLOWED_MODULES: Final = (DATA_VERSION_TABLE, "json_each", "json_tree")
# These would return different results without views and modules, or with refused functions.
NON_INLINE_PRAGMAS: Final = frozenset(
    ("function_list", "integrity_check", "module_list", "quick_check", "table_list", "trusted_schema")
)


class InlineLimitsAuthorizer(Protocol):
    """The interface through which the limits for event loop queries use the SQLite authorizer.

    It lists the attributes of ``Authorizer`` that ``InlineLimits`` needs.
    """

    enabled: bool  # true while a user's statement runs
    state: ConnectionStateEmulator


class InlineLimits:
    """Time and size limits for the connection that runs queries inline on the event loop.

    Once they are installed, the connection permanently refuses large values, views and most virtual
    tables.
    """

    tenant = ""  # a statement on the event loop is never abandoned

    def __init__(self, connection: apsw.Connection, authorizer: InlineLimitsAuthorizer) -> None:
        self._authorizer = authorizer
        self._progress_checks = self.watchdog_checks = 0
        self._is_late: Callable[[], bool] = bool
        self._applied_state: ConnectionState | None = None
        connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_INLINE_VALUE_BYTES)
        connection.limit(apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, MAX_INLINE_PATTERN_BYTES)
        connection.limit(apsw.SQLITE_LIMIT_VDBE_OP, _MAX_PROGRAM_STEPS)
        # A view can be redefined to expand exponentially after its query has proved to be short.
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)
        connection.drop_modules(_ALLOWED_MODULES)
        flags = apsw.SQLITE_INNOCUOUS | apsw.SQLITE_DETERMINISTIC  # as of the built-ins, or the schema would not load
        for name, argument_count in _REFUSED_FUNCTIONS.items():
            connection.create_scalar_function(name, _refuse, argument_count, flags=flags)
        connection.set_progress_handler(self._should_interrupt, PROGRESS_CHECK_STEPS, id=InlineLimits)

    def begin(self, state: ConnectionState, is_late: Callable[[], bool]) -> None:
        """Prepare to run a statement on the event loop, with the client's connection ``state``.

        The statement is interrupted once the timeout check ``is_late`` returns True.
        """
        self._progress_checks, self.watchdog_checks, self._is_late = 0, 0, is_late
        if state != self._applied_state:
            self._applied_state = None  # applying it may fail halfway
            self._authorizer.state.apply(state)
            self._applied_state = state

    def _should_interrupt(self) -> bool:
        """Return whether to interrupt the statement. This is SQLite's progress handler."""
        self._progress_checks += 1
        return self._authorizer.enabled and (self._progress_checks > MAX_PROGRESS_CHECKS or self._is_late())

    def is_overdue(self) -> bool:
        """Return whether a statement on the event loop has run too long.

        The watchdog thread calls this once per period. The first call during a statement returns
        False. Later calls return True, because the statement has then run for at least one whole
        period.
        """
        self.watchdog_checks += 1
        return self.watchdog_checks >= _MAX_WATCHDOG_CHECKS

    def page_faults(self) -> int:
        """Return 0, because page faults are not measured for statements on the event loop.

        The watchdog thread uses page faults to estimate a statement's memory use. A statement on
        the event loop ends before it can use much memory.
        """
        return 0


def _refuse(*_values: object) -> NoReturn:
    raise apsw.SQLError("this function must run on a thread")
