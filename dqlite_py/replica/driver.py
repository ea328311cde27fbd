"""The Ready loop: the only caller of the Raft core's step and ready.

Ordering. The core runs with asynchronous storage writes: what may leave before this member's disk
has it (a leader's appends, heartbeats) comes as plain messages and is sent at once; what
acknowledges something (append and vote responses, a leader's own vote for its entries) is attached
to a storage message and leaves only after the fdatasync that covers it. Appends that queue up
during an fdatasync share the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from dqlite_py.errors import DataOutOfStep, DiskFull, ServerStopped
from dqlite_py.journal.log_writer import AppendBatch, WriteResult
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    CommittedElsewhere,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    OwnLogLost,
    ProposalDropped,
    RaftError,
    RawNode,
    Ready,
    Role,
)
from dqlite_py.replica.commit_pacing import ApplyPace, CommitNews
from dqlite_py.replica.driver_ports import (
    Applies,
    FollowsRole,
    InstallsSnapshots,
    SendsSnapshots,
    TakesReads,
)
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.full_disk import SPACE_RETRY_S, when_space_allows
from dqlite_py.replica.log_pace import LogPace
from dqlite_py.replica.member_changes import change_members, may_remove, removals_in_log

if TYPE_CHECKING:
    from dqlite_py.peers.transport import PeerTransport
    from dqlite_py.replica.hosted import HostedDatabase
    from dqlite_py.replica.stamps import Stamper


_HEARTBEAT: Final = MessageKind.HEARTBEAT
# Ignored while the log is full: each would queue a write, or make this member the leader.
_NEED_THE_LOG: Final = frozenset(
    MessageKind[name] for name in ("APP", "SNAP", "VOTE", "PRE_VOTE", "TIMEOUT_NOW")
)
_ROUNDS_A_TURN: Final = 4
_COMMITS_A_WRITE: Final = 32  # how far the commit index on disk may be behind when entries come


class Driver:
    """Runs the core against disk and network. Event loop only."""

    def __init__(self, env: ReplicaEnv, raw: RawNode, storage: RaftStorage) -> None:
        self._raw = raw
        self._member_id = env.member_id
        self._clock = env.clock
        self._storage = storage
        self._worker = env.log_worker
        self._pace = LogPace(storage, env.log_worker, env.clock, env.limits)
        self._tasks = env.tasks
        self._tick_interval_s = env.limits.tick_interval_s
        self._news = CommitNews(self.tell_commit, env.limits.commit_news_delay_s)
        self._applying = ApplyPace(env.applied, env.limits.apply_delay_s)
        self.heartbeat_comes: Callable[[], None] | None = None  # told before the core is
        self.stamper: Stamper  # set by a member that proposes; a witness has none
        self._wanted = False  # the core may have outputs
        self._scheduled = False  # and somebody will look at them
        self._put_off = False  # until answers have left
        self._processing = False
        self._stopped = False
        self._moved = True  # whether role, term or leader may have
        self._appends: list[Message] = []
        self._writing = False
        self.is_log_full = False  # a write of the log lacks space, and is being retried
        self._hard_state = storage.initial_state()[0]
        self._commit = self.durable_commit = self._hard_state.commit
        # Removals in the log that are not durably known to be committed, oldest first, and the
        # last message to each member that would have said that the oldest is.
        self._removals = removals_in_log(storage, self.durable_commit)
        self._untold: dict[int, Message] = {}
        self._grown: asyncio.Future[None] | None = None  # done when more of the log is on disk

    def connect(
        self,
        transport: PeerTransport,
        applier: Applies,
        leadership: FollowsRole,
        barrier: TakesReads,
        snapshots: SendsSnapshots,
        installer: InstallsSnapshots,
    ) -> None:
        """Name those who are given what the core puts out."""
        self._transport = transport
        self._applier = applier
        self._leadership = leadership
        self._barrier = barrier
        self._snapshots = snapshots
        self._installer = installer
        self._applying.applier = applier

    @property
    def leads(self) -> bool:
        """Whether this member leads, for the core."""
        return self._raw.role is Role.LEADER

    @property
    def election_timeout_s(self) -> float:
        """After how long without a leader a member campaigns at the earliest, as it is now."""
        return self._raw.election_tick * self._tick_interval_s

    # --- inputs -----------------------------------------------------------------------------
    def kick(self) -> None:
        """Look at the core's outputs soon, once for all inputs of this turn of the loop."""
        self._wanted = True
        if not (self._scheduled or self._processing or self._stopped):
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def step(self, message: Message) -> None:
        """Give the core a message from a peer; ``take_outputs`` must follow in this turn.

        The replica ends if the message shows that this member's data is not the cluster's.
        """
        if self._stopped or (self.is_log_full and message.kind in _NEED_THE_LOG):
            return
        if message.kind is _HEARTBEAT and self.heartbeat_comes is not None:
            self.heartbeat_comes()
        self._wanted = True
        try:
            self._raw.step(message)
        except (OwnLogLost, CommittedElsewhere) as error:
            self._fail(explained(self._member_id, error))

    def propose(self, term: int, data: bytes, hosted: HostedDatabase | None = None) -> int | None:
        """Append an entry in exactly ``term``; return its index, None if this member can not.

        It leaves at once, to one member after the other. ``kick`` or ``take_outputs`` must follow
        in this turn of the loop. ``hosted`` has its pages already. The entry is stamped here.
        """
        raw = self._raw
        if raw.role is not Role.LEADER or raw.term != term:
            return None
        try:
            raw.propose([self.stamper.stamp(data)])
        except ProposalDropped:
            self.stamper.withdraw()
            return None
        self._wanted = True
        for message in raw.take_appends():
            self._send(message)
            self._transport.flush()
        index = raw.log.last
        if hosted is not None:
            self._applier.executed.append((term, index, hosted))
        return index

    def begin_read_round(self, context: bytes) -> None:
        """Have the leader confirmed; the answer goes to the `ReadBarrier`."""
        try:
            self._raw.read_index(context)
        except RaftError as error:  # the event loop, which may have called, would only log it
            self._tasks.fail(error)
        self._wanted = True
        self.take_outputs()

    def snapshot_sent(self, member_id: int, ok: bool) -> None:
        """Tell the core whether a snapshot that it wanted sent has arrived."""
        self._raw.report_snapshot(member_id, ok)
        self.kick()

    def unreachable(self, member_id: int) -> None:
        """Tell the core that messages to this member were lost: it probes instead of streaming."""
        self._raw.report_unreachable(member_id)
        self.kick()

    def tick(self) -> None:
        """One heartbeat interval has passed; ``take_outputs`` must follow in this turn."""
        if self.leads or not self.is_log_full:  # a member that cannot append does not campaign
            self._raw.tick(int(self._clock.wall_s()))
        self._moved = True  # a transfer may have been given up, which is no news to the core
        self._wanted = True

    def tell_commit(self) -> None:
        """Let followers hear of the commit index now: one of them may wait for it."""
        self._news.told()
        for message in self._raw.commit_news():
            self._send(message)
        self._transport.flush()

    def stop(self) -> None:
        """Ignore everything from now on."""
        self._stopped = True
        if self._grown is not None:
            self._grown.set_exception(ServerStopped())
            self._grown.exception()  # perhaps nobody waits any more
            self._grown = None
        self._news.stop()
        self._applying.stop()

    # --- outputs ----------------------------------------------------------------------------
    def _turn(self) -> None:
        self._scheduled = False
        self.take_outputs()

    def take_outputs(self) -> None:
        """Look at the core's outputs now if there are any; from inside an output, after it.

        Each turn of the loop that a put has to wait for costs it as much as the work in it.
        """
        if self._processing:
            return
        self._processing = True
        raw, log = self._raw, self._raw.log
        try:
            for _ in range(_ROUNDS_A_TURN):  # outputs may bring inputs
                if not self._wanted or self._stopped:
                    break
                self._wanted = False
                if raw.role is Role.LEADER and log.committed > log.applied:
                    answered = self._applier.committed(raw.term, raw.commit)
                    write_due = self._appends and not self._writing
                    if answered and log.last < log.offset_in_progress and not write_due:
                        self._go_on_after_answers()
                        return
                self._process()
        except Exception as error:
            self._fail(error)
        finally:
            self._processing = False
        if self._wanted:
            self.kick()  # a lone member could work off its whole queue: others have their turn

    def _go_on_after_answers(self) -> None:
        """Look at the core's outputs some turns of the loop later, unless there are new inputs.

        What is written to a client leaves at the end of a turn: of this one, or of the next if a
        task has to wake for it, or of the one after if others' answers are gathered with it. Work
        done before that would delay the answer.
        """
        self._wanted = True
        if not self._put_off:
            self._put_off = True
            soon = asyncio.get_running_loop().call_soon
            soon(soon, soon, self._after_answers)

    def _after_answers(self) -> None:
        self._put_off = False
        self.take_outputs()

    def _process(self) -> None:
        raw = self._raw
        if raw.has_ready():
            self._take(raw.ready(writes_first=raw.role is not Role.LEADER))
        elif self._appends:
            self._write()
        elif raw.commit_untold:
            self._news.untold()
        if self._moved:
            self._moved = False
            self._leadership.check()

    def _take(self, ready: Ready) -> None:
        """Do what the core wants done; until it is told more it wants nothing else."""
        hard_state = ready.hard_state
        if ready.soft_state is not None or (
            hard_state is not None and hard_state.term != self._hard_state.term
        ):
            self._moved = True
        applies: list[Message] = []
        answers_reader = False
        for message in ready.messages:
            if message.to == LOCAL_APPEND_THREAD:
                self._append(message)
            elif message.to == LOCAL_APPLY_THREAD:
                applies.append(message)
            elif message.kind is MessageKind.SNAP:
                self._snapshots.send(message)
            else:
                self._send(message)
                answers_reader |= message.kind is MessageKind.READ_INDEX_RESP
        for read in ready.read_states:
            self._barrier.confirmed(read.context, read.index)
        changes_members = bool(applies) and change_members(applies)
        if changes_members or (answers_reader and self._raw.commit_untold):
            # Whoever hears of its own removal stops, this member too: nobody may be left unaware.
            # And who reads waits until it has applied as much as it was told.
            self.tell_commit()
        self._transport.flush()
        if self._appends:
            self._write()
        follows = self._raw.role is not Role.LEADER
        if ready.entries and follows:
            self._wanted = True  # what is committed has not been looked at
        if applies:
            more_comes = follows and self._raw.log.last > ready.committed_entries[-1].index
            # Nobody who has a change of members to apply can become the leader.
            self._applying.hand_over(applies, more_comes=more_comes and not changes_members)
        if not follows:
            (self._news.untold if self._raw.commit_untold else self._news.told)()

    def _append(self, message: Message) -> None:
        """Write ``message`` with the next; but a commit index, if it brings no more, can wait."""
        for entry in message.entries:
            while self._removals and self._removals[-1] >= entry.index:
                self._removals.pop()  # replaced
            if entry.kind is not EntryKind.NORMAL and may_remove(entry):
                self._removals.append(entry.index)
        known = self._hard_state
        if (
            message.entries
            or self._appends
            or message.responses
            or message.snapshot is not None
            or (message.term, message.vote) != (known.term, known.vote)
        ):
            self._appends.append(message)
        else:
            self._commit = max(self._commit, message.commit)

    def _send(self, message: Message) -> None:
        """Send, but let nobody hear of a committed removal before that is durable here.

        The member that is removed stops when it hears. If this one then lost its knowledge, it
        would count on the other's vote for ever, and of two members it could not win alone.
        """
        if self._removals and message.commit >= self._removals[0]:
            self._untold[message.to] = message
            message = replace(message, commit=self._removals[0] - 1)
        self._transport.send(message, soon=False)

    def _commit_is_durable(self, index: int) -> None:
        """The commit index on disk has moved: send again what could not be told before."""
        self.durable_commit = max(self.durable_commit, index)
        while self._removals and self._removals[0] <= self.durable_commit:
            self._removals.pop(0)
        untold, self._untold = self._untold, {}
        for message in untold.values():
            self._send(message)
        self.tell_commit()

    # --- the log ----------------------------------------------------------------------------
    def _write(self) -> None:
        if self._writing or not self._appends:
            return
        messages, self._appends = self._appends, []
        for position, message in enumerate(messages):
            if message.snapshot is not None:
                # What came before it is written first; what comes after waits for it.
                self._appends = messages[position + 1 :] if position == 0 else messages[position:]
                if position == 0:
                    self._writing = True
                    self._tasks.spawn(self._install(message))
                    return
                messages = messages[:position]
                break
        batches = [batch for message in messages if (batch := self._batch(message)) is not None]
        if not batches:
            self._stored(messages)
            return
        self._submit(messages, batches)

    def _submit(self, messages: list[Message], batches: list[AppendBatch]) -> None:
        self._writing = True
        # The others may do without a leader's disk, so that must not hold up the event loop.
        aside = self.leads and len(self._raw.configuration.voters.ids) > 1
        future = self._pace.write(batches, aside=aside)
        if future.done():  # written on the spot: the acknowledgements need not wait for a turn
            self._written(messages, batches, future)
        else:
            future.add_done_callback(partial(self._written, messages, batches))

    def _batch(self, message: Message) -> AppendBatch | None:
        """Return what must be written for ``message``; None if nothing that matters yet.

        A commit index alone is not worth a disk write: it is a lower bound that rides along with
        entries, now and then, and checkpoints make it durable first (rule 2).
        """
        known = self._hard_state
        self._commit = max(self._commit, message.commit)
        term, vote = (message.term, message.vote) if message.term else (known.term, known.vote)
        elects = term != known.term or vote != known.vote
        if elects or (message.entries and self._commit - known.commit >= _COMMITS_A_WRITE):
            known = self._hard_state = HardState(term, vote, self._commit)
            return AppendBatch(entries=message.entries, hard_state=known)
        return AppendBatch(entries=message.entries) if message.entries else None

    def _written(
        self, messages: list[Message], batches: list[AppendBatch], done: asyncio.Future[WriteResult]
    ) -> None:
        self.is_log_full = _lacks_space(done)
        if self.is_log_full:  # ``_writing`` stays set, so that nothing overtakes these batches
            self._wake_waiters()
            self._tasks.spawn(self._submit_later(messages, batches))
            return
        self._writing = False
        result = self._result(done)
        if result is None:
            return
        try:
            self._stored(messages, result)
        except Exception as failure:
            self._fail(failure)

    async def _submit_later(self, messages: list[Message], batches: list[AppendBatch]) -> None:
        await asyncio.sleep(SPACE_RETRY_S)
        if not self._stopped:
            self._submit(messages, batches)

    def _wake_waiters(self) -> None:
        if self._grown is not None:
            self._grown.set_result(None)
            self._grown = None

    def _result(self, done: asyncio.Future[WriteResult]) -> WriteResult | None:
        """Return what a write came to; None if the replica has stopped, maybe over it."""
        if done.cancelled():
            return None
        error = done.exception()  # to be asked for even then: else asyncio logs it
        if self._stopped:
            return None
        if error is not None:
            self._fail(error)
            return None
        return done.result()

    def _fail(self, error: BaseException) -> None:
        """End the replica, and do nothing more until its tasks have ended.

        Else an append that is repeated would be acknowledged: for the core it is in the log.
        """
        self.stop()
        self._tasks.abort(error)

    def _stored(self, messages: list[Message], result: WriteResult | None = None) -> None:
        """Everything ``messages`` asked for is durable: tell the others, then the own core.

        In this order, because a leader waits for it. The own core may read what ``result`` brings.
        """
        others = False
        for message in messages:
            for response in message.responses:
                if response.to != self._member_id:
                    self._transport.send(response, soon=False)
                    others = True
        if others:
            self._transport.flush()
        if result is not None:
            self._storage.publish(result)
        for message in messages:
            for response in message.responses:
                if response.to == self._member_id:
                    self._raw.step(response)
        self._wake_waiters()
        self._wanted = True
        self.take_outputs()

    async def _install(self, message: Message) -> None:
        """Replace the state by a received snapshot, then acknowledge it (rule 6)."""
        known = self._hard_state
        try:
            if message.term and (message.term, message.vote) != (known.term, known.vote):
                # Only term and vote: commit index and entries belong behind the snapshot.
                elected = HardState(message.term, message.vote, known.commit)
                self._hard_state = elected
                await self._store(AppendBatch(hard_state=elected))
            await self._installer.install(message)
            assert message.snapshot is not None
            self._commit_is_durable(message.snapshot.index)
            batch = self._batch(message)
            if batch is not None:
                await self._store(batch)
        except Exception as error:
            self._fail(error)
            return
        self._writing = False
        if not self._stopped:
            self._stored([message])

    async def _store(self, batch: AppendBatch) -> None:
        result = await when_space_allows(lambda: self._pace.write([batch]))
        self._storage.publish(result)

    async def written(self, index: int, *, waits_for_space: bool = True) -> None:
        """Return when the log on disk has all up to ``index``, which must be committed.

        Unless it ``waits_for_space``, it raises DiskFull while the log is full.
        """
        while self._raw.stable_commit < index:  # the others were quicker than this disk
            if self._stopped:
                raise ServerStopped
            if self.is_log_full and not waits_for_space:
                raise DiskFull(path="the log", detail=f"entry {index} is not written yet")
            self._grown = self._grown or asyncio.get_running_loop().create_future()
            await asyncio.shield(self._grown)

    async def make_commit_durable(self, index: int) -> None:
        """Return when the log on disk has all up to ``index``, and a commit index >= it (rule 2).

        It must be committed. On a full disk this waits for space.
        """
        await when_space_allows(partial(self.store_commit, index))

    async def store_commit(self, index: int) -> None:
        """Like ``make_commit_durable``, but raise DiskFull instead of waiting for space."""
        if self.durable_commit >= index:
            return
        await self.written(index, waits_for_space=False)
        future = self._worker.run(lambda: self._storage.store_commit(index))
        future.add_done_callback(partial(self._commit_stored, index))
        await asyncio.shield(future)  # a client may give up; what was written must be published

    def _commit_stored(self, index: int, done: asyncio.Future[WriteResult]) -> None:
        result = None if _lacks_space(done) else self._result(done)
        if result is None:
            return
        try:
            self._storage.publish(result)
            self._commit_is_durable(index)
        except Exception as failure:
            self._fail(failure)


def _lacks_space(done: asyncio.Future[WriteResult]) -> bool:
    return not done.cancelled() and isinstance(done.exception(), DiskFull)


def explained(member_id: int, error: OwnLogLost | CommittedElsewhere) -> DataOutOfStep:
    """Return what an operator is told: this member's data and the cluster's are not of one piece.

    One line, with what was found and the way out.
    """
    if isinstance(error, OwnLogLost):
        found = (
            "the data of this member is older than what it has told the others: it has "
            f"acknowledged entry {error.acknowledged}, and its log ends at {error.last}; an older "
            "copy was put back, or the disk has lost writes. Unless it also runs elsewhere, on "
            "newer data,"
        )
    else:
        found = (
            "this member has data that the cluster has lost: entries up to "
            f"{error.committed} are committed here, and the others go on without those from "
            f"{error.index} on, because older data was put back there; keep a copy of this data "
            "directory, take from it what is needed (docs/limits.md), then"
        )
    return DataOutOfStep(
        reason=f"{found} remove this member ('dqlite-py member remove {member_id:x}'), empty its "
        "data directory and start it again with --server"
    )
