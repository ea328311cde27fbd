"""The pool of read connections, and the cancellation of running reads.

There are no locks: a thread takes a connection with one ``deque.popleft``, which is atomic.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Protocol, TypeVar

import apsw

from dqlite_py.errors import InvariantBroken, ReadInterrupted, TooManyRequests
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.sqlite.connections import Refusal, translate_error
from dqlite_py.replica.sqlite.supervisor import DETACH_ON_ABANDONMENT, ThreadAbandoned, roll_back_transaction

T = TypeVar("T")


PROGRESS_CHECK_STEPS = 20_000  # SQLite VM steps (a few ms) between two checks for cancellation
MAX_SINGLE_STATEMENT_S = 5.0  # for a single statement, which has no cancellation handle
MAX_PROTECTED_READ_S = 300.0  # snapshots and copies wait for the oldest read


class ReadCancellation:
    """The flags through which one running database read is cancelled or interrupted.

    - ``cancelled``: any thread may set this to stop the read.
    - ``interrupted``: the read was interrupted, for any reason, after it began.
    - ``is_protected``: the read is not interrupted for running too long until it has run for
      MAX_PROTECTED_READ_S seconds.
    - ``has_waiters``: other reads are waiting for this read's thread, so it should not block.
    - ``must_yield``: a callback that the read polls. The read interrupts itself if the callback
      returns True.
    """

    __slots__ = ("cancelled", "has_waiters", "interrupted", "is_protected", "must_yield")

    def __init__(self) -> None:
        self.cancelled = False
        self.has_waiters = False
        self.is_protected = False
        self.interrupted = False
        self.must_yield: Callable[[], bool] = bool

    def should_stop(self) -> bool:
        """Return whether the read must end now. Called on the reader thread."""
        if self.must_yield():
            self.interrupted = True
        return self.cancelled or self.interrupted


_CURRENT: ContextVar[ReadCancellation] = ContextVar("stop")  # each thread has a context of its own


def current_cancellation() -> ReadCancellation:
    """Return the cancellation state of the read that this thread is running."""
    return _CURRENT.get()


def current_read_cancellation_check() -> Callable[[], bool]:
    """Return a function that any thread may call to find out whether this thread's current read must end."""
    stop = _CURRENT.get(None)
    return bool if stop is None else stop.should_stop


def is_read_cancelled() -> bool:
    """Return whether this thread is running a read that must end."""
    stop = _CURRENT.get(None)
    return stop is not None and stop.should_stop()


def cancel_with_current_read(session: object) -> None:
    """Make statements on ``session`` stop when the read that this thread runs is cancelled.

    This is for a read that also runs SQL on a second connection.
    """
    assert isinstance(session, apsw.Connection)
    session.set_progress_handler(current_cancellation().should_stop, PROGRESS_CHECK_STEPS, id=ReadCancellation)


class AbandonedReads(Protocol):
    """The database of a pool, which makes up for a read whose statement cannot be stopped."""

    def replace_reader(self, pooled: apsw.Connection, stuck: apsw.Connection) -> apsw.Connection:
        """Detach the ``pooled`` connection, and return a new one. The statement runs on ``stuck``."""

    def close_abandoned(self, connection: apsw.Connection) -> None:
        """Close a detached connection, whose statement has finally ended."""


class _Reader:
    """One read connection, with the start time and deadline of its current read."""

    __slots__ = ("_clock", "connection", "deadline_s", "is_abandoned", "started_s", "stop")

    def __init__(self, connection: apsw.Connection, clock: Clock | None) -> None:
        self._clock = clock
        self.connection = connection
        self.started_s: float | None = None
        self.deadline_s = math.inf
        self.is_abandoned = False
        self.stop: ReadCancellation | None = None
        connection.set_progress_handler(self.is_stopped, PROGRESS_CHECK_STEPS)

    def is_stopped(self) -> bool:
        """Return whether the current read was cancelled or has passed its deadline."""
        if self.stop is not None:
            return self.stop.should_stop()
        return self._clock is not None and self._clock.now_s() > self.deadline_s


