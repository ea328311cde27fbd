"""Time limits for users' statements.

Execution is measured in the CPU time of the statement's thread, so other load on the machine does
not make a statement time out. Only a thread whose priority the watchdog has lowered is also charged
for its waits for a CPU.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dqlite_py.lib.system.memory import page_faults
from dqlite_py.lib.system.time_slices import TimeSlicedJob, wait_for_slice
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.replica.sqlite.readers import current_read_cancellation_check
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR

# Less than any request timeout, which would end the wait with an unknown outcome.
MAX_BUSY_TIMEOUT_MS: Final = 5000
DEMOTE_AFTER_CPU_S: Final = 0.1  # that a statement has used in one time slice
ABANDON_AFTER_CPU_S: Final = 0.5  # that a statement has used although it had to end

SILENCE_LIMIT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class SqlTimeLimits:
    """The time limits for users' statements, in seconds. A client may request lower limits."""

    write_cpu_s: float = 300.0
    """CPU time for a write request or for one statement of a transaction.

    Other writers wait meanwhile.
    """

    query_cpu_s: float = 30.0
    """CPU time that a query may use before it produces its next row."""

    transaction_pause_s: float = math.inf
    """The longest pause between two requests of a transaction, enforced while other writers wait.

    If it is infinite, a transaction only has to send a request or a heartbeat every ``SILENCE_LIMIT_S``.
    """

    function_call_s: float = 10.0
    """How long a statement waits for one result of a function in its client."""

    function_calls_s: float = 300.0
    """How long a statement waits for such results in total."""

    @property
    def transaction_idle_s(self) -> float:
        """How long a transaction without heartbeats may pause while other writers wait."""
        return SILENCE_LIMIT_S if self.transaction_pause_s == math.inf else self.transaction_pause_s


def busy_timeout_s(connection: pb.Connection) -> float:
    """Return how long a client's request may wait for another writer; infinite if it sets no limit."""
    if not connection.HasField("busy_timeout_ms"):
        return math.inf
    return min(connection.busy_timeout_ms, MAX_BUSY_TIMEOUT_MS) / 1000


