"""The queues in front of a database's writer, for batched commands and interactive transactions.

The ``WritePipeline`` takes its next work from here. Waiting requests are served in order and have a
deadline.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from dqlite_py.errors import (
    CorruptFile,
    DqliteError,
    Fatal,
    RequestRefused,
    RequestTimeout,
    TooManyRequests,
    TransactionEnded,
)
from dqlite_py.loop.answers import Answer
from dqlite_py.replica.contract import Session
from dqlite_py.replica.hosted import HostedDatabase, Request
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.owned_tasks import OwnedTasks
from dqlite_py.replica.read_index import ReadBarrier
from dqlite_py.replica.write_budget import WriteBudget
from dqlite_py.seams import Clock
from dqlite_py.sqlite.database import BatchOutcome
from dqlite_py.sqlite.replacement import Replacement


def give(answer: Answer[Any], value: Any) -> None:
    """Resolve a promise with ``value``, or fail it if that is a DqliteError, unless it is done."""
    if answer.done():
        return
    if isinstance(value, DqliteError):
        answer.set_exception(value)
    else:
        answer.set_result(value)


def fail(answer: Answer[Any], error: Exception) -> None:
    """Fail a promise with ``error``, unless it is already done."""
    if not answer.done():
        answer.set_exception(error)


class WriteQueue:
    """The bounded queue of write commands for one database. Event loop only."""

    def __init__(self, limits: ReplicaLimits, clock: Clock) -> None:
        self._limits = limits
        self._clock = clock
        self._timeout_s = limits.request_timeout_s
        self.waiting: deque[Request] = deque()
        self.size_bytes = 0

    def add(self, command: Any, size_bytes: int, deadline_s: float | None = None) -> Answer[Any]:
        """Append a command and return the promise for its result. Raises TooManyRequests.

        ``deadline_s`` defaults to the request timeout from now.
        """
        limits = self._limits
        if (
            len(self.waiting) >= limits.queue_commands_max
            or self.size_bytes + size_bytes > limits.queue_bytes_max
        ):
            raise TooManyRequests
        answer: Answer[Any] = Answer()
        if deadline_s is None:
            deadline_s = self._clock.now_s() + self._timeout_s
        self.waiting.append(Request(command, size_bytes, answer, deadline_s))
        self.size_bytes += size_bytes
        return answer

    def expire(self) -> None:
        """Fail the commands whose deadline has passed with RequestTimeout. They never ran."""
        now_s = self._clock.now_s()
        while self.waiting and self.waiting[0].deadline_s < now_s:
            request = self.waiting.popleft()
            self.size_bytes -= request.size_bytes
            fail(request.answer, RequestTimeout())

    def take(self, most: int) -> list[Request]:
        """Remove and return the next batch, limited by ``max_commands`` and by the batch size."""
        taken: list[Request] = []
        size_bytes = 0
        waiting = self.waiting
        while waiting and len(taken) < most:
            if taken and size_bytes + waiting[0].size_bytes > self._limits.batch_bytes_max:
                break
            request = waiting.popleft()
            self.size_bytes -= request.size_bytes
            if request.answer.done():  # the caller was cancelled before the command ran
                continue
            size_bytes += request.size_bytes
            taken.append(request)
        return taken

    def give_back(self, taken: list[Request]) -> None:
        """Put requests back at the front of the queue, in their original order."""
        for request in reversed(taken):
            self.waiting.appendleft(request)
            self.size_bytes += request.size_bytes

    def fail(self, error: type[Exception]) -> None:
        """Fail all queued commands with a new instance of ``error``."""
        for request in self.waiting:
            fail(request.answer, error())
        self.waiting.clear()
        self.size_bytes = 0


_GATHER_FROM = 8  # with fewer, delaying a batch does not pay off
_ENOUGH = 0.9  # of the expected commands; a few are always late


class Gathering:
    """Decides whether queued commands should wait for more, so that they share one log entry.

    Every entry costs the whole cluster messages and disk writes, regardless of its size. While a
    batch is uncommitted, another one starts only for many commands or large ones. When no batch is
    in flight, the clients of the previous batch are likely to send again, so a short delay collects
    most of them. A single client, or one of a few, is never delayed.

    The expected number of commands is recomputed at each commit, as those resolved plus those
    queued meanwhile. A drop in load therefore costs only one delay.
    """

    def __init__(self, limits: ReplicaLimits, pump: Callable[[], None]) -> None:
        """``pump`` is called when the delay has elapsed."""
        self._limits = limits
        self._pump = pump
        self.expected = 0  # 1 means that commands arrive one at a time
        self._timer: asyncio.TimerHandle | None = None
        self._over = False

    def committed(self, answered: int, queued: int) -> None:
        """Update the expected number of commands after a batch has committed."""
        self.expected = answered + queued

    def waits(self, commands: int, size_bytes: int = 0, *, on_top: bool) -> bool:
        """Return whether the queued commands should wait for more before they are executed.

        ``on_top`` means that an earlier batch is still uncommitted. ``size_bytes`` matters because
        a few large commands justify an entry as much as many small ones. Returning False resets the
        delay for the next batch.
        """
        if on_top:
            least, most = self._limits.overlap_bytes
            is_large = least <= size_bytes <= most
            waits = commands < self._limits.overlap_commands_min and not is_large
        elif self._over or self.expected < _GATHER_FROM:
            waits = False
        else:
            enough = min(self.expected * _ENOUGH, self._limits.overlap_commands_min)
            waits = commands < enough
            if waits and self._timer is None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(self._limits.gather_s, self._end)
        if not waits:
            self._over = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
        return waits

    def _end(self) -> None:
        self._timer = None
        self._over = True
        self._pump()


class Turns:
    """Alternates a database's write lock between batches and interactive transactions.

    Event loop only.
    """

    def __init__(
        self,
        hosted: HostedDatabase,
        limits: ReplicaLimits,
        barrier: ReadBarrier,
        tasks: OwnedTasks,
        pump: Callable[[], None],
        transaction_bytes: Callable[[], int],
    ) -> None:
        """``pump`` is called whenever the pipeline may be able to start new work."""
        self._transaction_bytes = transaction_bytes
        self._hosted = hosted
        self._limits = limits
        self._barrier = barrier
        self.tasks = tasks
        self._pump = pump
        self.waiting: deque[tuple[Transaction, asyncio.Future[None]]] = deque()
        self.after_batch = True  # a batch has run since the last transaction
        self.current: Transaction | None = None
        self._last: Last | None = None

    # --- called for clients -----------------------------------------------------------------------
    async def hold(self, limit_s: float) -> Transaction:
        """Wait for the write lock, and begin an interactive transaction.

        Once its client has been idle for ``limit_s`` in total, a waiting writer ends the
        transaction. Raises NotLeader, LeaderChanged or RequestTimeout.
        """
        hold = Transaction(self, self._hosted, limit_s)
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting.append((hold, turn))
        self._pump()
        try:
            async with asyncio.timeout(self._limits.request_timeout_s):
                await turn
            await self._barrier.wait()
            await hold.begin(self._transaction_bytes())
        except BaseException as error:
            # The lock may have been granted just before the error.
            if hold is self.current:  # pragma: no cover - cancellation race
                hold.abandon()
            if isinstance(error, TimeoutError):  # pragma: no cover - timeout
                raise RequestTimeout from None
            raise
        return hold

    @property
    def max_replacement_bytes(self) -> float:
        """The largest file that may replace the database: any size if it can be sent in parts."""
        max_bytes = self._transaction_bytes()
        return math.inf if max_bytes > self._limits.entry_frames_bytes_max else max_bytes

    def finish(self, last: Callable[[], BatchOutcome]) -> Answer[Any]:
        """Queue the commit of the current transaction. The pipeline runs ``last`` on the writer."""
        assert self.current is not None
        self.current.end()
        answer: Answer[Any] = Answer()
        self._last = Request(None, 0, answer, 0.0), last
        self._pump()
        return answer

    def abandon(self) -> None:
        """Roll back the current transaction, then release the write lock."""
        hold = self.current
        assert hold is not None
        hold.end()
        future = self._hosted.writer.run(self._hosted.db.abandon)

        def done(ended: asyncio.Future[None]) -> None:
            error = None if ended.cancelled() else ended.exception()
            if error is not None:  # pragma: no cover - SQLite error
                self.tasks.fail(error)
            elif hold is self.current:  # pragma: no branch - concurrent rollback
                # Otherwise the pipeline was stopped meanwhile.
                self.current = None
                self._pump()

        future.add_done_callback(done)

    # --- called by the pipeline -------------------------------------------------------------------
    @property
    def wanted(self) -> bool:
        """Whether an interactive transaction is waiting for the write lock."""
        while self.waiting and self.waiting[0][1].done():
            self.waiting.popleft()  # its client was cancelled or timed out
        return bool(self.waiting)

    def is_next(self, queued: int) -> bool:
        """Return whether a waiting transaction goes before the ``queued`` commands."""
        return self.wanted and (self.after_batch or not queued)

    def grant(self) -> None:
        """Give the write lock to the next waiting transaction."""
        hold, turn = self.waiting.popleft()
        self.current, self.after_batch = hold, False
        hold.granted(self._pump)
        turn.set_result(None)

    def last(self, queued: int) -> Last | None:
        """Return the current transaction's pending commit, or None if it has not requested one.

        An overdue transaction is rolled back if other writers are waiting.
        """
        last, self._last = self._last, None
        if last is not None:
            self.current = None
        elif self.current is not None and self.current.overdue and (queued or self.wanted):
            self.current.abandon()
        return last

    def fail(self, error: type[Exception]) -> None:
        """End the current transaction, and fail its commit and all waiters with ``error``.

        The caller must roll back the database.
        """
        current, self.current = self.current, None
        if current is not None:
            current.end()
        last, self._last = self._last, None
        if last is not None:
            fail(last[0].answer, error())
        while self.wanted:
            self.waiting.popleft()[1].set_exception(error())


T = TypeVar("T")
Last = tuple[Request, Callable[[], BatchOutcome]]


class Transaction:
    """A transaction that spans several requests of one client. Event loop only.

    It holds the database's write lock. It begins when there is no speculation and a read barrier
    has confirmed the leadership, so it sees only committed state (invariant "exclusive
    transaction"). The client's idle time is limited, but the limit is enforced only when another
    writer is waiting.
    """

    def __init__(self, turns: Turns, hosted: HostedDatabase, limit_s: float) -> None:
        self._turns = turns
        self._hosted = hosted
        self._left_s = limit_s
        self._ends_s = 0.0  # while the client is idle: when its time runs out
        self._timer: asyncio.TimerHandle | None = None
        self._late: Callable[[], object] = bool
        self.overdue = False
        self.over = False
        self.database = hosted.status()
        self.machine = hosted.machine
        self.max_replacement_bytes = 0.0  # set by ``begin``

    def granted(self, late: Callable[[], None]) -> None:
        """Start counting the client's idle time. ``on_overdue`` is called when it is used up."""
        self._late = late
        self._think()

    def _think(self) -> None:
        """Count the client's idle time until its next statement."""

        def overdue() -> None:
            self.overdue = True
            self._late()

        if not self.over:
            loop = asyncio.get_running_loop()
            self._ends_s = loop.time() + self._left_s
            self._timer = loop.call_later(self._left_s, overdue)

    def _stop_thinking(self) -> None:
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
            # Do not use ``timer.when()``: uvloop does not provide it for a delay of zero.
            self._left_s = max(0.0, self._ends_s - asyncio.get_running_loop().time())

    def end(self) -> None:
        """Mark the transaction as ended, so that it accepts no further statements."""
        self.over = True
        self._stop_thinking()

    async def begin(self, most_bytes: int) -> None:
        """Begin the SQLite transaction, which may change up to ``max_bytes`` of pages."""
        if self.over:
            raise TransactionEnded
        self.database = self._hosted.status()
        self.max_replacement_bytes = self._turns.max_replacement_bytes
        await self._hosted.writer.run(partial(self._hosted.db.begin, most_bytes))

    async def run(self, job: Callable[[Session], T]) -> T:
        """Run ``job`` inside the transaction on the writer thread, and return its result.

        Raises the job's error, TransactionEnded or RequestTooLarge. Cancellation, and a few SQLite
        errors, end the transaction.
        """
        if self.over:
            raise TransactionEnded
        database = self._hosted.db
        self._stop_thinking()
        try:
            return await self._hosted.writer.run(lambda: database.within(job))
        except asyncio.CancelledError:  # pragma: no cover - cancellation race
            self.abandon()  # the rollback queues behind the job, which may still be running
            raise
        except CorruptFile as error:  # pragma: no cover - rare corruption
            self._turns.tasks.fail(error)
            raise TransactionEnded from error
        except RequestRefused as error:
            if self.over:  # a plain refusal would suggest that the transaction continues
                raise TransactionEnded from error
            raise
        finally:
            if not self.over and not database.holds:
                self.abandon()
            self._think()

    def commit(self, last: Callable[[Session], T]) -> Awaitable[T]:
        """Run ``last`` and commit. The awaitable yields its result once Raft has committed too.

        Any error ends the transaction: that of ``last``, TransactionEnded, RequestTooLarge,
        NotLeader (no effect) or OutcomeUnknown.
        """
        database = self._hosted.db
        return self._finish(lambda: (database.within(last), database.commit()))

    def reserve_space(self, size_bytes: int) -> None:
        """(writer) Reserve disk space for a replacement of this size; raises RequestRefused."""
        budget = self._hosted.db.budget
        if isinstance(budget, WriteBudget) and (
            refusal := budget.spend_space(size_bytes, size_bytes)
        ):
            raise refusal

    def replace(self, last: Callable[[Session], tuple[T, Replacement | None]]) -> Awaitable[T]:
        """Like ``commit``, but commit the pages that ``last`` returns instead of what was written.

        If ``last`` returns no pages, nothing is committed. ``last`` enforces
        ``max_replacement_bytes``. RequestTooLarge means that the disk is full.
        """
        database = self._hosted.db

        def replace() -> tuple[T, BatchOutcome]:
            result, replacement = database.within(last)
            if replacement is not None:
                return result, database.replace(replacement)
            database.abandon()
            return result, BatchOutcome([], None, database.position())

        return self._finish(replace)

    def _finish(self, commit: Callable[[], tuple[T, BatchOutcome]]) -> Awaitable[T]:
        if self.over:
            raise TransactionEnded
        database = self._hosted.db

        def finish() -> BatchOutcome:
            try:
                result, outcome = commit()
            except Fatal:
                raise  # pragma: no cover - disk error
            except DqliteError as error:  # a refusal, which rolls back the whole transaction
                database.abandon()
                return BatchOutcome([error], None, database.position())
            return BatchOutcome([result], outcome.batch, outcome.position)

        return self._turns.finish(finish)

    def abandon(self) -> None:
        """Roll back the transaction, unless it has already ended."""
        if not self.over:  # pragma: no branch - concurrent rollback
            self._turns.abandon()
