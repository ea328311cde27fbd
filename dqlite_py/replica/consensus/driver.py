"""The Raft driver: the loop that connects the Raft core to the log and the network.

Messages that do not depend on the local disk, such as a leader's appends and heartbeats, are sent
immediately. Acknowledgements (append and vote responses, and a leader's acknowledgement of its own
entries) are attached to a ``LogWrite``, and are sent only after the fdatasync that covers it. Appends
that queue up during one fdatasync share the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from dqlite_py.errors import DataDiverged, DiskFull, ServerStopped
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.raft import (
    AcknowledgedEntriesLost,
    CommittedEntryConflict,
    Entry,
    EntryKind,
    HardState,
    LogWrite,
    Message,
    MessageKind,
    ProposalDropped,
    RaftError,
    RawNode,
    Role,
    Snapshot,
)
from dqlite_py.replica.consensus.commit_pacing import ApplyBatcher, CommitNotifier
from dqlite_py.replica.consensus.driver_ports import (
    ApplierPort,
    ReadIndexListener,
    RoleObserver,
    SnapshotInstallerPort,
    SnapshotSenderPort,
)
from dqlite_py.replica.consensus.log_dispatcher import LogWriteDispatcher
from dqlite_py.replica.consensus.member_changes import may_remove_member, uncommitted_removal_indexes
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import SPACE_RETRY_S, retry_while_disk_full
from dqlite_py.replica.journal.log_writer import AppendBatch, LogWriteResult
from dqlite_py.replica.journal.raft_storage import RaftStorage

if TYPE_CHECKING:
    from dqlite_py.replica.consensus.commit_stamps import CommitStamper
    from dqlite_py.replica.peers.transport import PeerTransport
    from dqlite_py.replica.storage.hosted_database import HostedDatabase


_HEARTBEAT: Final = MessageKind.HEARTBEAT
_APP_RESP: Final = MessageKind.APP_RESP
# The context of an append response from a member with watchers. The core ignores it.
_HAS_WATCHERS: Final = b"w"
_APP: Final = MessageKind.APP
_PRE_VOTE: Final = MessageKind.PRE_VOTE
_SNAP: Final = MessageKind.SNAP
_READ_INDEX_RESP: Final = MessageKind.READ_INDEX_RESP
_LEADER: Final = Role.LEADER
_NORMAL: Final = EntryKind.NORMAL
_MAX_QUEUED_APPENDS: Final = 8192  # behind a stalled write; most carry only a response
# Ignored while the log or its queue is full: each would queue a write, or make this member the leader.
_NEED_THE_LOG: Final = frozenset(MessageKind[name] for name in ("APP", "SNAP", "VOTE", "PRE_VOTE", "TIMEOUT_NOW"))
_MAX_ROUNDS_PER_ITERATION: Final = 4
# In entries; beyond this, an append also writes the commit index.
_MAX_DURABLE_COMMIT_LAG: Final = 32
# A member that restarts without a leader serves the state at its stored commit index. That index therefore goes with
# the first append after each tick, and gets a write of its own once the log has been idle for this long.
_MAX_COMMIT_LAG_S: Final = 1.0


class RaftDriver:
    """Feeds inputs to the Raft core, and writes, sends and applies its outputs. Event loop only."""

    def __init__(self, env: ReplicaEnv, raft: RawNode, storage: RaftStorage) -> None:
        self.raft = raft
        self._member_id = env.member_id
        self._clock = env.clock
        self.storage = storage
        self._worker = env.log_worker
        self._log_dispatcher = LogWriteDispatcher(storage, env.log_worker, env.clock, env.limits)
        self._tasks = env.tasks
        self._tick_interval_s = env.limits.tick_interval_s
        self._commit_notifier = CommitNotifier(self.broadcast_commit, env.limits.commit_notify_delay_s)
        self._apply_batcher = ApplyBatcher(env.applied, env.limits.apply_delay_s)
        self._followers_with_watchers: set[int] = set()  # as of each member's last append response
        self.on_heartbeat: Callable[[], None] | None = None  # called before the core sees it
        self.stamper: CommitStamper  # set only on a server; a witness proposes nothing
        self._has_outputs = False  # the core may have outputs
        self._scheduled = False  # a callback will process them
        self._processing = False
        self._stopped = False
        self._reported_role: tuple[Role, int, int] | None = None  # with the term and the leader
        self._appends: list[LogWrite] = []
        self._writing = False
        self._is_installing = False  # the current write is the installation of a snapshot
        self.leader_commit = 0  # the commit index in the latest append, which may be beyond the local log
        self._early_commit: tuple[int, int] | None = None  # a ``report_committed`` that overtook its entry
        self._tie_term = 0  # the last term in which this member won a tie between pre-candidates
        self.accepts_writes = True  # see ``Replica.finish_writes``
        self.is_starting = False  # the start may still fail, so a sole voter keeps its term
        self.is_log_full = False  # a log write ran out of space and is being retried
        self._hard_state = storage.initial_state()[0]
        self._commit = self.durable_commit = self._hard_state.commit
        self._commit_lag_s = (
            0.0  # how long ``_commit`` has been ahead of ``_hard_state`` since the last write, in ticks
        )
        # The indexes of member removals that are not durably known to be committed, oldest first,
        # and the last message to each member in which the commit of the oldest was withheld.
        self._removals = uncommitted_removal_indexes(storage, self.durable_commit)
        self._withheld: dict[int, Message] = {}
        self._log_advanced: asyncio.Future[None] | None = None  # done after the next log write

    def set_components(
        self,
        transport: PeerTransport,
        applier: ApplierPort,
        leadership: RoleObserver,
        barrier: ReadIndexListener,
        snapshots: SnapshotSenderPort,
        installer: SnapshotInstallerPort,
    ) -> None:
        """Set the components that receive the Raft core's outputs."""
        self._transport = transport
        self._applier = applier
        self._leadership = leadership
        self._barrier = barrier
        self._snapshots = snapshots
        self._installer = installer
        self._apply_batcher.applier = applier

    @property
    def is_leader(self) -> bool:
        """Whether the Raft core has the leader role. The member may not be serving writes yet."""
        return self.raft.role is _LEADER

    @property
    def election_timeout_s(self) -> float:
        """The current minimum time without a leader after which this member campaigns."""
        return self.raft.election_tick * self._tick_interval_s

    # --- inputs -----------------------------------------------------------------------------
    def schedule_outputs(self) -> None:
        """Process the core's outputs soon, once for all inputs of this event loop iteration."""
        self._has_outputs = True
        if not (self._scheduled or self._processing or self._stopped):
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._process_scheduled)

    def step(self, message: Message) -> None:
        """Pass a peer's message to the core. Call ``process_outputs`` in the same loop iteration.

        The replica stops if the message shows that this member's data has diverged from the
        cluster's.
        """
        kind, is_backed_up = message.kind, self.is_log_full or len(self._appends) >= _MAX_QUEUED_APPENDS
        if kind is _APP:
            self.leader_commit = message.commit
        if self._stopped or (is_backed_up and kind in _NEED_THE_LOG):
            return
        if kind is _APP_RESP:
            if message.context == _HAS_WATCHERS:
                self._followers_with_watchers.add(message.from_)
            else:
                self._followers_with_watchers.discard(message.from_)
        elif kind is _HEARTBEAT and self.on_heartbeat is not None:
            self.on_heartbeat()
        elif kind is _PRE_VOTE and (self._is_storing_vote() or self._wins_tie(message)):
            return
        self._has_outputs = True
        try:
            self.raft.step(message)
        except (AcknowledgedEntriesLost, CommittedEntryConflict) as error:
            self._fail(data_divergence_error(self._member_id, error))
        if self._early_commit is not None:
            early, self._early_commit = self._early_commit, None
            self.report_committed(*early)

    def _is_storing_vote(self) -> bool:
        """Return whether an election waits for this disk. Supporting another one would only repeat the wait."""
        raft = self.raft
        return bool(raft.vote) and self.storage.initial_state()[0][:2] != (raft.term, raft.vote)

    def _wins_tie(self, pre_vote: Message) -> bool:
        """Return whether an equal rival began its campaign in the same tick, and has the higher id.

        If each granted the other's pre-vote, they would split the vote. A member wins only one tie
        per term, because its own campaign may be hopeless.
        """
        raft = self.raft
        is_equal = (pre_vote.term - 1, pre_vote.log_term, pre_vote.index) == (
            raft.term,
            raft.log.last_term,
            raft.log.last,
        )
        is_tie = is_equal and raft.role is Role.PRE_CANDIDATE and not raft.election_elapsed
        if not is_tie or pre_vote.from_ < raft.id or self._tie_term == raft.term:
            return False
        self._tie_term = raft.term
        return True

    def propose(self, term: int, data: bytes, hosted: HostedDatabase | None = None) -> int | None:
        """Add a timestamp to an entry, append the entry to the log and send it to the followers; return its index.

        Returns None unless this member is the leader in exactly ``term`` and accepts proposals.
        ``hosted`` is the database whose in-memory WAL already has the entry's pages. Call
        ``schedule_outputs`` or ``process_outputs`` in the same event loop iteration.
        """
        raft = self.raft
        if raft.role is not _LEADER or raft.term != term or not self.accepts_writes:
            return None
        try:
            raft.propose([self.stamper.stamp(data)])
        except ProposalDropped:
            self.stamper.undo_stamp()
            return None
        self._has_outputs = True
        self._commit_notifier.cancel_notification()  # the entry carries the commit index
        self._send_messages()  # the followers need not wait while this member prepares its own write
        index = raft.log.last
        if hosted is not None:
            self._applier.own_proposals.append((term, index, hosted))
        return index

    def begin_read_round(self, context: bytes) -> None:
        """Start a ReadIndex round. Its result is delivered to the ``ReadBarrier``."""
        try:
            self.raft.read_index(context)
        except RaftError as error:  # pragma: no cover - unexpected error
            # In a callback, the event loop would only log the error.
            self._tasks.fail(error)
        self._has_outputs = True
        self.process_outputs()

    def report_snapshot(self, member_id: int, ok: bool) -> None:
        """Report to the Raft core whether a snapshot transfer to a member succeeded."""
        self.raft.report_snapshot(member_id, ok)
        self.schedule_outputs()

    def report_unreachable(self, member_id: int) -> None:
        """Report lost messages to the core, which then probes the member instead of streaming."""
        self.raft.report_unreachable(member_id)
        self.schedule_outputs()

    def tick(self) -> None:
        """Advance the core's clock by one tick. Call ``process_outputs`` in the same iteration."""
        keeps_term = self.is_starting and self.raft.conf_state.voters == (self._member_id,)
        # A campaign would wait behind the current write, which may itself be a vote.
        if self.is_leader or not (self._writing or keeps_term):
            self.raft.tick(int(self._clock.wall_s()))
            self.campaign_if_sole_voter()
        else:
            self.raft.tick_without_campaigning()
        self.raft.forget_silent_leader()
        if self._commit > self._hard_state.commit:
            self._age_unstored_commit()
        self._reported_role = None  # an aborted transfer changes none of its parts
        self._has_outputs = True

    def campaign_if_sole_voter(self) -> None:
        """Start an election without waiting for a timeout, if no other member could become the leader.

        The core refuses while a membership change is unapplied, so every tick tries again.
        """
        if self.is_starting:
            return
        raft = self.raft
        if not raft.leader_id and raft.role is Role.FOLLOWER and raft.conf_state.voters == (self._member_id,):
            raft.campaign()

    def broadcast_commit(self) -> None:
        """Send the commit index to the followers now, because one of them may be waiting for it."""
        self._commit_notifier.cancel_notification()
        for message in self.raft.take_commit_notices():
            self._send(message)
        self._transport.flush()

    def send_commit_index(self, member_id: int) -> None:
        """Queue the commit index for one follower that waits for it. The caller flushes the transport."""
        for message in self.raft.take_commit_notices((member_id,)):
            self._send(message)

    def announce_commit_to(self, member_id: int, index: int) -> int:
        """Return the term of a committed entry, which the caller passes to that member's ``report_committed``.

        The member then needs no notice of its own. If the entry may not be revealed (see ``_send``), or
        this member no longer knows the term, the result is 0 and the member gets a notice after all.
        """
        raft = self.raft
        term = 0 if self._removals else raft.log.term_or_zero(index)
        if term:
            raft.record_commit_sent(member_id, index)
        else:
            self.send_commit_index(member_id)
        return term

    def report_committed(self, index: int, term: int) -> None:
        """Commit up to an entry that another member knows to be committed, now or when the entry arrives.

        Call ``process_outputs`` in the same iteration.
        """
        if index > self.raft.log.last:
            self._early_commit = index, term
        elif index > self.raft.log.committed:
            self.raft.report_committed(index, term)
            self._has_outputs = True

    def set_has_watchers(self, has_watchers: bool) -> None:
        """Set whether clients wait for the changes that this member applies; see ``ReplicaPort``."""
        self.raft.append_response_context = _HAS_WATCHERS if has_watchers else b""

    def stop(self) -> None:
        """Stop the driver: ignore all further inputs and fail tasks that wait for the log."""
        self._stopped = True
        if self._log_advanced is not None:
            self._log_advanced.set_exception(ServerStopped())
            self._log_advanced.exception()  # mark it as retrieved, since there may be no waiter
            self._log_advanced = None
        self._commit_notifier.stop()
        self._apply_batcher.stop()

    # --- outputs ----------------------------------------------------------------------------
    def _process_scheduled(self) -> None:
        self._scheduled = False
        self.process_outputs()

    def process_outputs(self) -> None:
        """Process the Raft core's pending outputs now: send messages, write the log and apply committed entries.

        A reentrant call returns at once, and the outer call does the work. Compared with
        ``schedule_outputs``, this saves an event loop iteration, which takes about as long as
        handling one etcd put.
        """
        if self._processing:
            return
        self._processing = True
        try:
            for _ in range(_MAX_ROUNDS_PER_ITERATION):  # outputs may cause new inputs
                if not self._has_outputs or self._stopped:
                    break
                self._has_outputs = False
                self._process()
        except Exception as error:  # pragma: no cover - unexpected error
            self._fail(error)
        finally:
            self._processing = False
        if self._has_outputs:
            self.schedule_outputs()  # yield, or a single member could starve other tasks

    def _process(self) -> None:
        """Carry out the core's outputs once. What clients and other members wait for comes first."""
        raft, log = self.raft, self.raft.log
        if raft.role is _LEADER and log.committed > log.applying:
            self._applier.apply_own_proposals(raft.term, log.committed)
        if (write := raft.take_write()) is not None:
            self._append(write)
        if raft.messages:
            self._send_messages()
        if raft.read_states:
            reads, raft.read_states = raft.read_states, []
            for read in reads:
                self._barrier.on_read_confirmed(read.context, read.index)
        if self._appends and not self._writing:
            self._write()
            if raft.role is _LEADER and not self._writing:  # an inline write may have committed them
                self._applier.apply_own_proposals(raft.term, log.committed)
        if (role := (raft.role, raft.term, raft.leader_id)) != self._reported_role:
            self._reported_role = role
            self._leadership.react_to_role_change()
        if raft.has_unsent_commit:
            self._announce_commit()
        if log.applying < log.committed and not self._stopped and (entries := log.next_committed()):
            self._apply(entries)
        if not self._appends and log.last < log.offset_in_progress:  # otherwise it may cover unwritten entries
            self._commit = log.committed

    def _send_messages(self) -> None:
        raft, confirms_read = self.raft, False
        messages, raft.messages = raft.messages, []
        for message in messages:
            if message.kind is _SNAP:
                self._snapshots.send(message)
            else:
                self._send(message)
                confirms_read = confirms_read or message.kind is _READ_INDEX_RESP
        if confirms_read and raft.has_unsent_commit:  # the follower's read waits until it has applied that index
            self.broadcast_commit()
        self._transport.flush()

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        """Pass committed entries on. A follower may hold them briefly if it expects more."""
        raft, log = self.raft, self.raft.log
        # Waiting is pointless if a size limit held back entries that could be applied already.
        may_wait = log.applying < log.last and not (log.is_applying_paused or raft.append_response_context)
        for entry in entries:
            if entry.kind is not _NORMAL:
                may_wait = False  # a member cannot campaign until the change is applied
                self.broadcast_commit()  # a member that learns of its own removal stops, so the others must know first
                break
        self._apply_batcher.add(entries, more_expected=may_wait and raft.role is not _LEADER)

    def report_applied(self, entries: Sequence[Entry]) -> None:
        """Report to the Raft core that the applier has finished these entries."""
        raft, log = self.raft, self.raft.log
        raft.report_applied(entries)
        # A membership change may have caused messages, an entry or another role.
        is_changed = raft.messages or log.last >= log.offset_in_progress or not raft.leader_id
        if is_changed or log.applying < log.committed or raft.has_unsent_commit:
            self.schedule_outputs()

    def _announce_commit(self) -> None:
        """Schedule a commit notification. Followers with watchers get it at once, unless an entry is in flight."""
        raft = self.raft
        if self._followers_with_watchers and raft.log.committed == raft.log.last:
            for message in raft.take_commit_notices(self._followers_with_watchers):
                self._send(message)
            self._transport.flush()
        if raft.has_unsent_commit:
            self._commit_notifier.schedule_notification()

    def _append(self, write: LogWrite) -> None:
        """Queue a write of the Raft core, and track the removals of members among its entries."""
        for entry in write.entries:
            while self._removals and self._removals[-1] >= entry.index:
                self._removals.pop()  # this entry overwrites the removal
            if entry.kind is not _NORMAL and may_remove_member(entry):
                self._removals.append(entry.index)
        self._appends.append(write)

    def _send(self, message: Message) -> None:
        """Send a Raft message, without revealing a member's removal too early.

        A removed member stops when it learns that its removal is committed, and a demoted one no
        longer campaigns. If the sender then crashed and forgot the commit, a cluster of two could
        stay without a leader. So the commit index in the message is capped just below the change,
        until the sender has stored a commit index that covers it.
        """
        if self._removals and message.commit >= self._removals[0]:
            self._withheld[message.to] = message
            message = replace(message, commit=self._removals[0] - 1)
        self._transport.send(message, soon=False)

    def _on_commit_durable(self, index: int) -> None:
        """Record that the commit index ``index`` is now on disk.

        Messages whose commit index ``_send`` had capped, to hide a member's removal, are sent
        again.
        """
        self.durable_commit = max(self.durable_commit, index)
        while self._removals and self._removals[0] <= self.durable_commit:
            self._removals.pop(0)
        withheld, self._withheld = self._withheld, {}
        for message in withheld.values():
            self._send(message)
        self.broadcast_commit()

    # --- the log ----------------------------------------------------------------------------
    def _age_unstored_commit(self) -> None:
        """Count one tick for which the stored commit index lags, and store it if the log has been idle for long.

        Time spent on writes does not count. On a slow disk, clients would otherwise wait behind an extra sync.
        """
        is_busy = self._writing or self._appends or self._stopped
        self._commit_lag_s = self._tick_interval_s + (0.0 if is_busy else self._commit_lag_s)
        if self._commit_lag_s >= _MAX_COMMIT_LAG_S and not is_busy:
            known = self._hard_state
            self._submit([], [AppendBatch(hard_state=self._next_hard_state(known.term, known.vote))])

    def _next_hard_state(self, term: int, vote: int) -> HardState:
        """Return the hard state with the current commit index. The caller must write it."""
        self._hard_state, self._commit_lag_s = HardState(term, vote, self._commit), 0.0
        return self._hard_state

    def _write(self) -> None:
        """Start one write to the log for all queued ones. A snapshot is installed alone, in its turn."""
        writes, batches = self._appends, list[AppendBatch]()
        self._appends = []
        for position, write in enumerate(writes):
            if write.snapshot is not None and position:
                writes, self._appends = writes[:position], writes[position:]
                break
            if write.snapshot is not None:
                self._appends = writes[1:]
                self._writing = self._is_installing = True
                self._wake_waiters()
                self._tasks.spawn(self._install(write, write.snapshot, self.raft.leader_id))
                return
            if (batch := self._batch(write)) is not None:
                batches.append(batch)
        if batches:
            self._submit(writes, batches)
        else:
            self._acknowledge(writes)

    def _submit(self, writes: list[LogWrite], batches: list[AppendBatch]) -> None:
        self._writing = True
        done = partial(self._on_write_done, writes, batches)
        if self.raft.peer_ids:  # any write can stall, and other members need this event loop for heartbeats
            self._worker.start(partial(self.storage.write, batches), done)
        else:
            self._log_dispatcher.write(batches, done)

    def _batch(self, write: LogWrite) -> AppendBatch | None:
        """Return the entries and hard state that must be stored for ``write``, or None if nothing must be yet.

        A new commit index alone is not worth an immediate disk write. The stored commit index is only a
        lower bound. It is occasionally written along with entries, at the latest after a second, and
        always before a checkpoint (invariant "replay before SQL").
        """
        known, term, vote = self._hard_state, write.term, write.vote
        self._commit = max(self._commit, write.commit)
        elects = term != known.term or vote != known.vote
        is_due = self._commit_lag_s > 0 or self._commit - known.commit >= _MAX_DURABLE_COMMIT_LAG
        if elects or (write.entries and is_due):
            return AppendBatch(write.entries, self._next_hard_state(term, vote))
        return AppendBatch(write.entries) if write.entries else None

    def _on_write_done(
        self,
        writes: list[LogWrite],
        batches: list[AppendBatch],
        result: LogWriteResult | None,
        error: BaseException | None,
    ) -> None:
        self.is_log_full = isinstance(error, DiskFull)
        if self.is_log_full:  # ``_writing`` stays set, so that nothing overtakes these batches
            self._wake_waiters()
            self._tasks.spawn(self._submit_later(writes, batches))
            return
        self._writing = False
        if self._stopped:
            return
        if error is not None:
            self._fail(error)
            return
        try:
            self._acknowledge(writes, result)
        except Exception as failure:  # pragma: no cover - unexpected error
            self._fail(failure)

    async def _submit_later(self, writes: list[LogWrite], batches: list[AppendBatch]) -> None:
        await asyncio.sleep(SPACE_RETRY_S)
        if not self._stopped:
            self._submit(writes, batches)

    def _wake_waiters(self) -> None:
        if self._log_advanced is not None:
            self._log_advanced.set_result(None)
            self._log_advanced = None

    def _fail(self, error: BaseException) -> None:
        """Stop the driver immediately, and stop the replica with ``error``.

        The driver must not run on while the replica shuts down. After a failed log write, the Raft
        core still believes that the entries are stored, and would acknowledge them if the leader
        resent them.
        """
        self.stop()
        self._tasks.abort(error)

    def _acknowledge(self, writes: list[LogWrite], result: LogWriteResult | None = None) -> None:
        """Deliver the Raft acknowledgements that were waiting for ``writes``, whose outcome is ``result``.

        The order of steps matters. Acknowledgements to peers are sent first, because the leader is
        waiting for them. Then the new entries are made readable from storage. The local Raft core
        gets its acknowledgements last, because it may read those entries.
        """
        for write in writes:
            for response in write.responses:
                if response.to != self._member_id:
                    self._transport.send(response, soon=False)
        self._transport.flush()
        if result is not None:
            self.storage.publish(result)
        for write in writes:
            self.raft.report_written(write)
        if self._log_advanced is not None:
            self._wake_waiters()
        self._has_outputs = True
        self.process_outputs()

    async def _install(self, write: LogWrite, snapshot: Snapshot, leader_id: int) -> None:
        """Install a received snapshot, then acknowledge it (invariant "atomic snapshot")."""
        known = self._hard_state
        try:
            if (write.term, write.vote) != (known.term, known.vote):
                # Store only term and vote now. The commit index and entries follow the snapshot.
                # Not covered: concurrent snapshot.
                elected = HardState(write.term, write.vote, known.commit)  # pragma: no cover
                self._hard_state = elected  # pragma: no cover
                await self._store(AppendBatch(hard_state=elected))  # pragma: no cover
            await self._installer.install(snapshot, leader_id)
            self._on_commit_durable(snapshot.index)
            batch = self._batch(write)
            if batch is not None:
                await self._store(batch)
        except Exception as error:
            self._fail(error)
            return
        self._writing = self._is_installing = False
        if not self._stopped:  # pragma: no branch - shutdown race
            self._acknowledge([write])

    async def _store(self, batch: AppendBatch) -> None:
        await retry_while_disk_full(partial(self._run_and_publish, partial(self.storage.write, [batch])))

    async def wait_durable(self, index: int, *, waits_for_space: bool = True) -> None:
        """Wait until the local log is durable up to ``index``, which must be committed.

        If ``waits_for_space`` is False, raises DiskFull while the log is full.
        """
        # With a snapshot, the core counts all earlier entries as stable, although their writes may be pending.
        while self.raft.stable_commit < index or (self.raft.has_unstable_snapshot and not self._is_installing):
            if self._stopped:
                raise ServerStopped
            if self.is_log_full and not waits_for_space:
                raise DiskFull(path="the Raft log", detail=f"entry {index} is not written yet")
            self._log_advanced = self._log_advanced or asyncio.get_running_loop().create_future()
            await shielded(self._log_advanced)

    async def persist_commit_index_retrying(self, index: int) -> None:
        """Wait until the log entries up to ``index``, and a commit index of at least ``index``, are on disk.

        ``index`` must be committed. On a full disk this waits for space.
        """
        await retry_while_disk_full(partial(self.persist_commit_index, index))

    async def persist_commit_index(self, index: int) -> None:
        """Wait until the log entries up to ``index``, and a commit index of at least ``index``, are on disk.

        ``index`` must be committed. Unlike ``persist_commit_index_retrying``, this raises DiskFull on a full
        disk.
        """
        if self.durable_commit >= index:
            return
        await self.wait_durable(index, waits_for_space=False)
        await self._run_and_publish(partial(self.storage.store_commit_index, index), index)

    async def _run_and_publish(self, job: Callable[[], LogWriteResult], commit: int = 0) -> None:
        """Run a write that stores at least the index ``commit``, and publish it even if the caller is cancelled.

        It is published as the worker reports it, like an append. A future's callback would run later,
        and could replace a newer term or vote with an older one.
        """
        published: Promise[None] = Promise()

        def done(result: LogWriteResult | None, error: BaseException | None) -> None:
            try:
                if result is not None and not self._stopped:
                    self.storage.publish(result)
                    if commit:
                        self._on_commit_durable(commit)
            except Exception as failure:  # pragma: no cover - unexpected error
                error = failure
            if not (error is None or isinstance(error, DiskFull) or self._stopped):
                self._fail(error)
            published.succeed_or_fail_if_pending(error)

        self._worker.start(job, done)
        await published


def data_divergence_error(member_id: int, error: AcknowledgedEntriesLost | CommittedEntryConflict) -> DataDiverged:
    """Return the error that explains how this member's data diverged, and how to recover."""
    if isinstance(error, AcknowledgedEntriesLost):
        finding = (
            f"this member has lost acknowledged writes: it acknowledged entry {error.acknowledged}, but its "
            f"log ends at entry {error.last}. Its data directory was replaced by an older copy, or the disk "
            "lost writes. If the same member also runs elsewhere with newer data, leave this copy stopped. "
            "Otherwise,"
        )
    else:
        finding = (
            f"this member has data that the cluster has lost: entries up to {error.committed} are committed "
            f"here, but the other members lack those from {error.index} on, because their data was replaced by "
            "older copies. Keep a copy of this data directory and recover what you need from it (see "
            "docs/disaster-recovery.md). Then"
        )
    return DataDiverged(
        reason=f"{finding} remove this member (`dqlite-py member remove {member_id:x}`), and let it join again: on "
        "an installed service, run `dqlite-py service rejoin --server URL`; on any other server, empty the data "
        "directory and start it with --server"
    )
