"""How long statements may take: their own work counts, whatever else a machine does meanwhile."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from dqlite_py.records import dataclass
from dqlite_py.sqlite.readers import is_read_stopped
from dqlite_py.sqlite.statements import INTERRUPTED, StatementError
from dqlite_py.sqlite.supervisor import SUPERVISOR
from dqlite_py.system.memory import page_faults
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


def _current_thread() -> tuple[int, int]:
    thread = threading.current_thread()
    return time.pthread_getcpuclockid(threading.get_ident()), thread.native_id or 0


class Work:
    """What a thread does for statements, by the time that it has had a processor.

    The thread may sleep in each method until its tenant has the next time slice.
    """

    __slots__ = ("_ends_s", "_limit_s", "_tenant", "_thread", "_used_s", "stopped")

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
        self._thread = (0, 0)  # its CPU clock and its native ID, once it works
        self.stopped = False  # (any thread) set when nobody wants it any more

    def begin(self) -> None:
        """Count from now on; called by the thread that works."""
        wait_for_slice(self._tenant, self._is_cancelled)
        self._thread = _current_thread()
        self._ends_s = self._used_s() + self._limit_s

    def begin_when_asked(self) -> None:
        """Count from the first question whether it is over: SQLite asks after a few ms of work.

        Most requests end before. To ask the system costs as much as a part of a small write.
        """
        wait_for_slice(self._tenant, self._is_cancelled)
        self._thread = _current_thread()
        self._ends_s = None

    def is_over(self) -> bool:
        """Tell whether it has taken too long, or nobody wants it any more."""
        if self._ends_s is None:
            self.begin()
            return self.stopped
        if not self.stopped:
            wait_for_slice(self._tenant, self._is_cancelled)
        return self.stopped or self._used_s() > self._ends_s

    def _is_cancelled(self) -> bool:
        return self.stopped or SUPERVISOR.is_interrupted(self) or is_read_stopped()

    def is_overdue(self) -> bool:
        """(watchdog) Like ``is_over`` for another thread than the one that works; never sleeps."""
        clock_id, thread_id = self._thread
        if self.stopped or not thread_id or self._used_s is not time.thread_time:
            return self.stopped
        try:
            used_s = time.clock_gettime(clock_id)
        except OSError:  # the thread has ended meanwhile
            return False
        if (ends_s := self._ends_s) is None:
            ends_s = self._ends_s = used_s + self._limit_s
        return used_s > ends_s

    def page_faults(self) -> int:
        """(watchdog) Return how many new pages of memory the working thread has touched."""
        return page_faults(self._thread[1])

    def why(self, error: StatementError) -> StatementError:
        """Return the error of a statement as its client is told: it may have asked for its end."""
        if self.stopped and error.code == INTERRUPTED:
            return StatementError(
                code=INTERRUPTED, message="interrupted", statement=error.statement, offset=-1
            )
        return error
