"""Read connections: who has one, for how long, and how they are called back.

No locks: taking a connection is one ``deque.popleft``, which is atomic, so whoever got it owns it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, TypeVar

import apsw

from dqlite_py.errors import InvariantBroken, ReadInterrupted, TooManyRequests
from dqlite_py.seams import Clock
from dqlite_py.sqlite.connections import translate
from dqlite_py.sqlite.supervisor import roll_back

T = TypeVar("T")


LOOK_STEPS = 20_000  # of SQLite's virtual machine, a few ms, until a query may end when told to
ALONE_S_MAX = 5.0  # of one statement by itself, which nobody could stop
SPARED_S_MAX = 300.0  # snapshots for members and copies wait for the oldest reader


class Stop:
    """How whoever wanted a query takes that back: set ``wanted``, from any thread.

    A ``spared`` one is not interrupted for its age alone, up to ``SPARED_S_MAX``. ``interrupted``
    tells that one was, for whatever reason, after it had begun. ``others_wait`` for its thread: it
    should wait for nobody. A query for which ``must_yield`` returns True interrupts itself.
    """

    __slots__ = ("interrupted", "must_yield", "others_wait", "spared", "wanted")

    def __init__(self) -> None:
        self.wanted = False
        self.others_wait = False
        self.spared = False
        self.interrupted = False
        self.must_yield: Callable[[], bool] = bool

    def is_due(self) -> bool:
        """(reader) Tell whether the query has to end now."""
        if self.must_yield():
            self.interrupted = True
        return self.wanted or self.interrupted


_CURRENT: ContextVar[Stop] = ContextVar("stop")  # each thread has a context of its own


def current_stop() -> Stop:
    """(reader) Return the ``Stop`` of the read that this thread is running."""
    return _CURRENT.get()


def is_read_stopped() -> bool:
    """Return whether this thread is running a read that has to end."""
    stop = _CURRENT.get(None)
    return stop is not None and stop.is_due()


def stop_with_current_read(session: object) -> None:
    """(reader) Interrupt the statements of a second connection when this thread's read is."""
    assert isinstance(session, apsw.Connection)
    session.set_progress_handler(current_stop().is_due, LOOK_STEPS, id=Stop)


class Streamed:
    """A query whose rows leave while it runs."""

    def begins(self, stop: Stop | None) -> None:
        """(reader) Its snapshot is about to be fixed; ``stop`` may be told to spare it."""

    def __call__(self, session: apsw.Connection) -> Any:
        """(reader) Run it."""


class _Reader:
    """One read connection and, while it is in use, the time when the use began."""

    __slots__ = ("_clock", "connection", "ends_s", "since_s", "stop")

    def __init__(self, connection: apsw.Connection, clock: Clock | None) -> None:
        self._clock = clock
        self.connection = connection
        self.since_s: float | None = None
        self.ends_s = math.inf
        self.stop: Stop | None = None
        connection.set_progress_handler(self.is_stopped, LOOK_STEPS)

    def is_stopped(self) -> bool:
        """Whether nobody wants the query any more, or it is late."""
        if self.stop is not None:
            return self.stop.is_due()
        return self._clock is not None and self._clock.now_s() > self.ends_s


class ReaderPool:
    """A fixed set of read connections, usable from any thread, one query each at a time."""

    def __init__(
        self, connections: Sequence[apsw.Connection], clock: Clock | None, path: str
    ) -> None:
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
        stop: Stop | None = None,
    ) -> T:
        """Run ``query`` in a read transaction whose snapshot is fixed before ``first_step`` runs.

        Without ``first_step`` it is one statement, which is a transaction by itself and may take
        ``ALONE_S_MAX``. Raises ReadInterrupted when paused, closed, interrupted, late or, soon,
        after ``stop`` was set; TooManyRequests when every connection is in use; StatementFailed or
        Fatal for an error of SQLite.
        """
        if self.paused or (stop is not None and stop.wanted):
            raise ReadInterrupted
        taken: list[_Reader] = []
        try:
            try:
                # One call moves the reader. An embedding application reads in its main thread,
                # where a KeyboardInterrupt could otherwise drop it before it is assigned.
                taken.extend(map(deque.popleft, (self._idle,)))
            except IndexError:
                raise ReadInterrupted if self._closed or self.paused else TooManyRequests from None
            reader = taken[0]
            reader.since_s = 0.0 if self._clock is None else self._clock.now_s()
            reader.stop = stop
            if stop is not None:
                _CURRENT.set(stop)
            if isinstance(query, Streamed):
                query.begins(stop)
            reader.ends_s = reader.since_s + ALONE_S_MAX if first_step is None else math.inf
            return self._run(reader.connection, query, first_step)
        finally:
            if taken:
                taken[0].since_s = taken[0].stop = None
                self._idle.append(taken[0])

    def _run(
        self,
        connection: apsw.Connection,
        query: Callable[[apsw.Connection], T],
        first_step: Callable[[], None] | None,
    ) -> T:
        try:
            if first_step is None:
                result = query(connection)
            else:
                result = _in_transaction(connection, query, first_step)
        except apsw.InterruptError as error:
            raise ReadInterrupted from error
        except apsw.Error as error:
            raise translate(error, self._path) from error
        if connection.txn_state("main") != apsw.SQLITE_TXN_NONE:
            raise InvariantBroken(detail="a query left its read transaction open")
        return result

    @property
    def in_use(self) -> int:
        """How many connections are in use."""
        return sum(reader.since_s is not None for reader in self._all)

    def interrupt(self, older_than_s: float) -> int:
        """Interrupt queries that have run for ``older_than_s`` or longer; return how many.

        Those that are spared go for 0 only, or when they are very old.
        """
        # ``close`` looks at this flag after it has set ``_closed``, and we the other way round, so
        # that a connection is never interrupted while it is being closed.
        self._interrupting += 1
        try:
            if self._closed:
                return 0
            now_s = math.inf if self._clock is None else self._clock.now_s()
            count = 0
            for reader in self._all:
                since_s, stop = reader.since_s, reader.stop
                if since_s is None:
                    continue
                age_s = now_s - since_s
                spared = stop is not None and stop.spared and older_than_s > 0
                if age_s >= older_than_s and not (spared and age_s < SPARED_S_MAX):
                    if stop is not None:
                        stop.interrupted = True
                    reader.connection.interrupt()
                    count += 1
            return count
        finally:
            self._interrupting -= 1

    def close(self) -> bool:
        """Close all connections if none is in use; otherwise change nothing and return False."""
        taken: list[_Reader] = []
        self._closed = True
        while self._idle:
            taken.append(self._idle.popleft())
        if len(taken) != len(self._all) or self._interrupting:
            self._closed = False
            self._idle.extend(taken)
            return False
        for reader in taken:
            reader.connection.close()
        self._all.clear()
        return True


def _in_transaction(
    connection: apsw.Connection,
    query: Callable[[apsw.Connection], T],
    first_step: Callable[[], None],
) -> T:
    connection.execute("BEGIN")
    try:
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
        first_step()
        return query(connection)
    finally:
        roll_back(connection)
