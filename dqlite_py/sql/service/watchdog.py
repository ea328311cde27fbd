"""A thread that stops user statements which exceed their time limit or the memory budget.

SQLite's progress handler alone cannot enforce these limits. It runs only after many bytecode
instructions, a single instruction can be slow, and it does not run while a statement is compiled.

Nothing can pause or interrupt a single function call. The watchdog lowers the priority of a statement
that overruns its time slice. If a stopped statement keeps running, the watchdog abandons it: a new
thread takes over the work of its thread, and its request fails.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NoReturn

from dqlite_py.lib.system.memory import memory_limit_bytes
from dqlite_py.lib.system.threads import NoThread, WorkerThread
from dqlite_py.replica.sqlite.statement_errors import abandoned_statement_error
from dqlite_py.replica.sqlite.supervisor import (
    DEFAULT_SQL_MEMORY_BYTES,
    STATEMENT_SUPERVISOR,
    StopReason,
    SupervisedStatement,
)
from dqlite_py.sql.service.limits import CpuDeadline

log = logging.getLogger(__name__)

CHECK_PERIOD_S: Final = 0.01
_IDLE_PERIODS: Final = 100  # after this many idle periods the thread sleeps until woken
# Periods for a stopped statement to free memory before the next is chosen.
_VICTIM_PERIODS: Final = 10
_BUDGET_SHARE: Final = 8  # a row is copied several times, and Python may need 4 bytes a character
_BUDGET_BYTES_MIN: Final = 16 << 20


def default_memory_budget_bytes() -> int:
    """Return the memory budget for SQL statements that fits this machine or container."""
    share_bytes = memory_limit_bytes() // _BUDGET_SHARE
    return max(_BUDGET_BYTES_MIN, min(DEFAULT_SQL_MEMORY_BYTES, share_bytes))


def is_any_statement_running() -> bool:
    """Return whether a user statement is running in this process."""
    return bool(STATEMENT_SUPERVISOR.running)


class StatementWatchdog:
    """A thread that periodically checks the time and memory of all statements in the process."""

    def __init__(self) -> None:
        self._wake = threading.Event()
        self._is_closed = False
        # Page faults when memory pressure began.
        self._faults_before: dict[SupervisedStatement, int] = {}
        self._victim: SupervisedStatement | None = None
        self._victim_periods = 0
        self._thread = threading.Thread(target=self._run, name="sql-watchdog", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the watchdog thread and wait for it to exit."""
        self._is_closed = True
        self._wake.set()
        self._thread.join()

    def _run(self) -> None:
        idle_periods = _IDLE_PERIODS
        while not self._is_closed:
            if idle_periods >= _IDLE_PERIODS:
                STATEMENT_SUPERVISOR.wake_watchdog = self._wake.set
                self._wake.wait(CHECK_PERIOD_S if STATEMENT_SUPERVISOR.running else None)
                STATEMENT_SUPERVISOR.wake_watchdog, idle_periods = None, 0
            else:
                self._wake.wait(CHECK_PERIOD_S)
            self._wake.clear()
            running = list(STATEMENT_SUPERVISOR.running)
            idle_periods = 0 if running else idle_periods + 1
            self._check_time(running)
            self._check_memory(running)

    def _check_time(self, running: list[SupervisedStatement]) -> None:
        for execution in running:
            with suppress(NoThread):  # the next period tries again
                _demote_if_unsliced(execution)
            if STATEMENT_SUPERVISOR.is_stopping_all_statements:
                execution.stop(StopReason.MEMORY)
            elif execution.stop_reason or (execution.deadline and execution.deadline.is_overdue()):
                execution.stop(StopReason.TIME)  # an earlier reason stays
            elif isinstance(execution.deadline, CpuDeadline) and execution.deadline.is_read_cancelled():
                execution.stop(None)
            else:
                continue
            if not execution.is_abandoned:
                with suppress(NoThread):
                    _abandon_if_stuck(execution)

    def _check_memory(self, running: list[SupervisedStatement]) -> None:
        """Stop the statement that has most likely filled the heap.

        SQLite does not attribute memory to statements. Page faults serve as an estimate, because
        the thread that allocates new memory takes the faults for it.
        """
        STATEMENT_SUPERVISOR.apply_hard_heap_limit()
        if not any(map(STATEMENT_SUPERVISOR.has_heap_grown, running)):
            self._faults_before, self._victim = {}, None
            return
        faults = {execution: execution.deadline.page_faults() if execution.deadline else 0 for execution in running}
        before = self._faults_before = {
            execution: self._faults_before.get(execution, count) for execution, count in faults.items()
        }
        self._victim_periods += 1
        if self._victim in faults and self._victim_periods < _VICTIM_PERIODS:
            return
        suspects = [e for e in running if e.stop_reason is None and STATEMENT_SUPERVISOR.exceeds_memory_budget(e)]
        if suspects:
            self._victim = max(suspects, key=lambda execution: faults[execution] - before[execution])
            self._victim_periods = 0
            self._victim.stop(StopReason.MEMORY)


def _demote_if_unsliced(execution: SupervisedStatement) -> None:
    """Lower the priority of a statement that time slices cannot pause, so that it does not starve the event loop."""
    deadline = execution.deadline
    if not (isinstance(deadline, CpuDeadline) and isinstance(thread := deadline.thread, WorkerThread)):
        return
    if thread.is_demoted:
        deadline.count_starvation()
    elif not execution.is_abandoned and deadline.overruns_slice():
        with execution.held() as is_running:
            if is_running:
                thread.runner.demote_job()


def _abandon_if_stuck(execution: SupervisedStatement) -> None:
    """Replace the worker thread of a stopped statement that keeps running, and fail the thread's job."""
    deadline = execution.deadline
    if not (isinstance(deadline, CpuDeadline) and isinstance(deadline.thread, WorkerThread)):
        return

    def take_over() -> NoReturn:
        log.warning("abandoned an SQL statement that cannot be interrupted", extra={"tenant": deadline.tenant})
        deadline.abandoned_number = execution.number
        execution.detach()
        raise abandoned_statement_error(execution.number)

    if deadline.is_stuck(needs_memory=execution.stop_reason is StopReason.MEMORY):
        may_overlap = execution.detach_connection is not None
        execution.abandon(partial(deadline.thread.runner.abandon_job, take_over, may_overlap=may_overlap))


_owners: list[StatementWatchdog] = []  # the one watchdog, once for each server in this process
_owners_lock = threading.Lock()


@contextmanager
def run_watchdog(budget_bytes: int, *, owns_process: bool) -> Iterator[None]:
    """Enforce the time and memory limits of user statements for the duration of the ``with`` block.

    ``budget_bytes`` is the memory budget, or 0 for the default. If the server is embedded in
    another program (``owns_process`` is false), SQLite's process-wide heap limit is set only if a
    budget is given. Several servers in one process share the settings of the first.
    """
    with _owners_lock:
        if not _owners:
            owns_heap = owns_process or budget_bytes > 0
            STATEMENT_SUPERVISOR.configure(budget_bytes or default_memory_budget_bytes(), owns_heap=owns_heap)
            STATEMENT_SUPERVISOR.has_watchdog = True
        _owners.append(_owners[0] if _owners else StatementWatchdog())
    try:
        yield
    finally:
        with _owners_lock:
            watchdog = _owners.pop()
            if not _owners:
                watchdog.close()
                STATEMENT_SUPERVISOR.has_watchdog = False
                STATEMENT_SUPERVISOR.configure(DEFAULT_SQL_MEMORY_BYTES, owns_heap=False)
