"""Who writes next: queued commands in batches, or one client's own transaction.

The `Pipeline` asks; what waits here is in order, bounded, and waits no longer than its time.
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
    """Give ``value`` as the answer, a DqliteError as its failure; once."""
    if answer.done():
        return
    if isinstance(value, DqliteError):
        answer.set_exception(value)
    else:
        answer.set_result(value)


def fail(answer: Answer[Any], error: Exception) -> None:
    """Give ``error`` as the answer, unless there is one."""
    if not answer.done():
        answer.set_exception(error)


class WriteQueue:
    """One database's queue. Event loop only."""

    def __init__(self, limits: ReplicaLimits, clock: Clock) -> None:
        self._limits = limits
        self._clock = clock
        self._timeout_s = limits.request_timeout_s
        self.waiting: deque[Request] = deque()
        self.size_bytes = 0

    def add(self, command: Any, size_bytes: int, deadline_s: float | None = None) -> Answer[Any]:
        """Put a command at the end; its answer is still to be given. Raises TooManyRequests.

        ``deadline_s`` is when it has waited too long; without it, a request's time from now.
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
        """Answer RequestTimeout to those that waited too long; they never ran."""
        now_s = self._clock.now_s()
        while self.waiting and self.waiting[0].deadline_s < now_s:
            request = self.waiting.popleft()
            self.size_bytes -= request.size_bytes
            fail(request.answer, RequestTimeout())

    def take(self, most: int) -> list[Request]:
        """Remove and return the next batch: at most so many, and not too large."""
        taken: list[Request] = []
        size_bytes = 0
        waiting = self.waiting
        while waiting and len(taken) < most:
            if taken and size_bytes + waiting[0].size_bytes > self._limits.batch_bytes_max:
                break
            request = waiting.popleft()
            self.size_bytes -= request.size_bytes
            if request.answer.done():  # the caller gave up; nothing has run
                continue
            size_bytes += request.size_bytes
            taken.append(request)
        return taken

    def give_back(self, taken: list[Request]) -> None:
        """Put what was taken in front again."""
        for request in reversed(taken):
            self.waiting.appendleft(request)
            self.size_bytes += request.size_bytes

    def fail(self, error: type[Exception]) -> None:
        """Answer ``error`` to everything that waits."""
        for request in self.waiting:
            fail(request.answer, error())
        self.waiting.clear()
        self.size_bytes = 0


_GATHER_FROM = 8  # commands expected from which on waiting for more pays
_ENOUGH = 0.9  # of those expected: a few always take longer


class Gathering:
    """Decides when queued commands do better to wait for others and share an entry.

    Every entry costs the whole cluster messages and disk writes, whatever its size. On top of an
    uncommitted batch only many commands, or large ones, are worth one. With nothing below, those
    whom the last batch answered are about to come again, so a short moment collects most of them. A
    client that is alone, or one of a few, never waits.

    Who is expected is counted anew at each commitment: those answered and those that queued up in
    the meantime. So a crowd that has gone costs one moment, and one that comes late is still
    counted.
    """

    def __init__(self, limits: ReplicaLimits, pump: Callable[[], None]) -> None:
        """``pump`` is called when the moment of waiting is over."""
        self._limits = limits
        self._pump = pump
        self.expected = 0  # one: a command comes alone, and nobody would join it in a moment
        self._timer: asyncio.TimerHandle | None = None
        self._over = False

    def committed(self, answered: int, queued: int) -> None:
        """A batch has answered so many; ``queued`` others are waiting already."""
        self.expected = answered + queued

    def waits(self, commands: int, size_bytes: int = 0, *, on_top: bool) -> bool:
        """Whether ``commands`` queued ones wait; ``on_top`` of a batch that is not committed.

        They have ``size_bytes``: a few large transactions are worth an entry as many small ones.
        If not, they are executed now, and those that come later have a moment of their own.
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
    """Who writes next: the batches of all, or one client's transaction. Event loop only."""

    def __init__(
        self,
        hosted: HostedDatabase,
        limits: ReplicaLimits,
        barrier: ReadBarrier,
        tasks: OwnedTasks,
        pump: Callable[[], None],
        transaction_bytes: Callable[[], int],
    ) -> None:
        """``pump`` is called when somebody else may have the next turn."""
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

    # --- what a client asks -----------------------------------------------------------------
    async def hold(self, limit_s: float) -> Transaction:
        """Give the writer to one client for ``limit_s``, longer if nobody waits for it.

        Raises NotLeader, LeaderChanged or RequestTimeout.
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
            if hold is self.current:  # its turn may have come in the moment of giving up
                hold.abandon()
            if isinstance(error, TimeoutError):
                raise RequestTimeout from None
            raise
        return hold

    @property
    def max_replacement_bytes(self) -> float:
        """The largest file that may replace the database: any size if it can be sent in parts."""
        max_bytes = self._transaction_bytes()
        return math.inf if max_bytes > self._limits.entry_frames_bytes_max else max_bytes

    def finish(self, last: Callable[[], BatchOutcome]) -> Answer[Any]:
        """Commit the present transaction: ``last`` does it, on the writer, when it may."""
        assert self.current is not None
        self.current.end()
        answer: Answer[Any] = Answer()
        self._last = Request(None, 0, answer, 0.0), last
        self._pump()
        return answer

    def abandon(self) -> None:
        """Roll the present transaction back; then others write again."""
        hold = self.current
        assert hold is not None
        hold.end()
        future = self._hosted.writer.run(self._hosted.db.abandon)

        def done(ended: asyncio.Future[None]) -> None:
            error = None if ended.cancelled() else ended.exception()
            if error is not None:
                self.tasks.fail(error)
            elif hold is self.current:  # else a rollback of everything came before
                self.current = None
                self._pump()

        future.add_done_callback(done)

    # --- what the pipeline asks -------------------------------------------------------------
    @property
    def wanted(self) -> bool:
        """Whether a transaction waits for the writer."""
        while self.waiting and self.waiting[0][1].done():
            self.waiting.popleft()  # the client gave up
        return bool(self.waiting)

    def is_next(self, queued: int) -> bool:
        """Whether a transaction comes before the ``queued`` commands: they take turns."""
        return self.wanted and (self.after_batch or not queued)

    def grant(self) -> None:
        """Give the writer to the next transaction."""
        hold, turn = self.waiting.popleft()
        self.current, self.after_batch = hold, False
        hold.granted(self._pump)
        turn.set_result(None)

    def last(self, queued: int) -> Last | None:
        """Return what commits the transaction, if it is to; end it if it is late and in the way."""
        last, self._last = self._last, None
        if last is not None:
            self.current = None
        elif self.current is not None and self.current.overdue and (queued or self.wanted):
            self.current.abandon()
        return last

    def fail(self, error: type[Exception]) -> None:
        """Whoever has the writer or waits for it is answered ``error``; the rest is rolled back."""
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
    """A transaction with which a client goes on over several calls (rule 10). Event loop only.

    It has the writer of its database to itself. It begins when nothing is speculative and a read
    round has shown that this member still leads, so it rests on committed state alone. The time in
    which its client may think is short, but it only ends when somebody waits: a client that thinks,
    or has vanished, is in nobody's way as long as it is alone.
    """

    def __init__(self, turns: Turns, hosted: HostedDatabase, limit_s: float) -> None:
        self._turns = turns
        self._hosted = hosted
        self._left_s = limit_s
        self._ends_s = 0.0  # while its client thinks: when that has lasted too long
        self._timer: asyncio.TimerHandle | None = None
        self._late: Callable[[], object] = bool
        self.overdue = False
        self.over = False
        self.database = hosted.status()
        self.machine = hosted.machine
        self.max_replacement_bytes = 0.0  # known once it has begun

    def granted(self, late: Callable[[], None]) -> None:
        """The writer is free for it: its time begins; ``late`` is called when that is over."""
        self._late = late
        self._think()

    def _think(self) -> None:
        """Its time passes until a statement runs."""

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
            # Not what the timer says: uvloop's does not know when nothing was left.
            self._left_s = max(0.0, self._ends_s - asyncio.get_running_loop().time())

    def end(self) -> None:
        """Nothing more can be done in it."""
        self.over = True
        self._stop_thinking()

    async def begin(self, most_bytes: int) -> None:
        """Open the transaction; it may change so many bytes of pages."""
        if self.over:
            raise TransactionEnded
        self.database = self._hosted.status()
        self.max_replacement_bytes = self._turns.max_replacement_bytes
        await self._hosted.writer.run(partial(self._hosted.db.begin, most_bytes))

    async def run(self, job: Callable[[Session], T]) -> T:
        """Run ``job`` in it, on the writer; a few errors of SQLite end it.

        Raises what the job raises, TransactionEnded, or RequestTooLarge. To cancel it ends all.
        """
        if self.over:
            raise TransactionEnded
        database = self._hosted.db
        self._stop_thinking()
        try:
            return await self._hosted.writer.run(lambda: database.within(job))
        except asyncio.CancelledError:
            self.abandon()  # behind the job, which may still run: nobody may look at it meanwhile
            raise
        except CorruptFile as error:
            self._turns.tasks.fail(error)
            raise TransactionEnded from error
        except RequestRefused as error:
            if self.over:  # others ended it meanwhile: whoever hears of the refusal alone goes on
                raise TransactionEnded from error
            raise
        finally:
            if not self.over and not database.holds:
                self.abandon()
            self._think()

    def commit(self, last: Callable[[Session], T]) -> Awaitable[T]:
        """Run ``last``, then commit; ``last``'s result is the answer, once Raft has committed too.

        What is raised ends the transaction: what ``last`` raises, TransactionEnded,
        RequestTooLarge, NotLeader without effect, or OutcomeUnknown.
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
                raise
            except DqliteError as error:  # an answer; nothing of the transaction is left
                database.abandon()
                return BatchOutcome([error], None, database.position())
            return BatchOutcome([result], outcome.batch, outcome.position)

        return self._turns.finish(finish)

    def abandon(self) -> None:
        """Roll it back, unless it is over."""
        if not self.over:
            self._turns.abandon()
