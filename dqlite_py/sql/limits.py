"""Time limits for users' statements.

Execution is measured in the CPU time of the statement's thread, so other load on the machine does
not make a statement time out.
"""

from __future__ import annotations

import math
import threading
import time
from dataclasses import dataclass
from typing import Final

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.released_errors import INTERRUPTED
from dqlite_py.sqlite.readers import is_read_cancelled
from dqlite_py.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.system.memory import page_faults
from dqlite_py.system.time_slices import wait_for_slice
from dqlite_py.user_sql.statements import SQLITE_INTERRUPT, StatementError

# Less than any request timeout, which would end the wait with an unknown outcome.
MAX_BUSY_TIMEOUT_MS: Final = 5000


@dataclass(frozen=True, slots=True)
class SqlTimeLimits:
    """The time limits for users' statements, in seconds. A client may request lower limits."""

    write_cpu_s: float = 300.0
    """CPU time for a write request or for one statement of a transaction.

    Other writers wait meanwhile.
    """

    query_cpu_s: float = 30.0
    """CPU time that a query may use before it produces its next row."""

    transaction_idle_s: float = 10.0
    """The longest pause between two requests of a transaction, enforced while other writers wait."""

    function_call_s: float = 10.0
    """How long a statement waits for one result of a function in its client."""

    function_calls_s: float = 300.0
    """How long a statement waits for such results in total."""


def busy_timeout_s(connection: pb.Connection) -> float:
    """Return how long a client's request may wait for another writer; infinite if it sets no limit."""
    if not connection.HasField("busy_timeout_ms"):
        return math.inf
    return min(connection.busy_timeout_ms, MAX_BUSY_TIMEOUT_MS) / 1000


def _current_thread() -> tuple[int, int]:
    thread = threading.current_thread()
    return time.pthread_getcpuclockid(threading.get_ident()), thread.native_id or 0


class CpuDeadline:
    """A limit on the CPU time that a thread spends on SQL statements, with a flag to cancel them.

    The methods ``start``, ``start_lazily`` and ``is_expired`` also enforce fair sharing of the CPU
    among tenants (pairs of a user and a database). They may block the calling thread until its
    tenant gets the next time slice.
    """

    __slots__ = ("_ends_s", "_limit_s", "_tenant", "_thread", "stopped")

    def __init__(self, requested_ms: int, limit_s: float, *, tenant: str = "") -> None:
        """Create a CPU time limit of ``limit_s`` seconds.

        The client's ``requested_ms`` applies instead if it is lower and not 0.
        """
        self._limit_s = min(requested_ms / 1000 or limit_s, limit_s)
        self._tenant = tenant
        self._ends_s: float | None = 0.0
        self._thread = (0, 0)  # the executing thread's CPU clock and native ID
        self.stopped = False  # any thread may set it to cancel the statements

    def start(self) -> None:
        """Start counting CPU time now. Must be called by the thread that runs the statements."""
        wait_for_slice(self._tenant, self._is_cancelled)
        self._thread = _current_thread()
        self._ends_s = time.thread_time() + self._limit_s

    def start_lazily(self) -> None:
        """Arm the CPU time limit, but put off reading the CPU clock until the first ``is_expired``.

        SQLite calls ``is_expired`` only after a few milliseconds, and most requests finish earlier.
        These requests avoid the system call that reads the clock, which would noticeably slow a
        small write.
        """
        wait_for_slice(self._tenant, self._is_cancelled)
        self._thread = _current_thread()
        self._ends_s = None

    def is_expired(self) -> bool:
        """Return whether the statements have used up their CPU time or have been cancelled."""
        if self._ends_s is None:
            self.start()
            return self.stopped
        if not self.stopped:
            wait_for_slice(self._tenant, self._is_cancelled)
        return self.stopped or time.thread_time() > self._ends_s

    def _is_cancelled(self) -> bool:
        return self.stopped or STATEMENT_SUPERVISOR.is_interrupted(self) or is_read_cancelled()

    def is_overdue(self) -> bool:
        """(on the watchdog thread) Return whether the statements have used up their CPU time or have been
        cancelled.

        Unlike ``is_expired``, this may be called from another thread, and never blocks.
        """
        clock_id, thread_id = self._thread
        if self.stopped or not thread_id:
            return self.stopped
        try:
            used_s = time.clock_gettime(clock_id)
        except OSError:  # the thread has ended meanwhile
            return False
        if (ends_s := self._ends_s) is None:
            ends_s = self._ends_s = used_s + self._limit_s
        return used_s > ends_s

    def page_faults(self) -> int:
        """(on the watchdog thread) Return the number of page faults of the thread that runs the statements."""
        return page_faults(self._thread[1])

    def reword_error_if_cancelled(self, error: StatementError) -> StatementError:
        """Return the error to send to the client for a failed statement.

        If the statement was cancelled on request, rather than by a limit, its message is replaced
        with "interrupted". Other errors are returned unchanged.
        """
        if self.stopped and error.code == SQLITE_INTERRUPT:
            error = StatementError(code=error.code, message=INTERRUPTED, statement=error.statement, offset=-1)
            error.reason = Reason.INTERRUPTED_BY_CLIENT
        return error
