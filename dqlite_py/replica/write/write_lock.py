"""A database's write lock, and the interactive transactions that hold it across several requests.

Transactions get the lock in the order of their arrival, and alternate with batches from the ``WriteQueue``.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from dqlite_py.errors import (
    CorruptFile,
    DqliteError,
    Fatal,
    RequestRefused,
    RequestTimeout,
    TransactionEnded,
)
from dqlite_py.lib.loop.deadlines import time_left_s
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Worker
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.read_index import ReadBarrier
from dqlite_py.replica.sqlite.database import BatchOutcome
from dqlite_py.replica.sqlite.read_snapshots import NO_SNAPSHOT_MEMORY, ReadSnapshot
from dqlite_py.replica.sqlite.replacement import ReplacementSource
from dqlite_py.replica.sqlite.writers import WriterConnections
from dqlite_py.replica.storage.hosted_database import HostedDatabase, SpeculativeBatch, WriteRequest
from dqlite_py.replica.write.write_budget import WriteBudget
from dqlite_py.replica.write.write_queue import database_locked_error, fail_promise


@dataclass(slots=True, eq=False)
class _WaitingTransaction:
    """An interactive transaction in the queue for the write lock."""

    transaction: InteractiveTransaction
    lock_granted: asyncio.Future[None]
    busy_deadline_s: float
    has_joined_barrier: bool = False

    def fail(self, error: Exception) -> None:
        """End the wait with ``error``, unless it has already ended."""
        if not self.lock_granted.done():
            self.lock_granted.set_exception(error)


class WriteLockScheduler:
    """Alternates a database's write lock between two kinds of writers. Event loop only.

    One kind is a batch of queued commands. The other is an interactive transaction, which spans
    several requests of one client.
    """

    def __init__(
        self,
        hosted: HostedDatabase,
        env: ReplicaEnv,
        barrier: ReadBarrier,
        pump: Callable[[], None],
        transaction_bytes: int,
        end_commit_delay: Callable[[], object],
    ) -> None:
        """Create a scheduler.

        It calls ``pump`` whenever the write pipeline may be able to start new work, and
        ``end_commit_delay`` when commits must no longer wait for further ones to share their log entry.
        """
        self.end_commit_delay = end_commit_delay
        self._pending_barriers = 0  # transactions that have joined a read barrier which has not ended
        self._was_last_pipelined = False  # the last transaction that got the write lock
        self._max_transaction_bytes = transaction_bytes
        self._hosted = hosted
        self._limits = env.limits
        self.clock = env.clock
        self._barrier = barrier
        self.tasks = env.tasks
        self._run_next_batch = pump
        self.waiting_transactions: deque[_WaitingTransaction] = deque()
        self.batch_ran_last = True  # a batch has run since the last transaction
        self.current_transaction: InteractiveTransaction | None = None
        self._pending_commit: PendingCommit | None = None
        self.job_count = 0  # how many jobs its transactions have started
        self.epoch = 0  # how often the pipeline has stopped
        self.progress = asyncio.Event()  # see ``notify_progress``

    # --- called for clients -----------------------------------------------------------------------
    async def begin_transaction(
        self, limit_s: float, busy_timeout_s: float = math.inf, *, is_pipelined: bool = False
    ) -> InteractiveTransaction:
        """Wait for the write lock, and begin a transaction that spans several requests of one client.

        Once the client has been idle for ``limit_s`` without a break, the transaction is rolled
        back if another writer is waiting. Raises NotLeader, TransactionEnded, TooManyRequests,
        RequestTimeout, or StatementError if the database is still locked after ``busy_timeout_s``.
        See ``InteractiveTransaction`` for ``is_pipelined``.
        """
        transaction = InteractiveTransaction(self, self._hosted, limit_s, is_pipelined=is_pipelined)
        lock_granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = _WaitingTransaction(transaction, lock_granted, self.clock.now_s() + busy_timeout_s)
        self.waiting_transactions.append(waiting)
        if self._pending_barriers:  # it may share their round; across slow links, a later one would delay it
            self._join_barrier(waiting)
        self._join_barrier_if_due()
        self._run_next_batch()
        try:
            async with asyncio.timeout(min(self._limits.request_timeout_s, time_left_s())):
                await lock_granted
            transaction.begin(self._max_transaction_bytes)
        except BaseException as error:
            # The lock may have been granted just before the error.
            if transaction is self.current_transaction:  # pragma: no cover - cancellation race
                transaction.roll_back()
            if isinstance(error, TimeoutError):
                raise RequestTimeout from None
            raise
        return transaction

    def _join_barrier_if_due(self) -> None:
        """Start a read barrier for all waiting transactions that lack one, once one of them is first or second.

        A long queue thus shares one barrier, which runs while the transactions ahead have the lock.
        The barrier may end long before the lock is granted. That is safe: even if this leader is
        deposed in between, the state that a transaction sees was current after its arrival.
        """
        if all(waiting.has_joined_barrier for waiting in islice(self.waiting_transactions, 2)):
            return
        for waiting in self.waiting_transactions:
            if not waiting.has_joined_barrier:
                self._join_barrier(waiting)

    def _join_barrier(self, waiting: _WaitingTransaction) -> None:
        waiting.has_joined_barrier = True
        self._pending_barriers += 1
        self._barrier.join(partial(self._on_leader_confirmed, waiting))

    def _on_leader_confirmed(self, waiting: _WaitingTransaction, error: Exception | None) -> None:
        self._pending_barriers -= 1
        waiting.transaction.record_barrier(is_confirmed=error is None)
        if error is not None:
            waiting.fail(error)
        self.notify_progress()
        # Not immediately: the caller may be in the middle of applying an entry.
        asyncio.get_running_loop().call_soon(self._run_next_batch)

    def notify_progress(self) -> None:
        """Wake the tasks that wait for ``progress``: a batch has committed, a barrier has ended, or the
        pipeline has stopped.
        """
        self.progress.set()
        self.progress.clear()

    @property
    def is_lock_held(self) -> bool:
        """Whether a transaction holds the write lock and has not begun to commit or roll back."""
        return self.current_transaction is not None and not self.current_transaction.has_ended

    def commit_current(self, last: Callable[[], BatchOutcome]) -> Promise[Any]:
        """Queue the commit of the transaction that holds the write lock, and return a promise for its result.

        ``last`` performs the SQLite commit. The write pipeline runs it on the writer thread.
        """
        assert self.current_transaction is not None
        self.current_transaction.mark_ended()
        promise: Promise[Any] = Promise()
        self._pending_commit = WriteRequest(None, 0, promise, 0.0), last
        self._run_next_batch()
        return promise

    def roll_back_current(self) -> None:
        """Roll back the current transaction, then release the write lock."""
        transaction = self.current_transaction
        assert transaction is not None
        transaction.mark_ended()
        self.end_commit_delay()
        future = self._hosted.writer.run(self._hosted.db.abort_transaction)

        def done(ended: asyncio.Future[None]) -> None:
            error = None if ended.cancelled() else ended.exception()
            if error is not None:
                self.tasks.fail(error)
            has_ended = error is None or isinstance(error, CorruptFile)
            if has_ended and transaction is self.current_transaction:  # pragma: no branch - concurrent rollback
                # Otherwise the pipeline was stopped meanwhile.
                self.current_transaction = None
                self._run_next_batch()

        future.add_done_callback(done)

    # --- called by the pipeline -------------------------------------------------------------------
    @property
    def has_waiting_transaction(self) -> bool:
        """Whether an interactive transaction is waiting for the write lock."""
        while self.waiting_transactions and self.waiting_transactions[0].lock_granted.done():
            self.waiting_transactions.popleft()  # its client was cancelled or timed out
        return bool(self.waiting_transactions)

    def is_transaction_next(self, queued: int) -> bool:
        """Return whether a waiting interactive transaction gets the write lock before the queued commands do."""
        if self.has_waiting_transaction:
            self._join_barrier_if_due()  # the transactions ahead may have given up
        if not self.has_waiting_transaction:  # the barrier may have refused all of them
            return False
        first = self.waiting_transactions[0].transaction
        return (first.is_leader_confirmed or first.is_pipelined) and (self.batch_ran_last or not queued)

    @property
    def expects_more_pipelined_commits(self) -> bool:
        """Whether the last writer was a pipelined transaction, and at least two more of them are next.

        With fewer, a delay of its log entry would leave the writer idle during the replication.
        """
        if self.batch_ran_last or not (self._was_last_pipelined and self.has_waiting_transaction):
            return False
        return [waiting.transaction.is_pipelined for waiting in islice(self.waiting_transactions, 2)] == [True, True]

    def may_grant_write_lock(self) -> bool:
        """Return whether the next transaction may begin on top of the batches that are still uncommitted."""
        speculation, limits = self._hosted.speculation, self._limits
        if not speculation:
            return True
        if not self.waiting_transactions[0].transaction.is_pipelined:
            return False
        pages = speculation[-1].wal_position.max_frame - speculation[0].wal_position.max_frame
        is_small = pages * self._hosted.record.page_size < limits.max_pipelined_transaction_bytes
        uncommitted = self._hosted.batch_number - speculation[0].batch_number + 1  # an entry can have several
        return is_small and uncommitted < limits.max_pipelined_transactions

    def refuse_busy(self) -> None:
        """Fail the waiting transactions whose busy timeout has passed with SQLITE_BUSY."""
        now_s = self.clock.now_s()
        for waiting in self.waiting_transactions:
            if waiting.busy_deadline_s <= now_s:
                waiting.fail(database_locked_error())
        self.waiting_transactions = deque(
            waiting for waiting in self.waiting_transactions if not waiting.lock_granted.done()
        )

    def refuse_waiting(self, error: type[Exception]) -> None:
        """Fail all transactions that wait for the write lock."""
        while self.has_waiting_transaction:
            self.waiting_transactions.popleft().fail(error())

    def grant_write_lock(self) -> None:
        """Give the write lock to the next waiting transaction."""
        waiting = self.waiting_transactions.popleft()
        self.current_transaction, self.batch_ran_last = waiting.transaction, False
        self._was_last_pipelined = waiting.transaction.is_pipelined
        waiting.lock_granted.set_result(None)
        self._join_barrier_if_due()

    def take_pending_commit(self, queued: int) -> PendingCommit | None:
        """Remove and return the commit request of the transaction that holds the write lock, or None.

        If the transaction has instead exceeded its idle time limit and other writers are waiting,
        it is rolled back.
        """
        last, self._pending_commit = self._pending_commit, None
        if last is not None:
            self.current_transaction = None
        elif (
            self.current_transaction is not None
            and self.current_transaction.is_overdue
            and (queued or self.has_waiting_transaction)
        ):
            self.current_transaction.has_timed_out = True
            self.current_transaction.roll_back()
        return last

    def fail_all(self, error: type[Exception]) -> None:
        """End the current transaction, and fail its commit and all waiters with ``error``.

        The caller must roll back the database.
        """
        self.epoch += 1
        self.notify_progress()
        current, self.current_transaction = self.current_transaction, None
        if current is not None:
            current.mark_ended()
        last, self._pending_commit = self._pending_commit, None
        if last is not None:
            fail_promise(last[0].promise, error())
        self.refuse_waiting(error)


T = TypeVar("T")
PendingCommit = tuple[WriteRequest, Callable[[], BatchOutcome]]


class InteractiveTransaction:
    """A transaction that spans several requests of one client. Event loop only.

    It holds the database's write lock. It begins only when all earlier writes are committed and a
    read barrier has confirmed the leadership, so it sees only committed state (invariant "exclusive
    transaction"). Each pause between two of the client's requests is limited, but the limit is
    enforced only when another writer is waiting.

    A pipelined transaction waits for neither, so it may see state that is stale or will be rolled
    back. Its commit succeeds only if that state was valid. Whatever else the caller learns from it is
    provisional until ``wait_until_confirmed`` returns.
    """

    def __init__(
        self, scheduler: WriteLockScheduler, hosted: HostedDatabase, limit_s: float, *, is_pipelined: bool
    ) -> None:
        self._scheduler = scheduler
        self.is_pipelined = is_pipelined
        self.is_leader_confirmed = False  # by a read barrier that began after the transaction arrived
        self._has_barrier_failed = False
        self._epoch = scheduler.epoch
        self._predecessor: SpeculativeBatch | None = None  # the newest batch uncommitted at ``begin``
        self._snapshot: ReadSnapshot | None = None  # see ``committed_snapshot``
        self._max_bytes = 0
        self._has_sqlite_begun = False  # writer thread only
        self._hosted = hosted
        self._idle_limit_s = limit_s
        self._overdue_at_s = math.inf  # finite only while the client is idle
        self.has_ended = False
        self.has_timed_out = False  # it was rolled back because it was idle while another writer waited
        self.began_between_entries = False  # it sees commits that had no log entry yet
        self.database = hosted.status()
        self.machine = hosted.machine

    @property
    def is_idle(self) -> bool:
        """Whether the transaction waits for its client's next request."""
        return self._overdue_at_s < math.inf

    @property
    def is_overdue(self) -> bool:
        """Whether the client's current pause has exceeded the idle limit."""
        return self._overdue_at_s <= self._scheduler.clock.now_s()

    @property
    def has_pipeline_stopped(self) -> bool:
        """Whether the transaction can no longer commit, usually because of a leader change. Thread-safe."""
        return self._epoch != self._scheduler.epoch

    @property
    def writer_thread(self) -> Worker:
        """The thread that runs the writes of the transaction's database."""
        return self._hosted.writer

    @property
    def writer_connections(self) -> WriterConnections:
        """(on the writer thread, in a job of ``run``) The writer connections of the transaction's database."""
        return self._hosted.db.writer_connections

    def _start_pause(self) -> None:
        self._overdue_at_s = self._scheduler.clock.now_s() + self._idle_limit_s

    def keep_alive(self) -> None:
        """Restart the client's current pause, if it is idle."""
        if self.is_idle:
            self._start_pause()

    def mark_ended(self) -> None:
        """Mark the transaction as ended, so that it accepts no further statements."""
        self.has_ended = True
        if self._snapshot is not None:
            self._snapshot.close()

    def committed_snapshot(self) -> ReadSnapshot | None:
        """Return a snapshot of the committed state, or None if all earlier writes are committed.

        All calls return the same snapshot. It is closed when the transaction ends, or when a
        checkpoint overtakes it. It is known to be current after ``wait_until_leader_confirmed``.
        """
        if self.has_ended or self._predecessor is None or self._predecessor.is_resolved:
            return None
        if self._snapshot is None:
            self._snapshot = self._hosted.db.open_read_snapshot(self._scheduler, NO_SNAPSHOT_MEMORY)
        return self._snapshot

    def begin(self, max_bytes: int) -> None:
        """Begin the transaction, which has the write lock and may change up to ``max_bytes`` of pages."""
        if self.has_ended:
            raise TransactionEnded
        hosted = self._hosted
        self._predecessor = hosted.speculation[-1] if hosted.speculation else None
        self.began_between_entries = self._predecessor is not None and not self._predecessor.index
        self.database = replace(hosted.status(), last_write_index=hosted.visible_write_index)
        self._max_bytes = max_bytes
        self._start_pause()

    def record_barrier(self, *, is_confirmed: bool) -> None:
        """Record the end of the read barrier that began when the transaction arrived."""
        # After the pipeline has stopped, the barrier may have been confirmed by another leader.
        self.is_leader_confirmed = is_confirmed and self._epoch == self._scheduler.epoch
        self._has_barrier_failed = not self.is_leader_confirmed

    async def wait_until_confirmed(self) -> None:
        """Wait until the state on which the transaction began is known to be committed and current.

        This also works after the transaction has ended. If that cannot be established, it rolls the
        transaction back and raises TransactionEnded.
        """
        self._scheduler.end_commit_delay()
        await self._wait_for(self._predecessor)

    async def wait_until_leader_confirmed(self) -> None:
        """Wait like ``wait_until_confirmed``, but not for the commit of earlier writes."""
        await self._wait_for(None)

    async def _wait_for(self, predecessor: SpeculativeBatch | None) -> None:
        scheduler = self._scheduler
        while not (self.is_leader_confirmed and (predecessor is None or predecessor.is_resolved)):
            if self._has_barrier_failed or self._epoch != scheduler.epoch:
                self.roll_back()
                raise TransactionEnded
            self._overdue_at_s = math.inf  # the client is waiting, not idle
            try:
                await scheduler.progress.wait()
            finally:
                self._start_pause()

    def _run_job(self, job: Callable[[SqlConnection], T]) -> T:
        """(on the writer thread) Run a job. The first one begins the SQLite transaction, to save a thread hop."""
        database = self._hosted.db
        if not self._has_sqlite_begun:
            self._has_sqlite_begun = True
            database.begin(self._max_bytes)
        return database.run_in_transaction(job)

    async def run(self, job: Callable[[SqlConnection], T]) -> T:
        """Run ``job`` inside the transaction on the writer thread, and return its result.

        Raises the job's error, TransactionEnded or RequestTooLarge. Cancellation, and a few SQLite
        errors, end the transaction.
        """
        if self.has_ended:
            raise TransactionEnded
        database, self._hosted.recently_used = self._hosted.db, True
        self._overdue_at_s = math.inf
        self._scheduler.job_count += 1
        try:
            return await self._hosted.writer.run(partial(self._run_job, job))
        except asyncio.CancelledError:  # pragma: no cover - cancellation race
            self.roll_back()  # the rollback queues behind the job, which may still be running
            raise
        except CorruptFile as error:  # pragma: no cover - rare corruption
            self._scheduler.tasks.fail(error)
            raise TransactionEnded from error
        except RequestRefused as error:
            if self.has_ended:  # a plain refusal would suggest that the transaction continues
                raise TransactionEnded from error
            raise
        finally:
            if not self.has_ended and not database.can_continue_transaction:
                self.roll_back()
            self._start_pause()

    def commit(self, last: Callable[[SqlConnection], T]) -> Awaitable[T]:
        """Run the function ``last`` in the transaction, then commit; the awaitable yields the function's result.

        The result is available once Raft has committed the transaction. Any error ends the
        transaction. The possible errors are those of ``last``, TransactionEnded, RequestTooLarge,
        NotLeader (no effect) and OutcomeUnknown.
        """
        database = self._hosted.db
        return self._finish(lambda: (self._run_job(last), database.commit()))

    def reserve_replacement_space(self, size_bytes: int) -> None:
        """(on the writer thread) Reserve disk space for replacing the database's contents by a file of ``size_bytes``.

        Raises RequestRefused if a member lacks the space.
        """
        budget = self._hosted.db.budget
        if isinstance(budget, WriteBudget) and (refusal := budget.check_free_space(size_bytes, size_bytes)):
            raise refusal

    def replace_contents_and_commit(
        self, last: Callable[[SqlConnection], tuple[T, ReplacementSource | None]]
    ) -> Awaitable[T]:
        """Replace the database's whole contents and commit, discarding this transaction's writes.

        The function ``last`` runs in the transaction. It returns a pair: a result for the caller,
        and the source of the new pages. The returned awaitable yields that result. If the source is
        None, nothing is committed. The errors are those of ``commit``, but RequestTooLarge means
        that the disk is full.
        """
        database = self._hosted.db

        def replace() -> tuple[T, BatchOutcome]:
            result, replacement = self._run_job(last)
            if replacement is not None:
                return result, database.replace_contents(replacement)
            database.abort_transaction()
            return result, BatchOutcome([], None, database.position())

        return self._finish(replace)

    def _finish(self, commit: Callable[[], tuple[T, BatchOutcome]]) -> Awaitable[T]:
        if self.has_ended:
            raise TransactionEnded
        database = self._hosted.db

        def finish() -> BatchOutcome:
            try:
                result, outcome = commit()
            except Fatal:
                raise  # pragma: no cover - disk error
            except DqliteError as error:  # a refusal, which rolls back the whole transaction
                database.abort_transaction()
                return BatchOutcome([error], None, database.position())
            return BatchOutcome([result], outcome.batch, outcome.position)

        return self._scheduler.commit_current(finish)

    def roll_back(self) -> None:
        """Roll back the transaction, unless it has already ended."""
        if not self.has_ended:  # pragma: no branch - concurrent rollback
            self._scheduler.roll_back_current()
