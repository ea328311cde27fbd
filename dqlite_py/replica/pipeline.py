"""The leader's write pipeline for one database: queue, batch, execute, propose, respond.

Up to ``max_batches_in_flight`` batches can be executed but uncommitted, so the next batch runs in
SQLite while the previous one replicates. A result is released only when the entry that it depends
on is committed (invariant "respond after commit"). A batch is executed and proposed once. If
leadership is lost after the proposal, its outcome is unknown and the server does not retry it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from dqlite_py.errors import BatchTooLarge, LeaderChanged, NotLeader, RequestTooLarge
from dqlite_py.loop.answers import Answer
from dqlite_py.replica import entries
from dqlite_py.replica.contract import Session
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.hosted import HostedDatabase, Request, Speculation
from dqlite_py.replica.read_index import ReadBarrier
from dqlite_py.replica.space_ledger import SpaceLedger
from dqlite_py.replica.write_budget import budget_for
from dqlite_py.replica.write_turns import Gathering, Turns, WriteQueue, fail, give
from dqlite_py.sqlite.database import BatchOutcome
from dqlite_py.vfs import frames

Executed = tuple[BatchOutcome, bytes, bytes]  # outcome, entry metadata and entry data
_RETRY_S = 0.05


class Pipeline:
    """Group commit for one database. Event loop only; batches execute on the writer thread."""

    def __init__(
        self,
        env: ReplicaEnv,
        hosted: HostedDatabase,
        driver: Driver,
        barrier: ReadBarrier,
        room: asyncio.Event,
        refused: Callable[[HostedDatabase], None],
        transaction_bytes: Callable[[], int],
        deltas: Callable[[], bool],
        ledger: SpaceLedger,
    ) -> None:
        """Create a stopped pipeline.

        ``wal_capacity`` is set while the virtual WALs may grow. ``refused`` stops the pipeline and
        rolls back a batch that could not be proposed. ``transaction_bytes`` returns the current
        size limit of a transaction, which exceeds that of an entry if all members support
        multi-part transactions. ``deltas`` returns whether all members support deltas.
        """
        self._hosted = hosted
        self._machine = hosted.machine
        self._limits = env.limits
        self._driver = driver
        self._barrier = barrier
        self._applied = env.applied
        self._room = room
        self._tasks = env.tasks
        self._refused = refused
        if self._machine.remembers:  # etcd's writes must stay short, so they never have parts
            transaction_bytes = partial(int, env.limits.entry_frames_bytes_max)
        self._transaction_bytes = transaction_bytes
        self._deltas = deltas
        self._ledger = ledger
        self._budget = hosted.db.budget = budget_for(hosted, ledger, env.limits)
        self._command_bytes = 0  # of the executing batch
        self._queue = WriteQueue(env.limits, env.clock)
        self._steps = WriteQueue(env.limits, env.clock)
        self._step_next = True  # other commands have run since the last maintenance step
        self._executing: list[Request] | None = None
        self._pumping = self._nested = self._paused = False
        self.term = 0  # the term in which batches execute; 0 while the pipeline is stopped
        self._epoch = 0
        self._opened = False
        self._gathering = Gathering(env.limits, self.pump)
        self._gates = 0
        self._batch_max = env.limits.batch_commands_max
        self.turns = Turns(hosted, env.limits, barrier, env.tasks, self.pump, transaction_bytes)
        self._drained: list[asyncio.Future[None]] = []
        self._on_open: Callable[[], None] | None = None

    # --- leadership -------------------------------------------------------------------------
    @property
    def pending(self) -> int:
        """The number of commands that are queued, executing or not yet committed."""
        proposed = sum(len(batch.requests) for batch in self._hosted.speculation)
        waiting = len(self._queue.waiting) + len(self._steps.waiting)
        return waiting + len(self._executing or ()) + proposed

    def start(self, term: int, on_open: Callable[[], None]) -> None:
        """Start executing in ``term``, whose no-op must be committed and applied locally.

        ``on_open`` is called when the state machine's opening transaction has committed.
        """
        assert not self._hosted.speculation
        assert self._executing is None
        self.term = term
        self._epoch += 1
        self._opened = False
        self._on_open = on_open
        self._batch_max = self._limits.batch_commands_max
        # A multi-part transaction of this term was rolled back.
        if self._hosted.unfinished is not None:
            self._driver.propose(
                term, entries.encode_void(self._hosted.record.creation_index, term)
            )
            self._driver.kick()
        self.pump()

    def stop(self) -> bool:
        """Stop executing, fail all requests, and return whether a rollback is needed.

        Proposed batches fail with LeaderChanged, as their outcome is unknown. All other requests
        had no effect and fail with NotLeader, so they may be sent to another member. That includes
        a transaction whose last part was not proposed.
        """
        proposed = list(self._hosted.speculation)
        self._hosted.speculation.clear()
        speculative = bool(proposed or self.turns.current) or self._executing is not None
        self.term = 0
        self._epoch += 1
        self._on_open = None
        for batch in proposed:
            for request in batch.requests:
                fail(request.answer, LeaderChanged())
        for request in self._executing or ():
            fail(request.answer, NotLeader())
        self._queue.fail(NotLeader)
        self._steps.fail(NotLeader)
        self.turns.fail(NotLeader)
        self._executing = None
        if self._budget is not None:
            self._budget.release()
        self._check_drained()
        return speculative

    # --- requests ---------------------------------------------------------------------------
    def submit(
        self,
        command: Any,
        size_bytes: int,
        deadline_s: float | None = None,
        *,
        is_step: bool = False,
    ) -> Answer[Any]:
        """Queue a command, and return a promise that resolves once its result is committed.

        A maintenance step (``is_step``) gets its own entry and alternates with batches of other
        commands, so that a client waits for at most one step. A step is never delayed for batching.

        The promise fails with RequestTimeout if the command has not run by ``deadline_s``. Raises
        TooManyRequests if the queue is full, or NotLeader.
        """
        if not self.term:
            raise NotLeader
        queue = self._steps if is_step else self._queue
        answer = queue.add(command, size_bytes, deadline_s)
        if self._executing is None and not self._pumping:
            if self._hosted.speculation or self._gathering.expected > 1:
                self._pumping = True  # batch all commands of this event loop iteration
                asyncio.get_running_loop().call_soon(self._end_of_turn)
            else:
                self.pump()
        return answer

    def _end_of_turn(self) -> None:
        self._pumping = False
        self.pump()

    def expire(self) -> None:
        """Fail queued commands whose deadline has passed with RequestTimeout. They never ran.

        Call this every tick. It also resumes the pipeline after the space ledger has paused it.
        """
        self._queue.expire()
        self._steps.expire()
        if self._paused:
            self._paused = False
            self.pump()

    # --- pausing (checkpoints and snapshots) --------------------------------------------------
    def close_gate(self) -> None:
        """Stop starting batches until the matching ``resume_batches``. Calls may be nested."""
        self._gates += 1

    def open_gate(self) -> None:
        """Undo one ``pause_batches``, and start the next batch if no other pause remains."""
        assert self._gates > 0
        self._gates -= 1
        self.pump()

    def drained(self) -> asyncio.Future[None]:
        """Return a future that completes when no batch is executing or uncommitted."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._drained.append(waiter)
        self._check_drained()
        return waiter

    def _check_drained(self) -> None:
        if self._drained and self._executing is None and not self._hosted.speculation:
            waiters, self._drained = self._drained, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    # --- executing --------------------------------------------------------------------------
    def pump(self) -> None:
        """Execute the next batch if one may start now. An unexpected error stops the replica."""
        if not self.term or self._executing is not None:
            return
        queued, turns = len(self._queue.waiting) + len(self._steps.waiting), self.turns
        if self._budget is not None and turns.current is None:
            self._budget.release()
        if self._opened and not queued and turns.current is None and not turns.waiting:
            return  # the common case with few clients
        try:
            self._pump(queued, turns)
        except Exception as error:
            self._tasks.fail(error)

    def _pump(self, queued: int, turns: Turns) -> None:
        hosted = self._hosted
        # The opening transaction ignores the WAL limit. Until it commits, a new leader serves
        # nothing, not even a drop that would free memory.
        opens = not self._opened and self._machine.remembers
        if hosted.rolling_back or self._gates or not (self._room.is_set() or opens):
            return
        # Allow one more batch, so that commands between two steps do not delay the next step.
        most = self._limits.batches_in_flight + bool(self._steps.waiting)
        if len(hosted.speculation) >= most:
            return
        if turns.current is not None:
            last = turns.last(queued)
            if last is not None:
                self._execute([last[0]], last[1])
            return
        if not self._opened and (queued or self._machine.remembers or turns.wanted):
            if not hosted.speculation:  # otherwise the opening transaction is in flight
                self._execute_commands([])
            return
        if self._budget is not None and self._ledger.is_paused:
            self._paused = True
            return
        if turns.waiting and turns.is_next(queued):
            if not hosted.speculation:
                if self._budget is not None:
                    self._budget.reserve()
                turns.grant()
            return
        taken = self._next_batch()
        if taken:
            turns.after_batch = True
            self._execute_commands(taken)

    def _next_batch(self) -> list[Request]:
        """Take either one maintenance step or the queued commands, alternating between the two.

        Returns no requests while commands are delayed for batching. No step starts while the WAL
        has many unsaved pages, because it could fill the WAL and block all writes.
        """
        queued, steps, db = len(self._queue.waiting), self._steps, self._hosted.db
        unsaved_bytes = db.wal_bytes - db.saved_bytes if steps.waiting else 0
        may_step = steps.waiting and unsaved_bytes < self._limits.steps_wal_bytes_max
        if may_step and (self._step_next or not queued):
            self._step_next = False
            taken = steps.take(1)
            if taken:
                return taken
        if queued and not may_step:
            on_top = bool(self._hosted.speculation)
            if self._gathering.waits(queued, self._queue.size_bytes, on_top=on_top):
                return []
        taken = self._queue.take(self._batch_max)
        self._step_next = bool(taken)
        if taken or not may_step:
            return taken
        return steps.take(1)  # all queued commands were cancelled

    def _execute_commands(self, taken: list[Request]) -> None:
        """Execute requests in one transaction. An empty list runs the state machine's ``open``."""
        machine, limits = self._machine, self._limits
        left_bytes, short = limits.short_job_bytes, bool(taken)
        jobs: list[Callable[[Session], Any]] = []
        for request in taken:
            jobs.append(partial(machine.execute, command=request.command))
            left_bytes -= request.size_bytes
            short = short and left_bytes >= 0 and machine.is_quick(request.command)
        self._command_bytes = limits.short_job_bytes - left_bytes
        if self._budget is not None:
            self._budget.reserve()
        elif machine.remembers:  # the data is written twice, to the log and to the file
            self._ledger.expect_keys(2 * self._command_bytes)
        batch = partial(
            self._hosted.db.execute_batch,
            jobs or [partial(machine.open, newest=self._hosted.last_note)],
            mark=machine.mark,
            restore=machine.restore,
            max_frames_bytes=self._transaction_bytes(),
            refuses_first=machine.refuses_first and bool(taken),
        )
        self._execute(taken, batch, short=short)

    def _execute(
        self, taken: list[Request], batch: Callable[[], BatchOutcome], *, short: bool = False
    ) -> None:
        hosted, machine, term = self._hosted, self._machine, self.term
        previous, most_bytes = hosted.newest_frames, self._limits.entry_frames_bytes_max
        in_parts, deltas = self._transaction_bytes() > most_bytes, self._deltas()
        self._executing = taken
        hosted.batch_number += 1

        def job() -> Executed:
            outcome = batch()
            changed = outcome.batch
            if changed is None:
                return outcome, b"", b""
            note, number = machine.note(), hosted.record.creation_index
            if isinstance(changed, frames.LargeCommit):
                count = len(changed.frames)
                if in_parts or count * hosted.record.page_size > most_bytes:
                    return outcome, note, b""
                encoded = frames.encode(changed.batch(0, count))
            elif deltas:
                encoded = hosted.db.encode_deltas(changed)
            else:
                encoded = frames.encode(changed)
            as_deltas = frames.has_deltas(encoded)
            data = entries.encode_frames(number, term, previous, note, encoded, deltas=as_deltas)
            return outcome, note, data

        run = hosted.writer.run_short if short else hosted.writer.run
        future = run(job)
        done = partial(self._executed, self._epoch, hosted.batch_number, taken)
        if future.done() and not self._nested:  # it ran inline, so continue in this iteration
            self._nested = True
            try:
                done(future)
            finally:
                self._nested = False
        else:
            future.add_done_callback(done)

    async def _ship(
        self, number: int, taken: list[Request], outcome: BatchOutcome, note: bytes
    ) -> None:
        """Propose a large transaction as several entries (invariant "multi-part transactions").

        Only a few parts are in flight at a time, which bounds every member's memory and lets the
        entries of other databases interleave. This database executes nothing else until the last
        part is proposed.
        """
        hosted, term, epoch, changed = self._hosted, self.term, self._epoch, outcome.batch
        assert isinstance(changed, frames.LargeCommit)
        previous, database = hosted.newest_frames, hosted.record.creation_index
        pages = max(1, self._limits.part_frames_bytes_max // hosted.record.page_size)
        total, proposed = -(-len(changed.frames) // pages), deque[int]()

        def encoded(at: int) -> bytes:
            part = frames.encode(changed.batch(at * pages, (at + 1) * pages))
            own_note = note if at + 1 == total else b""
            content = entries.FramesEntry(database, term, previous, own_note, part)
            return entries.encode_part(content, at, total)

        for at in range(total):
            if len(proposed) >= self._limits.parts_in_flight:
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
            self._driver.kick()
        self._executing = None
        self._charge(proposed[-1], len(changed.frames) * hosted.record.page_size)
        self._proposed(number, taken, outcome, note, proposed[-1])
        self.pump()

    def _executed(
        self, epoch: int, number: int, taken: list[Request], done: asyncio.Future[Executed]
    ) -> None:
        """Handle a finished batch. Errors stop the replica; the event loop would only log them."""
        if done.cancelled():  # pragma: no cover - shutdown race
            return
        error = done.exception()
        try:
            if error is not None and not isinstance(error, BatchTooLarge):
                self._tasks.fail(error)
                if self._hosted.damage.pages and epoch == self._epoch:
                    self._refused(self._hosted)  # the next leader has an intact file
            elif epoch == self._epoch:  # otherwise ``stop`` has failed the requests
                if error is None and done.result()[0].batch is not None and not done.result()[2]:
                    outcome, note, _ = done.result()
                    self._tasks.spawn(self._ship(number, taken, outcome, note))
                    return
                self._executing = None
                if error is not None:
                    self._count_finished(number)  # the retry may come much later, or never
                    self._split(taken)
                else:
                    self._ran(number, taken, *done.result())
                self.pump()
                if self._drained:
                    self._check_drained()
            self._driver.take_outputs()
        except Exception as failure:
            self._tasks.fail(failure)

    def _split(self, taken: list[Request]) -> None:
        """Requeue a batch that was too large for one entry, and halve the batch size for now."""
        if len(taken) == 1:
            fail(taken[0].answer, RequestTooLarge())
            self._batch_max = self._limits.batch_commands_max
            return
        self._batch_max = max(1, len(taken) // 2)
        self._queue.give_back(taken)

    def _ran(
        self,
        number: int,
        taken: list[Request],
        outcome: BatchOutcome,
        note: bytes,
        data: bytes,
    ) -> None:
        self._batch_max = min(2 * self._batch_max, self._limits.batch_commands_max)
        if outcome.batch is None:
            self._answer_unchanged(number, taken, outcome.results)
            return
        hosted = self._hosted
        index = self._driver.propose(self.term, data, hosted)
        if index is None:
            for request in taken:
                fail(request.answer, NotLeader())
            # The batch has changed the WAL, so it must be rolled back.
            self._refused(hosted)
            return
        self._charge(index, len(data))
        self._proposed(number, taken, outcome, note, index)

    def _charge(self, index: int, logged_bytes: int) -> None:
        """Charge the disk space of a proposed batch to the space ledger."""
        if self._budget is not None:
            self._budget.charge(index)
        else:
            cost_bytes, keys = logged_bytes + self._command_bytes, self._machine.remembers
            self._ledger.charge(index, cost_bytes, logged_bytes, keys=keys)

    def _proposed(
        self, number: int, taken: list[Request], outcome: BatchOutcome, note: bytes, index: int
    ) -> None:
        """Record a batch as speculative, now that its last entry is proposed."""
        if self._machine.placed is not None:
            self._machine.placed(outcome.results, index, True)
        at, results = outcome.position, outcome.results if taken else []  # opening has no results
        self._hosted.speculate(
            Speculation(self.term, index, at, note, number, taken, results, self._committed)
        )

    def _answer_unchanged(self, number: int, taken: list[Request], results: list[Any]) -> None:
        """Resolve a batch that changed no pages, and therefore needs no log entry.

        Its results are valid once earlier batches have committed and a read barrier has confirmed
        the leadership (invariant "respond after commit").
        """
        if self._machine.placed is not None:
            self._machine.placed(results, self._hosted.newest_frames, False)
        self._count_finished(number)
        if not taken:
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
            elif error is None and rests_on is not None and not rests_on.answered:
                rests_on.requests += taken  # pragma: no cover - rare race
                rests_on.results += results  # pragma: no cover
                return  # pragma: no cover
            for request, value in zip(taken, results, strict=True):
                if error is None:
                    give(request.answer, value)
                else:
                    fail(request.answer, error)

        # Expect one more command, because new ones may arrive with no batch to queue behind.
        self._gathering.committed(len(taken), 1 + len(self._queue.waiting))
        # The commit of the previous batch is not enough. It may be acknowledged by messages sent
        # before these requests arrived, so it does not prove that this member still led then.
        self._barrier.join(confirmed)

    def _count_finished(self, number: int) -> None:
        """Mark the batches up to ``number`` as finished, stopping at the first uncommitted one."""
        speculation = self._hosted.speculation
        self._hosted.finished(speculation[0].number - 1 if speculation else number)

    # --- responding -------------------------------------------------------------------------------
    def _committed(self, batch: Speculation) -> None:
        """Resolve the requests of a batch that has been committed and applied."""
        batch.answered = True
        hosted, requests = self._hosted, batch.requests
        self._count_finished(hosted.batch_number - (self._executing is not None))
        for request, value in zip(requests, batch.results, strict=True):
            give(request.answer, value)
        self._gathering.committed(len(requests), len(self._queue.waiting))
        if not self._opened:
            self._machine_opened()
        self.pump()
        if not hosted.speculation:  # otherwise flushing now would delay the next batch
            for deliver in {request.answer.deliver for request in requests}:
                if deliver is not None:  # pragma: no cover - tested on real servers
                    deliver()
        if self._drained:
            self._check_drained()

    def _machine_opened(self) -> None:
        self._opened = True
        callback, self._on_open = self._on_open, None
        if callback is not None:  # pragma: no branch - leadership change race
            callback()
