"""The leader's write pipeline for one database: queue, batch, execute, propose, respond.

Up to ``max_batches_in_flight`` batches can be executed but uncommitted, so the next batch runs in
SQLite while the previous one replicates. A result is released only when the entry that it depends
on is committed (invariant "respond after commit"). A batch is executed and proposed once. If
leadership is lost after the proposal, its outcome is unknown and the server does not retry it.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from dqlite_py.errors import (
    BatchTooLarge,
    CorruptFile,
    LeaderChanged,
    NoSpace,
    NotLeader,
    ReadInterrupted,
    RequestRefused,
    RequestTooLarge,
    TooManyRequests,
)
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.read_index import ReadBarrier
from dqlite_py.replica.sqlite.database import BatchOutcome
from dqlite_py.replica.sqlite.statement_errors import StatementAbandoned
from dqlite_py.replica.storage.hosted_database import HostedDatabase, SpeculativeBatch, WriteRequest
from dqlite_py.replica.write.commit_group import CommitGroup, MergeableCommit
from dqlite_py.replica.write.space_ledger import FixedReservation, SpaceLedger
from dqlite_py.replica.write.write_budget import disk_cost_of, write_budget_for
from dqlite_py.replica.write.write_lock import WriteLockScheduler
from dqlite_py.replica.write.write_queue import GroupCommitDelay, WriteQueue, fail_promise, resolve_promise
from dqlite_py.vfs import frames

# The outcome, the entry's metadata and its pages. These are empty if there are none, or if they need several entries.
ExecutedBatch = tuple[BatchOutcome, bytes, bytes | MergeableCommit]
_RETRY_S = 0.05
_TOO_LARGE: type[RequestRefused] = RequestTooLarge


class PipelineOwner(Protocol):
    """The component that starts and stops a write pipeline, which is ``Leadership``."""

    def roll_back_speculation(self, hosted: HostedDatabase) -> None:
        """Stop a database's write pipeline, and roll back its executed but uncommitted writes.

        The pipeline calls this when Raft refuses to accept a batch of writes as a log entry.
        """


class WritePipeline:
    """Group commit for one database. Event loop only; batches execute on the writer thread."""

    def __init__(
        self,
        env: ReplicaEnv,
        hosted: HostedDatabase,
        driver: RaftDriver,
        barrier: ReadBarrier,
        wal_capacity: asyncio.Event,
        owner: PipelineOwner,
        ledger: SpaceLedger,
    ) -> None:
        """Create a stopped pipeline.

        The event ``wal_capacity`` is set while the in-memory WALs are below their limit.
        """
        self._hosted = hosted
        self._machine = hosted.machine
        self._limits = env.limits
        self._driver = driver
        self._barrier = barrier
        self._applied = env.applied
        self._wal_capacity = wal_capacity
        self._tasks = env.tasks
        self._roll_back = owner.roll_back_speculation
        self._max_transaction_bytes = env.limits.max_entry_frames_bytes
        # etcd's writes must stay short, so only deletions may have parts; see ``_begin_long_batch``.
        if not self._machine.has_derived_state:
            self._max_transaction_bytes = max(self._max_transaction_bytes, env.limits.max_transaction_frames_bytes)
        self._clock = env.clock
        self._progress_s = 0.0  # when a long batch last advanced; infinite while it executes
        self._ledger = ledger
        self._budget = hosted.db.budget = write_budget_for(hosted, ledger, env.limits)
        self._command_bytes, self._began_s = 0, 0.0  # of the executing batch
        self._queue = self.queue = WriteQueue(env.limits, env.clock)
        self._steps = WriteQueue(env.limits, env.clock)
        self._step_next = True  # other commands have run since the last maintenance step
        self._executing: list[WriteRequest] | None = None
        self._run_scheduled = self._nested = self._paused = False
        self.term = 0  # the term in which batches execute; 0 while the pipeline is stopped
        self._epoch = 0
        self._opened = False
        self._batch_delay = GroupCommitDelay(env.limits, self.run_next_batch)
        self._gates = 0
        self._owes_abort = False
        self._max_batch_commands = env.limits.max_batch_commands
        self.writer_scheduler = WriteLockScheduler(
            hosted, env, barrier, self.run_next_batch, self._max_transaction_bytes, self._propose_group
        )
        self._group: tuple[CommitGroup, asyncio.TimerHandle] | None = None  # and the timer that proposes it
        # A group is encoded on the event loop. It ends before it has twice this size.
        self._group_bytes = min(env.limits.max_inline_job_bytes, env.limits.max_entry_frames_bytes) // 2
        self._drained: list[asyncio.Future[None]] = []
        self._on_open: Callable[[], None] | None = None
        self._is_connecting = False
        hosted.has_pending_writes = self._has_pending_writes

    # --- leadership -------------------------------------------------------------------------
    @property
    def pending_commands(self) -> int:
        """The number of commands that are queued, executing or not yet committed."""
        proposed = sum(len(batch.requests) for batch in self._hosted.speculation)
        waiting = len(self._queue.waiting) + len(self._steps.waiting)
        return waiting + len(self._executing or ()) + proposed

    def _has_pending_writes(self) -> bool:
        scheduler = self.writer_scheduler
        has_writer = scheduler.current_transaction is not None or scheduler.has_waiting_transaction
        return has_writer or bool(self.pending_commands or self._hosted.speculation) or self._executing is not None

    @property
    def unfinished_position(self) -> int | None:
        """A number that changes as unfinished writes advance; None if there are none, or they wait for a client."""
        scheduler, position = self.writer_scheduler, self._hosted.batch_number
        if (holder := scheduler.current_transaction) is None:
            return position if self.pending_commands or scheduler.waiting_transactions else None
        if holder.has_ended or self._gates or not self._wal_capacity.is_set():
            return position
        return None if holder.is_idle else position + scheduler.job_count

    def start(self, term: int, on_open: Callable[[], None]) -> None:
        """Start executing writes in ``term``.

        The leader's no-op entry of that term must already be applied locally.

        The first transaction runs ``StateMachine.open``, and ``on_open`` is called when it has
        committed.
        """
        assert not self._hosted.speculation
        assert self._executing is None
        self.term = term
        self._epoch += 1
        self._opened = False
        self._on_open = on_open
        self._max_batch_commands = self._limits.max_batch_commands
        self._owes_abort = self._hosted.partial_indexes is not None  # a multi-part transaction was rolled back
        self._continue()

    def _continue(self) -> None:
        """Propose the pending abort and the next batch, but not during a pause: no entry may follow a drop."""
        if self._owes_abort and self.term and not self._gates:
            self._owes_abort = False
            abort = entries.encode_transaction_abort(self._hosted.record.creation_index, self.term)
            if self._driver.propose(self.term, abort) is None:
                self._roll_back(self._hosted)  # if this member stays the leader, the restart proposes it again
            self._driver.schedule_outputs()
        self.run_next_batch()

    def stop(self) -> bool:
        """Stop executing, fail all requests, and return whether the database must be rolled back.

        Requests that were already proposed fail with LeaderChanged, as their outcome is unknown.
        All other requests had no effect and fail with NotLeader, so they may be sent to another
        member. That includes a large transaction of which only some log entries were proposed.
        """
        proposed = list(self._hosted.speculation)
        self._hosted.speculation.clear()
        speculative = bool(proposed or self.writer_scheduler.current_transaction) or self._executing is not None
        self.term = 0
        self._epoch += 1
        self._on_open = None
        for batch in proposed:
            for request in batch.requests:
                fail_promise(request.promise, LeaderChanged() if batch.index else NotLeader())
        self._take_group()
        for request in self._executing or ():
            fail_promise(request.promise, NotLeader())
        self._queue.fail_all(NotLeader)
        self._steps.fail_all(NotLeader)
        self.writer_scheduler.fail_all(NotLeader)
        self._executing = None
        if self._budget is not None:
            self._budget.release()
        self._ledger.reservations.pop(self._hosted.record.creation_index, None)
        self._check_drained()
        return speculative

    # --- requests ---------------------------------------------------------------------------
    def submit(
        self,
        command: Any,
        size_bytes: int,
        deadline_s: float | None = None,
        *,
        is_maintenance_step: bool = False,
        busy_deadline_s: float = math.inf,
        left_s: float | None = None,
    ) -> Promise[Any]:
        """Queue a command, and return a promise that resolves once its result is committed.

        A maintenance step is one step of a long job, such as a compaction. It gets its own log
        entry and is never delayed for batching. Steps alternate with batches of other commands, so
        that a client waits for at most one step.

        The promise fails with RequestTimeout if the command has not run by ``deadline_s``, and with
        SQLITE_BUSY if it still waits for another writer at ``busy_deadline_s``. ``left_s`` replaces
        the deadline of the current request. Raises TooManyRequests if the queue is full, or NotLeader.
        """
        if not self.term:
            raise NotLeader
        queue = self._steps if is_maintenance_step else self._queue
        promise = queue.add(command, size_bytes, deadline_s, busy_deadline_s, left_s)
        if self._executing is None and not self._run_scheduled:
            if self._hosted.speculation or self._batch_delay.expected_commands > 1:
                self._run_scheduled = True  # batch all commands of this event loop iteration
                asyncio.get_running_loop().call_soon(self._run_at_end_of_iteration)
            else:
                self.run_next_batch()
        return promise

    def _run_at_end_of_iteration(self) -> None:
        self._run_scheduled = False
        self.run_next_batch()

    def expire_requests(self) -> None:
        """Fail the waiting requests whose busy timeout or deadline has passed. They never ran.

        Call this every tick. It also ends an overdue transaction that other writers wait for, and
        retries writes that were paused because a disk is nearly full.
        """
        scheduler = self.writer_scheduler
        if self._paused or scheduler.is_lock_held:
            self._paused = False
            self.run_next_batch()
        # A busy timeout covers only the wait for other writers, so that even 0 succeeds without them.
        is_locked = scheduler.is_lock_held or self._executing is not None or self._hosted.speculation
        if is_locked and self._opened and not self._machine.has_derived_state:
            self._queue.refuse_busy()
            scheduler.refuse_busy()
        if self._queue.waiting and self.is_long_batch_advancing(self._limits.election_timeout_s):
            deadline_s = self._clock.now_s() + self._limits.request_timeout_s
            for request in self._queue.waiting:  # a large deletion must not time out behind another
                if request.command.may_run_long:
                    request.deadline_s = deadline_s
        self._queue.expire()
        self._steps.expire()

    # --- pausing (checkpoints and snapshots) --------------------------------------------------
    def pause_batches(self) -> None:
        """Stop starting batches until the matching ``resume_batches``. Calls may be nested."""
        self._gates += 1

    def resume_batches(self) -> None:
        """Undo one ``pause_batches``, and start the next batch if no other pause remains."""
        assert self._gates > 0
        self._gates -= 1
        self._continue()

    def wait_drained(self) -> asyncio.Future[None]:
        """Return a future that completes when no batch is executing or uncommitted."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._drained.append(waiter)
        self._check_drained()
        return waiter

    def is_long_batch_advancing(self, within_s: float) -> bool:
        """Return whether a large deletion is executing, or has proposed a log entry in the last ``within_s``."""
        return self._hosted.has_long_batch and self._clock.now_s() - self._progress_s < within_s

    def _check_drained(self) -> None:
        if self._drained and self._executing is None and not self._hosted.speculation:
            waiters, self._drained = self._drained, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    # --- executing --------------------------------------------------------------------------
    def run_next_batch(self) -> None:
        """Execute the next batch if one may start now. An unexpected error stops the replica."""
        if not self.term or self._executing is not None:
            return
        queued, scheduler = (len(self._queue.waiting) + len(self._steps.waiting), self.writer_scheduler)
        if self._budget is not None and scheduler.current_transaction is None:
            self._budget.release()
        if self._opened and not queued and scheduler.current_transaction is None and not scheduler.waiting_transactions:
            return  # the common case with few clients
        try:
            self._run_next_batch(queued, scheduler)
        except Exception as error:
            self._tasks.fail(error)

    def _run_next_batch(self, queued: int, scheduler: WriteLockScheduler) -> None:
        hosted = self._hosted
        # The opening transaction ignores the WAL limit. Until it commits, a new leader serves
        # nothing, not even a drop that would free memory.
        opens = not self._opened and self._machine.has_derived_state
        if hosted.is_rolling_back or self._gates or not (self._wal_capacity.is_set() or opens):
            return
        if scheduler.current_transaction is not None:
            last = scheduler.take_pending_commit(queued)
            if last is not None:
                may_merge = self._group is not None or scheduler.expects_more_pipelined_commits
                self._execute([last[0]], last[1], may_merge=may_merge)
            return
        if not hosted.is_connected:
            if not self._is_connecting and self._has_pending_writes():
                self._is_connecting = True
                self._tasks.spawn(self._connect())
            return
        hosted.recently_used = True
        if not self._opened and (queued or self._machine.has_derived_state or scheduler.has_waiting_transaction):
            if not hosted.speculation:  # otherwise the opening transaction is in flight
                self._execute_commands([])
            return
        if self._budget is not None and self._ledger.are_sql_writes_paused:
            self._paused = True
            return
        if scheduler.waiting_transactions and scheduler.is_transaction_next(queued):
            if scheduler.may_grant_write_lock():
                if self._budget is not None:
                    self._budget.reserve()
                scheduler.grant_write_lock()
            return
        if self._group is not None and not self._propose_group():
            return
        # Allow one more batch, so that commands between two steps do not delay the next step.
        max_in_flight = self._limits.max_batches_in_flight + bool(self._steps.waiting)
        if len(hosted.speculation) >= max_in_flight:
            return
        batch_requests = self._next_batch()
        if batch_requests:
            scheduler.batch_ran_last = True
            self._execute_commands(batch_requests)
        elif queued and not (self._queue.waiting or self._steps.waiting):
            self.run_next_batch()  # all commands were dropped, so a waiting transaction is next

    async def _connect(self) -> None:
        """Open the database's connections for the waiting writes, or refuse those writes."""
        try:
            await self._hosted.open_connections()
        except TooManyRequests:
            self._queue.fail_all(TooManyRequests)
            self._steps.fail_all(TooManyRequests)
            self.writer_scheduler.refuse_waiting(TooManyRequests)
        except ReadInterrupted:  # the database is being closed, which stops the pipeline first
            return
        except CorruptFile as error:
            if not self._hosted.try_repair(error):
                raise
            if self.term:
                self._roll_back(self._hosted)  # the next leader has an intact file
            return
        finally:
            self._is_connecting = False
        self.run_next_batch()

    def _next_batch(self) -> list[WriteRequest]:
        """Dequeue the requests to execute next: one step of a maintenance job, or a batch of client commands.

        The two kinds alternate. The result is empty while commands are waiting for more to join
        their batch. No maintenance step starts while the WAL has many pages that are not
        checkpointed, because the step could fill the WAL and block all writes.
        """
        queued, steps, db = len(self._queue.waiting), self._steps, self._hosted.db
        unsaved_bytes = db.wal_bytes - db.checkpointed_wal_bytes if steps.waiting else 0
        may_step = steps.waiting and unsaved_bytes < self._limits.max_maintenance_wal_bytes
        if may_step and (self._step_next or not queued):
            self._step_next = False
            batch_requests = steps.take_batch(1)
            if batch_requests:
                return batch_requests
        if queued and not may_step:
            on_top = bool(self._hosted.speculation)
            if self._batch_delay.should_wait(queued, self._queue.size_bytes, on_top=on_top):
                return []
        batch_requests = self._queue.take_batch(self._max_batch_commands)
        self._step_next = bool(batch_requests)
        if batch_requests or not may_step:
            return batch_requests
        return steps.take_batch(1)  # all queued commands were cancelled

    def _execute_commands(self, batch_requests: list[WriteRequest]) -> None:
        """Execute a batch of write requests in one SQLite transaction.

        If the batch is empty, the transaction instead initializes the state machine
        (``StateMachine.open``).
        """
        machine, limits = self._machine, self._limits
        left_bytes, inline = limits.max_inline_job_bytes, bool(batch_requests)
        jobs: list[Callable[[SqlConnection], Any]] = []
        for request in batch_requests:
            jobs.append(partial(machine.execute, command=request.command))
            left_bytes -= request.size_bytes
            inline = inline and left_bytes >= 0 and machine.can_run_inline(request.command)
        self._command_bytes = limits.max_inline_job_bytes - left_bytes
        if self._budget is not None:
            self._budget.reserve()
        elif machine.has_derived_state:  # the data is written twice, to the log and to the file
            self._ledger.raise_alarms_for_batch(2 * self._command_bytes)
        max_frames_bytes, too_large = self._max_transaction_bytes, _TOO_LARGE
        if not inline and machine.has_derived_state and any(each.command.may_run_long for each in batch_requests):
            max_frames_bytes, too_large = self._begin_long_batch()
        batch = partial(
            self._hosted.db.execute_batch,
            jobs or [self._opening_job()],
            mark=machine.capture_savepoint_state,
            restore=machine.restore_savepoint_state,
            max_frames_bytes=max_frames_bytes,
            too_large=too_large,
            before_commit=machine.before_commit,
            validates_before_writing=machine.validates_before_writing and bool(batch_requests),
        )
        self._execute(batch_requests, batch, inline=inline)

    def _opening_job(self) -> Callable[[SqlConnection], None]:
        epoch = self._epoch
        return partial(self._machine.open, newest=self._hosted.last_metadata, has_ended=lambda: epoch != self._epoch)

    def _begin_long_batch(self) -> tuple[int, type[RequestRefused]]:
        """Record that the next batch may delete any number of keys.

        Returns how many bytes of pages it may change, and the error for a deletion that changes
        more. A deletion that fits in one log entry is admitted even on a full disk.
        """
        self._hosted.long_batch_number, self._progress_s = self._hosted.batch_number + 1, math.inf
        return max(self._limits.max_entry_frames_bytes, self._ledger.max_deletion_bytes()), NoSpace

    def _execute(
        self,
        batch_requests: list[WriteRequest],
        batch: Callable[[], BatchOutcome],
        *,
        inline: bool = False,
        may_merge: bool = False,
    ) -> None:
        hosted, machine, max_entry_bytes = self._hosted, self._machine, self._limits.max_entry_frames_bytes
        in_parts, deltas = self._max_transaction_bytes > max_entry_bytes, self._limits.use_page_deltas
        self._executing, self._began_s = batch_requests, self._clock.now_s()
        hosted.batch_number += 1

        def job() -> ExecutedBatch:
            outcome = batch()
            changed = outcome.batch
            if changed is None:
                return outcome, b"", b""
            metadata = machine.entry_metadata()
            if isinstance(changed, frames.LargeCommit):
                count = len(changed.frames)
                if in_parts or count * hosted.record.page_size > max_entry_bytes:
                    return outcome, metadata, b""
                return outcome, metadata, frames.encode(changed.read_batch(0, count))
            if not deltas:
                return outcome, metadata, frames.encode(changed)
            is_mergeable = may_merge and len(changed.pages) * changed.page_size <= self._group_bytes
            if is_mergeable and not hosted.db.has_shrunk_in_latest_commit():
                return outcome, metadata, MergeableCommit(changed, hosted.db.deltas.bases(changed))
            return outcome, metadata, hosted.db.deltas.encode(changed)

        done = partial(self._on_executed, self._epoch, hosted.batch_number, batch_requests)
        if not (inline and hosted.writer.may_run_inline):
            hosted.writer.start(job, done)
            return
        outcome: tuple[ExecutedBatch | None, Exception | None]
        try:
            outcome = hosted.writer.run_inline(job), None
        except Exception as error:  # as on the thread
            outcome = None, error
        if self._nested:  # a long queue must not block the event loop
            asyncio.get_running_loop().call_soon(done, *outcome)
            return
        self._nested = True
        try:
            done(*outcome)
        finally:
            self._nested = False

    async def _propose_in_parts(
        self, epoch: int, number: int, batch_requests: list[WriteRequest], outcome: BatchOutcome, metadata: bytes
    ) -> None:
        """Propose a large transaction as several entries (invariant "multi-part transactions").

        Only a few parts are in flight at a time, which bounds every member's memory and lets the
        entries of other databases interleave. This database executes nothing else until the last
        part is proposed.
        """
        if epoch != self._epoch:  # the pipeline stopped before this task started
            return
        hosted, term, changed = self._hosted, self.term, outcome.batch
        assert isinstance(changed, frames.LargeCommit)
        previous, database = hosted.visible_write_index, hosted.record.creation_index
        pages = max(1, self._limits.max_part_frames_bytes // hosted.record.page_size)
        total, proposed = -(-len(changed.frames) // pages), deque[int]()

        if self._budget is None:  # a budget has reserved the space already
            size_bytes = len(changed.frames) * hosted.record.page_size
            self._ledger.reservations[database] = FixedReservation(disk_cost_of(size_bytes, size_bytes, 0))

        def encoded(at: int) -> bytes:
            part = frames.encode(changed.read_batch(at * pages, (at + 1) * pages))
            own_metadata = metadata if at + 1 == total else b""
            content = entries.FramesEntry(database, term, previous, own_metadata, part)
            return entries.encode_transaction_part(content, at, total)

        for at in range(total):
            if len(proposed) >= self._limits.max_parts_in_flight:
                await self._applied.wait(proposed.popleft())
            if epoch != self._epoch:  # the transaction is being rolled back
                return
            data = await hosted.writer.run(partial(encoded, at))
            while epoch == self._epoch:  # otherwise ``stop`` has failed the requests
                index = self._driver.propose(term, data, hosted if at + 1 == total else None)
                if index is not None:  # pragma: no branch - leadership change race
                    break
                # A leadership transfer is in progress and may fail.
                await asyncio.sleep(_RETRY_S)  # pragma: no cover
            else:
                return
            proposed.append(index)
            self._progress_s = self._clock.now_s()
            self._driver.schedule_outputs()
        self._executing = None
        self._charge(proposed[-1], len(changed.frames) * hosted.record.page_size)
        self._ledger.reservations.pop(database, None)
        self._on_proposed(self._add_speculation(number, batch_requests, outcome, metadata), proposed[-1])
        self.run_next_batch()

    def _on_executed(
        self,
        epoch: int,
        number: int,
        batch_requests: list[WriteRequest],
        executed: ExecutedBatch | None,
        error: BaseException | None,
    ) -> None:
        """Handle a batch that the writer thread has executed: propose it to Raft, and start the next batch.

        An unexpected error is caught and stops the replica, because the event loop would only log
        it.
        """
        if number == self._hosted.long_batch_number:
            self._progress_s = self._clock.now_s()
        try:
            if error is not None and not isinstance(error, BatchTooLarge | StatementAbandoned):
                self._tasks.fail(error)
                if self._hosted.damage.page_numbers and epoch == self._epoch:
                    self._roll_back(self._hosted)  # the next leader has an intact file
            elif epoch == self._epoch:  # otherwise ``stop`` has failed the requests
                if executed is not None:
                    self._propose(number, batch_requests, *executed)
                else:
                    self._executing = None
                    self._count_finished(number)  # the retry may come much later, or never
                    self._retry(batch_requests, error)
                self.run_next_batch()
                if self._group is not None and self.writer_scheduler.current_transaction is None:
                    self._propose_group()
                if self._drained:
                    self._check_drained()
            self._driver.process_outputs()
        except Exception as failure:
            self._tasks.fail(failure)

    def _retry(self, batch_requests: list[WriteRequest], error: BaseException | None) -> None:
        """Requeue a batch that has failed as a whole, and halve the batch size for now.

        A batch of a single request fails instead. A request whose statement was abandoned fails when it
        runs again.
        """
        if len(batch_requests) == 1:
            fail_promise(
                batch_requests[0].promise, error if isinstance(error, StatementAbandoned) else RequestTooLarge()
            )
            self._max_batch_commands = self._limits.max_batch_commands
            return
        self._max_batch_commands = max(1, len(batch_requests) // 2)
        self._queue.requeue(batch_requests)

    def _propose(
        self,
        number: int,
        batch_requests: list[WriteRequest],
        outcome: BatchOutcome,
        metadata: bytes,
        pages: bytes | MergeableCommit,
    ) -> None:
        """Give an executed batch the log entry that it needs: none, a shared one, its own, or several."""
        if self._group is not None and isinstance(pages, bytes) and not self._propose_group():
            return
        if outcome.batch is not None and not pages:
            self._tasks.spawn(self._propose_in_parts(self._epoch, number, batch_requests, outcome, metadata))
            return
        self._executing = None
        self._max_batch_commands = min(2 * self._max_batch_commands, self._limits.max_batch_commands)
        if outcome.batch is None:
            self._resolve_unchanged(number, batch_requests, outcome.results)
        elif isinstance(pages, MergeableCommit):
            self._join_group(number, batch_requests, outcome, metadata, pages)
        else:
            batch = self._add_speculation(number, batch_requests, outcome, metadata)
            if self._propose_entry(batch, pages):
                self._charge(batch.index, len(pages))

    def _propose_entry(self, batch: SpeculativeBatch, pages: bytes) -> bool:
        """Propose the log entry of a batch. If Raft refuses it, stop the pipeline and return False."""
        hosted = self._hosted
        head = hosted.record.creation_index, self.term, hosted.visible_write_index
        data = entries.encode_frames(*head, batch.metadata, pages, deltas=frames.has_deltas(pages))
        index = self._driver.propose(self.term, data, hosted)
        if index is None:
            self._roll_back(hosted)  # the batch has changed the WAL
            return False
        self._on_proposed(batch, index)
        return True

    def _join_group(
        self, number: int, requests: list[WriteRequest], outcome: BatchOutcome, metadata: bytes, commit: MergeableCommit
    ) -> None:
        """Add the commit of a pipelined transaction to the open group, which is proposed unless more will join."""
        if self._group is None:
            timer = asyncio.get_running_loop().call_later(self._limits.pipelined_commit_delay_s, self._on_group_due)
            self._group = CommitGroup(self._add_speculation(number, requests, outcome, metadata)), timer
        else:
            batch = self._group[0].batch
            batch.requests += requests
            batch.results += outcome.results
            batch.wal_position = outcome.position
        group = self._group[0]
        group.add(commit)
        # Other entries may get that index first. The charge then ends a few milliseconds early.
        self._charge(self._driver.raft.last_index + 1, 0)
        if (
            self._queue.waiting
            or group.size_bytes >= self._group_bytes
            or not self.writer_scheduler.expects_more_pipelined_commits
        ):
            self._propose_group()

    def _take_group(self) -> CommitGroup | None:
        if self._group is None:
            return None
        (group, timer), self._group = self._group, None
        timer.cancel()
        return group

    def _propose_group(self) -> bool:
        """Propose the open group of commits, if there is one. Returns False if that has stopped the pipeline."""
        if (group := self._take_group()) is None:
            return True
        self._driver.schedule_outputs()
        return self._propose_entry(group.batch, group.encode())

    def _on_group_due(self) -> None:
        try:
            self._propose_group()
        except Exception as error:  # pragma: no cover - the event loop would only log it
            self._tasks.fail(error)

    def _charge(self, index: int, logged_bytes: int) -> None:
        """Count the disk space that a proposed batch needs against each member's free space."""
        if self._budget is not None:
            self._budget.charge_ledger(index)
        else:
            cost_bytes, keys = logged_bytes + self._command_bytes, self._machine.has_derived_state
            self._ledger.charge(index, cost_bytes, logged_bytes, keys=keys)

    def _add_speculation(
        self, number: int, batch_requests: list[WriteRequest], outcome: BatchOutcome, metadata: bytes
    ) -> SpeculativeBatch:
        """Record an executed batch as uncommitted, and return it. It has no log entry yet."""
        batch = SpeculativeBatch(
            self.term,
            0,
            outcome.position,
            metadata,
            number,
            batch_requests,
            outcome.results,
            self._on_committed,
            self._began_s,
        )
        self._hosted.add_speculative_batch(batch)
        return batch

    def _on_proposed(self, batch: SpeculativeBatch, index: int) -> None:
        """Record that the last log entry of a batch has been proposed at ``index``."""
        batch.index = self._hosted.visible_write_index = index
        if self._machine.on_results is not None:
            self._machine.on_results(batch.results, index, True)
        if not batch.requests:  # the opening transaction has no results
            batch.results = []

    def _resolve_unchanged(self, number: int, batch_requests: list[WriteRequest], results: list[Any]) -> None:
        """Resolve a batch that changed no pages, and therefore needs no log entry.

        Its results are valid once earlier batches have committed and a read barrier has confirmed
        the leadership (invariant "respond after commit").
        """
        if self._machine.on_results is not None:
            self._machine.on_results(results, self._hosted.visible_write_index, False)
        self._count_finished(number)
        if not batch_requests:
            self._machine_opened()
            return
        speculation = self._hosted.speculation
        rests_on = speculation[-1] if speculation else None
        epoch = self._epoch

        def confirmed(error: Exception | None) -> None:
            if error is None and epoch != self._epoch:
                # The barrier was confirmed under a later leadership, so the results may be stale.
                # These requests wrote nothing, so they can safely be sent to the new leader.
                error = NotLeader()
            elif error is None and rests_on is not None and not rests_on.is_resolved:
                rests_on.requests += batch_requests  # pragma: no cover - rare race
                rests_on.results += results  # pragma: no cover
                return  # pragma: no cover
            for request, value in zip(batch_requests, results, strict=True):
                if error is None:
                    resolve_promise(request.promise, value)
                else:
                    fail_promise(request.promise, error)

        # Expect one more command, because new ones may arrive with no batch to queue behind.
        self._batch_delay.record_commit(len(batch_requests), 1 + len(self._queue.waiting))
        # The commit of the previous batch is not enough. It may be acknowledged by messages sent
        # before these requests arrived, so it does not prove that this member still led then.
        self._barrier.join(confirmed)

    def _count_finished(self, number: int) -> None:
        """Mark the write batches up to sequence ``number`` as finished.

        A batch that is still uncommitted is not marked, nor is any later one.
        """
        speculation = self._hosted.speculation
        self._hosted.mark_batches_finished_up_to(speculation[0].batch_number - 1 if speculation else number)

    # --- responding -------------------------------------------------------------------------------
    def _on_committed(self, batch: SpeculativeBatch) -> None:
        """Resolve the requests of a batch that has been committed and applied."""
        batch.is_resolved = True
        self.writer_scheduler.notify_progress()
        hosted, requests = self._hosted, batch.requests
        self._count_finished(hosted.batch_number - (self._executing is not None))
        for request, value in zip(requests, batch.results, strict=True):
            resolve_promise(request.promise, value)
        self._batch_delay.record_commit(len(requests), len(self._queue.waiting), self._clock.now_s() - batch.began_s)
        if not self._opened:
            self._machine_opened()
        self.run_next_batch()
        if not hosted.speculation:  # otherwise flushing now would delay the next batch
            for deliver in dict.fromkeys([request.promise.flush_callbacks for request in requests]):
                if deliver is not None:  # pragma: no cover - tested on real servers
                    deliver()
        if self._drained:
            self._check_drained()

    @property
    def has_opened(self) -> bool:
        """Whether the state machine has run its opening transaction since the pipeline last started."""
        return self._opened

    def _machine_opened(self) -> None:
        self._opened = True
        callback, self._on_open = self._on_open, None
        if callback is not None:  # pragma: no branch - leadership change race
            callback()
