"""Memory limits for user statements, and stopping a statement from another thread.

SQLite has one heap per process and does not account for it by connection, so all user statements
share one budget and one ``STATEMENT_SUPERVISOR``. See docs/decisions/0019-statement-limits.md.

There are no locks: each shared operation is a single attribute access or a single call on a set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from typing import Final, Protocol, TypeVar
from weakref import WeakSet

import apsw

from dqlite_py.errors import StatementFailed

T = TypeVar("T")

DEFAULT_SQL_MEMORY_BYTES: Final = 256 << 20
IDLE_DATABASE_BYTES: Final = 96 << 10  # of SQLite's heap, for the lock connection and the wal-index


class OutOfMemory(StatementFailed):
    """SQLite ran out of memory in one of the server's internal statements. Nothing has changed."""


OUT_OF_MEMORY_ERRORS: Final = (apsw.NoMemError, MemoryError, OutOfMemory)


class ThreadAbandoned(BaseException):
    """The thread has returned from an abandoned statement, and another thread has taken over its work.

    It must unwind without touching anything that it shared, so no handler of errors may catch this.
    """


# Detaches the connection that it receives, and everything else that the current thread holds, from
# their database. It runs on the thread that takes over if this thread's statement is abandoned.
DETACH_ON_ABANDONMENT: Final[ContextVar[Callable[[apsw.Connection], None] | None]] = ContextVar("detach", default=None)


class StopReason(Enum):
    """Why a statement was stopped."""

    TIME = auto()
    MEMORY = auto()


class StatementDeadline(Protocol):
    """The CPU time limit of a statement. Both methods can be called from any thread."""

    tenant: str  # the user whose statement it is, or its database if there are no users

    def is_overdue(self) -> bool:
        """Return whether the statement must end."""

    def page_faults(self) -> int:
        """Return how many new memory pages the statement's thread has touched so far."""


class SupervisedStatement:
    """A running user statement that another thread can stop if it uses too much time or memory."""

    __slots__ = (
        "_connection", "_is_active", "_is_detached", "_is_held", "deadline", "detach_connection", "is_abandoned",
        "number", "sql", "start_bytes", "stop_reason",
    )  # fmt: skip

    def __init__(self, connection: apsw.Connection, deadline: StatementDeadline | None, sql: str, number: int) -> None:
        self._connection, self.sql, self.number = connection, sql, number
        self._is_active, self._is_held = True, False
        self.is_abandoned = self._is_detached = False
        self.detach_connection = DETACH_ON_ABANDONMENT.get()
        self.deadline = deadline
        self.start_bytes = apsw.memory_used()
        self.stop_reason: StopReason | None = None

    def __enter__(self) -> SupervisedStatement:
        return self

    def __exit__(self, *_error: object) -> None:
        STATEMENT_SUPERVISOR.finish(self)
        if self.is_abandoned:  # whatever the block has returned or raised
            raise ThreadAbandoned

    def stop(self, reason: StopReason | None) -> None:
        """End the statement as soon as SQLite allows. Only the watchdog thread calls this.

        SQLite checks for an interrupt only at jumps in its bytecode, and evaluating an expression
        involves none. Call this repeatedly, because SQLite ignores an interrupt that arrives before
        the statement's first step. Without a ``reason``, the statement raises apsw.InterruptError.
        """
        with self.held() as is_running:
            if is_running:
                self.stop_reason = self.stop_reason or reason
                self._connection.interrupt()

    def abandon(self, replace_thread: Callable[[], None]) -> None:
        """Give up on a stopped statement, unless it has finished. Only the watchdog thread calls this.

        ``replace_thread`` must start a thread that calls ``detach``. Until then, ``finish`` blocks.
        """
        with self.held() as is_running:
            if is_running:
                replace_thread()
                STATEMENT_SUPERVISOR.abandoned.add(self)
                self.is_abandoned = True
                STATEMENT_SUPERVISOR.renew_allowance()

    @contextmanager
    def held(self) -> Iterator[bool]:
        """Yield whether the statement still runs. If so, ``finish`` waits for the block. Watchdog thread only."""
        self._is_held = True
        try:
            yield self._is_active
        finally:
            self._is_held = False

    def detach(self) -> None:
        """Detach the abandoned statement from its database, so that it holds up no other work."""
        try:
            if self.detach_connection is not None:
                self.detach_connection(self._connection)
        finally:
            self._is_detached = True

    @property
    def is_interrupted(self) -> bool:
        """Whether another thread has interrupted the statement. Read only by its own thread."""
        return self.stop_reason is not None or self._connection.is_interrupted

    def finish(self) -> None:
        """End supervision of the statement. Later calls of ``stop`` and ``abandon`` do nothing."""
        # ``held`` sets its flag before it reads this one, so one of the two threads sees the other.
        self._is_active = False
        while self._is_held or (self.is_abandoned and not self._is_detached):
            apsw.sleep(1)


