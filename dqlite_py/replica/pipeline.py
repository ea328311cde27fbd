"""The leader's write path: queue, batch, execute, propose, answer (rule 4).

At most ``batches_in_flight`` batches exist between their execution and their commitment, so the
next batch executes in SQLite while the previous one replicates. An answer leaves only when Raft
has committed what it rests on. A batch is executed once and proposed once; when leadership is
lost after the proposal its outcome is unknown and nobody here repeats it.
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

Executed = tuple[BatchOutcome, bytes, bytes]  # with the batch's note and entry, if it has one
_RETRY_S = 0.05


class Pipeline:
    """Group commit for one database. Event loop only; execution happens on its writer worker."""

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
        """``room`` is set while the virtual WALs may grow. ``refused`` takes back what was executed
        when it could not be proposed, and lets nothing be executed on it for now.
        ``transaction_bytes`` is how much a transaction may change now: more than an entry may hold
        if it can be in parts. ``deltas`` tells whether all members read them."""
        self._hosted = hosted
        self._machine = hosted.machine
        self._limits = env.limits
        self._driver = driver
        self._barrier = barrier
        self._applied = env.applied
        self._room = room
        self._tasks = env.tasks
        self._refused = refused
        if self._machine.remembers:  # everybody waits for this one: its writes stay short
            transaction_bytes = partial(int, env.limits.entry_frames_bytes_max)
        self._transaction_bytes = transaction_bytes
        self._deltas = deltas
        self._ledger = ledger
        self._budget = hosted.db.budget = budget_for(hosted, ledger, env.limits)
        self._command_bytes = 0  # of the batch that is executing
        self._queue = WriteQueue(env.limits, env.clock)
        self._steps = WriteQueue(env.limits, env.clock)
        self._step_next = True  # commands have been executed since the last step
        self._executing: list[Request] | None = None
        self._pumping = self._nested = self._paused = False
        self.term = 0  # in which batches may be executed; 0 while this member does not lead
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
        """How many commands wait or are under way."""
        proposed = sum(len(batch.requests) for batch in self._hosted.speculation)
        waiting = len(self._queue.waiting) + len(self._steps.waiting)
        return waiting + len(self._executing or ()) + proposed

    def start(self, term: int, on_open: Callable[[], None]) -> None:
        """Begin to execute in ``term``; the no-op of that term is committed and applied here.

        ``on_open`` is called once the machine's own opening transaction is committed.
        """
        assert not self._hosted.speculation
        assert self._executing is None
        self.term = term
        self._epoch += 1
        self._opened = False
        self._on_open = on_open
        self._batch_max = self._limits.batch_commands_max
        if self._hosted.unfinished is not None:  # of this term: it was taken back before its end
            self._driver.propose(
                term, entries.encode_void(self._hosted.record.creation_index, term)
            )
            self._driver.kick()
        self.pump()

    def stop(self) -> bool:
        """Stop executing; return whether speculation must be rolled back.

        Proposed batches answer LeaderChanged (unknown); what was not proposed answers NotLeader
        (no effect), so that the caller may send it elsewhere: a transaction whose last part was not
        proposed is among that.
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
        """Queue one command; the answer holds its result once committed.

        A step has an entry of its own and takes turns with all others, so that nobody waits for
        more than one. It waits for no commitment, for it is worth an entry by itself.
        It is refused with RequestTimeout if it has not run by ``deadline_s``, see ``WriteQueue``.
        Raises TooManyRequests when the queue is full and NotLeader when this member does not lead.
        """
        if not self.term:
            raise NotLeader
        queue = self._steps if is_step else self._queue
        answer = queue.add(command, size_bytes, deadline_s)
        if self._executing is None and not self._pumping:
            if self._hosted.speculation or self._gathering.expected > 1:
                self._pumping = True  # whatever else this turn of the loop brings shares the batch
                asyncio.get_running_loop().call_soon(self._end_of_turn)
            else:
                self.pump()
        return answer

    def _end_of_turn(self) -> None:
        self._pumping = False
        self.pump()

    def expire(self) -> None:
        """Answer RequestTimeout to queued commands that waited too long; they never ran.

        To be called every tick, which also ends a pause of the ledger.
        """
        self._queue.expire()
        self._steps.expire()
        if self._paused:
            self._paused = False
            self.pump()

    # --- the gate (checkpoints and snapshots) -------------------------------------------------
    def close_gate(self) -> None:
        """Stop admitting batches; pairs with ``open_gate``; may nest."""
        self._gates += 1

    def open_gate(self) -> None:
        """Undo one ``close_gate``."""
        assert self._gates > 0
        self._gates -= 1
        self.pump()

    def drained(self) -> asyncio.Future[None]:
        """Return a future that is done when nothing is executing or uncommitted."""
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
        """Execute the next batch if that may be now; what fails fails the replica."""
        if not self.term or self._executing is not None:
            return
        queued, turns = len(self._queue.waiting) + len(self._steps.waiting), self.turns
        if self._budget is not None and turns.current is None:
            self._budget.release()
        if self._opened and not queued and turns.current is None and not turns.waiting:
            return  # as mostly, with few clients
        try:
            self._pump(queued, turns)
        except Exception as error:
            self._tasks.fail(error)

    def _pump(self, queued: int, turns: Turns) -> None:
        hosted = self._hosted
        # Without its opening a new leader serves nothing, not even a drop that would make room.
        opens = not self._opened and self._machine.remembers
        if hosted.rolling_back or self._gates or not (self._room.is_set() or opens):
            return
        # What was executed between two steps takes no step's place.
        most = self._limits.batches_in_flight + bool(self._steps.waiting)
        if len(hosted.speculation) >= most:
            return
        if turns.current is not None:
            last = turns.last(queued)
            if last is not None:
                self._execute([last[0]], last[1])
            return
        if not self._opened and (queued or self._machine.remembers or turns.wanted):
            if not hosted.speculation:  # else it is to be committed yet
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
        """Take a step or the commands that wait, in turn; nothing if commands wait for others.

        No step while a checkpoint has much to write: the WAL would fill up, and all wait for it.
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
        return steps.take(1)  # those who waited have perhaps given up

    def _execute_commands(self, taken: list[Request]) -> None:
        """Execute requests in one transaction; none at all: what opens the machine."""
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
        elif machine.remembers:  # once in the log and once in the file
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
        if future.done() and not self._nested:  # it ran here: what follows need not wait for a turn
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
        """Propose a transaction part by part; with the last it is like any other (rule 24).

        A few are under way at once, so that others' entries find their place between them, and no
        member has more of them in memory. Until the end this database executes nothing else.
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
            if epoch != self._epoch:  # the pages are being taken back
                return
            data = await hosted.writer.run(partial(encoded, at))
            while epoch == self._epoch:  # else stop() has answered, and ordered a rollback
                index = self._driver.propose(term, data, hosted if at + 1 == total else None)
                if index is not None:
                    break
                await asyncio.sleep(_RETRY_S)  # the leadership goes elsewhere, or stays after all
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
        """A batch has run. An error in a callback would only be logged, and the answers lost."""
        if done.cancelled():
            return
        error = done.exception()
        try:
            if error is not None and not isinstance(error, BatchTooLarge):
                self._tasks.fail(error)
                if self._hosted.damage.pages and epoch == self._epoch:
                    self._refused(self._hosted)  # whoever leads next has another file
            elif epoch == self._epoch:  # else stop() has answered, and ordered a rollback
                if error is None and done.result()[0].batch is not None and not done.result()[2]:
                    outcome, note, _ = done.result()
                    self._tasks.spawn(self._ship(number, taken, outcome, note))
                    return
                self._executing = None
                if error is not None:
                    self._count_finished(number)  # the rerun may be long in coming, or never come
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
        """The batch would not fit an entry: nothing ran; try fewer commands, then more again."""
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
            # Not this pipeline's batch any more, but it changed the WAL: roll it back.
            self._refused(hosted)
            return
        self._charge(index, len(data))
        self._proposed(number, taken, outcome, note, index)

    def _charge(self, index: int, logged_bytes: int) -> None:
        """Count a proposed batch against the members' disks."""
        if self._budget is not None:
            self._budget.charge(index)
        else:
            cost_bytes, keys = logged_bytes + self._command_bytes, self._machine.remembers
            self._ledger.charge(index, cost_bytes, logged_bytes, keys=keys)

    def _proposed(
        self, number: int, taken: list[Request], outcome: BatchOutcome, note: bytes, index: int
    ) -> None:
        """All pages of a batch are on their way to the others."""
        if self._machine.placed is not None:
            self._machine.placed(outcome.results, index, True)
        at, results = outcome.position, outcome.results if taken else []  # none for the opening
        self._hosted.speculate(
            Speculation(self.term, index, at, note, number, taken, results, self._committed)
        )

    def _answer_unchanged(self, number: int, taken: list[Request], results: list[Any]) -> None:
        """No frames: the answers rest on earlier batches and on still being the leader (rule 4)."""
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
                # The round was begun again under another leadership, which may have moved on
                # before these requests arrived. They wrote nothing, so they may be sent there.
                error = NotLeader()
            elif error is None and rests_on is not None and not rests_on.answered:
                rests_on.requests += taken
                rests_on.results += results
                return
            for request, value in zip(taken, results, strict=True):
                if error is None:
                    give(request.answer, value)
                else:
                    fail(request.answer, error)

        # Others may come in this moment, with no batch to wait for.
        self._gathering.committed(len(taken), 1 + len(self._queue.waiting))
        # Both are needed. The batch below may be acknowledged by messages sent before these
        # requests arrived, so its commitment alone does not prove that we still led then.
        self._barrier.join(confirmed)

    def _count_finished(self, number: int) -> None:
        """Batches below the oldest uncommitted one are finished; ``number`` was the last run."""
        speculation = self._hosted.speculation
        self._hosted.finished(speculation[0].number - 1 if speculation else number)

    # --- answering --------------------------------------------------------------------------
    def _committed(self, batch: Speculation) -> None:
        """A batch that was executed here is committed and applied: answer it."""
        batch.answered = True
        hosted, requests = self._hosted, batch.requests
        self._count_finished(hosted.batch_number - (self._executing is not None))
        for request, value in zip(requests, batch.results, strict=True):
            give(request.answer, value)
        self._gathering.committed(len(requests), len(self._queue.waiting))
        if not self._opened:
            self._machine_opened()
        self.pump()
        if not hosted.speculation:  # else these answers would keep the next batch from leaving
            for deliver in {request.answer.deliver for request in requests}:
                if deliver is not None:
                    deliver()
        if self._drained:
            self._check_drained()

    def _machine_opened(self) -> None:
        self._opened = True
        callback, self._on_open = self._on_open, None
        if callback is not None:
            callback()
