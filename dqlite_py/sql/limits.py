"""How long statements may take: their own work counts, whatever else a machine does meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable

from dqlite_py.records import dataclass
from dqlite_py.sqlite.statements import INTERRUPTED, StatementError
from dqlite_py.system.time_slices import wait_for_slice


@dataclass(frozen=True, slots=True)
class SqlLimits:
    """Bounds of users' statements, in seconds. A client may ask for less."""

    statements_s: float = 300.0
    """Work of a request that may write, or of a statement of a transaction: others wait for it."""

    query_s: float = 30.0
    """Work of a query until its next row."""

    idle_s: float = 10.0
    """All the time that the client of a transaction may think while others wait."""


class Work:
    """What a thread does for statements, by the time that it has had a processor.

    The thread may sleep in each method until its tenant has the next time slice.
    """

    __slots__ = ("_ends_s", "_limit_s", "_tenant", "_used_s", "stopped")

    def __init__(
        self,
        asked_ms: int,
        limit_s: float,
        used_s: Callable[[], float] = time.thread_time,
        *,
        tenant: str = "",
    ) -> None:
        """``asked_ms`` is what the client allows, 0 for ``limit_s``; ``used_s`` asks the thread."""
        self._limit_s = min(asked_ms / 1000 or limit_s, limit_s)
        self._used_s = used_s
        self._tenant = tenant
        self._ends_s: float | None = 0.0
        self.stopped = False  # (any thread) set when nobody wants it any more

    def begin(self) -> None:
        """Count from now on; called by the thread that works."""
        wait_for_slice(self._tenant)
        self._ends_s = self._used_s() + self._limit_s

    def begin_when_asked(self) -> None:
        """Count from the first question whether it is over: SQLite asks after a few ms of work.

        Most requests end before. To ask the system costs as much as a part of a small write.
        """
        wait_for_slice(self._tenant)
        self._ends_s = None

    def is_over(self) -> bool:
        """Tell whether it has taken too long, or nobody wants it any more."""
        if self._ends_s is None:
            self.begin()
            return self.stopped
        if not self.stopped:
            wait_for_slice(self._tenant)
        return self.stopped or self._used_s() > self._ends_s

    def why(self, error: StatementError) -> StatementError:
        """Return the error of a statement as its client is told: it may have asked for its end."""
        if self.stopped and error.code == INTERRUPTED:
            return StatementError(
                code=INTERRUPTED, message="interrupted", statement=error.statement, offset=-1
            )
        return error