class StatementSupervisor:
    """Tracks the running user statements, and keeps them within the shared memory budget."""

    def __init__(self) -> None:
        self.budget_bytes = DEFAULT_SQL_MEMORY_BYTES
        # Whether the budget applies to SQLite's whole heap. If not, the server is embedded in a
        # program that may use the same library, and only growth during a statement counts.
        self.owns_heap = False
        self.running: set[SupervisedStatement] = set()
        self.abandoned: set[SupervisedStatement] = set()  # those of ``running`` that the watchdog has given up on
        self.has_watchdog = False  # a watchdog chooses the statement to stop when memory is short
        self.wake_watchdog: Callable[[], None] | None = None  # set while the watchdog is idle
        self._databases: WeakSet[object] = WeakSet()
        self._idle_bytes = 0  # that these databases hold, which the budget does not include
        self._hard_limit_bytes = 0
        self._allowance_bytes = 0  # beyond that limit, because abandoned statements have used it up
        self._reserving: set[object] = set()  # retries that may use the reserve
        self._preempting: set[object] = set()  # retries for which all user statements stop

    def configure(self, budget_bytes: int, *, owns_heap: bool) -> None:
        """Set the memory budget. Call this before any statement runs."""
        self.budget_bytes, self.owns_heap = budget_bytes, owns_heap

    def count_database(self, database: object, *, exists: bool) -> None:
        """Add or remove a user's database. Hundreds of idle ones would otherwise use up a small budget."""
        (self._databases.add if exists else self._databases.discard)(database)
        self._idle_bytes = len(self._databases) * IDLE_DATABASE_BYTES

    @property
    def max_row_bytes(self) -> int:
        """The size limit of a result row, which is copied several times before it is sent."""
        return self.budget_bytes // 2

    @property
    def max_schema_bytes(self) -> int:
        """The size limit of a database's parsed schema, of which each connection holds a copy."""
        return self.budget_bytes // 16

    @property
    def is_under_memory_pressure(self) -> bool:
        """Whether SQLite's heap is so large that connections should release their caches."""
        return self.owns_heap and apsw.memory_used() > self._idle_bytes + self.budget_bytes // 4

    @property
    def is_stopping_all_statements(self) -> bool:
        """Whether all user statements must end because the server needs their memory."""
        return bool(self._preempting)

    def supervise(
        self, connection: apsw.Connection, deadline: StatementDeadline | None, sql: str = "", number: int = 0
    ) -> SupervisedStatement:
        """Apply the limits of time and memory to ``connection`` for a ``with`` block.

        All SQL that may compile or evaluate a user's expression runs in such a block. ``number`` is the position of
        ``sql`` in its request. The block raises ThreadAbandoned if the watchdog has given up on it.
        """
        execution = SupervisedStatement(connection, deadline, sql, number)
        if not self.running:
            # Small statements must work even if schemas and caches have filled the budget.
            budget_bytes = self.budget_bytes
            used_bytes = max(self._idle_bytes + budget_bytes, execution.start_bytes)
            self._hard_limit_bytes, self._allowance_bytes = used_bytes + budget_bytes // 4, 0
        self.running.add(execution)
        self.apply_hard_heap_limit()
        if (wake := self.wake_watchdog) is not None:
            wake()
        return execution

    def finish(self, execution: SupervisedStatement) -> None:
        """Unregister a statement. Idempotent."""
        execution.finish()
        self.running.discard(execution)
        if execution.is_abandoned:
            self.abandoned.discard(execution)
        self.apply_hard_heap_limit()

    def is_interrupted(self, deadline: StatementDeadline) -> bool:
        """Return whether the running statement whose time limit is ``deadline`` was interrupted."""
        return any(one.deadline is deadline and one.is_interrupted for one in list(self.running))

    def abandoned_texts(self, tenant: str) -> list[str]:
        """Return the abandoned statements of a user, or of a database without users, that still run."""
        return [one.sql for one in list(self.abandoned) if one.deadline is not None and one.deadline.tenant == tenant]

    def has_heap_grown(self, execution: SupervisedStatement) -> bool:
        """Return whether the heap has grown noticeably since a statement began."""
        return apsw.memory_used() - execution.start_bytes > self.budget_bytes // 16

    def exceeds_memory_budget(self, execution: SupervisedStatement) -> bool:
        """Return whether a running statement is to blame for exceeding SQLite's memory budget.

        That is so if SQLite's heap is over the budget, and has grown by more than an eighth of the
        budget since the statement began. If the server does not own the heap, because it shares
        SQLite with an application, the growth alone must exceed the budget.
        """
        used_bytes = apsw.memory_used()
        grown_bytes = used_bytes - execution.start_bytes
        if not self.owns_heap:
            return grown_bytes > self.budget_bytes
        return used_bytes > self._idle_bytes + self.budget_bytes and grown_bytes > self.budget_bytes // 8

    def must_stop(self, execution: SupervisedStatement) -> bool:
        """Return whether a statement must stop. Called by the statement's own progress handler."""
        if not self.has_watchdog and self.exceeds_memory_budget(execution):
            execution.stop_reason = StopReason.MEMORY
        return execution.stop_reason is not None

    def renew_allowance(self) -> None:
        """Make the next heap limit leave room beside abandoned statements, which may run for hours."""
        missing_bytes = apsw.memory_used() + self.budget_bytes // 16 - self._hard_limit_bytes
        # The cap stops further abandoned statements from raising the limit for ever.
        self._allowance_bytes = min(max(0, missing_bytes), self.budget_bytes // 4)

    def apply_hard_heap_limit(self) -> None:
        """Set SQLite's hard heap limit, which applies only while a user statement runs."""
        if not self.owns_heap:
            return
        if self.abandoned and self.running <= self.abandoned:
            self.renew_allowance()
        applied_bytes = None
        # If another thread changes the state concurrently, the last writer corrects the limit.
        while True:
            wanted_bytes = 0
            if self.running and not self._preempting:
                reserve_bytes = self.budget_bytes // 4 if self._reserving else 0
                wanted_bytes = self._hard_limit_bytes + self._allowance_bytes + reserve_bytes
            if wanted_bytes == applied_bytes:
                return
            apsw.hard_heap_limit(wanted_bytes)
            applied_bytes = wanted_bytes

    def retry_on_oom(self, operation: Callable[[], T]) -> T:
        """Run an internal operation, and retry it if user statements have exhausted SQLite's heap.

        The first retry runs with a higher heap limit. The second runs without a limit, and all user
        statements are stopped or refused meanwhile. The operation must be repeatable.
        """
        try:
            return operation()
        except OUT_OF_MEMORY_ERRORS:
            if not self.owns_heap:
                raise
        try:
            return self.run_with_raised_heap_limit(operation)
        except OUT_OF_MEMORY_ERRORS:
            return self._run_in(self._preempting, operation)

    def run_with_raised_heap_limit(self, operation: Callable[[], T]) -> T:
        """Run an internal operation with SQLite's hard heap limit temporarily raised.

        The extra memory is a quarter of the budget for user statements.
        """
        return self._run_in(self._reserving, operation)

    def _run_in(self, operations: set[object], operation: Callable[[], T]) -> T:
        operations.add(token := object())
        try:
            self.apply_hard_heap_limit()
            return operation()
        finally:
            operations.discard(token)
            self.apply_hard_heap_limit()


STATEMENT_SUPERVISOR: Final = StatementSupervisor()


def roll_back_transaction(connection: apsw.Connection) -> None:
    """Roll back the open transaction, if there is one, even when the heap is at its limit.

    Call this after a rollback by SQLite itself too. A rollback reads the first page again. If that fails
    with anything but an I/O error, such as a wrong checksum, SQLite keeps the other changed pages in its
    cache, and a later write would commit them. The cache is therefore kept only after a known success.
    """

    def attempt() -> None:
        is_clean = False
        try:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
                is_clean = True
        finally:
            if not is_clean:
                connection.release_memory()

    STATEMENT_SUPERVISOR.retry_on_oom(attempt)