class CpuDeadline:
    """A limit on the CPU time that a thread spends on SQL statements, with a flag to cancel them.

    The methods ``start``, ``start_lazily`` and ``is_expired`` also enforce fair sharing of the CPU
    among tenants (pairs of a user and a database). They may block the calling thread until its
    tenant gets the next time slice.
    """

    __slots__ = (
        "_abandon_at_s", "_clock_id", "_ends_s", "_has_ended", "_is_read_cancelled", "_job", "_limit_s",
        "_patience_s", "_seen_slice", "_seen_times_s", "_starved_s", "abandoned_number", "stopped", "tenant", "thread",
    )  # fmt: skip

    def __init__(
        self, requested_ms: int, limit_s: float, *, tenant: str = "", has_ended: Callable[[], bool] = bool
    ) -> None:
        """Create a CPU time limit of ``limit_s`` seconds.

        The client's ``requested_ms`` applies instead if it is lower and not 0. The statements also
        end once ``has_ended``, which any thread may call, returns True.
        """
        self._limit_s = min(requested_ms / 1000 or limit_s, limit_s)
        self._patience_s = 0.0  # how far they may exceed the limit before they can count as stuck
        self.tenant, self._has_ended = tenant, has_ended
        self._ends_s: float | None = 0.0
        self.thread: threading.Thread | None = None  # that runs the statements
        self._clock_id = 0  # of that thread's CPU time
        self._is_read_cancelled: Callable[[], bool] = bool
        self._abandon_at_s = math.inf
        self._job: TimeSlicedJob | None = None
        # The start of the time slice that the watchdog last saw, and the thread's CPU time when it first saw it.
        self._seen_slice: tuple[float | None, float] = None, 0.0
        self._seen_times_s: tuple[float, float] | None = None  # on the clock and of the CPU; see ``count_starvation``
        self._starved_s = 0.0
        self.stopped = False  # any thread may set it to cancel the statements
        self.abandoned_number: int | None = None  # the position of a statement that did not end when it had to

    def for_trial(self, trial_s: float) -> CpuDeadline:
        """Return a new deadline like this one, whose statements are interrupted after ``trial_s`` already.

        They are still not abandoned before the limit, so a slow function call may finish.
        """
        trial = CpuDeadline(0, min(trial_s, self._limit_s), tenant=self.tenant, has_ended=self._has_ended)
        trial._patience_s = self._limit_s - trial._limit_s
        return trial

    def start(self) -> None:
        """Start counting CPU time now. Must be called by the thread that runs the statements."""
        self.start_lazily()
        self._ends_s = time.thread_time() + self._limit_s

    def start_lazily(self) -> None:
        """Arm the CPU time limit, but put off reading the CPU clock until the first ``is_expired``.

        SQLite calls ``is_expired`` only after a few milliseconds, and most requests finish earlier.
        These requests avoid the system call that reads the clock, which would noticeably slow a
        small write.
        """
        self._is_read_cancelled = current_read_cancellation_check()
        self._job = wait_for_slice(self.tenant, self._is_cancelled)
        self._ends_s, self._abandon_at_s, self._seen_times_s, self._starved_s = None, math.inf, None, 0.0
        self._clock_id = time.pthread_getcpuclockid(threading.get_ident())
        self.thread = threading.current_thread()

    def renew(self) -> None:
        """Grant the whole limit again, for the next statement on the same thread."""
        self._ends_s = None

    def is_expired(self) -> bool:
        """Return whether the statements have used up their CPU time or have been cancelled."""
        if self._has_ended():
            return True
        if self._ends_s is None:
            self.start()
            return self.stopped
        if not self.stopped:
            self._job = wait_for_slice(self.tenant, self._is_cancelled)
        return self.stopped or time.thread_time() > self._ends_s

    def _is_cancelled(self) -> bool:
        return self.stopped or STATEMENT_SUPERVISOR.is_interrupted(self) or self._is_read_cancelled()

    def is_overdue(self) -> bool:
        """(on the watchdog thread) Return whether the statements have used up their CPU time or have been
        cancelled.

        Unlike ``is_expired``, this may be called from another thread, and never blocks.
        """
        return self.stopped or self._has_ended() or self._excess_s() > 0

    def _thread_time_s(self) -> float | None:
        try:
            return None if self.thread is None else time.clock_gettime(self._clock_id) + self._starved_s
        except OSError:  # the thread has ended meanwhile
            return None

    def _excess_s(self) -> float:
        """Return how much more CPU time than the limit the statements have used."""
        if (now_s := self._thread_time_s()) is None:
            return -math.inf
        if (ends_s := self._ends_s) is None:
            ends_s = self._ends_s = now_s + self._limit_s
        return now_s - ends_s

    def is_read_cancelled(self) -> bool:
        """(on the watchdog thread) Return whether the read in which the statements run must end."""
        return self._is_read_cancelled()

    def overruns_slice(self) -> bool:
        """(on the watchdog thread) Return whether the statements ignore their time slices. Call this periodically."""
        started_s = None if self._job is None else self._job.slice_started_s
        if started_s is None or (now_s := self._thread_time_s()) is None:
            return False
        if self._seen_slice[0] != started_s:
            self._seen_slice = started_s, now_s
        return now_s - self._seen_slice[1] > DEMOTE_AFTER_CPU_S

    def count_starvation(self) -> None:
        """(on the watchdog thread) Count the time for which a demoted thread waits for a CPU as used. Call this
        periodically.

        Otherwise its low priority would delay the timeout, and a write would keep its lock meanwhile.
        """
        before, self._seen_times_s = self._seen_times_s, None
        if self._job is None or self._job.slice_started_s is None or (used_s := self._thread_time_s()) is None:
            return
        now_s, cpu_s = self._seen_times_s = time.monotonic(), used_s - self._starved_s
        if before is not None:
            self._starved_s += max(0.0, (now_s - before[0]) - (cpu_s - before[1]))

    def is_stuck(self, *, needs_memory: bool) -> bool:
        """(on the watchdog thread) Return whether a stopped statement has kept running for too long.

        Call this periodically from the time of the stop. ``needs_memory`` means that it was stopped for memory.
        """
        if (now_s := self._thread_time_s()) is None:
            return False
        is_cancelled = self.stopped or self._has_ended() or self._is_read_cancelled()
        if needs_memory or is_cancelled or self._excess_s() > self._patience_s:
            self._abandon_at_s = min(self._abandon_at_s, now_s + ABANDON_AFTER_CPU_S)
        return now_s > self._abandon_at_s

    def page_faults(self) -> int:
        """(on the watchdog thread) Return the number of page faults of the thread that runs the statements."""
        return page_faults(0 if self.thread is None else self.thread.native_id or 0)

    def reword_error_if_cancelled(self, error: StatementError) -> StatementError:
        """Return the error to send to the client for a failed statement.

        If the statement was cancelled on request, rather than by a limit, its message is replaced
        with "interrupted". Other errors are returned unchanged.
        """
        if self.stopped and error.code == SQLITE_INTERRUPT:
            error = StatementError(code=error.code, message="interrupted", statement=error.statement, offset=-1)
            error.reason = Reason.INTERRUPTED_BY_CLIENT
        return error