class ReaderPool:
    """A fixed pool of read connections. Any thread may use it; each connection runs one read."""

    def __init__(
        self,
        connections: Sequence[apsw.Connection],
        clock: Clock | None,
        path: str,
        database: AbandonedReads,
        refuse: Refusal | None = None,
    ) -> None:
        """Pool ``connections``. ``refuse`` is given for a user's database; see ``translate_error``."""
        self._database, self._refuse = database, refuse
        self._all = [_Reader(connection, clock) for connection in connections]
        self._idle = deque(self._all)
        self._clock = clock
        self._path = path
        self._closed = False
        self._interrupting = 0
        self.paused = False

    def read(
        self,
        query: Callable[[apsw.Connection], T],
        first_step: Callable[[], None] | None,
        stop: ReadCancellation | None = None,
    ) -> T:
        """Run ``query`` on an idle connection, in a read transaction, and return its result.

        The callback ``first_step`` runs after the transaction has taken its snapshot and before
        ``query``. If ``first_step`` is None, ``query`` must be one statement. It then runs without
        an explicit transaction, for at most MAX_SINGLE_STATEMENT_S.

        Raises ReadInterrupted if the pool is paused or closed, or if the read is interrupted,
        cancelled or too slow. Raises TooManyRequests if all connections are in use, and
        StatementFailed or Fatal for a SQLite error.
        """
        if self.paused or (stop is not None and stop.cancelled):
            raise ReadInterrupted
        taken: list[_Reader] = []
        token = None if stop is None else _CURRENT.set(stop)
        try:
            try:
                # One call moves the reader. An embedding application reads in its main thread,
                # where a KeyboardInterrupt could otherwise drop it before it is assigned.
                taken.extend(map(deque.popleft, (self._idle,)))
            except IndexError:
                raise ReadInterrupted if self._closed or self.paused else TooManyRequests from None
            reader = taken[0]
            reader.started_s = 0.0 if self._clock is None else self._clock.now_s()
            reader.stop = stop
            if stop is not None:
                DETACH_ON_ABANDONMENT.set(partial(self._replace, reader))
            reader.deadline_s = reader.started_s + MAX_SINGLE_STATEMENT_S if first_step is None else math.inf
            return self._run(reader.connection, query, first_step)
        finally:
            if token is not None:  # a cancellation must not reach the thread's later statements
                _CURRENT.reset(token)
            if taken:
                if taken[0].is_abandoned:  # whatever the query has raised while it unwound
                    self._database.close_abandoned(taken[0].connection)
                    raise ThreadAbandoned
                taken[0].started_s = taken[0].stop = None
                self._idle.append(taken[0])

    def _replace(self, reader: _Reader, stuck: apsw.Connection) -> None:
        """Replace a reader whose statement on ``stuck`` was abandoned. The pool shrinks if that fails."""
        reader.is_abandoned, reader.started_s = True, None
        while self._interrupting:  # its connection may be closed below
            apsw.sleep(1)
        try:
            fresh = _Reader(self._database.replace_reader(reader.connection, stuck), self._clock)
            self._all.append(fresh)
            self._idle.append(fresh)
        except apsw.Error as error:
            raise translate_error(error, self._path, self._refuse) from error
        finally:
            self._all.remove(reader)

    def _run(
        self, connection: apsw.Connection, query: Callable[[apsw.Connection], T], first_step: Callable[[], None] | None
    ) -> T:
        try:
            result = query(connection) if first_step is None else run_in_read_transaction(connection, query, first_step)
        except apsw.InterruptError as error:
            raise ReadInterrupted from error
        except apsw.Error as error:
            raise translate_error(error, self._path, self._refuse) from error
        if connection.txn_state("main") != apsw.SQLITE_TXN_NONE:
            raise InvariantBroken(detail="a query left its read transaction open")
        return result

    @property
    def in_use(self) -> int:
        """The number of connections that are running a read."""
        return sum(reader.started_s is not None for reader in self._all)

    def interrupt(self, older_than_s: float) -> int:
        """Interrupt the reads that have run for at least ``older_than_s``, and return their number.

        A read that is marked ``is_protected`` may run for up to MAX_PROTECTED_READ_S, unless
        ``older_than_s`` is 0.
        """
        # ``close`` sets ``_closed`` and then checks this counter, and this method does the reverse,
        # so a connection is never interrupted while it is being closed.
        self._interrupting += 1
        try:
            if self._closed:
                return 0
            now_s = math.inf if self._clock is None else self._clock.now_s()
            count = 0
            for reader in self._all:
                since_s, stop = reader.started_s, reader.stop
                if since_s is None:
                    continue
                age_s = now_s - since_s
                spared = stop is not None and stop.is_protected and older_than_s > 0
                if age_s >= older_than_s and not (spared and age_s < MAX_PROTECTED_READ_S):
                    if stop is not None:
                        stop.interrupted = True
                    reader.connection.interrupt()
                    count += 1
            return count
        finally:
            self._interrupting -= 1

    def close(self, other: ReaderPool | None = None) -> bool:
        """Close this pool and ``other`` if no connection is in use; otherwise change nothing and return False."""
        taken: list[_Reader] = []
        self._closed = True
        while self._idle:
            taken.append(self._idle.popleft())
        if len(taken) != len(self._all) or self._interrupting or (other is not None and not other.close()):
            self._closed = False
            self._idle.extend(taken)
            return False
        for reader in taken:
            reader.connection.close()
        self._all.clear()
        return True


def run_in_read_transaction(
    connection: apsw.Connection, query: Callable[[apsw.Connection], T], first_step: Callable[[], object] = bool
) -> T:
    """Begin a read transaction, call ``first_step`` and ``query``, and end the transaction."""
    connection.execute("BEGIN")
    try:
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
        first_step()
        return query(connection)
    finally:
        roll_back_transaction(connection)
